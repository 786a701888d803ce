//! The background process that publishes a session's questions and receives their answers.
//!
//! Several hooks of a session can wait at once, but a relay refuses commands for a session that two connections claim.
//! So the first hook with a question starts one listener, which runs until no question is open. Hooks queue questions
//! and the listener exits only under the session's lock, so a question is never left without a listener.

use std::collections::{HashMap, VecDeque};
use std::env;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::content::ContentPolicy;
use super::mapping::{DraftEvent, json, text_of};
use super::session::{LockedSession, QuestionEnd, QuestionStage, SessionFiles, now_ms};
use super::{HookResult, POLL_INTERVAL, answer};
use crate::commands::client::error::{LinkError, RelayRefusal};
use crate::commands::client::link::RelayLink;
use crate::commands::client::socket::RelaySocket;
use crate::ops::config::{CodingAgent, Config, HookCommand};
use crate::wire::json::{Kind, ObjectWriter, Value, value_at};

/// How long published questions survive without a connection, which is long enough for a relay to restart.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// Acknowledgements that are kept in order to repeat them when a command is retried.
const ACKS_MAX: usize = 64;

const WATCH_ONLY: &str = "the relay has no token, so it accepts no answers; start it with --token-file";

/// Starts the session's listener unless it is running. The caller holds the session's lock.
pub(super) fn start(files: &SessionFiles, session: &str) -> HookResult<()> {
    let Some(lock) = files.lock_listener()? else { return Ok(()) };
    let mut listener = Command::new(env::current_exe()?);
    listener.args(env::args_os().skip(1)).arg(format!("--listen-for={session}"));
    // The listener inherits its lock as standard input. It must not hold the pipes that the agent reads to their end,
    // and must survive when the agent kills this hook's process group.
    listener.stdin(lock).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    listener.spawn().map_err(|error| format!("cannot start the process that receives answers: {error}"))?;
    Ok(())
}

/// Serves the session's questions until none is open.
pub(super) fn run(command: &HookCommand, config: &Config, session: &str) -> HookResult<()> {
    let files = SessionFiles::new(command, session)?;
    let mut listener = AnswerListener {
        command,
        files: &files,
        link: RelayLink::configured(&command.url, config),
        policy: ContentPolicy::new(command, config),
        questions: HashMap::new(),
        commands: VecDeque::new(),
        acks: VecDeque::new(),
        lost: None,
    };
    let mut session = loop {
        let error = match listener.serve() {
            Ok(session) => break session,
            Err(error) => error,
        };
        let is_final = matches!(error.downcast_ref(), Some(LinkError::Refused(refusal)) if !refusal.is_temporary());
        let lost = *listener.lost.get_or_insert_with(Instant::now);
        let is_over = is_final || lost.elapsed() > RECONNECT_TIME.max(command.timeout);
        let mut session = files.lock(false)?;
        // A hook whose question has not been published does not wait for the relay to return.
        let failed = session.questions().iter().filter(|open| {
            open.stage == QuestionStage::Queued || (open.awaits_answer() && (is_over || !files.is_waiting(&open.id)))
        });
        for id in failed.map(|open| open.id.clone()).collect::<Vec<_>>() {
            session.close_question(&id, &QuestionEnd::Dismissed(&error.to_string()));
        }
        if is_idle(&session) {
            break session;
        }
        session.save()?;
        drop(session);
        thread::sleep(RECONNECT_INTERVAL);
    };
    session.save()?;
    // The next hook that gets the session's lock must see that there is no listener.
    Ok(File::from(io::stdin().as_fd().try_clone_to_owned()?).unlock()?)
}

/// Returns the first frame of a connection that receives answers.
pub(super) fn hello(agent: CodingAgent, instance: &str) -> String {
    format!(
        r#"{{"type":"hello","versions":["0.1"],"role":"emitter",
            "identity":{{"agent":"{}","instance":"hook-{instance}"}},
            "capabilities":{{"control":{{"accepts":["control.attention.respond"]}}}}}}"#,
        agent.name()
    )
}

fn is_idle(session: &LockedSession<'_>) -> bool {
    !session.questions().iter().any(|open| open.awaits_answer())
}

struct AnswerListener<'a> {
    command: &'a HookCommand,
    files: &'a SessionFiles,
    link: RelayLink,
    policy: ContentPolicy,
    /// The event and the payload of each published question, by id.
    questions: HashMap<String, (String, String)>,
    /// Commands that have been received but not handled.
    commands: VecDeque<String>,
    /// The source and id of recent commands, each with its acknowledgement.
    acks: VecDeque<([String; 2], String)>,
    /// When the connection was lost.
    lost: Option<Instant>,
}

impl<'a> AnswerListener<'a> {
    /// Connects and serves until no question is open. Returns the session still locked, with the connection closed.
    fn serve(&mut self) -> HookResult<LockedSession<'a>> {
        let mut socket = self.link.socket_with(&hello(self.command.agent, &self.files.key))?;
        let accepts_answers = self.accepts_answers();
        // Publishing the questions again claims the session, and restores them if the relay has lost them.
        let mut repeated: Vec<String> = self.questions.keys().cloned().collect();
        repeated.sort();
        loop {
            let mut session = self.files.lock(false)?;
            let open = repeated.drain(..).filter(|id| session.question(id).is_some_and(|open| open.awaits_answer()));
            let mut events: Vec<String> = open.filter_map(|id| Some(self.questions.get(&id)?.0.clone())).collect();
            let queued = self.update_questions(&mut session, accepts_answers);
            while let Some(command) = self.commands.pop_front() {
                events.extend(self.handle(&mut session, &command));
            }
            events.extend(session.save()?);
            if let Err(error) = self.send(&mut socket, &events) {
                queued.iter().for_each(|id| session.close_question(id, &QuestionEnd::Dismissed(&error.to_string())));
                session.save()?;
                return Err(error.into());
            }
            self.lost = None;
            if is_idle(&session) && self.commands.is_empty() {
                socket.close(self.command.timeout);
                return Ok(session);
            }
            drop(session);
            if let Some(message) = socket.receive_until(Instant::now() + POLL_INTERVAL)? {
                self.receive(&message)?;
            }
        }
    }

    /// Returns false if the relay has no token, which disables commands. Such a relay shows its state to anyone.
    fn accepts_answers(&self) -> bool {
        let is_open = self.link.anonymous().get("/healthz").is_ok_and(|health| health.contains("\"connections\""));
        let connections = if is_open { self.link.get("/connections").unwrap_or_default() } else { String::new() };
        let control = value_at(&connections, 0).and_then(|root| root.member("relay")?.member("control"));
        control.is_none_or(|control| control.kind != Kind::False)
    }

    /// Closes questions that have expired or lost their hook. Publishes queued ones, and returns their ids.
    fn update_questions(&mut self, session: &mut LockedSession<'_>, accepts_answers: bool) -> Vec<String> {
        let open = session.questions().iter().filter(|open| open.awaits_answer());
        let open: Vec<_> = open.map(|open| (open.id.clone(), open.stage, open.expires_ms)).collect();
        self.questions.retain(|id, _| open.iter().any(|(open, ..)| open == id));
        let mut queued = Vec::new();
        for (id, stage, expires_ms) in open {
            let is_queued = stage == QuestionStage::Queued;
            if !is_queued && now_ms() >= expires_ms {
                session.close_question(&id, &QuestionEnd::TimedOut);
            } else if !self.files.is_waiting(&id) || !(is_queued || self.questions.contains_key(&id)) {
                session.close_question(&id, &QuestionEnd::Dismissed("the process that receives answers has stopped"));
            } else if is_queued && accepts_answers {
                let event = session.publish_question(&id, QuestionStage::Published);
                self.questions.extend(event.map(|event| (id.clone(), event)));
                queued.push(id);
            } else if is_queued {
                session.publish_question(&id, QuestionStage::InTerminal);
                if let Some(open) = session.question_mut(&id) {
                    WATCH_ONLY.clone_into(&mut open.reason);
                }
            }
        }
        queued
    }

    /// Accepts or rejects a command. For a retried command, returns the earlier acknowledgement instead.
    fn handle(&mut self, session: &mut LockedSession<'_>, command: &str) -> Option<String> {
        let command = value_at(command.trim_start(), 0)?;
        let key = [text_of(command, "source")?, text_of(command, "id")?];
        if let Some((_, ack)) = self.acks.iter().find(|(known, _)| *known == key) {
            return Some(ack.clone());
        }
        let filter = self.policy.questions();
        let verdict = self.validate(session, command);
        let mut data = ObjectWriter::default();
        if let Err(detail) = &verdict {
            data.string("reason", "invalid");
            data.optional("detail", filter.text(detail).as_deref());
        }
        let kind = if verdict.is_ok() { "control.accepted" } else { "control.rejected" };
        let (_, ack) =
            session.emit(&DraftEvent { cause: Some(key[1].clone()), ..DraftEvent::new(kind, filter, json(data)) });
        if let Ok((id, answer)) = verdict {
            session.close_question(&id, &QuestionEnd::Answered(&answer.recorded, Some(&key[1])));
            session.question_mut(&id)?.answer = Some(answer.applied);
        }
        self.acks.push_front((key, ack));
        self.acks.truncate(ACKS_MAX);
        None
    }

    /// Returns the id of the question that a command answers, and the answer.
    fn validate(
        &self,
        session: &LockedSession<'_>,
        command: Value<'_>,
    ) -> Result<(String, answer::ValidAnswer), String> {
        let id = text_of(command, "subject").or_else(|| text_of(command, "cause")).unwrap_or_default();
        let is_open = session.question(&id).is_some_and(|open| open.stage == QuestionStage::Published);
        let (_, question) = self
            .questions
            .get(&id)
            .filter(|_| is_open)
            .ok_or("the agent is not waiting for this answer; set subject to the id of an open question")?;
        let given = command.member("data").and_then(|data| data.member("answer")).ok_or("data.answer is missing")?;
        Ok((id, answer::validate(question, given, self.policy.questions())?))
    }

    /// Publishes events, and waits until the relay has buffered them.
    fn send(&mut self, socket: &mut RelaySocket, events: &[String]) -> Result<(), LinkError> {
        if events.is_empty() {
            return Ok(());
        }
        events.iter().try_for_each(|event| socket.send(event))?;
        socket.send(r#"{"type":"ping","t":0}"#)?;
        let deadline = Instant::now() + self.command.timeout;
        while let Some(message) = socket.receive_until(deadline)? {
            if self.receive(&message)? {
                return Ok(());
            }
        }
        Err(LinkError::Failed(format!("{} did not confirm the events in time; see --timeout", self.command.url)))
    }

    /// Handles a message from the relay, queueing it if it is an answer. Returns whether it is a `pong`.
    fn receive(&mut self, message: &str) -> Result<bool, LinkError> {
        match value_at(message.trim_start(), 0).and_then(|message| text_of(message, "type")).as_deref() {
            Some("pong") => return Ok(true),
            Some("error") => return Err(LinkError::Refused(RelayRefusal::read(0, message))),
            Some("control.attention.respond") => self.commands.push_back(message.to_owned()),
            _ => {}
        }
        Ok(false)
    }
}
