//! Every place where a user can write `{claim}`, and claims that hold a list in one string.

use serde_json::json;

use crate::fixture::*;
use crate::settings::run;

fn rule(text: &str) -> String {
    format!("{HS256}[[auth.jwt.rule]]\n{text}\n")
}

#[test]
fn a_placeholder_in_any_form_of_a_filter_value_is_filled_in() {
    let server = Guarded::start(HS256);
    for config in [
        rule("grants.publish = [{ session = { exact = '{sub}/1' } }]"),
        rule("grants.publish = [{ session = { prefix = '{sub}/' } }]"),
        rule("grants.publish = [{ session = ['other', { prefix = '{sub}/' }] }]"),
        rule("grants.publish = [{ session = [{ exact = 'other' }, '{sub}/*'] }]"),
        rule(r#"grants = '{"publish":[{"session":"\u007bsub\u007d/*"}]}'"#),
    ] {
        server.reload(&config);
        let allowed = ["ann/1", "bob/1", "{sub}/1"].map(|session| server.may_publish(&signed(json!({})), session));
        assert_eq!(allowed, [true, false, false], "{config}");
    }

    let grants = "grants.read = [{ filter = { agent = { exact = '*{sub}' }, type = { prefix = 'x.{sub}.' } } }]\n\
                  grants.command = [{ team = ['{sub}', { exact = '{missing}' }] }]\ngrants.tenant = ['t-{sub}']";
    server.files.config(&rule(grants));
    let (_, text) = run(&server.files, &["token", "inspect", &signed(json!({}))]);
    for filled in [r#"[{"exact":"*ann"}]"#, r#"[{"prefix":"x.ann."}]"#, r#""team":[{"exact":"ann"}]"#, r#"["t-ann"]"#] {
        assert!(text.contains(filled), "{filled}: {text}");
    }
}

#[test]
fn a_placeholder_that_cannot_be_filled_in_is_refused_or_reported() {
    let files = Files::new();
    for (config, message) in [
        (rule("when = { owner = '{sub}' }\ngrants = {}"), "when contains {sub}"),
        (rule("when = { owner = ['a', 'team-{org.id}'] }\ngrants = {}"), "when contains {org.id}"),
        (rule("when = { '{sub}' = true }\ngrants = {}"), "when contains {sub}"),
        (format!("{HS256}require = {{ azp = '{{aud}}' }}"), "require contains {aud}"),
        (rule("grants.publish = [{ epoch = [1, '{n}'] }]"), "cannot be inserted into epoch"),
        (rule("grants.publish = [{ severity = ['info', '{n}'] }]"), "cannot be inserted into severity"),
        (rule("grants.publish = [{ capture = { exact = '{n}' } }]"), "cannot be inserted into capture"),
        (rule("grants.publish = [{ severity = { gte = '{n}' } }]"), "gte or lte must be"),
        (rule("grants.publish = [{ '{n}' = 'a' }]"), "cannot be filtered"),
        (rule("grants.publish = [{ session = { '{n}' = 'a' } }]"), "named exact or prefix"),
        (rule("grants.publish = [{ agent = { prefix = '{n}' } }]"), "only at the end of a session"),
        (rule("grants.publish = [{ session = '{ sub }' }]"), "without spaces"),
        (rule("grants.publish = ['{n}']"), "must be a JSON object"),
        (rule("grants.read = [{ filter = '{n}' }]"), "must be a JSON object"),
        (rule("grants.read = '{n}'"), "must be true"),
        (rule("grants.inspect = '{n}'"), "must be true or false"),
        (rule("grants.tenant = { exact = '{n}' }"), "a tenant's name"),
        (rule("grants.'{n}' = true"), "unknown grant"),
        (rule("grants = '{aep}'"), "rule 1: "),
    ] {
        files.config(&config);
        let (status, text) = run(&files, &["check-config"]);
        assert!(status == 2 && text.contains(message), "{config}: {status} {text}");
    }
    for config in [
        named("one", "publish = [{ session = '{sub}/*' }]"),
        format!("{HS256}default-grants.publish = [{{ session = '{{sub}}/*' }}]"),
        format!("{HS256}devices = true\naccount-prefix = '{{sub}}'"),
    ] {
        files.config(&config);
        let (status, text) = run(&files, &["check-config"]);
        assert!(status == 0 && text.contains(r#"has "{sub}" in"#), "{config}: {status} {text}");
    }
}

#[test]
fn braces_that_name_no_claim_stay_literal() {
    let id = "{5f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11}";
    let server = Guarded::start(&format!(
        "{HS256}default-grants.publish = [{{ session = 'a{{b' }}]\n[[auth.jwt.rule]]\n\
         when = {{ workspace = '{id}', name = '{{{{n}}}}' }}\ngrants.publish = [{{ session = {{ exact = '{id}' }} }}]"
    ));
    let token = signed(json!({"workspace": id, "name": "{n}"}));
    assert_eq!([id, "a{b", "other"].map(|session| server.may_publish(&token, session)), [true, true, false]);
}

#[test]
fn a_string_is_split_only_if_its_claim_has_a_separator() {
    let rules = "[[auth.jwt.rule]]\nwhen = { org.groups = 'pay' }\ngrants.publish = [{ session = '{org.groups}/*' }]";
    let server = Guarded::start(&format!("{HS256}{rules}"));
    let token = signed(json!({"org": {"groups": "site ops, pay"}}));
    let allowed = || ["pay/1", "site ops/1", "ops/1"].map(|session| server.may_publish(&token, session));
    assert_eq!(allowed(), [false; 3]);
    assert!(run(&server.files, &["token", "inspect", &token]).1.contains("add it to separators"));
    server.reload(&format!("{HS256}separators = {{ org.groups = ',' }}\n{rules}"));
    assert_eq!(allowed(), [true, true, false]);
}
