//! The turns in Codex's daemon that `control.cancel` can stop, and the answers that are forwarded to them.
//!
//! These are not the open runs: a subagent's turn can begin without a prompt, and so without a `run.started`.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::LockedSession;
use crate::coding_agents::hook::codex_transcript;
use crate::coding_agents::hook::content_filter::short_hash;
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput};

/// Turns that are remembered. Above this, the oldest subagent's is forgotten, and can no longer be cancelled.
const TURNS_MAX: usize = 64;
/// Acknowledgements of cancel commands that are remembered. The oldest is forgotten first.
const CANCEL_ACKS_MAX: usize = 8;
/// Forwarded messages that are remembered until Codex reports them. The oldest is forgotten first.
const FORWARDED_MESSAGES_MAX: usize = 64;

/// The latest turn of the main agent or of a subagent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DaemonTurn {
    pub(crate) id: String,
    /// Its [`HookInput::subagent_id`].
    pub(crate) subagent: String,
    /// For a subagent, the main agent's latest turn when this one began.
    parent: Option<String>,
    transcript: Option<String>,
    is_running: bool,
    /// The id of the command that cancels it.
    pub(crate) cancelled_by: Option<String>,
    /// Whether the listener has yet to stop it and its shell commands.
    pub(crate) awaits_stop: bool,
}

/// The latest turns of a session's agents, the oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct DaemonTurns(Vec<DaemonTurn>);

impl DaemonTurns {
    /// Returns the turns for which the listener must run.
    pub(crate) fn active(&self) -> impl Iterator<Item = &DaemonTurn> {
        self.0.iter().filter(|turn| turn.is_running || turn.awaits_stop)
    }

    fn add(&mut self, id: String, subagent: String, transcript: Option<String>) {
        let turns = &mut self.0;
        turns.retain(|turn| {
            let is_needed = turn.is_running || turn.subagent.is_empty();
            turn.awaits_stop || (is_needed && turn.subagent != subagent)
        });
        if turns.len() >= TURNS_MAX {
            turns.remove(turns.iter().position(|turn| !turn.subagent.is_empty()).unwrap_or(0));
        }

        let parent = if subagent.is_empty() { None } else { turns.iter().rfind(|turn| turn.subagent.is_empty()) };
        // A subagent's first hook can come after its parent was cancelled.
        let cancelled_by = parent.and_then(|parent| parent.cancelled_by.clone());
        let parent = parent.map(|parent| parent.id.clone());
        let awaits_stop = cancelled_by.is_some();
        turns.push(DaemonTurn { id, subagent, parent, transcript, is_running: true, cancelled_by, awaits_stop });
    }

    /// Returns the id of the main agent's latest turn.
    pub(crate) fn main_turn(&self) -> Option<String> {
        self.0.iter().rfind(|turn| turn.subagent.is_empty()).map(|turn| turn.id.clone())
    }

    /// Marks a `run` and its subagents as cancelled by a `command`, or all turns if no run is given. Returns false if
    /// none of them is running.
    pub(crate) fn request_cancellation(&mut self, run: Option<&str>, command: &str) -> bool {
        let is_named = |turn: &DaemonTurn| run.is_none_or(|run| turn.id == run || turn.parent.as_deref() == Some(run));
        if !self.active().any(is_named) {
            return false;
        }

        for turn in self.0.iter_mut().filter(|turn| is_named(turn)) {
            turn.cancelled_by.get_or_insert_with(|| command.to_owned());
            turn.awaits_stop |= turn.is_running;
        }
        true
    }

    pub(super) fn is_cancelled_by_command(&self, run: Option<&str>) -> bool {
        self.0.iter().any(|turn| Some(turn.id.as_str()) == run && turn.cancelled_by.is_some())
    }

    /// Gives up on a turn that the daemon has not interrupted. Returns whether it still seems to be running.
    pub(crate) fn abandon_cancellation(&mut self, id: &str) -> bool {
        let Some(turn) = self.get_mut(id) else { return false };
        turn.awaits_stop = false;
        if turn.is_running {
            turn.cancelled_by = None;
        }
        turn.is_running
    }

    pub(super) fn end_subagent_turn(&mut self, subagent: &str) {
        self.0.iter_mut().filter(|turn| turn.subagent == subagent).for_each(|turn| turn.is_running = false);
    }

    fn get_mut(&mut self, id: &str) -> Option<&mut DaemonTurn> {
        self.0.iter_mut().find(|turn| turn.id == id)
    }

    /// Ends the turns whose transcript shows their end. Returns whether there were any.
    fn end_by_transcript(&mut self) -> bool {
        let mut has_ended_any = false;
        for turn in self.0.iter_mut().filter(|turn| turn.is_running && !turn.awaits_stop) {
            if turn.transcript.as_ref().is_some_and(|path| codex_transcript::has_turn_ended(path, &turn.id)) {
                turn.is_running = false;
                has_ended_any = true;
            }
        }
        has_ended_any
    }

    fn contains(&self, id: &str) -> bool {
        self.0.iter().any(|turn| turn.id == id)
    }
}

/// The source and id of recent cancel commands, each with its acknowledgement.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct CancelAcks(Vec<([String; 2], String)>);

impl CancelAcks {
    /// Returns the acknowledgement of the cancel command with this source and id.
    pub(crate) fn find(&self, key: &[String; 2]) -> Option<&String> {
        self.0.iter().find(|(known, _)| known == key).map(|(_, ack)| ack)
    }

    /// Keeps an acknowledgement beyond the listener's exit, so that a retried command cannot cancel the next turn.
    pub(crate) fn remember(&mut self, key: [String; 2], ack: String) {
        self.0.insert(0, (key, ack));
        self.0.truncate(CANCEL_ACKS_MAX);
    }
}

/// The digests of the answers that Codex has received as user messages, and has yet to report as prompts.
///
/// Such an answer closes no other question and starts no run. `attention.answered` has the answer, and
/// `progress.status` with the `phase` `user_message` follows when Codex reads it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ForwardedMessages(Vec<String>);

impl ForwardedMessages {
    /// Remembers an answer that Codex will receive as a message, and report as a prompt of this `turn`.
    pub(crate) fn remember(&mut self, turn: &str, text: &str) {
        let messages = &mut self.0;
        messages.drain(..messages.len().saturating_sub(FORWARDED_MESSAGES_MAX - 1));
        messages.push(message_digest(turn, text));
    }

    /// Returns whether a hook reports a forwarded message, and forgets that message.
    pub(crate) fn take(&mut self, input: &HookInput<'_>) -> bool {
        let messages = &mut self.0;
        if input.name != "UserPromptSubmit" || messages.is_empty() {
            return false;
        }

        let prompt = input.text_member("prompt").unwrap_or_default();
        let digest = message_digest(&input.turn_id().unwrap_or_default(), &prompt);
        messages.extract_if(.., |expected| *expected == digest).next().is_some()
    }
}

fn message_digest(turn: &str, text: &str) -> String {
    short_hash(format!("{turn} {}", text.trim()).as_bytes())
}

impl LockedSession<'_> {
    /// Returns the socket of the daemon that runs the session, if there is one.
    pub(crate) fn daemon_socket(&self) -> Option<&Path> {
        self.monitored_processes()?.daemon_socket.as_deref()
    }

    /// Remembers the turn that a hook shows to be running in Codex's daemon.
    pub(crate) fn track_turn(&mut self, input: &HookInput<'_>) {
        let shows_work =
            matches!(input.name.as_str(), "UserPromptSubmit" | "SubagentStart" | "PreToolUse" | "PermissionRequest");
        if !shows_work || self.daemon_socket().is_none() {
            return;
        }
        let Some(id) = input.turn_id() else { return };

        if let Some(turn) = self.state.turns.get_mut(&id) {
            // Another `Stop` hook can make a turn continue.
            turn.is_running |= turn.cancelled_by.is_none();
            return;
        }

        self.state.turns.add(id, input.subagent_id(), codex_transcript::codex_transcript_path(input));
    }

    /// Remembers a goal's turn that so far only the transcript shows. Returns whether there is such a turn.
    pub(crate) fn track_goal_turn(&mut self) -> bool {
        let Some(run) = self.goal_run() else { return false };
        if self.daemon_socket().is_none() || self.state.turns.contains(&run.id) {
            return false;
        }

        self.state.turns.add(run.id.clone(), String::new(), run.transcript.clone());
        self.is_changed = true;
        true
    }

    /// Ends the questions and the run of a turn that the daemon has interrupted. A subagent has no hook for that.
    pub(crate) fn complete_cancellation(&mut self, id: &str, capture: &str) {
        let Some(turn) = self.state.turns.get_mut(id) else { return };
        turn.awaits_stop = false;
        if !turn.is_running {
            return;
        }

        let subagent = turn.subagent.clone();
        self.dismiss_questions(|open| open.run() == Some(id));
        self.take_open_run(id);

        let event = |kind: &str| DraftEvent {
            kind: kind.to_owned(),
            capture: capture.to_owned(),
            run: Some(id.to_owned()),
            data: "{}".to_owned(),
            ..DraftEvent::default()
        };
        self.emit_run_end(event("run.cancelled"));
        if !subagent.is_empty() {
            self.emit_event(&DraftEvent { subject: Some(subagent), ..event("delegation.subagent.stopped") });
        }
    }

    /// Adds the event that ends a run. If a command has cancelled the run, that command is the cause (AEP-0004 §6).
    pub(super) fn emit_run_end(&mut self, mut draft: DraftEvent) {
        if let Some(turn) = draft.run.as_deref().and_then(|id| self.state.turns.get_mut(id)) {
            if draft.kind == "run.cancelled" && turn.cancelled_by.is_some() {
                // Both the listener and the `Interrupt` hook report it, in either order.
                if !turn.is_running {
                    return;
                }
                draft.cause.clone_from(&turn.cancelled_by);
                r#"{"by":"control"}"#.clone_into(&mut draft.data);
            }
            turn.is_running = false;
        }
        self.emit_event(&draft);
    }

    /// Notes the turns that have ended without a hook, so that the listener does not stay connected for them.
    pub(crate) fn end_turns_by_transcript(&mut self) {
        self.is_changed |= self.state.turns.end_by_transcript();
    }
}
