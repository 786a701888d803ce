//! Collects the commands of one `POST /events`, and builds the response from their outcomes (protocol §7).
//!
//! The whole body is validated and its other events are stored first, so a refused request has sent no command. The
//! commands are then forwarded one at a time, in order, even if the client disconnects.
//!
//! A delivered command counts as accepted even if the history could not store it. At a shutdown, the commands that have
//! not been sent are listed as `no-route`.

use std::sync::Arc;

use serde::Serialize;

use crate::engine::service::Response;
use crate::limits::RECEIVE_BYTES_FREE;
use crate::protocol::principal::Principal;
use crate::protocol::refusal::{self, HttpCode, Refusal};
use crate::relay::error::ErrorCode;
use crate::relay::event::{Batch, Event};
use crate::relay::mail::{ByteCharge, SharedByteCount};
use crate::wire::http1::response_value::json_response;

#[derive(Debug, Default, Serialize)]
struct ResponseBody {
    accepted: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    undelivered: Vec<UndeliveredCommand>,
}

#[derive(Debug, Serialize)]
struct UndeliveredCommand {
    line: u64,
    id: String,
    error: &'static str,
    detail: &'static str,
}

/// The commands of one POST, with their outcomes so far.
#[derive(Debug, Default)]
pub(crate) struct CommandPost {
    sender: Option<Arc<Principal>>,
    commands: Batch,
    /// Each command's line in the body.
    lines: Vec<u64>,
    /// The index of the first command without an outcome.
    next: usize,
    response: ResponseBody,
    _charge: Option<ByteCharge>,
}

impl CommandPost {
    pub(super) fn new(sender: Option<Arc<Principal>>) -> Self {
        Self { sender, ..Self::default() }
    }

    pub(in crate::relay) fn sender(&self) -> Option<&Principal> {
        self.sender.as_deref()
    }

    pub(super) fn push(&mut self, line: u64, command: Event<'_>) {
        self.commands.push(command);
        self.lines.push(line);
    }

    /// Counts the commands in `waiting` until they are dropped. Fails if that already has `bytes_max`. A small POST is
    /// exempt, as it is from the receive budget, so that large ones cannot block an operator.
    pub(super) fn try_charge(&mut self, waiting: &SharedByteCount, bytes_max: usize) -> Result<(), Response> {
        if self.commands.bytes_len() > RECEIVE_BYTES_FREE && waiting.get() >= bytes_max {
            let detail = "too many posted commands are waiting for their agents; retry, or send fewer at a time";
            return Err(Refusal::new(HttpCode::Busy, detail).response(refusal::retry_after_header()));
        }

        self._charge = Some(waiting.add_until_dropped(self.commands.weight()));
        Ok(())
    }

    /// Counts the POST's other events.
    pub(super) fn add_accepted_events(&mut self, count: u32) {
        self.response.accepted += count;
    }

    /// Returns the first command without an outcome.
    pub(in crate::relay) fn next_command(&self) -> Option<Event<'_>> {
        (self.next < self.commands.len()).then(|| self.commands.event(self.next))
    }

    /// Records the outcome of [`Self::next_command`].
    pub(in crate::relay) fn record_outcome(&mut self, refused: Option<(ErrorCode, &'static str)>) {
        match refused {
            Some((code, detail)) => self.response.undelivered.push(UndeliveredCommand {
                line: self.lines[self.next],
                id: self.commands.event(self.next).id().to_owned(),
                error: code.as_str(),
                detail,
            }),
            None => self.response.accepted += 1,
        }
        self.next += 1;
    }

    pub(in crate::relay) fn response(&self) -> Response {
        json_response(202, Vec::new(), simd_json::to_vec(&self.response).unwrap_or_default())
    }
}
