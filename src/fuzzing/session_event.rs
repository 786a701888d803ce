//! Parses arbitrary bytes as a session transport event. An accepted event's delivered form must be one line of JSON
//! that has each of the relay's three delivery members once, and parses as the same event.

use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{DeliveryStamp, EventMember, EventReader, SessionEvent, TypeRule};
use crate::wire::json;
use serde::de::IgnoredAny;

const MEMBERS: [EventMember; 15] = [
    EventMember::Version,
    EventMember::Id,
    EventMember::Type,
    EventMember::Source,
    EventMember::CreatedAt,
    EventMember::Target,
    EventMember::Topic,
    EventMember::SessionId,
    EventMember::ConversationId,
    EventMember::TaskId,
    EventMember::CorrelationId,
    EventMember::CausationId,
    EventMember::TenantId,
    EventMember::PayloadSchema,
    EventMember::ExpiresAt,
];

const STAMP: DeliveryStamp<'_> = DeliveryStamp { mode: DeliveryMode::Replayable, place: Some((7, "c:7")) };

fn encode_for_delivery(event: &SessionEvent) -> Vec<u8> {
    let mut line = Vec::new();
    event.write_delivered(&mut line, &STAMP, None);
    line
}

fn assert_has_relay_members(line: &[u8]) {
    assert!(!line.iter().any(|byte| matches!(byte, b'\r' | b'\n')));
    let delivery = json::scan(line).expect("delivered bytes are JSON").root.member("delivery").expect("a delivery");
    for (name, value) in [("mode", "\"replayable\""), ("sequence", "7"), ("cursor", "\"c:7\"")] {
        let named = delivery.members().filter(|member| json::unescape(member.name).is_ok_and(|found| found == name));
        assert_eq!(named.map(|member| member.value.text).collect::<Vec<_>>(), [value]);
    }
}

/// Runs the checks of the `session_event` fuzz target.
pub fn fuzz_session_event(bytes: &[u8]) {
    let mut reader = EventReader::new(TypeRule::Open);
    let Ok(event) = reader.read(bytes) else { return };
    assert!(serde_json::from_slice::<IgnoredAny>(bytes).is_ok());

    let line = encode_for_delivery(&event);
    assert_has_relay_members(&line);
    let again = reader.read(&line).expect("delivered bytes are an event");
    assert!(MEMBERS.iter().all(|&member| again.member(member) == event.member(member)));
    assert_eq!(again.payload().text, event.payload().text);
    assert_eq!((again.expires_at(), again.retry()), (event.expires_at(), event.retry()));
    assert_eq!(encode_for_delivery(&again), line);
}
