//! The simulated agents of `aep-relay demo`. Each is an ordinary WebSocket emitter that claims a session, repeats a
//! script and handles commands. They run no tools.

use std::collections::VecDeque;
use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use simd_json::json;
use simd_json::prelude::Writable;

use super::script::{self, ScriptedEvent};
use crate::client::event_attributes::{EventAttributes, EventPosition};
use crate::client::event_builder;
use crate::client::relay_link::RelayLink;
use crate::client::socket::RelaySocket;

/// Delay between the events of a run.
const STEP_DELAY: Duration = Duration::from_secs(1);
const RUN_DELAY: Duration = Duration::from_secs(10);
/// Events that are sent without delay at startup, so that the watch page opens with a question to answer.
const OPENING_EVENTS: usize = 3;
/// Acknowledgements that an agent remembers in order to repeat them when a command is retried.
const ACKS_MAX: usize = 64;
/// The tool that the coder asks about. As in a hook's request, it is the question's `subject`.
const ASKED_TOOL: &str = "Bash";

/// Connects the agents and runs each on a detached thread until its connection closes.
pub(super) fn start(link: &RelayLink) -> Result<(), Box<dyn Error>> {
    for (role, session, script) in script::AGENTS {
        let mut agent = SimulatedAgent::connect(link, role, script)?;
        agent.emit(("session.started", "info", session), &[])?;
        (0..OPENING_EVENTS).try_for_each(|_| agent.emit_next_event())?;
        thread::Builder::new().name(format!("demo-{role}")).spawn(move || {
            // An error means that the relay closed the connection, which is how the demo ends.
            let _closed = agent.run();
        })?;
    }
    Ok(())
}

struct SimulatedAgent {
    socket: RelaySocket,
    name: String,
    session: String,
    script: &'static [ScriptedEvent],
    /// The events of the current run that are still to be sent.
    remaining: &'static [ScriptedEvent],
    /// When the next event is sent.
    due: Instant,
    seq: u64,
    /// The id of the run in progress.
    run: Option<String>,
    /// The id of the unanswered question.
    question: Option<String>,
    /// The source and id of recent commands, each with its acknowledgement.
    acks: VecDeque<([String; 2], String)>,
    has_ended: bool,
}

impl SimulatedAgent {
    fn connect(link: &RelayLink, role: &str, script: &'static [ScriptedEvent]) -> Result<Self, Box<dyn Error>> {
        let name = format!("simulated-{role}");
        let hello = json!({
            "type": "hello",
            "versions": ["0.1"],
            "role": "emitter",
            "identity": {"agent": &name, "instance": "demo"},
            "capabilities": {"control": {"accepts": ["control.attention.respond", "control.cancel"]}},
        });
        Ok(Self {
            socket: link.open_websocket_with_hello(&hello.encode())?,
            name,
            session: format!("demo-{role}"),
            script,
            remaining: &[],
            due: Instant::now(),
            seq: 0,
            run: None,
            question: None,
            acks: VecDeque::new(),
            has_ended: false,
        })
    }

    /// Sends events and handles commands until the connection fails or closes.
    fn run(&mut self) -> Result<(), Box<dyn Error>> {
        loop {
            match self.socket.receive_until(self.due)? {
                Some(message) => self.handle_command(&EventAttributes::read(&message))?,
                None => self.emit_next_event()?,
            }
        }
    }

    /// Sends the next event of the script, unless the agent is waiting for an answer or its session has ended.
    fn emit_next_event(&mut self) -> Result<(), Box<dyn Error>> {
        self.due = Instant::now() + STEP_DELAY;
        if self.question.is_some() || self.has_ended {
            return Ok(());
        }
        if self.run.is_none() {
            self.run = Some(format!("run-{}", self.seq));
            self.remaining = self.script;
        }
        let event =
            *self.remaining.split_off_first().ok_or("the demo script ended before its simulated run finished")?;
        let subject = (event.0 == "attention.requested").then_some(("subject", ASKED_TOOL));
        let (id, _) = self.emit(event, subject.as_slice())?;
        match event.0 {
            "attention.requested" => self.question = Some(id),
            "run.finished" => self.end_run(),
            _ => {}
        }
        Ok(())
    }

    fn end_run(&mut self) {
        self.run = None;
        self.due = Instant::now() + RUN_DELAY;
    }

    fn handle_command(&mut self, command: &EventAttributes<'_>) -> Result<(), Box<dyn Error>> {
        if let Some((_, ack)) =
            self.acks.iter().find(|([source, id], _)| *source == command.source && *id == command.id)
        {
            return Ok(self.socket.send(ack)?);
        }
        match &*command.kind {
            "control.attention.respond" => self.handle_answer(command),
            "control.cancel" => self.handle_cancel(command),
            _ => Ok(()),
        }
    }

    fn handle_answer(&mut self, command: &EventAttributes<'_>) -> Result<(), Box<dyn Error>> {
        let chosen = command.data.and_then(|data| data.member("answer")?.member("option")?.string());
        let reaction = script::REACTIONS.into_iter().find(|(option, _)| chosen.as_deref() == Some(*option));
        let Some((option, reaction)) = reaction else {
            return self.acknowledge(command, Err("answer with the option allow or deny"));
        };
        let Some(question) = self.question.take_if(|id| *id == command.about) else {
            return self.acknowledge(
                command,
                Err("the agent is not waiting for this answer; set subject to its question's id"),
            );
        };
        self.acknowledge(command, Ok(()))?;
        let answer = json!({"answer": {"option": option}, "via": "control"}).encode();
        let (answered, _) =
            self.emit(("attention.answered", "info", &answer), &[("subject", &question), ("cause", &command.id)])?;
        let resolved = ("attention.resolved", "info", r#"{"resolution":"answered"}"#);
        self.emit(resolved, &[("subject", &question), ("cause", &answered)])?;
        self.remaining = reaction;
        self.emit_next_event()
    }

    fn handle_cancel(&mut self, command: &EventAttributes<'_>) -> Result<(), Box<dyn Error>> {
        let names_current_run = self.run.as_ref().is_some_and(|run| command.about.is_empty() || *run == command.about);
        match command.data.and_then(|data| data.member("scope")?.string()).as_deref() {
            Some("session") => self.has_ended = true,
            Some("run") if names_current_run => {}
            Some("run") => return self.acknowledge(command, Err("the agent run to cancel is not in progress")),
            _ => return self.acknowledge(command, Err("a cancel command's scope must be run or session")),
        }
        self.acknowledge(command, Ok(()))?;

        let cause = ("cause", &*command.id);
        if let Some(question) = self.question.take() {
            self.emit(
                ("attention.resolved", "info", r#"{"resolution":"dismissed"}"#),
                &[("subject", &question), cause],
            )?;
        }

        if self.run.is_some() {
            self.emit(("run.cancelled", "notice", r#"{"by":"control"}"#), &[cause])?;
            self.end_run();
        }

        if self.has_ended {
            self.emit(("session.ended", "info", r#"{"reason":"killed"}"#), &[cause])?;
        }
        Ok(())
    }

    /// Accepts a command, or rejects it with a reason.
    fn acknowledge(&mut self, command: &EventAttributes<'_>, verdict: Result<(), &str>) -> Result<(), Box<dyn Error>> {
        let (kind, data) = match verdict {
            Ok(()) => ("control.accepted", "{}".to_owned()),
            Err(detail) => ("control.rejected", json!({"reason": "invalid", "detail": detail}).encode()),
        };
        let (_, ack) = self.emit((kind, "notice", &data), &[("cause", &command.id)])?;
        self.acks.push_front(([command.source.to_string(), command.id.to_string()], ack));
        self.acks.truncate(ACKS_MAX);
        Ok(())
    }

    /// Sends the session's next event, and returns its id and its JSON.
    fn emit(
        &mut self,
        (kind, severity, data): (&str, &str, &str),
        attributes: &[(&str, &str)],
    ) -> Result<(String, String), Box<dyn Error>> {
        let (id, mut event) = event_builder::begin_event(kind, &self.name);
        event.string("session", &self.session);
        event.optional("run", self.run.as_deref());
        event.string("severity", severity);
        event.string("capture", "full");
        attributes.iter().for_each(|(name, value)| event.string(name, value));
        let event =
            event_builder::finish_event(event, &[], Some(EventPosition { epoch: 0, seq: self.seq }), Some(data))?;
        self.seq += 1;
        self.socket.send(&event)?;
        Ok((id, event))
    }
}
