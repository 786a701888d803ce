//! A relay without a token keeps its events from other websites and other machines.

use std::fs;

use crate::support::program::expect_success;
use crate::support::*;

const JSON: (&str, &str) = ("Content-Type", "application/json");
const FOREIGN: (&str, &str) = ("Origin", "https://news.example");
const SESSION_STREAM: &str = "/aep/events?session_id=s";

fn start_all_protocols(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| {
        let data = scratch_directory("open-relay");
        configure(options.env("AEP_SESSIONS", "on").env("AEP_DEVICES", "on").env("AEP_DATA_DIR", data.display()));
    })
}

/// Returns the head of the response, which may be a stream.
fn send(relay: &Relay, request: Vec<u8>) -> Response {
    let mut http = Http::connect(relay);
    http.send(request);
    http.read_response_head()
}

fn get(relay: &Relay, target: &str, fields: &[(&str, &str)]) -> u16 {
    let mut fields = fields.to_vec();
    let token = relay.authorization_header();
    fields.extend(token.as_ref().map(|(name, value)| (*name, value.as_str())));
    send(relay, request_bytes("GET", target, &fields, b"")).status
}

fn get_with_host(relay: &Relay, target: &str, host: &str) -> u16 {
    let token = relay.token().map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    send(relay, format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{token}\r\n").into_bytes()).status
}

#[test]
fn only_local_origins_read_and_publish() {
    let relay = Relay::start_default();
    let own = if relay.uses_tls() { "https://relay.internal" } else { "http://relay.internal" };
    let allowed = [
        own,
        "http://localhost:3000",
        "https://app.localhost",
        "http://127.0.0.1:5173",
        "http://127.8.9.10",
        "http://[::1]:8000",
        "chrome-extension://abcdef",
        "vscode-webview://1a2b",
        "file://",
    ];
    let refused = [
        "https://news.example",
        "HTTPS://news.example",
        "null",
        "",
        "http://relay.internal:8000",
        "http://localhost.news.example",
        "http://notlocalhost",
        "http://127.0.0.1.news.example",
        "http://192.168.1.20",
        "http://printer.local",
    ];
    for (seq, origin) in (1..).zip(allowed.iter().chain(&refused)) {
        let fields = [JSON, ("Origin", *origin)];
        let statuses = [
            relay.request("POST", "/events", &fields, event("s", seq).build().as_bytes()).status,
            get(&relay, "/history?session=s", &fields),
            get(&relay, "/stream", &fields),
            get(&relay, "/metrics", &fields),
            send(&relay, upgrade_request(&relay, &fields)).status,
        ];
        assert_eq!(statuses, if allowed.contains(origin) { [202, 200, 200, 200, 101] } else { [403; 5] }, "{origin}");
    }
    assert_eq!(relay.get("/history?session=s").json()["events"].as_array().unwrap().len(), allowed.len());

    assert_eq!(get(&relay, "/stream", &[("Origin", "http://localhost"), FOREIGN]), 403);
    // The relay's own page, behind a proxy that rewrites `Host`.
    assert_eq!(get(&relay, "/stream", &[FOREIGN, ("Sec-Fetch-Site", "same-origin")]), 200);
    assert_eq!(get(&relay, "/stream", &[("Origin", "http://laptop.local"), ("X-Forwarded-Host", "laptop.local")]), 200);
}

#[test]
fn a_foreign_page_can_read_why_it_is_refused() {
    let relay = start_all_protocols(|_| {});
    for (method, target) in [("GET", "/stream"), ("GET", SESSION_STREAM), ("POST", "/aep/events"), ("GET", "/")] {
        let response = relay.request(method, target, &[FOREIGN], b"");
        let detail = response.expect_error(403, "forbidden-origin")["detail"].to_string();
        assert!(detail.contains("AEP_ORIGINS") && detail.contains("localhost"), "{detail}");
        assert_eq!(response.header("access-control-allow-origin"), Some("*"));
    }

    assert_eq!(["/healthz", "/client.js", "/answers.js"].map(|target| get(&relay, target, &[FOREIGN])), [200; 3]);
    let preflight = relay.request("OPTIONS", "/events", &[FOREIGN], b"");
    assert!(preflight.comma_separated_header_values("access-control-allow-methods").contains(&"post".to_owned()));
}

#[test]
fn another_sites_image_cannot_open_a_session_stream() {
    let relay = start_all_protocols(|_| {});
    let browser = [("User-Agent", "Mozilla/5.0"), ("Accept-Language", "en")];
    for (fields, is_refused) in [
        (&[("Sec-Fetch-Site", "cross-site")][..], true),
        (&[("Sec-Fetch-Site", "same-site")], true),
        (&[("Sec-Fetch-Site", "none"), ("Sec-Purpose", "prefetch")], true),
        (&browser, true),
        (&[("Sec-Fetch-Site", "cross-site"), ("Origin", "http://localhost:3000")], false),
        (&[("Sec-Fetch-Site", "same-origin")], false),
        (&[("Sec-Fetch-Site", "none")], false),
        (&[], false),
    ] {
        assert_eq!(get(&relay, SESSION_STREAM, fields) == 403, is_refused, "{fields:?}");
    }
    // A link to the watch page.
    assert_eq!(get(&relay, "/", &[("Sec-Fetch-Site", "cross-site"), ("Accept", "text/html")]), 200);
}

#[test]
fn only_local_hosts_are_served() {
    let relay = Relay::start_default();
    let machine = expect_success(std::process::Command::new("uname").arg("-n"));
    for host in [
        "127.0.0.1:8787",
        "10.1.2.3",
        "[::1]:8787",
        "[::ffff:127.0.0.1]",
        "localhost",
        "localhost.:1",
        "relay",
        "app.localhost:3000",
        "Laptop.LOCAL",
        "host.docker.internal:8787",
        machine.trim(),
    ] {
        assert_eq!(get_with_host(&relay, "/history", host), 200, "{host}");
    }
    for host in ["news.example", "news.example.:8787", "localhost.news.example", "127.0.0.1.news.example", "a!.example"]
    {
        let statuses = ["/history", "/", "/healthz"].map(|target| get_with_host(&relay, target, host));
        assert_eq!(statuses, [421, 421, 200], "{host}");
    }
    let refusal = relay.get("http://news.example/history").expect_error(421, "misdirected");
    assert!(refusal["detail"].as_str().unwrap().contains("AEP_HOSTS"), "{refusal}");
}

#[test]
fn without_a_token_the_hosts_that_a_proxy_reports_are_checked_like_host() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0));
    let listing = Relay::start(|options| _ = options.env("AEP_HOSTS", "relay.internal,news.example"));
    let with_token = Relay::start(|options| _ = options.token("sesame").env("AEP_HOSTS", "relay.internal"));
    for (fields, expected) in [
        (&[("X-Forwarded-Host", "news.example")][..], [421, 200]),
        (&[("X-Forwarded-Host", "relay.internal, news.example:8443")], [421, 200]),
        (&[("X-Forwarded-Host", "relay.internal"), ("X-Forwarded-Host", "other.example")], [421, 421]),
        (&[("Forwarded", "for=192.0.2.1;host=news.example;proto=https")], [421, 200]),
        (&[("Forwarded", r#"host=relay.internal, for="[::1]"; Host="news.example:8443""#)], [421, 200]),
        (&[("Forwarded", r#"for="x, host=other.example"#)], [421, 421]),
        (&[("X-Forwarded-Host", "localhost:8080"), ("Forwarded", r#"host="[::1]:8080""#)], [200, 421]),
        (&[("X-Forwarded-Host", ""), ("Forwarded", "for=news.example;proto=https")], [200, 200]),
    ] {
        assert_eq!([&relay, &listing].map(|relay| get(relay, "/history", fields)), expected, "{fields:?}");
        assert_eq!([get(&relay, "/healthz", fields), get(&with_token, "/history", fields)], [200; 2], "{fields:?}");
    }
    let refusal =
        relay.request("GET", "/", &[("Forwarded", "host=news.example")], b"").expect_error(421, "misdirected");
    assert!(refusal["detail"].as_str().unwrap().contains("Forwarded"), "{refusal}");

    for (host, expected) in [("localhost", 200), ("news.example", 421)] {
        let mut admin = Http::connect_to(relay.admin_address());
        admin.send(format!("GET /metrics HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-Host: {host}\r\n\r\n"));
        assert_eq!(admin.read_response_head().status, expected, "{host}");
    }
}

#[test]
fn a_loopback_socket_from_the_service_manager_serves_only_local_hosts() {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = Relay::start(|options| _ = options.inherit_listener(&port).env("AEP_HOST", "0.0.0.0"));
    relay.reload();
    assert_eq!(["localhost", "news.example"].map(|host| get_with_host(&relay, "/history", host)), [200, 421]);
}

#[test]
fn authentication_or_an_explicit_setting_replaces_the_defaults() {
    type Case = (fn(&mut Options), [u16; 2]);
    let cases: [Case; 4] = [
        (|options| _ = options.token("sesame"), [200, 200]),
        (|options| _ = options.env("AEP_ORIGINS", "*"), [200, 421]),
        (|options| _ = options.env("AEP_ORIGINS", "https://news.example"), [200, 421]),
        (|options| _ = options.env("AEP_HOSTS", "news.example,relay.internal"), [403, 200]),
    ];
    for (index, (configure, expected)) in cases.into_iter().enumerate() {
        let relay = Relay::start(configure);
        let statuses = [get(&relay, "/history", &[FOREIGN]), get_with_host(&relay, "/history", "news.example")];
        assert_eq!(statuses, expected, "case {index}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn tls_ends_only_the_default_for_hosts() {
    let relay = Relay::start(|options| _ = options.tls(Certificate::shared_for_all_tests()));
    assert_eq!([get(&relay, "/history", &[FOREIGN]), get_with_host(&relay, "/history", "news.example")], [403, 200]);
}

#[test]
fn a_reload_that_adds_authentication_ends_the_defaults() {
    let config = scratch_directory("open-relay").join("config.toml");
    fs::write(&config, "").unwrap();
    let relay = Relay::start(|options| _ = options.env("AEP_CONFIG", config.display()));
    let statuses = || [get(&relay, "/history", &[FOREIGN]), get_with_host(&relay, "/history", "news.example")];
    assert_eq!(statuses(), [403, 421]);

    fs::write(&config, "[auth]\n").unwrap();
    relay.reload();
    wait_until("the relay asks for a token", || statuses() == [401, 401]);
}

#[test]
fn the_device_relay_asks_for_its_own_credentials_instead() {
    let relay = start_all_protocols(|_| {});
    assert_eq!(
        [get(&relay, "/api/devices", &[FOREIGN]), get_with_host(&relay, "/api/devices", "news.example")],
        [401; 2]
    );
}

#[test]
fn serving_the_network_needs_authentication_or_consent() {
    // No machine has these documentation addresses, so a relay that wrongly passes the check cannot listen.
    for host in ["203.0.113.1", "2001:db8::1", "::ffff:203.0.113.1"] {
        for (variable, is_refused) in [
            (("AEP_TOKEN", ""), true),
            (("AEP_TOKN", "sesame"), true),
            (("AEP_REQUIRE_TOKEN", ""), true),
            (("AEP_REQUIRE_TOKEN", "off"), false),
            (("AEP_TOKEN", "sesame"), false),
        ] {
            for command in std::iter::once("check-config").chain(is_refused.then_some("serve")) {
                let mut options = Options::default();
                let output =
                    options.env("AEP_HOST", host).env(variable.0, variable.1).build_command().arg(command).output();
                let output = output.unwrap();
                assert_eq!(output.status.code(), Some(if is_refused { 2 } else { 0 }), "{variable:?}: {output:?}");
                assert_eq!(String::from_utf8_lossy(&output.stderr).contains("AEP_REQUIRE_TOKEN=off"), is_refused);
            }
        }
    }

    let embedded = aep_relay::Server::builder().set("host", "203.0.113.1").start();
    assert_eq!(embedded.unwrap_err().kind(), aep_relay::ServerErrorKind::InvalidSetting);
}

#[test]
fn maintenance_commands_run_with_the_images_variables_and_no_token() {
    let data = scratch_directory("open-relay");
    let mut options = Options::default();
    options.env("AEP_HOST", "0.0.0.0").env("AEP_DATA_DIR", data.display());
    expect_success(options.build_command().args(["account", "add", "ann"]));
    expect_success(options.build_command().arg("backup").arg(scratch_path("open-relay-backup")));
}

#[test]
#[ignore = "needs root"]
fn a_public_socket_from_the_service_manager_needs_authentication_or_consent() {
    subprocess::run_in_child_process(&["unshare", "--net"], || {
        expect_success(std::process::Command::new("ip").args(["link", "set", "lo", "up"]));
        let port = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let output = Options::default().inherit_listener(&port).build_command().output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("AEP_REQUIRE_TOKEN=off"), "{output:?}");

        let relay = Relay::start(|options| _ = options.inherit_listener(&port).env("AEP_REQUIRE_TOKEN", "off"));
        assert_eq!(
            [get_with_host(&relay, "/history", "relay.example"), get(&relay, "/history", &[FOREIGN])],
            [200, 403]
        );
    });
}
