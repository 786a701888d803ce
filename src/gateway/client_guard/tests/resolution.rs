//! Tests when a request waits for the verifier, and which result it then gets.

use serde_json::json;

use super::{PUBLISH, STREAM, TestCore, conn};
use crate::auth::client_usage::ClientUsage;
use crate::auth::policy::AccessPolicy;
use crate::auth::tests::fixture::{KEY, issuer_policy};
use crate::ops::auth_settings::AuthSettings;

/// Presents a token on connection 0. Returns its principal, or else `refused` or `deferred`.
fn present(core: &mut TestCore, token: &str) -> String {
    match core.guard.authenticate(&core.out, conn(0), token.as_bytes()) {
        Some(Ok(token)) => token.principal.name.to_string(),
        Some(Err(_)) => "refused".into(),
        None => "deferred".into(),
    }
}

/// Presents a token that is not cached, and waits until the request is resumed.
#[track_caller]
fn defer_and_resume(core: &mut TestCore, token: &str) {
    assert_eq!(present(core, token), "deferred");
    assert_eq!(core.await_verifier(), [conn(0)]);
}

#[test]
fn a_token_is_refused_at_once_unless_it_is_a_jwt_and_an_issuer_is_configured() {
    let mut core = TestCore::start();
    assert_eq!(present(&mut core, "not-a-jwt"), "refused");

    core.reload(AccessPolicy::default());
    assert_eq!(present(&mut core, &KEY.sign(&json!({}))), "refused");
}

#[test]
fn a_token_is_a_sign_in_only_if_it_is_a_jwt_and_an_issuer_has_accounts() {
    let mut core = TestCore::start();
    assert!(!core.guard.is_sign_in_jwt(b"a.b.c"));

    core.reload(issuer_policy(|issuer| issuer.account_prefix = Some("user:".into())));
    assert!(core.guard.is_sign_in_jwt(b"a.b.c"));
    assert!(!core.guard.is_sign_in_jwt(b"device-token"));
}

#[test]
fn a_result_does_not_admit_a_different_token_on_the_same_connection() {
    let mut core = TestCore::start();
    let [ann, bob] = ["ann", "bob"].map(|subject| KEY.sign(&json!({"sub": subject})));
    defer_and_resume(&mut core, &ann);

    defer_and_resume(&mut core, &bob);

    assert_eq!(present(&mut core, &bob), "jwt:bob");
}

#[test]
fn a_reload_discards_pending_and_cached_results() {
    let mut core = TestCore::start();
    let token = KEY.sign(&json!({}));
    defer_and_resume(&mut core, &token);

    for prefix in ["pending:", "cached:"] {
        core.reload(issuer_policy(|issuer| issuer.principal_prefix = prefix.into()));
        defer_and_resume(&mut core, &token);

        assert_eq!(present(&mut core, &token), format!("{prefix}ann"));
    }
}

#[test]
fn a_closed_connection_is_not_resumed() {
    let mut core = TestCore::start();
    assert_eq!(present(&mut core, &KEY.sign(&json!({}))), "deferred");

    core.guard.on_closing(conn(0));

    assert_eq!(core.await_verifier(), []);
}

#[test]
fn a_request_that_moves_to_another_core_is_not_deferred_again() {
    let [mut source, mut target] = [TestCore::start(), TestCore::start()];
    let token = KEY.sign(&json!({}));
    defer_and_resume(&mut source, &token);
    assert_eq!(present(&mut source, &token), "jwt:ann");
    source.admit(0, PUBLISH, &json!({}));

    source.guard.keep_token_for_repeated_request(conn(0));
    target.guard.attach_after_move(&mut target.out, conn(0), source.guard.detach_for_move(conn(0)).unwrap());

    assert_eq!(present(&mut target, &token), "jwt:ann");
}

#[test]
fn a_repeated_anonymous_request_does_not_make_the_previous_token_valid() {
    let settings = AuthSettings {
        tokens: Vec::new(),
        issuers: Vec::new(),
        anonymous: Some(r#"[{"filter":{"session":"public/*"}}]"#.to_owned()),
        limits: [].into(),
        unit_warnings: Vec::new(),
    };
    let mut core = TestCore::start_with(AccessPolicy::new(Some(&settings), &ClientUsage::default()).unwrap(), None);
    assert_eq!(present(&mut core, "wrong"), "refused");
    let anonymous = core.guard.anonymous_token().unwrap();
    core.register(0, STREAM, Some(anonymous)).unwrap();

    core.guard.keep_token_for_repeated_request(conn(0));

    assert_eq!(present(&mut core, "wrong"), "refused");
}

#[test]
fn the_cache_is_emptied_when_it_would_exceed_one_mebibyte() {
    let mut core = TestCore::start();
    let token = |number: usize| KEY.sign(&json!({"jti": format!("{number:012000}")}));
    let capacity = (1 << 20) / (token(0).len() + "{}".len());

    for number in 0..=capacity {
        let newest = token(number);
        defer_and_resume(&mut core, &newest);
        assert_eq!(present(&mut core, &newest), "jwt:ann");

        assert_eq!(present(&mut core, &token(0)), if number < capacity { "jwt:ann" } else { "deferred" });
    }
}
