//! Lets a permission request of Codex be answered through the relay while Codex's terminal asks too.
//!
//! Codex shows its prompt only after the hook has ended. So the hook hands the request to a background process and
//! exits without a decision. That process publishes the question once Codex's daemon asks the same, and then does what
//! a waiting hook does, except that it gives the answer to the daemon. If another hook decides, nothing is published.

use std::io::{self, Write};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use simd_json::{OwnedValue, json};

use super::answer_wait::{STOPPED, poll_interval, wait_for_answer};
use super::codex_daemon::{ApprovalKind, ApprovalRequest, CodexDaemon};
use super::content_filter::ContentPolicy;
use super::event_mapping::{HookInput, read_display_text_member, read_text_member};
use super::process::AgentProcess;
use super::question::AgentQuestion;
use super::session::{CallAwaitingPermission, LockedSession, OpenQuestion, QuestionEnd, SavedEvents, SessionFiles};
use super::user_presence::PresenceSnapshot;
use super::{HookResult, answer_listener, read_input, send_backlog_and_own_events, watchdog};
use crate::commands::client::relay_link::RelayLink;
use crate::commands::relay_access::RelayAccess;
use crate::ops::config::{CodingAgent, Config, HookCommand};
use crate::wire::json::{scan, value_at};

/// How long the background process waits for a response of the daemon.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the daemon may ask something that fits no question, before the question is published without buttons.
const UNMATCHED_TIME: Duration = Duration::from_secs(2);

const NO_DAEMON: &str = "the hook has lost its connection to Codex's daemon";
const UNMATCHED: &str = "Codex's prompt asks something other than its hook reported";

/// The first line of the background process's input. The hook's payload follows it.
#[derive(Serialize, Deserialize)]
struct QuestionHandover {
    socket: PathBuf,
    call: CallAwaitingPermission,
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
        CodexDaemon::connect_and_subscribe_to_thread(
            &socket,
            &read_text_member(input.root, "session_id")?,
            command.timeout / 2,
        )
        .ok()?;
        let mut session = files.lock(false).ok()?;
        let call = session.reserve_call_for_permission_request(input, kind == ApprovalKind::McpTool)?;
        session.save().ok()?;
        drop(session);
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
    // The terminal keeps a subagent's prompt open after another client has answered it.
    if input.agent != CodingAgent::Codex || input.name != "PermissionRequest" || !input.subagent_id().is_empty() {
        return None;
    }
    let description = read_text_member(input.root.member("tool_input")?, "description").unwrap_or_default();
    match input.tool_name().as_str() {
        "Bash" if description.starts_with("network-access") => None,
        "Bash" => Some(ApprovalKind::Command),
        "apply_patch" => Some(ApprovalKind::FileChange),
        tool => tool.starts_with("mcp__").then_some(ApprovalKind::McpTool),
    }
}

/// Returns whether the daemon's request is exactly the one that the hook has reported.
fn is_same_request(request: &ApprovalRequest, input: &HookInput<'_>, call: &CallAwaitingPermission) -> bool {
    let asked = &request.parameters;
    let Some(arguments) = input.root.member("tool_input") else { return false };
    let is_same_call = asked.item_id.as_ref() == Some(&call.item);
    let is_same = match request.kind {
        ApprovalKind::Command => {
            let script = asked.command.as_deref().and_then(shlex::split).and_then(|mut words| words.pop());
            let is_whole_command = asked.approval_id.is_none() && asked.network_approval_context.is_none();
            is_same_call
                && is_whole_command
                && script == read_text_member(arguments, "command")
                && asked.cwd == input.directory
        }
        ApprovalKind::FileChange => is_same_call && asked.grant_root.is_none(),
        // This request has no call id. A hook's name for a tool has underscores instead of other punctuation.
        ApprovalKind::McpTool => asked.mcp_call.as_ref().is_some_and(|mcp| {
            let server = asked.server_name.as_deref().unwrap_or_default();
            let tool = format!("mcp__{server}__{}", mcp.tool_name.as_deref().unwrap_or_default());
            let plain = |name: &str| name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            let reported = simd_json::to_owned_value(&mut arguments.text.as_bytes().to_vec()).ok();
            plain(&tool) == plain(&input.tool_name()) && reported == Some(mcp.tool_params.clone().unwrap_or(json!({})))
        }),
        ApprovalKind::Other => false,
    };
    is_same && Some(request.kind) == expected_approval_kind(input) && asked.turn_id == input.turn_id()
}

/// Serves the question on standard input until one side has answered it.
pub(super) fn run(command: &HookCommand, config: &Config) -> HookResult<()> {
    let text = read_input()?;
    let (handover, payload) = text.split_once('\n').ok_or("the input is not from a hook")?;
    let QuestionHandover { socket, call, presence } = simd_json::from_slice(&mut handover.as_bytes().to_vec())?;
    let root = scan(payload.as_bytes()).map_err(|error| error.to_string())?.root;
    let mut input = HookInput::new(command, root)?;
    input.directory = call.directory.clone().or(input.directory);
    let policy = ContentPolicy::new(command, config);
    let mut question = AgentQuestion::from_hook(&input, &policy).ok_or("the input is not a question")?;
    question.presence = presence;
    let files = SessionFiles::new(command, &input.session)?;
    let link = RelayLink::new(RelayAccess::find(&command.url, config));
    let shared = CodexSharedQuestion { command, link, policy, files, input, call, question };

    let thread = read_text_member(root, "session_id").unwrap_or_default();
    let Ok(mut daemon) = CodexDaemon::connect_and_subscribe_to_thread(&socket, &thread, DAEMON_TIMEOUT) else {
        return shared.publish_as_terminal_only(NO_DAEMON);
    };
    match shared.await_matching_daemon_request(&mut daemon)? {
        RequestSearch::Found(request) => shared.publish_and_forward_answer(&mut daemon, &request),
        RequestSearch::Failed(reason) => shared.publish_as_terminal_only(reason),
        RequestSearch::Over => Ok(()),
    }
}

/// The result of waiting for the daemon to ask what the hook has reported.
enum RequestSearch {
    /// The daemon asks it, in the request with this id.
    Found(OwnedValue),
    /// The terminal probably asks, but an answer cannot be given to the daemon, for this reason.
    Failed(&'static str),
    /// Another hook or a fast user has decided.
    Over,
}

struct CodexSharedQuestion<'a> {
    command: &'a HookCommand,
    link: RelayLink,
    policy: ContentPolicy,
    files: SessionFiles,
    input: HookInput<'a>,
    call: CallAwaitingPermission,
    question: AgentQuestion,
}

impl CodexSharedQuestion<'_> {
    fn await_matching_daemon_request(&self, daemon: &mut CodexDaemon) -> HookResult<RequestSearch> {
        let started = Instant::now();
        let mut all_matched = started;
        loop {
            if daemon.read_available_messages().is_err() {
                return Ok(RequestSearch::Failed(NO_DAEMON));
            }
            let mut pending = daemon.pending_requests().iter();
            if let Some(request) = pending.find(|request| is_same_request(request, &self.input, &self.call)) {
                return Ok(RequestSearch::Found(request.id.clone()));
            }
            let session = self.files.lock(false)?;
            if daemon.has_turn_ended() || !session.has_open_tool_call(&self.call) {
                return Ok(RequestSearch::Over);
            }
            // The counts differ for a moment while another question begins or ends.
            let questions = session.questions().iter().filter(|open| open.is_unanswered()).count();
            let mut items = daemon.pending_requests().iter().map(|request| request.parameters.item_id.as_deref());
            let may_be_ours =
                items.any(|item| item.is_none_or(|item| item == self.call.item || !session.has_codex_item(item)));
            if !may_be_ours || daemon.pending_requests().len() <= questions {
                all_matched = Instant::now();
            } else if all_matched.elapsed() > UNMATCHED_TIME {
                return Ok(RequestSearch::Failed(UNMATCHED));
            }
            drop(session);
            thread::sleep(poll_interval(started));
        }
    }

    /// Publishes the question as one that only the terminal can answer. The agent's next hooks close it.
    fn publish_as_terminal_only(&self, reason: &str) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        if session.has_open_tool_call(&self.call) {
            session.ask_in_terminal(&self.input, &self.question, reason);
        }
        self.save_session_and_publish(session)
    }

    /// Publishes the question, and passes its answer to the daemon. Closes it if the terminal answers first.
    fn publish_and_forward_answer(&self, daemon: &mut CodexDaemon, request: &OwnedValue) -> HookResult<()> {
        let mut session = self.files.lock(false)?;
        if !session.has_open_tool_call(&self.call) {
            return Ok(());
        }
        let id =
            session.queue_question_also_in_terminal(&self.input, &self.question, &self.call, self.command.shared_wait);
        let _mark = self.files.mark_hook_waiting_for_answer(&id)?;
        answer_listener::start(&self.files, &self.input.session)?;
        let mut saved = session.save()?;
        drop(session);

        let mut end_elsewhere = |_is_published| match daemon.read_available_messages() {
            Ok(()) => (!daemon.is_request_pending(request)).then_some(QuestionEnd::AnsweredInTerminal),
            Err(_) => Some(QuestionEnd::HandedOver(NO_DAEMON)),
        };
        let Ok(answer) = wait_for_answer(&self.files, &id, &mut end_elsewhere, &mut saved, || {}) else {
            self.publish_saved_events(&saved);
            if self.files.lock(false)?.question(&id).is_some_and(OpenQuestion::awaits_answer) {
                self.close(&id, &QuestionEnd::HandedOver(STOPPED))?;
            }
            return self.await_answer_in_terminal(daemon, request, &id);
        };
        let answer = value_at(&answer, 0).ok_or("the stored answer is not valid JSON")?;
        let is_allowed = read_text_member(answer, "option").as_deref() == Some("allow");
        daemon
            .answer_request(request, is_allowed, read_display_text_member(answer, "text").as_deref())
            .or_else(|_| self.publish_as_terminal_only(NO_DAEMON))
    }

    /// Closes a question that has moved to the terminal, once it is answered there.
    fn await_answer_in_terminal(&self, daemon: &mut CodexDaemon, request: &OwnedValue, id: &str) -> HookResult<()> {
        let started = Instant::now();
        while daemon.is_request_pending(request) {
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
        if !saved.events.is_empty()
            && send_backlog_and_own_events(self.command, &self.link, &self.files, saved, &self.policy).is_err()
        {
            watchdog::send_backlog_in_background();
        }
    }
}
