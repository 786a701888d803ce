//! The state that the hook processes of one agent session share: the next position, the current run and the open
//! questions.
//!
//! The state is a small JSON file whose size does not grow with the session. A process locks the file, numbers its
//! events, and adds them to the backlog before it unlocks the file. Other files are only locked, which shows that a
//! process is alive: the session's listener, its monitor, or a hook that waits for an answer.
//!
//! `tool_calls.rs`, `turns.rs` and `task.rs` define parts of the state. `questions.rs` opens and closes the questions,
//! `presence.rs` reports the user's reaction to them, and `termination.rs` ends runs and sessions. `codex_progress.rs`
//! reports what Codex does without a hook. `restrictions.rs` applies changed settings to all of this, and
//! `erasure.rs` removes its text.
//!
//! The file also holds unpublished commentary until the session ends. A session whose file was removed continues in a
//! new epoch.

mod codex_progress;
mod erasure;
mod presence;
mod questions;
mod restrictions;
mod task;
mod termination;
mod tool_calls;
mod turns;

use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::mem;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::backlog::{BacklogLoss, EventBacklog};
use super::content_filter::{ContentFilter, short_hash};
use super::event_mapping::{DraftEvent, HookInput, finish_json, user_message_event};
use super::private_files::{self, try_lock};
use super::{HookResult, host_and_branch};
use crate::cli::{CodingAgent, HookCommand};
use crate::client::event_attributes::PRESENCE;
use crate::client::{event_builder, print_notice};
use crate::ops::clock::now_ms;
use crate::ops::relay_url::RelayUrl;
use crate::relay::event::Position;
use crate::wire::json::ObjectWriter;
use codex_progress::{CodexReview, TranscriptCursor};
pub(super) use erasure::erase_states;
pub(super) use questions::{AnswerChannel, OpenQuestion, QuestionEnd, QuestionStage};
use task::SessionTask;
use termination::MonitoredSession;
pub(super) use tool_calls::CallAwaitingPermission;
use tool_calls::ToolCalls;
pub(super) use turns::DaemonTurn;
use turns::{CancelAcks, DaemonTurns, ForwardedMessages};

/// Open runs of subagents that are remembered, in order to end them. The oldest is forgotten first.
const SUBAGENT_RUNS_MAX: usize = 64;
/// The files of a session that has been idle for this long are removed.
const IDLE_MAX: Duration = Duration::from_secs(30 * 86_400);

pub(super) struct SessionFiles {
    agent: CodingAgent,
    pub(super) session: String,
    /// The `source` for a session that has no state yet.
    source: String,
    directory: PathBuf,
    backlog: EventBacklog,
    /// The start of each file's name.
    pub(super) key: String,
}

/// Shows that a process waits for an answer or a confirmation, until it is dropped or the process is killed.
pub(super) struct WaitingGuard {
    path: PathBuf,
    _lock: File,
}

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        let _already_removed = fs::remove_file(&self.path);
    }
}

impl SessionFiles {
    pub(super) fn new(command: &HookCommand, session: &str) -> HookResult<Self> {
        Ok(Self {
            agent: command.agent,
            session: session.to_owned(),
            source: host_and_branch::event_source(command),
            directory: private_files::state_directory("hooks")?,
            backlog: EventBacklog::new(command)?,
            key: state_key(command.agent, &command.url, session),
        })
    }

    pub(super) const fn backlog(&self) -> &EventBacklog {
        &self.backlog
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.directory.join(format!("{}.{suffix}", self.key))
    }

    /// Waits for the session's lock and reads its state.
    ///
    /// Without a readable state, numbering restarts. Unless the session `is_new`, the relay may hold earlier events of
    /// it, so the current time becomes the epoch: it is higher than any epoch used before.
    pub(super) fn lock(&self, is_new: bool) -> io::Result<LockedSession<'_>> {
        let mut file = private_files::lock(&self.path("json"))?;
        let mut saved = Vec::new();
        file.read_to_end(&mut saved)?;
        let mut state = simd_json::from_slice(&mut saved.clone()).unwrap_or_else(|_| HookState {
            epoch: if is_new && saved.is_empty() { 0 } else { now_ms() / 1000 },
            source: Some(self.source.clone()),
            ..HookState::default()
        });
        // Without its origin, nothing could show that the task's prompt has been erased.
        let is_changed = state.task.take_if(|task| task.origin().is_none()).is_some();

        Ok(LockedSession { files: self, file, saved, state, events: Vec::new(), is_changed, own_masks: None })
    }

    /// Takes the listener's lock, or returns `None` if a listener is running.
    pub(super) fn try_acquire_listener_lock(&self) -> io::Result<Option<File>> {
        try_lock(&self.path("listener"))
    }

    /// Takes the monitor's lock, or returns `None` if a monitor is running.
    pub(super) fn try_acquire_monitor_lock(&self) -> io::Result<Option<File>> {
        try_lock(&self.monitor_lock_path())
    }

    pub(super) fn monitor_lock_path(&self) -> PathBuf {
        self.path("monitor")
    }

    /// Returns the path of the monitor's Unix socket. It has only part of the key, because an address is short.
    pub(super) fn monitor_socket_path(&self) -> PathBuf {
        self.directory.join(format!("{:.16}.sock", self.key))
    }

    pub(super) fn mark_hook_waiting_for_answer(&self, question: &str) -> io::Result<WaitingGuard> {
        let path = self.path(question);
        Ok(WaitingGuard { _lock: private_files::lock(&path)?, path })
    }

    /// Takes the lock that the listener holds until the relay has confirmed a new question. The question's hook takes
    /// it to wait for that confirmation. The sender lock cannot serve, because a later event may hold it.
    pub(super) fn acquire_question_confirmation_lock(&self, question: &str) -> io::Result<WaitingGuard> {
        self.mark_hook_waiting_for_answer(&format!("{question}.confirmation"))
    }

    /// Returns whether the hook that asked `question` is still running. Removes the file that a killed hook has left.
    pub(super) fn is_hook_waiting_for_answer(&self, question: &str) -> bool {
        let path = self.path(question);
        let is_locked = File::open(&path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)));
        if !is_locked {
            let _already_removed = fs::remove_file(path);
        }
        is_locked
    }

    /// Removes the files of idle sessions. A failure only leaves them for the next attempt.
    pub(super) fn remove_old_sessions(&self) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let modified = entry.metadata().and_then(|metadata| metadata.modified()).ok();
            let idle = modified.and_then(|modified| SystemTime::now().duration_since(modified).ok());
            if idle.is_some_and(|idle| idle > IDLE_MAX)
                && let Ok(Some(_unused)) = try_lock(&entry.path())
            {
                let _kept = fs::remove_file(entry.path());
            }
        }
    }
}

/// Returns the start of the names of a session's files.
fn state_key(agent: CodingAgent, url: &RelayUrl, session: &str) -> String {
    short_hash(format!("{} {url} {session}", agent.name()).as_bytes())
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct HookState {
    /// The session's name, by which an erasure of a prefix finds the file. Releases up to 0.10.0 did not store it.
    session: Option<String>,
    epoch: u64,
    next_seq: u64,
    /// Consumers identify a session by its source and name, so the source stays the same if the host name changes.
    /// It is missing if a version that named no machine began the session.
    source: Option<String>,
    run: Option<OpenRun>,
    #[serde(default)]
    subagent_runs: Vec<OpenRun>,
    calls: ToolCalls,
    questions: Vec<OpenQuestion>,
    /// Whether the latest hook or the monitor ended the session.
    #[serde(default)]
    has_ended: bool,
    monitored: Option<MonitoredSession>,
    task: Option<SessionTask>,
    /// Whether any hook has come from a subagent.
    #[serde(default)]
    has_subagents: bool,
    #[serde(default)]
    forwarded_messages: ForwardedMessages,
    #[serde(default)]
    turns: DaemonTurns,
    #[serde(default)]
    cancel_acks: CancelAcks,
    cursor: Option<TranscriptCursor>,
    review: Option<CodexReview>,
    /// The earliest time at which the agent can have loaded its hooks' commands.
    commands_loaded_ms: Option<u64>,
    /// That time at the session's startup, if its command had been replaced in another settings file by then. Without
    /// it, an unrecognized agent's replaced command counts as loaded before the change.
    replaced_command_loaded_ms: Option<u64>,
    /// The time of the change for which the session has published `hook-disconnected`.
    disconnected_ms: Option<u64>,
    /// The digest of the masks that the task has.
    masks: Option<String>,
    /// The variables that `hook-secret-unset` has named.
    #[serde(default)]
    unset_secrets: Vec<String>,
    /// The digest of the monitor's settings. It is missing if a release up to 0.8.0 started the monitor.
    monitor_settings: Option<String>,
}

impl HookState {
    /// Forgets the work in progress: the tool calls, the turns, the task and the position in the transcript.
    fn forget_work(&mut self) {
        self.calls = ToolCalls::default();
        self.turns = DaemonTurns::default();
        self.task = None;
        self.cursor = None;
    }
}

/// A run that has not ended.
#[derive(Debug, Serialize, Deserialize)]
struct OpenRun {
    id: String,
    /// The id of the event that started it.
    event: String,
    /// Its [`HookInput::subagent_id`].
    #[serde(default)]
    subagent: String,
    /// The path of the transcript that shows whether it has failed or was interrupted.
    transcript: Option<String>,
    /// Claude Code's `prompt_id`. It is not the run's id, because it can outlast a `Stop`.
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt: Option<String>,
}

impl OpenRun {
    fn new(input: &HookInput<'_>, id: String, event: String) -> Self {
        let transcript = input.text_member("transcript_path");
        Self { id, event, subagent: input.subagent_id(), transcript, prompt: None }
    }
}

/// The events that a process has numbered.
pub(super) struct SavedEvents {
    pub(super) events: Vec<String>,
    /// False if the backlog could not take them, for example because the disk is full.
    pub(super) is_stored: bool,
}

/// A session's state while this process holds its lock.
pub(super) struct LockedSession<'a> {
    files: &'a SessionFiles,
    file: File,
    /// The content of the file.
    saved: Vec<u8>,
    state: HookState,
    /// Events that have a position and must be saved before the lock is released.
    events: Vec<String>,
    /// Whether the state has changed without an event. The monitor's updates and restrictions set this, and so does
    /// [`SessionFiles::lock`] when it drops a task without an origin.
    is_changed: bool,
    /// The digest of the masks that this process applies.
    own_masks: Option<String>,
}

impl LockedSession<'_> {
    /// Writes the state if it has changed, and adds the new events to the backlog. Their positions are never reused,
    /// so consumers can see if events are missing.
    pub(super) fn save(&mut self) -> io::Result<SavedEvents> {
        self.write_state()?;
        let events = mem::take(&mut self.events);
        let backlog = &self.files.backlog;
        let stored = if events.is_empty() { Ok(()) } else { backlog.append(&events) };
        if let Err(error) = &stored {
            print_notice(&format!("hook: cannot keep events in {}: {error}", backlog.display_path()));
        }
        Ok(SavedEvents { events, is_stored: stored.is_ok() })
    }

    /// Returns the digest of the settings with which the monitor was started.
    pub(super) const fn monitor_settings_mut(&mut self) -> &mut Option<String> {
        &mut self.state.monitor_settings
    }

    pub(super) const fn calls(&self) -> &ToolCalls {
        &self.state.calls
    }

    pub(super) const fn calls_mut(&mut self) -> &mut ToolCalls {
        &mut self.state.calls
    }

    pub(super) const fn turns(&self) -> &DaemonTurns {
        &self.state.turns
    }

    pub(super) const fn turns_mut(&mut self) -> &mut DaemonTurns {
        &mut self.state.turns
    }

    pub(super) const fn cancel_acks_mut(&mut self) -> &mut CancelAcks {
        &mut self.state.cancel_acks
    }

    pub(super) const fn forwarded_messages_mut(&mut self) -> &mut ForwardedMessages {
        &mut self.state.forwarded_messages
    }

    pub(super) const fn needs_saving(&self) -> bool {
        self.is_changed || !self.events.is_empty()
    }

    fn write_state(&mut self) -> io::Result<()> {
        self.state.questions.retain(|open| open.is_unanswered() || self.files.is_hook_waiting_for_answer(&open.id));
        self.state.session.get_or_insert_with(|| self.files.session.clone());
        let json = simd_json::to_vec(&self.state).map_err(io::Error::other)?;
        if json != self.saved {
            self.file.write_all_at(&json, 0)?;
            self.file.set_len(json.len() as u64)?;
            self.saved = json;
        }
        Ok(())
    }

    /// Makes the backlog readable and keeps it within its limit. Agents rarely show a hook's standard error, so a loss
    /// is also reported by an event. No other event may be waiting to be saved.
    pub(super) fn repair_backlog(&mut self, filter: ContentFilter<'_>) {
        let backlog = &self.files.backlog;
        let repaired = backlog.repair(|loss| {
            print_notice(&format!("hook: {}: {}", backlog.display_path(), loss.message));
            let event = self.emit_backlog_loss_event(loss, filter);
            self.events.clear();
            self.write_state().map(|()| event)
        });
        if let Err(error) = repaired {
            print_notice(&format!("hook: cannot repair {}: {error}", backlog.display_path()));
        }
    }

    /// Adds the event that reports a loss, and returns its JSON.
    pub(super) fn emit_backlog_loss_event(&mut self, loss: &BacklogLoss, filter: ContentFilter<'_>) -> String {
        let mut event = error_event("hook-events-lost", loss.kind, &loss.message, filter);
        loss.count.iter().for_each(|count| event.data = event.payload_with_member("count", &count.to_string()));
        self.emit_event(&event).1
    }

    /// Adds an event with the next position, and returns its id and its JSON.
    pub(super) fn emit_event(&mut self, draft: &DraftEvent) -> (String, String) {
        let id = Uuid::now_v7().to_string();
        let event = self.emit_event_with_id(&id, draft);
        (id, event)
    }

    fn emit_event_with_id(&mut self, id: &str, draft: &DraftEvent) -> String {
        let source = self.state.source.as_deref().unwrap_or(event_builder::GENERIC_SOURCE);
        let mut event = event_builder::begin_event_with_id(id, &draft.kind, source, self.files.agent.name());
        if !draft.kind.starts_with("agent.") {
            event.string("session", &self.files.session);
            event.optional("run", draft.run.as_deref());
            if self.state.epoch > 0 {
                event.number("epoch", self.state.epoch);
            }
            event.number("seq", self.state.next_seq);
            self.state.next_seq += 1;
        }
        event.optional("subject", draft.subject.as_deref());
        event.optional("cause", draft.cause.as_deref());
        event.optional("severity", event_severity(&draft.kind));
        event.string("capture", &draft.capture);
        if draft.capture != "none" {
            let with_task = self.state.task.as_ref().and_then(|task| task.add_to_payload(draft));
            event.raw("data", with_task.as_ref().unwrap_or(&draft.data).as_bytes());
        }
        let event = finish_json(event);
        self.events.push(event.clone());
        event
    }

    fn current_run(&self, input: &HookInput<'_>) -> Option<String> {
        match (input.turn_id(), &self.state.review) {
            (Some(turn), Some(review)) if turn == review.outer_turn => Some(review.run.clone()),
            (turn, _) => turn.or_else(|| self.main_run()),
        }
    }

    /// Returns the id of the main agent's open run.
    pub(super) fn main_run(&self) -> Option<String> {
        self.state.run.as_ref().map(|run| run.id.clone())
    }

    /// Starts a run if Claude Code continues without a prompt, as it can when a subagent reports back. Consumers would
    /// take a step without a run for a step of any agent, and close that agent's question.
    pub(super) fn start_unprompted_run(&mut self, input: &HookInput<'_>, filter: ContentFilter<'_>) {
        if !input.subagent_id().is_empty() {
            self.state.has_subagents = true;
            return;
        }

        let is_step = matches!(input.name.as_str(), "PreToolUse" | "PermissionRequest");
        if is_step && input.agent == CodingAgent::ClaudeCode && self.state.has_subagents && self.state.run.is_none() {
            self.start_main_run(input, DraftEvent::new("run.started", filter, r#"{"trigger":"agent"}"#.to_owned()));
        }
    }

    /// Takes the task from `started`, which must be the session's next event.
    fn update_task(&mut self, started: &DraftEvent) {
        let origin = Position { epoch: self.state.epoch, seq: self.state.next_seq };
        if task::update(&mut self.state.task, started, origin) {
            self.state.masks.clone_from(&self.own_masks);
        }
    }

    /// Returns whether a hook is a prompt within Claude Code's running turn, as when the user types during it or a
    /// background command ends.
    fn is_prompt_during_turn(&self, input: &HookInput<'_>) -> bool {
        let is_prompt = input.name == "UserPromptSubmit" && input.subagent_id().is_empty();
        let running = self.state.run.as_ref().and_then(|run| run.prompt.clone());
        is_prompt && running.is_some() && running == input.identifier_member("prompt_id")
    }

    fn start_main_run(&mut self, input: &HookInput<'_>, started: DraftEvent) {
        let prompt = input.identifier_member("prompt_id").filter(|_| input.agent == CodingAgent::ClaudeCode);
        let continued = self.main_run().filter(|_| self.is_prompt_during_turn(input));
        let id = input.turn_id().or(continued).unwrap_or_else(|| Uuid::now_v7().to_string());
        self.open_main_run(id, input.text_member("transcript_path"), started);
        self.state.run.iter_mut().for_each(|run| run.prompt.clone_from(&prompt));
    }

    fn open_main_run(&mut self, id: String, transcript: Option<String>, mut started: DraftEvent) {
        self.state.review.take_if(|review| review.run != id);
        // Further input for a running turn repeats its id.
        let is_new_run = self.state.run.take_if(|run| run.id == id).is_none();
        // A run that was interrupted without a hook ends here.
        self.cancel_run("user", &started.capture);
        if is_new_run {
            self.update_task(&started);
        }

        started.run = Some(id.clone());
        let (event, _) = self.emit_event(&started);
        self.state.run = Some(OpenRun { id, event, subagent: String::new(), transcript, prompt: None });
    }

    /// Adds a hook's event, linked to its run and to the event that it completes.
    pub(super) fn add_hook_event(&mut self, input: &HookInput<'_>, mut draft: DraftEvent, filter: ContentFilter<'_>) {
        let is_main_agent = input.subagent_id().is_empty();
        draft.run = self.current_run(input);
        let had_ended = mem::replace(&mut self.state.has_ended, draft.kind == "session.ended");
        // Consumers would take another `run.started` for the end of a question that has moved to the terminal.
        let has_moved = |open: &OpenQuestion| open.has_moved && open.subagent.is_empty();
        if self.is_prompt_during_turn(input) && self.questions().iter().any(has_moved) {
            let message = user_message_event(draft.prompt().as_deref(), filter);
            self.emit_event(&DraftEvent { run: draft.run, ..message });
            return;
        }
        self.remove_questions_moved_to_terminal(input);

        let is_qwen = input.agent == CodingAgent::QwenCode;
        let is_current_run = self.state.run.as_ref().is_some_and(|run| Some(&run.id) == draft.run.as_ref());
        match draft.kind.as_str() {
            // Qwen Code submits each tool's result as an empty prompt.
            "run.started" if is_qwen && (is_current_run || !is_main_agent) && input.text_member("prompt").is_none() => {
                return;
            }
            // Gemini CLI reports a session's end up to three times, and Codex's daemon can do so after the monitor.
            "session.ended" if had_ended => return,
            // The transcript may have shown the interrupt first.
            "run.cancelled" if input.is_claude_interrupt() && draft.run.is_none() => return,
            "run.started" if is_main_agent => return self.start_main_run(input, draft),
            "run.started" if !is_current_run && let Some(id) = input.turn_id() => {
                // Further input for a running turn repeats its id.
                self.take_open_run(&id);
                self.end_subagent_run(&input.subagent_id(), "run.cancelled", &draft.capture);
                let run = OpenRun::new(input, id, self.emit_event(&draft).0);
                let runs = &mut self.state.subagent_runs;
                runs.drain(..runs.len().saturating_sub(SUBAGENT_RUNS_MAX - 1));
                runs.push(run);
                return;
            }
            "delegation.subagent.stopped" => {
                self.end_subagent_run(&input.subagent_id(), "run.finished", &draft.capture);
                self.state.turns.end_subagent_turn(&input.subagent_id());
            }
            "run.finished" | "run.failed" | "run.cancelled" => {
                draft.cause = draft.run.as_ref().and_then(|id| self.take_open_run(id)).map(|run| run.event);
                return self.emit_run_end(draft);
            }
            // A compaction repeats this event. Without a run, it would close the questions of all agents.
            "session.started" if input.is_compaction() && self.questions().iter().any(|open| open.has_moved) => {
                draft.run.get_or_insert_with(|| Uuid::now_v7().to_string());
            }
            "session.started" => draft.run = None,
            "session.ended" => {
                self.prepare_session_end(&draft.capture);
                draft.run = None;
            }
            "tool.completed" | "tool.failed" | "tool.denied" => {
                draft.cause = self.state.calls.take_ended(input).map(|call| call.event);
            }
            _ => {}
        }

        let (event, _) = self.emit_event(&draft);
        if draft.kind == "tool.requested" {
            self.state.calls.add(input, event);
        }

        // Qwen Code and Claude Code can return to their prompt without a `Stop`.
        if is_main_agent && input.is_idle_notice() {
            self.cancel_run("user", &draft.capture);
        }
    }
}

/// Returns an `error.raised` event.
pub(super) fn error_event(code: &str, kind: &str, message: &str, filter: ContentFilter<'_>) -> DraftEvent {
    let mut data = ObjectWriter::default();
    data.raw("error", &error_object(kind, message, filter));
    data.string("code", code);
    DraftEvent::new("error.raised", filter, finish_json(data))
}

/// Returns the `error` member of a payload. It has the message only if the `filter` allows text.
fn error_object(kind: &str, message: &str, filter: ContentFilter<'_>) -> Vec<u8> {
    let mut error = ObjectWriter::default();
    error.string("type", kind);
    error.optional("message", filter.filter_text(message).as_deref());
    error.finish()
}

/// Returns the severity of an event type, unless it is `info`. A relay never drops the higher ones for slow consumers.
pub(super) fn event_severity(kind: &str) -> Option<&'static str> {
    match kind {
        "tool.failed" | "run.failed" => Some("error"),
        "tool.denied" | "attention.timeout" | "control.rejected" | "error.raised" => Some("warning"),
        "run.cancelled" | "control.accepted" | PRESENCE => Some("notice"),
        _ => kind.starts_with("attention.").then_some("notice"),
    }
}
