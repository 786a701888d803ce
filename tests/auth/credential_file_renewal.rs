//! Renewing certificate, key and token files while other files are missing or invalid.

use std::fs;

use serde_json::json;

use crate::fixture::*;
use crate::mock_issuer::*;
use crate::support::*;

#[test]
#[ignore = "needs other programs"]
fn an_unusable_credential_file_keeps_its_old_value_while_other_files_are_renewed() {
    let files = AuthFiles::new();
    let issuer = Issuer::start(&[]);
    let directory = files.0.clone();
    let write = |name: &str, content: &str| fs::write(directory.join(name), content).unwrap();
    let [withdrawn, kept] = [Some("k1"), Some("k2")].map(EdKey::new);
    write("keys", &json!({"keys": [withdrawn.jwk(), kept.jwk()]}).to_string());
    for name in ["full", "bearer", "busy"] {
        write(name, &format!("secret-{name}"));
    }
    let [served, renewed] = [2, 20].map(|days| Certificate::issue(Certificate::P256, days));
    let config = format!(
        "token-file = 'DIR/full'\n{}{}bearer-token-file = 'DIR/bearer'\n{}\
         [[auth.jwt]]\nissuer = 'file'\naudience = 'relay'\njwks-file = 'DIR/keys'\n",
        ["one", "two", "busy"].map(|name| named_token_config(name, "inspect = true")).concat(),
        issuer.relay_auth_config(),
        HS256.replace("[auth.jwt]", "[[auth.jwt]]"),
    );
    let server = AuthRelay::start_with(files, &config, |options| {
        _ = options.tls(&served).override_timeout_ms("RENEWAL_POLL", 500)
    });
    let metric = |name: &str| -> u64 {
        let text = server.request_and_read_response("secret-full", "GET /metrics", "").text();
        let samples = text.lines().filter(|line| line.starts_with(&format!("aep_relay_{name}")));
        samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let works = |token: &str| server.request_status(token, "GET /metrics") == 200;
    let claims = with_json_members_changed(issuer.read_all_claims(), json!({"iss": "file", "aep": {"inspect": true}}));
    let mut stream = server.open_stream(
        &withdrawn.sign_jwt(&with_json_members_changed(claims.clone(), json!({"aep": {"read": true}}))),
        &[],
    );
    let first_expiry = metric("tls_certificate_expiry_seconds");

    fs::remove_file(directory.join("one")).unwrap();
    fs::remove_file(directory.join("bearer")).unwrap();
    write("full", "");
    write("secret", "too short");
    write("two", "replaced-two");
    write("keys", &json!({"keys": [kept.jwk()]}).to_string());
    fs::copy(&renewed.cert, &served.cert).unwrap();
    fs::copy(&renewed.key, &served.key).unwrap();
    wait_until("the usable files are applied while another keeps changing", || {
        write("busy", "secret-busy");
        metric("unusable_files") == 4
            && metric("tls_certificate_expiry_seconds") > first_expiry
            && works("replaced-two")
    });
    assert_eq!(stream.next_comment(), "token-revoked");
    assert_eq!(["secret-two", &withdrawn.sign_jwt(&claims)].map(works), [false; 2]);
    assert_eq!(
        ["secret-one", &kept.sign_jwt(&claims), &token_with_grants(json!({"inspect": true}))].map(works),
        [true; 3]
    );

    // The metric counts the files that are still unusable after each repair.
    write("one", "repaired-one");
    wait_until("the repaired token is applied", || works("repaired-one") && metric("unusable_files") == 3);
    assert_eq!(server.relay.stderr().matches("the file is empty").count(), 1, "an error is logged once");
    write("full", "secret-full");
    write("bearer", "secret-bearer");
    write("secret", SECRET);
    server.reload(&config);
    wait_until("no file is unusable", || metric("unusable_files") == 0);
}

#[test]
fn the_error_for_a_deleted_token_file_says_that_the_token_still_works() {
    let config = format!("token-file = 'DIR/two'\n{}", named_token_config("one", "inspect = true"));
    let server = AuthRelay::start_with(AuthFiles::new(), &config, |options| {
        _ = options.override_timeout_ms("RENEWAL_POLL", 100)
    });
    for name in ["one", "two"] {
        fs::remove_file(server.files.0.join(name)).unwrap();
        let cause = format!("/{name}\": No such file");
        wait_until("the error is logged", || {
            server.relay.stderr().lines().any(|line| line.contains(&cause) && line.contains("tokens still work"))
        });
        assert_eq!(server.request_status(&format!("secret-{name}"), "GET /metrics"), 200);
    }
}
