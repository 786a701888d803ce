//! Tests of frame parsing, whole and in slices.

use super::*;

const PHONE: Sender = Sender {
    user: UserId::NIL,
    device: DeviceId::NIL,
    kind: DeviceKind::Phone,
    may_send: true,
    has_target: true,
    tag: RouteTag(0xab),
};
const DESKTOP: Sender = Sender { kind: DeviceKind::Desktop, ..PHONE };

/// Returns a frame's meaning and forwarded text.
fn parse_content_and_forwarded_text(text: &str, sender: &Sender) -> Result<(Content, String), FrameErrorCode> {
    let (content, edit) =
        parse_frame(text.as_bytes(), &mut Vec::new(), sender).map_err(|rejection| rejection.error.code)?;
    let whole = edit.apply(Payload::Joined(text.into()));
    // Parsing in slices must give the same result.
    for slice in [1, 7, 1 << 20] {
        let mut large = large::LargeFrame::new(crate::engine::service::ConnId { slot: 0, generation: 0 }, text.into());
        let sliced = loop {
            if let Some(read) = large.parse_more(sender, slice).unwrap() {
                break read;
            }
        };
        assert_eq!(sliced.0, content);
    }
    Ok((content, String::from_utf8(whole).unwrap()))
}

fn parse_call_id(text: &str) -> Option<CallId> {
    let text = format!("{{\"id\":{text}}}");
    let mut members = Vec::new();
    FlatObject::read(text.as_bytes(), &mut members).unwrap().get("id").and_then(CallId::from_json)
}

#[test]
fn ids_are_short_strings_or_integers_of_64_bits() {
    let long = format!("\"{}\"", "x".repeat(128));
    for text in ["1", "\"1\"", "-9223372036854775808", "9223372036854775807", "\"é\"", &long] {
        assert_eq!(parse_call_id(text).expect(text).json(), text.as_bytes());
    }
    let too_long = format!("\"{}\"", "x".repeat(129));
    for text in ["\"\"", &too_long, "1.0", "1e3", "9223372036854775808", "null", "true", "[1]", "\"\\ud800\""] {
        assert_eq!(parse_call_id(text), None, "{text}");
    }
    assert_eq!(parse_call_id("\"\\u00e9\\/\""), parse_call_id("\"é/\""), "ids should be compared after unescaping");
    assert_ne!(parse_call_id("1"), parse_call_id("\"1\""));
}

#[test]
fn a_call_is_forwarded_with_its_phones_route() {
    let (content, text) = parse_content_and_forwarded_text(
        r#"{"route":"mine","type":"rpc.request","id":7,"method":"m","params":{"a":[1.50]}} "#,
        &PHONE,
    )
    .unwrap();
    assert_eq!(content, Content::Call(parse_call_id("7").unwrap()));
    assert_eq!(text, r#"{"type":"rpc.request","id":7,"method":"m","params":{"a":[1.50]},"route":"00000000000000ab"}"#);
    for text in [
        r#"{"type":"rpc.request","method":"m"}"#,
        r#"{"type":"rpc.request","id":1,"method":2}"#,
        r#"{"type":"rpc.request","id":1}"#,
        r#"{"type":"rpc.request","id":1,"id":2,"method":"m"}"#,
    ] {
        assert_eq!(parse_content_and_forwarded_text(text, &PHONE), Err(FrameErrorCode::Frame), "{text}");
    }
    let call = r#"{"type":"rpc.request","id":1,"method":"m"}"#;
    assert_eq!(parse_content_and_forwarded_text(call, &DESKTOP), Err(FrameErrorCode::Forbidden));
    assert_eq!(
        parse_content_and_forwarded_text(call, &Sender { may_send: false, ..PHONE }),
        Err(FrameErrorCode::Forbidden)
    );
}

#[test]
fn a_reply_is_forwarded_without_its_route() {
    let (content, text) = parse_content_and_forwarded_text(
        r#"{"type":"rpc.response","id":"a","route":"00000000000000ab","final":false,"result":1}"#,
        &DESKTOP,
    )
    .unwrap();
    assert_eq!(
        content,
        Content::Reply { id: parse_call_id("\"a\"").unwrap(), is_final: false, route: Some(PHONE.tag) }
    );
    assert_eq!(text, r#"{"type":"rpc.response","id":"a","final":false,"result":1}"#);
    let reply = |text| parse_content_and_forwarded_text(text, &DESKTOP).map(|(content, _)| content);
    let whole = Content::Reply { id: parse_call_id("1").unwrap(), is_final: true, route: None };
    assert_eq!(reply(r#"{"type":"rpc.response","id":1}"#), Ok(whole));
    let foreign = Content::Reply { id: parse_call_id("1").unwrap(), is_final: true, route: Some(RouteTag(0)) };
    assert_eq!(reply(r#"{"type":"rpc.response","id":1,"route":5}"#), Ok(foreign));
    assert_eq!(reply(r#"{"type":"rpc.response","id":1,"final":"no"}"#), Err(FrameErrorCode::Frame));
    assert_eq!(
        parse_content_and_forwarded_text(r#"{"type":"rpc.response","id":1}"#, &PHONE),
        Err(FrameErrorCode::Forbidden)
    );
}

fn event_frame(kind: &str, payload: &str) -> String {
    format!(r#"{{"type":"event","eventType":"{kind}","payload":{payload}}}"#)
}

#[test]
fn an_update_is_forwarded_without_its_authorization() {
    let text = event_frame(
        "chat:timeline-updated",
        r#"{"appSessionId":" s:skills-agent","threadId":null,"authorizationGeneration":"g","settlementEpoch":2,"revision":3,"snapshot":{"x":1}}"#,
    );

    let (content, text) = parse_content_and_forwarded_text(&text, &DESKTOP).unwrap();
    let Content::Update(head) = content else { panic!("{content:?}") };
    assert_eq!((&*head.session, &head.thread, &*head.authorization, head.order), ("s", &None, "g", (2, 3)));
    assert_eq!(&text[head.snapshot], r#"{"x":1}"#);
    assert!(!text.contains("authorization") && text.contains(r#"" s:skills-agent""#), "{text}");
    serde_json::from_str::<serde_json::Value>(&text).unwrap();

    for wrong in [
        r#"{"appSessionId":"s","threadId":null,"settlementEpoch":2,"revision":3,"snapshot":1}"#,
        r#"{"appSessionId":"s","threadId":1,"authorizationGeneration":"g","settlementEpoch":2,"revision":3,"snapshot":1}"#,
        r#"{"appSessionId":"s","threadId":"t","authorizationGeneration":"g","settlementEpoch":-2,"revision":3,"snapshot":1}"#,
        r#"{"appSessionId":"s","threadId":"t","authorizationGeneration":"g","settlementEpoch":2,"revision":3.0,"snapshot":1}"#,
        r#"{"appSessionId":"s","appSessionId":"s","threadId":"t","authorizationGeneration":"g","settlementEpoch":2,"revision":3,"snapshot":1}"#,
        "[]",
    ] {
        assert_eq!(
            parse_content_and_forwarded_text(&event_frame("chat:timeline-updated", wrong), &DESKTOP),
            Err(FrameErrorCode::Payload),
            "{wrong}"
        );
    }
}

#[test]
fn a_lease_needs_a_valid_session_name() {
    let interest = |session: &str| {
        let payload = format!("{{\"appSessionId\":{session},\"active\":true}}");
        parse_content_and_forwarded_text(&event_frame("chat:timeline-interest", &payload), &PHONE)
            .map(|(content, _)| content)
    };
    assert_eq!(interest("\" s \""), Ok(Content::Interest("s".into(), true)));
    assert_eq!(interest("\"s:skills-agent\""), Ok(Content::Interest("s".into(), true)));
    assert!(interest(&format!("\" {} \"", "s".repeat(1024))).is_ok());
    let too_long = format!("\"{}\"", "s".repeat(1025));
    for session in ["\"\"", "\"  \"", "\":skills-agent\"", "5", "null", &too_long] {
        assert_eq!(interest(session), Err(FrameErrorCode::Payload), "{session}");
    }
    let text = event_frame("chat:timeline-interest", r#"{"appSessionId":"s","active":true}"#);
    assert_eq!(parse_content_and_forwarded_text(&text, &DESKTOP), Err(FrameErrorCode::Forbidden));
    assert_eq!(
        parse_content_and_forwarded_text(&text, &Sender { has_target: false, ..PHONE }),
        Err(FrameErrorCode::Payload)
    );
}

#[test]
fn events_are_classified_by_type_and_sender() {
    let fate =
        |kind, sender| parse_content_and_forwarded_text(&event_frame(kind, "1"), sender).map(|(content, _)| content);
    for kind in ["chat:timeline-interest-updated", "device-status", "device-unlinked"] {
        assert_eq!(fate(kind, &PHONE), Err(FrameErrorCode::Reserved));
    }
    assert_eq!(
        fate("chat:timeline-updated", &PHONE),
        Err(FrameErrorCode::Forbidden),
        "the permission should be checked before the payload"
    );

    assert_eq!(fate("anything", &PHONE), Ok(Content::Event));
    assert_eq!(fate("agent-notification-requested", &PHONE), Ok(Content::Event));
    assert_eq!(fate("agent-notification-requested", &DESKTOP), Err(FrameErrorCode::Payload));
    assert_eq!(fate("anything", &Sender { may_send: false, ..PHONE }), Err(FrameErrorCode::Forbidden));

    let alert = format!(r#"{{"sessionId":"s","title":"{}","body":""}}"#, "é".repeat(200));
    let Ok((Content::Alert(alert), _)) =
        parse_content_and_forwarded_text(&event_frame("agent-notification-requested", &alert), &DESKTOP)
    else {
        panic!("expected an alert")
    };
    assert_eq!(alert.title, "é".repeat(128), "the title should be truncated at a character boundary");

    for text in [r#"{"type":"event"}"#, r#"{"type":"event","eventType":1}"#, r#"{"type":"register"}"#] {
        assert_eq!(parse_content_and_forwarded_text(text, &PHONE), Err(FrameErrorCode::Frame), "{text}");
    }
    for text in ["{}", r#"{"type":"other"}"#, r#"{"type":5}"#] {
        assert_eq!(parse_content_and_forwarded_text(text, &PHONE), Ok((Content::Nothing, text.to_owned())));
    }
}

#[test]
fn a_state_change_applies_to_the_named_device_or_the_sender() {
    let change = |kind: &str, payload: &str| {
        parse_content_and_forwarded_text(&event_frame(kind, payload), &PHONE).map(|(content, _)| content)
    };
    let visible = |payload| change("device-visibility-updated", payload);
    let device = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
    assert_eq!(visible(r#"{"visible":false}"#), Ok(Content::StateChange(None, DeviceStateChange::Visible(false))));
    let of = format!(r#"{{"visible":true,"deviceId":"{device}"}}"#);
    assert_eq!(visible(&of), Ok(Content::StateChange(DeviceId::parse(device), DeviceStateChange::Visible(true))));
    assert_eq!(visible(r#"{"visible":true,"deviceId":"x"}"#), Err(FrameErrorCode::Forbidden));
    assert_eq!(visible(r#"{"visible":true,"deviceId":5}"#), Err(FrameErrorCode::Payload));
    assert_eq!(visible(r#"{"visible":1}"#), Err(FrameErrorCode::Payload));
    let directory = |length| {
        let payload = format!(r#"{{"projectDirectory":"{}"}}"#, "d".repeat(length));
        change("project-directory-updated", &payload)
    };
    assert!(directory(4096).is_ok());
    assert_eq!(directory(4097), Err(FrameErrorCode::Payload));
}

#[test]
fn a_rate_limited_call_gets_an_error_only_if_it_has_a_traceparent() {
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let call = |trace: &str| {
        let text = format!(r#"{{"type":"rpc.request","id":1,"traceparent":"{trace}"}}"#);
        rate_limited_call_id(text.as_bytes(), &mut Vec::new())
    };
    assert_eq!(call(trace), parse_call_id("1"));
    for other in [
        "",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
        "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "00-00000000000000000000000000000000-b7ad6b7169203331-01",
        "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
    ] {
        assert_eq!(call(other), None, "{other}");
    }
}

#[test]
fn a_large_rate_limited_call_is_not_parsed() {
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let call = |bytes| {
        let head = format!(r#"{{"type":"rpc.request","id":1,"traceparent":"{trace}","params":""#);
        format!("{head}{}\"}}", "x".repeat(bytes - head.len() - 2))
    };
    let answered = |bytes| rate_limited_call_id(call(bytes).as_bytes(), &mut Vec::new()).is_some();
    assert!(answered(large::LARGE_BYTES) && !answered(large::LARGE_BYTES + 1));
}

#[test]
fn a_large_frame_of_too_many_members_is_not_read_to_its_end() {
    let members: Vec<String> = (0..1000).map(|number| format!("\"{number}\":0")).collect();
    let text = format!("{{{}}}", members.join(","));
    let mut large = large::LargeFrame::new(crate::engine::service::ConnId { slot: 0, generation: 0 }, text.into());
    assert_eq!(large.parse_more(&PHONE, 2000).unwrap_err().error, FrameErrorCode::Frame.into());
}

#[test]
fn an_oversized_string_makes_the_payload_invalid() {
    let long = "\\n".repeat(200 << 10);
    let update = |thread: &str| {
        event_frame(
            "chat:timeline-updated",
            &format!(
                r#"{{"appSessionId":"s","threadId":"{thread}","authorizationGeneration":"g","settlementEpoch":2,"revision":3,"snapshot":1}}"#
            ),
        )
    };
    assert!(parse_content_and_forwarded_text(&update("\\n"), &DESKTOP).is_ok());
    assert_eq!(parse_content_and_forwarded_text(&update(&long), &DESKTOP), Err(FrameErrorCode::Payload));
}
