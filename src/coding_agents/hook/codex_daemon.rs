//! A client of Codex's daemon, which offers each approval request to all clients of a thread and takes the first
//! answer.
//!
//! The protocol is JSON-RPC over a WebSocket on a Unix socket. Codex calls it experimental, so
//! `question/daemon_requests.rs` does not rely on any one message to learn that Codex waits.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Deserialize;
use simd_json::prelude::*;
use simd_json::{OwnedValue, json};
use tungstenite::{Error, Message, WebSocket};
use uuid::Uuid;

use super::HookResult;
use super::event_mapping::{HookInput, read_text_member};
use super::question::daemon_requests::{ApprovalRequest, DaemonRequests, is_about_thread};
use crate::client::connection::connect_unix;

/// The longest time that one [`CodexDaemon::read_available_messages`] reads, if messages keep arriving.
const POLL_TIME_MAX: Duration = Duration::from_millis(100);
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
    params: OwnedValue,
    result: Option<OwnedValue>,
}

/// The result of `thread/loaded/list`.
#[derive(Deserialize)]
struct LoadedThreads {
    data: Vec<String>,
}

/// A connection that follows at most one thread.
pub(super) struct CodexDaemon {
    socket: WebSocket<TcpStream>,
    /// The main agent's thread.
    session: String,
    /// The thread that asks, which may be a subagent's.
    thread: String,
    timeout: Duration,
    requests: DaemonRequests,
}

impl CodexDaemon {
    fn connect(path: &Path, capabilities: &OwnedValue, timeout: Duration) -> HookResult<Self> {
        let deadline = Instant::now() + timeout;
        let stream = connect_unix(path)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let (socket, _) = tungstenite::client("ws://localhost/", stream)?;
        let mut daemon = Self {
            socket,
            session: String::new(),
            thread: String::new(),
            timeout,
            requests: DaemonRequests::default(),
        };

        let client = json!({
            "clientInfo": {"name": "aep-relay", "version": env!("CARGO_PKG_VERSION")},
            "capabilities": capabilities,
        });
        daemon.send_request_and_wait("initialize", &client, deadline)?;
        daemon.send(&json!({"method": "initialized"}))?;
        Ok(daemon)
    }

    /// Connects without following a thread, and enables the methods that [`Self::terminate_commands`] needs.
    pub(super) fn connect_to_cancel(path: &Path, timeout: Duration) -> HookResult<Self> {
        Self::connect(path, &json!({"experimentalApi": true}), timeout)
    }

    /// Returns the ids of the threads that the daemon has not unloaded. Asking keeps none of them loaded.
    pub(super) fn list_loaded_threads(path: &Path, timeout: Duration) -> HookResult<Vec<String>> {
        let deadline = Instant::now() + timeout;
        let mut daemon = Self::connect(path, &json!({}), timeout)?;
        let result = daemon.send_request_and_wait("thread/loaded/list", &json!({}), deadline)?;
        Ok(simd_json::serde::from_owned_value::<LoadedThreads>(result)?.data)
    }

    /// Connects and subscribes to a hook's thread, within `timeout`. The daemon then repeats its pending requests.
    pub(super) fn connect_and_subscribe_to_thread(
        path: &Path,
        input: &HookInput<'_>,
        timeout: Duration,
    ) -> HookResult<Self> {
        let session = read_text_member(input.root, "session_id").unwrap_or_default();
        let thread = read_text_member(input.root, "agent_id").unwrap_or_else(|| session.clone());

        let deadline = Instant::now() + timeout;
        let capabilities = json!({"optOutNotificationMethods": UNWANTED_NOTIFICATIONS});
        let mut daemon = Self { session, thread, ..Self::connect(path, &capabilities, timeout)? };

        // The daemon ends an idle session that has no client, even if its subagent waits.
        let resume = |thread: &str| json!({"threadId": thread, "excludeTurns": true});
        if daemon.thread != daemon.session {
            daemon.send_request_and_wait("thread/resume", &resume(&daemon.session), deadline)?;
        }

        let resumed = daemon.send_request_and_wait("thread/resume", &resume(&daemon.thread), deadline)?;
        if let Some(status) = resumed.get("thread").and_then(|thread| thread.get("status")) {
            daemon.requests.apply_initial_status(status);
        }
        Ok(daemon)
    }

    pub(super) fn pending_requests(&self) -> &[ApprovalRequest] {
        self.requests.pending_requests()
    }

    pub(super) fn is_request_pending(&self, id: &OwnedValue) -> bool {
        self.requests.is_request_pending(id)
    }

    pub(super) const fn has_turn_ended(&self) -> bool {
        self.requests.has_turn_ended()
    }

    /// Reads the messages that have arrived.
    pub(super) fn read_available_messages(&mut self) -> HookResult<()> {
        let deadline = Instant::now() + POLL_TIME_MAX;
        while Instant::now() < deadline && self.read(Duration::ZERO)?.is_some() {}
        Ok(())
    }

    /// Answers a request unless another client has answered it, and waits until the daemon has taken an answer.
    pub(super) fn answer_request(&mut self, id: &OwnedValue, result: &OwnedValue) -> HookResult<()> {
        self.read_available_messages()?;
        if !self.is_request_pending(id) {
            return Ok(());
        }

        self.send(&json!({"id": id, "result": result}))?;
        let deadline = Instant::now() + self.timeout;
        while self.is_request_pending(id) {
            self.read_with_deadline(deadline)?;
        }
        Ok(())
    }

    /// Adds a message of the user to this `turn` of the main agent. The daemon refuses messages for subagents.
    pub(super) fn send_user_message(&mut self, turn: &str, text: &str, timeout: Duration) -> HookResult<()> {
        let message =
            json!({"threadId": self.session, "expectedTurnId": turn, "input": [{"type": "text", "text": text}]});
        self.send_request_and_wait("turn/steer", &message, Instant::now() + timeout).map(drop)
    }

    /// Interrupts a turn, and waits until it has ended. The daemon refuses this if the turn is not running.
    pub(super) fn interrupt_turn(&mut self, thread: &str, turn: &str) -> HookResult<()> {
        let turn = json!({"threadId": thread, "turnId": turn});
        self.send_request_and_wait("turn/interrupt", &turn, Instant::now() + self.timeout).map(drop)
    }

    /// Pauses a thread's goal if it is active. Codex would otherwise continue it after the next prompt.
    pub(super) fn pause_goal(&mut self, thread: &str) -> HookResult<()> {
        let deadline = Instant::now() + self.timeout;
        // A daemon without goals refuses the request.
        let found = self.result_unless_refused("thread/goal/get", &json!({"threadId": thread}), deadline)?;
        if found.as_ref().and_then(|found| found.get("goal")?.get_str("status")) != Some("active") {
            return Ok(());
        }

        let paused = json!({"threadId": thread, "status": "paused"});
        self.send_request_and_wait("thread/goal/set", &paused, deadline).map(drop)
    }

    /// Kills the shell commands of a thread that these `calls` have started.
    pub(super) fn terminate_commands(&mut self, thread: &str, calls: &[String]) -> HookResult<()> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct CommandPage {
            data: Vec<RunningCommand>,
            next_cursor: Option<String>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct RunningCommand {
            item_id: String,
            process_id: String,
        }

        let deadline = Instant::now() + self.timeout;
        let mut commands = Vec::new();
        let mut query = json!({"threadId": thread});
        loop {
            let page = self.send_request_and_wait("thread/backgroundTerminals/list", &query, deadline)?;
            let page: CommandPage = simd_json::serde::from_owned_value(page)?;
            commands.extend(page.data.into_iter().filter(|command| calls.contains(&command.item_id)));

            let Some(cursor) = page.next_cursor else { break };
            query = json!({"threadId": thread, "cursor": cursor});
        }

        for command in commands {
            let process = json!({"threadId": thread, "processId": command.process_id});
            self.send_request_and_wait("thread/backgroundTerminals/terminate", &process, deadline)?;
        }
        Ok(())
    }

    /// Sends a request, and returns its result.
    fn send_request_and_wait(
        &mut self,
        method: &str,
        parameters: &OwnedValue,
        deadline: Instant,
    ) -> HookResult<OwnedValue> {
        let result = self.result_unless_refused(method, parameters, deadline)?;
        Ok(result.ok_or_else(|| format!("Codex's daemon refused {method}"))?)
    }

    /// Sends a request. Returns its result, or `None` if the daemon responds with an error.
    fn result_unless_refused(
        &mut self,
        method: &str,
        parameters: &OwnedValue,
        deadline: Instant,
    ) -> HookResult<Option<OwnedValue>> {
        // The response to an earlier request can still arrive after its timeout.
        let request = Uuid::now_v7().to_string();
        self.send(&json!({"id": request, "method": method, "params": parameters}))?;
        loop {
            if let DaemonInput::Response { id, result } = self.read_with_deadline(deadline)?
                && id == request.as_str()
            {
                return Ok(result);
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
        match (message.id, message.method) {
            (Some(id), None) => return DaemonInput::Response { id, result: message.result },
            // The daemon also sends the messages of a thread's subagents.
            (id, Some(method)) if is_about_thread(&message.params, &self.thread) => {
                self.requests.apply_message(id, &method, message.params);
            }
            _ => {}
        }
        DaemonInput::Other
    }
}

/// What a message means to a caller that waits for a response.
enum DaemonInput {
    Response { id: OwnedValue, result: Option<OwnedValue> },
    Other,
}
