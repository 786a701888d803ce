//! Formats events as SSE messages.

use crate::wire::sse::{self, EventId};

use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{AttemptStamp, DeliveryStamp, EnvelopeVersion, SessionEvent};

/// The stamp of an event that is not in the log, such as `event.redelivered` or a copy of `session.ready`.
pub(crate) const BESIDE_THE_LOG: DeliveryStamp<'static> = DeliveryStamp { mode: DeliveryMode::BestEffort, place: None };

/// Appends one message. An event sent out of log order must have no id, so that the client's position never moves back.
pub(crate) fn write_message(out: &mut Vec<u8>, event: &SessionEvent, has_id: bool, stamp: &DeliveryStamp<'_>) {
    write_event(out, event, has_id.then(|| event.id()), stamp, None, event.version());
}

/// Appends one message in a session's `version`, with the attempt that it belongs to if the event is tracked.
pub(crate) fn write_event(
    out: &mut Vec<u8>,
    event: &SessionEvent,
    id: Option<&str>,
    stamp: &DeliveryStamp<'_>,
    attempt: Option<AttemptStamp>,
    version: EnvelopeVersion,
) {
    let id = id.map(|text| EventId { text, numbers: &[] });
    // The core that sends the messages adds the chunk framing.
    sse::write_event(out, id, event.kind(), |out| {
        let start = out.len();
        event.write_delivered(out, stamp, attempt);
        if event.version() != version {
            version.convert_envelope_in_place(out, start);
        }
    });
}
