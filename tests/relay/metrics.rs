//! `GET /metrics`: access, formats, values and bounded cardinality.

use crate::support::*;

#[test]
fn metrics_are_served_to_clients_with_the_token() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let metrics = relay.get("/metrics");
    assert_eq!(metrics.status, 200);
    assert_eq!(metrics.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    assert!(!metrics.text().contains("# EOF"), "{}", metrics.text());
    let accept = [("Accept", "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3")];
    let openmetrics = relay.request("GET", "/metrics", &accept, b"");
    assert_eq!(openmetrics.header("content-type"), Some("application/openmetrics-text; version=1.0.0; charset=utf-8"));
    assert!(openmetrics.text().ends_with("# EOF\n"));
    let (_, refused) = Http::send_on_new_connection(&relay, "GET /metrics HTTP/1.1\r\nHost: r\r\n\r\n");
    refused.expect_status_and_body(401, r#"{"error":"unauthorized"}"#);
    let off = Relay::start(|options| {
        options.env("AEP_METRICS", "off");
    });
    off.get("/metrics").expect_error(404, "not-found");
}

/// If labels came from client input, any client could flood the monitoring system with series.
#[test]
fn no_client_can_add_a_line_to_the_metrics() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let lines = |metrics: &str| metrics.lines().count();
    let before = lines(&relay.fetch_metrics_text());
    let mut http = Http::connect(&relay);
    for round in 0..20 {
        let name = |index: usize| format!("marker{}", round * 100 + index);
        let batch: Vec<String> = (0..100)
            .map(|index| {
                let name = name(index);
                event(&name, 1)
                    .kind(&format!("run.{name}"))
                    .agent(&name)
                    .source(&name)
                    .string_field(&name, &name)
                    .build()
            })
            .collect();
        relay.publish(&batch);
        let mut watchers = Vec::new();
        for index in 0..10 {
            let name = name(index);
            watchers.push(Sse::subscribe(&relay, &[("filter", &format!(r#"{{"{name}":"{name}"}}"#))]));
            for request in [
                format!("GET /{name} HTTP/1.1\r\nHost: r\r\nAuthorization: Bearer sesame\r\n\r\n"),
                format!("{} /events HTTP/1.1\r\nHost: r\r\nAuthorization: Bearer sesame\r\n\r\n", name.to_uppercase()),
                format!("GET /events?access_token={name} HTTP/1.1\r\nHost: {name}\r\n\r\n"),
            ] {
                http.send(request);
                let status = http.read_response().status;
                assert!(matches!(status, 401 | 404 | 405), "{status}");
            }
        }
        let mut ws = Ws::connect_with_role(&relay, "both", &name(0));
        ws.send_text(format!(r#"{{"type":"{}"}}"#, name(1)));
        ws.send_text(event_without_seq("control.cancel", &name(2)).build());
        ws.expect_error("no-route");
        let during = relay.fetch_metrics_text();
        assert_eq!(lines(&during), before, "round {round}");
        assert!(!during.to_lowercase().contains("marker"), "{during}");
    }
    drop(http);
    // The only remaining connection is the one that fetches the metrics.
    wait_until("all have left", || {
        relay.metric_sum("subscriptions", "") == 0 && relay.metric_sum("connections", "") == 1
    });
    assert_eq!(lines(&relay.fetch_metrics_text()), before);
}

#[test]
fn metrics_report_publisher_and_consumer_latency_and_lagging_consumers() {
    let relay = Relay::start_default();
    let mut stream = Sse::open(&relay, "/stream");
    let sent = [event("s", 1).build()];
    relay.publish(&sent);
    stream.expect_events(&sent);
    assert_eq!(relay.metric_sum("publish_seconds_count", ""), 1);
    // The iteration that wrote the event may not have finished yet.
    wait_until("the delivery is counted", || relay.metric_sum("delivery_seconds_count", "") == 1);
    drop(stream);
    let stalled = Sse::open_with_small_buffer(&relay, &[]);
    let text = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let mut seq = 1;
    wait_until("somebody lags", || {
        seq += 1;
        relay.publish(&[event("s", seq).data(&text).build()]);
        relay.metric_sum("lagging", "64KiB") == 1
    });
    drop(stalled);
    wait_until("nobody lags any more", || relay.metric_sum("lagging", "") == 0);
}
