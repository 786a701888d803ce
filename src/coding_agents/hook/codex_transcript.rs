//! Reads from Codex's transcript what its hooks do not report. The transcript has one JSON record per line.
//!
//! Every read is bounded. A transcript that is missing or has another format shows nothing.

use std::io::{BufRead, BufReader, Read};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::event_mapping::HookInput;
use super::transcript::{TAIL_BYTES, find_last_line, open_regular_file};
use crate::cli::CodingAgent;

/// How far from the transcript's end the start of a turn is searched. Beyond it, the user counts as the reviewer.
const TURN_BYTES_MAX: u64 = 32 << 20;
/// A longer first record is ignored.
const FIRST_RECORD_BYTES_MAX: u64 = 1 << 20;

#[derive(Deserialize)]
struct TranscriptRecord<T> {
    #[serde(rename = "type")]
    kind: String,
    payload: T,
}

/// Why a turn has failed, such as a usage limit.
#[derive(Deserialize)]
#[serde(from = "TurnError")]
pub(super) struct TurnFailure {
    /// Codex's code for the error, such as `usage_limit_exceeded`.
    pub(super) code: String,
    pub(super) message: String,
}

#[derive(Deserialize)]
struct TurnError {
    message: String,
    codex_error_info: Option<NameOrDetails>,
}

impl From<TurnError> for TurnFailure {
    fn from(error: TurnError) -> Self {
        // The code is published at every capture level, so it must not be free text.
        let is_code =
            |name: &str| name.len() <= 64 && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        let code = match error.codex_error_info {
            Some(NameOrDetails::Name(name)) if is_code(&name) => name,
            _ => "error".to_owned(),
        };
        Self { code, message: error.message }
    }
}

/// Returns the path of the transcript, if the hook is one of Codex.
pub(super) fn codex_transcript_path(input: &HookInput<'_>) -> Option<String> {
    if input.agent == CodingAgent::Codex { input.text_member("transcript_path") } else { None }
}

/// Returns whether the hook is a permission request that Codex's own reviewer decides instead of a person.
/// Such a request is not a question, so nothing waits or notifies.
pub(super) fn is_decided_by_auto_reviewer(input: &HookInput<'_>) -> bool {
    #[derive(Deserialize)]
    struct TurnContext {
        approvals_reviewer: Option<String>,
        approval_policy: Option<NameOrDetails>,
    }

    if input.name != "PermissionRequest" {
        return false;
    }
    let Some(path) = codex_transcript_path(input) else { return false };
    let search = |bytes| read_last_payload::<TurnContext>(&path, bytes, "turn_context", "turn_context");
    let Some(context) = [TAIL_BYTES, TURN_BYTES_MAX / 16, TURN_BYTES_MAX].into_iter().find_map(search) else {
        return false;
    };
    // With this policy, Codex asks its user whoever the reviewer is.
    let is_untrusted = matches!(context.approval_policy, Some(NameOrDetails::Name(name)) if name == "untrusted");
    !is_untrusted && context.approvals_reviewer.as_deref() == Some("auto_review")
}

/// Returns the error with which `turn` has ended, if it is the last turn that has ended. Codex has no hook for that.
pub(super) fn read_turn_failure(path: &str, turn: &str) -> Option<TurnFailure> {
    #[derive(Deserialize)]
    struct TurnEnd {
        turn_id: String,
        error: Option<TurnFailure>,
    }
    let end: TurnEnd = read_last_payload(path, TAIL_BYTES, "event_msg", "task_complete")?;
    end.error.filter(|_| end.turn_id == turn)
}

/// Returns whether `turn` is the last turn that has completed, or the last that was interrupted.
pub(super) fn has_turn_ended(path: &str, turn: &str) -> bool {
    #[derive(Deserialize)]
    struct EndedTurn {
        turn_id: String,
    }
    let last = |marker| read_last_payload::<EndedTurn>(path, TAIL_BYTES, "event_msg", marker);
    ["task_complete", "turn_aborted"].into_iter().filter_map(last).any(|ended| ended.turn_id == turn)
}

/// Returns whether Codex's terminal interface started the session, and not an editor or `codex exec`, if that is known.
pub(super) fn session_began_in_terminal(input: &HookInput<'_>) -> Option<bool> {
    #[derive(Deserialize)]
    struct SessionOrigin {
        originator: String,
    }
    Some(read_session_metadata::<SessionOrigin>(&codex_transcript_path(input)?)?.originator == "codex-tui")
}

/// Returns the main agent's turn in which a `/review` runs, if the hook comes from one.
pub(super) fn outer_turn_of_review(input: &HookInput<'_>) -> Option<String> {
    #[derive(Deserialize)]
    struct ThreadOrigin {
        source: ThreadSource,
    }
    #[derive(Deserialize)]
    struct ThreadSource {
        subagent: String,
    }
    #[derive(Deserialize)]
    struct NestedTurn {
        root_turn_id: String,
    }

    let path = codex_transcript_path(input)?;
    if read_session_metadata::<ThreadOrigin>(&path)?.source.subagent != "review" {
        return None;
    }
    Some(read_last_payload::<NestedTurn>(&path, TURN_BYTES_MAX / 16, "event_msg", "task_started")?.root_turn_id)
}

/// Returns the verdict of the review in `turn`, once that has completed without an error.
pub(super) fn read_review_verdict(path: &str, turn: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct ReviewEnd {
        turn_id: String,
        last_agent_message: Option<String>,
        error: Option<serde::de::IgnoredAny>,
    }
    #[derive(Deserialize)]
    struct ReviewOutput {
        overall_explanation: String,
    }

    let end: ReviewEnd = read_last_payload(path, TAIL_BYTES, "event_msg", "task_complete")?;
    if end.turn_id != turn || end.error.is_some() {
        return None;
    }

    let message = end.last_agent_message.unwrap_or_default();
    let output = simd_json::from_slice::<ReviewOutput>(&mut message.clone().into_bytes());
    Some(output.map_or(message, |output| output.overall_explanation))
}

fn read_session_metadata<T: DeserializeOwned>(path: &str) -> Option<T> {
    let mut line = Vec::new();
    BufReader::new(open_regular_file(path)?.take(FIRST_RECORD_BYTES_MAX)).read_until(b'\n', &mut line).ok()?;
    parse_payload(&line, "session_meta")
}

/// A variant of one of Codex's enums. Only a variant without fields is written as its name.
#[derive(Deserialize)]
#[serde(untagged)]
enum NameOrDetails {
    Name(String),
    Details(serde::de::IgnoredAny),
}

pub(super) fn parse_payload<T: DeserializeOwned>(line: &[u8], kind: &str) -> Option<T> {
    let record: TranscriptRecord<T> = simd_json::from_slice(&mut line.to_vec()).ok()?;
    (record.kind == kind).then_some(record.payload)
}

/// Returns the payload of the last record of this `kind` in which a `type` is `marker`. Reads the last `bytes_max`.
fn read_last_payload<T: DeserializeOwned>(path: &str, bytes_max: u64, kind: &str, marker: &str) -> Option<T> {
    let marker = format!(r#""type":"{marker}""#);
    find_last_line(path, bytes_max, &marker, |line| parse_payload(line, kind))
}
