//! `--dashboards`.

use super::*;

const FLEET: &str = "--consumers 70 --filter one --publishers 7 --dashboards 3 --binding mix";

#[test]
fn dashboards_receive_every_session_and_have_separate_latencies() {
    let relay = Relay::start(|options| {
        options.env("AEP_COMPRESSION", "on");
    });
    for more in ["--publish ws", "--window 2", "--cursor --compress", "--distinct-filters --session-prefix team/"] {
        let report = run_expecting_status(&format!("fanout {FLEET} --events 140 {more}"), &relay, 0);
        let counts = ["delivered", "latencies", "dashboard_latencies"].map(|name| &report["figures"][name]);
        assert_eq!(counts, [560, 140, 420], "{more}");
    }
}

#[test]
fn dashboard_latencies_are_in_every_format_and_count_for_the_p99_limit() {
    let relay = Relay::start_default();
    let words = format!("fanout {FLEET} --events 70 --duration 2m --patience 20s");
    let [text, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
    assert!(text.contains("dashboard latency p99 "), "{text}");
    assert!(page.contains("</svg> dashboards") && page.contains("</svg> consumers"), "{page}");

    let report = run_expecting_status(&format!("{words} --p99 1ns"), &relay, 3);
    assert!(report["too_slow"][1].as_str().unwrap().starts_with("dashboard p99"), "{report:#}");
    assert!(report["seconds"].to_string().contains("dashboard_p99_us"), "{report:#}");
}

#[test]
fn the_steps_of_a_capacity_search_have_dashboards() {
    let relay = Relay::start_default();
    let words = "capacity --consumers 1 --dashboards 2 --rate 50 --duration 200ms --warmup 0s --p99 1ns";
    let report = run_expecting_status(words, &relay, 3);
    assert!(report["steps"][0]["dashboard_p99_us"].is_number(), "{report:#}");
}

#[test]
fn dashboards_need_no_other_consumers() {
    let relay = Relay::start_default();
    let fleet = "fanout --consumers 0 --dashboards 200 --publishers 2 --events 10";
    for more in ["--p99 1m", "--filter one --binding ws", "--window 1", "--rate 100"] {
        let figures = &run_expecting_status(&format!("{fleet} {more}"), &relay, 0)["figures"];
        assert_eq!([&figures["delivered"], &figures["dashboard_latencies"]], [2000, 2000], "{more}");
    }
    run_expecting_status(&format!("{fleet} --p99 1ns"), &relay, 3);

    let search = "capacity --consumers 0 --dashboards 2 --start-rate 1 --duration 200ms --warmup 0s --p99 1ns";
    let report = run_expecting_status(search, &relay, 3);
    assert!(report["steps"][0]["dashboard_p99_us"].is_number() && report["steps"][0]["p99_us"].is_null(), "{report:#}");
}

#[test]
fn the_page_and_the_merged_log_of_a_run_with_only_dashboards_show_their_latencies() {
    let relay = Relay::start_default();
    let log = support::system_scratch_path("dashboards.hlog");
    let words = format!("fanout --consumers 0 --dashboards 2 --rate 2 --events 4 --histograms {}", log.display());
    let [_, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
    assert!(page.contains("of 8 deliveries to dashboards") && page.contains("Latency over time"), "{page}");

    let merged = run_expecting_status(&format!("merge {} --p99 1m", log.display()), &relay, 0);
    std::fs::remove_file(log).unwrap();
    assert!(merged["explanation"].to_string().contains("merged 8 latencies"), "{merged:#}");
    assert!(merged["figures"]["latency_p99_us"].is_null(), "{merged:#}");
}

#[test]
fn a_run_without_consumers_or_dashboards_is_refused() {
    for scenario in ["fanout", "capacity", "connect", "resume", "slow"] {
        let mut command = command_from_words(&format!("{scenario} --consumers 0"), free_address());
        let (status, _, stderr) = run_and_parse_report(&mut command);
        assert!(status == Some(2) && stderr.contains("--consumers"), "{scenario}: {stderr}");
    }
}
