//! Trace replay, additional consumers and the bytes on the wire.

use std::path::PathBuf;

use serde_json::json;

use super::*;

/// A trace file that is deleted when dropped.
pub(crate) struct TraceFile(PathBuf);

impl TraceFile {
    /// Writes three sessions of ten events, 30 s apart, and one event without a session. The events have
    /// `capture: full`, sorted attributes and spaces after the commas.
    pub(crate) fn new(name: &str) -> Self {
        let event = |number: u64| {
            let session = format!("build-{}", number / 10);
            let seq = number % 10;
            let event = json!({
                "aep": "0.1", "id": format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)), "type": "tool.completed",
                "time": format!("2026-01-01T10:{:02}:{:02}Z", seq / 2, seq % 2 * 30), "source": "aep://host/builder",
                "agent": "builder", "session": session, "seq": seq, "epoch": 2, "capture": "full",
                "data": {"tool": {"name": "Read"}, "status": "success", "result": format!("line {number}\n")},
            });
            format!("{{ {}\n", event.to_string()[1..].replace(",\"", ", \""))
        };
        let text = (0..30).map(event).collect::<String>() + r#"{"aep":"0.1","type":"agent.started"}"#;
        let path = crate::support::system_scratch_path(&format!("load-{name}.jsonl"));
        std::fs::write(&path, text).unwrap();
        Self(path)
    }

    /// Returns `command` as words, followed by `--trace FILE`.
    pub(crate) fn arguments_with_trace_flag<'a>(&'a self, command: &'a str) -> Vec<&'a str> {
        command.split(' ').chain(["--trace", self.0.to_str().unwrap()]).collect()
    }
}

impl Drop for TraceFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[test]
fn a_trace_is_replayed_at_any_scale_and_repeatedly_on_one_relay() {
    let relay = Relay::start_default();
    let trace = TraceFile::new("scale");
    for (command, delivered) in [
        ("fanout --consumers 4 --binding mix --events 100", 400),
        ("fanout --consumers 4 --binding mix --events 100 --distinct-filters --batch 7 --publish ws", 400),
        ("fanout --consumers 8 --binding mix --filter one --events 200 --publishers 2", 200),
        ("resume --consumers 2 --binding mix --preload 40 --cut-every 15 --events 60 --window 5", 200),
    ] {
        let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(
            &trace.arguments_with_trace_flag(command),
            relay.address(),
            "aep",
        ));
        assert_eq!((status, &report["figures"]["delivered"]), (Some(0), &delivered.into()), "{stderr}{report:#}");
        assert!(report["notes"].to_string().contains("1 events of the trace have no session"), "{report:#}");
    }
}

#[test]
fn recorded_timing_sends_only_the_events_that_are_due() {
    let relay = Relay::start_default();
    let trace = TraceFile::new("timing");
    // The sessions start 10 s apart.
    let slow = "fanout --consumers 1 --recorded-timing --duration 1s";
    assert_eq!(run_expecting_pass(&trace.arguments_with_trace_flag(slow), &relay)["published"], 1);
    let fast = "fanout --consumers 1 --recorded-timing --speed 1000 --events 60 --duration 1m";
    let figures = run_expecting_pass(&trace.arguments_with_trace_flag(fast), &relay);
    assert_eq!(figures["delivered"], 60);
    // The last event is due after 59 pauses of 10 ms, and is never sent early.
    assert!(figures["measured_s"].as_f64().unwrap() >= 0.59, "{figures:#}");
}

#[test]
fn a_trace_may_have_every_form_that_pub_accepts() {
    let [a, b] =
        [("one", "tool.started"), ("two", "tool.failed")].map(|(session, kind)| event(session, 0).kind(kind).build());
    let pretty = |event: &str| format!("{:#}", event.parse::<serde_json::Value>().unwrap());
    let trace = TraceFile::new("forms");

    for text in [
        format!("\u{feff}{a}\r\n\u{feff}{b}\r\n"),
        format!("\u{feff}{a}\u{feff}{b}"),
        format!("[\n{},\n{}\n]\n", pretty(&a), pretty(&b)),
    ] {
        std::fs::write(&trace.0, &text).unwrap();
        let relay = Relay::start_default();
        let mut command = aep_load_command(
            &trace.arguments_with_trace_flag("fanout --consumers 1 --events 20"),
            relay.address(),
            "aep",
        );
        let (status, _, stderr) = run_and_parse_report(&mut command);

        assert_eq!(status, Some(0), "{text}: {stderr}");
        let sessions = relay.get("/history").text();
        assert!(["tool.started", "tool.failed"].iter().all(|kind| sessions.contains(kind)), "{text}: {sessions}");
    }
}

#[test]
fn a_trace_that_cannot_be_read_is_refused_with_its_line() {
    let relay = Relay::start_default();
    let trace = TraceFile::new("invalid");
    std::fs::write(&trace.0, "\n{\"aep\":").unwrap();
    let (status, _, stderr) =
        run_and_parse_report(&mut aep_load_command(&trace.arguments_with_trace_flag("fanout"), relay.address(), "aep"));
    assert!(status == Some(2) && stderr.contains("line 2: invalid-json"), "{stderr}");
}

#[test]
fn reported_wire_bytes_equal_the_events_plus_their_framing() {
    let relay = Relay::start_default();
    let arguments: Vec<_> = "fanout --consumers 3 --binding ws --events 50 --size 400 --compress".split(' ').collect();
    let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&arguments, relay.address(), "aep"));
    let figures = &report["figures"];
    assert_eq!((status, &figures["mean_event_bytes"]), (Some(0), &400.into()), "{stderr}");
    // A frame header has four bytes. A heartbeat may add a few more.
    assert!((150 * 404..150 * 405).contains(&figures["wire_bytes"].as_u64().unwrap()), "{figures:#}");
    assert_eq!(figures["compressed_connections"], 0);
    assert!(report["notes"].to_string().contains("declined compression on 3 connections"), "{report:#}");
}

#[test]
fn consumers_that_join_mid_run_are_verified_and_quiet_consumers_receive_nothing() {
    let relay = Relay::start_default();
    let arguments: Vec<_> =
        "fanout --consumers 2 --binding mix --quiet 5 --joins 20 --rate 10 --duration 2s".split(' ').collect();
    let figures = run_expecting_pass(&arguments, &relay);
    let [published, joined, delivered] =
        ["published", "joined", "delivered"].map(|name| figures[name].as_u64().unwrap());
    assert!((1..=40).contains(&joined), "{figures:#}");
    assert!(2 * published < delivered && delivered <= (2 + joined) * published, "{figures:#}");
    assert_eq!(figures["expected"], delivered);
}
