//! The WebSocket state machine of a connection: messages, pings and the close handshake (RFC 6455 §5.5, §7). It does no
//! I/O; the caller sends the frames that are appended to `out`.
//!
//! - The state becomes `Closing` when our close frame is queued first, and `Closed` on the peer's close frame or a
//!   protocol error. The service can delay the latter until it has queued the replies to earlier messages.
//! - Messages are delivered only in `Open`. Later ones are skipped without buffering.
//! - A frame or message that a read leaves incomplete gets an upload timer, even if only its header has begun. Control
//!   frames do not count as upload progress, but do show that the peer is alive.
//! - Reading stops while more than [`PONG_BYTES_MAX`] of pongs are unsent, so a ping flood fills only kernel buffers.

mod liveness;
#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tracing::warn;

use crate::base::log_throttle::LogThrottle;
use crate::base::time::{Deadline, Now};
use crate::engine::connection::timers::Jitter;
use crate::engine::connection::upload_timer::UploadTimer;
use crate::engine::service::{ClientReport, ConnName, Ending, Group, WebSocketRules, WebSocketUpgrade};
use crate::wire::websocket::close::{CloseCode, WebSocketError};
use crate::wire::websocket::frame::{encode_close, encode_pong};
use crate::wire::websocket::{Incoming, MessageDecoder, Payload};

const PONG_BYTES_MAX: u32 = 64 << 10;

#[derive(Debug)]
pub(in crate::engine) struct WebSocket {
    group: Group,
    rules: Arc<WebSocketRules>,
    decoder: MessageDecoder,
    /// The timer of the incomplete message.
    upload: Option<Box<UploadTimer>>,
    state: WebSocketState,
    /// The peer's last activity.
    active_at: Now,
    /// The time of the last ping, or of the upgrade. With `Liveness::Ticks`, this is the scheduled time.
    pinged_at: Now,
    stagger: Jitter,
    /// Whether the pings are already staggered. If not, `stagger` shortens the wait for the next one.
    is_staggered: bool,
    /// Whether the last ping is a probe that the peer has not answered.
    is_probed: bool,
    /// Whether the connection stays open beyond its idle timeout.
    tolerates_silence: bool,
    /// Whether the peer has missed a timeout that did not close the connection, and has not been active since.
    is_silent: bool,
    /// The bytes of pongs queued since the queue last had none.
    pong_bytes: u32,
    /// The queued bytes up to the end of the last pong.
    pongs_end: u32,
    /// Whether the service owes replies, which must be sent before the connection closes.
    delays_close: bool,
    delayed_end: Option<Box<InputEnd>>,
}

/// How a peer's input ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) enum InputEnd {
    Close(Option<CloseCode>),
    Invalid(WebSocketError),
    Eof,
}

impl InputEnd {
    pub(in crate::engine) const fn close_reason(self) -> Ending {
        match self {
            Self::Close(_) | Self::Eof => Ending::Peer,
            Self::Invalid(_) => Ending::ProtocolError,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WebSocketState {
    Open,
    Closing,
    Closed,
}

/// The result of one decoding step.
#[derive(Debug)]
pub(in crate::engine) enum WebSocketStep<'a> {
    /// More input is needed, or inflating has paused.
    Need,
    /// A message for the service.
    Text(Payload<'a>),
    /// The first message exceeds its size limit. It and all later messages are skipped.
    TooLarge,
    /// A frame was handled internally.
    Done,
    /// The peer sent a close frame. Nothing more may be queued.
    Closed(Ending),
    /// The peer violated the protocol. The connection has ended as with `Closed`, unless replies are still owed.
    Invalid(Box<WebSocketError>, Option<Ending>),
}

/// The result of a liveness check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum LivenessResult {
    /// Check again at this time.
    Until(Deadline),
    /// A ping was appended to `out`. Check again at this time.
    Ping(Deadline),
    /// The peer has been idle for too long.
    TooLong,
}

impl WebSocket {
    pub(in crate::engine) fn new(upgrade: WebSocketUpgrade, now: Now) -> Self {
        let WebSocketUpgrade { group, rules, .. } = upgrade;
        let bytes_max = rules.message_bytes_max;
        let first_bytes_max = rules.first_message_bytes_max;
        Self {
            group,
            decoder: MessageDecoder::new(bytes_max, first_bytes_max, rules.fragments_max as usize),
            rules,
            upload: None,
            state: WebSocketState::Open,
            active_at: now,
            pinged_at: now,
            stagger: Jitter::default(),
            is_staggered: false,
            is_probed: false,
            tolerates_silence: false,
            is_silent: false,
            pong_bytes: 0,
            pongs_end: 0,
            delays_close: false,
            delayed_end: None,
        }
    }

    /// Sets the jitter that brings the first ping forward, so that peers that connected or were active together are not
    /// all pinged at once.
    pub(in crate::engine) const fn set_ping_jitter(&mut self, stagger: Jitter) {
        self.stagger = stagger;
    }

    /// Accepts compressed messages from now on.
    pub(in crate::engine) const fn enable_compressed_input(&mut self) {
        self.decoder.allow_compressed_messages();
    }

    /// Makes a compressed message wait for the receive budget before it is inflated.
    pub(in crate::engine) const fn set_memory_scarce(&mut self, is_scarce: bool) {
        self.decoder.set_pause_before_inflating(is_scarce);
    }

    /// Returns whether [`Self::decode_next`] has paused in the middle of its input, to limit the work of inflating.
    pub(in crate::engine) const fn is_inflating(&self) -> bool {
        self.decoder.is_inflation_paused()
    }

    /// Returns whether a compressed message is being received.
    pub(in crate::engine) fn has_compressed_message(&self) -> bool {
        self.decoder.has_partial_compressed_message()
    }

    pub(in crate::engine) const fn backpressure_group(&self) -> Group {
        self.group
    }

    pub(in crate::engine) fn rules(&self) -> &WebSocketRules {
        &self.rules
    }

    /// Decodes one step and appends any reply to `out`. Returns the bytes consumed, which are all of them if the step
    /// is [`WebSocketStep::Need`] and inflating has not paused.
    pub(in crate::engine) fn decode_next<'a>(
        &mut self,
        input: &'a mut [u8],
        out: &mut Vec<u8>,
    ) -> (usize, WebSocketStep<'a>) {
        let (used, incoming) = self.decoder.decode(input);
        let open = self.state == WebSocketState::Open;
        let step = match incoming {
            None => WebSocketStep::Need,
            Some(Incoming::Text(payload)) if open => {
                self.upload = None;
                WebSocketStep::Text(payload)
            }
            Some(Incoming::TooLarge) if open => WebSocketStep::TooLarge,
            Some(Incoming::Ping(payload)) if open => {
                let before = out.len();
                encode_pong(out, &payload);
                self.pong_bytes += (out.len() - before) as u32;
                WebSocketStep::Done
            }
            Some(Incoming::Text(_) | Incoming::TooLarge | Incoming::Ping(_) | Incoming::Pong) => WebSocketStep::Done,
            Some(Incoming::Close(code)) => {
                self.on_input_end(InputEnd::Close(code), out).map_or(WebSocketStep::Done, WebSocketStep::Closed)
            }
            Some(Incoming::Invalid(error)) => {
                WebSocketStep::Invalid(Box::new(error), self.on_input_end(InputEnd::Invalid(error), out))
            }
        };
        (used, step)
    }

    /// Logs why the peer is disconnected, at most once a minute for limits and once for other errors. A peer that is
    /// still sending often sees only a reset, and not the close frame.
    #[cold]
    pub(in crate::engine) fn log_error(&self, error: WebSocketError, conn: ConnName, client: &ClientReport) {
        static ABOVE_LIMIT: LazyLock<LogThrottle> = LazyLock::new(LogThrottle::default);
        static INVALID: LazyLock<LogThrottle> = LazyLock::new(LogThrottle::default);

        let is_above_limit = error.code == CloseCode::MESSAGE_TOO_BIG;
        let throttle = if is_above_limit { &ABOVE_LIMIT } else { &INVALID };
        let Some(times) = throttle.record_and_count_if_due(self.active_at) else { return };

        let code = error.code.value();
        let principal = client.principal.as_deref();
        let client = client.address_for_log();
        if is_above_limit {
            warn!(
                times,
                code,
                bytes_max = self.rules.message_bytes_max,
                fragments_max = self.rules.fragments_max,
                %conn,
                client,
                principal,
                "closed a WebSocket: {}",
                error.reason
            );
        } else {
            warn!(times, code, %conn, client, principal, "closed a WebSocket for invalid input: {}", error.reason);
        }
    }

    /// Returns why the connection has ended, or `None` if its end is delayed.
    #[cold]
    fn on_input_end(&mut self, end: InputEnd, out: &mut Vec<u8>) -> Option<Ending> {
        if self.defer_input_end_if_replies_owed(end) {
            return None;
        }
        self.close_after_input_end(end, out);
        Some(end.close_reason())
    }

    /// Keeps `end` for later if the service still owes replies. Returns whether it does.
    pub(in crate::engine) fn defer_input_end_if_replies_owed(&mut self, end: InputEnd) -> bool {
        self.delayed_end = self.delays_close.then(|| Box::new(end));
        self.delays_close
    }

    /// Sets whether the end of the input is delayed. Returns an end that must now be answered.
    pub(in crate::engine) fn delay_close(&mut self, delay: bool) -> Option<Box<InputEnd>> {
        self.delays_close = delay;
        if delay { None } else { self.delayed_end.take() }
    }

    /// Enters the closed state, and appends a close frame to `out` if one is due.
    pub(in crate::engine) fn close_after_input_end(&mut self, end: InputEnd, out: &mut Vec<u8>) {
        match end {
            _ if !self.is_open() => {}
            InputEnd::Close(code) => encode_close(out, code, ""),
            InputEnd::Invalid(error) => encode_close(out, Some(error.code), error.reason),
            InputEnd::Eof => {}
        }
        self.state = WebSocketState::Closed;
    }

    pub(in crate::engine) fn on_close_queued(&mut self) {
        if self.state == WebSocketState::Open {
            self.state = WebSocketState::Closing;
            self.decoder.start_discarding_messages();
            self.upload = None;
        }
    }

    pub(in crate::engine) fn is_open(&self) -> bool {
        self.state == WebSocketState::Open
    }

    pub(in crate::engine) const fn accepts_input(&self) -> bool {
        self.pong_bytes <= PONG_BYTES_MAX && self.delayed_end.is_none()
    }

    /// Returns the memory held for an incomplete message.
    pub(in crate::engine) fn held_bytes(&self) -> usize {
        self.decoder.held_bytes()
    }

    /// Returns whether the current message ends with a frame that has begun, and has at most `bytes_max` bytes.
    pub(in crate::engine) fn is_receiving_short_frame(&self, bytes_max: usize) -> bool {
        self.decoder.final_frame_bytes().is_some_and(|bytes| bytes <= bytes_max)
    }

    /// Returns the bytes received of the current message.
    pub(in crate::engine) fn current_message_bytes(&self) -> usize {
        self.decoder.message_bytes()
    }

    /// Reports the current message's progress to its timer. A new message gets the timeout `time`.
    pub(in crate::engine) fn record_upload_progress(&mut self, now: Now, time: Duration) {
        if self.state == WebSocketState::Open && self.decoder.is_open() {
            let upload = self.upload.get_or_insert_with(|| Box::new(UploadTimer::new(now, time)));
            upload.record_total_received(self.decoder.message_bytes(), now);
        } else {
            self.upload = None;
        }
    }

    pub(in crate::engine) fn upload_timer(&self) -> Option<&UploadTimer> {
        self.upload.as_deref()
    }

    pub(in crate::engine) fn upload_timer_mut(&mut self) -> Option<&mut UploadTimer> {
        self.upload.as_deref_mut()
    }

    /// Records the queue's size after replies from [`Self::decode_next`] were queued.
    pub(in crate::engine) fn on_replies_queued(&mut self, queue_bytes: usize) {
        if self.pong_bytes > 0 {
            self.pongs_end = u32::try_from(queue_bytes).unwrap_or(u32::MAX);
        }
    }

    /// Records that `bytes` have left the write queue.
    pub(in crate::engine) fn on_bytes_sent(&mut self, bytes: usize) {
        self.pongs_end = self.pongs_end.saturating_sub(u32::try_from(bytes).unwrap_or(u32::MAX));
        if self.pongs_end == 0 {
            self.pong_bytes = 0;
        }
    }
}
