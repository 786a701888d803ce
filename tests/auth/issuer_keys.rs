//! Finding, rotating and withdrawing an issuer's keys.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::fixture::*;
use crate::mock_issuer::*;
use crate::support::*;

/// Starts a relay with an admin listener, and with a token for reading metrics.
fn start_relay_with_admin(config: &str) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &format!("admin = 0\n{config}"), |options| _ = options.token("sesame"))
}

/// Starts a relay, and waits until it has fetched the keys.
fn start_relay_and_await_keys(issuer: &Issuer) -> AuthRelay {
    let server = start_relay_with_admin(&issuer.relay_auth_config());
    wait_until("the relay is ready", || server.is_ready());
    server
}

#[track_caller]
fn expect_503_with_retry_after(server: &AuthRelay, token: &str) {
    let response = server.request_and_read_response(token, "GET /stream", "");
    response.expect_error(503, "busy");
    assert!((1..=11).contains(&response.header("retry-after").unwrap().parse::<u64>().unwrap()));
}

#[test]
fn a_reload_fetches_the_keys_and_an_empty_set_withdraws_the_last_one() {
    let key = EdKey::new(Some("leaked"));
    let issuer = Issuer::start(&[key.jwk()]);
    let server = start_relay_and_await_keys(&issuer);
    let token = key.sign_jwt(&issuer.read_all_claims());
    let mut stream = server.open_stream(&token, &[]);
    issuer.publish_keys(&[]);
    server.relay.signal("HUP");
    assert_eq!(stream.next_comment(), "token-revoked");
    // The first request causes a lookup, and the second arrives while lookups are rate-limited.
    let token =
        key.sign_jwt(&with_json_members_changed(issuer.read_all_claims(), json!({"iat": unix_time_seconds() - 60.0})));
    assert_eq!([(); 2].map(|()| server.request_status(&token, "GET /stream")), [401, 401]);
    wait_until("the relay is not ready", || !server.is_ready());
}

#[test]
fn a_fetch_is_logged_only_if_the_keys_changed_or_none_is_left() {
    let [key, stranger] = ["key", "stranger"].map(|id| EdKey::new(Some(id)));
    let issuer = Issuer::start(&[key.jwk()]);
    let server = start_relay_and_await_keys(&issuer);

    // The lookup for this token fetches the same keys again.
    assert_eq!(server.request_status(&stranger.sign_jwt(&issuer.read_all_claims()), "GET /stream"), 401);
    issuer.publish_keys(&[]);
    server.relay.signal("HUP");

    wait_until("the empty set is logged", || server.relay.stderr().contains("lists no supported signing key"));
    assert_eq!(server.relay.stderr().matches("loaded new JWT verification keys").count(), 1);
}

#[test]
fn a_token_with_an_unknown_key_gets_503_while_key_fetches_are_rate_limited() {
    let [old, stranger, new] = ["old", "stranger", "new"].map(|id| EdKey::new(Some(id)));
    let issuer = Issuer::start(&[old.jwk()]);
    let server = start_relay_and_await_keys(&issuer);
    assert_eq!(server.request_status(&stranger.sign_jwt(&issuer.read_all_claims()), "GET /stream"), 401);
    let replaced = EdKey::new(Some("old"));
    issuer.publish_keys(&[replaced.jwk(), new.jwk()]);
    let tokens = [&new, &replaced].map(|key| key.sign_jwt(&issuer.read_all_claims()));
    tokens.iter().for_each(|token| expect_503_with_retry_after(&server, token));
    // Neither a token from before the last fetch nor an expired one can have a newer key that makes it valid.
    let forged = replaced
        .sign_jwt(&with_json_members_changed(issuer.read_all_claims(), json!({"iat": unix_time_seconds() - 600.0})));
    let expired =
        new.sign_jwt(&with_json_members_changed(issuer.read_all_claims(), json!({"exp": unix_time_seconds() - 1.0})));
    assert_eq!([forged, expired].map(|token| server.request_status(&token, "GET /stream")), [401, 401]);
    assert_eq!((issuer.key_fetch_count(), server.relay.metric_sum("tokens_refused", "unavailable")), (2, 2));

    server.reload(&format!("admin = 0\n{}", issuer.relay_auth_config()));
    for token in tokens {
        wait_until("the new key works", || server.request_status(&token, "GET /stream") == 200);
    }
}

#[test]
fn a_token_with_an_unknown_key_gets_503_while_the_provider_fails() {
    for (status, body) in [(502, "Bad Gateway"), (200, "<html>"), (200, r#"{"error":"busy"}"#), (302, "")] {
        let [old, new] = ["old", "new"].map(|id| EdKey::new(Some(id)));
        let issuer = Issuer::start(&[old.jwk()]);
        let server = start_relay_and_await_keys(&issuer);
        issuer.set_jwks_response(status, body);
        expect_503_with_retry_after(&server, &new.sign_jwt(&issuer.read_all_claims()));
        assert_eq!(server.request_status(&old.sign_jwt(&issuer.read_all_claims()), "GET /stream"), 200);
        assert_eq!(server.relay.metric_sum("jwks_failures", ""), 1);
    }
}

#[test]
fn a_key_that_is_replaced_under_the_same_id_or_without_an_id_is_found() {
    for id in [Some("constant"), None] {
        let [old, new] = [id; 2].map(EdKey::new);
        let issuer = Issuer::start(&[old.jwk()]);
        let server = start_relay_and_await_keys(&issuer);
        let mut stream = server.open_stream(&old.sign_jwt(&issuer.read_all_claims()), &[]);
        issuer.publish_keys(&[new.jwk()]);
        assert_eq!(server.request_status(&new.sign_jwt(&issuer.read_all_claims()), "GET /stream"), 200);
        assert_eq!(stream.next_comment(), "token-revoked");
    }
}

#[test]
fn the_relay_is_ready_once_one_issuer_has_keys() {
    let key = EdKey::new(None);
    let [first, second] = [(); 2].map(|()| Issuer::start(&[]));
    [&first, &second].iter().for_each(|issuer| issuer.set_jwks_response(502, ""));
    let server = start_relay_with_admin(&(first.relay_auth_config() + &second.relay_auth_config()));
    let keyless = || server.relay.metric_sum("jwt_issuers_without_keys", "");
    wait_until("both fetches fail", || server.relay.metric_sum("jwks_failures", "") >= 2);
    assert_eq!((server.is_ready(), keyless()), (false, 2));
    first.publish_keys(&[key.jwk()]);
    wait_until("the relay fetches again by itself", || server.is_ready());
    assert_eq!((server.request_status(&key.sign_jwt(&first.read_all_claims()), "GET /stream"), keyless()), (200, 1));
    expect_503_with_retry_after(&server, &key.sign_jwt(&second.read_all_claims()));
}

#[test]
fn a_changed_key_file_takes_effect_without_a_signal_or_a_fetch() {
    let [remote, old, new] = [None; 3].map(EdKey::new);
    let issuer = Issuer::start(&[remote.jwk()]);
    let files = AuthFiles::new();
    let path = files.0.join("jwks.json");
    std::fs::write(&path, json!({"keys": [old.jwk()]}).to_string()).unwrap();
    let local = "[[auth.jwt]]\nissuer = 'local'\naudience = 'relay'\njwks-file = 'DIR/jwks.json'\n";
    let server = AuthRelay::start_with(files, &(issuer.relay_auth_config() + local), |_| {});
    wait_until("the keys are fetched", || server.relay.stderr().contains("loaded new JWT verification keys"));
    let claims = with_json_members_changed(issuer.read_all_claims(), json!({"iss": "local"}));
    let mut stream = server.open_stream(&old.sign_jwt(&claims), &[]);
    std::fs::write(&path, json!({"keys": [new.jwk()]}).to_string()).unwrap();
    assert_eq!(stream.next_comment(), "token-revoked");
    let tokens = [new.sign_jwt(&claims), remote.sign_jwt(&issuer.read_all_claims())];
    assert_eq!(
        (tokens.map(|token| server.request_status(&token, "GET /stream")), issuer.key_fetch_count()),
        ([200, 200], 1)
    );
}

#[test]
fn one_issuers_key_does_not_sign_for_another() {
    let keys = [Some("k"); 2].map(EdKey::new);
    let issuers = keys.each_ref().map(|key| Issuer::start(&[key.jwk()]));
    let server = start_relay_with_admin(&(issuers[0].relay_auth_config() + &issuers[1].relay_auth_config()));
    for (key, issuer, status) in [(0, 0, 200), (1, 1, 200), (0, 1, 401), (1, 0, 401)] {
        assert_eq!(
            server.request_status(&keys[key].sign_jwt(&issuers[issuer].read_all_claims()), "GET /stream"),
            status
        );
    }
}

#[test]
fn discovery_must_name_the_configured_issuer() {
    let issuer = Issuer::start(&[EdKey::new(None).jwk()]);
    let server =
        start_relay_with_admin(&issuer.relay_auth_config().replace(&issuer.url, &format!("{}/other", issuer.url)));
    wait_until("the mismatch is logged", || server.relay.stderr().contains("the provider calls itself"));
    assert_eq!((server.is_ready(), issuer.key_fetch_count()), (false, 0));
}

#[test]
#[ignore = "needs other programs"]
fn key_files_are_read_in_the_forms_that_providers_write() {
    let rsa = RsaKey::new();
    let ed = EdKey::new(Some("k1"));
    let claims = json!({"iss": "issuer", "aud": "relay", "exp": unix_time_seconds() + 600.0, "aep": {"read": true}});
    let [rs256, ps256] = ["RS256", "PS256"].map(|alg| rsa.sign_jwt(json!({"alg": alg}), &claims));
    let [certificate, ca] =
        [&rsa.certificate.cert, &Certificate::ca_path()].map(|path| std::fs::read_to_string(path).unwrap());
    let set = |members| json!({"keys": [{"kty": "EC", "crv": "P-521"}, rsa.jwk(members)]}).to_string();
    let signed_modulus = STANDARD.encode([vec![0], rsa.modulus()].concat());
    let nulls =
        json!({"kty": "RSA", "alg": null, "use": "", "key_ops": [], "x": null, "n": signed_modulus, "e": "AQAB"});
    let jwks = [
        (set(json!({})), &ps256, 200),
        (set(json!({"alg": "RS256"})), &ps256, 401),
        (json!([ed.jwk(), rsa.jwk(json!({"use": "enc"}))]).to_string(), &rs256, 401),
        (json!({"keys": []}).to_string(), &rs256, 401),
        (set(json!({"n": null, "e": null, "x5c": rsa.x5c_certificate_chain()})), &rs256, 200),
        (set(json!({})), &rsa.sign_jwt(json!({"kid": null, "x5t": "thumbprint"}), &claims), 200),
        (format!("\u{feff}{}\r\n", json!({"keys": [nulls]})), &rs256, 200),
        (json!({"keys": [ed.jwk(), rsa.jwk(json!({}))]}).to_string(), &rs256, 200),
        (json!([rsa.jwk(json!({}))]).to_string(), &rs256, 200),
        (rsa.jwk(json!({})).to_string(), &rs256, 200),
        (json!({"k1": certificate}).to_string(), &rs256, 200),
        (
            with_json_members_changed(ed.jwk(), json!({"alg": "Ed25519"})).to_string(),
            &ed.sign_jwt_with_header(json!({"alg": "Ed25519"}), &claims),
            200,
        ),
        (ed.jwk().to_string(), &ed.sign_jwt_with_header(json!({"crit": ["ext"], "ext": 1}), &claims), 401),
        (ed.jwk().to_string(), &ed.sign_jwt_with_header(json!({"typ": "logout+jwt"}), &claims), 401),
    ];
    let pem = [(certificate.clone(), &rs256, 200), (format!("{certificate}{ca}"), &rs256, 200), (ca, &rs256, 401)];
    let server = AuthRelay::start(HS256);
    for (setting, cases) in [("jwks-file", &jwks[..]), ("public-key-file", &pem)] {
        for (content, token, status) in cases {
            let file = format!("keys-{}", unix_time_seconds());
            std::fs::write(server.files.0.join(&file), content).unwrap();
            server.reload(&HS256.replace("secret-file = 'DIR/secret'", &format!("{setting} = 'DIR/{file}'")));
            assert_eq!(server.request_status(token, "GET /stream"), *status, "{content}");
        }
    }
    assert!(!server.relay.stderr().contains("not reloaded"));
}
