//! Encodes events for delivery, per binding and capture ceiling.
//!
//! Each live frame is built at most once per event and core, however many consumers receive it. A large event is
//! lowered incrementally before it is delivered.

pub(crate) mod cursor;
pub(crate) mod discovery;
pub(crate) mod message;
pub(crate) mod ping;

use crate::engine::service::{CoreId, Outbox, OutputBuffer, Run};
use crate::protocol::shares::ACTIVITY;
use crate::protocol::transport_binding::{BINDINGS, Binding};
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::sse::EventId;

use super::capture::{self, Lowering};
use super::cursor::CursorScope;
use super::event::{Capture, Event, Position, Scope, Severity};

pub(crate) const CEILINGS: usize = 4;
/// The number of SSE bindings, which have extra buffers for cursor subscriptions.
const STREAM_BINDINGS: usize = 2;
/// The row of buffers for SSE frames whose cursor has one owner's entry. In the other rows, these frames would split
/// the runs of the consumers that watch all owners.
const ONE_OWNER_ROW: usize = BINDINGS + STREAM_BINDINGS;
const _: () = assert!((ONE_OWNER_ROW + 1) * CEILINGS == ACTIVITY.buffers());

/// Returns the buffer for frames of one binding and ceiling. Frames that follow each other in a buffer are queued as
/// one.
pub(crate) fn output_buffer(binding: Binding, ceiling: Capture) -> OutputBuffer {
    ACTIVITY.buffer(binding.index() * CEILINGS + ceiling as usize)
}

/// Stores an event's frame in shared memory.
#[inline]
fn write_event(out: &mut dyn Outbox, buffer: OutputBuffer, event: &Event<'_>, frame: &[u8]) -> Run {
    let run = out.write_run(buffer, frame);
    if skips_write_delay(event) {
        out.mark_urgent(run);
    }
    run
}

/// The current event, lowered to one capture level.
#[derive(Debug, Default)]
struct LoweredForm {
    is_complete: bool,
    bytes: Vec<u8>,
    /// The incremental rewrite in progress.
    in_progress: Option<Box<Lowering>>,
}

impl LoweredForm {
    fn clear(&mut self) {
        self.is_complete = false;
        self.in_progress = None;
    }
}

/// An event's owner core and arrival number.
pub(crate) type EventArrival = (CoreId, u64);

/// An encoder that caches the current event's frames and reuses its buffers.
#[derive(Debug, Default)]
pub(crate) struct FrameEncoder {
    to_none: LoweredForm,
    to_metadata: LoweredForm,
    frame: Vec<u8>,
    /// The event that `continue_capture_lowering` is lowering.
    prepared: Option<EventArrival>,
    runs: [[Option<Run>; CEILINGS]; BINDINGS],
    /// The event's frames for SSE cursor subscriptions, by buffer, by framing and by whether they carry a cursor.
    cursor_runs: Vec<((OutputBuffer, StreamFraming, bool), Run)>,
}

impl FrameEncoder {
    /// Clears the cache for a new event. Lowered forms are kept if `continue_capture_lowering` built them for
    /// `arrived`.
    pub(crate) fn reset_for_new_event(&mut self, arrived: Option<EventArrival>) {
        if self.prepared.take().is_none_or(|prepared| Some(prepared) != arrived) {
            self.to_none.clear();
            self.to_metadata.clear();
        }
        self.runs = [[None; CEILINGS]; BINDINGS];
        self.cursor_runs.clear();
    }

    /// Continues lowering an event to `ceiling` within `budget`. Returns whether it is done. The result is kept only if
    /// this event is the next to be framed.
    pub(crate) fn continue_capture_lowering(
        &mut self,
        arrived: EventArrival,
        event: &Event<'_>,
        ceiling: Capture,
        budget: &mut usize,
    ) -> bool {
        if self.prepared != Some(arrived) {
            self.reset_for_new_event(None);
            self.prepared = Some(arrived);
        }
        let Some((form, target)) = self.cache_slot_for_ceiling(event, ceiling) else { return true };
        if !form.is_complete {
            let mut lowering = form.in_progress.take().unwrap_or_else(|| {
                form.bytes.clear();
                Box::new(Lowering::begin(event, target, &mut form.bytes))
            });
            form.is_complete = lowering.walk(event, budget, &mut form.bytes);
            form.in_progress = (!form.is_complete).then_some(lowering);
        }
        form.is_complete
    }

    /// Returns the cache slot and level for `ceiling`, or `None` if the event is within it.
    fn cache_slot_for_ceiling(&mut self, event: &Event<'_>, ceiling: Capture) -> Option<(&mut LoweredForm, Capture)> {
        match ceiling {
            _ if event.capture() <= ceiling => None,
            Capture::None => Some((&mut self.to_none, Capture::None)),
            // A relay cannot guarantee that text is redacted, so `full` under a `redacted` ceiling becomes `metadata`.
            _ => Some((&mut self.to_metadata, Capture::Metadata)),
        }
    }

    /// Returns the event's shared frame for this binding and ceiling, writing it on first use.
    pub(crate) fn get_or_write_shared_frame(
        &mut self,
        out: &mut dyn Outbox,
        event: &Event<'_>,
        binding: Binding,
        ceiling: Capture,
    ) -> Run {
        let row = binding.index();
        let column = ceiling as usize;
        if let Some(run) = self.runs[row][column] {
            return run;
        }
        let run = write_event(out, output_buffer(binding, ceiling), event, self.encode(event, binding, ceiling));
        self.runs[row][column] = Some(run);
        run
    }

    /// Returns the event's shared frame for SSE cursor subscriptions of a scope. `cursor` is `None` for those that
    /// still replay.
    pub(crate) fn shared_cursor_frame(
        &mut self,
        out: &mut dyn Outbox,
        event: &Event<'_>,
        framing: StreamFraming,
        ceiling: Capture,
        scope: CursorScope,
        cursor: Option<&[u8]>,
    ) -> Run {
        let row = match scope {
            CursorScope::AllOwners => BINDINGS + Binding::Stream(framing).index(),
            // An event has one owner, so all scopes of a single owner that receive it are the same.
            CursorScope::Owner(_) => ONE_OWNER_ROW,
        };
        let buffer = ACTIVITY.buffer(row * CEILINGS + ceiling as usize);

        let key = (buffer, framing, cursor.is_some());
        if let Some((_, run)) = self.cursor_runs.iter().find(|(known, _)| *known == key) {
            return *run;
        }

        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        cursor::append_sse_event(&mut frame, framing, cursor, self.event_json(event, ceiling));
        let run = write_event(out, buffer, event, &frame);
        self.frame = frame;

        self.cursor_runs.push((key, run));
        run
    }

    /// Encodes the event's frame in the scratch buffer.
    fn encode(&mut self, event: &Event<'_>, binding: Binding, ceiling: Capture) -> &[u8] {
        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        self.append(&mut frame, event, binding, ceiling);
        self.frame = frame;
        &self.frame
    }

    /// Appends the event's frame to `out`.
    pub(crate) fn append(&mut self, out: &mut Vec<u8>, event: &Event<'_>, binding: Binding, ceiling: Capture) {
        append_frame(
            out,
            binding,
            event.session().zip(event.position()),
            event.kind(),
            self.event_json(event, ceiling),
        );
    }

    /// Returns the event's JSON text under a ceiling.
    #[inline]
    pub(crate) fn event_json<'a>(&'a mut self, event: &Event<'a>, ceiling: Capture) -> &'a [u8] {
        match self.cache_slot_for_ceiling(event, ceiling) {
            None => event.raw(),
            Some((form, target)) => {
                if !form.is_complete {
                    form.bytes.clear();
                    capture::lower(event, target, &mut form.bytes);
                    form.is_complete = true;
                }
                &form.bytes
            }
        }
    }
}

/// Returns whether an event skips the write delay.
pub(in crate::relay) fn skips_write_delay(event: &Event<'_>) -> bool {
    event.severity() >= Severity::Warning || event.scope() == Scope::Command || event.kind().starts_with("attention.")
}

/// Appends a frame that contains `data`. `at`, the session and position, becomes the SSE id.
pub(crate) fn append_frame(out: &mut Vec<u8>, binding: Binding, at: Option<(&str, Position)>, kind: &str, data: &[u8]) {
    let at = at.map(|(session, Position { epoch, seq })| (session, [epoch, seq]));
    let id = at.as_ref().map(|(text, numbers)| EventId { text, numbers });
    binding.append(out, id, kind, data);
}
