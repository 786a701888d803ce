//! The form in which a snapshot stores the open questions, whose events the buffers may have evicted.

use serde::{Deserialize, Serialize};

use super::QuestionTable;
use super::closing_rules::{Question, QuestionStage, prompt_prefix};
use super::unclaimed_sessions::SessionClaim;
use crate::relay::event::{Batch, Parser};
use crate::store::history::QuestionLoss;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedQuestions {
    open: Vec<SavedQuestion>,
    /// The fields of a [`QuestionLoss`].
    lost_arrival: u64,
    lost_until_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedQuestion {
    pub(super) arrival: u64,
    /// The JSON text of the request and of its updates.
    events: Vec<String>,
    stage: QuestionStage,
    publisher: u64,
    pub(super) client: Option<String>,
    deadline_ms: Option<u64>,
    is_truncated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    aged_out_ms: Option<u64>,
}

impl SavedQuestions {
    pub(super) fn into_open(self) -> Vec<SavedQuestion> {
        self.open
    }

    /// Adds the questions of another owner.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.open.extend_from_slice(&other.open);
        self.lost_arrival = self.lost_arrival.max(other.lost_arrival);
        self.lost_until_ms = self.lost_until_ms.max(other.lost_until_ms);
    }

    /// Replaces the questions of all owners. `owner_of` returns the index of a session's table.
    pub(crate) fn restore(
        &self,
        tables: &mut [&mut QuestionTable],
        parser: &mut Parser,
        owner_of: impl Fn(&str) -> usize,
    ) {
        for table in tables.iter_mut() {
            table.clear();
            table.add_loss_for_unknown_sessions(QuestionLoss {
                arrival: self.lost_arrival,
                until_ms: self.lost_until_ms,
            });
        }
        for saved in &self.open {
            let Some(question) = saved.parse(parser) else { continue };
            let session = question.request_event().session().unwrap_or_default().to_owned();
            let Some(table) = tables.get_mut(owner_of(&session)) else { continue };
            table.insert_question_within_quota(table.next_unused_arrival(saved.arrival), question);
            if let Some(client) = &saved.client {
                table.set_claim(&session, SessionClaim::lapsed(client));
            }
        }
    }
}

impl SavedQuestion {
    pub(super) fn parse(&self, parser: &mut Parser) -> Option<Question> {
        let mut events = Batch::default();
        for text in &self.events {
            events.push(parser.parse(text.as_bytes()).ok().filter(|event| event.position().is_some())?);
        }
        let request = events.events().next()?;
        let prompt_start = if events.len() > 1 { prompt_prefix(&request) } else { Box::default() };
        let Self { stage, publisher, deadline_ms, is_truncated, aged_out_ms, .. } = *self;
        // A clone has no spare capacity.
        let events = events.clone();
        Some(Question {
            events,
            stage,
            deadline_ms,
            prompt_start,
            is_truncated,
            aged_out_ms,
            ..Question::from_request(&request, publisher)
        })
    }
}

impl QuestionTable {
    pub(crate) fn save(&self) -> SavedQuestions {
        let open = self.entries.questions_by_arrival().iter().map(|(arrival, question)| {
            let Question { stage, publisher, deadline_ms, is_truncated, aged_out_ms, .. } = *question;
            let session = question.request_event().session().unwrap_or_default();
            let client = self.entries.last_claimant(session).map(|client| client.to_string());
            let events = question.events.events().map(|event| event.raw_text().to_owned()).collect();
            SavedQuestion {
                arrival: *arrival,
                events,
                stage,
                publisher,
                client,
                deadline_ms,
                is_truncated,
                aged_out_ms,
            }
        });
        // The sessions' names are left out, so that none outlasts an erasure in a file.
        let loss = self.losses.loss_visible_to_grants(None);
        SavedQuestions { open: open.collect(), lost_arrival: loss.arrival, lost_until_ms: loss.until_ms }
    }
}
