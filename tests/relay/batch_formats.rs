//! A batch in the wrong format is refused with its cause and the remedy.

use serde_json::{Value, json};

use crate::support::*;

const JSON: &str = "application/json";
const NDJSON: &str = "application/x-ndjson";

/// Returns three events, each with a text of `bytes` bytes.
fn three_padded_events(bytes: usize) -> Vec<Value> {
    let data = json!({"text": "x".repeat(bytes), "nested": {}}).to_string();
    (0..3).map(|seq| event("s", seq).data(&data).build().parse().unwrap()).collect()
}

fn join_events(events: &[Value], is_pretty: bool, separator: &str) -> String {
    let texts = events.iter().map(|event| if is_pretty { format!("{event:#}") } else { event.to_string() });
    texts.collect::<Vec<_>>().join(separator)
}

#[track_caller]
fn expect_error_detail(relay: &Relay, kind: &str, body: &str, status: u16, code: &str) -> String {
    let response = relay.request("POST", "/events", &[("Content-Type", kind)], body.as_bytes());
    response.expect_error(status, code)["detail"].as_str().unwrap().to_owned()
}

#[test]
fn each_wrong_format_is_refused_with_its_cause_and_the_remedy() {
    let relay = Relay::start_default();
    // Large events take the parser that works in slices.
    for events in [three_padded_events(1), three_padded_events(300_000)] {
        let array = json!(events);
        for (kinds, body, code, cause) in [
            (&[JSON, NDJSON][..], array.to_string(), "invalid-event", "JSON array"),
            (&[JSON], format!("{array:#}"), "invalid-event", "JSON array"),
            (&[NDJSON], format!("{array:#}"), "invalid-json", "JSON array"),
            (&[JSON, NDJSON], join_events(&events, false, ""), "invalid-json", "--data-binary"),
            (&[JSON, NDJSON], join_events(&events, true, "").replace('\n', ""), "invalid-json", "--data-binary"),
            (&[JSON, NDJSON], join_events(&events, false, ",\n"), "invalid-json", "commas"),
            (&[JSON], join_events(&events, false, "\n"), "invalid-json", "only one event"),
            (&[JSON], join_events(&events, true, "\n"), "invalid-json", "only one event"),
            (&[NDJSON], join_events(&events, true, "\n"), "invalid-json", "pretty-printed"),
            (&[NDJSON], join_events(&events, false, "\n").replace("x\"", "x\"\n"), "invalid-json", "pretty-printed"),
        ] {
            for body in [body.clone(), format!("\n {body}\n").replace('\n', "\r\n")] {
                for kind in kinds {
                    let detail = expect_error_detail(&relay, kind, &body, 400, code);
                    let has_remedy = detail.contains("one event per line") && detail.contains(NDJSON);
                    assert!(detail.contains(cause) && has_remedy, "{kind}, {cause}: {detail}");
                }
            }
        }
    }
    assert_eq!(relay.healthz_counter("sessions"), 0);
}

#[test]
fn errors_unrelated_to_batch_format_get_no_advice_about_batches() {
    let relay = Relay::start_default();
    let sent = event("s", 0).build();
    for (body, code) in [
        (sent[..sent.len() - 1].to_owned(), "invalid-json"),
        (format!("{sent}x\n{sent}"), "invalid-json"),
        (format!("[INFO] started\n{sent}"), "invalid-json"),
        (format!("{{'a':1}}\n{sent}"), "invalid-json"),
        (format!("{sent}\n{{}}\n{sent}"), "invalid-event"),
    ] {
        let detail = expect_error_detail(&relay, NDJSON, &body, 400, code);
        assert!(!detail.contains("per line"), "{body}: {detail}");
    }
}

#[test]
fn the_content_type_of_curl_is_refused_with_the_flags_to_use() {
    let body = join_events(&three_padded_events(1), false, "");
    let detail = expect_error_detail(
        &Relay::start_default(),
        "application/x-www-form-urlencoded",
        &body,
        415,
        "unsupported-media-type",
    );
    assert!([NDJSON, "one event per line", "--data-binary"].iter().all(|part| detail.contains(part)), "{detail}");
}

#[test]
fn a_pretty_printed_batch_above_the_line_limit_is_not_told_to_split() {
    let relay = Relay::start(|options| _ = options.env("AEP_MAX_BATCH", 2));
    let events = three_padded_events(1);
    for (body, advice) in [
        (format!("{:#}", json!(events)), "JSON array"),
        (join_events(&events, true, "\n"), "pretty-printed"),
        (join_events(&events, false, "\n"), "split the batch"),
    ] {
        let detail = expect_error_detail(&relay, NDJSON, &body, 413, "too-many-events");
        assert!(detail.contains(advice), "{detail}");
    }
}

#[test]
fn a_batch_in_a_websocket_message_is_refused_with_the_remedy() {
    let relay = Relay::start_default();
    let events = three_padded_events(1);
    let mut socket = Ws::connect_with_role(&relay, "emitter", "a");
    for message in
        [json!(events).to_string(), join_events(&events, false, "\n"), join_events(&events, false, ""), "{".into()]
    {
        socket.send_text(&message);
        let error = socket.expect_error("invalid-json");
        assert!(error["detail"].as_str().unwrap().contains("one event per WebSocket message"), "{error}");
    }
}
