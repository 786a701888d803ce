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

use super::capture::{self, Ceiling, Lowering};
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

/// What tells apart the frames of one event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FrameKey {
    buffer: OutputBuffer,
    binding: Binding,
    has_cursor: bool,
    /// See [`Ceiling::level_despite_label`].
    level_despite_label: Option<Capture>,
}

impl FrameKey {
    fn new(buffer: OutputBuffer, binding: Binding, has_cursor: bool, event: &Event<'_>, ceiling: Ceiling) -> Self {
        Self { buffer, binding, has_cursor, level_despite_label: ceiling.level_despite_label(event.capture()) }
    }
}

/// An encoder that caches the current event's frames and reuses its buffers.
#[derive(Debug, Default)]
pub(crate) struct FrameEncoder {
    to_none: LoweredForm,
    to_metadata: LoweredForm,
    frame: Vec<u8>,
    /// The event that `continue_capture_lowering` is lowering.
    prepared: Option<EventArrival>,
    runs: [[Option<Run>; CEILINGS]; BINDINGS],
    /// The event's frames for SSE cursor subscriptions, and for clients whose grant overrides its label.
    other_runs: Vec<(FrameKey, Run)>,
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
        self.other_runs.clear();
    }

    /// Continues lowering an event to `ceiling` within `budget`. Returns whether it is done. The result is kept only if
    /// this event is the next to be framed.
    pub(crate) fn continue_capture_lowering(
        &mut self,
        arrived: EventArrival,
        event: &Event<'_>,
        ceiling: Ceiling,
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

    /// Returns the cache slot and level for `ceiling`, or `None` if the event is delivered as received.
    #[inline]
    fn cache_slot_for_ceiling(&mut self, event: &Event<'_>, ceiling: Ceiling) -> Option<(&mut LoweredForm, Capture)> {
        let level = ceiling.lowered_level(event)?;
        Some((if level == Capture::None { &mut self.to_none } else { &mut self.to_metadata }, level))
    }

    /// Returns the event's shared frame for this binding and ceiling, writing it on first use.
    pub(crate) fn get_or_write_shared_frame(
        &mut self,
        out: &mut dyn Outbox,
        event: &Event<'_>,
        binding: Binding,
        ceiling: Ceiling,
    ) -> Run {
        if ceiling.level_despite_label(event.capture()).is_some() {
            return self.shared_frame_despite_label(out, event, binding, ceiling);
        }

        let row = binding.index();
        let column = ceiling.level() as usize;
        if let Some(run) = self.runs[row][column] {
            return run;
        }
        let buffer = output_buffer(binding, ceiling.level());
        let run = write_event(out, buffer, event, self.encode(event, binding, ceiling));
        self.runs[row][column] = Some(run);
        run
    }

    /// Returns the event's shared frame under a grant that overrides its label. Clients that only ask for the same level
    /// may get more content, so their frame cannot be used.
    #[inline(never)]
    fn shared_frame_despite_label(
        &mut self,
        out: &mut dyn Outbox,
        event: &Event<'_>,
        binding: Binding,
        ceiling: Ceiling,
    ) -> Run {
        let key = FrameKey::new(output_buffer(binding, ceiling.level()), binding, false, event, ceiling);
        if let Some(run) = self.find_other_run(key) {
            return run;
        }

        let run = write_event(out, key.buffer, event, self.encode(event, binding, ceiling));
        self.other_runs.push((key, run));
        run
    }

    fn find_other_run(&self, key: FrameKey) -> Option<Run> {
        self.other_runs.iter().find(|(known, _)| *known == key).map(|(_, run)| *run)
    }

    /// Returns the event's shared frame for SSE cursor subscriptions of a scope. `cursor` is `None` for those that
    /// still replay.
    pub(crate) fn shared_cursor_frame(
        &mut self,
        out: &mut dyn Outbox,
        event: &Event<'_>,
        framing: StreamFraming,
        ceiling: Ceiling,
        scope: CursorScope,
        cursor: Option<&[u8]>,
    ) -> Run {
        let row = match scope {
            CursorScope::AllOwners => BINDINGS + Binding::Stream(framing).index(),
            // An event has one owner, so all scopes of a single owner that receive it are the same.
            CursorScope::Owner(_) => ONE_OWNER_ROW,
        };
        let buffer = ACTIVITY.buffer(row * CEILINGS + ceiling.level() as usize);

        let key = FrameKey::new(buffer, Binding::Stream(framing), cursor.is_some(), event, ceiling);
        if let Some(run) = self.find_other_run(key) {
            return run;
        }

        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        cursor::append_sse_event(&mut frame, framing, cursor, self.event_json(event, ceiling));
        let run = write_event(out, buffer, event, &frame);
        self.frame = frame;

        self.other_runs.push((key, run));
        run
    }

    /// Encodes the event's frame in the scratch buffer.
    fn encode(&mut self, event: &Event<'_>, binding: Binding, ceiling: Ceiling) -> &[u8] {
        let mut frame = std::mem::take(&mut self.frame);
        frame.clear();
        let at = event.session().zip(event.position());
        append_frame(&mut frame, binding, at, event.kind(), self.event_json(event, ceiling));
        self.frame = frame;
        &self.frame
    }

    /// Returns the event's JSON text under a ceiling.
    #[inline]
    pub(crate) fn event_json<'a>(&'a mut self, event: &Event<'a>, ceiling: Ceiling) -> &'a [u8] {
        match self.cache_slot_for_ceiling(event, ceiling) {
            None => event.raw(),
            Some((form, target)) => {
                if !form.is_complete {
                    form.bytes.clear();
                    capture::lower_to_level(event, target, &mut form.bytes);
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
