//! Default validation accepts events that break the schema, without weakening ceilings, streams or the snapshot.

use serde_json::Value;

use crate::support::*;

/// Attributes that the schema does not allow, with their JSON values.
const DISALLOWED: &[(&str, &str)] = &[
    ("data", r#""secret""#),
    ("data", r#"[{"prompt":"secret"}]"#),
    ("data", "null"),
    ("run", r#"{"a":"secret"}"#),
    ("step", "3"),
    ("subject", r#"["secret"]"#),
    ("cause", r#""""#),
    ("epoch", r#""secret""#),
    ("traceparent", r#""secret""#),
    ("user_id", r#""secret""#),
    ("Data", r#"{"prompt":"secret"}"#),
    ("meta", r#"{"a":"secret"}"#),
    ("cost", "0.25"),
];

#[test]
fn a_capture_ceiling_removes_data_that_the_schema_does_not_allow() {
    let relay = Relay::start_default();
    let mut live = Sse::subscribe(&relay, &[("capture", "metadata")]);
    let mut expected = Vec::new();
    for (seq, (name, json)) in (0..).zip(DISALLOWED) {
        let valid = || {
            event("s", seq).id(&seq.to_string()).kind("run.started").string_field("team", "blue").without_field(name)
        };
        relay.publish(&[valid().capture("full").json_field(name, json).build()]);
        expected.push(serde_json::from_str::<Value>(&valid().capture("metadata").build()).unwrap());
        assert_eq!(Some(&live.next_message().json()), expected.last());
    }
    let replayed = Sse::replay(&relay, &[("capture", "metadata")]);
    assert_eq!(replayed.iter().map(Message::json).collect::<Vec<_>>(), expected);
}

#[test]
fn nonconforming_events_are_rejected_in_strict_mode_but_survive_a_restart_into_it() {
    let snapshot = crate::support::scratch_path("lenient").display().to_string();
    let mut relay = Relay::start(|options| {
        options.env("AEP_SNAPSHOT", &snapshot);
    });
    let others = [
        ("time", r#""now\n\ndata: injected\n\n""#),
        ("session", r#""\ud800\n\ndata: injected""#),
        ("session", r#""""#),
        ("epoch", r#""1\ndata: injected""#),
        ("type", r#""log.emitted""#),
        ("seq", "1e3"),
    ];
    let odd = (0..).zip(DISALLOWED.iter().chain(&others));
    let mut events: Vec<_> = odd.map(|(seq, (name, json))| event("s", seq).json_field(name, json).build()).collect();
    relay.publish(&events);
    relay.publish(&[event("valid", 0).severity("debug").build()]);
    assert_eq!(relay.metric_sum("events_nonconforming_total", ""), events.len() as u64);
    assert!(relay.terminate().success());

    let strict = Relay::start(|options| {
        options.env("AEP_SNAPSHOT", &snapshot).env("AEP_VALIDATE", "strict");
    });
    let replayed = Sse::replay(&strict, &[("filter", r#"{"severity":"info"}"#)]);
    let mut replayed: Vec<_> = replayed.iter().map(Message::data).collect();
    replayed.sort_unstable();
    events.sort_unstable();
    assert_eq!(replayed, events);
    for event in events {
        strict.post_event(event).expect_error(400, "invalid-event");
    }
}
