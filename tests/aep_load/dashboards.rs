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
