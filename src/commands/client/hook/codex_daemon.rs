//! A client of Codex's daemon, which offers each approval request to all clients of a thread and takes the first answer.
//!
//! The protocol is JSON-RPC over a WebSocket on a Unix socket. Codex calls it experimental, so a message that has
//! another form is ignored.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::IgnoredAny;
use simd_json::{OwnedValue, json};
use tungstenite::{Error, Message, WebSocket};

use super::HookResult;
use crate::commands::connection::connect_unix;

/// The longest time that one [`CodexDaemon::read_available_messages`] reads, if messages keep arriving.
const POLL_TIME_MAX: Duration = Duration::from_millis(100);
/// How long a denial waits for the daemon to take its reason. The terminal can still approve in that time.
const STEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The notifications that stream a turn's output.
const UNWANTED_NOTIFICATIONS: [&str; 5] = [
    "item/agentMessage/delta",
    "item/commandExecution/outputDelta",
    "item/reasoning/summaryTextDelta",
    "item/reasoning/textDelta",
    "turn/diff/updated",
];

#[derive(Deserialize)]
struct DaemonMessage {
    id: Option<OwnedValue>,
    method: Option<String>,
    #[serde(default)]
    params: MessageParameters,
    error: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MessageParameters {
    thread_id: Option<String>,
    request_id: Option<OwnedValue>,
    pub(super) turn_id: Option<String>,
    /// The id of the tool call.
    pub(super) item_id: Option<String>,
    /// A shell and its arguments, quoted.
    pub(super) command: Option<String>,
    pub(super) cwd: Option<String>,
    /// Present if the request is about only a part of the command, or about input for it.
    pub(super) approval_id: Option<IgnoredAny>,
    /// Present if the request is about access to a host.
    pub(super) network_approval_context: Option<IgnoredAny>,
    /// Present if the request is about all later changes in a directory.
    pub(super) grant_root: Option<IgnoredAny>,
    pub(super) server_name: Option<String>,
    #[serde(rename = "_meta")]
    pub(super) mcp_call: Option<McpCall>,
}

#[derive(Deserialize)]
pub(super) struct McpCall {
    codex_approval_kind: Option<String>,
    pub(super) tool_name: Option<String>,
    pub(super) tool_params: Option<OwnedValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ApprovalKind {
    Command,
    FileChange,
    McpTool,
    Other,
}

/// A request that waits for an answer from any client.
pub(super) struct ApprovalRequest {
    pub(super) id: OwnedValue,
    pub(super) kind: ApprovalKind,
    pub(super) parameters: MessageParameters,
}

/// A connection that follows one thread.
pub(super) struct CodexDaemon {
    socket: WebSocket<TcpStream>,
    thread: String,
    timeout: Duration,
    pending: Vec<ApprovalRequest>,
    has_turn_ended: bool,
}

impl CodexDaemon {
    /// Connects and subscribes to a running thread, within `timeout`. The daemon then repeats its pending requests.
    pub(super) fn connect_and_subscribe_to_thread(path: &Path, thread: &str, timeout: Duration) -> HookResult<Self> {
        let deadline = Instant::now() + timeout;
        let stream = connect_unix(path)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let (socket, _) = tungstenite::client("ws://localhost/", stream)?;
        let mut daemon =
            Self { socket, thread: thread.to_owned(), timeout, pending: Vec::new(), has_turn_ended: false };
        let client = json!({
            "clientInfo": {"name": "aep-relay", "version": env!("CARGO_PKG_VERSION")},
            "capabilities": {"optOutNotificationMethods": UNWANTED_NOTIFICATIONS},
        });
        daemon.send_request_and_wait("initialize", &client, deadline)?;
        daemon.send(&json!({"method": "initialized"}))?;
        daemon.send_request_and_wait("thread/resume", &json!({"threadId": thread, "excludeTurns": true}), deadline)?;
        Ok(daemon)
    }

    pub(super) fn pending_requests(&self) -> &[ApprovalRequest] {
        &self.pending
    }

    pub(super) fn is_request_pending(&self, id: &OwnedValue) -> bool {
        self.pending.iter().any(|request| request.id == *id)
    }

    pub(super) const fn has_turn_ended(&self) -> bool {
        self.has_turn_ended
    }

    /// Reads the messages that have arrived.
    pub(super) fn read_available_messages(&mut self) -> HookResult<()> {
        let deadline = Instant::now() + POLL_TIME_MAX;
        while Instant::now() < deadline && self.read(Duration::ZERO)?.is_some() {}
        Ok(())
    }

    /// Answers a request unless another client has answered it, and waits until the daemon has taken an answer.
    ///
    /// A denial cannot carry a `reason`, so that is sent before it, as a message of the user.
    pub(super) fn answer_request(&mut self, id: &OwnedValue, is_allowed: bool, reason: Option<&str>) -> HookResult<()> {
        self.read_available_messages()?;
        let Some(request) = self.pending.iter().find(|request| request.id == *id) else { return Ok(()) };
        let word = if is_allowed { "accept" } else { "decline" };
        let result = match request.kind {
            ApprovalKind::McpTool => json!({"action": word, "content": {}}),
            _ => json!({"decision": word}),
        };
        if let Some(reason) = reason {
            let message = json!({
                "threadId": self.thread,
                "expectedTurnId": request.parameters.turn_id,
                "input": [{"type": "text", "text": reason}],
            });
            let _denied_without_reason =
                self.send_request_and_wait("turn/steer", &message, Instant::now() + STEER_TIMEOUT);
        }
        self.send(&json!({"id": id, "result": result}))?;
        let deadline = Instant::now() + self.timeout;
        while self.is_request_pending(id) {
            self.read_with_deadline(deadline)?;
        }
        Ok(())
    }

    /// Sends a request whose id is its method, and waits for the response.
    fn send_request_and_wait(&mut self, method: &str, parameters: &OwnedValue, deadline: Instant) -> HookResult<()> {
        self.send(&json!({"id": method, "method": method, "params": parameters}))?;
        loop {
            match self.read_with_deadline(deadline)? {
                DaemonInput::Response { id, has_failed: false } if id == method => return Ok(()),
                DaemonInput::Response { id, .. } if id == method => {
                    return Err(format!("Codex's daemon refused {method}").into());
                }
                _ => {}
            }
        }
    }

    fn send(&mut self, message: &OwnedValue) -> HookResult<()> {
        Ok(self.socket.send(Message::text(simd_json::to_string(message)?))?)
    }

    fn read_with_deadline(&mut self, deadline: Instant) -> HookResult<DaemonInput> {
        const LATE: &str = "Codex's daemon did not respond in time";
        let left = deadline.checked_duration_since(Instant::now()).ok_or(LATE)?;
        Ok(self.read(left)?.ok_or(LATE)?)
    }

    /// Reads and applies one message. Returns `None` if none arrives within `timeout`.
    fn read(&mut self, timeout: Duration) -> HookResult<Option<DaemonInput>> {
        self.socket.get_ref().set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        let mut bytes = match self.socket.read() {
            Ok(Message::Text(text)) => text.as_bytes().to_vec(),
            Ok(_) => return Ok(Some(DaemonInput::Other)),
            Err(Error::Io(error)) if error.kind() == ErrorKind::Interrupted => return Ok(Some(DaemonInput::Other)),
            Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(
            simd_json::from_slice(&mut bytes).map_or(DaemonInput::Other, |message| self.apply_daemon_message(message)),
        ))
    }

    fn apply_daemon_message(&mut self, message: DaemonMessage) -> DaemonInput {
        let parameters = message.params;
        match (message.id, message.method.as_deref()) {
            (Some(id), None) => return DaemonInput::Response { id, has_failed: message.error.is_some() },
            // The daemon also sends the messages of a thread's subagents.
            _ if parameters.thread_id.as_ref() != Some(&self.thread) => {}
            (Some(id), Some(method)) => {
                if let Some(kind) = approval_kind(method, &parameters).filter(|_| !self.is_request_pending(&id)) {
                    self.pending.push(ApprovalRequest { id, kind, parameters });
                }
            }
            (None, Some("serverRequest/resolved")) => {
                self.pending.retain(|request| Some(&request.id) != parameters.request_id.as_ref());
            }
            (None, Some("turn/completed")) => {
                self.pending.clear();
                self.has_turn_ended = true;
            }
            (None, _) => {}
        }
        DaemonInput::Other
    }
}

/// What a message means to a caller that waits for a response.
enum DaemonInput {
    Response { id: OwnedValue, has_failed: bool },
    Other,
}

/// Returns what a request of the daemon asks to approve, or `None` if it asks for something else.
fn approval_kind(method: &str, parameters: &MessageParameters) -> Option<ApprovalKind> {
    let mcp_kind = parameters.mcp_call.as_ref().and_then(|call| call.codex_approval_kind.as_deref());
    match method {
        "item/commandExecution/requestApproval" => Some(ApprovalKind::Command),
        "item/fileChange/requestApproval" => Some(ApprovalKind::FileChange),
        "mcpServer/elicitation/request" if mcp_kind == Some("mcp_tool_call") => Some(ApprovalKind::McpTool),
        _ => method.contains("requestApproval").then_some(ApprovalKind::Other),
    }
}
