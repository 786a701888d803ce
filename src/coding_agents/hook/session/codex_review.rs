//! The run of Codex's `/review`.
//!
//! A review runs in a separate thread, within a turn of the main agent. Its hooks look like the main agent's, but it
//! has no `Stop`, and its `Interrupt` names the outer turn.

use serde::{Deserialize, Serialize};

use super::LockedSession;
use crate::coding_agents::hook::codex_transcript;
use crate::coding_agents::hook::content_filter::ContentFilter;
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput, finish_json, slash_command_event};
use crate::wire::json::ObjectWriter;

/// The review that is the main agent's latest run.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CodexReview {
    pub(super) run: String,
    pub(super) outer_turn: String,
}

impl LockedSession<'_> {
    /// Remembers the review that a hook begins, if it begins one, and returns its `run.started`.
    pub(crate) fn begin_review(&mut self, input: &HookInput<'_>, filter: ContentFilter<'_>) -> Option<DraftEvent> {
        if input.name != "UserPromptSubmit" || !input.subagent_id().is_empty() {
            return None;
        }

        let outer_turn = codex_transcript::outer_turn_of_review(input)?;
        self.state.review = Some(CodexReview { run: input.turn_id()?, outer_turn });
        Some(slash_command_event("/review", &input.text_member("prompt").unwrap_or_default(), filter))
    }

    pub(super) fn is_hook_of_review(&self, input: &HookInput<'_>) -> bool {
        self.state.review.as_ref().is_some_and(|review| Some(&review.run) == input.turn_id().as_ref())
    }

    /// Ends a review whose transcript shows that it is complete. With `has_summary`, the event has its verdict.
    pub(crate) fn end_finished_review(&mut self, filter: ContentFilter<'_>, has_summary: bool) {
        let Some((review, run)) = self.state.review.as_ref().zip(self.state.run.as_ref()) else { return };
        let Some(path) = run.transcript.as_ref().filter(|_| run.id == review.run) else { return };
        let Some(verdict) = codex_transcript::read_review_verdict(path, &run.id) else { return };

        let mut data = ObjectWriter::default();
        if has_summary && !verdict.is_empty() {
            data.optional("summary", filter.filter_text(&verdict).as_deref());
        }

        if let Some(run) = self.state.run.take() {
            self.end_run(run, "run.finished", finish_json(data), filter.level.as_str());
        }
    }
}
