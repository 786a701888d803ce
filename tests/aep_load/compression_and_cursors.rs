//! Consumers that ask the relay for compression or cursors.

use super::*;
use crate::trace_replay::TraceFile;

fn arguments_with_long_duration(command: &str) -> Vec<&str> {
    command.split(' ').chain(["--duration", "2m"]).collect()
}

#[test]
fn compressed_deliveries_are_verified_and_take_fewer_bytes() {
    let relay = Relay::start(|options| {
        options.env("AEP_COMPRESSION", "on");
    });
    let trace = TraceFile::new("compressed");
    for binding in ["sse", "ws"] {
        let [plain, compressed] = ["", " --compress"].map(|offer| {
            let command =
                format!("fanout --consumers 8 --binding {binding} --events 200 --window 1 --duration 2m{offer}");
            run_expecting_pass(&trace.arguments_with_trace_flag(&command), &relay)
        });
        assert_eq!((&compressed["compressed_connections"], &compressed["delivered"]), (&8.into(), &1600.into()));
        let bytes = |figures: &Value| figures["wire_bytes"].as_u64().unwrap();
        assert!(bytes(&compressed) < bytes(&plain), "{binding}: {compressed:#} {plain:#}");
    }
    let resume = "resume --consumers 4 --binding mix --preload 50 --cut-every 20 --events 200 --window 10 --compress";
    assert_eq!(run_expecting_pass(&trace.arguments_with_trace_flag(resume), &relay)["delivered"], 1000);
}

#[test]
fn consumers_that_resume_by_cursor_miss_nothing() {
    let relay = Relay::start_default();
    let fanout = "fanout --cursor --consumers 4 --binding mix --sessions 5 --events 100";
    assert_eq!(run_expecting_pass(&arguments_with_long_duration(fanout), &relay)["delivered"], 400);
    for (more, delivered) in [("--window 10", 1200), ("--preload 100", 1600), ("--filter 2 --batch 10", 400)] {
        let resume =
            format!("resume --cursor --consumers 4 --binding mix --sessions 6 --cut-every 25 --events 300 {more}");
        let figures = run_expecting_pass(&arguments_with_long_duration(&resume), &relay);
        assert_eq!((&figures["delivered"], &figures["gap_notices"]), (&delivered.into(), &0.into()), "{figures:#}");
        assert!(figures["cuts_and_resumes"].as_u64().unwrap() >= 4, "{figures:#}");
    }
}

#[test]
fn events_that_are_evicted_between_two_connections_are_covered_by_a_gap() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 2);
    });
    // A consumer reconnects after every read, while batches go on replacing the whole buffer.
    let resume = "resume --cursor --consumers 4 --binding mix --cut-every 1 --events 600 --batch 10";
    let figures = run_expecting_pass(&arguments_with_long_duration(resume), &relay);
    let [delivered, covered] = ["delivered", "covered_by_gaps"].map(|name| figures[name].as_u64().unwrap_or(0));
    assert!(covered > 0 && delivered + covered == 4 * 600, "{figures:#}");
}
