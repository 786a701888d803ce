//! Keeps the *reports* that workers post about their tasks from the streams with `worker_events=own` (protocol §5).
//!
//! Reports stay in the log, because other streams get them. A session that has had such a stream notes which logged
//! events are *personal*: the reports, and the tasks of shared queues. Such a stream may have seen none of a *run* of
//! consecutive personal events, so the eviction of a run must not look like a loss.
//!
//! Such a stream's `id:` lines hold a cursor at its start, for its own reports and for its tasks from a shared queue.
//! While it catches up, it still gets the reports that have no note. Those are the ones that a `replayable` log reads
//! from disk, and those from before the session's first such stream since the relay started.
//!
//! Without the option, the cost of reports grows with the square of the fleet.
//!
//! Invariant: an event without a note is treated as on any other stream.
//!
//! On each core, these streams form separate groups, which a report never visits. Its author gets a separate copy.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::hash::BuildHasher;

use super::SessionTable;
use super::attached_streams::StreamAddress;
use super::sse_message::write_event;
use crate::sessions::event::{DeliveryStamp, SessionEvent};
use crate::sessions::mail::{MailForClients, SessionRef};
use crate::sessions::owner::control_events::worker_name;

/// The notes about a session's personal events, in log order.
#[derive(Debug, Default)]
pub(crate) struct PersonalEvents(VecDeque<PersonalEvent>);

#[derive(Debug, Clone, Copy)]
struct PersonalEvent {
    sequence: u64,
    /// The hash of a report's `worker_id`, or `None` for a task.
    author: Option<u64>,
    /// The first sequence of its run.
    run_start: u64,
    /// The hash of the id of the event before its run.
    id_before_run: Option<u32>,
}

/// Returns the worker that an event reports for, if the event has the form of a report.
pub(crate) fn report_author(event: &SessionEvent) -> Option<Cow<'_, str>> {
    match event.kind().rsplit_once('.')?.1 {
        "accepted" | "started" | "progress" | "output" | "blocked" | "completed" | "failed" => worker_name(event),
        _ => None,
    }
}

impl PersonalEvents {
    fn get(&self, sequence: u64) -> Option<&PersonalEvent> {
        self.0.get(self.0.binary_search_by_key(&sequence, |event| event.sequence).ok()?)
    }

    pub(crate) fn is_report(&self, sequence: u64) -> bool {
        self.get(sequence).is_some_and(|event| event.author.is_some())
    }

    /// Returns whether all events from `from` up to the log's `oldest` event were personal.
    pub(crate) fn covers_gap(&self, from: u64, oldest: u64) -> bool {
        self.get(oldest - 1).is_some_and(|event| event.run_start <= from)
    }

    /// Drops the notes about evicted events, except the newest, which describes the gap before the log's `first`.
    pub(super) fn forget_before(&mut self, first: u64) {
        while self.0.pop_front_if(|event| event.sequence + 1 < first).is_some() {}
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to_fit();
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<PersonalEvent>()
    }
}

impl SessionTable {
    /// Notes that the next event of a session's log is a report by `author`, or else the task of a shared queue.
    pub(crate) fn note_next_event_as_personal(&mut self, of: SessionRef, author: Option<&str>) {
        let Some(session) = self.sessions.get_mut(of) else { return };
        let Some(notes) = &mut session.personal_events else { return };

        let sequence = session.log.next();
        let (run_start, id_before_run) = match notes.0.back() {
            Some(last) if last.sequence + 1 == sequence => (last.run_start, last.id_before_run),
            _ => (sequence, session.log.newest_id_hash()),
        };
        let author = author.map(|name| self.hasher.hash_one(name));
        notes.0.push_back(PersonalEvent { sequence, author, run_start, id_before_run });
    }

    /// Returns whether a logged report is a stream's own. Returns `None` for other events, and for a stream that gets
    /// all reports.
    pub(crate) fn is_own_report(&self, of: SessionRef, stream: StreamAddress, sequence: u64) -> Option<bool> {
        let session = self.get(of)?;
        let author = session.personal_events.as_ref()?.get(sequence)?.author?;
        Some(author == self.hasher.hash_one(session.streams.name_if_own_reports_only(stream)?))
    }

    /// Returns the sequence of the event with this id, if a run follows it. The event itself may have been evicted.
    pub(crate) fn sequence_before_run(&self, of: SessionRef, id: &str) -> Option<u64> {
        let hash = Some(self.hasher.hash_one(id) as u32);
        let notes = self.get(of)?.personal_events.as_ref()?;
        notes.0.iter().find(|event| event.id_before_run == hash).map(|event| event.run_start - 1)
    }

    /// Queues a report for the live streams that get all reports, and for its author's.
    pub(crate) fn queue_live_report(&mut self, to: SessionRef, report: &SessionEvent, stamp: &DeliveryStamp<'_>) {
        // The report needs a message of its own. Taking an empty text would drop a request for a confirmation.
        if self.get(to).is_some_and(|session| session.streams.has_queued_text()) {
            self.move_queued_sse_text_to_mail(to);
        }

        let Some(session) = self.sessions.get(to) else { return };
        let version = session.version;
        let author = worker_name(report).and_then(|name| session.streams.live_stream_if_own_reports_only(&name));
        self.queue_live_event(to, report, true, stamp, None);
        self.queue_live_mail(to, true);

        if let Some((core, conn)) = author {
            let mut text = Vec::new();
            write_event(&mut text, report, stamp.place.map(|(_, cursor)| cursor), stamp, None, version);
            self.outgoing.push_back((core, MailForClients::OwnReport { conn, text }.into()));
        }
    }
}
