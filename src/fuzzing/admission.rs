//! Parses arbitrary bytes as an event. An accepted event must also be valid JSON for `serde_json`, and its delivered
//! form must be one line that parses as the same event.

use crate::relay::capture::{Lowered, lower};
use crate::relay::event::{Attribute, Batch, Capture, Event, Fingerprinter, Parser};
use serde::de::IgnoredAny;

/// All string attributes. The array's length makes a missing one a compile error.
const ATTRIBUTES: [Attribute; crate::relay::event::ATTRIBUTES] = [
    Attribute::Id,
    Attribute::Type,
    Attribute::Source,
    Attribute::Agent,
    Attribute::Session,
    Attribute::Run,
    Attribute::Step,
    Attribute::Subject,
    Attribute::Cause,
];

fn assert_same_event(one: &Event<'_>, other: &Event<'_>) {
    assert_eq!(one.raw(), other.raw());
    for attribute in ATTRIBUTES {
        assert_eq!(one.attribute(attribute), other.attribute(attribute));
    }
    assert_eq!(one.position(), other.position());
    assert_eq!((one.epoch(), one.severity(), one.capture()), (other.epoch(), other.severity(), other.capture()));
    assert_eq!((one.scope(), one.fingerprint()), (other.scope(), other.fingerprint()));
    assert!(one.extensions().eq(other.extensions()));
}

/// Runs the checks of the `admission` fuzz target.
pub fn fuzz_admission(bytes: &[u8]) {
    let fingerprinter = Fingerprinter::new();
    let mut parser = Parser::lenient(fingerprinter.clone());
    let Ok(event) = parser.parse(bytes) else { return };
    assert!(serde_json::from_slice::<IgnoredAny>(bytes).is_ok());
    assert!(!event.raw().iter().any(|byte| matches!(byte, b'\r' | b'\n')));

    let mut again = Parser::lenient(fingerprinter);
    assert_same_event(&again.parse(event.raw()).expect("delivered bytes are an event"), &event);

    let mut lowered = Vec::new();
    if lower(&event, Capture::Metadata, &mut lowered) != Lowered::Unchanged {
        assert_eq!(again.parse(&lowered).expect("a lowered event is an event").position(), event.position());
    }

    let mut batch = Batch::default();
    batch.push(event);
    batch.push(event);
    assert_same_event(&batch.event(1), &event);
}
