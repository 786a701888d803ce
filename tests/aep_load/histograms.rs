//! `--histograms` and `merge`.

use std::fs;
use std::path::Path;

use super::*;

fn run_merge_command(files: &[&Path], more: &[&str]) -> (Option<i32>, Value, String) {
    run_and_parse_report(Command::new(env!("CARGO_BIN_EXE_aep-load")).args(["merge", "--json"]).args(files).args(more))
}

#[test]
fn the_logs_of_two_runs_merge_into_their_combined_latencies() {
    let relay = Relay::start_default();
    let directory = support::scratch_directory("histograms");
    let [first, second] = [("first", 2), ("second", 3)].map(|(name, consumers)| {
        let log = directory.join(name);
        let scenario = format!("fanout --consumers {consumers} --rate 50 --events 100 --histograms {}", log.display());
        let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&scenario, relay.address()));
        assert_eq!(status, Some(0), "{stderr}");
        (log, report_figure(&report, "latency_max_us"))
    });
    let (status, report, stderr) = run_merge_command(&[&first.0, &second.0], &[]);
    assert_eq!((status, report_figure(&report, "latencies")), (Some(0), 500.0), "{stderr}");
    let longest = first.1.max(second.1);
    assert!((report_figure(&report, "latency_max_us") - longest).abs() <= 0.02 * longest + 1.0, "{report:#}");
    // The runs followed each other, so their seconds do not overlap.
    let samples: Vec<_> = report["seconds"].as_array().unwrap().iter().map(|second| &second["samples"]).collect();
    assert!(report["notes"].to_string().contains("never all overlapped"), "{report:#}");
    assert_eq!(samples, [100, 100, 150, 150]);
    assert_eq!(run_merge_command(&[&first.0], &["--p99", "1ns"]).0, Some(3));

    let text = fs::read_to_string(&first.0).unwrap();
    for harmless in [format!("\u{feff}{text}"), text.replace('\n', "\r\n\r\n"), text.trim_end().to_owned()] {
        fs::write(&second.0, harmless).unwrap();
        assert_eq!(report_figure(&run_merge_command(&[&second.0], &[]).1, "latencies"), 200.0);
    }
    for damaged in ["", "hello\n", &text[..text.len() - 20], &text.replace("HIST", "AAAA")] {
        fs::write(&second.0, damaged).unwrap();
        let (status, _, stderr) = run_merge_command(&[&first.0, &second.0], &[]);
        assert!(status == Some(2) && stderr.contains("second"), "{damaged}: {stderr}");
    }
    fs::remove_dir_all(directory).unwrap();
}

/// Merges logs with these contents, checks the exit status and returns the report.
#[track_caller]
fn merge_texts(texts: &[&str], expected: i32) -> Value {
    let directory = scratch_directory("merge");
    let files: Vec<_> = (0..texts.len()).map(|number| directory.join(number.to_string())).collect();
    files.iter().zip(texts).for_each(|(file, text)| fs::write(file, text).unwrap());
    let (status, report, stderr) = run_merge_command(&files.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &[]);
    assert_eq!(status, Some(expected), "{stderr}{report:#}");
    fs::remove_dir_all(directory).unwrap();
    report
}

/// Returns the log of ten events, with 20 latencies of consumers and 30 of dashboards.
fn record_log() -> String {
    let path = system_scratch_path("run.hlog");
    let words = format!("fanout --consumers 2 --dashboards 3 --rate 100 --events 10 --histograms {}", path.display());
    run_expecting_status(&words, &Relay::start_default(), 0);
    let log = fs::read_to_string(&path).unwrap();
    fs::remove_file(path).unwrap();
    log
}

#[test]
fn a_repeated_log_counts_once_and_a_truncated_one_is_incomplete() {
    let log = record_log();
    let report = merge_texts(&[&log, &log, &log.replace('\n', "\r\n")], 0);
    assert_eq!(["latencies", "dashboard_latencies"].map(|name| &report["figures"][name]), [20, 30]);
    assert_eq!(report["notes"].to_string().matches("holds the same run").count(), 2, "{report:#}");
    assert!((report_figure(&report, "events_per_s") * report_figure(&report, "measured_s") - 10.0).abs() < 0.01);

    let (truncated, _) = log.trim_end().rsplit_once('\n').unwrap();
    assert!(merge_texts(&[truncated], 2)["notes"].to_string().contains("is truncated"));
}

#[test]
fn a_merge_takes_the_verdict_and_the_warning_of_each_run() {
    let log = record_log();
    for (problem, status, verdict) in [
        ("FAILED: 3 lost", 1, "FAILED"),
        ("INCOMPLETE and FAILED: interrupted", 2, "INCOMPLETE and FAILED"),
        ("TOO SLOW: 5 events were due but not sent", 3, "TOO SLOW"),
        ("the rate was not reached: the run carried 1 of 2 events/s", 0, "PASSED"),
    ] {
        let report = merge_texts(&[&log.replace(r#""problem":null"#, &format!(r#""problem":"{problem}""#))], status);
        assert_eq!(report["verdict"], verdict);
        assert_eq!(report["explanation"].to_string().contains("WARNING"), status == 0, "{report:#}");
        assert!(report["notes"].to_string().contains(problem), "{report:#}");
    }
}

#[test]
fn rates_add_up_only_while_runs_overlap() {
    let log = record_log();
    let interval = log.lines().find(|line| line.starts_with('0')).unwrap();
    let without_summary = |start: u32| format!("#[BaseTime: {start}.000 (seconds since epoch)]\n{interval}\n");
    let summary = r#"#aep-load run: {"seconds":19,"events_per_s":100,"latencies":20}"#;
    let starting_at = |start: u32| format!("{summary}\n{}", without_summary(start));

    for (start, rate, note) in [(1, 190, "[]"), (6, 152, "only 13 of 25 s"), (60, 100, "never all overlapped")] {
        let report = merge_texts(&[&starting_at(0), &starting_at(start)], 0);
        assert_eq!(report["figures"]["events_per_s"], rate);
        assert!(report["notes"].to_string().contains(note), "{report:#}");
        assert_eq!(report["explanation"].to_string().contains("WARNING: the runs"), note != "[]", "{report:#}");
    }

    // Version 0.6.0 wrote no summary.
    let report = merge_texts(&[&without_summary(0), &without_summary(60)], 0);
    assert_eq!(report["figures"]["latencies_per_s"], 20);
    assert!(report["figures"]["events_per_s"].is_null() && report["notes"][0].is_string(), "{report:#}");
}

#[test]
fn the_log_of_an_incomplete_run_makes_the_merge_incomplete() {
    let path = system_scratch_path("incomplete.hlog");
    let mut relay = Relay::start(|options| _ = options.env("AEP_PORT", support::port::free_port()));
    let child = start_long_run(&[&LONG[..], &["--histograms", path.to_str().unwrap()]].concat(), &relay);
    relay.kill();
    child.wait_with_output().unwrap();

    let (status, report, _) = run_merge_command(&[&path], &[]);
    assert!(status == Some(2) && report["notes"].to_string().contains("INCOMPLETE"), "{report:#}");
    fs::remove_file(path).unwrap();
}
