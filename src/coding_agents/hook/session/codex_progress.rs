//! Publishes what only Codex's transcript shows: the turns of a `/goal`, commentary, and the run of a `/review`.
//!
//! The hooks and the monitor share one cursor under the session's lock, so each record is published once. The cursor
//! begins at the transcript's end, and again whenever a session is resumed or its flags change. What was said before
//! that stays private.
//!
//! Setting, editing or resuming a goal gives `run.started` with the `prompt` `/goal OBJECTIVE`. A goal that stays
//! private appears as `/goal (set earlier)`, as does one that the model created and the user resumes. A goal's further
//! turns start with `"trigger":"agent"`. So does the run after a `Stop` that the user's own hook refuses, which can be
//! cancelled from its next tool call on. A prompt that such a hook blocks gives `run.finished`. Commentary becomes
//! `progress.status` with the `phase` `commentary` and a `message`, only at `redacted` and `full`. All text is masked
//! like a prompt. If the user edits the flags by hand, a failure's message follows them from the first prompt that has
//! them.
//!
//! A turn is skipped if the next one begins before its start was read. After more unread transcript than one read
//! takes, a turn can lack its `run.started` or its text, and a run can end as `run.cancelled`. So does a failed run
//! whose failure Codex records only after the next prompt. An unpublished goal from before or during such a gap appears
//! as `/goal (set earlier)`.
//!
//! `/init` and `/plan` are ordinary prompts, and `/side` begins another session. `/compact`, `/recap` and `!COMMAND`
//! are not runs.

use std::fs;

use serde::{Deserialize, Serialize};

use super::{LockedSession, OpenRun};
use crate::coding_agents::hook::codex_activity::{
    AgentMessage, CodexActivity, CodexGoal, CompletedItem, ReportedError, read_activity, read_latest_activity,
};
use crate::coding_agents::hook::codex_hook_settings::CodexHookSettings;
use crate::coding_agents::hook::codex_transcript::codex_transcript_path;
use crate::coding_agents::hook::content_filter::{ContentFilter, ContentPolicy};
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput, finish_json, slash_command_event};
use crate::coding_agents::hook::{codex_hook_settings, codex_transcript};
use crate::wire::json::ObjectWriter;

/// Stands for a goal whose text is older than the cursor.
const EARLIER_GOAL: &str = "(set earlier)";

/// How far the main agent's transcript has been read, and what waits for a later record.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct TranscriptCursor {
    path: String,
    offset: u64,
    /// The [`ContentPolicy::digest`] of the hook that created the cursor.
    flags: String,
    /// The latest settings under which the hooks are known to run. Without them, only a hook may publish text.
    codex_settings: Option<CodexHookSettings>,
    /// The creation time of the latest goal whose text may be published.
    known_goal: Option<u64>,
    /// The `run.started` for a goal whose turn has not begun.
    goal_start: Option<DraftEvent>,
    /// The latest turn that a goal has begun.
    goal_turn: Option<String>,
    /// The latest turn whose run a hook has ended. Another `Stop` hook can make that turn continue.
    stopped_turn: Option<String>,
    /// The event for a message without a phase, which is commentary if a tool call follows.
    unconfirmed: Option<DraftEvent>,
}

impl TranscriptCursor {
    fn apply_goal(&mut self, goal: &CodexGoal, filter: ContentFilter<'_>) {
        if goal.is_new() {
            self.known_goal = Some(goal.created_at);
        }

        let objective = if self.known_goal == Some(goal.created_at) { &goal.objective } else { EARLIER_GOAL };
        self.goal_start = (goal.status == "active").then(|| slash_command_event("/goal", objective, filter));
    }

    /// Forgets the goal's text and the unpublished commentary. Returns whether there was any.
    pub(super) fn forget_text(&mut self) -> bool {
        let had_goal = self.known_goal.take().is_some();
        if had_goal {
            self.goal_start = None;
        }
        self.unconfirmed.take().is_some() || had_goal
    }

    /// Keeps the text of the current goal from being published later.
    fn hide_goal(&mut self, filter: ContentFilter<'_>) {
        self.known_goal = None;
        self.goal_start = Some(slash_command_event("/goal", EARLIER_GOAL, filter));
    }
}

/// The review that is the main agent's latest run.
///
/// A review runs in a separate thread, within a turn of the main agent. Its hooks look like the main agent's, but it
/// has no `Stop`, and its `Interrupt` names the outer turn.
///
/// The run starts with the `prompt` `/review INSTRUCTIONS`, and its `run.finished` has the verdict as `summary`.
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
    /// Adds the events for the records that precede a hook of Codex's main agent.
    pub(crate) fn follow_transcript(&mut self, input: &HookInput<'_>, policy: &ContentPolicy) {
        let Some(path) = codex_transcript_path(input) else { return };
        let filter = policy.event_filter();
        let flags = policy.digest();
        let begins_session = input.name == "SessionStart" && !input.is_compaction();
        let codex_settings = Some(CodexHookSettings::read());

        self.state.cursor.take_if(|cursor| begins_session || cursor.flags != flags);
        if let Some(cursor) = self.state.cursor.as_mut().filter(|cursor| cursor.codex_settings != codex_settings) {
            cursor.codex_settings.clone_from(&codex_settings);
            self.skip_unobserved_last_turn(input, filter);
        }

        // An event before a question would take a request of its own. The call's `PreToolUse` has just read them all.
        if !input.subagent_id().is_empty() || input.name == "PermissionRequest" || self.is_hook_of_review(input) {
            return;
        }

        let ending_turn = if matches!(input.name.as_str(), "Stop" | "Interrupt") { input.turn_id() } else { None };
        self.state.cursor.take_if(|cursor| cursor.path != path);
        self.publish_new_activity(ending_turn.as_deref(), filter);
        if self.state.cursor.is_none() && input.name != "SessionEnd" {
            let cursor = TranscriptCursor { path, flags, codex_settings, ..TranscriptCursor::default() };
            self.begin_at_end(cursor, input, begins_session, filter);
        }

        if ending_turn.is_some()
            && let Some(cursor) = &mut self.state.cursor
        {
            cursor.stopped_turn = ending_turn;
        }

        if matches!(input.name.as_str(), "PreToolUse" | "Stop" | "Interrupt")
            && let Some(message) = self.state.cursor.as_mut().and_then(|cursor| cursor.unconfirmed.take())
            && input.name == "PreToolUse"
            && message.run == input.turn_id()
        {
            self.emit_event(&message);
        }
    }

    /// Adds the events for new records, if no hook has read up to the transcript's `previous_length`, which it updates.
    /// A hook usually follows a record at once, and would have to wait while the monitor sends.
    pub(crate) fn publish_overdue_activity(&mut self, previous_length: &mut u64, policy: &ContentPolicy) {
        let Some(cursor) = &mut self.state.cursor else { return };
        let Some(known) = &cursor.codex_settings else { return };

        // After a change to the hooks, only the next hook shows that they still run.
        let current = Some(CodexHookSettings::read()).filter(|current| current.has_same_hooks(known));
        self.is_changed |= current != cursor.codex_settings;
        cursor.codex_settings = current;
        if cursor.codex_settings.is_none() || cursor.flags != policy.digest() {
            return;
        }

        let is_overdue = cursor.offset < *previous_length;
        *previous_length = fs::metadata(&cursor.path).map_or(0, |file| file.len());

        if is_overdue {
            self.publish_new_activity(None, policy.event_filter());
        }
    }

    /// Returns the open run, if a goal has begun it.
    pub(super) fn goal_run(&self) -> Option<&OpenRun> {
        let turn = self.state.cursor.as_ref()?.goal_turn.as_ref()?;
        self.state.run.as_ref().filter(|run| run.id == *turn)
    }

    /// Skips the transcript's records, but ends a failed run, and starts the run of a goal's turn that is in progress.
    fn begin_at_end(
        &mut self,
        mut cursor: TranscriptCursor,
        input: &HookInput<'_>,
        begins_session: bool,
        filter: ContentFilter<'_>,
    ) {
        let Some((mut activity, end)) = read_latest_activity(&cursor.path) else { return };
        cursor.offset = end;
        activity.retain(|record| !record.is_message());

        // A goal's run would cancel an open one that has failed.
        for record in &activity {
            self.apply_turn_ending(record, filter);
        }

        if let [earlier @ .., CodexActivity::TaskStarted(turn)] = activity.as_slice()
            && turn.is_for_goal()
            && input.turn_id().is_none_or(|id| id == turn.turn_id)
        {
            match earlier.last() {
                // Codex runs `SessionStart` only after the command that begins the first turn.
                Some(CodexActivity::ThreadGoalUpdated { goal }) if begins_session && goal.was_set_for(turn) => {
                    cursor.apply_goal(goal, filter);
                }
                _ => cursor.goal_start = Some(slash_command_event("/goal", EARLIER_GOAL, filter)),
            }
            self.start_goal_run(&mut cursor, &turn.turn_id, filter);
        }
        self.state.cursor = Some(cursor);
    }

    /// Skips all unread records if the hooks may have been disabled during the last turn. Only the first hook after a
    /// change to Codex's settings can find that out, even if it publishes nothing from this transcript.
    fn skip_unobserved_last_turn(&mut self, input: &HookInput<'_>, filter: ContentFilter<'_>) {
        let Some(mut cursor) = self.state.cursor.take() else { return };

        if let Some((activity, end)) = read_activity(&cursor.path, cursor.offset)
            && may_end_unobserved(&activity, input, self.main_run().as_deref())
        {
            self.skip_records(&mut cursor, &activity, filter);
            cursor.offset = end;
            self.is_changed = true;
        }
        self.state.cursor = Some(cursor);
    }

    /// Keeps the text of the `skipped` records from being published later, and ends the open run if they end it.
    fn skip_records(&mut self, cursor: &mut TranscriptCursor, skipped: &[CodexActivity], filter: ContentFilter<'_>) {
        if skipped.iter().any(|record| is_goal(record) || matches!(record, CodexActivity::Omitted)) {
            cursor.hide_goal(filter);
        }

        for record in skipped {
            self.apply_turn_ending(record, filter);
        }
    }

    /// Adds the events for the records after the cursor. Removes the cursor if its transcript is gone or has shrunk.
    /// The calling hook reports the end of its `ending_turn` itself, even if it runs late.
    fn publish_new_activity(&mut self, ending_turn: Option<&str>, filter: ContentFilter<'_>) {
        let Some(mut cursor) = self.state.cursor.take() else { return };
        let Some((mut activity, end)) = read_activity(&cursor.path, cursor.offset) else { return };
        self.is_changed |= end != cursor.offset;
        cursor.offset = end;

        self.skip_records(&mut cursor, &take_unobserved_turns(&mut activity), filter);

        for record in &activity {
            match record {
                CodexActivity::ThreadGoalUpdated { goal } => cursor.apply_goal(goal, filter),
                CodexActivity::TaskStarted(turn) if turn.is_for_goal() => {
                    self.start_goal_run(&mut cursor, &turn.turn_id, filter);
                }
                CodexActivity::TaskStarted(_) => {}
                CodexActivity::Omitted => cursor.hide_goal(filter),
                CodexActivity::TaskComplete { turn_id, error: None } | CodexActivity::TurnAborted { turn_id }
                    if ending_turn == Some(turn_id) => {}
                CodexActivity::TaskComplete { .. } | CodexActivity::TurnAborted { .. } => {
                    self.apply_turn_ending(record, filter);
                }
                CodexActivity::ItemCompleted { turn_id, item: CompletedItem::HookPrompt {} } => {
                    self.continue_stopped_run(&cursor, turn_id, filter);
                }
                CodexActivity::ItemCompleted { turn_id, item: CompletedItem::AgentMessage(message) } => {
                    self.publish_commentary(&mut cursor, turn_id, message, filter);
                }
            }
        }

        // A goal that is set during a turn is further input for that turn.
        if activity.iter().any(is_goal)
            && let Some(run) = self.main_run().filter(|_| self.state.review.is_none())
            && let Some(started) = cursor.goal_start.take()
        {
            self.update_task(&started);
            self.open_main_run(run, Some(cursor.path.clone()), started);
        }
        self.state.cursor = Some(cursor);
    }

    fn start_goal_run(&mut self, cursor: &mut TranscriptCursor, turn: &str, filter: ContentFilter<'_>) {
        let started = cursor.goal_start.take().unwrap_or_else(|| continued_run_event(filter));
        cursor.goal_turn = Some(turn.to_owned());

        if self.main_run().as_deref() != Some(turn) {
            // A review's failure is in the review's own transcript.
            self.end_failed_runs(filter);
            self.open_main_run(turn.to_owned(), Some(cursor.path.clone()), started);
        }
    }

    /// Starts a run again whose `Stop` one of the user's hooks has refused.
    fn continue_stopped_run(&mut self, cursor: &TranscriptCursor, turn: &str, filter: ContentFilter<'_>) {
        if cursor.stopped_turn.as_deref() == Some(turn) && self.main_run().is_none() {
            self.open_main_run(turn.to_owned(), Some(cursor.path.clone()), continued_run_event(filter));
        }
    }

    /// Ends the open run if the record ends its turn. No hook does that after a failure or a blocked prompt.
    fn apply_turn_ending(&mut self, record: &CodexActivity, filter: ContentFilter<'_>) {
        let Some((turn, kind)) = turn_ending(record) else { return };
        if self.main_run().as_deref() != Some(turn) {
            return;
        }

        self.end_failed_runs(filter);
        if let CodexActivity::TaskComplete { error: Some(ReportedError::Failure(failure)), .. } = record {
            self.end_failed_run(turn, failure, filter);
        }

        if let Some(run) = self.take_open_run(turn) {
            let data = if kind == "run.cancelled" { r#"{"by":"user"}"# } else { "{}" };
            self.end_run(run, kind, data.to_owned(), filter.level.as_str());
        }
    }

    fn publish_commentary(
        &mut self,
        cursor: &mut TranscriptCursor,
        turn: &str,
        message: &AgentMessage,
        filter: ContentFilter<'_>,
    ) {
        cursor.unconfirmed = None;
        if self.main_run().as_deref() != Some(turn) || !matches!(message.phase.as_deref(), None | Some("commentary")) {
            return;
        }
        let Some(text) = filter.filter_text(&message.text()).filter(|text| !text.trim().is_empty()) else { return };

        let mut data = ObjectWriter::default();
        data.string("phase", "commentary");
        data.string("message", &text);
        let mut event = DraftEvent::new("progress.status", filter, finish_json(data));
        event.run = Some(turn.to_owned());

        if message.phase.is_some() {
            self.emit_event(&event);
        } else {
            cursor.unconfirmed = Some(event);
        }
    }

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

    fn is_hook_of_review(&self, input: &HookInput<'_>) -> bool {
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

/// Returns the event that starts a run without a prompt.
fn continued_run_event(filter: ContentFilter<'_>) -> DraftEvent {
    DraftEvent::new("run.started", filter, r#"{"trigger":"agent"}"#.to_owned())
}

fn is_goal(record: &CodexActivity) -> bool {
    matches!(record, CodexActivity::ThreadGoalUpdated { .. })
}

fn may_start_turn(record: &CodexActivity) -> bool {
    matches!(record, CodexActivity::TaskStarted(_) | CodexActivity::Omitted)
}

/// Returns the turn that a record ends, and the type of the event for that end.
fn turn_ending(record: &CodexActivity) -> Option<(&str, &'static str)> {
    match record {
        CodexActivity::TaskComplete { turn_id, .. } => Some((turn_id, "run.finished")),
        CodexActivity::TurnAborted { turn_id } => Some((turn_id, "run.cancelled")),
        _ => None,
    }
}

/// Removes and returns the records up to the end of the last turn that has passed unread before another began. The
/// hooks may have been disabled during such a turn.
fn take_unobserved_turns(activity: &mut Vec<CodexActivity>) -> Vec<CodexActivity> {
    let earlier = &activity[..activity.iter().rposition(may_start_turn).unwrap_or(0)];
    let Some(start) = earlier.iter().rposition(may_start_turn) else { return Vec::new() };

    // If the turn has no end yet, a goal before the next start may have been set during it.
    let end = earlier.iter().rposition(|record| turn_ending(record).is_some()).filter(|end| *end > start);
    let length = end.map_or(earlier.len(), |end| end + 1);
    activity.drain(..length).collect()
}

/// Returns whether the session ends, or the last turn has begun and ended unread and the hook is not that turn's own.
fn may_end_unobserved(activity: &[CodexActivity], input: &HookInput<'_>, open_run: Option<&str>) -> bool {
    if input.name == "SessionEnd" {
        return true;
    }

    let own_turn = input.turn_id();
    let mut ended = activity.iter().filter_map(turn_ending).map(|(turn, _)| turn);
    let is_own = |turn: &str| own_turn.as_deref() == Some(turn);
    match activity.iter().rfind(|record| may_start_turn(record)) {
        Some(CodexActivity::TaskStarted(last)) => ended.any(|turn| last.ids().any(|id| id == turn) && !is_own(turn)),
        // Any turn except the open run's may have begun among the omitted records.
        Some(_) => ended.any(|turn| open_run != Some(turn) && !is_own(turn)),
        None => false,
    }
}
