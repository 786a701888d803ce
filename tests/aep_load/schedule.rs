//! With `--rate`, every event that was due is measured from its due time or reported as not sent, and the report names
//! the bottleneck.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use super::shaping_proxy::{self, ShapingOptions};
use super::*;

fn wait_for_report(child: Child) -> (Option<i32>, Value, String) {
    parse_status_report_and_stderr(child.wait_with_output().unwrap())
}

/// Runs a scenario, and freezes the relay for `frozen` once `is_time` holds.
fn run_scenario_with_relay_freeze(
    scenario: &str,
    relay: &Relay,
    is_time: impl Fn() -> bool,
    frozen: Duration,
) -> (Option<i32>, Value) {
    let child = spawn_with_piped_output(&mut command_from_words(scenario, relay.address()));
    wait_until("it is time to freeze the relay", is_time);
    relay.signal("STOP");
    thread::sleep(frozen);
    relay.signal("CONT");
    let (status, report, stderr) = wait_for_report(child);
    assert!(report.is_object(), "{stderr}");
    (status, report)
}

#[test]
fn events_that_are_due_while_the_relay_is_frozen_are_measured_or_reported_as_not_sent() {
    let scenarios = [
        ("fanout --consumers 2", "latency"),
        ("fanout --consumers 2 --publish ws --publishers 3 --batch 2", "latency"),
        ("fanout --consumers 2 --window 5", "latency"),
        ("ingest", "answer"),
    ];
    thread::scope(|scope| {
        for (scenario, times) in scenarios {
            scope.spawn(move || {
                let relay = Relay::start_default();
                let scenario = format!("{scenario} --rate 200 --duration 3s");
                let is_time = || relay.metric_sum("events_in", "") >= 20;
                let (status, report) =
                    run_scenario_with_relay_freeze(&scenario, &relay, is_time, Duration::from_secs(5));
                assert_eq!((status, &report["sound"]), (Some(3), &true.into()), "{report:#}");
                let not_sent = report_figure(&report, "not_sent");
                assert!(not_sent > 0.0, "{report:#}");
                assert_eq!(
                    [report_figure(&report, "due"), report_figure(&report, "published") + not_sent],
                    [600.0; 2],
                    "{scenario}"
                );
                assert_eq!(relay.metric_sum("events_in", "") as f64, 600.0 - not_sent);
                assert!(report_figure(&report, &format!("{times}_max_us")) > 3e6, "{report:#}");
                assert_eq!(report["bottleneck"], "server", "{report:#}");
            });
        }
    });
}

#[test]
fn after_a_short_freeze_all_events_are_sent_and_per_second_results_show_the_delay() {
    let relay = Relay::start_default();
    let is_time = || relay.metric_sum("events_in", "") >= 20;
    let scenario = "fanout --consumers 2 --rate 100 --duration 6s --p99 1s";
    let (status, report) = run_scenario_with_relay_freeze(scenario, &relay, is_time, Duration::from_secs(2));
    assert_eq!(
        (status, report_figure(&report, "not_sent"), report_figure(&report, "latencies")),
        (Some(3), 0.0, 1200.0)
    );
    assert!(report["too_slow"][0].as_str().unwrap().contains("exceeds 1 s"), "{report:#}");
    let seconds = report["seconds"].as_array().unwrap();
    let column = |name: &'static str| seconds.iter().filter_map(move |second| second[name].as_f64());
    assert_eq!(column("samples").take(6).collect::<Vec<_>>(), [200.0; 6], "{report:#}");
    assert_eq!([column("events").sum::<f64>(), column("deliveries").sum()], [600.0, 1200.0]);
    assert!(column("deliveries").take(5).any(|count| count < 150.0), "{report:#}");
    assert!(column("max_us").any(|max| max > 1.5e6) && column("max_us").nth(5).unwrap() < 1.5e6, "{report:#}");
}

#[test]
fn calls_that_are_due_while_the_device_relay_is_frozen_are_reported_as_not_sent() {
    let directory = support::scratch_path("frozen-devices");
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
    });
    let scenario = format!("devices --accounts 1 --calls 10 --duration 3s --data-dir {}", directory.display());
    let registered = OnceCell::new();
    let is_time =
        || relay.metric_sum("device_routes", "") == 2 && registered.get_or_init(Instant::now).elapsed().as_secs() >= 1;
    let (status, report) = run_scenario_with_relay_freeze(&scenario, &relay, is_time, Duration::from_secs(5));
    assert_eq!((status, &report["bottleneck"]), (Some(3), &"server".into()), "{report:#}");
    assert!(
        (29.0..=31.0).contains(&report_figure(&report, "due")) && report_figure(&report, "not_sent") > 0.0,
        "{report:#}"
    );
    assert!(report["seconds"][0]["samples"].as_u64().unwrap() > 0, "{report:#}");
}

#[test]
fn an_idle_relay_behind_a_slow_proxy_is_not_named_as_the_limit() {
    let relay = Relay::start_default();
    let shape = ShapingOptions { service_time: Duration::from_millis(900), ..ShapingOptions::default() };
    let scenario = format!("fanout --consumers 1 --rate 1 --events 3 --p99 800ms --pid {}", relay.pid());
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(
        &scenario,
        shaping_proxy::start_shaping_proxy(relay.address(), shape),
    ));
    assert_eq!((status, &report["bottleneck"]), (Some(3), &"unknown".into()), "{stderr}{report:#}");
    assert!(report["notes"].to_string().contains("does not know"), "{report:#}");
}

#[test]
fn a_generator_freeze_is_not_reported_as_a_relay_bottleneck() {
    let relay = Relay::start_default();
    let child = spawn_with_piped_output(&mut command_from_words(
        "fanout --consumers 2 --rate 50 --duration 4s --p99 1s",
        relay.address(),
    ));
    wait_until("events are published", || relay.metric_sum("events_in", "") >= 10);
    support::program::send_signal(child.id(), "STOP");
    thread::sleep(Duration::from_secs(2));
    support::program::send_signal(child.id(), "CONT");
    let (status, report, stderr) = wait_for_report(child);
    assert_eq!((status, &report["bottleneck"]), (Some(3), &"generator".into()), "{stderr}{report:#}");
}

#[test]
#[ignore = "slow"]
fn a_distant_relay_gets_the_whole_rate_and_the_network_explains_its_latency() {
    let relay = Relay::start_default();
    // With one request in flight, a publisher would send 5 events per second.
    let distant = shaping_proxy::start_shaping_proxy(
        relay.address(),
        ShapingOptions { delay: Duration::from_millis(100), ..ShapingOptions::default() },
    );
    for (publish, p99, expected) in [("http", "5s", 0), ("ws", "5s", 0), ("http", "150ms", 3)] {
        let scenario = format!("fanout --consumers 2 --rate 100 --events 200 --publish {publish} --p99 {p99}");
        let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&scenario, distant));
        assert_eq!((status, report_figure(&report, "published")), (Some(expected), 200.0), "{stderr}{report:#}");
        assert!(report_figure(&report, "round_trip_us") >= 200e3 && report_figure(&report, "latency_p50_us") >= 200e3);
        assert_eq!(report["bottleneck"].as_str(), (expected == 3).then_some("network"), "{report:#}");
    }
}

#[test]
#[ignore = "slow"]
fn a_serial_proxy_limits_one_publisher_so_the_capacity_search_adds_publishers() {
    let relay = Relay::start_default();
    let shape = ShapingOptions { delay: Duration::from_millis(50), is_serial: true, ..ShapingOptions::default() };
    let proxy = shaping_proxy::start_shaping_proxy(relay.address(), shape);
    let (status, report, stderr) =
        run_and_parse_report(&mut command_from_words("fanout --consumers 1 --rate 40 --duration 1s", proxy));
    assert_eq!((status, &report["bottleneck"]), (Some(3), &"generator".into()), "{stderr}{report:#}");
    assert!(report["notes"].to_string().contains("more --publishers"), "{report:#}");

    let search = "capacity --consumers 1 --rate 40 --p99 1s --duration 1s --warmup 0s --time-limit 5m";
    let mut child = spawn_with_piped_output(&mut command_from_words(search, proxy));
    let steps: Vec<_> = step_lines(&mut child).take(2).collect();
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(steps[0].contains("failed") && steps[1].contains("passed with"), "{steps:?}");
}

#[test]
fn unanswered_events_are_recorded_with_their_age_as_latency() {
    // With more cores, the relay could freeze between one core's response and another's deliveries.
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 1));
    let child = spawn_with_piped_output(&mut command_from_words(
        "fanout --consumers 5 --rate 10 --duration 1m --patience 3s",
        relay.address(),
    ));
    wait_until("events are published", || relay.metric_sum("events_in", "") >= 3);
    relay.signal("STOP");
    let (status, report, stderr) = wait_for_report(child);
    assert_eq!((status, &report["bottleneck"]), (Some(2), &"server".into()), "{stderr}{report:#}");
    assert!(report_figure(&report, "latencies") >= 5.0 * report_figure(&report, "published"), "{report:#}");
    assert!(report_figure(&report, "latency_p99_us") > 2.5e6 && report_figure(&report, "not_sent") > 0.0, "{report:#}");
}

#[test]
fn requests_that_a_closing_proxy_has_not_answered_are_sent_again() {
    let relay = Relay::start_default();
    let shape = ShapingOptions { delay: Duration::from_millis(5), posts_max: Some(20), ..ShapingOptions::default() };
    let proxy = shaping_proxy::start_shaping_proxy(relay.address(), shape);
    for pace in ["--rate 200", "--publishers 2"] {
        let (status, report, stderr) =
            run_and_parse_report(&mut command_from_words(&format!("fanout --consumers 2 --events 200 {pace}"), proxy));
        assert_eq!((status, report_figure(&report, "delivered")), (Some(0), 400.0), "{stderr}{report:#}");
    }
    let proxy = shaping_proxy::start_shaping_proxy(relay.address(), ShapingOptions { posts_max: Some(0), ..shape });
    let (status, _, stderr) = run_and_parse_report(&mut command_from_words("ingest --events 1", proxy));
    assert!(status == Some(2) && stderr.contains("ended a connection used for publishing"), "{stderr}");
}

#[test]
fn every_latency_scenario_enforces_the_p99_limit_and_reports_per_second_results() {
    let directory = support::scratch_path("thresholds");
    let relay = Relay::start(|options| {
        options.env("AEP_SESSIONS", "on").env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
    });
    let devices = format!("devices --accounts 1 --calls 20 --duration 200ms --data-dir {}", directory.display());
    for scenario in [
        "fanout --consumers 2 --events 20",
        "ingest --events 20",
        "connect --consumers 2 --hold 1ms",
        "resume --consumers 2 --events 20 --cut-every 10",
        "slow --consumers 2 --stalled 0.5 --events 20",
        "sessions --events 20",
        "idle-match --subscriptions 5 --events 20",
        &devices,
    ] {
        for (p99, expected) in [("1m", 0), ("1ns", 3)] {
            let (status, report, stderr) =
                run_and_parse_report(&mut command_from_words(&format!("{scenario} --p99 {p99}"), relay.address()));
            assert_eq!((status, &report["sound"]), (Some(expected), &true.into()), "{scenario}: {stderr}{report:#}");
            let seconds = report["seconds"].as_array().unwrap();
            assert!(seconds.iter().any(|second| second["p99_us"].is_number()), "{scenario}: {report:#}");
        }
    }
}

#[test]
fn a_run_that_sends_every_event_but_misses_its_rate_passes_with_a_warning() {
    let directory = support::scratch_path("missed-rate");
    let relay = Relay::start(|options| _ = options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display()));
    // Ten events are due within 0.1 s and can all be in flight, but the server needs 1 s for them.
    let shape = ShapingOptions { service_time: Duration::from_millis(100), ..ShapingOptions::default() };
    let server = shaping_proxy::start_shaping_proxy(relay.address(), shape);
    for scenario in [
        "fanout --consumers 2",
        "fanout --consumers 0 --dashboards 2",
        "ingest",
        "resume --consumers 2",
        "slow --consumers 2 --stalled 0.5",
        "sessions",
        "idle-match --subscriptions 5",
    ] {
        let mut command = command_from_words(&format!("{scenario} --rate 100 --events 10"), server);
        let (status, report, stderr) = run_and_parse_report(&mut command);
        assert_eq!((status, &report["verdict"]), (Some(0), &"PASSED".into()), "{scenario}: {stderr}{report:#}");
        let why = report["explanation"].as_str().unwrap();
        assert!(
            why.starts_with("WARNING: the rate was not reached") && why.contains("of 100 events/s"),
            "{scenario}: {why}"
        );
    }

    let report = run_expecting_status("fanout --consumers 2 --rate 0.01 --events 1", &relay, 0);
    assert!(!report["explanation"].to_string().contains("WARNING"), "{report:#}");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_device_run_whose_replies_arrive_long_after_its_end_passes_with_a_warning() {
    let directory = support::scratch_path("late-devices");
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
    });
    // No phone makes a second call, so none has to wait for a reply before it can send.
    let scenario =
        format!("devices --accounts 1 --phones 40 --calls 10 --duration 3s --data-dir {}", directory.display());
    let registered = OnceCell::new();
    let is_time =
        || relay.metric_sum("device_routes", "") == 41 && registered.get_or_init(Instant::now).elapsed().as_secs() >= 1;
    let (status, report) = run_scenario_with_relay_freeze(&scenario, &relay, is_time, Duration::from_secs(5));
    assert_eq!(status, Some(0), "{report:#}");
    assert!(report["explanation"].to_string().contains("WARNING: the rate was not reached"), "{report:#}");
}
