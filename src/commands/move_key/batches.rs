//! Publishes a key's events at its destination, in order and in batches that are safe to send again.

use super::MoveResult;
use super::cell::CellKey;
use super::summary::LossEnd;
use crate::client::event_attributes::EventAttributes;
use crate::client::event_builder::{begin_event, finish_event};
use crate::commands::publish::{BatchPublisher, InputEvent};
use crate::relay::event::{EVICTION_MARK, UNSEQUENCED_LOSS};

const BATCH_BYTES: usize = 512 << 10;
/// A store recognizes a repeated event without `seq` only among its session's latest 32. A batch therefore ends before
/// more than this many events of the session follow such an event.
const EVENTS_AFTER_UNSEQUENCED_MAX: usize = 24;
/// The sessions of one batch can change places in the list of sessions. This many of the newest therefore each get
/// their own batch. An earlier batch has one more session for every this many that follow it.
const SESSIONS_IN_OWN_BATCH: usize = 64;

pub(super) struct CopyBatches<'a> {
    destination: &'a CellKey<'a>,
    publisher: BatchPublisher<'a>,
    batch: Vec<InputEvent>,
    bytes: usize,
    /// The session of the last event.
    session: String,
    /// How many sessions may still follow. `None` if there were more, as when a replay alternates between sessions.
    later_sessions: Option<usize>,
    /// How often the session has changed in this batch.
    batch_sessions: usize,
    /// The index in `batch` of the first event without `seq` in `session`.
    first_unsequenced: Option<usize>,
}

impl<'a> CopyBatches<'a> {
    pub(super) fn new(destination: &'a CellKey<'a>, sessions: usize) -> Self {
        let publisher = BatchPublisher::new(destination.link(), "/events?copy=1");
        let (batch, bytes, session, batch_sessions, first_unsequenced) = Default::default();
        let later_sessions = Some(sessions);
        Self { destination, publisher, batch, bytes, session, later_sessions, batch_sessions, first_unsequenced }
    }

    pub(super) fn push(&mut self, text: &str, attributes: &EventAttributes<'_>) -> MoveResult<()> {
        if self.session != attributes.session {
            self.session = attributes.session.to_string();
            self.first_unsequenced = None;
            self.later_sessions = self.later_sessions.and_then(|count| count.checked_sub(1));
            self.batch_sessions += 1;
        }

        let has_enough_sessions =
            self.later_sessions.is_some_and(|later| self.batch_sessions > later / SESSIONS_IN_OWN_BATCH);
        let could_repeat =
            self.first_unsequenced.is_some_and(|at| self.batch.len() > at + EVENTS_AFTER_UNSEQUENCED_MAX);
        if has_enough_sessions || could_repeat || self.bytes + text.len() > BATCH_BYTES {
            self.flush()?;
        }

        if attributes.position.is_none() {
            self.first_unsequenced.get_or_insert(self.batch.len());
        }
        self.bytes += text.len() + 1;
        self.batch.push(InputEvent { line: self.batch.len() + 1, json: text.into() });
        Ok(())
    }

    /// Adds the event that makes the destination record a session's loss.
    pub(super) fn push_eviction_mark(&mut self, session: &str, agent: &str, end: LossEnd) -> MoveResult<()> {
        let mut mark = begin_event(EVICTION_MARK, agent).1;
        mark.optional("subject", end.is_unsequenced.then_some(UNSEQUENCED_LOSS));
        let mark = finish_event(mark, &[("session", session.to_owned())], Some(end.position), None)?;
        self.push(&mark, &EventAttributes::read(&mark))
    }

    pub(super) fn flush(&mut self) -> MoveResult<()> {
        if let Some(first) = self.batch.first() {
            self.publisher.publish(&self.batch).map_err(|error| {
                let session = EventAttributes::read(&String::from_utf8_lossy(&first.json)).session.into_owned();
                self.destination.describe(format!("cannot store a batch that begins in {session}: {error}"))
            })?;
        }
        self.batch.clear();
        (self.bytes, self.batch_sessions, self.first_unsequenced) = (0, 0, None);
        Ok(())
    }
}
