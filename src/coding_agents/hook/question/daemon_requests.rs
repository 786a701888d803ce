//! The questions that Codex's daemon has open in one thread.
//!
//! The daemon shows a wait for the user twice: by a flag in the thread's status, and then by a request. Either is
//! enough, so a wait is still noticed if a new version of Codex changes the other.

use serde::Deserialize;
use serde::de::IgnoredAny;
use simd_json::OwnedValue;
use simd_json::prelude::*;
use uuid::Uuid;

/// The requests that a program answers without the user. The daemon does not report their end.
const PROGRAM_REQUESTS: [&str; 2] = ["item/tool/call", "currentTime/read"];
/// The flags of a thread that waits for its user.
const WAITING_FLAGS: [&str; 2] = ["waitingOnApproval", "waitingOnUserInput"];
/// The statuses of a thread without a running turn.
const STOPPED_STATUSES: [&str; 3] = ["idle", "notLoaded", "systemError"];

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RequestParameters {
    kind: Option<String>,
    pub(crate) turn_id: Option<String>,
    /// The id of the tool call.
    pub(crate) item_id: Option<String>,
    /// A shell and its arguments, quoted.
    pub(crate) command: Option<String>,
    pub(crate) cwd: Option<String>,
    /// Present if the request is about only a part of the command, or about input for it.
    pub(crate) approval_id: Option<String>,
    /// Present if the request is about access to a host.
    pub(crate) network_approval_context: Option<IgnoredAny>,
    /// Present if the request is about all later changes in a directory.
    pub(crate) grant_root: Option<IgnoredAny>,
    pub(crate) server_name: Option<String>,
    #[serde(rename = "_meta")]
    pub(crate) mcp_call: Option<McpCall>,
}

#[derive(Deserialize)]
pub(crate) struct McpCall {
    codex_approval_kind: Option<String>,
    pub(crate) tool_name: Option<String>,
    pub(crate) tool_params: Option<OwnedValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApprovalKind {
    Command,
    /// Input for a running command.
    Stdin,
    FileChange,
    McpTool,
    /// Multiple-choice questions.
    UserInput,
    /// Any other question of an MCP server.
    Elicitation,
    /// An approval that no hook's answer fits.
    Other,
    /// An unknown request, or a wait that only the thread's status shows.
    Unknown,
}

/// A request that waits for an answer from any client.
pub(crate) struct ApprovalRequest {
    pub(crate) id: OwnedValue,
    pub(crate) kind: ApprovalKind,
    /// Empty if they have an unexpected form.
    pub(crate) parameters: RequestParameters,
    raw_parameters: OwnedValue,
}

impl ApprovalRequest {
    fn new(id: OwnedValue, method: &str, raw_parameters: OwnedValue) -> Self {
        let parameters = simd_json::serde::from_refowned_value(&raw_parameters).unwrap_or_default();
        Self { id, kind: approval_kind(method, &parameters), parameters, raw_parameters }
    }

    /// Returns whether any parameter, whatever its name, is an id that meets a `condition`.
    pub(crate) fn mentions(&self, condition: impl Fn(&str) -> bool) -> bool {
        contains_text(&self.raw_parameters, &condition)
    }
}

/// The requests of one thread that wait for the user.
#[derive(Default)]
pub(crate) struct DaemonRequests {
    pending: Vec<ApprovalRequest>,
    /// Whether the latest status says that the thread waits for its user. Missing if it has an unknown form.
    is_waiting: Option<bool>,
    /// The id of the pending request that stands for a wait without a request.
    placeholder: Option<OwnedValue>,
    has_turn_ended: bool,
}

impl DaemonRequests {
    pub(crate) fn pending_requests(&self) -> &[ApprovalRequest] {
        &self.pending
    }

    pub(crate) fn is_request_pending(&self, id: &OwnedValue) -> bool {
        self.pending.iter().any(|request| request.id == *id)
    }

    pub(crate) const fn has_turn_ended(&self) -> bool {
        self.has_turn_ended
    }

    /// Applies the status in the response to a subscription. A notification that came first may be newer.
    pub(crate) fn apply_initial_status(&mut self, status: &OwnedValue) {
        self.has_turn_ended |= status.get_str("type").is_some_and(|name| STOPPED_STATUSES.contains(&name));
        self.is_waiting = self.is_waiting.or_else(|| is_waiting_status(status));
        self.reconcile_with_status();
    }

    /// Applies a request of the daemon, or a notification if there is no `id`.
    pub(crate) fn apply_message(&mut self, id: Option<OwnedValue>, method: &str, parameters: OwnedValue) {
        match (id, method) {
            (Some(id), _) if self.is_request_pending(&id) || PROGRAM_REQUESTS.contains(&method) => {}
            (Some(id), _) => {
                let placeholder = self.placeholder.take();
                self.pending.retain(|request| Some(&request.id) != placeholder.as_ref());
                self.pending.push(ApprovalRequest::new(id, method, parameters));
            }
            (None, "serverRequest/resolved") => {
                self.pending.retain(|request| Some(&request.id) != parameters.get("requestId"));
            }
            (None, "thread/status/changed") => self.is_waiting = parameters.get("status").and_then(is_waiting_status),
            (None, "turn/completed") => *self = Self { has_turn_ended: true, ..Self::default() },
            (None, _) => {}
        }
        self.reconcile_with_status();
    }

    /// Drops the unknown requests of a thread that does not wait, and adds one if it waits without any request.
    fn reconcile_with_status(&mut self) {
        match self.is_waiting {
            Some(false) => self.pending.retain(|request| request.kind != ApprovalKind::Unknown),
            Some(true) if self.pending.is_empty() => {
                let id = OwnedValue::from(Uuid::now_v7().to_string());
                self.placeholder = Some(id.clone());
                self.pending.push(ApprovalRequest::new(id, "", OwnedValue::default()));
            }
            _ => {}
        }
    }
}

/// Returns whether a message with these `parameters` is about this `thread`.
pub(crate) fn is_about_thread(parameters: &OwnedValue, thread: &str) -> bool {
    contains_text(parameters.get("threadId").unwrap_or(parameters), &|text| text == thread)
}

/// Returns whether a value is or contains a non-empty string that meets a `condition`.
fn contains_text(value: &OwnedValue, condition: &dyn Fn(&str) -> bool) -> bool {
    match value {
        OwnedValue::String(text) => !text.is_empty() && condition(text),
        OwnedValue::Array(elements) => elements.iter().any(|element| contains_text(element, condition)),
        OwnedValue::Object(members) => members.values().any(|member| contains_text(member, condition)),
        OwnedValue::Static(_) => false,
    }
}

/// Returns whether a thread with this `status` waits for its user, or `None` if the status does not show that.
fn is_waiting_status(status: &OwnedValue) -> Option<bool> {
    let flags = status.get_array("activeFlags")?;
    if flags.is_empty() {
        return Some(false);
    }

    flags.iter().filter_map(OwnedValue::as_str).any(|flag| WAITING_FLAGS.contains(&flag)).then_some(true)
}

/// Returns what a request of the daemon asks of the user.
fn approval_kind(method: &str, parameters: &RequestParameters) -> ApprovalKind {
    let mcp_kind = parameters.mcp_call.as_ref().and_then(|call| call.codex_approval_kind.as_deref());
    match method {
        "item/tool/requestUserInput" => ApprovalKind::UserInput,
        "item/commandExecution/requestApproval" if parameters.kind.as_deref() == Some("writeStdin") => {
            ApprovalKind::Stdin
        }
        "item/commandExecution/requestApproval" => ApprovalKind::Command,
        "item/fileChange/requestApproval" => ApprovalKind::FileChange,
        "mcpServer/elicitation/request" if mcp_kind == Some("mcp_tool_call") => ApprovalKind::McpTool,
        "mcpServer/elicitation/request" => ApprovalKind::Elicitation,
        _ if method.contains("requestApproval") => ApprovalKind::Other,
        _ => ApprovalKind::Unknown,
    }
}
