//! Tokens made by PyJWT, on every surface, with keys from a file and from a JWKS endpoint.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::fixture::*;
use crate::mock_issuer::EdKey;
use crate::support::*;

/// Returns the output of `tokens.py`.
fn pyjwt_output() -> &'static Value {
    static MADE: LazyLock<Value> = LazyLock::new(|| {
        let mut python = Command::new(require::python_with_modules(&["jwt", "cryptography"]));
        let output = python.args(["-c", include_str!("tokens.py")]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    });
    &MADE
}

fn json_as_str(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// A JWKS endpoint that responds only when the test tells it to.
struct JwksEndpoint(TcpListener);

impl JwksEndpoint {
    /// Returns the endpoint, and a relay configuration that fetches keys from it.
    fn start() -> (Self, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let source = format!("jwks-url = 'http://{}/keys'", listener.local_addr().unwrap());
        (Self(listener), HS256.replace("secret-file = 'DIR/secret'", &source))
    }

    fn accept_request(&self) -> TcpStream {
        let mut accepted = None;
        wait_until("the relay fetches the keys", || {
            accepted = self.0.accept().ok();
            accepted.is_some()
        });
        let (stream, _) = accepted.unwrap();
        BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
        stream
    }

    fn respond_with_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Value>) {
        let body = json!({"keys": Vec::from_iter(keys)}).to_string();
        write!(self.accept_request(), "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    }
}

#[test]
#[ignore = "needs Python"]
fn every_endpoint_rejects_every_bad_token() {
    let made = pyjwt_output();
    let files = AuthFiles::new();
    std::fs::write(files.0.join("secret"), json_as_str(&made["pem"])).unwrap();
    let jwt = HS256.replace("secret-file", "public-key-file");
    let config = format!(
        "sessions = true\ndevices = true\n{jwt}devices = true\nrevoked-subs = ['gone']\nrevoked-jtis = ['gone']"
    );
    let server = AuthRelay::start_with(files, &config, |_| {});
    // Subscriptions, commands and the roster all need `GET /socket`. `grants.rs` tests them with narrow grants.
    for (line, body, narrow, sufficient) in [
        ("POST /events", &*event("s", 1).build(), 403, 202),
        ("GET /.well-known/aep", "", 200, 200),
        ("GET /stream", "", 403, 200),
        ("GET /stream?from=all&live=0", "", 403, 200),
        ("GET /socket", "", 403, 101),
        ("GET /connections", "", 403, 200),
        ("GET /metrics", "", 403, 200),
        ("GET /aep/events?session_id=s", "", 403, 200),
        ("POST /aep/events?session_id=p", &session_transport_event("session.opened", "1", json!({})), 403, 202),
        ("GET /aep/api/stats", "", 403, 200),
        ("GET /aep/api/pending", "", 403, 200),
        ("GET /aep/api/subscriptions", "", 403, 200),
        ("GET /aep/api/dlq", "", 403, 200),
        ("POST /aep/api/dlq/x/redrive", "", 403, 404),
        ("DELETE /aep/api/dlq/x", "", 403, 404),
        ("DELETE /aep/api/subscriptions/x", "", 403, 404),
        ("GET /api/devices", "", 401, 200),
        ("GET /devices/socket", "", 401, 101),
    ] {
        let status = |token| server.send_request(json_as_str(token), line, &[], body).read_response_head().status;
        for (name, token) in made["invalid"].as_object().unwrap() {
            assert_eq!(status(token), 401, "{line}: {name}");
        }
        assert_eq!(status(&made["narrow"]), narrow, "{line}");
        for algorithm in ["RS256", "ES256", "ES384", "EdDSA"] {
            assert_eq!(
                [&made["valid"][algorithm], &made["altered"][algorithm]].map(status),
                [sufficient, 401],
                "{line}: {algorithm}"
            );
        }
    }
    let health = |token| server.request_and_read_response(json_as_str(token), "GET /healthz", "").json();
    for token in made["invalid"].as_object().unwrap().values() {
        assert_eq!(health(token), json!({"ok": true}));
    }
    // The watch page signs in only if it sees the uptime.
    assert_eq!(Vec::from_iter(health(&made["narrow"]).as_object().unwrap().keys()), ["ok", "uptime_s"]);
    assert_eq!(health(&made["valid"]["RS256"])["sessions"], 1);
    assert!(!server.relay.stderr().contains("eyJ"), "a token is in the log");
}

#[test]
#[ignore = "needs Python"]
fn an_unknown_kid_causes_one_fetch_that_rotates_the_keys() {
    let made = pyjwt_output();
    let (provider, config) = JwksEndpoint::start();
    let server = AuthRelay::start(&config);
    let mut keys = made["jwk"].as_object().unwrap().clone();
    let odd = [json!({"kty": "oct", "k": "c2VjcmV0"}), json!({"kty": "RSA", "alg": "RSA-OAEP"})];
    provider.respond_with_keys(odd.iter().chain(&keys.remove("EdDSA")));
    let mut old = server.open_stream(json_as_str(&made["valid"]["EdDSA"]), &[]);

    let mut waiting = server.send_request(json_as_str(&made["valid"]["ES256"]), "GET /stream", &[], "");
    provider.respond_with_keys(keys.values());
    assert_eq!(waiting.read_response_head().status, 200);
    assert_eq!(old.next_comment(), "token-revoked");
    let status = |token| server.request_status(json_as_str(token), "GET /stream");
    for algorithm in keys.keys() {
        assert_eq!([&made["valid"][algorithm], &made["altered"][algorithm]].map(status), [200, 401], "{algorithm}");
    }
    assert!(provider.0.accept().is_err(), "a second lookup within the rate limit");
    server.reload(&format!("{config}revoked-subs = ['gone']\nrevoked-jtis = ['gone']"));
    provider.respond_with_keys(keys.values());
    for (name, token) in made["invalid"].as_object().unwrap() {
        assert_eq!(status(token), if name == "unknown key" { 503 } else { 401 }, "{name}");
    }
    assert_eq!(["EdDSA", "ES256"].map(|algorithm| status(&made["valid"][algorithm])), [401, 200]);
    assert!(provider.0.accept().is_err(), "a second lookup within the rate limit");
}

#[test]
#[ignore = "needs Python"]
fn a_failing_provider_neither_delays_nor_invalidates_known_keys() {
    let made = pyjwt_output();
    let (provider, config) = JwksEndpoint::start();
    let server = AuthRelay::start_with(AuthFiles::new(), &config, |options| _ = options.token("sesame"));
    provider.respond_with_keys(made["jwk"].as_object().unwrap().values());
    let mut waiting = server.send_request(json_as_str(&made["invalid"]["unknown key"]), "GET /stream", &[], "");
    let stalled = provider.accept_request();
    let failures = || server.relay.metric_sum("jwks_failures_total", "");
    assert_eq!((server.request_status(json_as_str(&made["valid"]["ES256"]), "GET /stream"), failures()), (200, 0));
    drop(stalled);
    assert_eq!(waiting.read_response().status, 503);
    assert_eq!((server.request_status(json_as_str(&made["valid"]["RS256"]), "GET /stream"), failures()), (200, 1));
    wait_until("the failure is logged", || server.relay.stderr().contains("verified with the previously fetched keys"));
}

#[test]
fn a_token_that_cannot_be_verified_yet_gets_503() {
    for drains in [false, true] {
        let (provider, config) = JwksEndpoint::start();
        let mut server = AuthRelay::start(&format!("drain-time = 2\n{config}"));
        drop(provider.accept_request());
        let token = EdKey::new(None).sign_jwt(&json!({"iss": "issuer", "exp": unix_time_seconds() + 600.0}));
        let mut waiting = server.send_request(&token, "GET /stream", &[], "");
        let key_request = provider.accept_request();
        if drains {
            server.relay.signal("TERM");
        } else {
            drop(key_request);
        }
        waiting.read_response().expect_error(503, if drains { "draining" } else { "busy" });
        drop(waiting);
        assert!(!drains || server.relay.wait_for_exit().success());
    }
}
