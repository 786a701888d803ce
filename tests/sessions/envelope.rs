//! Envelope validation: the errors for rejected events, and the delivered form of accepted ones (protocol §1, §3).

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, StreamMessage, expect_error_response, new_event, new_task_event, to_ndjson, with_json_member,
};

/// Posts `line` followed by a valid event. Returns the code and message with which `line` is rejected.
#[track_caller]
fn post_expecting_rejection(server: &Server, line: &str) -> (String, String) {
    let outcome = server.post_and_read_result_json("local", format!("\n{line}\n\n{}", new_task_event()));
    let error = &outcome["errors"][0]["error"];
    let expected = json!({"accepted": 1, "rejected": 1, "errors": [{"event_index": 0, "error": error}]});
    assert_eq!(outcome, expected, "{line}");
    assert_eq!(error["retryable"], false);
    let text = |member: &str| error[member].as_str().unwrap_or_else(|| panic!("{member} in {error}")).to_owned();
    (text("code"), text("message"))
}

#[track_caller]
fn expect_rejections(server: &Server, code: &str, lines: &[String]) {
    for line in lines {
        assert_eq!(post_expecting_rejection(server, line).0, code, "{line}");
    }
}

#[track_caller]
fn expect_accepted(server: &Server, lines: &[String]) {
    for line in lines {
        let outcome = server.post_and_read_result_json("local", line);
        assert_eq!(outcome["accepted"], 1, "{line}: {outcome}");
    }
}

fn without_member(mut event: Value, member: &str) -> Value {
    event.as_object_mut().unwrap().remove(member);
    event
}

/// Builds a task event with the JSON text `member` appended as its last member.
fn event_with_raw_member(member: &str) -> String {
    let text = new_task_event().to_string();
    format!("{},{member}}}", text.strip_suffix('}').unwrap())
}

#[test]
fn required_members_must_be_present_and_have_the_right_type() {
    let server = Server::start_default();
    for member in ["aep_version", "id", "type", "source", "created_at", "payload"] {
        let (code, message) = post_expecting_rejection(&server, &without_member(new_task_event(), member).to_string());
        assert_eq!((code, message), ("invalid_envelope".to_owned(), format!("missing required field: {member}")));
    }
    let mut wrong = Vec::new();
    for member in ["aep_version", "id", "type", "source", "created_at"] {
        wrong.extend(
            [json!(""), json!(1), json!([]), json!({})]
                .map(|value| with_json_member(new_task_event(), member, value).to_string()),
        );
    }
    wrong.extend(
        ["today", "2026-13-01T00:00:00Z"]
            .map(|time| with_json_member(new_task_event(), "created_at", time).to_string()),
    );
    wrong.extend(["3", "[]", "null", "\"x\""].map(str::to_owned));
    expect_rejections(&server, "invalid_envelope", &wrong);
    expect_accepted(
        &server,
        &[json!(null), json!(0), json!("x"), json!([])]
            .map(|p| with_json_member(new_task_event(), "payload", p).to_string()),
    );
}

#[test]
fn known_optional_members_are_strings_or_null() {
    let server = Server::start_default();
    let known = "target topic session_id conversation_id task_id correlation_id causation_id payload_schema expires_at";
    for member in known.split(' ') {
        expect_rejections(&server, "invalid_envelope", &[with_json_member(new_task_event(), member, 1).to_string()]);
        expect_accepted(&server, &[with_json_member(new_task_event(), member, Value::Null).to_string()]);
    }
    let wrong = [
        with_json_member(new_task_event(), "expires_at", "soon"),
        with_json_member(new_task_event(), "tenant_id", 1),
        with_json_member(new_task_event(), "delivery", "fast"),
    ];
    expect_rejections(&server, "invalid_envelope", &wrong.map(|event| event.to_string()));
    expect_accepted(&server, &[with_json_member(new_task_event(), "of_ours", json!({"any": [1]})).to_string()]);
}

#[test]
fn repeated_members_deep_nesting_and_lone_surrogates_are_rejected() {
    let server = Server::start_default();
    let nested = |levels: usize| {
        let payload = format!("{}{}", "[".repeat(levels - 1), "]".repeat(levels - 1));
        new_task_event().to_string().replace(r#""payload":{}"#, &format!(r#""payload":{payload}"#))
    };
    expect_accepted(&server, &[nested(128)]);
    let wrong = [
        event_with_raw_member(r#""source":"x""#),
        event_with_raw_member(r#""sourc\u0065":"x""#),
        nested(129),
        event_with_raw_member(r#""topic":"\ud800""#),
    ];
    expect_rejections(&server, "invalid_envelope", &wrong);
}

#[test]
fn an_id_over_256_bytes_or_with_control_characters_is_rejected() {
    let server = Server::start_default();
    expect_accepted(
        &server,
        &["x".repeat(256), "é".repeat(128), " a b ".to_owned()]
            .map(|id| with_json_member(new_task_event(), "id", id).to_string()),
    );
    let wrong = ["x".repeat(257), "é".repeat(129)].map(|id| with_json_member(new_task_event(), "id", id).to_string());
    expect_rejections(&server, "invalid_envelope", &wrong);
    for escape in [r"\r", r"\n", r"\u0000", r"\u007f", r"\u0085", r"\ud800", r"\udc00x"] {
        let line =
            without_member(new_task_event(), "id").to_string().replacen('{', &format!(r#"{{"id":"a{escape}","#), 1);
        expect_rejections(&server, "invalid_envelope", &[line]);
    }
}

#[test]
fn an_event_with_several_errors_reports_the_first_one_checked() {
    let server = Server::start_default();
    let all = json!({"authorization": "Bearer x", "aep_version": "0.2", "type": "custom.foo", "tenant_id": "other"});
    let mut event = new_task_event();
    event.as_object_mut().unwrap().extend(all.as_object().unwrap().clone());
    let mut codes = vec![post_expecting_rejection(&server, &without_member(event.clone(), "source").to_string())];
    codes.push(post_expecting_rejection(&server, &event.to_string()));
    event = without_member(event, "authorization");
    codes.push(post_expecting_rejection(&server, &event.to_string()));
    event["aep_version"] = json!("0.1");
    codes.push(post_expecting_rejection(&server, &event.to_string()));
    event["type"] = json!("task.started");
    codes.push(post_expecting_rejection(&server, &event.to_string()));
    let codes: Vec<&str> = codes.iter().map(|(code, _)| code.as_str()).collect();
    let expected = ["invalid_envelope", "unauthorized", "unsupported_version", "invalid_event_type", "unauthorized"];
    assert_eq!(codes, expected);
}

#[test]
fn an_unsupported_version_error_lists_the_supported_versions() {
    let server = Server::start_default();
    let outcome =
        server.post_and_read_result_json("local", with_json_member(new_task_event(), "aep_version", "0.2").to_string());
    assert!(outcome["errors"][0]["error"]["details"]["supported"].to_string().contains("0.1"), "{outcome}");
}

#[test]
fn unknown_types_are_accepted_only_with_the_open_types_setting() {
    let server = Server::start_default();
    let of = |kind: &str| new_event(kind, json!({})).to_string();
    let (code, message) = post_expecting_rejection(&server, &of("custom.foo"));
    assert_eq!((code.as_str(), message.as_str()), ("invalid_event_type", "unknown event type: custom.foo"));
    let open = Server::start(|options| {
        options.env("AEP_SESSION_TYPES", "open");
    });
    expect_accepted(&open, &["custom.foo", "a1.b_2.c", "task.started"].map(of));
    expect_rejections(
        &open,
        "invalid_event_type",
        &["custom", "Custom.foo", "custom.", "custom..foo", "1a.b", "a_b.c"].map(of),
    );
}

#[test]
fn out_of_range_retry_numbers_are_accepted_and_non_numbers_are_rejected() {
    let server = Server::start_default();
    let retry = |value: &str| event_with_raw_member(&format!(r#""delivery":{{"retry":{{"max_attempts":{value}}}}}"#));
    expect_accepted(&server, &["-1", "0", "2.5", "1e400", "null"].map(retry));
    expect_accepted(&server, &[retry(&format!("1{}", "0".repeat(30)))]);
    expect_rejections(
        &server,
        "invalid_envelope",
        &[retry("\"3\""), retry("true"), event_with_raw_member(r#""delivery":{"retry":[]}"#)],
    );
}

#[test]
fn invalid_json_rejects_the_whole_body() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let good = new_task_event().to_string();
    let bodies: [Vec<u8>; 9] = [
        b"".to_vec(),
        b"\n \n".to_vec(),
        format!("{good}\n{{").into_bytes(),
        format!("\u{feff}{good}").into_bytes(),
        format!("{good}\n\u{feff}{good}").into_bytes(),
        format!("{good}\n\0").into_bytes(),
        format!("{good}{good}").into_bytes(),
        format!("{good}\nx").into_bytes(),
        [good.as_bytes(), b"\n\"\xff\""].concat(),
    ];
    for body in bodies {
        expect_error_response(&server.post_to_session("s", &body), 400, "protocol_error");
    }
    let last = new_task_event();
    server.post_expecting_accepted("s", std::slice::from_ref(&last));
    stream.expect_events(&[last]);
}

/// Posts an event to session `s`, and returns its text as delivered.
#[track_caller]
fn post_and_receive_text(server: &Server, stream: &mut Stream, text: &str) -> String {
    assert_eq!(server.post_and_read_result_json("s", text)["accepted"], 1, "{text}");
    let StreamMessage::Event { data, placed: true } = stream.expect_message() else { panic!("an event") };
    data
}

#[test]
fn the_relay_sets_each_of_its_delivery_members_once_and_leaves_the_rest_unchanged() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let mut sequences = Vec::new();
    for delivery in [
        r#"{"sequence":7,"other":1.50,"sequence":8,"mode":"replayable","cursor":"x","sequ\u0065nce":9}"#,
        r#"{"other":1.50}"#,
        "{}",
        "null",
        "",
    ] {
        let posted = match delivery {
            "" => event_with_raw_member(r#""last":[1.0,"\u0041"]"#),
            delivery => event_with_raw_member(&format!(r#""delivery":{delivery},"last":[1.0,"\u0041"]"#)),
        };
        let text = post_and_receive_text(&server, &mut stream, &posted);
        let head = posted.find(",\"delivery\"").unwrap_or(posted.len() - 1);
        assert_eq!(text[..head], posted[..head], "what is before it stays");
        assert!(text.contains(r#""last":[1.0,"\u0041"]"#), "{text}");
        assert_eq!(text.contains(r#""other":1.50"#), delivery.contains("other"), "{text}");
        let members = ["\"mode\":", "\"sequence\":", "\"cursor\":", "\"delivery\":", "sequ\\u0065nce"];
        assert_eq!(members.map(|member| text.matches(member).count()), [1, 1, 1, 1, 0], "{text}");
        let event: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(event["delivery"]["mode"], "best_effort", "the effective one");
        assert!(event["delivery"]["cursor"].is_string());
        sequences.push(event["delivery"]["sequence"].as_u64().unwrap());
    }
    assert_eq!(sequences, [2, 3, 4, 5, 6], "session.ready was the first");
}

#[test]
fn a_pretty_printed_event_is_delivered_on_one_line() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let event = with_json_member(new_task_event(), "payload", json!({"text": "a  b: {\n", "more": [1, 2]}));
    let pretty = serde_json::to_string_pretty(&event).unwrap().replace('\n', "\r\n");
    let fields = [("Content-Type", "application/json")];
    let response = server.request("POST", "/aep/events?session_id=s", &fields, pretty.as_bytes());
    assert_eq!((response.status, &response.json()["accepted"]), (202, &json!(1)));
    let received = stream.expect_event("task.submitted");
    assert_eq!(received["payload"], event["payload"]);
}

#[test]
fn each_event_of_a_batch_is_validated_separately() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let events = [
        new_task_event(),
        without_member(new_task_event(), "id"),
        new_task_event(),
        new_event("custom.foo", json!({})),
        new_task_event(),
    ];
    let outcome = server.post_and_read_result_json("s", to_ndjson(&events));
    let indices: Vec<&Value> =
        outcome["errors"].as_array().unwrap().iter().map(|error| &error["event_index"]).collect();
    assert_eq!(
        (&outcome["accepted"], &outcome["rejected"], indices),
        (&json!(3), &json!(2), vec![&json!(1), &json!(3)])
    );
    stream.expect_events(&[events[0].clone(), events[2].clone(), events[4].clone()]);
}

#[test]
fn a_json_array_is_refused_with_advice_to_use_ndjson() {
    let server = Server::start_default();
    let array = json!([new_task_event(), new_task_event()]);
    for kind in ["application/json", "application/x-ndjson"] {
        for body in [array.to_string(), format!("\n {array:#}\n"), "[]".to_owned()] {
            let response = server.request("POST", "/aep/events", &[("Content-Type", kind)], body.as_bytes());
            assert!(
                crate::harness::expect_error_response(&response, 400, "protocol_error").contains("NDJSON"),
                "{kind} {body}"
            );
        }
    }
}

#[test]
fn a_batch_in_another_wrong_format_is_refused_with_its_cause_and_the_remedy() {
    let server = Server::start_default();
    let a = new_task_event();
    let b = new_task_event();
    for (kind, body, status, cause) in [
        ("application/x-ndjson", format!("{a:#}\n{b:#}"), 400, "pretty-printed"),
        ("application/x-ndjson", format!("{a}{b}"), 400, "--data-binary"),
        ("application/json", format!("{a}\n{b}"), 400, "only one event"),
        ("application/x-www-form-urlencoded", format!("{a}{b}"), 415, "--data-binary"),
    ] {
        let response = server.request("POST", "/aep/events", &[("Content-Type", kind)], body.as_bytes());
        let message = expect_error_response(&response, status, "protocol_error");
        assert!(message.contains(cause) && message.contains("one event per line"), "{message}");
    }
}
