//! Lets a question of Codex be answered through the relay while Codex's daemon offers it to its terminals, if any.
//!
//! Codex shows its prompt only after the hook has ended. So the hook hands the request to a background process and
//! exits without a decision. That process publishes the question once Codex's daemon asks the same, and then does what
//! a waiting hook does, except that it gives the answer to the daemon. If another hook decides, nothing is published.
//! If the daemon waits but does not ask the same, the question is published without buttons until that wait ends.
//!
//! Sharing covers commands, their input (`write_stdin`), patches, MCP tools and multiple-choice questions, which get
//! `"respond_via":["control","oob"]`. An answer in the terminal gives `attention.resolved` with `"via":"oob"`. A
//! denial's text is forwarded only while the turn runs. Codex lists a denied command as "Ran".

use std::io::{self, Write};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use simd_json::{OwnedValue, json};

use super::answer_wait::{STOPPED, poll_interval, wait_for_answer};
use super::backlog_delivery::BacklogDelivery;
use super::codex_daemon::CodexDaemon;
use super::content_filter::ContentPolicy;
use super::effective_settings::EffectiveSettings;
use super::event_mapping::{HookInput, read_display_text_member, read_text_member};
use super::payload_reader::read_payload;
use super::process::AgentProcess;
use super::question::AgentQuestion;
use super::question::daemon_requests::{ApprovalKind, ApprovalRequest};
use super::session::{
    AnswerChannel, CallAwaitingPermission, LockedSession, OpenQuestion, QuestionEnd, SavedEvents, SessionFiles,
    error_event,
};
use super::user_presence::PresenceSnapshot;
use super::{HookResult, answer_listener, codex_input, send_backlog_and_own_events, watchdog};
use crate::cli::{CodingAgent, HookCommand};
use crate::client::print_notice;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::config::Config;
use crate::wire::json::{Value, scan, value_at};

/// How long the background process waits for a response of the daemon.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a denial waits for the daemon to take its reason. The terminal can still approve in that time.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the daemon may ask something that fits no question, before the question is published without buttons.
const UNMATCHED_TIME: Duration = Duration::from_secs(2);

const NO_DAEMON: &str = "the hook has lost its connection to Codex's daemon";
const REASON_LOST: &str = "The request was denied, but your reason may not have reached Codex.";
const UNMATCHED: &str = "Codex waits at a prompt that cannot be matched with what its hook reported";

/// The first line of the background process's input. The hook's payload follows it.
#[derive(Serialize, Deserialize)]
struct QuestionHandover {
    socket: PathBuf,
    /// Missing if the hook has a [`reported_request_id`].
    call: Option<CallAwaitingPermission>,
    presence: Option<PresenceSnapshot>,
}

/// Starts the background process for a question, if Codex's daemon can take its answer. Returns whether it did.
pub(super) fn hand_over_to_background(
    command: &HookCommand,
    input: &HookInput<'_>,
    agent: &AgentProcess,
    question: &AgentQuestion,
    files: &SessionFiles,
) -> bool {
    let start = || -> Option<()> {
        let kind = expected_approval_kind(input)?;
        let socket = agent.daemon_socket()?;
        // The rest of the hook's time is needed to ask in the usual way if the daemon does not respond.
        CodexDaemon::connect_and_subscribe_to_thread(&socket, input, command.timeout / 2).ok()?;

        let mut call = None;
        if reported_request_id(input).is_none() {
            let mut session = files.lock(false).ok()?;
            call = Some(session.calls_mut().reserve_call_for_permission_request(input, kind == ApprovalKind::McpTool)?);
            session.save().ok()?;
        }

        let handover =
            simd_json::to_string(&QuestionHandover { socket, call, presence: question.presence.clone() }).ok()?;
        let (reader, mut writer) = io::pipe().ok()?;
        watchdog::respawn_self_in_background("--share-question", reader.into()).ok()?;
        write!(writer, "{handover}\n{}", input.root.text).ok()
    };
    start().is_some()
}

/// Returns the kind of request that the daemon will send for a hook, if that request can be shared.
fn expected_approval_kind(input: &HookInput<'_>) -> Option<ApprovalKind> {
    if codex_input::is_question(input) {
        return Some(ApprovalKind::UserInput);
    }
    if input.agent != CodingAgent::Codex || input.name != "PermissionRequest" {
        return None;
    }
    let description = read_text_member(input.root.member("tool_input")?, "description").unwrap_or_default();
    match input.tool_name().as_str() {
        "Bash" if description.starts_with("network-access") => None,
        "Bash" => Some(ApprovalKind::Command),
        "write_stdin" => Some(ApprovalKind::Stdin),
        "apply_patch" => Some(ApprovalKind::FileChange),
        tool => tool.starts_with("mcp__").then_some(ApprovalKind::McpTool),
    }
}

/// Returns the id by which the daemon names a hook's request. Most permission requests have none.
fn reported_request_id(input: &HookInput<'_>) -> Option<String> {
    match expected_approval_kind(input)? {
        ApprovalKind::Stdin => read_text_member(input.root.member("tool_input")?, "approval_id"),
        ApprovalKind::UserInput => read_text_member(input.root, "tool_use_id"),
        _ => None,
    }
}

/// Returns whether the daemon's request is exactly the one that the hook has reported.
fn is_same_request(request: &ApprovalRequest, input: &HookInput<'_>, id: &str) -> bool {
    let asked = &request.parameters;
    let Some(arguments) = input.root.member("tool_input") else { return false };
    let is_same_call = asked.item_id.as_deref() == Some(id);
    let last_word = || asked.command.as_deref().and_then(shlex::split).and_then(|mut words| words.pop());

    let is_same = match request.kind {
        ApprovalKind::Command => {
            let is_whole_command = asked.approval_id.is_none() && asked.network_approval_context.is_none();
            is_same_call
                && is_whole_command
                && last_word() == read_text_member(arguments, "command")
                && asked.cwd == input.directory
        }
        ApprovalKind::Stdin => {
            asked.approval_id.as_deref() == Some(id) && last_word() == read_text_member(arguments, "chars")
        }
        ApprovalKind::UserInput => is_same_call,
        ApprovalKind::FileChange => is_same_call && asked.grant_root.is_none(),
        // This request has no call id. A hook's name for a tool has underscores instead of other punctuation.
        ApprovalKind::McpTool => asked.mcp_call.as_ref().is_some_and(|mcp| {
            let server = asked.server_name.as_deref().unwrap_or_default();
            let tool = format!("mcp__{server}__{}", mcp.tool_name.as_deref().unwrap_or_default());
            let plain = |name: &str| name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            let reported = simd_json::to_owned_value(&mut arguments.text.as_bytes().to_vec()).ok();
            plain(&tool) == plain(&input.tool_name()) && reported == Some(mcp.tool_params.clone().unwrap_or(json!({})))
        }),
        ApprovalKind::Elicitation | ApprovalKind::Other | ApprovalKind::Unknown => false,
    };

    is_same && Some(request.kind) == expected_approval_kind(input) && asked.turn_id == input.turn_id()
}

/// Serves the question on standard input until one side has answered it.
pub(super) fn run(command: &HookCommand, config: &Config) -> HookResult<()> {
    let mut handover = String::new();
    io::stdin().read_line(&mut handover)?;
    let payload = read_payload(io::stdin().lock())?;

    let QuestionHandover { socket, call, presence } = simd_json::from_slice(&mut handover.into_bytes())?;
    let root = scan(payload.as_bytes()).map_err(|error| error.to_string())?.root;
    let mut input = HookInput::new(command, root)?;
    input.directory = call.as_ref().and_then(|call| call.directory.clone()).or(input.directory);
    let current_settings = |input: &HookInput<'_>| EffectiveSettings::for_hook(command, config, input).0;
    let EffectiveSettings { command, policy, restricted_ms, disconnection: None, .. } = current_settings(&input) else {
        return Ok(());
    };
    let command = &command;

    let mut question = if let Some(message) = codex_input::message_to_user(&input) {
        AgentQuestion::new_input_question(&input, &policy, Some(input.tool_name()), Some(message))
    } else if codex_input::is_question(&input) {
        AgentQuestion::from_user_questions(&input, &policy)
    } else {
        AgentQuestion::from_hook(&input, &policy).ok_or("the input is not a question")?
    };
    question.presence = presence;
    let files = SessionFiles::new(command, &input.session)?;
    let link = RelayLink::new(RelayAccess::find(&command.url, config));
    let shared = CodexSharedQuestion { command, link, policy, files, input, call, question };

    if let Some(reason) = shared.question.terminal_only {
        return shared.publish_as_terminal_only(reason);
    }
    let Ok(mut daemon) = CodexDaemon::connect_and_subscribe_to_thread(&socket, &shared.input, DAEMON_TIMEOUT) else {
        return shared.publish_as_terminal_only(NO_DAEMON);
    };
    let search = shared.await_matching_daemon_request(&mut daemon)?;

    // Another hook can delay the request for long, and the question was masked before that.
    if current_settings(&shared.input).restricted_ms > restricted_ms {
        return Ok(());
    }

    match search {
        RequestSearch::Found(request) => shared.publish_and_forward_answer(&mut daemon, request.as_ref()),
        RequestSearch::Unmatched(requests) => shared.publish_until_requests_end(&mut daemon, &requests),
        RequestSearch::Disconnected => shared.publish_as_terminal_only(NO_DAEMON),
        RequestSearch::Over => Ok(()),
    }
}

/// The result of waiting for the daemon to ask what the hook has reported.
enum RequestSearch {
    /// The daemon asks it, in the request with this id. An asynchronous question has no request.
    Found(Option<OwnedValue>),
    /// The daemon probably asks it in one of the requests with these ids, but none is safe to answer.
    Unmatched(Vec<OwnedValue>),
    /// The terminal probably asks, but the connection to the daemon is lost.
    Disconnected,
    /// Another hook or a fast user has decided.
    Over,
}

struct CodexSharedQuestion<'a> {
    command: &'a HookCommand,
    link: RelayLink,
    policy: ContentPolicy,
    files: SessionFiles,
    input: HookInput<'a>,
    call: Option<CallAwaitingPermission>,
    question: AgentQuestion,
}

impl CodexSharedQuestion<'_> {
    /// Returns false if a hook has reported the end of the question's call or session.
    fn may_be_open(&self, session: &LockedSession<'_>) -> bool {
        self.call.as_ref().map_or(!session.has_ended(), |call| session.calls().has_open_tool_call(call))
    }

    fn await_matching_daemon_request(&self, daemon: &mut CodexDaemon) -> HookResult<RequestSearch> {
        if codex_input::async_call_id(&self.input).is_some() && !daemon.has_turn_ended() {
            return Ok(RequestSearch::Found(None));
        }

        let item = self.call.as_ref().map(|call| call.item.clone());
        let id = item.or_else(|| reported_request_id(&self.input)).unwrap_or_default();
        let subagent = self.input.subagent_id();
        let started = Instant::now();
        let mut unmatched_since = None;
        loop {
            if daemon.read_available_messages().is_err() {
                return Ok(RequestSearch::Disconnected);
            }
            let mut pending = daemon.pending_requests().iter();
            if let Some(request) = pending.find(|request| is_same_request(request, &self.input, &id)) {
                return Ok(RequestSearch::Found(Some(request.id.clone())));
            }
            let session = self.files.lock(false)?;
            if daemon.has_turn_ended() || !self.may_be_open(&session) {
                return Ok(RequestSearch::Over);
            }
            // The counts differ for a moment while another question begins or ends.
            let questions = session.questions().iter().filter(|open| open.blocks_subagent(&subagent)).count();
            let candidates = self.candidate_requests(daemon, &session, &id);
            if candidates.is_empty() || daemon.pending_requests().len() <= questions {
                unmatched_since = None;
            } else if unmatched_since.get_or_insert_with(Instant::now).elapsed() > UNMATCHED_TIME {
                return Ok(RequestSearch::Unmatched(candidates));
            }
            drop(session);
            thread::sleep(poll_interval(started));
        }
    }

    /// Returns the ids of the daemon's requests that may be this question, which the daemon knows by this `id`.
    fn candidate_requests(&self, daemon: &CodexDaemon, session: &LockedSession<'_>, id: &str) -> Vec<OwnedValue> {
        let requests = || daemon.pending_requests().iter();
        let mut candidates: Vec<_> = requests().filter(|request| request.mentions(|text| text == id)).collect();

        // A call that another hook has denied never ends, so a request that names no call belongs to the latest one.
        if candidates.is_empty() && !session.calls().has_later_call_awaiting_question(id, session.questions()) {
            let is_mcp_tool = expected_approval_kind(&self.input) == Some(ApprovalKind::McpTool);
            let unnamed = requests().filter(|request| !request.mentions(|text| session.calls().has_codex_item(text)));
            candidates.extend(unnamed.filter(|request| is_mcp_tool || request.kind != ApprovalKind::Elicitation));
        }

        candidates.into_iter().map(|request| request.id.clone()).collect()
    }

    /// Publishes the question as one that only the terminal can answer, and closes it once these `requests` have ended.
    fn publish_until_requests_end(&self, daemon: &mut CodexDaemon, requests: &[OwnedValue]) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        if !self.may_be_open(&session) {
            return Ok(());
        }

        let id =
            session.queue_question_also_in_terminal(&self.input, &self.question, self.call.as_ref(), Duration::ZERO);
        session.publish_question(&id, AnswerChannel::Terminal(UNMATCHED));
        self.save_session_and_publish(session)?;

        self.await_answer_in_terminal(daemon, &id, |daemon| !requests.iter().any(|id| daemon.is_request_pending(id)))
    }

    /// Publishes the question as one that only the terminal can answer. The agent's next hooks close it.
    fn publish_as_terminal_only(&self, reason: &str) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        if self.may_be_open(&session) {
            session.ask_in_terminal(&self.input, &self.question, reason);
        }
        self.save_session_and_publish(session)
    }

    /// Publishes the question, and passes its answer to the daemon. Closes it if the terminal answers first.
    fn publish_and_forward_answer(&self, daemon: &mut CodexDaemon, request: Option<&OwnedValue>) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        if !self.may_be_open(&session) {
            return Ok(());
        }
        let id = session.queue_question_also_in_terminal(
            &self.input,
            &self.question,
            self.call.as_ref(),
            self.command.shared_wait,
        );
        let _mark = self.files.mark_hook_waiting_for_answer(&id)?;
        answer_listener::start(&self.files, &self.input.session)?;
        let mut saved = session.save()?;
        drop(session);

        let mut end_elsewhere = |_is_published| match daemon.read_available_messages() {
            Ok(()) => end_in_daemon(daemon, request),
            Err(_) => Some(QuestionEnd::HandedOver(NO_DAEMON)),
        };
        let Ok(answer) = wait_for_answer(&self.files, &id, &mut end_elsewhere, &mut saved, || {}) else {
            self.publish_saved_events(&saved);
            if self.files.lock(false)?.question(&id).is_some_and(OpenQuestion::awaits_answer) {
                self.close(&id, &QuestionEnd::HandedOver(STOPPED))?;
            }
            return self.await_answer_in_terminal(daemon, &id, |daemon| end_in_daemon(daemon, request).is_some());
        };
        let answer = value_at(&answer, 0).ok_or("the stored answer is not valid JSON")?;
        self.forward_answer(daemon, request, answer).or_else(|_| self.publish_as_terminal_only(NO_DAEMON))
    }

    /// Gives an answer to the daemon, in the form that its request needs.
    fn forward_answer(
        &self,
        daemon: &mut CodexDaemon,
        request: Option<&OwnedValue>,
        answer: Value<'_>,
    ) -> HookResult<()> {
        let Some(request) = request else {
            let message = codex_input::answer_as_message(&self.input, answer)?;
            return self.forward_message(daemon, self.input.turn_id(), &message, DAEMON_TIMEOUT);
        };

        let word = if read_text_member(answer, "option").as_deref() == Some("allow") { "accept" } else { "decline" };
        let result = match expected_approval_kind(&self.input) {
            Some(ApprovalKind::UserInput) => {
                return daemon.answer_request(request, &codex_input::answer_as_result(&self.input, answer));
            }
            Some(ApprovalKind::McpTool) => json!({"action": word, "content": {}}),
            _ => json!({"decision": word}),
        };

        // A denial cannot carry a reason, so that is sent before it.
        let mut is_reason_lost = false;
        if let Some(reason) = read_display_text_member(answer, "text")
            && daemon.is_request_pending(request)
        {
            let (turn, message) = if self.input.subagent_id().is_empty() {
                (self.input.turn_id(), reason)
            } else {
                (self.files.lock(false)?.main_run(), format!("I denied a request of your subagent: {reason}"))
            };
            is_reason_lost = self.forward_message(daemon, turn, &message, REASON_TIMEOUT).is_err();
        }

        daemon.answer_request(request, &result)?;
        // An error would make the caller treat the denial as undelivered.
        if is_reason_lost && let Err(error) = self.report_lost_reason() {
            print_notice(&format!("hook: {REASON_LOST} {error}"));
        }
        Ok(())
    }

    fn report_lost_reason(&self) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        let filter = self.policy.question_filter();
        session.emit_event(&error_event("reason-not-delivered", "daemon_error", REASON_LOST, filter));
        self.save_session_and_publish(session)
    }

    /// Gives the main agent a message, which its hook must not take for the user's next prompt.
    fn forward_message(
        &self,
        daemon: &mut CodexDaemon,
        turn: Option<String>,
        text: &str,
        timeout: Duration,
    ) -> HookResult<()> {
        let turn = turn.ok_or("the main agent has no running turn")?;
        let mut session = self.files.lock(false)?;
        session.forwarded_messages_mut().remember(&turn, text);
        session.save()?;
        drop(session);

        daemon.send_user_message(&turn, text, timeout)
    }

    /// Closes a question that waits in the terminal, once it is answered there.
    fn await_answer_in_terminal(
        &self,
        daemon: &mut CodexDaemon,
        id: &str,
        is_answered: impl Fn(&CodexDaemon) -> bool,
    ) -> HookResult<()> {
        let started = Instant::now();
        while !is_answered(daemon) {
            if !self.files.lock(false)?.question(id).is_some_and(OpenQuestion::is_unanswered) {
                return Ok(());
            }
            thread::sleep(poll_interval(started));
            daemon.read_available_messages()?;
        }
        self.close(id, &QuestionEnd::AnsweredInTerminal)
    }

    fn close(&self, id: &str, end: &QuestionEnd<'_>) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        session.close_question(id, end);
        self.save_session_and_publish(session)
    }

    fn save_session_and_publish(&self, mut session: LockedSession<'_>) -> HookResult<()> {
        let saved = session.save()?;
        drop(session);
        self.publish_saved_events(&saved);
        Ok(())
    }

    /// Publishes events. While the relay is down, no later hook comes to send them, so another process keeps trying.
    fn publish_saved_events(&self, saved: &SavedEvents) {
        let Self { command, link, policy, files, .. } = self;
        let delivery = BacklogDelivery { backlog: files.backlog(), link, command, policy };
        let retry = watchdog::send_backlog_in_background;

        if !saved.events.is_empty() && send_backlog_and_own_events(&delivery, files, saved, false, &retry).is_err() {
            retry();
        }
    }
}

/// Returns how a question has ended, if the daemon no longer asks it. Without a `request`, it lasts for its turn.
fn end_in_daemon(daemon: &CodexDaemon, request: Option<&OwnedValue>) -> Option<QuestionEnd<'static>> {
    match request {
        Some(request) => (!daemon.is_request_pending(request)).then_some(QuestionEnd::AnsweredInTerminal),
        None => daemon.has_turn_ended().then_some(QuestionEnd::Dismissed("the turn has ended")),
    }
}
