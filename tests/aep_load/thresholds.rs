//! `--baseline` and `--fail-if`.

use std::fs;

use super::*;

const RUN: &str = "fanout --consumers 2 --events 10";

#[test]
fn a_condition_that_holds_is_too_slow_and_one_that_cannot_be_checked_is_incomplete() {
    let relay = Relay::start_default();
    let passing = ["delivered!=20", "latency_p99_us>1h", "gap_notices>0", "evicted_sessions>0", "sound==false"];
    let words = passing.iter().fold(RUN.to_owned(), |words, condition| format!("{words} --fail-if {condition}"));
    assert_eq!(run_expecting_status(&words, &relay, 0)["fail_if"][1]["limit"], 3.6e9);

    for condition in ["delivered>=20", "latency_p99_us>1ns", "provision.outgoing_mbit_per_s.value>0"] {
        let report = run_expecting_status(&format!("{RUN} --fail-if {condition}"), &relay, 3);
        assert!(report["explanation"].to_string().contains(condition), "{report:#}");
        assert_eq!(report["fail_if"][0]["holds"], true);
    }

    let report = run_expecting_status(&format!("{RUN} --fail-if latency_p98_us>1h"), &relay, 2);
    assert!(report["incomplete"].to_string().contains("cannot be checked"), "{report:#}");
}

#[test]
fn a_run_is_compared_with_its_baseline_in_every_format() {
    let relay = Relay::start_default();
    let path = system_scratch_path("baseline.json");
    let earlier = run_expecting_status(&format!("{RUN} --pid {}", relay.pid()), &relay, 0);
    // Windows PowerShell redirects output as UTF-16.
    let saved = format!("\u{feff}{earlier:#}").replace('\n', "\r\n");
    fs::write(&path, saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let baseline = format!("--baseline {}", path.display());

    let same = run_expecting_status(&format!("{RUN} {baseline} --fail-if delivered!=baseline"), &relay, 0);
    assert!(!same["notes"].to_string().contains("the baseline"), "{same:#}");
    assert_eq!(same["baseline"]["figures"]["delivered"], 20);

    let larger = format!("fanout --consumers 3 --events 10 {baseline}");
    let report = run_expecting_status(&format!("{larger} --fail-if delivered>baseline+50%"), &relay, 0);
    assert_eq!(report["baseline"]["change_percent"]["delivered"], 50);
    assert!(report["notes"].to_string().contains("other arguments: fanout --consumers 2"), "{report:#}");
    let report = run_expecting_status(&format!("{larger} --fail-if delivered>baseline+45%"), &relay, 3);
    assert!(report["explanation"].to_string().contains("delivered is 30, against 29"), "{report:#}");

    let words = format!("{larger} --duration 2m --patience 20s");
    let [text, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
    let row = ["delivered", "20", "→", "30", "+50.0", "%"];
    assert!(text.lines().any(|line| line.split_whitespace().eq(row)), "{text}");
    assert!(page.contains("<td>delivered</td><td>20</td><td>30</td><td>+50.0 %</td>"), "{page}");
    fs::remove_file(path).unwrap();
}

#[test]
fn an_unusable_baseline_is_refused_before_the_run() {
    let gone = free_address();
    let path = system_scratch_path("unusable.json");
    let results = r#"{"scenario":"fanout","sound":true,"figures":{"lost":0}}"#;
    for (content, why) in [
        (String::new(), "not the output of aep-load --json"),
        ("[1]".into(), "not the output of aep-load --json"),
        (results.replace("fanout", "ingest"), "a run of `ingest`"),
        (results.replace("true", "null"), "failed or was incomplete"),
        (results.replace('0', "\"0\""), "not a number"),
        (results.into(), "the baseline has no number for delivered"),
    ] {
        fs::write(&path, &content).unwrap();
        let words = format!("{RUN} --baseline {} --fail-if delivered<baseline", path.display());
        let (status, _, stderr) = run_and_parse_report(&mut command_from_words(&words, gone));
        assert!(status == Some(2) && stderr.contains(why), "{content}: {stderr}");
    }
    fs::remove_file(path).unwrap();

    let (_, _, stderr) = run_and_parse_report(&mut command_from_words("fanout --fail-if lost>baseline", gone));
    assert!(stderr.contains("it needs --baseline"), "{stderr}");
}

#[test]
fn the_measurements_behind_the_amounts_to_provision_are_numbers() {
    let report = run_expecting_status(&format!("{RUN} --rate 100"), &Relay::start_default(), 0);
    for name in ["final_server_memory_bytes", "unused_buffer_bytes", "published_bytes_per_hour", "response_p99_us"] {
        assert!(report_figure(&report, name) > 0.0, "{name}: {report:#}");
    }
    assert!(report["figures"].as_object().unwrap().values().all(Value::is_number), "{report:#}");
}
