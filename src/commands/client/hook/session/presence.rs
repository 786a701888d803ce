//! Reports whether the user has reacted to a question at the desk, so that `notify` rings only if not.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{LockedSession, OpenQuestion, QuestionStage};
use crate::commands::client::hook::mapping::DraftEvent;
use crate::ops::config::CodingAgent;

pub(super) const PRESENCE: &str = "x.aep-relay.attention.presence";

/// What is known about the user's input since a question was asked.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct DeskPresence {
    /// Later input is a reaction.
    pub(super) since: SystemTime,
    pub(super) is_at_desk: bool,
}

impl OpenQuestion {
    /// Returns the presence of the user, if consumers show the question as waiting.
    fn watched_presence(&self) -> Option<DeskPresence> {
        self.presence.filter(|_| self.is_unanswered() && self.stage != QuestionStage::Queued)
    }
}

impl LockedSession<'_> {
    /// Returns whether input in the terminal could change what [`Self::report_presence`] reports.
    pub(crate) fn watches_presence(&self) -> bool {
        self.questions().iter().any(|open| open.watched_presence().is_some())
    }

    /// Adds an event for each question to which the user has reacted. Adds another if the user has left again for
    /// `away_after`, but only if the question is certainly open: agents do not report an answer in their terminal.
    pub(crate) fn report_presence(&mut self, last_input: SystemTime, away_after: Duration) {
        let is_away = last_input.elapsed().is_ok_and(|idle| idle >= away_after);
        // Claude Code can take an answer in its terminal while the hook still waits.
        let sees_answers = self.files.agent != CodingAgent::ClaudeCode;
        let changes = self.questions().iter().filter_map(|open| {
            let presence = open.watched_presence()?;
            let is_certainly_open = open.is_shared || (sees_answers && open.stage == QuestionStage::Published);
            let has_changed =
                if presence.is_at_desk { is_away && is_certainly_open } else { last_input > presence.since };
            has_changed.then(|| (open.id.clone(), DeskPresence { since: last_input, is_at_desk: !presence.is_at_desk }))
        });
        for (id, presence) in changes.collect::<Vec<_>>() {
            self.set_presence(&id, presence);
        }
    }

    /// Adds the event that says that the user has reacted to a question, unless it has been added.
    pub(super) fn report_reaction(&mut self, id: &str) {
        let absence = self.question(id).and_then(OpenQuestion::watched_presence).filter(|known| !known.is_at_desk);
        if let Some(absence) = absence {
            self.set_presence(id, DeskPresence { is_at_desk: true, ..absence });
        }
    }

    fn set_presence(&mut self, id: &str, presence: DeskPresence) {
        let Some(open) = self.question_mut(id) else { return };
        open.presence = Some(presence);
        let event = open.event_about(PRESENCE, format!(r#"{{"at_desk":{}}}"#, presence.is_at_desk));
        // A relay removes the payload of an unknown type for consumers below the event's level.
        let capture = if event.capture == "none" { "none" } else { "metadata" };
        self.emit(&DraftEvent { capture: capture.to_owned(), ..event });
    }
}
