//! Mapping claims to grants, and keeping several issuers apart.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::settings::run_cli_with_config;
use crate::support::*;

fn rule_config(when: &str, grants: &str) -> String {
    format!("[[auth.jwt.rule]]\nwhen = {{ {when} }}\ngrants = {{ {grants} }}\n")
}

/// Returns the sessions, among `sessions`, to which a token with these claims may publish.
fn publishable_sessions<'a>(server: &AuthRelay, claims: &Value, sessions: &[&'a str]) -> Vec<&'a str> {
    let token = signed_token(claims.clone());
    sessions.iter().copied().filter(|session| server.may_publish(&token, session)).collect()
}

#[test]
fn a_token_gets_the_union_of_its_matching_rules() {
    let conditions = [
        ("group", "groups = ['payments', 'billing']"),
        ("scope", "scope = 'aep:write'"),
        ("nested", "realm_access.roles = 'agent'"),
        ("url", "'https://example.com/roles' = 'agent'"),
        ("both", "email_verified = true, owner_id = 65"),
    ];
    let rules =
        conditions.map(|(session, when)| rule_config(when, &format!("publish = [{{ session = '{session}' }}]")));
    let server = AuthRelay::start(&format!("{HS256}{}", rules.concat()));
    for (claims, expected) in [
        (json!({}), &[][..]),
        (json!({"groups": "billing"}), &["group"]),
        (json!({"groups": ["x", "payments"], "scope": "openid aep:write"}), &["group", "scope"]),
        (json!({"groups": "x payments", "scope": "aep:write:more", "email_verified": true}), &[]),
        (json!({"realm_access": {"roles": ["agent"]}, "https://example.com/roles": ["agent"]}), &["nested", "url"]),
        (json!({"email_verified": "true", "owner_id": "65"}), &["both"]),
        (json!({"groups": ["payments"], "aep": {"publish": [{"session": "url"}]}}), &["group", "url"]),
    ] {
        assert_eq!(
            publishable_sessions(&server, &claims, &conditions.map(|(session, _)| session)),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn a_claim_substituted_into_a_grant_is_literal_text_and_a_missing_one_grants_nothing() {
    let grants = "publish = [{ session = ['{user}/*', '{desk}'] }, { session = '{teams}-*' }]";
    // Outside rules, braces have no special meaning.
    let server = AuthRelay::start(&format!(
        "{HS256}default-grants.publish = [{{ session = '{{user}}' }}]\n{}",
        rule_config("", grants)
    ));
    let sessions = ["ann/1", "anna/1", "/1", "*/1", "a*/1", "a*", "*", "red-1", "blue-1", "-1", "ann"];
    for (claims, expected) in [
        (json!({"user": "ann"}), &["ann/1"][..]),
        (json!({"user": "*", "desk": "*"}), &["*/1", "*"]),
        (json!({"user": "a*", "desk": "a*"}), &["a*/1", "a*"]),
        (json!({"user": "\",\"*", "desk": "{user}"}), &[]),
        (json!({"teams": ["red", "", "blue"]}), &["red-1", "blue-1"]),
        (json!({"user": "", "desk": null, "teams": []}), &[]),
        (json!({"user": {"name": "ann"}}), &[]),
    ] {
        assert_eq!(publishable_sessions(&server, &claims, &sessions), expected, "{claims}");
    }
    assert_eq!(publishable_sessions(&server, &json!({}), &["{user}"]), ["{user}"]);
}

#[test]
fn a_session_prefix_in_a_subscription_filter_is_rejected() {
    let server = AuthRelay::start(HS256);
    for filter in [r#"{"session":"pay-*"}"#, r#"{"session":{"prefix":"pay-"}}"#] {
        let line = path_with_query("GET /stream", &[("filter", filter)]);
        server
            .request_and_read_response(&token_with_grants(json!({"read": true})), &line, "")
            .expect_error(400, "invalid-filter");
    }
}

#[test]
fn the_grants_claim_can_be_renamed_turned_off_or_a_string() {
    let server = AuthRelay::start(&format!("{HS256}grants-claim = 'https://example.com/aep'"));
    let status = |claims| server.request_status(&signed_token(claims), "GET /stream");
    assert_eq!(status(json!({"https://example.com/aep": {"read": true}})), 200);
    assert_eq!(status(json!({"https://example.com/aep": r#"{"read":true}"#})), 200);
    assert_eq!(status(json!({"https://example.com/aep": ""})), 403);
    assert_eq!(status(json!({"https://example.com/aep": "read"})), 401);
    assert_eq!(status(json!({"aep": {"read": true}})), 403);
    let (_, token) =
        run_cli_with_config(&server.files, &["token", "sign", "--sub", "ann", "--grants", r#"{"read":true}"#]);
    assert_eq!(server.request_status(token.trim(), "GET /stream"), 200, "{token}");
    server.reload(&format!("{HS256}grants-claim = false"));
    assert_eq!(status(json!({"aep": {"read": true}})), 403);
}

#[test]
fn the_audience_can_be_a_list_or_absent() {
    for (audience, expected) in [("['a', 'b']", [200, 200, 401, 401]), ("false", [401, 401, 401, 200])] {
        let server = AuthRelay::start(&HS256.replace("'relay'", audience));
        let status =
            |aud| server.request_status(&signed_token(json!({"aud": aud, "aep": {"read": true}})), "GET /stream");
        assert_eq!([json!("a"), json!(["c", "b"]), json!("c"), json!(null)].map(status), expected, "{audience}");
    }
}

#[test]
fn refused_tokens_are_counted_by_reason() {
    let config = format!("{HS256}require = {{ sub = ['ann', 'gone'] }}\nrevoked-subs = ['gone']");
    let server = AuthRelay::start_with(AuthFiles::new(), &config, |options| _ = options.token("sesame"));
    let logout = json!({"events": {"http://schemas.openid.net/event/backchannel-logout": {}}});
    for (token, reason) in [
        ("guess".to_owned(), "unknown"),
        ("a.b.c".to_owned(), "malformed"),
        (signed_token(json!({"iss": "other"})), "issuer"),
        (format!("{}A", signed_token(json!({}))), "signature"),
        (signed_token(logout), "token-type"),
        (signed_token(json!({"cnf": {"jkt": "thumbprint"}})), "token-type"),
        (signed_token(json!({"aud": "other"})), "audience"),
        (signed_token(json!({"sub": "stranger", "aep": {"read": true}})), "require"),
        (token_with_grants(json!({"read": [{"filter": {"session": "a*b"}}]})), "grants"),
        (signed_token(json!({"nbf": unix_time_seconds() + 300.0})), "not-yet-valid"),
        (signed_token(json!({"exp": 1})), "expired"),
        (signed_token(json!({"sub": "gone"})), "revoked"),
    ] {
        let count = || server.relay.metric_sum("tokens_refused", &format!("\"{reason}\""));
        let before = count();
        assert_eq!((server.request_status(&token, "GET /stream"), count()), (401, before + 1), "{reason}");
    }
}

#[test]
fn a_missing_grant_is_reported_as_insufficient_scope() {
    let server = AuthRelay::start(&format!("sessions = true\n{HS256}"));
    let body = event("s", 1).build();
    for (line, body) in [
        ("POST /events", &*body),
        ("GET /stream", ""),
        ("GET /socket", ""),
        ("GET /metrics", ""),
        ("GET /aep/events?session_id=s", ""),
        ("GET /aep/api/stats", ""),
    ] {
        let response = server.request_and_read_response(&signed_token(json!({})), line, body);
        let challenge = response.header("www-authenticate");
        assert_eq!((response.status, challenge), (403, Some(r#"Bearer error="insufficient_scope""#)), "{line}");
    }
}

#[test]
fn a_reload_applies_new_rules_to_open_streams() {
    let reader = |group, sessions| {
        rule_config(&format!("groups = '{group}'"), &format!("read = [{{ filter.session = '{sessions}' }}]"))
    };
    let server = AuthRelay::start(&format!("{HS256}{}{}", reader("a", "a-*"), reader("b", "b-*")));
    let [mut widened, mut narrowed, mut outsider] = [("a", "in"), ("b", "in"), ("a", "out")]
        .map(|(groups, hd)| server.open_stream(&signed_token(json!({"groups": groups, "hd": hd})), &[]));
    server.reload(&format!("{HS256}require.hd = 'in'\n{}{}", reader("b", "b-1*"), reader("a", "a*")));
    assert_eq!([narrowed.next_comment(), outsider.next_comment()], ["token-narrowed", "token-revoked"]);
    let events = [event("a-1", 1).build()];
    assert_eq!(
        server
            .request_and_read_response(
                &signed_token(json!({"hd": "in", "aep": {"publish": true}})),
                "POST /events",
                &events[0]
            )
            .status,
        202
    );
    widened.expect_events(&events);
}

#[test]
fn the_same_subject_of_two_issuers_is_two_principals_and_two_accounts() {
    let settings = "devices = true\nprincipal-connections = 1\n";
    let server = AuthRelay::start(&format!("{settings}{HS256}devices = true"));
    let token = |iss, sub| signed_token(json!({"iss": iss, "sub": sub, "aep": {"read": true}}));
    let device = json!({"id": "7f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11", "type": "desktop", "name": "desk"});
    assert_eq!(
        server.request_and_read_response(&token("issuer", "ann"), "POST /api/devices", &device.to_string()).status,
        201
    );

    // The new issuer comes first, because the order must not decide who owns the existing accounts.
    let old = HS256.replace("[auth.jwt]", "[[auth.jwt]]") + "devices = true\n";
    let new = old.replace("'issuer'", "'partner'");
    server.reload(&format!("{settings}{new}{old}"));
    assert!(server.relay.stderr().contains("the same account-prefix"));
    server.reload(&format!("{settings}{new}account-prefix = 'partner:'\n{old}"));
    let devices = |iss| {
        server.request_and_read_response(&token(iss, "ann"), "GET /api/devices", "").json()["devices"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(["issuer", "partner"].map(devices), [1, 0]);
    assert_eq!(server.request_status(&token("issuer", "partner:ann"), "GET /api/devices"), 401);

    let _streams = ["issuer", "partner"].map(|iss| server.open_stream(&token(iss, "ann"), &[]));
    assert_eq!(server.request_status(&token("partner", "ann"), "GET /stream"), 429);
}

#[test]
fn inspect_shows_the_matching_rules_and_grants_or_the_unmet_requirement() {
    let files = AuthFiles::new();
    let rules =
        rule_config("groups = 'ops'", "inspect = true") + &rule_config("", "publish = [{ session = '{sub}/*' }]");
    files.write_config(&format!("{HS256}require.hd = 'example.com'\n{rules}"));
    let inspect =
        |hd| run_cli_with_config(&files, &["token", "inspect", &signed_token(json!({"hd": hd, "groups": ["dev"]}))]);
    let (status, text) = inspect("example.com");
    let grants = r#"{"publish":[{"session":[{"prefix":"ann/"}]}]}"#;
    let expected = format!(
        "rule 1: no match: groups must have one of [\"ops\"], but has [\"dev\"]\nrule 2: matches: {grants}\n\
         grants: {grants}\nprincipal: jwt:ann\nvalid: "
    );
    assert!(status == 0 && text.contains(&expected), "{text}");
    let (status, text) = inspect("evil.example");
    let expected = r#"require: not met: hd must have one of ["example.com"], but has ["evil.example"]"#;
    assert!(status == 1 && text.contains(expected), "{text}");
}

#[test]
fn unconditional_jwt_grants_without_a_required_claim_cause_a_warning() {
    let files = AuthFiles::new();
    for (settings, warns) in [
        ("default-grants.read = true".to_owned(), true),
        (rule_config("", "read = true"), true),
        ("default-grants.read = true\nrequire.hd = 'example.com'".to_owned(), false),
        (rule_config("groups = 'ops'", "read = true"), false),
    ] {
        files.write_config(&format!("{HS256}{settings}"));
        let (status, text) = run_cli_with_config(&files, &["check-config"]);
        assert_eq!((status, text.contains("but no require")), (0, warns), "{settings}: {text}");
    }
    let server = AuthRelay::start(&format!("{HS256}default-grants.read = true"));
    wait_until("the warning is logged", || server.relay.stderr().contains("has default-grants but no require"));
}

#[test]
fn a_scoped_query_token_does_not_make_up_for_an_invalid_header() {
    let server = AuthRelay::start(&format!("token-file = 'DIR/two'\n{}", named_token_config("one", "read = true")));
    let status = |(header, query)| server.request_status(header, &format!("GET /stream?access_token={query}"));
    assert_eq!(
        [("wrong", "secret-one"), ("secret-one", "wrong"), ("wrong", "secret-two")].map(status),
        [401, 200, 200]
    );
}
