//! The limits that several principals or the anonymous clients of one address share, and who gets a metric series.

use serde_json::{Value, json};

use crate::anonymous::PUBLIC;
use crate::fixture::*;
use crate::settings::run_cli_with_config;
use crate::support::*;

const PAGE: &str = "GET /history?session=public/a";

fn config(settings: &str, limits: &[(&str, &str)]) -> String {
    let entries = limits.iter().map(|(principal, keys)| format!("[[auth.limit]]\nprincipal = '{principal}'\n{keys}\n"));
    format!(
        "admin = '127.0.0.1:0'\nadmin-token-file = 'DIR/secret'\n{settings}\n{HS256}{PUBLIC}{}",
        String::from_iter(entries)
    )
}

fn user_token(name: &str) -> String {
    signed_token(json!({"sub": name, "aep": {"publish": true, "read": true}}))
}

fn usage(server: &AuthRelay, principal: &str) -> Value {
    let list = server.send_admin_request(SECRET, "GET /principals?limit=500").read_response().json();
    let mut entries = list["principals"].as_array().unwrap().iter();
    entries.find(|entry| entry["principal"] == principal).cloned().unwrap_or_default()
}

fn metrics(server: &AuthRelay) -> String {
    server.send_admin_request(SECRET, "GET /metrics").read_response().text()
}

/// Publishes a page's worth of `bytes`, which no ceiling removes.
fn publish_page(server: &AuthRelay, bytes: usize) {
    server.publish(&[event("public/a", 1)
        .kind("x.test.page")
        .data(&json!({"a": "x".repeat(bytes)}).to_string())
        .build()]);
}

#[test]
fn connections_count_towards_the_principal_and_every_matching_entry() {
    let limits = [("jwt:acme/*", "connections = 4"), ("jwt:acme/web/*", "connections = 1")];
    let server = AuthRelay::start(&config("principal-connections = 2", &limits));
    let open = |name| server.open_stream(&user_token(name), &[]);
    let refusal = |name| {
        let response = server.request_and_read_response(&user_token(name), "GET /stream", "");
        response.expect_error(429, "limit-exceeded")["detail"].as_str().unwrap().split(':').next().unwrap().to_owned()
    };

    let _first = ["acme/ann", "acme/ann", "acme/web/1"].map(open);
    assert_eq!(["acme/ann", "acme/web/2"].map(refusal), ["AEP_PRINCIPAL_CONNECTIONS", "[[auth.limit]]"]);
    let last = open("acme/bob");
    assert_eq!(refusal("acme/cy"), "[[auth.limit]]");
    let _others = ["acme", "other/ann"].map(open);

    let total = usage(&server, "jwt:acme/*");
    assert_eq!(json!([total["shared"], total["connections"], total["max_connections"]]), json!([true, 4, 4]));
    assert_eq!(usage(&server, "jwt:acme/cy")["connections"], 0);
    drop(last);
    wait_until("the place is free", || server.request_status(&user_token("acme/cy"), "GET /stream") == 200);
}

#[test]
fn a_reload_applies_an_entry_to_the_connections_that_are_open() {
    let server = AuthRelay::start(&config("", &[]));
    let mut streams = Vec::from(["acme/ann", "acme/bob"].map(|name| server.open_stream(&user_token(name), &[])));
    let status = || server.request_status(&user_token("acme/cy"), "GET /stream");

    for limit in ["connections = 2", "connections = 1"] {
        server.reload(&config("", &[("jwt:acme/*", limit)]));
        assert_eq!((status(), &usage(&server, "jwt:acme/*")["connections"]), (429, &json!(2)));
    }
    streams.clear();
    wait_until("the streams no longer count", || usage(&server, "jwt:acme/*")["connections"] == 0);
    let _only = server.open_stream(&user_token("acme/ann"), &[]);

    server.reload(&config("", &[]));
    assert_eq!((status(), usage(&server, "jwt:acme/*")), (200, Value::Null));
}

#[test]
fn one_members_burst_uses_up_a_shared_publishing_rate() {
    for limit in ["rate = 1", "byte-rate = '100B'"] {
        let server = AuthRelay::start(&config("", &[("jwt:acme/*", limit)]));
        let post = |name, events: &[String]| {
            server.request_and_read_response(&user_token(name), "POST /events", &events.join("\n"))
        };
        assert_eq!(post("acme/ann", &numbered_events("a", 1..=500)).status, 202);

        let refused = post("acme/bob", &numbered_events("b", 1..=1));
        assert!(refused.expect_error(429, "limit-exceeded")["detail"].as_str().unwrap().contains("[[auth.limit]]"));
        assert!(refused.header("retry-after").unwrap().parse::<u32>().unwrap() > 100);
        assert_eq!(post("other", &numbered_events("c", 1..=1)).status, 202);

        let mut stream = server.open_stream(&user_token("other"), &[]);
        let mut ws = server.open_websocket(&user_token("acme/cy"), "cy");
        let held = [event("d", 1).build()];
        ws.send_text(&held[0]);
        wait_until("the event is held back", || usage(&server, "jwt:acme/cy")["rate_limited"] == 1);
        let total = usage(&server, "jwt:acme/*");
        assert_eq!(json!([total["events"], total["rate_limited"], total["sessions"]]), json!([501, 2, 1]));

        server.reload(&config("", &[]));
        stream.expect_events(&held);
    }
}

#[test]
fn read_rates_apply_per_principal_and_per_entry_and_follow_a_reload() {
    let server = AuthRelay::start(&config("", &[]));
    publish_page(&server, 100_000);
    let statuses =
        |names: &[&str]| Vec::from_iter(names.iter().map(|name| server.request_status(&user_token(name), PAGE)));
    assert_eq!(statuses(&["ann"; 30]), [200; 30], "tokens have no default");

    server.reload(&config("principal-read-rate = '100B'", &[("jwt:exporter", "read-rate = '1GiB'")]));
    assert_eq!(statuses(&["ann", "ann", "bob", "exporter", "exporter"]), [200, 429, 200, 200, 200]);
    assert_eq!([(); 2].map(|()| server.request_status("", PAGE)), [200, 200]);

    server.reload(&config("", &[("jwt:acme/*", "read-rate = '100B'")]));
    assert_eq!(statuses(&["acme/ann", "acme/bob", "ann"]), [200, 429, 200]);
    let total = usage(&server, "jwt:acme/*");
    assert_eq!(json!([total["read_limited"], total["read_rate"]]), json!([1, 100]));
}

#[test]
fn anonymous_clients_share_a_read_rate_by_address() {
    let addresses = ["192.0.2.1", "192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"];
    for (proxies, expected) in
        [("['127.0.0.0/8']", [200, 429, 200, 200, 429, 200]), ("[]", [200, 429, 429, 429, 429, 429])]
    {
        let settings = |rate| format!("trusted-proxies = {proxies}\nanonymous-read-rate = '{rate}'");
        let server = AuthRelay::start(&config(&settings("100B"), &[]));
        publish_page(&server, 100_000);
        let status =
            |address| server.send_request("", PAGE, &[("X-Forwarded-For", address)], "").read_response().status;

        assert_eq!(addresses.map(status), expected);
        assert_eq!(server.request_status(&user_token("ann"), PAGE), 200);

        server.reload(&config(&settings("1GiB"), &[]));
        assert_eq!(addresses.map(status), [200; 6]);
        assert_eq!(
            server.relay.stderr().matches("AEP_TRUSTED_PROXIES is not set").count(),
            usize::from(proxies == "[]")
        );
    }
}

#[test]
fn anonymous_clients_have_a_read_rate_by_default() {
    let server = AuthRelay::start(&config("", &[]));
    publish_page(&server, 900_000);

    assert!((0..100).any(|_| server.request_and_read_response("", PAGE, "").status == 429));
}

#[test]
fn an_entry_for_anonymous_limits_all_addresses_together() {
    let limits = [("anonymous", "connections = 1\nread-rate = '100B'")];
    let server = AuthRelay::start(&config("trusted-proxies = '127.0.0.0/8'", &limits));
    publish_page(&server, 100_000);

    for line in ["GET /stream", PAGE] {
        let opened = ["192.0.2.1", "192.0.2.2"].map(|address| {
            let mut http = server.send_request("", line, &[("X-Forwarded-For", address)], "");
            (http.read_response_head().status, http)
        });
        assert_eq!(opened.map(|(status, _)| status), [200, 429], "{line}");
    }
}

#[test]
fn viewers_are_counted_but_never_become_a_series() {
    let server = AuthRelay::start(&config("", &[("jwt:viewer/*", ""), ("jwt:exporter", "")]));
    let reader = |name: &str| signed_token(json!({"sub": name, "aep": {"read": true}}));
    // The subject `viewer/*` has the entry's name, and a refused POST counts as published bytes.
    let viewers: Vec<_> = (0..20).map(|number| format!("viewer/{number}")).chain(["viewer/*".into()]).collect();
    let mut streams: Vec<_> = viewers.iter().map(|name| server.open_stream(&reader(name), &[])).collect();
    assert!(!server.may_publish(&reader(&viewers[0]), "public/a"));
    streams.extend([server.open_stream("", &[]), server.open_stream(&reader("exporter"), &[])]);

    publish_page(&server, 10_000);

    streams.iter_mut().for_each(|stream| drop(stream.next_event()));
    let sent = |name: &str| {
        let text = metrics(&server);
        let value = text.lines().find_map(|line| line.strip_prefix("aep_relay_")?.strip_prefix(name));
        value.map_or(0, |value| value.trim().parse::<u64>().unwrap())
    };
    wait_until("the bytes are counted", || {
        sent(r#"shared_limit_sent_bytes_total{principal="jwt:viewer/*"}"#) > 210_000
            && sent(r#"principal_sent_bytes_total{principal="anonymous"}"#) > 10_000
            && sent(r#"principal_sent_bytes_total{principal="jwt:exporter"}"#) > 10_000
    });
    assert!(usage(&server, "jwt:viewer/7")["sent_bytes"].as_u64().unwrap() > 10_000);
    let text = metrics(&server);
    assert!(text.contains(r#"aep_relay_shared_limit_connections{principal="jwt:viewer/*"} 21"#), "{text}");
    assert!(text.contains(r#"aep_relay_principal_sessions{principal="jwt:ann"} 1"#), "{text}");
    let is_viewer_series = |line: &&str| line.starts_with("aep_relay_principal_") && line.contains("jwt:viewer/");
    assert_eq!(text.lines().find(is_viewer_series), None);
}

#[test]
fn check_config_reports_an_entry_that_cannot_work() {
    let files = AuthFiles::new();
    let check = |config: String| {
        files.write_config(&config);
        run_cli_with_config(&files, &["check-config"])
    };
    let listed = HS256.replace("[auth.jwt]", "[[auth.jwt]]");
    let named = named_token_config("one", "read = true");

    for (clients, principal, warning) in [
        (HS256, "jwt:acme/*", None),
        (HS256, "*", None),
        (&listed, "jwt:issuer#acme/*", None),
        (&listed, "jwt:*", None),
        (&named, "token:o*", None),
        (PUBLIC, "anonymous", None),
        (&listed, "jwt:acme/*", Some("applies to no client")),
        (HS256, "acme/*", Some("applies to no client")),
        (&named, "token:t*", Some("applies to no client")),
        (&named, "jwt:*", Some("applies to no client")),
        (HS256, "anonymous", Some("applies to no client")),
        (HS256, "jwt:*/admin", Some("only at the end")),
        (HS256, "jwt:acme/**", Some("only at the end")),
    ] {
        let (status, text) = check(format!("{clients}[[auth.limit]]\nprincipal = '{principal}'\nrate = 1"));
        let found = text.lines().find(|line| line.starts_with("warning: auth.limit"));
        assert_eq!((status, found.is_some()), (0, warning.is_some()), "{principal}: {text}");
        assert!(found.unwrap_or_default().contains(warning.unwrap_or_default()), "{principal}: {text}");
    }

    for (principal, keys, error) in [
        ("anonymous", "backpressure = true", "may not slow publishers"),
        ("jwt:ann", "backpressure = 'yes'", "backpressure must be true or false"),
        ("jwt:ann", "read-rate = 0", "read-rate must be from 1"),
    ] {
        let (status, text) = check(config("", &[(principal, keys)]));
        assert!(status == 2 && text.contains(error), "{keys}: {text}");
    }
}
