//! The metrics token, which reads `/metrics` on both listeners and nothing else.

use std::fs;
use std::net::SocketAddr;

use serde_json::Value;

use crate::support::*;

/// The main listener checks tokens differently with and without `[auth]`.
const CLIENT_AUTHENTICATION: [&str; 2] = ["token-file = 'DIR/client'", NAMED_TOKEN];
const NAMED_TOKEN: &str = "[[auth.token]]\nname = 'team'\nfile = 'DIR/client'\nread = true\ntenant = true";

/// A directory with a configuration file, and with token files that each hold their own name.
struct Files(std::path::PathBuf);

impl Files {
    fn new(settings: &str) -> Self {
        let files = Self(scratch_directory("metrics-token"));
        for name in ["client", "operator", "scraper"] {
            fs::write(files.0.join(name), name).unwrap();
        }
        files.write_config(settings);
        files
    }

    fn write_config(&self, settings: &str) {
        let common =
            "admin = 0\nadmin-hosts = 'relay.internal'\nadmin-token-file = 'DIR/operator'\ndata-dir = 'DIR/data'";
        let config = format!("{common}\n{settings}").replace("DIR", self.0.to_str().unwrap());
        fs::write(self.0.join("config.toml"), config).unwrap();
    }

    fn configure(&self, options: &mut Options) {
        options.env("AEP_CONFIG", self.0.join("config.toml").display());
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn send(listener: SocketAddr, method: &str, target: &str, token: &str) -> Http {
    let mut http = Http::connect_to(listener);
    http.send(request_bytes(method, target, &[("Authorization", &format!("Bearer {token}"))], b""));
    http
}

fn status(listener: SocketAddr, method: &str, target: &str, token: &str) -> u16 {
    send(listener, method, target, token).read_response_head().status
}

/// Returns the method and an example path of each route that a listener describes.
fn described_routes(listener: SocketAddr, token: &str) -> Vec<(String, String)> {
    let document: Value = send(listener, "GET", "/openapi.json", token).read_response().json();
    let mut routes = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys();
        routes.extend(methods.map(|method| (method.to_uppercase(), path.replace(['{', '}'], ""))));
    }
    routes
}

#[test]
fn the_metrics_token_counts_as_a_wrong_token_on_every_route_but_metrics() {
    for authentication in CLIENT_AUTHENTICATION {
        let files = Files::new(&format!("sessions = true\ndevices = true\n{authentication}"));
        let relay = Relay::start(|options| files.configure(options.env("AEP_METRICS_TOKEN", "scraper")));

        let mut refused = Vec::new();
        for (listener, token) in [(relay.address(), "client"), (relay.admin_address(), "operator")] {
            for (method, path) in described_routes(listener, token) {
                let [scraper, wrong] = ["scraper", "wrong"].map(|token| status(listener, &method, &path, token));
                assert_eq!(scraper, if path == "/metrics" { 200 } else { wrong }, "{method} {path}");
                refused.extend((scraper == 401).then_some(path));
            }
            assert_eq!(status(listener, "GET", "/metrics", "wrong"), 401);
        }

        for path in ["/tail", "/drain", "/state", "/accounts", "/events", "/stream", "/socket", "/aep/events"] {
            assert!(refused.iter().any(|known| known == path), "{path} is not in {refused:?}");
        }
        for path in ["/livez", "/readyz", "/healthz"] {
            assert_eq!(status(relay.admin_address(), "GET", path, "scraper"), 200);
        }
        assert_eq!(status(relay.admin_address(), "GET", "/metrics", "operator"), 200);
    }
}

#[test]
fn the_metrics_token_can_be_added_replaced_and_removed_while_the_relay_runs() {
    let files = Files::new(NAMED_TOKEN);
    let relay = Relay::start(|options| files.configure(options));
    let listeners = [relay.address(), relay.admin_address()];
    let expect = |token, expected| {
        wait_until(&format!("{token} gets {expected}"), || {
            listeners.iter().all(|listener| status(*listener, "GET", "/metrics", token) == expected)
        });
    };
    expect("scraper", 401);

    files.write_config(&format!("metrics-token-file = 'DIR/scraper'\n{NAMED_TOKEN}"));
    relay.reload();
    expect("scraper", 200);

    fs::write(files.0.join("scraper"), "renewed").unwrap();
    relay.reload();
    expect("renewed", 200);
    expect("scraper", 401);

    files.write_config(NAMED_TOKEN);
    relay.reload();
    expect("renewed", 401);
}

#[test]
fn a_metrics_token_that_equals_another_token_is_refused() {
    for authentication in CLIENT_AUTHENTICATION {
        let files = Files::new(authentication);
        let mut options = Options::default();
        files.configure(&mut options);

        for (token, expected) in [("client", 2), ("operator", 2), ("scraper", 0)] {
            let mut check = options.build_command();
            let output =
                check.args(["check-config", "--metrics-token-file"]).arg(files.0.join(token)).output().unwrap();
            let explains = String::from_utf8_lossy(&output.stderr).contains("choose a different metrics token");
            assert_eq!((output.status.code(), explains), (Some(expected), expected == 2), "{token}: {output:?}");
        }
    }
}
