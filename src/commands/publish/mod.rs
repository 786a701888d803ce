//! `aep-relay pub`: publishes events from a file or standard input, or one event built from flags.
//!
//! Invariants: events are published in order, and a retry keeps their ids. The first invalid event ends the command,
//! after every event before it has been published.
//!
//! With commands by POST, `pub` also fails after a batch with an undelivered command.

mod input;
mod next_seq;
mod pacer;
mod read_ahead;
mod remembered_position;
mod sensitivity;

use std::error::Error;
use std::fs::File;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::cli::{EventFlags, EventLines, PublishInput, is_command_type};
use crate::client::backoff::{Backoff, retry_time};
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::client::event_builder;
use crate::client::event_output::OutputFormat;
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;
pub(super) use crate::wire::event_splitter::InputEvent;
use crate::wire::json::scan;
use pacer::Pacer;
use remembered_position::RememberedPosition;

/// A larger batch is halved if its connection fails, because some servers close the connection if an upload is too
/// large.
const RETRIED_BATCH_BYTES_MAX: usize = 64 << 10;

const LINES: &str = "application/x-ndjson";

/// The response of a relay with `AEP_POST_COMMANDS` that could not deliver every command.
#[derive(Deserialize)]
struct PartialSuccess {
    accepted: usize,
    undelivered: Vec<UndeliveredCommand>,
}

#[derive(Deserialize)]
struct UndeliveredCommand {
    id: String,
    detail: String,
}

/// Fails if a 202 lists an undelivered command. The error has the number of accepted events and a message.
fn check_commands_delivered(response: String) -> Result<(), (usize, String)> {
    let Ok(partial) = simd_json::from_slice::<PartialSuccess>(&mut response.into_bytes()) else { return Ok(()) };
    let Some(UndeliveredCommand { id, detail }) = partial.undelivered.first() else { return Ok(()) };

    Err((partial.accepted, format!("the command {id:?} failed: {detail}")))
}

/// Publishes the events.
pub(super) fn run(
    link: &RelayLink,
    input: &PublishInput,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn Error>> {
    match input {
        PublishInput::Lines(lines @ EventLines { file: None, .. }) => publish_all(link, io::stdin(), lines)?,
        PublishInput::Lines(lines @ EventLines { file: Some(file), .. }) => {
            let source = File::open(file).map_err(|error| format!("cannot open {}: {error}", file.display()))?;
            publish_all(link, source, lines)?;
        }
        PublishInput::Event(EventFlags { kind, agent, attributes, data, capture }) => {
            let payload = event_builder::parse_object_argument("--data", data.as_deref().unwrap_or("{}"))?;
            let mut event = event_builder::begin_event(kind, agent).1;
            let detected = || sensitivity::is_sensitive(kind, payload).then_some("full");
            event.optional("capture", capture.as_deref().or_else(detected));

            let session =
                if kind == "attention.routed" { None } else { attributes.iter().find(|(name, _)| *name == "session") };
            let lock = session.map(|(_, session)| next_seq::lock_session(session)).transpose()?;
            let remembered = session.map(|(_, session)| RememberedPosition::load(session));
            let fallback = remembered.as_ref().and_then(RememberedPosition::position);
            let position = session.map(|(_, session)| next_position(link, session, fallback)).transpose()?;
            let event = event_builder::finish_event(event, attributes, position, data.as_deref())?;

            // The relay may accept the event although this process never learns that.
            if let Some((remembered, position)) = remembered.as_ref().zip(position) {
                remembered.advance(position);
            }
            let response = retry_request(retry_time(), || link.publish(event.as_bytes(), "application/json"));
            if let (Some(remembered), Err(LinkError::Refused(refusal))) = (&remembered, &response)
                && !refusal.is_temporary()
            {
                remembered.restore();
            }
            check_commands_delivered(response?).map_err(|(_, message)| message)?;
            drop(lock);

            format.print_event(out, &event, &EventAttributes::read(&event))?;
            out.flush()?;
        }
    }

    Ok(0)
}

/// Reads a session's next position, and retries if the relay refuses for the moment, as it does during a move.
fn next_position(link: &RelayLink, session: &str, fallback: Option<EventPosition>) -> Result<EventPosition, LinkError> {
    let read = || next_seq::next_position(link, session, fallback);
    match read() {
        Err(LinkError::Refused(refusal)) if refusal.is_temporary() => retry_request(retry_time(), read),
        result => result,
    }
}

/// Publishes the events of `source`.
fn publish_all(link: &RelayLink, source: impl Read + Send + 'static, options: &EventLines) -> Result<(), String> {
    let mut pacer = options.rate.map(Pacer::new);
    let mut publisher = BatchPublisher::new(link, "/events");
    let mut skipped = 0;

    let result = input::read_events(source, |mut events| {
        if options.skips_commands {
            skipped += events.extract_if(.., |event| is_command(event)).count();
        }
        match &mut pacer {
            Some(pacer) => pacer.publish(&events, |batch| publisher.publish(batch)),
            None if events.is_empty() => Ok(()),
            None => publisher.publish(&events),
        }
    });

    if skipped > 0 {
        print_notice(&format!("commands skipped: {skipped}"));
    }
    result.map_err(|error| format!("{error} (events published before this error: {})", publisher.published))
}

/// Returns whether an event is a command. Invalid JSON is none, so that the relay reports it.
fn is_command(event: &InputEvent) -> bool {
    scan(&event.json).is_ok_and(|document| is_command_type(&EventAttributes::read(document.root.text).kind))
}

pub(super) struct BatchPublisher<'a> {
    link: &'a RelayLink,
    /// The path and query of the requests.
    target: &'a str,
    /// The number of events that the relay has accepted.
    published: usize,
    /// The size of the smallest batch that was refused as too large. Such a batch is halved without being sent.
    too_large_bytes: usize,
}

impl<'a> BatchPublisher<'a> {
    pub(super) const fn new(link: &'a RelayLink, target: &'a str) -> Self {
        Self { link, target, published: 0, too_large_bytes: usize::MAX }
    }

    /// Publishes a non-empty batch. A batch that is too large or contains an invalid event is halved until the parts
    /// are accepted or that event is found.
    pub(super) fn publish(&mut self, batch: &[InputEvent]) -> Result<(), String> {
        let lines: Vec<&[u8]> = batch.iter().map(|event| event.json.as_slice()).collect();
        let body = lines.join(&b'\n');
        if batch.len() > 1 && body.len() >= self.too_large_bytes {
            return self.publish_halves(batch);
        }

        let send = || self.link.post(self.target, &body, LINES);
        let first_result = send();
        if batch.len() > 1 && body.len() > RETRIED_BATCH_BYTES_MAX && matches!(first_result, Err(LinkError::Failed(_)))
        {
            return self.publish_halves(batch);
        }

        let mut first_result = Some(first_result);
        match retry_request(retry_time(), || first_result.take().unwrap_or_else(send)) {
            Ok(response) => {
                if let Err((accepted, message)) = check_commands_delivered(response) {
                    self.published += accepted;
                    return Err(message);
                }
                self.published += batch.len();
                Ok(())
            }
            Err(LinkError::Refused(refusal)) if matches!(refusal.status, 400 | 403 | 413) => {
                if let [event] = batch {
                    return Err(format!("line {}: {refusal}", event.line));
                }
                if refusal.status == 413 {
                    self.too_large_bytes = body.len();
                }
                self.publish_halves(batch)
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn publish_halves(&mut self, batch: &[InputEvent]) -> Result<(), String> {
        batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| self.publish(half))
    }
}

/// Repeats `request` until it succeeds, is refused for good, or fails more than `retry_time` after its first failure.
fn retry_request<T>(retry_time: Duration, mut request: impl FnMut() -> Result<T, LinkError>) -> Result<T, LinkError> {
    let mut first_failure = None;
    let mut backoff = Backoff::default();
    loop {
        let error = match request() {
            Ok(response) => return Ok(response),
            Err(LinkError::Refused(refusal)) if !refusal.is_temporary() => return Err(LinkError::Refused(refusal)),
            Err(error) => error,
        };
        let failing_since = first_failure.get_or_insert_with(|| {
            print_notice(&format!("{error}; trying again for up to {retry_time:?}"));
            Instant::now()
        });
        if failing_since.elapsed() > retry_time {
            return Err(error);
        }
        backoff.sleep(if let LinkError::Refused(refusal) = error { refusal.retry_after } else { None });
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_timeout_that_exceeds_the_retry_time_is_retried_once() {
        let retry_time = Duration::from_millis(500);
        let mut requests = 0;
        let result = retry_request::<()>(retry_time, || {
            requests += 1;
            thread::sleep(retry_time + Duration::from_millis(1));
            Err(LinkError::Failed("timeout".to_owned()))
        });
        assert!(result.is_err());
        assert_eq!(requests, 2);
    }
}
