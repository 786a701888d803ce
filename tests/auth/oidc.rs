//! A real OpenID provider, the npm package `oidc-provider`, over HTTPS with a private CA.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::fixture::*;
use crate::support::tool::Program;
use crate::support::*;

const RULES: &str = r#"
require = { hd = "example.com" }

[[auth.jwt.rule]]
when = { groups = "payments" }
grants = { read = [{ filter = { session = "pay-*" } }], publish = [{ session = "pay-*" }] }

[[auth.jwt.rule]]
when = { scope = "aep:publish" }
grants = { publish = [{ session = "{sub}/*" }] }
"#;

/// The running `provider.mjs`.
struct OpenIdProvider {
    urls: Value,
    _program: Program,
    _files: AuthFiles,
}

impl OpenIdProvider {
    fn start() -> Self {
        let modules = PathBuf::from(require::env_variable("AEP_OIDC_MODULES", "oidc-provider"));
        let node = require::program_path("node");
        // Node.js looks for imports only beside the script and above it.
        let files = AuthFiles::new();
        let Certificate { cert, key } = Certificate::shared_for_all_tests();
        std::os::unix::fs::symlink(modules.canonicalize().unwrap(), files.0.join("node_modules")).unwrap();
        std::fs::write(files.0.join("provider.mjs"), include_str!("provider.mjs")).unwrap();
        let mut command = Command::new(node);
        command.arg(files.0.join("provider.mjs")).args([cert, key]).env("NODE_EXTRA_CA_CERTS", Certificate::ca_path());
        let mut program = Program::start(&mut command);
        let urls =
            std::iter::repeat_with(|| program.expect_line()).find_map(|line| serde_json::from_str(&line).ok()).unwrap();
        Self { urls, _program: program, _files: files }
    }

    fn endpoint_url(&self, name: &str) -> &str {
        self.urls[name].as_str().unwrap()
    }

    fn send_control_request(&self, path: &str) -> String {
        let mut http = Http::connect_to(self.endpoint_url("control").parse().unwrap());
        http.send(request_bytes("GET", path, &[], b""));
        http.read_response().text()
    }

    fn fetch_token(&self, client: &str) -> String {
        self.send_control_request(&format!("/token/{client}"))
    }

    fn relay_auth_config(&self, settings: &str) -> String {
        format!("[[auth.jwt]]\nissuer = '{}'\naudience = 'aep-relay'\n{settings}{RULES}", self.endpoint_url("issuer"))
    }
}

fn private_ca_config() -> String {
    format!("ca-file = '{}'\n", Certificate::ca_path().display())
}

#[test]
#[ignore = "needs Node.js"]
fn group_rules_apply_and_open_streams_survive_a_key_rotation() {
    let provider = OpenIdProvider::start();
    let server = AuthRelay::start(&provider.relay_auth_config(&private_ca_config()));
    let [payments, search, stranger] = ["payments", "search", "stranger"].map(|client| provider.fetch_token(client));
    assert_eq!(
        [&payments, &search, &stranger].map(|token| server.request_status(token, "GET /stream")),
        [200, 403, 401]
    );
    let sessions = ["pay-0", "search/0", "payments/0"];
    assert_eq!(sessions.map(|session| server.may_publish(&payments, session)), [true, false, true]);
    assert_eq!(sessions.map(|session| server.may_publish(&search, session)), [false, true, false]);
    let (status, text) = crate::settings::run_cli_with_config(&server.files, &["token", "inspect", &search]);
    assert!(status == 0 && text.contains("rule 1: no match") && text.contains("rule 2: matches"), "{text}");

    let events = [1, 2].map(|seq| event("pay-1", seq).build());
    let mut old_stream = server.open_stream(&payments, &[]);
    provider.send_control_request("/add-key");
    let renewed = provider.fetch_token("payments");
    assert_ne!(renewed.split('.').next(), payments.split('.').next(), "the header names the new key");
    let mut new_stream = server.open_stream(&renewed, &[]);
    assert_eq!(server.request_and_read_response(&payments, "POST /events", &events[0]).status, 202);
    old_stream.expect_events(&events[..1]);

    provider.send_control_request("/drop-old-keys");
    server.relay.signal("HUP");
    assert_eq!(old_stream.next_comment(), "token-revoked");
    assert_eq!(server.request_and_read_response(&renewed, "POST /events", &events[1]).status, 202);
    new_stream.expect_events(&events);
    assert_eq!(server.replay(&renewed, r#"[{"session":"pay-1","seq":1}]"#), events[1..]);
}

#[test]
#[ignore = "needs Node.js"]
fn keys_are_fetched_with_a_private_ca_a_proxy_and_a_bearer_token_that_changes() {
    let provider = OpenIdProvider::start();
    provider.send_control_request("/guard/secret-one");
    let server = AuthRelay::start(&provider.relay_auth_config(""));
    let await_log = |text| wait_until(text, || server.relay.stderr().contains(text));
    await_log("invalid peer certificate");
    server.reload(&provider.relay_auth_config(&private_ca_config()));
    await_log("HTTP status 401");
    assert_eq!(server.request_status(&provider.fetch_token("payments"), "GET /stream"), 503);
    assert_eq!(provider.send_control_request("/tunnels"), "0");

    let settings =
        format!("{}proxy = '{}'\nbearer-token-file = 'DIR/one'\n", private_ca_config(), provider.endpoint_url("proxy"));
    let server = AuthRelay::start(&provider.relay_auth_config(&settings));
    wait_until("the keys are loaded", || server.relay.stderr().contains("loaded new JWT verification keys"));
    assert_eq!(provider.send_control_request("/tunnels"), "2");
    provider.send_control_request("/guard/renewed");
    std::fs::write(server.files.0.join("one"), "renewed\n").unwrap();
    provider.send_control_request("/add-key");
    assert_eq!(server.request_status(&provider.fetch_token("payments"), "GET /stream"), 200);
    assert!(!["secret-one", "renewed", ":pass"].iter().any(|secret| server.relay.stderr().contains(secret)));
}
