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
