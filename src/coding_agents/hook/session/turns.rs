//! The turns in Codex's daemon that `control.cancel` can stop.
//!
//! These are not the open runs: a subagent's turn can begin without a prompt, and so without a `run.started`.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::LockedSession;
use crate::coding_agents::hook::codex_transcript;
use crate::coding_agents::hook::event_mapping::{DraftEvent, HookInput};

/// Turns that are remembered. Above this, the oldest subagent's is forgotten, and can no longer be cancelled.
const TURNS_MAX: usize = 64;
/// Acknowledgements of cancel commands that are remembered. The oldest is forgotten first.
const CANCEL_ACKS_MAX: usize = 8;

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

impl LockedSession<'_> {
    /// Returns the socket of the daemon that runs the session, if there is one.
    pub(crate) fn daemon_socket(&self) -> Option<&Path> {
        self.monitored_processes()?.daemon_socket.as_deref()
    }

    /// Returns the turns for which the listener must run.
    pub(crate) fn active_turns(&self) -> impl Iterator<Item = &DaemonTurn> {
        self.state.turns.iter().filter(|turn| turn.is_running || turn.awaits_stop)
    }

    /// Remembers the turn that a hook shows to be running in Codex's daemon.
    pub(crate) fn track_turn(&mut self, input: &HookInput<'_>) {
        let shows_work =
            matches!(input.name.as_str(), "UserPromptSubmit" | "SubagentStart" | "PreToolUse" | "PermissionRequest");
        if !shows_work || self.daemon_socket().is_none() {
            return;
        }
        let Some(id) = input.turn_id() else { return };

        if let Some(turn) = self.turn_mut(&id) {
            // Another `Stop` hook can make a turn continue.
            turn.is_running |= turn.cancelled_by.is_none();
            return;
        }

        self.add_turn(id, input.subagent_id(), codex_transcript::codex_transcript_path(input));
    }

    /// Remembers a goal's turn that so far only the transcript shows. Returns whether there is such a turn.
    pub(crate) fn track_goal_turn(&mut self) -> bool {
        let Some(run) = self.goal_run() else { return false };
        if self.daemon_socket().is_none() || self.state.turns.iter().any(|turn| turn.id == run.id) {
            return false;
        }

        self.add_turn(run.id.clone(), String::new(), run.transcript.clone());
        self.is_changed = true;
        true
    }

    fn add_turn(&mut self, id: String, subagent: String, transcript: Option<String>) {
        let turns = &mut self.state.turns;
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
        self.state.turns.iter().rfind(|turn| turn.subagent.is_empty()).map(|turn| turn.id.clone())
    }

    /// Marks a `run` and its subagents as cancelled by a `command`, or all turns if no run is given. Returns false if
    /// none of them is running.
    pub(crate) fn request_cancellation(&mut self, run: Option<&str>, command: &str) -> bool {
        let is_named = |turn: &DaemonTurn| run.is_none_or(|run| turn.id == run || turn.parent.as_deref() == Some(run));
        if !self.active_turns().any(is_named) {
            return false;
        }

        for turn in self.state.turns.iter_mut().filter(|turn| is_named(turn)) {
            turn.cancelled_by.get_or_insert_with(|| command.to_owned());
            turn.awaits_stop |= turn.is_running;
        }
        true
    }

    pub(super) fn is_cancelled_by_command(&self, run: Option<&str>) -> bool {
        self.state.turns.iter().any(|turn| Some(turn.id.as_str()) == run && turn.cancelled_by.is_some())
    }

    /// Ends the questions and the run of a turn that the daemon has interrupted. A subagent has no hook for that.
    pub(crate) fn complete_cancellation(&mut self, id: &str, capture: &str) {
        let Some(turn) = self.turn_mut(id) else { return };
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

    /// Gives up on a turn that the daemon has not interrupted. Returns whether it still seems to be running.
    pub(crate) fn abandon_cancellation(&mut self, id: &str) -> bool {
        let Some(turn) = self.turn_mut(id) else { return false };
        turn.awaits_stop = false;
        if turn.is_running {
            turn.cancelled_by = None;
        }
        turn.is_running
    }

    /// Adds the event that ends a run. If a command has cancelled the run, that command is the cause (AEP-0004 §6).
    pub(super) fn emit_run_end(&mut self, mut draft: DraftEvent) {
        if let Some(turn) = draft.run.as_deref().and_then(|id| self.turn_mut(id)) {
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

    pub(super) fn end_subagent_turn(&mut self, subagent: &str) {
        self.state.turns.iter_mut().filter(|turn| turn.subagent == subagent).for_each(|turn| turn.is_running = false);
    }

    /// Notes the turns that have ended without a hook, so that the listener does not stay connected for them.
    pub(crate) fn end_turns_by_transcript(&mut self) {
        for turn in self.state.turns.iter_mut().filter(|turn| turn.is_running && !turn.awaits_stop) {
            if turn.transcript.as_ref().is_some_and(|path| codex_transcript::has_turn_ended(path, &turn.id)) {
                turn.is_running = false;
                self.is_changed = true;
            }
        }
    }

    /// Returns the acknowledgement of the cancel command with this source and id.
    pub(crate) fn cancel_ack(&self, key: &[String; 2]) -> Option<&String> {
        self.state.cancel_acks.iter().find(|(known, _)| known == key).map(|(_, ack)| ack)
    }

    /// Keeps an acknowledgement beyond the listener's exit, so that a retried command cannot cancel the next turn.
    pub(crate) fn remember_cancel_ack(&mut self, key: [String; 2], ack: String) {
        self.state.cancel_acks.insert(0, (key, ack));
        self.state.cancel_acks.truncate(CANCEL_ACKS_MAX);
    }

    fn turn_mut(&mut self, id: &str) -> Option<&mut DaemonTurn> {
        self.state.turns.iter_mut().find(|turn| turn.id == id)
    }
}
