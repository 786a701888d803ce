//! `aep-load capacity` against servers whose capacity is known.

use std::time::Duration;

use super::shaping_proxy::{self, ShapingOptions};
use super::*;

#[test]
#[ignore = "slow"]
fn the_rate_of_a_server_with_a_fixed_service_time_is_found_within_ten_percent() {
    let relay = Relay::start_default();
    let server = shaping_proxy::start_shaping_proxy(
        relay.address(),
        ShapingOptions { service_time: Duration::from_millis(20), ..ShapingOptions::default() },
    );
    let page = support::system_scratch_path("capacity.html");
    // The service time, and not the speed of this machine, decides the result: a pause must exceed 0.5 s to matter.
    let search = format!("capacity --consumers 2 --p99 500ms --duration 2s --warmup 0s --report {}", page.display());
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&search, server));
    assert_eq!(status, Some(0), "{stderr}{report:#}");
    assert!((45.0..=55.0).contains(&report_figure(&report, "capacity_events_per_s")), "{stderr}");
    assert_eq!(report["bottleneck"], "server", "{report:#}");
    let steps = report["steps"].as_array().unwrap();
    assert_eq!(stderr.lines().skip(1).count(), steps.len(), "each step is shown as it ends: {stderr}");
    // The search can end with a failed attempt to confirm a higher load.
    let last = steps.iter().rfind(|step| step["load"] == report["figures"]["capacity_events_per_s"]).unwrap();
    assert!(
        last["confirms"] == true && last["miss"].is_null() && report_figure(&report, "measured_s") >= 8.0,
        "{report:#}"
    );
    let html = std::fs::read_to_string(&page).unwrap();
    std::fs::remove_file(&page).unwrap();
    assert!(html.contains("<figcaption>Latency against load") && html.contains("limit: 500 ms"), "{html}");
}

/// Raises the number of consumers, with runs that are as short as possible.
const CONSUMERS: &str = "capacity --consumers 4 --rate 20 --p99 10s --duration 100ms --warmup 0s";

#[test]
fn the_search_finds_the_consumer_count_that_the_connection_limit_allows() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 100);
    });
    let from_above = CONSUMERS.replace("--consumers 4", "--consumers 150");
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&from_above, relay.address()));
    assert_eq!((status, &report["bottleneck"]), (Some(0), &"server".into()), "{stderr}{report:#}");
    assert!((90.0..100.0).contains(&report_figure(&report, "capacity_consumers")), "{stderr}");
}

#[test]
fn the_search_reports_when_the_generator_is_the_bottleneck() {
    let relay = Relay::start_default();
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 60 && exec "$0" "$@""#, env!("CARGO_BIN_EXE_aep-load")]);
    limited.args(CONSUMERS.split(' ')).args(["--target", &relay.address().to_string(), "--threads", "1"]);
    let output = limited.env_remove("AEP_TOKEN").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && text.contains("aep-load was the limit"), "{text}");
    assert!(text.contains("the generator was the limit") && text.contains("file descriptors"), "{text}");
}

#[test]
fn the_search_reports_no_capacity_for_a_server_that_loses_events() {
    let relay = Relay::start_default();
    let lossy = faulty_proxy::start_faulty_proxy(relay.address(), Fault::LeftOut { lost: 1, said: 1 });
    let search = "capacity --consumers 2 --rate 100 --p99 10s --duration 100ms --warmup 0s";
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(search, lossy));
    assert_eq!((status, &report["figures"]["capacity_consumers"]), (Some(3), &Value::Null), "{stderr}{report:#}");
    assert!(stderr.contains("the server dropped"), "{stderr}");
}

#[test]
fn a_server_that_duplicates_events_fails_the_search() {
    let relay = Relay::start_default();
    let search = "capacity --consumers 2 --rate 100 --p99 10s --duration 100ms --warmup 0s";
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(
        search,
        faulty_proxy::start_faulty_proxy(relay.address(), Fault::Doubled),
    ));
    assert_eq!((status, &report["faults"][0]), (Some(1), &"2 duplicated".into()), "{stderr}{report:#}");
}

#[test]
fn a_server_crash_ends_the_search_and_reports_the_load_at_that_time() {
    // No other test's server may take the port after the kill.
    let mut relay = Relay::start(|options| _ = options.env("AEP_PORT", support::port::free_port()));
    let mut child = spawn_with_piped_output(&mut command_from_words(
        "capacity --consumers 2 --p99 10s --duration 1s --patience 2s",
        relay.address(),
    ));
    step_lines(&mut child).next().unwrap();
    relay.kill();
    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert_eq!(status, Some(2), "{stderr}{report:#}");
    assert!(stderr.contains("stopped answering at") && stderr.contains("the highest load that passed was"), "{stderr}");
    assert_eq!(report["bottleneck"], "server", "{report:#}");
}

#[test]
fn the_time_limit_ends_a_search_early_and_is_refused_if_too_short_to_confirm_a_result() {
    let relay = Relay::start_default();
    let search = "capacity --consumers 1 --p99 10s --duration 500ms --warmup 0s --time-limit";
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(search.split(' ')).args(["4s", "--target", &relay.address().to_string()]);
    let text = String::from_utf8(command.env_remove("AEP_TOKEN").output().unwrap().stdout).unwrap();
    assert!(text.lines().last().unwrap().contains("--time-limit"), "{text}");

    let (status, _, stderr) =
        run_and_parse_report(&mut super::command_from_words(&format!("{search} 2s"), relay.address()));
    assert!(status == Some(2) && stderr.contains("confirmation take 2s 500ms"), "{stderr}");
}

#[test]
#[ignore = "slow"]
fn a_search_tries_fewer_publishers_after_a_connection_limit_has_refused_them() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 40);
    });
    // One publisher reaches 10 events per second, so the first repeat asks for 48 publishers.
    let shape = ShapingOptions { delay: Duration::from_millis(50), is_serial: true, ..ShapingOptions::default() };
    let search = "capacity --consumers 2 --rate 120 --p99 10s --duration 1s --warmup 0s";
    let mut child = spawn_with_piped_output(&mut command_from_words(
        search,
        shaping_proxy::start_shaping_proxy(relay.address(), shape),
    ));
    let mut steps = String::new();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    while !steps.contains("passed with") && stderr.read_line(&mut steps).unwrap() > 0 {}
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(steps.contains("503") && steps.contains("passed with"), "{steps}");
    assert!(
        steps.lines().skip(1).all(|step| step.contains(" 2 consumers")),
        "the refusal counted against the load: {steps}"
    );
}

#[test]
fn a_step_interrupted_by_a_server_restart_is_repeated() {
    let port = support::port::free_port();
    let start_relay = || {
        Relay::start(|options| {
            options.env("AEP_PORT", port);
        })
    };
    let mut relay = start_relay();
    let mut child = spawn_with_piped_output(&mut command_from_words(
        "capacity --consumers 2 --p99 10s --duration 1s --warmup 0s",
        relay.address(),
    ));
    let mut steps = BufReader::new(child.stderr.take().unwrap()).lines().skip(1).map(Result::unwrap);
    steps.next().unwrap();
    relay.kill();
    let failed = steps.find(|step| step.contains("failed")).unwrap();
    let _restarted = start_relay();
    let next = steps.next().unwrap();
    child.kill().and_then(|()| child.wait()).unwrap();
    let load = |step: &str| step.split_once("events/s").unwrap().0.to_owned();
    assert!(next.contains("passed") && load(&next) == load(&failed), "{failed}\n{next}");
}

#[test]
fn the_search_starts_at_the_given_rate_or_at_ten_batches_per_second() {
    let relay = Relay::start_default();
    for (more, first) in [("--start-rate 7", 7), ("--start-rate 7 --batch 2", 7), ("", 10), ("--batch 2", 20)] {
        let search = format!("capacity --consumers 1 --duration 100ms --warmup 0s --p99 1ns {more}");
        assert_eq!(run_expecting_status(&search, &relay, 3)["steps"][0]["load"], first, "{more}");
    }

    for more in ["--start-rate 0", "--start-rate 7 --rate 7"] {
        let mut command = command_from_words(&format!("capacity {more}"), relay.address());
        let (status, _, stderr) = run_and_parse_report(&mut command);
        assert!(status == Some(2) && stderr.contains("--start-rate"), "{more}: {stderr}");
    }
}
