//! Tests of envelope validation, and of the `delivery` member against `serde_json`.

use super::*;
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::error::ErrorCode;
use crate::wire::json::{self, JsonErrorKind, SlicedScan};
use proptest::prelude::*;

fn parse_line(line: impl AsRef<[u8]>) -> Result<SessionEvent, LineError> {
    EventReader::new(TypeRule::Standard).read(line.as_ref())
}

fn valid_event(line: &str) -> SessionEvent {
    parse_line(line).unwrap_or_else(|error| panic!("{error:?}: {line}"))
}

fn parse_error(line: &str) -> (ErrorCode, String) {
    match parse_line(line) {
        Err(LineError::Event(error)) => (error.code, error.message.into_owned()),
        other => panic!("{other:?}: {line}"),
    }
}

const REQUIRED: [(&str, &str); 6] = [
    ("aep_version", r#""0.1""#),
    ("id", r#""e1""#),
    ("type", r#""task.started""#),
    ("source", r#""agent:a""#),
    ("created_at", r#""2026-07-09T10:00:00Z""#),
    ("payload", "{}"),
];

fn event_json_with_member(name: &str, value: &str) -> String {
    let kept = REQUIRED.into_iter().filter(|(present, _)| *present != name);
    json_object(&kept.chain([(name, value)]).collect::<Vec<_>>())
}

fn json_object(members: &[(&str, &str)]) -> String {
    let members: Vec<String> = members.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", members.join(","))
}

fn delivered_json(event: &SessionEvent, place: Option<(u64, &str)>) -> String {
    let mut out = b"before ".to_vec();
    event.write_delivered(&mut out, &DeliveryStamp { mode: DeliveryMode::AtLeastOnce, place }, None);
    String::from_utf8(out).unwrap().strip_prefix("before ").unwrap().to_owned()
}

#[test]
fn every_envelope_member_is_parsed() {
    use EventMember as M;
    let line = r#"{"payload":[1, "x"],"aep_version":"0.1","id":"e1","type":"task.started","source":"so","created_at":"2026-07-09T10:00:00Z","target":"ta","topic":"to","session_id":"se","conversation_id":"co","task_id":"","correlation_id":null,"causation_id":"c\u0061\n","tenant_id":"te","payload_schema":"ps","expires_at":"1970-01-01T00:00:01.5Z","delivery":{"retry":{"max_attempts":7}},"other":{"id":"e2"}}"#;
    let event = valid_event(line);
    assert_eq!(event.json(), line);
    assert_eq!((event.id(), event.kind(), event.source()), ("e1", "task.started", "so"));
    let members = [M::Target, M::Topic, M::SessionId, M::ConversationId, M::TaskId, M::CausationId, M::TenantId];
    let expected = ["ta", "to", "se", "co", "", "ca\n", "te"];
    assert_eq!(members.map(|member| event.member(member)), expected.map(Some));
    assert_eq!(event.member(M::CorrelationId), None, "null should count as absent, unlike an empty string");
    assert_eq!(event.member(M::PayloadSchema), Some("ps"));
    let payload = event.payload();
    assert_eq!((payload.kind, payload.text, &line[payload.range()]), (Kind::Array, r#"[1, "x"]"#, payload.text));
    assert_eq!(event.expires_at(), Some(1500));
    assert_eq!(event.retry(), Some(RetryPolicy { max_attempts: 7, ..RetryPolicy::default() }));
}

#[test]
fn absent_members_are_none() {
    let event = valid_event(&event_json_with_member("payload", "null"));
    assert_eq!((event.member(EventMember::Target), event.expires_at(), event.retry()), (None, None, None));
    assert_eq!((event.payload().kind, event.payload().text), (Kind::Null, "null"), "a payload may be null");
}

#[test]
fn invalid_json_rejects_the_whole_body() {
    let good = event_json_with_member("payload", "1");
    let expected = [
        ([b"\xEF\xBB\xBF", good.as_bytes()].concat(), JsonErrorKind::ByteOrderMark),
        ([good.as_bytes(), b"\0"].concat(), JsonErrorKind::Nul),
        ([good.as_bytes(), b" ", good.as_bytes()].concat(), JsonErrorKind::Trailing),
        (
            event_json_with_member("payload", "\"\u{ff}\"").replace('\u{ff}', "\u{1}").into_bytes(),
            JsonErrorKind::Syntax(""),
        ),
        ([b"{\"id\":\"\xFF\"", good.as_bytes()].concat(), JsonErrorKind::InvalidUtf8),
        (b" ".to_vec(), JsonErrorKind::Empty),
    ];
    for (line, kind) in expected {
        let Err(LineError::Json(error)) = parse_line(&line) else { panic!("{}", line.escape_ascii()) };
        assert_eq!(std::mem::discriminant(&error.kind), std::mem::discriminant(&kind), "{error}");
    }
}

#[test]
fn an_envelope_that_breaks_a_rule_is_rejected() {
    let long = |bytes: usize| format!("\"{}\"", "x".repeat(bytes));
    let deep = |levels: usize| {
        event_json_with_member("payload", &format!("{}{}", "[".repeat(levels - 1), "]".repeat(levels - 1)))
    };
    valid_event(&deep(128));
    valid_event(&event_json_with_member("id", &long(256)));
    valid_event(&event_json_with_member("tenant_id", &long(256)));

    let mut cases = vec![
        ("[1]".to_owned(), "an event must be a JSON object"),
        ("{}".to_owned(), "missing required field: aep_version"),
        (deep(129), "nesting deeper than 128 at byte 245"),
        (event_json_with_member("id", &long(257)), "id must have at most 256 bytes"),
        (event_json_with_member("tenant_id", &long(257)), "tenant_id must have at most 256 bytes"),
        (event_json_with_member("id", "7"), "id must be a string"),
        (event_json_with_member("target", "[]"), "target must be a string"),
        (event_json_with_member("payload_schema", "{}"), "payload_schema must be a string"),
        (event_json_with_member("topic", r#""\udc00""#), "topic must not hold invalid Unicode (a lone surrogate)"),
        (event_json_with_member("created_at", r#""2026-07-09""#), "created_at must be an RFC 3339 time"),
        (event_json_with_member("expires_at", r#""""#), "expires_at must be an RFC 3339 time"),
        (event_json_with_member("type", r#""task.started\u007f""#), "type must not hold control characters"),
        (event_json_with_member("delivery", "[]"), "delivery must be an object"),
        (event_json_with_member("delivery", r#"{"retry":3}"#), "delivery.retry must be an object of numbers"),
        (
            event_json_with_member("delivery", r#"{"retry":{"backoff_ms":"1"}}"#),
            "delivery.retry must be an object of numbers",
        ),
        (
            event_json_with_member("delivery", r#"{"mode":"twice"}"#),
            "delivery.mode must be best_effort, at_least_once or replayable",
        ),
    ];

    for escape in ["\\r", "\\n", "\\u0000", "\\u0085", "\u{85}", "\u{7f}"] {
        cases.push((event_json_with_member("id", &format!("\"a{escape}\"")), "id must not hold control characters"));
        cases.push((
            event_json_with_member("tenant_id", &format!("\"a{escape}\"")),
            "tenant_id must not hold control characters",
        ));
    }
    cases.push((event_json_with_member("id", r#""\ud800""#), "id must not hold invalid Unicode (a lone surrogate)"));

    for (line, message) in cases {
        assert_eq!(parse_error(&line), (ErrorCode::InvalidEnvelope, message.to_owned()), "{line}");
    }
}

#[test]
fn missing_required_member_is_named() {
    for (name, _) in REQUIRED {
        let missing = (ErrorCode::InvalidEnvelope, format!("missing required field: {name}"));
        let others: Vec<_> = REQUIRED.into_iter().filter(|(other, _)| *other != name).collect();
        assert_eq!(parse_error(&json_object(&others)), missing);
        if name != "payload" {
            assert_eq!(parse_error(&event_json_with_member(name, "null")), missing);
            assert_eq!(parse_error(&event_json_with_member(name, "\"\"")), missing);
        }
    }
}

#[test]
fn repeated_members_are_detected_after_unescaping() {
    let with = |more: &str| event_json_with_member("payload", &format!("1,{more}"));
    assert_eq!(
        valid_event(&event_json_with_member("id", r#""e1","\u0074arget":"x""#)).member(EventMember::Target),
        Some("x")
    );
    for (more, name) in [
        (r#""id":"e2""#, "id"),
        (r#""\u0069d":"e2""#, "\\\\u0069d"),
        (r#""target":null,"target":"x""#, "target"),
        (r#""a":1,"b":2,"\u0061":3"#, "\\\\u0061"),
        (r#""\ud800":1,"\ud800":2"#, "\\\\ud800"),
        (r#""delivery":{},"delivery":null"#, "delivery"),
    ] {
        assert_eq!(
            parse_error(&with(more)),
            (ErrorCode::InvalidEnvelope, format!("repeated member: {name}")),
            "{more}"
        );
    }
    // A lone surrogate differs from the literal text of its escape.
    valid_event(&with(r#""\ud800":1,"\\ud800":2"#));
    valid_event(&with(r#""data":{"id":1,"id":2}"#));
}

#[test]
fn validation_checks_envelope_then_credential_then_version_then_type() {
    let bad = |id: &str, credential: &str, version: &str| {
        format!(
            r#"{{{credential}"type":"custom.foo","aep_version":"{version}","id":{id},"source":"s","created_at":"2026-07-09T10:00:00Z","payload":0}}"#
        )
    };
    let credential = r#""authorization":"Bearer sesame","#;
    assert_eq!(parse_error(&bad("1", credential, "9")).0, ErrorCode::InvalidEnvelope);
    let unauthorized = (
        ErrorCode::Unauthorized,
        "events must not carry credentials; remove the authorization field from the event".to_owned(),
    );
    assert_eq!(parse_error(&bad("\"1\"", credential, "9")), unauthorized);
    let Err(LineError::Event(version)) = parse_line(bad("\"1\"", "", "9")) else {
        panic!("expected an error for an unsupported version")
    };
    assert_eq!(version.code, ErrorCode::UnsupportedVersion);
    assert_eq!(version.detail, Some(("supported", r#"["0.1"]"#.to_owned())));
    let unknown = (ErrorCode::InvalidEventType, "unknown event type: custom.foo".to_owned());
    assert_eq!(parse_error(&bad("\"1\"", "", "0.1")), unknown);
    let open = EventReader::new(TypeRule::Open).read(bad("\"1\"", "", "0.1").as_bytes()).unwrap();
    assert_eq!(open.kind(), "custom.foo");
}

#[test]
fn unknown_type_is_truncated_and_escaped_in_the_error() {
    let (code, message) = parse_error(&event_json_with_member("type", &format!("\"a\u{202e}{}\"", "b".repeat(10_000))));
    assert_eq!(code, ErrorCode::InvalidEventType);
    assert_eq!(message, format!("unknown event type: a\\u{{202e}}{}", "b".repeat(55)));
}

#[test]
fn events_about_deliveries_and_sessions_are_never_tracked() {
    for (kind, trackable) in [
        ("capabilities.changed", false),
        ("event.acknowledged", false),
        ("session.closed", false),
        ("subscription.requested", false),
        ("task.started", true),
        ("environment.error", true),
    ] {
        assert_eq!(
            valid_event(&event_json_with_member("type", &format!("\"{kind}\""))).is_trackable(),
            trackable,
            "{kind}"
        );
    }
}

#[test]
fn delivery_members_are_inserted_or_replaced() {
    let stamped = r#""mode":"at_least_once","sequence":7,"cursor":"c\"7""#;
    for (posted, expected) in [
        (r#"{"a":1}"#, r#"{"a":1,"delivery":{NEW}}"#),
        (r#"{"a":1 }"#, r#"{"a":1 ,"delivery":{NEW}}"#),
        (r#"{"delivery":null,"a":1}"#, r#"{"a":1,"delivery":{NEW}}"#),
        (r#"{ "delivery" : null , "a":1}"#, r#"{ "a":1,"delivery":{NEW}}"#),
        (r#"{"a":1,"delivery":null,"b":2}"#, r#"{"a":1,"b":2,"delivery":{NEW}}"#),
        (r#"{"a":1,"delivery":null}"#, r#"{"a":1,"delivery":{NEW}}"#),
        (r#"{"delivery":{},"a":1}"#, r#"{"delivery":{NEW},"a":1}"#),
        (r#"{"delivery":{"sequence":1,"x":[1, 2],"sequence":2},"a":1}"#, r#"{"delivery":{NEW,"x":[1, 2]},"a":1}"#),
        (
            r#"{"a":1,"delivery":{"mode":null,"\u0063ursor":2, "retry":null}}"#,
            r#"{"a":1,"delivery":{NEW,"retry":null}}"#,
        ),
    ] {
        let required = &json_object(&REQUIRED)[1..];
        let whole = |text: &str| text.replacen("\"a\":1", required.strip_suffix('}').unwrap(), 1);
        let event = valid_event(&whole(posted));
        let expected = whole(expected);

        assert_eq!(delivered_json(&event, Some((7, "c\"7"))), expected.replace("NEW", stamped), "{posted}");
        assert_eq!(delivered_json(&event, None), expected.replace("NEW", r#""mode":"at_least_once""#), "{posted}");
        assert_eq!(event.json(), whole(posted));
    }
}

#[test]
fn pretty_printed_event_is_compacted() {
    let pretty = " {\r\n  \"delivery\": {\n \"x y\": 1 }, \n".to_owned() + &json_object(&REQUIRED)[1..] + "\r\n";
    let expected = r#"{"delivery":{"x y":1},"#.to_owned() + &json_object(&REQUIRED)[1..];
    assert_eq!(valid_event(&pretty).json(), expected);
    assert_eq!(valid_event(&format!("  {}", json_object(&REQUIRED))).json(), json_object(&REQUIRED));
}

#[test]
fn incremental_parse_equals_single_pass_parse() {
    let seen = |event: Result<SessionEvent, LineError>| event.map(|event| format!("{event:?}"));
    for line in [
        event_json_with_member("target", r#""\u00fc""#),
        format!("\n {}\n", event_json_with_member("delivery", "null").replace(',', ",\n")),
        event_json_with_member("id", "1"),
        "  [1]".to_owned(),
    ] {
        let mut scan = SlicedScan::default();
        while !scan.walk(line.as_bytes(), &mut 5).unwrap() {}
        let finished = EventReader::new(TypeRule::Standard).finish(line.as_bytes(), &scan);
        assert_eq!(seen(finished), seen(parse_line(&line)), "{line}");
    }
}

#[test]
fn event_memory_weight_includes_unescaped_string_copies() {
    let plain = valid_event(&event_json_with_member("target", r#""ab""#));
    let escaped = valid_event(&event_json_with_member("target", r#""\u0061b""#));
    assert_eq!(plain.weight(), size_of::<SessionEvent>() + plain.json().len());
    assert_eq!(escaped.weight(), plain.weight() + 5 + 2);
}

/// Reads one of the protocol's public fixtures.
fn read_fixture(name: &str) -> String {
    crate::require::test_data_text(&format!("sessions/{name}"))
}

#[test]
#[ignore = "needs unpublished test data"]
fn standard_types_match_the_registry() {
    let registry = crate::require::test_data_text("sessions/types.json");
    let registry: serde_json::Value = serde_json::from_str(&registry).unwrap();
    let listed: Vec<&str> = registry["types"].as_array().unwrap().iter().map(|kind| kind.as_str().unwrap()).collect();
    assert_eq!(types::STANDARD, *listed);
}

#[test]
#[ignore = "needs test data"]
fn public_fixtures_parse_as_valid_events() {
    let manifest = read_fixture("manifest.json");
    let manifest: serde_json::Value = serde_json::from_str(&manifest).unwrap();
    for fixture in manifest["fixtures"].as_array().unwrap() {
        let name = fixture["path"].as_str().unwrap().rsplit('/').next().unwrap();
        read_fixture(name).lines().filter(|line| !line.is_empty()).for_each(|line| drop(valid_event(line)));
    }
}

/// Generates JSON values nested at most `depth` levels.
fn json_value_strategy(depth: u32) -> impl Strategy<Value = String> {
    let scalar = prop_oneof![
        Just("null".to_owned()),
        Just("-1.5e3".to_owned()),
        any::<String>().prop_map(|text| serde_json::to_string(&text).unwrap())
    ];
    scalar.prop_recursive(depth, 8, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(|values| format!("[ {} ]", values.join(" , "))),
            inner.prop_map(|value| format!("{{\"a,b\" : {value}}}")),
        ]
    })
}

fn posted_delivery_strategy() -> impl Strategy<Value = String> {
    let mode = Just((r#""mode""#, r#""replayable""#.to_owned()));
    let name = prop::sample::select(vec![r#""sequence""#, r#""cur\u0073or""#, r#""x""#, r#""y\"}""#, r#""""#]);
    let member = prop_oneof![1 => mode, 4 => (name, json_value_strategy(2))];
    let members = prop::collection::vec((member, "[ \n]?"), 0..6);
    let object = members.prop_map(|members| {
        let members: Vec<_> =
            members.iter().map(|((name, value), space)| format!("{space}{name}:{value}{space}")).collect();
        format!("{{{}}}", members.join(","))
    });
    prop_oneof![1 => Just("null".to_owned()), 4 => object]
}

proptest! {
    #[test]
    fn delivered_event_differs_from_the_posted_one_only_in_relay_set_members(
        delivery in prop::option::of(posted_delivery_strategy()),
        other in json_value_strategy(3),
        at in 0_usize..=7,
        sequence: u64,
        cursor: String,
    ) {
        let mut members = REQUIRED.to_vec();
        members.push(("other", &other));
        if let Some(delivery) = &delivery {
            members.insert(at, ("delivery", delivery));
        }
        let line = json_object(&members);
        let event = valid_event(&line);
        let sent = delivered_json(&event, Some((sequence, &cursor)));

        let mut expected: serde_json::Value = serde_json::from_str(&line).unwrap();
        if expected["delivery"].is_null() {
            expected["delivery"] = serde_json::json!({});
            let last = json::scan(sent.as_bytes()).unwrap().root.members().last().unwrap();
            prop_assert_eq!(last.name, "delivery");
        }
        expected["delivery"]["mode"] = "at_least_once".into();
        expected["delivery"]["sequence"] = sequence.into();
        expected["delivery"]["cursor"] = cursor.into();
        prop_assert_eq!(serde_json::from_str::<serde_json::Value>(&sent).unwrap(), expected);
        prop_assert!(!sent.contains(['\r', '\n']));

        let delivery = json::scan(sent.as_bytes()).unwrap().root.member("delivery").unwrap();
        let names: Vec<_> = delivery.members().map(|member| json::unescape(member.name).unwrap()).collect();
        for name in ["mode", "sequence", "cursor"] {
            prop_assert_eq!(names.iter().filter(|found| *found == name).count(), 1);
        }
    }
}
