//! Ends the runs and sessions whose end has no hook of its own.

use std::{fs, mem};

use serde::{Deserialize, Serialize};
use simd_json::json;
use simd_json::prelude::Writable;

use super::{HookState, LockedSession, OpenRun, QuestionEnd, SessionFiles, error_object};
use crate::cli::CodingAgent;
use crate::coding_agents::hook::claude_transcript;
use crate::coding_agents::hook::codex_transcript::{self, TurnFailure};
use crate::coding_agents::hook::content_filter::ContentFilter;
use crate::coding_agents::hook::event_mapping::{DraftEvent, finish_json};
use crate::coding_agents::hook::process::SessionProcesses;
use crate::wire::json::ObjectWriter;

/// What a monitor needs to know in order to end a session.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MonitoredSession {
    name: String,
    /// The path of its backlog, which identifies the agent, the relay and the session prefix.
    backlog: String,
    processes: SessionProcesses,
}

impl SessionFiles {
    /// Returns the names of the sessions that share this one's backlog, and that had a monitor and have not ended.
    pub(crate) fn monitored_sessions(&self) -> Vec<String> {
        let paths = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let states = paths.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
        // A file that a hook is writing may be unreadable, but its session is then alive.
        let states = states.filter_map(|path| simd_json::from_slice::<HookState>(&mut fs::read(path).ok()?).ok());
        let sessions = states.filter_map(|state| state.monitored);
        sessions.filter(|session| session.backlog == self.backlog.display_path()).map(|session| session.name).collect()
    }
}

impl LockedSession<'_> {
    /// Returns the processes that run the session, unless it has ended.
    pub(crate) fn monitored_processes(&self) -> Option<&SessionProcesses> {
        self.state.monitored.as_ref().map(|session| &session.processes)
    }

    pub(crate) fn set_monitored_processes(&mut self, processes: SessionProcesses) {
        let name = self.files.session.clone();
        let backlog = self.files.backlog.display_path();
        self.state.monitored = Some(MonitoredSession { name, backlog, processes });
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.state.has_ended
    }

    /// Ends the questions, the runs and the session of an agent that has gone.
    pub(crate) fn end_session_of_exited_agent(&mut self, filter: ContentFilter<'_>) {
        for id in self.questions().iter().map(|open| open.id.clone()).collect::<Vec<_>>() {
            self.close_question(&id, &QuestionEnd::Dismissed("the agent's process has exited"));
        }
        self.end_failed_runs(filter);
        let ended = DraftEvent::new("session.ended", filter, r#"{"reason":"killed"}"#.to_owned());
        self.prepare_session_end(&ended.capture);
        self.emit_event(&ended);
        self.state.has_ended = true;
    }

    /// Cancels the open runs, and forgets what only a running session needs.
    pub(super) fn prepare_session_end(&mut self, capture: &str) {
        for run in mem::take(&mut self.state.subagent_runs) {
            self.end_run(run, "run.cancelled", r#"{"by":"shutdown"}"#.to_owned(), capture);
        }
        self.cancel_run("shutdown", capture);
        self.state.forget_work();
        self.state.questions.iter_mut().for_each(|open| open.has_moved = false);
        self.state.monitored = None;
    }

    /// Ends the open runs whose transcript shows that they have failed.
    pub(crate) fn end_failed_runs(&mut self, filter: ContentFilter<'_>) {
        if self.files.agent != CodingAgent::Codex {
            return;
        }

        let open = self.state.subagent_runs.iter().chain(&self.state.run);
        let failed = open.filter_map(|run| {
            Some((run.id.clone(), codex_transcript::read_turn_failure(run.transcript.as_ref()?, &run.id)?))
        });
        for (id, failure) in failed.collect::<Vec<_>>() {
            self.end_failed_run(&id, &failure, filter);
        }
    }

    /// Ends a run with `run.failed`, if it is open.
    pub(super) fn end_failed_run(&mut self, id: &str, failure: &TurnFailure, filter: ContentFilter<'_>) {
        let Some(run) = self.take_open_run(id) else { return };
        let mut data = ObjectWriter::default();
        data.string("reason", &failure.code);
        data.raw("error", &error_object(&failure.code, &failure.message, filter));
        self.end_run(run, "run.failed", finish_json(data), filter.level.as_str());
    }

    /// Ends the main agent's questions and run if the user has pressed Esc at Claude Code's prompt. Without the
    /// `Interrupt` hook, the phone would ring before any hook shows that.
    pub(crate) fn end_run_interrupted_at_question(&mut self, filter: ContentFilter<'_>) {
        if self.files.agent != CodingAgent::ClaudeCode {
            return;
        }
        let Some(latest) = self.questions().iter().rfind(|open| open.blocks_subagent("")) else { return };
        let Some(transcript) = self.state.run.as_ref().and_then(|run| run.transcript.as_ref()) else { return };

        if claude_transcript::last_interrupt_ms(transcript) >= Some(latest.asked_ms) {
            self.dismiss_questions(|open| open.blocks_subagent(""));
            self.cancel_run("user", filter.level.as_str());
        }
    }

    /// Removes an open run of the main agent or of a subagent.
    pub(super) fn take_open_run(&mut self, id: &str) -> Option<OpenRun> {
        let main = self.state.run.take_if(|run| run.id == id);
        main.or_else(|| self.state.subagent_runs.extract_if(.., |run| run.id == id).next())
    }

    /// Ends the open run of a subagent with an event of this `kind`. Codex has no `Stop` for such a run.
    pub(super) fn end_subagent_run(&mut self, subagent: &str, kind: &str, capture: &str) {
        let run = self.state.subagent_runs.extract_if(.., |run| run.subagent == subagent).next();
        if let Some(run) = run {
            self.end_run(run, kind, "{}".to_owned(), capture);
        }
    }

    /// Cancels the open run of the main agent.
    pub(super) fn cancel_run(&mut self, by: &str, capture: &str) {
        if let Some(run) = self.state.run.take() {
            self.end_run(run, "run.cancelled", json!({"by": by}).encode(), capture);
        }
    }

    pub(super) fn end_run(&mut self, run: OpenRun, kind: &str, data: String, capture: &str) {
        let kind = kind.to_owned();
        let capture = capture.to_owned();
        self.emit_run_end(DraftEvent { kind, capture, run: Some(run.id), subject: None, cause: Some(run.event), data });
    }
}
