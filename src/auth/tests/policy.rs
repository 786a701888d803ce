//! Tests how a policy assigns tokens to issuers and accounts, and which changes make an accepted token lapse.

use std::sync::Arc;

use serde_json::{Value, json};

use super::fixture::*;
use super::mock_provider::MockProvider;
use crate::auth::client_usage::ClientUsage;
use crate::auth::keys::from_jwks;
use crate::auth::policy::AccessPolicy;
use crate::auth::{Authority, KeyStatusSink, Verification};
use crate::ops::auth::hash_token;
use crate::ops::auth_settings::{JwtSettings, KeySource, RemoteKeys};
use crate::ops::health::{LifePhase, RelayHealth};
use crate::ops::metrics::TokenRefusal;
use crate::protocol::principal::TokenLapse::{Expired, Narrowed, Revoked};

type SettingsChange = fn(&mut JwtSettings);

fn verify(policy: &AccessPolicy, claims: &Value) -> Verification {
    policy.verify_jwt(KEY.sign(claims).as_bytes(), &ClientUsage::default(), 0, &mut |_| {})
}

fn remote_issuer(remote: &Arc<RemoteKeys>) -> Arc<JwtSettings> {
    issuer_settings(|issuer| issuer.keys = KeySource::Remote(Arc::clone(remote)))
}

fn new_remote_keys() -> Arc<RemoteKeys> {
    Arc::new(MockProvider::start("http", &[]).remote_keys())
}

#[test]
fn named_tokens_need_valid_names_and_distinct_secrets() {
    let with_second = |name, secret| try_policy(&[("a", "one", "{}"), (name, secret, "{}")], &[]);

    assert!(with_second("b", "two").is_ok());
    assert!(with_second("", "two").unwrap_err().contains("name must be"));
    assert!(with_second("b", "one").unwrap_err().contains("the same token"));
}

#[test]
fn a_named_token_lapses_if_it_is_removed_or_loses_a_grant() {
    let first = try_policy(&[("a", "one", r#"{"read":true}"#)], &[]).unwrap();
    let token = first.find_named_token(&hash_token(b"one")).unwrap();

    for (secret, grants, expected) in [
        ("one", r#"{"read":true,"inspect":true}"#, Ok(())),
        ("one", r#"{"inspect":true}"#, Err(Narrowed)),
        ("two", r#"{"read":true}"#, Err(Revoked)),
    ] {
        let next = try_policy(&[("a", secret, grants)], &[]).unwrap();
        assert_eq!(next.check_token_still_valid(token, 0), expected, "{secret} {grants}");
    }
}

#[test]
fn a_jwt_expires_exactly_at_its_exp_claim() {
    let policy = issuer_policy(|_| {});
    let token = verify(&policy, &json!({"exp": 2})).unwrap();

    assert_eq!(policy.check_token_still_valid(&token, 1999), Ok(()));
    assert_eq!(policy.check_token_still_valid(&token, 2000), Err(Expired));
}

#[test]
fn a_jwt_lapses_only_if_a_reload_takes_away_its_trust_grants_or_account() {
    let policy_with = |change: SettingsChange| {
        issuer_policy(|issuer| {
            issuer.account_prefix = Some("user:".into());
            issuer.claims.default_grants = r#"{"read":true}"#.into();
            change(issuer);
        })
    };
    let token = verify(&policy_with(|_| {}), &json!({"jti": "id"})).unwrap();

    let cases: [(SettingsChange, _); _] = [
        (|issuer| issuer.revoked_subjects = ["bob".into()].into(), Ok(())),
        (|issuer| issuer.revoked_subjects = ["ann".into()].into(), Err(Revoked)),
        (|issuer| issuer.revoked_ids = ["other".into()].into(), Ok(())),
        (|issuer| issuer.revoked_ids = ["id".into()].into(), Err(Revoked)),
        (|issuer| issuer.keys = KeySource::KeySet(EdKey(2).jwk().to_string()), Err(Revoked)),
        (|issuer| issuer.issuer = "other".into(), Err(Revoked)),
        (|issuer| issuer.claims.audiences = vec!["other".into()], Err(Revoked)),
        (|issuer| issuer.claims.default_grants = r#"{"read":true,"inspect":true}"#.into(), Ok(())),
        (|issuer| issuer.claims.default_grants = "{}".into(), Err(Narrowed)),
        (|issuer| issuer.account_prefix = Some("other:".into()), Err(Narrowed)),
        (|issuer| issuer.account_prefix = None, Err(Narrowed)),
    ];
    for (row, (change, expected)) in cases.into_iter().enumerate() {
        assert_eq!(policy_with(change).check_token_still_valid(&token, 0), expected, "row {row}");
    }
}

#[test]
fn the_issuer_is_named_by_iss_or_else_by_a_spiffe_subject() {
    let policy = issuer_policy(|issuer| issuer.aliases = vec!["spiffe://example.org".into()]);

    for (claims, expected) in [
        (json!({"iss": "spiffe://example.org"}), None),
        (json!({"iss": null, "sub": "spiffe://example.org/agent"}), None),
        (json!({"iss": null, "sub": "spiffe://example.org.test/agent"}), Some(TokenRefusal::Issuer)),
        (json!({"iss": "other", "sub": "spiffe://example.org/agent"}), Some(TokenRefusal::Issuer)),
        (json!({"iss": null, "sub": "issuer"}), Some(TokenRefusal::Issuer)),
    ] {
        assert_eq!(verify(&policy, &claims).err().map(|error| error.metric_label()), expected, "{claims}");
    }
}

#[test]
fn a_subject_signs_in_only_to_a_valid_account_of_its_own_issuer() {
    let outer = issuer_settings(|issuer| issuer.account_prefix = Some("a:".into()));
    let inner = issuer_settings(|issuer| {
        issuer.issuer = "inner".into();
        issuer.account_prefix = Some("a:b:".into());
    });
    let policy = try_policy(&[], &[outer, inner]).unwrap();

    for (claims, expected) in [
        (json!({"sub": "ann"}), Some("a:ann")),
        (json!({"sub": "ann", "iss": "inner"}), Some("a:b:ann")),
        (json!({"sub": "b:ann"}), None),
        (json!({"sub": "s".repeat(255)}), None),
        (json!({"sub": null}), None),
    ] {
        let token = verify(&policy, &claims).unwrap();
        assert_eq!(token.principal.account.as_ref().map(|account| &*account.name), expected, "{claims}");
    }
}

#[test]
fn an_earlier_sign_in_is_allowed_until_its_subject_or_its_jwt_is_revoked() {
    let policy = issuer_policy(|issuer| {
        issuer.account_prefix = Some("user:".into());
        issuer.revoked_subjects = ["bob".into()].into();
        issuer.revoked_ids = ["leaked".into()].into();
    });

    for (account, jwt_id, is_allowed) in [
        ("user:ann", None, true),
        ("user:ann", Some("id"), true),
        ("user:ann", Some("leaked"), false),
        ("user:bob", None, false),
        ("other:ann", None, false),
    ] {
        assert_eq!(policy.allows_account(account, jwt_id), is_allowed, "{account} {jwt_id:?}");
    }
}

#[test]
fn fetched_keys_reach_only_the_issuers_of_their_location_and_survive_a_reload() {
    let remotes = [new_remote_keys(), new_remote_keys()];
    let keyless = try_policy(&[], &remotes.each_ref().map(remote_issuer)).unwrap();
    let keys = from_jwks(KEY.jwk().to_string().as_bytes()).unwrap();
    let key_counts = |policy: &AccessPolicy| Vec::from_iter(policy.issuers().iter().map(|issuer| issuer.keys.len()));

    let fetched = keyless.with_keys(&remotes[1], &keys).unwrap();

    assert_eq!(key_counts(&fetched), [0, 1]);
    assert_eq!(key_counts(&keyless.inherit_fetched_keys(&fetched)), [0, 1]);
    assert!(fetched.with_keys(&remotes[1], &keys).is_none(), "the same keys give no new policy");
}

#[test]
fn keys_are_not_looked_up_for_an_expired_or_symmetric_token() {
    let policy = try_policy(&[], &[remote_issuer(&new_remote_keys())]).unwrap();

    for (algorithm, expiry, is_looked_up) in [("EdDSA", 2, true), ("EdDSA", 1, false), ("HS256", 2, false)] {
        let token = KEY.sign_with_header(&json!({"alg": algorithm}), &json!({"exp": expiry}));
        let lookup = policy.remote_key_lookup_for_token(token.as_bytes(), 1000);

        assert_eq!(lookup.is_some(), is_looked_up, "{algorithm} {expiry}");
    }
}

#[test]
fn the_relay_is_not_ready_only_if_it_has_issuers_and_none_has_keys() {
    let health = Arc::new(RelayHealth::default());
    health.enter_phase(LifePhase::Serving);
    let authority = Authority::new(AccessPolicy::default(), Arc::default());
    let sink = KeyStatusSink { health: Arc::clone(&health), metrics: Arc::default() };
    authority.set_key_status_sink(sink);
    let issuers = [remote_issuer(&new_remote_keys()), issuer_settings(|_| {})];

    for (count, is_ready) in [(0, true), (1, false), (2, true)] {
        authority.update_policy(|_| Some(try_policy(&[], &issuers[..count]).unwrap()));
        assert_eq!(health.is_ready(), is_ready, "{count} issuers");
    }
}
