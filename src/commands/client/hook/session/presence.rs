//! Reports whether the user has reacted to a question at the desk, so that `notify` rings only if not.
//!
//! Input is no proof of an answer: it can be a key for another question, a focus report, or the terminal's reply to a
//! query, which Gemini CLI sends every minute. So input only puts the notification off until the user has left again.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{LockedSession, OpenQuestion, QuestionStage};
use crate::commands::client::hook::mapping::DraftEvent;
use crate::commands::client::hook::presence::DeskState;
use crate::commands::client::hook::process::SessionProcesses;
use crate::ops::config::CodingAgent;

pub(super) const PRESENCE: &str = "x.aep-relay.attention.presence";

/// What is known about the user since a question was asked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DeskPresence {
    pub(super) asked: DeskState,
    pub(super) stage: PresenceStage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PresenceStage {
    NoReaction,
    AtDesk,
    /// The user has left without an answer. `notify` reports a question once, so later input does not matter.
    Left,
}

impl OpenQuestion {
    pub(super) fn has_had_reaction(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.stage != PresenceStage::NoReaction)
    }

    /// Returns the state of the desk when the question was asked, if it is shown as waiting and is at this `stage`.
    fn desk_if(&self, stage: PresenceStage) -> Option<&DeskState> {
        let is_shown = self.is_unanswered() && self.stage != QuestionStage::Queued;
        self.presence.as_ref().filter(|presence| is_shown && presence.stage == stage).map(|presence| &presence.asked)
    }
}

impl LockedSession<'_> {
    /// Returns whether [`Self::report_presence`] may have something to report.
    pub(crate) fn watches_presence(&self) -> bool {
        let stages = [PresenceStage::NoReaction, PresenceStage::AtDesk];
        self.questions().iter().any(|open| stages.into_iter().any(|stage| open.desk_if(stage).is_some()))
    }

    /// Adds an event for each question to which the user has reacted, and another once the user has left it
    /// unanswered for `away_after`.
    pub(crate) fn report_presence(&mut self, last_input: SystemTime, away_after: Duration) {
        if last_input.elapsed().is_ok_and(|idle| idle >= away_after) {
            for id in self.questions_without_answer() {
                self.set_presence(&id, PresenceStage::Left);
            }
        }
        let has_reaction = |open: &&OpenQuestion| {
            open.desk_if(PresenceStage::NoReaction).is_some_and(|asked| last_input > asked.last_input)
        };
        for id in self.questions().iter().filter(has_reaction).map(|open| open.id.clone()).collect::<Vec<_>>() {
            self.set_presence(&id, PresenceStage::AtDesk);
        }
    }

    /// Returns the ids of the questions that have had a reaction, but no sign of an answer. Agents do not report an
    /// approval in their terminal until the command has ended, so each new child process counts as one.
    fn questions_without_answer(&self) -> Vec<String> {
        let mut children = None;
        let mut unanswered = Vec::new();
        for open in self.questions() {
            let Some(asked) = open.desk_if(PresenceStage::AtDesk) else { continue };
            // Claude Code can take an answer in its terminal while the hook still waits.
            let blocks_agent = open.stage == QuestionStage::Published && self.files.agent != CodingAgent::ClaudeCode;
            if !open.is_shared && !blocks_agent {
                let read = || self.processes().map(SessionProcesses::children).unwrap_or_default();
                let children = children.get_or_insert_with(read);
                if let Some(index) = children.iter().position(|child| !asked.children.contains(child)) {
                    children.remove(index);
                    continue;
                }
            }
            unanswered.push(open.id.clone());
        }
        unanswered
    }

    /// Adds the event that says that the user has reacted to a question, unless it has been added.
    pub(super) fn report_reaction(&mut self, id: &str) {
        if self.question(id).is_some_and(|open| open.desk_if(PresenceStage::NoReaction).is_some()) {
            self.set_presence(id, PresenceStage::AtDesk);
        }
    }

    fn set_presence(&mut self, id: &str, stage: PresenceStage) {
        let Some(open) = self.question_mut(id) else { return };
        open.presence.iter_mut().for_each(|presence| presence.stage = stage);
        let event = open.event_about(PRESENCE, format!(r#"{{"at_desk":{}}}"#, stage == PresenceStage::AtDesk));
        // A relay removes the payload of an unknown type for consumers below the event's level.
        let capture = if event.capture == "none" { "none" } else { "metadata" };
        self.emit(&DraftEvent { capture: capture.to_owned(), ..event });
    }
}
