//! Every place where a user can write `{claim}`, and claims that hold a list in one string.

use serde_json::json;

use crate::fixture::*;
use crate::settings::run_cli_with_config;

fn config_with_rule(text: &str) -> String {
    format!("{HS256}[[auth.jwt.rule]]\n{text}\n")
}

#[test]
fn a_placeholder_in_any_form_of_a_filter_value_is_filled_in() {
    let server = AuthRelay::start(HS256);
    for config in [
        config_with_rule("grants.publish = [{ session = { exact = '{sub}/1' } }]"),
        config_with_rule("grants.publish = [{ session = { prefix = '{sub}/' } }]"),
        config_with_rule("grants.publish = [{ session = ['other', { prefix = '{sub}/' }] }]"),
        config_with_rule("grants.publish = [{ session = [{ exact = 'other' }, '{sub}/*'] }]"),
        config_with_rule(r#"grants = '{"publish":[{"session":"\u007bsub\u007d/*"}]}'"#),
    ] {
        server.reload(&config);
        let allowed =
            ["ann/1", "bob/1", "{sub}/1"].map(|session| server.may_publish(&signed_token(json!({})), session));
        assert_eq!(allowed, [true, false, false], "{config}");
    }

    let grants = "grants.read = [{ filter = { agent = { exact = '*{sub}' }, type = { prefix = 'x.{sub}.' } } }]\n\
                  grants.command = [{ team = ['{sub}', { exact = '{missing}' }] }]\ngrants.tenant = ['t-{sub}']";
    server.files.write_config(&config_with_rule(grants));
    let (_, text) = run_cli_with_config(&server.files, &["token", "inspect", &signed_token(json!({}))]);
    for filled in [r#"[{"exact":"*ann"}]"#, r#"[{"prefix":"x.ann."}]"#, r#""team":[{"exact":"ann"}]"#, r#"["t-ann"]"#] {
        assert!(text.contains(filled), "{filled}: {text}");
    }
}

#[test]
fn a_placeholder_that_cannot_be_filled_in_is_refused_or_reported() {
    let files = AuthFiles::new();
    for (config, message) in [
        (config_with_rule("when = { owner = '{sub}' }\ngrants = {}"), "when contains {sub}"),
        (config_with_rule("when = { owner = ['a', 'team-{org.id}'] }\ngrants = {}"), "when contains {org.id}"),
        (config_with_rule("when = { '{sub}' = true }\ngrants = {}"), "when contains {sub}"),
        (format!("{HS256}require = {{ azp = '{{aud}}' }}"), "require contains {aud}"),
        (config_with_rule("grants.publish = [{ epoch = [1, '{n}'] }]"), "cannot be inserted into epoch"),
        (config_with_rule("grants.publish = [{ severity = ['info', '{n}'] }]"), "cannot be inserted into severity"),
        (config_with_rule("grants.publish = [{ capture = { exact = '{n}' } }]"), "cannot be inserted into capture"),
        (config_with_rule("grants.publish = [{ severity = { gte = '{n}' } }]"), "gte or lte must be"),
        (config_with_rule("grants.publish = [{ '{n}' = 'a' }]"), "cannot be filtered"),
        (config_with_rule("grants.publish = [{ session = { '{n}' = 'a' } }]"), "named exact or prefix"),
        (config_with_rule("grants.publish = [{ agent = { prefix = '{n}' } }]"), "only at the end of a session"),
        (config_with_rule("grants.publish = [{ session = '{ sub }' }]"), "without spaces"),
        (config_with_rule("grants.publish = ['{n}']"), "must be a JSON object"),
        (config_with_rule("grants.read = [{ filter = '{n}' }]"), "must be a JSON object"),
        (config_with_rule("grants.read = '{n}'"), "must be true"),
        (config_with_rule("grants.inspect = '{n}'"), "must be true or false"),
        (config_with_rule("grants.tenant = { exact = '{n}' }"), "a tenant's name"),
        (config_with_rule("grants.'{n}' = true"), "unknown grant"),
        (config_with_rule("grants = '{aep}'"), "rule 1: "),
    ] {
        files.write_config(&config);
        let (status, text) = run_cli_with_config(&files, &["check-config"]);
        assert!(status == 2 && text.contains(message), "{config}: {status} {text}");
    }
    for config in [
        named_token_config("one", "publish = [{ session = '{sub}/*' }]"),
        format!("{HS256}default-grants.publish = [{{ session = '{{sub}}/*' }}]"),
        format!("{HS256}devices = true\naccount-prefix = '{{sub}}'"),
    ] {
        files.write_config(&config);
        let (status, text) = run_cli_with_config(&files, &["check-config"]);
        assert!(status == 0 && text.contains(r#"has "{sub}" in"#), "{config}: {status} {text}");
    }
}

#[test]
fn braces_that_name_no_claim_stay_literal() {
    let id = "{5f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11}";
    let server = AuthRelay::start(&format!(
        "{HS256}default-grants.publish = [{{ session = 'a{{b' }}]\n[[auth.jwt.rule]]\n\
         when = {{ workspace = '{id}', name = '{{{{n}}}}' }}\ngrants.publish = [{{ session = {{ exact = '{id}' }} }}]"
    ));
    let token = signed_token(json!({"workspace": id, "name": "{n}"}));
    assert_eq!([id, "a{b", "other"].map(|session| server.may_publish(&token, session)), [true, true, false]);
}

#[test]
fn a_string_is_split_only_if_its_claim_has_a_separator() {
    let rules = "[[auth.jwt.rule]]\nwhen = { org.groups = 'pay' }\ngrants.publish = [{ session = '{org.groups}/*' }]";
    let server = AuthRelay::start(&format!("{HS256}{rules}"));
    let token = signed_token(json!({"org": {"groups": "site ops, pay"}}));
    let allowed = || ["pay/1", "site ops/1", "ops/1"].map(|session| server.may_publish(&token, session));
    assert_eq!(allowed(), [false; 3]);
    assert!(run_cli_with_config(&server.files, &["token", "inspect", &token]).1.contains("add it to separators"));
    server.reload(&format!("{HS256}separators = {{ org.groups = ',' }}\n{rules}"));
    assert_eq!(allowed(), [true, true, false]);
}
