//! The background process that publishes a session's questions and receives their answers.
//!
//! Several hooks of a session can wait at once, but a relay refuses commands for a session that two connections claim.
//! So the first hook with a question starts one listener, which runs until no question is open. Hooks queue questions
//! and the listener exits only under the session's lock, so a question is never left without a listener.
//!
//! With `--allow-cancel`, the listener also runs during each turn in Codex's daemon, and receives `control.cancel`.
//!
//! With `--wait-unattended`, a question ends early unless a client *holds* it. A hold is an answer command with the
//! attribute `"hold":true`, so it arrives only from a client whose grants and route would also carry an answer.
//! A hold is acknowledged with `control.accepted`, and never counts as an answer.

use std::collections::{HashMap, VecDeque};
use std::error::Error;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use simd_json::json;
use simd_json::prelude::Writable;

use super::answer_wait::{STOPPED, poll_interval};
use super::backlog_delivery::BacklogDelivery;
use super::codex_cancel::{self, CANCEL, CANCELLABLE};
use super::effective_settings::{BackgroundCommand, EffectiveSettings};
use super::event_mapping::{DraftEvent, finish_json, read_text_member};
use super::inherited_resources;
use super::question::mcp_form::ChoiceAliases;
use super::session::{AnswerChannel, LockedSession, OpenQuestion, QuestionEnd, QuestionStage, SessionFiles};
use super::task_privacy::{OriginState, TaskCheck, fetch_origin_state};
use super::{HookResult, answer_validation, time_limits, watchdog};
use crate::cli::{CodingAgent, HookCommand};
use crate::client::error::{LinkError, RejectionKind, RelayRejection, is_timeout};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::socket::RelaySocket;
use crate::ops::clock::now_ms;
use crate::ops::config::Config;
use crate::relay::event::Position;
use crate::wire::json::{Kind, ObjectWriter, Value, value_at};

/// How long published questions survive without a connection, which is long enough for a relay to restart.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// The interval once an outage has lasted for [`RECONNECT_TIME`].
const SLOW_RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Acknowledgements that are kept in order to repeat them when a command is retried.
const ACKS_MAX: usize = 64;

const WATCH_ONLY: &str = "the relay has no token, so it accepts no answers; start it with --token-file";

/// Starts the session's listener unless it is running. The caller holds the session's lock.
pub(super) fn start(files: &SessionFiles, session: &str) -> HookResult<()> {
    let Some(lock) = files.try_acquire_listener_lock()? else { return Ok(()) };
    // The listener inherits its lock as standard input.
    let started = watchdog::respawn_self_in_background(&format!("--listen-for={session}"), lock.into());
    Ok(started.map_err(|error| format!("cannot start the process that receives answers: {error}"))?)
}

/// Serves the session's commands until no question is open and no turn can be cancelled.
pub(super) fn run(command: &HookCommand, config: &Config, session: &str) -> HookResult<()> {
    let files = SessionFiles::new(command, session)?;
    let own = BackgroundCommand::new(command, config, &files)?;
    let mut listener = AnswerListener {
        command,
        files: &files,
        link: RelayLink::new(RelayAccess::find(&command.url, config)),
        settings: own.current_settings(),
        own,
        has_unsent_events: false,
        questions: HashMap::new(),
        announcements: HashMap::new(),
        commands: VecDeque::new(),
        acks: VecDeque::new(),
        lost: None,
        connect_time: Duration::ZERO,
        relay_clock_lead: Duration::ZERO,
        retained_origin: None,
    };

    let mut session = loop {
        let Err(error) = listener.serve_until_idle() else {
            let session = listener.lock_session()?;
            if !listener.is_needed(&session) {
                break session;
            }
            // A hook has asked while the connection was closing.
            continue;
        };

        // An accepted command is carried out even if the relay has gone.
        listener.stop_cancelled_turns()?;

        let is_final = matches!(error.downcast_ref(), Some(LinkError::Refused(refusal)) if !refusal.is_outage(true))
            && !is_too_large(&*error);
        let (lost, went_silent) = listener.lost.get_or_insert_with(|| (Instant::now(), false));
        *went_silent |=
            matches!(error.downcast_ref(), Some(LinkError::Timeout(_))) || error.downcast_ref().is_some_and(is_timeout);
        let is_down = !*went_silent && lost.elapsed() > RECONNECT_TIME.max(command.timeout);
        // Questions last until their own wait ends if the link is silent, which says nothing about the relay, or if
        // the user is away, because the terminal's prompt would not help.
        let is_over = is_final || (is_down && !command.waits_while_away);

        let mut session = listener.lock_session()?;
        // A hook whose question has not been published does not wait for the relay to return. A shared question does,
        // because the agent asks in the meantime.
        let is_lost = |open: &OpenQuestion| {
            if open.is_shared { is_final } else { is_over || open.stage == QuestionStage::Queued }
        };
        let waiting = session.questions().iter().filter(|open| open.awaits_answer());
        let failed = waiting.filter(|open| is_lost(open) || listener.reason_to_close(open).is_some());
        for id in failed.map(|open| open.id.clone()).collect::<Vec<_>>() {
            session.close_question(&id, &QuestionEnd::Unreachable(&error.to_string()));
        }

        if is_final || !listener.is_needed(&session) {
            break session;
        }
        session.save()?;
        drop(session);
        thread::sleep(if is_down { SLOW_RECONNECT_INTERVAL } else { RECONNECT_INTERVAL });
    };

    session.save()?;
    // The next hook that gets the session's lock must see that there is no listener.
    File::from(io::stdin().as_fd().try_clone_to_owned()?).unlock()?;
    drop(session);
    inherited_resources::leave_working_directory(config);

    // After an outage the agent waits at its prompt, so no later hook would report that.
    listener.backlog_delivery().send_all_sessions()
}

/// Returns whether one message was too large, which says nothing about the session's other questions.
fn is_too_large(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(LinkError::Refused(RelayRejection { kind: RejectionKind::TooLarge, .. })))
}

/// Returns the first frame of a connection that receives answers and these `other_commands`.
pub(super) fn hello_frame(agent: CodingAgent, instance: &str, other_commands: &[&str]) -> String {
    let accepts = [&["control.attention.respond"], other_commands].concat();
    let hello = json!({
        "type": "hello",
        "versions": ["0.1"],
        "role": "emitter",
        "identity": {"agent": agent.name(), "instance": format!("hook-{instance}")},
        "capabilities": {"control": {"accepts": accepts}},
    });
    hello.encode()
}

/// The [`CANCELLABLE`] event of a turn.
struct TurnAnnouncement {
    id: String,
    event: String,
    /// Whether the current connection has sent it.
    is_sent: bool,
}

/// A question that this listener has published.
struct ServedQuestion {
    event: String,
    payload: String,
    aliases: ChoiceAliases,
    /// How long it waits unless a client holds it.
    unattended_wait: Option<Duration>,
    /// When the question ends unless a client holds it.
    hold_deadline: Option<Instant>,
    /// Whether its hook had given up when the relay confirmed it.
    is_late: bool,
}

struct AnswerListener<'a> {
    command: &'a HookCommand,
    files: &'a SessionFiles,
    link: RelayLink,
    own: BackgroundCommand<'a>,
    /// The settings at the latest [`Self::lock_session`].
    settings: EffectiveSettings,
    /// Whether changed settings have added events to the backlog.
    has_unsent_events: bool,
    /// The published questions by id.
    questions: HashMap<String, ServedQuestion>,
    /// The announcements of the running turns, by the turn's id.
    announcements: HashMap<String, TurnAnnouncement>,
    /// Commands that have been received but not handled.
    commands: VecDeque<String>,
    /// The source and id of recent answers, each with its acknowledgement.
    acks: VecDeque<([String; 2], String)>,
    /// When the connection was lost, and whether anything has timed out since.
    lost: Option<(Instant, bool)>,
    /// How long it took to open the current connection.
    connect_time: Duration,
    /// How far the relay's clock was ahead of this machine's when the current connection was opened.
    /// A question's `expires_at` is that much later.
    relay_clock_lead: Duration,
    /// The task's origin, if the relay has confirmed it during the connection's start and nothing was published since.
    retained_origin: Option<Position>,
}

impl<'a> AnswerListener<'a> {
    /// Locks the session and applies the current settings to it.
    fn lock_session(&mut self) -> io::Result<LockedSession<'a>> {
        let mut session = self.files.lock(false)?;
        self.settings = self.own.current_settings();

        session.restrict(&self.settings);
        if self.settings.refuses_answers() {
            session.withdraw_questions(|_| true);
        }
        if session.needs_saving() {
            self.has_unsent_events |= !session.save()?.events.is_empty();
        }
        Ok(session)
    }

    fn backlog_delivery(&self) -> BacklogDelivery<'_> {
        BacklogDelivery {
            backlog: self.files.backlog(),
            link: &self.link,
            command: self.command,
            policy: &self.settings.policy,
        }
    }

    fn is_needed(&self, session: &LockedSession<'_>) -> bool {
        session.questions().iter().any(OpenQuestion::awaits_answer) || !self.cancellable_turns(session).is_empty()
    }

    /// Returns the ids of the turns that this listener may cancel.
    fn cancellable_turns(&self, session: &LockedSession<'_>) -> Vec<String> {
        if !self.settings.command.allows_cancel {
            return Vec::new();
        }
        session.turns().active().map(|turn| turn.id.clone()).collect()
    }

    fn stop_cancelled_turns(&self) -> HookResult<()> {
        codex_cancel::stop_cancelled_turns(self.command, self.files, self.settings.policy.event_filter())
    }

    /// Opens the WebSocket, and finds out within the same round trips whether the relay accepts answers and
    /// still has the task's origin.
    fn connect(&mut self, hello: &str) -> HookResult<(RelaySocket, bool)> {
        let started = Instant::now();
        let anonymous = self.link.without_token();
        let origin = self.files.lock(false)?.task_origin();
        let is_retained = |origin: &Position| {
            let timeout = time_limits::listener_timeout(self.command);
            matches!(fetch_origin_state(&self.link, &self.files.session, *origin, timeout), Ok(OriginState::Retained))
        };

        let (socket, accepts_answers, retained_origin) = thread::scope(|scope| {
            let check = scope.spawn(|| self.accepts_answers(&anonymous));
            let retained = scope.spawn(|| origin.filter(is_retained));
            let socket = self.link.open_websocket_with_hello(hello);
            (socket, check.join().unwrap_or(true), retained.join().unwrap_or_default())
        });

        self.retained_origin = retained_origin;
        self.connect_time = started.elapsed();
        // The response that opens a WebSocket has no `Date`.
        self.relay_clock_lead = anonymous.clock_lead();
        Ok((socket?, accepts_answers))
    }

    /// Connects, serves until the session needs no listener, and closes the connection.
    fn serve_until_idle(&mut self) -> HookResult<()> {
        let can_cancel = self.lock_session()?.daemon_socket().is_some() && self.settings.command.allows_cancel;
        let hello = hello_frame(self.command.agent, &self.files.key, can_cancel.then_some(CANCEL).as_slice());
        let (mut socket, accepts_answers) = self.connect(&hello)?;

        // Publishing the questions again claims the session, and restores them if the relay has lost them.
        let mut repeated: Vec<String> = self.questions.keys().cloned().collect();
        repeated.sort();
        self.announcements.values_mut().for_each(|announcement| announcement.is_sent = false);
        self.update_questions_and_publish(&mut socket, accepts_answers, &repeated)?;

        let connected = Instant::now();
        loop {
            let session = self.lock_session()?;
            let mut open = session.questions().iter().filter(|open| open.awaits_answer());
            let has_changes = self.has_unsent_events
                || open.any(|open| open.stage == QuestionStage::Queued || self.reason_to_close(open).is_some());
            let has_new_turn = accepts_answers
                && self.cancellable_turns(&session).iter().any(|id| !self.announcements.contains_key(id));
            let must_stop_turn = session.turns().active().any(|turn| turn.awaits_stop);
            let is_idle = !self.is_needed(&session);
            drop(session);

            if must_stop_turn {
                self.stop_cancelled_turns()?;
            }
            if has_changes || has_new_turn || must_stop_turn || !self.commands.is_empty() {
                self.update_questions_and_publish(&mut socket, accepts_answers, &[])?;
            } else if is_idle {
                socket.close(self.command.timeout);
                return Ok(());
            } else if let Some(message) = socket.receive_until(Instant::now() + poll_interval(connected))? {
                self.receive(&message)?;
            }
        }
    }

    /// Updates the questions and handles the commands. Publishes the session's backlog, the `repeated` questions that
    /// are still open, and the new events. Only the backlog is posted, because the others must claim the session.
    fn update_questions_and_publish(
        &mut self,
        socket: &mut RelaySocket,
        accepts_answers: bool,
        repeated: &[String],
    ) -> HookResult<()> {
        let files = self.files;
        let timeout = time_limits::listener_timeout(self.command);
        let sender = files.backlog().acquire_sending_lock_with_timeout(&files.session, timeout)?;

        // A large backlog takes longer than a hook may, so a new question is published only if it is open afterwards.
        if files.lock(false)?.questions().iter().any(|open| open.stage == QuestionStage::Queued) {
            self.backlog_delivery().publish_and_remove_events(
                &sender,
                &files.backlog().session_events(&files.session).unwrap_or_default(),
                timeout,
            )?;
        }

        let mut session = self.lock_session()?;
        self.has_unsent_events = false;
        // Questions must work without a usable backlog. The hooks report what is wrong with it.
        let earlier = files.backlog().session_events(&files.session).unwrap_or_default();
        let open = repeated.iter().filter(|id| session.question(id).is_some_and(|open| open.awaits_answer()));
        let mut events: Vec<String> = open.filter_map(|id| Some(self.questions.get(id)?.event.clone())).collect();

        if accepts_answers {
            events.extend(self.announce_turns(&mut session));
        }
        let published = self.update_questions(&mut session, accepts_answers);
        let _unconfirmed: Vec<_> =
            published.iter().map(|id| files.acquire_question_confirmation_lock(id)).collect::<io::Result<_>>()?;
        if self.settings.disconnection.is_some() {
            self.commands.clear();
        }
        while let Some(command) = self.commands.pop_front() {
            events.extend(self.handle_command(&mut session, &command));
        }
        let new = session.save()?.events;
        drop(session);

        events.extend_from_slice(&new);
        let sent = self
            .backlog_delivery()
            .publish_and_remove_events(&sender, &earlier, timeout)
            .and_then(|_| Ok(self.send(socket, &events)?));
        if let Err(error) = sent {
            let mut session = files.lock(false)?;
            for id in &published {
                if session.question(id).is_some_and(|open| !open.is_shared || is_too_large(&*error)) {
                    session.close_question(id, &QuestionEnd::Unreachable(&error.to_string()));
                }
            }
            session.save()?;
            return Err(error);
        }

        self.lost = None;
        for (id, question) in self.questions.iter_mut().filter(|(id, _)| published.contains(id)) {
            question.hold_deadline = question.unattended_wait.map(|wait| Instant::now() + wait);
            question.is_late = !files.is_hook_waiting_for_answer(id);
        }
        let _sent_again_later = files.backlog().remove_events(&new);
        Ok(())
    }

    /// Adds an event for each new turn, because only a connection that has published receives commands. Returns the
    /// events that a new connection must repeat.
    fn announce_turns(&mut self, session: &mut LockedSession<'_>) -> Vec<String> {
        let turns = self.cancellable_turns(session);
        self.announcements.retain(|turn, _| turns.contains(turn));

        let mut repeated = Vec::new();
        for turn in turns {
            let announcement = self.announcements.entry(turn).or_insert_with_key(|turn| {
                let draft = DraftEvent::new(CANCELLABLE, self.settings.policy.event_filter(), "{}".to_owned());
                let (id, event) = session.emit_event(&DraftEvent { run: Some(turn.clone()), ..draft });
                TurnAnnouncement { id, event, is_sent: true }
            });
            if !announcement.is_sent {
                announcement.is_sent = true;
                repeated.push(announcement.event.clone());
            }
        }
        repeated
    }

    /// Returns false if the relay has no token, which disables commands. Such a relay shows its state to anyone.
    fn accepts_answers(&self, anonymous: &RelayLink) -> bool {
        let is_open = anonymous.get("/healthz").is_ok_and(|health| health.contains("\"connections\""));
        let connections = if is_open { self.link.get("/connections").unwrap_or_default() } else { String::new() };
        let control = value_at(&connections, 0).and_then(|root| root.member("relay")?.member("control"));
        control.is_none_or(|control| control.kind != Kind::False)
    }

    /// Returns why a question that awaits an answer must be closed, if it must.
    fn reason_to_close(&self, open: &OpenQuestion) -> Option<QuestionEnd<'static>> {
        const TOO_SLOW: &str = "the relay was too slow";
        if open.stage == QuestionStage::Queued {
            return (!self.files.is_hook_waiting_for_answer(&open.id)).then_some(QuestionEnd::Unreachable(TOO_SLOW));
        }
        match self.questions.get(&open.id) {
            Some(served) if served.is_late => Some(QuestionEnd::Unreachable(TOO_SLOW)),
            _ if now_ms() >= open.expires_ms => Some(QuestionEnd::TimedOut),
            Some(served) if self.files.is_hook_waiting_for_answer(&open.id) => {
                // One of the waiting commands may be the hold.
                let is_due = served.hold_deadline.is_some_and(|deadline| Instant::now() >= deadline);
                (is_due && self.commands.is_empty()).then_some(QuestionEnd::Unattended)
            }
            // The terminal still asks.
            _ if open.is_shared => Some(QuestionEnd::HandedOver(STOPPED)),
            _ => Some(QuestionEnd::Dismissed(STOPPED)),
        }
    }

    /// Closes the questions that are over. Publishes queued ones, and returns their ids.
    fn update_questions(&mut self, session: &mut LockedSession<'_>, accepts_answers: bool) -> Vec<String> {
        let open = session.questions().iter().filter(|open| open.awaits_answer());
        let open: Vec<_> = open.map(|open| (open.id.clone(), open.stage, self.reason_to_close(open))).collect();
        self.questions.retain(|id, _| open.iter().any(|(open, ..)| open == id));

        let mut published = Vec::new();
        for (id, stage, end) in open {
            let is_queued = stage == QuestionStage::Queued;
            if let Some(end) = end {
                session.close_question(&id, &end);
            } else if is_queued && accepts_answers {
                let is_shared = session.question(&id).is_some_and(|open| open.is_shared);
                let unattended_wait =
                    time_limits::unattended_wait(self.command, self.connect_time).filter(|_| !is_shared);
                let channel =
                    AnswerChannel::Relay { needs_hold: unattended_wait.is_some(), clock_lead: self.relay_clock_lead };
                if let Some((event, payload, aliases)) = session.publish_question(&id, channel) {
                    let served = ServedQuestion {
                        event,
                        payload,
                        aliases,
                        unattended_wait,
                        hold_deadline: None,
                        is_late: false,
                    };
                    self.questions.insert(id.clone(), served);
                }
                published.push(id);
            } else if is_queued {
                session.publish_question(&id, AnswerChannel::Terminal(WATCH_ONLY));
            }
        }

        published
    }

    /// Accepts or rejects a command. For a retried command, returns the earlier acknowledgement instead.
    fn handle_command(&mut self, session: &mut LockedSession<'_>, command: &str) -> Option<String> {
        let command = value_at(command.trim_start(), 0)?;
        let key = [read_text_member(command, "source")?, read_text_member(command, "id")?];
        let answer_ack = self.acks.iter().find(|(known, _)| *known == key).map(|(_, ack)| ack);
        if let Some(ack) = answer_ack.or_else(|| session.cancel_acks_mut().find(&key)) {
            return Some(ack.clone());
        }

        if read_text_member(command, "type").as_deref() == Some(CANCEL) {
            let rejection = if self.settings.command.allows_cancel {
                codex_cancel::accept_command(session, command, &key[1]).err()
            } else {
                Some("the hooks no longer have --allow-cancel")
            };
            let ack = self.acknowledge(session, &key[1], rejection);
            session.cancel_acks_mut().remember(key, ack);
            return None;
        }

        let verdict = self.validate_command(session, command);
        let ack = self.acknowledge(session, &key[1], verdict.as_ref().err().map(String::as_str));
        match verdict {
            Ok((id, Some(answer))) => {
                session.close_question(&id, &QuestionEnd::Answered(&answer.recorded, Some(&key[1])));
                if answer.is_denial {
                    session.end_denied_tool_call(&id, self.settings.policy.event_filter());
                }
                session.question_mut(&id)?.answer = Some(answer.applied);
            }
            Ok((id, None)) => self.questions.get_mut(&id)?.hold_deadline = None,
            Err(_) => {}
        }

        self.acks.push_front((key, ack));
        self.acks.truncate(ACKS_MAX);
        None
    }

    /// Adds the event that accepts the command with this `id`, or gives the reason for its `rejection`. Returns it.
    fn acknowledge(&self, session: &mut LockedSession<'_>, id: &str, rejection: Option<&str>) -> String {
        let filter = self.settings.policy.question_filter();
        let mut data = ObjectWriter::default();
        if let Some(detail) = rejection {
            data.string("reason", "invalid");
            data.optional("detail", filter.filter_text(detail).as_deref());
        }

        let kind = if rejection.is_some() { "control.rejected" } else { "control.accepted" };
        let ack = DraftEvent { cause: Some(id.to_owned()), ..DraftEvent::new(kind, filter, finish_json(data)) };
        session.emit_event(&ack).1
    }

    /// Returns the id of the question that a command is about, and the answer. A hold has no answer, whatever
    /// its payload says, so that a grant can allow holds alone.
    fn validate_command(
        &self,
        session: &LockedSession<'_>,
        command: Value<'_>,
    ) -> Result<(String, Option<answer_validation::ValidAnswer>), String> {
        const NOT_OPEN: &str = "the agent is not waiting for this answer; set subject to the id of an open question";

        let id =
            read_text_member(command, "subject").or_else(|| read_text_member(command, "cause")).unwrap_or_default();
        let open = session.question(&id).filter(|open| open.stage == QuestionStage::Published).ok_or(NOT_OPEN)?;
        let question = self.questions.get(&id).ok_or(NOT_OPEN)?;

        if command.member("hold").is_some_and(|hold| hold.kind == Kind::True) {
            return Ok((id, None));
        }
        let given = command.member("data").and_then(|data| data.member("answer")).ok_or("data.answer is missing")?;
        let (takes_reason, filter) = (session.takes_denial_text(open), self.settings.policy.question_filter());
        let ServedQuestion { payload, aliases, .. } = question;
        Ok((id, Some(answer_validation::validate_answer(payload, aliases, given, takes_reason, filter)?)))
    }

    /// Publishes events, and waits until the relay has buffered them.
    fn send(&mut self, socket: &mut RelaySocket, events: &[String]) -> Result<(), LinkError> {
        let retained = self.retained_origin.take();
        if events.is_empty() {
            return Ok(());
        }

        let check = TaskCheck {
            link: &self.link,
            timeout: time_limits::listener_timeout(self.command),
            relay_hello: Some(socket.relay_hello()),
            retained,
            on_gone: &|session, origin| self.backlog_delivery().forget_task(session, origin),
        };
        for event in check.prepare_events(&Vec::from_iter(events.iter().map(String::as_str)))? {
            socket.send(&event)?;
        }
        socket.send(r#"{"type":"ping","t":0}"#)?;
        let deadline = Instant::now() + time_limits::listener_timeout(self.command);
        while let Some(message) = socket.receive_until(deadline)? {
            if self.receive(&message)? {
                return Ok(());
            }
        }
        Err(LinkError::Timeout(format!("{} did not confirm the events in time; see --timeout", self.command.url)))
    }

    /// Handles a message from the relay, queueing it if it is a command. Returns whether it is a `pong`.
    fn receive(&mut self, message: &str) -> Result<bool, LinkError> {
        let member = |name| read_text_member(value_at(message.trim_start(), 0)?, name);
        let is_about_announcement =
            || member("cause").is_some_and(|cause| self.announcements.values().any(|sent| sent.id == cause));

        match member("type").as_deref() {
            Some("pong") => return Ok(true),
            // Questions must still work for a token whose grants leave out that type.
            Some("error") if is_about_announcement() && member("code").as_deref() == Some("unauthorized") => {}
            Some("error") => return Err(LinkError::Refused(RelayRejection::parse(0, message))),
            Some("control.attention.respond") => self.commands.push_back(message.to_owned()),
            Some(CANCEL) if self.command.allows_cancel => self.commands.push_back(message.to_owned()),
            _ => {}
        }
        Ok(false)
    }
}
