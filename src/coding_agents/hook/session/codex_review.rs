//! The run of Codex's `/review`.
//!
//! A review runs in a separate thread, within a turn of the main agent. Its hooks look like the main agent's, but it
//! has no `Stop`, and its `Interrupt` names the outer turn.
//!
//! The run starts with the `prompt` `/review INSTRUCTIONS`, and its `run.finished` has the verdict as `summary`.

use serde::{Deserialize, Serialize};

use super::LockedSession;
use crate::coding_agents::hook::content_filter::ContentPolicy;
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput, finish_json, slash_command_event};
use crate::coding_agents::hook::{codex_hook_settings, codex_transcript};
use crate::wire::json::ObjectWriter;

/// The review that is the main agent's latest run.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CodexReview {
    pub(super) run: String,
    pub(super) outer_turn: String,
    /// The [`settings_digest`] at its start.
    settings: Option<String>,
}

fn settings_digest(policy: &ContentPolicy) -> String {
    policy.digest() + &codex_hook_settings::digest()
}

impl LockedSession<'_> {
    /// Remembers the review that a hook begins, if it begins one, and returns its `run.started`.
    pub(crate) fn begin_review(&mut self, input: &HookInput<'_>, policy: &ContentPolicy) -> Option<DraftEvent> {
        if input.name != "UserPromptSubmit" || !input.subagent_id().is_empty() {
            return None;
        }

        let outer_turn = codex_transcript::outer_turn_of_review(input)?;
        self.state.review =
            Some(CodexReview { run: input.turn_id()?, outer_turn, settings: Some(settings_digest(policy)) });
        Some(slash_command_event("/review", &input.text_member("prompt").unwrap_or_default(), policy.event_filter()))
    }

    pub(super) fn is_hook_of_review(&self, input: &HookInput<'_>) -> bool {
        self.state.review.as_ref().is_some_and(|review| Some(&review.run) == input.turn_id().as_ref())
    }

    /// Ends a review whose transcript shows that it is complete. The event has its verdict, unless the session
    /// `is_resumed` or the settings have changed.
    pub(crate) fn end_finished_review(&mut self, policy: &ContentPolicy, is_resumed: bool) {
        let Some((review, run)) = self.state.review.as_ref().zip(self.state.run.as_ref()) else { return };
        let Some(path) = run.transcript.as_ref().filter(|_| run.id == review.run) else { return };
        let Some(verdict) = codex_transcript::read_review_verdict(path, &run.id) else { return };

        let filter = policy.event_filter();
        let mut data = ObjectWriter::default();
        if !is_resumed && review.settings == Some(settings_digest(policy)) && !verdict.is_empty() {
            data.optional("summary", filter.filter_text(&verdict).as_deref());
        }

        if let Some(run) = self.state.run.take() {
            self.end_run(run, "run.finished", finish_json(data), filter.level.as_str());
        }
    }
}
