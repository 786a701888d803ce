//! The cluster thread's part in open questions (`relay/questions/`).
//!
//! The owners see only the records of the refill and later ones. This thread builds their tables from the records
//! before those. It also tells them which principal asked, and which claims can carry an answer.
//!
//! A relay that starts on a full stream and copies no index says `incomplete` for up to `AEP_CLUSTER_AGE`, or at most a
//! week. So do the relays that copy from it meanwhile. If a full stream is purged by hand while relays run, its
//! questions stay listed, because the relays take the purge for the size limit.

use std::collections::HashMap;

use super::ClusterNode;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::{ClusterNote, QuestionOrigin, RecordTopic};
use crate::engine::service::CoreId;
use crate::relay::Shared;
use crate::relay::event::Event;
use crate::relay::mail::cluster::{FeedItem, StreamPageRequest};
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::read_progress::ReplayPhase;
use crate::relay::mail::replay_page::{Page, PageRequest};
use crate::relay::mail::{OwnerBatch, history};
use crate::relay::questions::closing_rules::{REQUEST, RESPONSE};
use crate::relay::questions::unclaimed_sessions::SessionClaim;
use crate::relay::questions::{QuestionTable, StoreRemoval};

/// What this relay has learned about questions from the stream, and not yet passed to the owners.
#[derive(Default)]
pub(super) struct StreamQuestions {
    /// Each owner's table, while old records are indexed.
    tables: Vec<QuestionTable>,
    /// Who asks a relay's next question on a topic.
    askers: HashMap<(u64, Option<RecordTopic>), QuestionOrigin>,
}

impl StreamQuestions {
    /// Begins empty tables, which will replace those of the owners.
    pub(super) fn reset_question_tables(&mut self, shared: &Shared) {
        self.tables = shared.owners.all_cores().map(|_| shared.new_question_table()).collect();
    }

    /// Marks the new tables as incomplete if the size limit has removed records, which may have held open questions.
    pub(super) fn record_unread_removal(&mut self, removal: StoreRemoval) {
        self.tables.iter_mut().for_each(|table| table.record_unread_removal(removal));
    }

    pub(super) fn track_asker_from_note(&mut self, from: u64, stored: &StoredRecord, note: &ClusterNote) {
        match note {
            ClusterNote::Announced { asker: Some(asker), .. } => {
                _ = self.askers.insert((from, stored.topic), asker.clone())
            }
            ClusterNote::Gone { instance } => self.askers.retain(|(relay, _), _| relay != instance),
            _ => {}
        }
    }

    pub(super) fn erase_session(&mut self, session: &str) {
        self.tables.iter_mut().for_each(|table| _ = table.erase_session(session));
    }

    /// Returns whether a note has named the asker of a question that is still to come.
    pub(super) fn has_announced_question_pending(&self) -> bool {
        !self.askers.is_empty()
    }

    /// Returns who asked, if the event is a question and a note has said so.
    pub(super) fn take_question_origin(
        &mut self,
        from: u64,
        stored: &StoredRecord,
        event: &Event<'_>,
    ) -> Option<QuestionOrigin> {
        if !self.has_announced_question_pending() || event.kind() != REQUEST {
            return None;
        }
        self.askers.remove(&(from, stored.topic))
    }

    /// Applies an event that is too old for the owners.
    pub(super) fn index_event(
        &mut self,
        shared: &Shared,
        from: u64,
        stored: &StoredRecord,
        event: &Event<'_>,
        arrival: u64,
    ) {
        let asker = self.take_question_origin(from, stored, event).unwrap_or_default();
        if let Some(session) = event.session()
            && let Some(table) = self.tables.get_mut(usize::from(shared.owners.owner_of(session).0))
            && table.may_be_affected_by(session, event)
        {
            table.set_time(stored.time_ms);
            table.apply_event(event, arrival, asker.principal);
            if let Some(client) = &asker.client {
                table.set_claim(session, SessionClaim::lapsed(client));
            }
        }
    }
}

/// Returns the index of each question in a batch, with the key of its principal.
pub(super) fn find_questions(owned: &OwnerBatch) -> Vec<(usize, u64)> {
    let questions = owned.batch.events().enumerate().filter(|(_, event)| event.kind() == REQUEST);
    questions.map(|(index, _)| (index, owned.question_principal_key(index).max(1))).collect()
}

impl ClusterNode {
    /// Writes the note that must precede a question.
    pub(super) fn announce_question_principal(&mut self, session: &str, principal: u64) {
        let client = self.own_claims.claiming_client(session).or(self.view.claims.claiming_client(session));
        let asker = QuestionOrigin { principal, client: client.map(|client| client.key().to_owned()) };
        self.writer.queue_note(
            RecordTopic::for_session(session),
            &ClusterNote::Announced { after: 0, asker: Some(asker) },
            None,
        );
    }

    /// Sends the owners the tables that indexing has built, if any.
    pub(super) fn send_question_tables(&mut self) {
        for (owner, table) in (0..).map(CoreId).zip(self.view.questions.tables.drain(..)) {
            self.cores.queue_for_core(owner, FeedItem::Questions(Box::new(table)));
        }
    }

    /// Completes an owner's page of questions with whether each can be answered, and sends it back.
    pub(super) fn add_question_routes(&self, owner: CoreId, read: StreamPageRequest) {
        let PageRequest { requester, mut progress, memory, .. } = read.request;
        if let ReplayPhase::History(query) = &mut progress.phase {
            history::mark_questions_answerable_or_not(query, |session| {
                self.view.claims.command_routing_error(session, RESPONSE)
            });
        }
        self.context.send_notice_to_core(
            owner,
            RelayNotice::ArchivePage(read.consumer_core, Page::new(requester, Some(progress), memory)),
        );
    }
}
