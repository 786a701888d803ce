//! The cluster thread's part in open questions (`relay/questions/`).
//!
//! The owners see only the records of the refill and later ones. This thread builds their tables from the records before
//! those. It also tells them which principal asked, and which claims can carry an answer.

use std::collections::HashMap;

use super::ClusterNode;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{ClusterNote, RecordTopic};
use crate::engine::service::CoreId;
use crate::relay::Shared;
use crate::relay::event::Event;
use crate::relay::mail::cluster::{FeedItem, StreamRead};
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::page::{Page, PageRequest};
use crate::relay::mail::progress::ReplayPhase;
use crate::relay::mail::{OwnedBatch, history};
use crate::relay::questions::QuestionTable;
use crate::relay::questions::rules::{REQUEST, RESPONSE};

/// What this relay has learned about questions from the stream, and not yet passed to the owners.
#[derive(Default)]
pub(super) struct StreamQuestions {
    /// Each owner's table, while old records are indexed.
    tables: Vec<QuestionTable>,
    /// The key of the principal that asks a relay's next question on a topic.
    askers: HashMap<(u64, Option<RecordTopic>), u64>,
}

impl StreamQuestions {
    /// Begins empty tables, which will replace those of the owners.
    pub(super) fn restart(&mut self, shared: &Shared) {
        self.tables = shared.owners.every_core().map(|_| shared.new_question_table()).collect();
    }

    pub(super) fn on_note(&mut self, from: u64, stored: &StoredRecord, note: &ClusterNote) {
        if let ClusterNote::Announced { asker: Some(asker), .. } = note {
            self.askers.insert((from, stored.topic), *asker);
        }
    }

    /// Returns whether a note has named the principal of a question that is still to come.
    pub(super) fn expects_question(&self) -> bool {
        !self.askers.is_empty()
    }

    /// Returns the key of the principal that asked, if the event is a question and a note has named one. Otherwise 0.
    pub(super) fn take_asker(&mut self, from: u64, stored: &StoredRecord, event: &Event<'_>) -> u64 {
        if !self.expects_question() || event.kind() != REQUEST {
            return 0;
        }
        self.askers.remove(&(from, stored.topic)).unwrap_or(0)
    }

    /// Applies an event that is too old for the owners.
    pub(super) fn index(&mut self, shared: &Shared, event: &Event<'_>, arrival: u64, asker: u64) {
        if let Some(session) = event.session()
            && let Some(table) = self.tables.get_mut(usize::from(shared.owners.owner_of(session).0))
            && table.concerns(session, event)
        {
            table.apply(event, arrival, asker);
        }
    }
}

/// Returns the index of each question in a batch, with the note that names its principal. Without scoped tokens there
/// is only one principal, and so no note.
pub(super) fn asker_notes(shared: &Shared, owned: &OwnedBatch) -> Vec<(usize, ClusterNote)> {
    if !shared.principals().is_enabled() {
        return Vec::new();
    }
    let questions = owned.batch.events().enumerate().filter(|(_, event)| event.kind() == REQUEST);
    // The key 0 is left to the questions that have no note.
    let key_at = |index| owned.publisher(index).map_or(0, |publisher| publisher.key()).max(1);
    questions.map(|(index, _)| (index, ClusterNote::Announced { after: 0, asker: Some(key_at(index)) })).collect()
}

impl ClusterNode {
    /// Sends the owners the tables that indexing has built, if any.
    pub(super) fn hand_over_questions(&mut self) {
        for (owner, table) in (0..).map(CoreId).zip(self.view.questions.tables.drain(..)) {
            self.cores.push(owner, FeedItem::Questions(Box::new(table)));
        }
    }

    /// Completes an owner's page of questions with whether each can be answered, and sends it back.
    pub(super) fn add_routes(&self, owner: CoreId, read: StreamRead) {
        let PageRequest { requester, mut progress, memory, .. } = read.request;
        if let ReplayPhase::History(query) = &mut progress.phase {
            history::add_routes(query, |session| self.view.claims.refusal(session, RESPONSE));
        }
        self.context.post(owner, RelayNotice::ArchivePage(read.reader, Page::new(requester, Some(progress), memory)));
    }
}
