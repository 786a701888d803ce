//! A run passes without a warning only if its whole load ran and was measured.

use super::*;

#[test]
fn a_run_that_publishes_nothing_is_incomplete_and_gives_no_sizing_advice() {
    let directory = scratch_directory("no-events");
    let relay = Relay::start(|options| _ = options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display()));
    for scenario in [
        "fanout --consumers 2",
        "ingest",
        "resume --consumers 2",
        "slow --consumers 10",
        "sessions",
        "idle-match --subscriptions 5",
    ] {
        for nothing in ["--events 0", "--duration 0s --rate 100 --warmup 20ms"] {
            let report = run_expecting_status(&format!("{scenario} {nothing}"), &relay, 2);
            assert!(report["incomplete"].to_string().contains("no event was published"), "{report:#}");
            assert!(report["provision"].is_null(), "{report:#}");
        }
    }

    let (status, _, stderr) = run_and_parse_report(&mut command_from_words("capacity --duration 0s", relay.address()));
    assert!(status == Some(2) && stderr.contains("--duration: must be"), "{stderr}");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_run_whose_events_have_no_consumers_is_incomplete() {
    // The warm-up publishes to the only session that has a consumer, and the measured event goes to the next.
    let words = "fanout --consumers 1 --filter one --sessions 9 --rate 1 --warmup 500ms --events 1";
    let report = run_expecting_status(words, &Relay::start_default(), 2);
    assert!(report["incomplete"].to_string().contains("to a session with consumers"), "{report:#}");
}

#[test]
fn the_verdict_warns_if_the_duration_cut_the_events_short_or_nothing_resumed() {
    let relay = Relay::start_default();
    for (words, warning) in [
        ("ingest --events 100000000 --duration 200ms", Some("of its 100000000 --events")),
        ("resume --consumers 2 --events 10", Some("resuming was not tested")),
        ("resume --consumers 2 --events 10 --cut-every 5", None),
    ] {
        let explanation = run_expecting_status(words, &relay, 0)["explanation"].to_string();
        assert_eq!(explanation.contains("WARNING"), warning.is_some(), "{words}: {explanation}");
        assert!(explanation.contains(warning.unwrap_or_default()), "{words}: {explanation}");
    }
}

/// Starts a proxy that forwards a request if `decide` returns true for its head. Otherwise it never answers.
fn start_selective_proxy(relay: &Relay, decide: impl Fn(&str) -> bool + Send + Sync + 'static) -> proxy::Proxy {
    let address = relay.address();
    proxy::Proxy::with_handler(move |mut client| {
        let head = proxy::read_http_head(&mut client.reader)?;
        if decide(&head) {
            return client.forward_to_server(address, head.as_bytes());
        }
        client.reader.read_to_end(&mut Vec::new()).map(drop)
    })
}

#[test]
fn consumers_that_cannot_join_make_the_run_too_slow() {
    let relay = Relay::start_default();
    let streams = std::sync::atomic::AtomicU32::new(0);
    let proxy = start_selective_proxy(&relay, move |head| {
        !head.starts_with("GET /stream") || streams.fetch_add(1, std::sync::atomic::Ordering::SeqCst) == 0
    });

    let words = "fanout --consumers 1 --rate 20 --joins 20 --duration 1300ms";
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(words, proxy.address));
    assert!(status == Some(3) && report["too_slow"].to_string().contains("due to join"), "{stderr}{report:#}");
}

#[test]
fn idle_subscriptions_that_the_server_ends_make_the_run_incomplete() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator").env("AEP_ADMIN_HOSTS", "relay.internal");
    });
    let words = "idle-match --subscriptions 5 --rate 20 --duration 2s";
    let child = spawn_with_piped_output(&mut command_from_words(words, relay.address()));
    wait_until("the second phase has begun", || relay.metric_sum("events_in", "") > 40);

    let mut http = Http::connect_to(relay.admin_address());
    let fields = [("Authorization", "Bearer operator"), ("Content-Type", "application/json")];
    http.send(request_bytes("POST", "/disconnect", &fields, br#"{"kind":"websocket"}"#));
    assert_eq!(http.read_response().json()["disconnected"], 1);

    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert!(status == Some(2) && stderr.contains("ended 1 of the consumers' connections"), "{stderr}{report:#}");
}
