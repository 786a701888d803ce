//! Builds the events that commands publish.

use std::error::Error;
use std::time::SystemTime;

use uuid::Uuid;

use super::event_attributes::EventPosition;
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::wire::json::{Kind, ObjectWriter, Value, scan};

/// The `source` of an event that does not name its machine.
pub(crate) const GENERIC_SOURCE: &str = "aep://localhost/aep-relay";

/// Starts an event with a new id, and returns both.
pub(crate) fn begin_event(kind: &str, agent: &str) -> (String, ObjectWriter) {
    let id = Uuid::now_v7().to_string();
    let event = begin_event_with_id(&id, kind, GENERIC_SOURCE, agent);
    (id, event)
}

/// Starts an event with the attributes that every event has.
pub(crate) fn begin_event_with_id(id: &str, kind: &str, source: &str, agent: &str) -> ObjectWriter {
    let mut event = ObjectWriter::with_capacity(256);
    event.string("aep", "0.1");
    event.string("id", id);
    event.string("type", kind);
    event.string("time", &humantime::format_rfc3339_millis(SystemTime::now()).to_string());
    event.string("source", source);
    event.string("agent", agent);
    event
}

/// Parses the value of a flag that takes a JSON object.
pub(crate) fn parse_object_argument<'a>(flag: &str, json: &'a str) -> Result<Value<'a>, String> {
    let hint = r#"pass an object in single quotes, such as '{"name":"value"}'"#;
    let json = text_encoding::trim_bom_and_whitespace(json);
    match scan(json.as_bytes()) {
        Ok(document) if document.root.kind == Kind::Object => Ok(document.root),
        Ok(_) => Err(format!("{flag} is not a JSON object; {hint}")),
        Err(error) => {
            Err(format!("{flag} is not valid JSON: {}; {hint}", with_invisible_character(error, json, Some(error.at))))
        }
    }
}

/// Completes an event with its attributes, position and payload. Fails if the payload is not a JSON object.
pub(crate) fn finish_event(
    mut event: ObjectWriter,
    attributes: &[(&str, String)],
    position: Option<EventPosition>,
    data: Option<&str>,
) -> Result<String, Box<dyn Error>> {
    for (name, value) in attributes {
        event.string(name, value);
    }
    if let Some(EventPosition { epoch, seq }) = position {
        if epoch > 0 {
            event.number("epoch", epoch);
        }
        event.number("seq", seq);
    }
    if let Some(data) = data {
        event.raw("data", parse_object_argument("--data", data)?.text.as_bytes());
    }
    Ok(String::from_utf8(event.finish())?)
}
