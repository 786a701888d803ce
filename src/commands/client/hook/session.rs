//! The state that the hook processes of one agent session share: the next position, the current run and the open
//! questions.
//!
//! The state is a small JSON file whose size does not grow with the session. A process locks the file, numbers its
//! events, and publishes them before it unlocks the file. Two more kinds of file are only locked, which shows that a
//! process is alive: one for the session's listener, and one for each hook that waits for an answer.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::mem;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::content::short_hash;
use super::mapping::{DraftEvent, HookInput, json};
use super::question::AgentQuestion;
use super::{HookResult, origin, user_directory};
use crate::commands::client::compose;
use crate::ops::config::{CodingAgent, HookCommand};
use crate::wire::json::ObjectWriter;

/// Unfinished tool calls that are remembered, to link each result to its request. The oldest is forgotten first.
const CALLS_MAX: usize = 64;
/// The files of a session that has been idle for this long are removed.
const IDLE_MAX: Duration = Duration::from_secs(30 * 86_400);

pub(super) struct SessionFiles {
    agent: CodingAgent,
    session: String,
    /// The `source` for a session that has no state yet.
    source: String,
    directory: PathBuf,
    /// The start of each file's name.
    pub(super) key: String,
}

/// Shows that a hook is waiting for an answer, until it is dropped or the process is killed.
pub(super) struct WaitingMark {
    path: PathBuf,
    _lock: File,
}

impl Drop for WaitingMark {
    fn drop(&mut self) {
        let _already_removed = fs::remove_file(&self.path);
    }
}

impl SessionFiles {
    pub(super) fn new(command: &HookCommand, session: &str) -> HookResult<Self> {
        let directory = user_directory("XDG_STATE_HOME", ".local/state")?.join("aep-relay/hooks");
        DirBuilder::new().recursive(true).mode(0o700).create(&directory).map_err(|error| {
            format!("cannot create {}: {error}; set XDG_STATE_HOME to a writable directory", directory.display())
        })?;
        let key = short_hash(format!("{} {} {session}", command.agent.name(), command.url).as_bytes());
        Ok(Self { agent: command.agent, session: session.to_owned(), source: origin::source(command), directory, key })
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.directory.join(format!("{}.{suffix}", self.key))
    }

    /// Waits for the session's lock and reads its state.
    ///
    /// Without a readable state, numbering restarts. Unless the session `is_new`, the relay may hold earlier events of
    /// it, so the current time becomes the epoch: it is higher than any epoch used before.
    pub(super) fn lock(&self, is_new: bool) -> io::Result<LockedSession<'_>> {
        let mut file = open(&self.path("json"))?;
        file.lock()?;
        let mut saved = Vec::new();
        file.read_to_end(&mut saved)?;
        let state = simd_json::from_slice(&mut saved.clone()).unwrap_or_else(|_| HookState {
            epoch: if is_new && saved.is_empty() { 0 } else { now_ms() / 1000 },
            source: Some(self.source.clone()),
            ..HookState::default()
        });
        Ok(LockedSession { files: self, file, saved, state, events: Vec::new() })
    }

    /// Takes the listener's lock, or returns `None` if a listener is running.
    pub(super) fn lock_listener(&self) -> io::Result<Option<File>> {
        try_lock(&self.path("listener"))
    }

    pub(super) fn mark_waiting(&self, question: &str) -> io::Result<WaitingMark> {
        let path = self.path(question);
        let lock = open(&path)?;
        lock.lock()?;
        Ok(WaitingMark { path, _lock: lock })
    }

    /// Returns whether the hook that asked `question` is still running. Removes the file that a killed hook has left.
    pub(super) fn is_waiting(&self, question: &str) -> bool {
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

fn open(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.map_err(|error| io::Error::other(format!("cannot open {}: {error}", path.display())))
}

fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the Unix time in milliseconds.
pub(super) fn now_ms() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct HookState {
    epoch: u64,
    next_seq: u64,
    /// Consumers identify a session by its source and name, so the source stays the same if the host name changes.
    /// It is missing if a version that named no machine began the session.
    source: Option<String>,
    run: Option<OpenSpan>,
    calls: Vec<OpenSpan>,
    questions: Vec<OpenQuestion>,
}

/// A run or tool call that has not ended.
#[derive(Debug, Serialize, Deserialize)]
struct OpenSpan {
    id: String,
    /// The id of the event that started it.
    event: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum QuestionStage {
    /// The listener has yet to publish it.
    Queued,
    Published,
    /// Published, but it can be answered only in the agent's terminal.
    InTerminal,
    /// Ended. It stays in the state until its hook has exited.
    Closed,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpenQuestion {
    /// The id of its `attention.requested` event.
    pub(super) id: String,
    pub(super) stage: QuestionStage,
    /// The `attention.requested` event. Its payload is removed once it is published.
    event: DraftEvent,
    topic: String,
    subagent: String,
    asked_ms: u64,
    pub(super) expires_ms: u64,
    /// The answer for the agent, as JSON.
    pub(super) answer: Option<String>,
    /// Why there is no answer.
    pub(super) reason: String,
}

impl OpenQuestion {
    /// Returns whether the listener is responsible for it.
    pub(super) fn awaits_answer(&self) -> bool {
        matches!(self.stage, QuestionStage::Queued | QuestionStage::Published)
    }
}

pub(super) enum QuestionEnd<'a> {
    /// Answered. Holds the JSON of the recorded answer, and the command's id unless the answer came from the terminal.
    Answered(&'a str, Option<&'a str>),
    TimedOut,
    /// Without an answer, for this reason.
    Dismissed(&'a str),
}

/// A session's state while this process holds its lock.
pub(super) struct LockedSession<'a> {
    files: &'a SessionFiles,
    file: File,
    /// The content of the file.
    saved: Vec<u8>,
    state: HookState,
    /// Events that have a position and must be published before the lock is released.
    events: Vec<String>,
}

impl LockedSession<'_> {
    /// Writes the state if it has changed, and returns the events to publish. Their positions are never reused, even if
    /// publishing fails, so consumers can see that events are missing.
    pub(super) fn save(&mut self) -> io::Result<Vec<String>> {
        self.state.questions.retain(|open| open.stage != QuestionStage::Closed || self.files.is_waiting(&open.id));
        let json = simd_json::to_vec(&self.state).map_err(io::Error::other)?;
        if json != self.saved {
            self.file.write_all_at(&json, 0)?;
            self.file.set_len(json.len() as u64)?;
            self.saved = json;
        }
        Ok(mem::take(&mut self.events))
    }

    /// Adds an event with the next position, and returns its id and its JSON.
    pub(super) fn emit(&mut self, draft: &DraftEvent) -> (String, String) {
        let id = Uuid::now_v7().to_string();
        let event = self.emit_as(&id, draft);
        (id, event)
    }

    fn emit_as(&mut self, id: &str, draft: &DraftEvent) -> String {
        let source = self.state.source.as_deref().unwrap_or(compose::GENERIC_SOURCE);
        let mut event = compose::begin_with_id(id, &draft.kind, source, self.files.agent.name());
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
        event.optional("severity", severity(&draft.kind));
        event.string("capture", &draft.capture);
        if draft.capture != "none" {
            event.raw("data", draft.data.as_bytes());
        }
        let event = json(event);
        self.events.push(event.clone());
        event
    }

    fn current_run(&self, input: &HookInput<'_>) -> Option<String> {
        input.word("turn_id").or_else(|| self.state.run.as_ref().map(|run| run.id.clone()))
    }

    /// Adds a hook's event, linked to its run and to the event that it completes.
    pub(super) fn record(&mut self, input: &HookInput<'_>, mut draft: DraftEvent) {
        let is_main_agent = input.subagent().is_empty();
        let call = input.word("tool_use_id");
        draft.run = self.current_run(input);
        match draft.kind.as_str() {
            "run.started" if is_main_agent => {
                let id = input.word("turn_id").unwrap_or_else(|| Uuid::now_v7().to_string());
                // Claude Code has no hook for an interrupt, so an interrupted run ends here.
                self.state.run.take_if(|run| run.id == id);
                self.cancel_run("user", &draft.capture);
                draft.run = Some(id.clone());
                self.state.run = Some(OpenSpan { id, event: self.emit(&draft).0 });
                return;
            }
            "run.finished" | "run.failed" | "run.cancelled" => {
                draft.cause = self.state.run.take_if(|run| Some(&run.id) == draft.run.as_ref()).map(|run| run.event);
            }
            "session.started" => draft.run = None,
            "session.ended" => {
                self.cancel_run("shutdown", &draft.capture);
                self.state.calls.clear();
                draft.run = None;
            }
            "tool.completed" | "tool.failed" | "tool.denied" => {
                let index = self.state.calls.iter().position(|open| Some(&open.id) == call.as_ref());
                draft.cause = index.map(|index| self.state.calls.remove(index).event);
            }
            _ => {}
        }
        let (event, _) = self.emit(&draft);
        if let Some(id) = call.filter(|_| draft.kind == "tool.requested") {
            self.state.calls.drain(..self.state.calls.len().saturating_sub(CALLS_MAX - 1));
            self.state.calls.push(OpenSpan { id, event });
        }
    }

    fn cancel_run(&mut self, by: &str, capture: &str) {
        let Some(run) = self.state.run.take() else { return };
        self.emit(&DraftEvent {
            kind: "run.cancelled".to_owned(),
            capture: capture.to_owned(),
            run: Some(run.id),
            subject: None,
            cause: Some(run.event),
            data: format!(r#"{{"by":"{by}"}}"#),
        });
    }

    pub(super) fn questions(&self) -> &[OpenQuestion] {
        &self.state.questions
    }

    pub(super) fn question(&self, id: &str) -> Option<&OpenQuestion> {
        self.state.questions.iter().find(|open| open.id == id)
    }

    pub(super) fn question_mut(&mut self, id: &str) -> Option<&mut OpenQuestion> {
        self.state.questions.iter_mut().find(|open| open.id == id)
    }

    /// Adds a question for the listener to publish, and returns its id.
    pub(super) fn queue(&mut self, input: &HookInput<'_>, question: &AgentQuestion, wait: Duration) -> String {
        let (id, now) = (Uuid::now_v7().to_string(), now_ms());
        let event = DraftEvent { run: self.current_run(input), ..question.event.clone() };
        self.state.questions.push(OpenQuestion {
            id: id.clone(),
            stage: QuestionStage::Queued,
            event,
            topic: input.topic(),
            subagent: input.subagent(),
            asked_ms: now,
            expires_ms: now.saturating_add(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
            answer: None,
            reason: String::new(),
        });
        id
    }

    /// Adds the event of a question that only the agent's terminal can answer.
    pub(super) fn ask_in_terminal(&mut self, input: &HookInput<'_>, question: &AgentQuestion) {
        // Claude Code also sends a notification about a request that is already shown.
        if input.name == "Notification" && self.questions().iter().any(|open| open.stage != QuestionStage::Closed) {
            return;
        }
        let id = self.queue(input, question, Duration::ZERO);
        self.publish_question(&id, QuestionStage::InTerminal);
    }

    /// Adds the event of a queued question and moves the question to `stage`. Returns the event and its payload.
    pub(super) fn publish_question(&mut self, id: &str, stage: QuestionStage) -> Option<(String, String)> {
        let open = self.question_mut(id)?;
        open.stage = stage;
        let data = mem::take(&mut open.event.data);
        let channel = if stage == QuestionStage::InTerminal {
            r#""respond_via":["oob"]"#.to_owned()
        } else {
            let expiry = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(open.expires_ms));
            format!(r#""respond_via":["control"],"expires_at":"{expiry}""#)
        };
        let draft = DraftEvent { data: format!("{},{channel}}}", data.strip_suffix('}')?), ..open.event.clone() };
        Some((self.emit_as(id, &draft), data))
    }

    /// Closes a question. If it was published, adds the events that end it.
    pub(super) fn close_question(&mut self, id: &str, end: &QuestionEnd<'_>) {
        let Some(open) = self.question_mut(id).filter(|open| open.stage != QuestionStage::Closed) else { return };
        let was_published = mem::replace(&mut open.stage, QuestionStage::Closed) != QuestionStage::Queued;
        open.event.data.clear();
        open.reason = match end {
            QuestionEnd::Answered(..) => "the question was answered there",
            QuestionEnd::TimedOut => "no answer arrived in time",
            QuestionEnd::Dismissed(reason) => reason,
        }
        .to_owned();
        let waited = now_ms().saturating_sub(open.asked_ms);
        let about = DraftEvent { subject: Some(id.to_owned()), cause: Some(id.to_owned()), ..open.event.clone() };
        let event = |kind: &str, data: String| DraftEvent { kind: kind.to_owned(), data, ..about.clone() };
        let resolved = |how| event("attention.resolved", format!(r#"{{"resolution":"{how}","latency_ms":{waited}}}"#));
        let last = match *end {
            _ if !was_published => return,
            QuestionEnd::Answered(answer, command) => {
                let mut data = ObjectWriter::default();
                data.raw("answer", answer.as_bytes());
                data.string("via", if command.is_some() { "control" } else { "oob" });
                let cause = Some(command.unwrap_or(id).to_owned());
                let (answered, _) = self.emit(&DraftEvent { cause, ..event("attention.answered", json(data)) });
                DraftEvent { cause: Some(answered), ..resolved("answered") }
            }
            QuestionEnd::TimedOut => event("attention.timeout", format!(r#"{{"after_ms":{waited}}}"#)),
            QuestionEnd::Dismissed(_) => resolved("dismissed"),
        };
        self.emit(&last);
    }

    /// Closes the questions that a hook shows to be over, because the agent has moved on.
    pub(super) fn close_settled_questions(&mut self, input: &HookInput<'_>) {
        if self.state.questions.is_empty() {
            return;
        }
        let (topic, subagent) = (input.topic(), input.subagent());
        let is_settled = |open: &&OpenQuestion| {
            let (is_own, is_in_terminal) = (open.subagent == subagent, open.stage == QuestionStage::InTerminal);
            match input.name.as_str() {
                "SessionEnd" => true,
                "Stop" | "StopFailure" | "Interrupt" | "SubagentStop" => is_own,
                "UserPromptSubmit" | "SessionStart" => is_in_terminal,
                "ElicitationResult" => is_own && (open.topic == topic || is_in_terminal),
                // Claude Code can show its own dialog while the hook waits. Codex cannot, so there a finished call
                // with the same arguments is a different call.
                "PostToolUse" | "PostToolUseFailure" | "PermissionDenied" => {
                    is_own && (is_in_terminal || (open.topic == topic && input.agent == CodingAgent::ClaudeCode))
                }
                _ => false,
            }
        };
        let settled: Vec<String> = self.questions().iter().filter(is_settled).map(|open| open.id.clone()).collect();
        let action = input.word("action").filter(|action| ["accept", "decline", "cancel"].contains(&action.as_str()));
        let answer =
            action.filter(|_| input.name == "ElicitationResult").map(|word| format!(r#"{{"option":"{word}"}}"#));
        let end = match &answer {
            Some(answer) => QuestionEnd::Answered(answer, None),
            None => QuestionEnd::Dismissed("the agent no longer waits for this answer"),
        };
        settled.iter().for_each(|id| self.close_question(id, &end));
    }
}

/// Returns the severity of an event type, unless it is `info`. A relay never drops the higher ones for slow consumers.
pub(super) fn severity(kind: &str) -> Option<&'static str> {
    match kind {
        "tool.failed" | "run.failed" => Some("error"),
        "tool.denied" | "attention.timeout" | "control.rejected" => Some("warning"),
        "run.cancelled" | "control.accepted" => Some("notice"),
        _ => kind.starts_with("attention.").then_some("notice"),
    }
}
