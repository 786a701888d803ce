//! Reports whether the user has reacted to a question at the desk, so that `notify` rings only if not.
//!
//! Input is no proof of an answer: it can be a key for another question, a focus report, or the terminal's reply to a
//! query, which Gemini CLI sends every minute. So input only puts the notification off until the user has left again.
//!
//! The first input after a question publishes `x.aep-relay.attention.presence` with `{"at_desk":true}`. After
//! `--away-after` without input, `{"at_desk":false}` follows, unless the question has closed or the agent started a
//! command after the input.

use std::mem;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use simd_json::json;
use simd_json::prelude::Writable;

use super::{LockedSession, OpenQuestion, QuestionStage};
use crate::cli::CodingAgent;
use crate::client::event_attributes::PRESENCE;
use crate::coding_agents::hook::agent_differences::asks_while_hook_waits;
use crate::coding_agents::hook::event_mapping::DraftEvent;
use crate::coding_agents::hook::process::SessionProcesses;
use crate::coding_agents::hook::user_presence::PresenceSnapshot;

/// What is known about the user since a question was asked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UserPresence {
    pub(super) asked: PresenceSnapshot,
    pub(super) stage: PresenceStage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum PresenceStage {
    NoReaction,
    AtDesk,
    /// The agent has started the process with this id after the reaction, so the user has probably approved it.
    Approved(u32),
    /// The user has left without an answer. `notify` reports a question once, so later input does not matter.
    Left,
}

impl OpenQuestion {
    pub(super) fn has_user_reacted(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.stage != PresenceStage::NoReaction)
    }

    /// Returns whether consumers show the question as waiting.
    fn is_shown_as_waiting(&self) -> bool {
        self.is_unanswered() && self.stage != QuestionStage::Queued
    }

    /// Returns the state of the desk when the question was asked, if it is shown as waiting and is at this `stage`.
    fn presence_snapshot_at_stage(&self, stage: PresenceStage) -> Option<&PresenceSnapshot> {
        self.presence
            .as_ref()
            .filter(|presence| self.is_shown_as_waiting() && presence.stage == stage)
            .map(|presence| &presence.asked)
    }
}

impl LockedSession<'_> {
    /// Returns whether [`Self::report_presence`] may have something to report.
    pub(crate) fn may_have_presence_to_report(&self) -> bool {
        let mut shown = self.questions().iter().filter(|open| open.is_shown_as_waiting());
        shown.any(|open| open.presence.as_ref().is_some_and(|presence| presence.stage != PresenceStage::Left))
    }

    /// Adds an event for each question to which the user has reacted, and another once the user has left it
    /// unanswered for `away_after`. `children` keeps the agent's child processes from one call to the next.
    pub(crate) fn report_presence(&mut self, last_input: SystemTime, away_after: Duration, children: &mut Vec<u32>) {
        let reacted =
            self.question_ids_at_presence_stage(PresenceStage::NoReaction, |asked| last_input > asked.last_input);
        reacted.iter().for_each(|id| self.set_presence(id, PresenceStage::AtDesk));
        self.infer_approvals_from_child_processes(children);
        let is_away = last_input.elapsed().is_ok_and(|idle| idle >= away_after);
        let left = self.question_ids_at_presence_stage(PresenceStage::AtDesk, |_| is_away);
        left.iter().for_each(|id| self.set_presence(id, PresenceStage::Left));
    }

    /// Returns the ids of the waiting questions that are at this `stage` and meet a `condition`.
    fn question_ids_at_presence_stage(
        &self,
        stage: PresenceStage,
        condition: impl Fn(&PresenceSnapshot) -> bool,
    ) -> Vec<String> {
        let found =
            self.questions().iter().filter(|open| open.presence_snapshot_at_stage(stage).is_some_and(&condition));
        found.map(|open| open.id.clone()).collect()
    }

    /// Takes each child process that the agent starts after a reaction for the approval of one question. Agents do not
    /// report an approval in their terminal until the command has ended, and Codex may not even then.
    fn infer_approvals_from_child_processes(&mut self, children: &mut Vec<u32>) {
        let agent = self.files.agent;
        let is_certainly_open = |open: &OpenQuestion| {
            open.is_shared
                || open.is_async()
                || (!asks_while_hook_waits(agent, &open.subagent) && open.stage == QuestionStage::Published)
        };
        let is_uncertain = |open: &OpenQuestion| open.is_shown_as_waiting() && !is_certainly_open(open);
        if !self.questions().iter().any(is_uncertain) {
            return;
        }

        // A child that is seen only once may be any hook. A command that short is closed by its own hook.
        let earlier =
            mem::replace(children, self.monitored_processes().map(SessionProcesses::children).unwrap_or_default());
        let mut lasting: Vec<u32> = earlier.iter().copied().filter(|child| children.contains(child)).collect();

        let uncertain = self.state.questions.iter_mut().filter(|open| is_uncertain(open));
        let presences: Vec<_> = uncertain.filter_map(|open| open.presence.as_mut()).collect();
        lasting.retain(|child| presences.iter().all(|presence| presence.stage != PresenceStage::Approved(*child)));

        for presence in presences {
            let new = lasting.iter().position(|child| !presence.asked.children.contains(child));
            match (presence.stage, new) {
                // These children were running before the last check that found no input.
                (PresenceStage::NoReaction, Some(_)) => presence.asked.children.clone_from(&earlier),
                (PresenceStage::AtDesk, Some(index)) => presence.stage = PresenceStage::Approved(lasting.remove(index)),
                // The process may be this question's command, so it must not silence a later one.
                (PresenceStage::Left, Some(index)) => {
                    lasting.remove(index);
                    continue;
                }
                // Other agents close the question when its command ends, so that process was something else.
                (PresenceStage::Approved(child), _)
                    if agent != CodingAgent::Codex && !earlier.contains(&child) && !children.contains(&child) =>
                {
                    presence.stage = PresenceStage::AtDesk;
                }
                _ => continue,
            }
            self.is_changed = true;
        }
    }

    /// Adds the event that says that the user has reacted to a question, unless it has been added.
    pub(super) fn report_user_reaction(&mut self, id: &str) {
        if self.question(id).is_some_and(|open| open.presence_snapshot_at_stage(PresenceStage::NoReaction).is_some()) {
            self.set_presence(id, PresenceStage::AtDesk);
        }
    }

    fn set_presence(&mut self, id: &str, stage: PresenceStage) {
        let Some(open) = self.question_mut(id) else { return };
        open.presence.iter_mut().for_each(|presence| presence.stage = stage);
        let event =
            open.draft_event_about_question(PRESENCE, json!({"at_desk": stage == PresenceStage::AtDesk}).encode());
        // A relay removes the payload of an unknown type for consumers below the event's level.
        let capture = if event.capture == "none" { "none" } else { "metadata" };
        self.emit_event(&DraftEvent { capture: capture.to_owned(), ..event });
    }
}
