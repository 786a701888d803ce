//! The WebSocket state machine of a connection: messages, pings and the close handshake (RFC 6455 §5.5, §7). It does no
//! I/O; the caller sends the frames that are appended to `out`.
//!
//! - The state becomes `Closing` when our close frame is queued first, and `Closed` on the peer's close frame or a
//!   protocol error. The service can delay the latter until it has queued the replies to earlier messages.
//! - Messages are delivered only in `Open`. Later ones are skipped without buffering.
//! - A frame or message that a read leaves incomplete gets an upload timer, even if only its header has begun. Control
//!   frames do not count as upload progress, but do show that the peer is alive.
//! - Reading stops while more than [`PONG_BYTES_MAX`] of pongs are unsent, so a ping flood fills only kernel buffers.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tracing::warn;

use crate::base::log_throttle::LogThrottle;
use crate::base::time::{Deadline, Now, whole_ms};
use crate::engine::connection::timers::Jitter;
use crate::engine::connection::upload_timer::UploadTimer;
use crate::engine::service::{ClientReport, ConnName, Ending, Group, Liveness, WebSocketRules, WebSocketUpgrade};
use crate::limits::{PROBE_TIME, STANDSTILL_MIN};
use crate::wire::websocket::close::{CloseCode, WebSocketError};
use crate::wire::websocket::frame::{encode_close, encode_ping, encode_pong};
use crate::wire::websocket::{Incoming, MessageDecoder, Payload};

const PONG_BYTES_MAX: u32 = 64 << 10;
/// Input within this time after a ping is taken for its pong when the next ping is scheduled.
const PONG_TIME: Duration = Duration::from_secs(1);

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
    /// The time of the last ping, or of the upgrade. With [`Liveness::Ticks`], this is the scheduled time.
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

    /// Records that the peer sent data or resumed reading. Returns whether that ends a reported silence.
    pub(in crate::engine) const fn on_activity(&mut self, now: Now) -> bool {
        self.active_at = now;
        self.is_probed = false;
        std::mem::replace(&mut self.is_silent, false)
    }

    pub(in crate::engine) const fn is_peer_silent(&self) -> bool {
        self.is_silent
    }

    /// Returns whether this ends the tolerance for a peer that is already silent, so that its timeout must be checked.
    pub(in crate::engine) const fn set_tolerate_peer_silence(&mut self, tolerate: bool) -> bool {
        std::mem::replace(&mut self.tolerates_silence, tolerate) && !tolerate && self.is_silent
    }

    pub(in crate::engine) const fn has_pending_probe(&self) -> bool {
        self.is_probed
    }

    /// Appends a ping to `out`, unless a probe is pending. Without activity within [`PROBE_TIME`], the peer is silent.
    pub(in crate::engine) fn send_probe_ping(&mut self, now: Now, out: &mut Vec<u8>) {
        if !self.is_probed {
            encode_ping(out, b"");
            self.is_probed = true;
            self.pinged_at = now;
            self.is_staggered = false;
        }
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

    /// Sends a ping or reports the idle timeout, if either is due. Idle time does not count while the connection is not
    /// being `read`, or before `awake_since`. After a stall of the core, the peer is therefore pinged at once and gets
    /// its full timeout.
    pub(in crate::engine) fn on_deadline(
        &mut self,
        now: Now,
        awake_since: Now,
        read: bool,
        out: &mut Vec<u8>,
    ) -> LivenessResult {
        if !read {
            self.active_at = now;
            self.is_probed = false;
        }

        let active_at = self.active_at.max(awake_since);
        let is_ping_due = self.next_ping_at().is_due(now);
        let is_idle = match self.rules.liveness {
            Liveness::Silence { silence_max, .. } => active_at.after(silence_max).is_due(now),
            Liveness::Ticks { silence_max, .. } => is_ping_due && active_at.after(silence_max).0 < now.0,
        };
        if is_idle && !self.tolerates_silence {
            return LivenessResult::TooLong;
        }

        let has_missed_probe = self.probe_deadline(awake_since).is_some_and(|due| due.is_due(now));
        self.is_probed &= !has_missed_probe;
        self.is_silent |= is_idle || has_missed_probe;

        if is_ping_due {
            encode_ping(out, b"");
            let due = Now(self.next_ping_at().0);
            (self.pinged_at, self.is_staggered) = match self.rules.liveness {
                // After a pause of the process, all pings are sent together, so they must be staggered again.
                Liveness::Silence { .. } => (now, !due.after(STANDSTILL_MIN).is_due(now)),
                Liveness::Ticks { every, .. } => (latest_tick_at_or_before(due, every, now), true),
            };
        }

        let next = self.next_liveness_check(awake_since);
        if is_ping_due { LivenessResult::Ping(next) } else { LivenessResult::Until(next) }
    }

    /// Returns the time of the next liveness check.
    pub(in crate::engine) fn next_liveness_check(&self, awake_since: Now) -> Deadline {
        let next = match self.rules.liveness {
            Liveness::Silence { silence_max, .. } if !(self.is_silent && self.tolerates_silence) => {
                self.next_ping_at().min(self.active_at.max(awake_since).after(silence_max))
            }
            Liveness::Silence { .. } | Liveness::Ticks { .. } => self.next_ping_at(),
        };
        self.probe_deadline(awake_since).map_or(next, |due| due.min(next))
    }

    fn probe_deadline(&self, awake_since: Now) -> Option<Deadline> {
        self.is_probed.then(|| self.pinged_at.max(awake_since).after(PROBE_TIME))
    }

    fn next_ping_at(&self) -> Deadline {
        match self.rules.liveness {
            Liveness::Silence { ping_after, .. } => {
                let got_only_pong = self.is_staggered && !self.pinged_at.after(PONG_TIME).is_due(self.active_at);
                let wait = if got_only_pong { ping_after } else { self.stagger.shorten_interval(ping_after) };
                self.active_at.max(self.pinged_at).after(wait)
            }
            Liveness::Ticks { every, .. } if self.is_staggered => self.pinged_at.after(every),
            Liveness::Ticks { every, .. } => self.pinged_at.after(self.stagger.shorten_interval(every)),
        }
    }
}

/// Returns the latest tick at or before `now`, counting from `from`. A late core skips the ticks that it missed.
fn latest_tick_at_or_before(from: Now, every: Duration, now: Now) -> Now {
    let every_ms = whole_ms(every).max(1);
    Now(now.0 - now.0.saturating_sub(from.0) % every_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_websocket() -> WebSocket {
        websocket_with_limit(100)
    }

    fn websocket_with_limit(message_bytes_max: usize) -> WebSocket {
        let ping_after = Duration::from_secs(30);
        let silence_max = Duration::from_secs(90);
        websocket_with_liveness(message_bytes_max, Liveness::Silence { ping_after, silence_max })
    }

    fn websocket_with_liveness(message_bytes_max: usize, liveness: Liveness) -> WebSocket {
        let rules = WebSocketRules {
            message_bytes_max,
            first_message_bytes_max: message_bytes_max / 2,
            fragments_max: 10,
            queue_bytes_max: 1000,
            liveness,
            slows: true,
        };
        WebSocket::new(WebSocketUpgrade { group: Group(0), accept: [b'x'; 28], rules: Arc::new(rules) }, Now(0))
    }

    /// Builds a client frame. Its masking key is zero, so masking leaves the payload unchanged.
    fn client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![first, 0x80 | u8::try_from(payload.len()).unwrap(), 0, 0, 0, 0];
        frame.extend_from_slice(payload);
        frame
    }

    /// Feeds the input in two parts, split at `split`. Returns the decoded steps and the replies.
    fn feed_split_input(ws: &mut WebSocket, input: &[u8], split: usize) -> (Vec<String>, Vec<u8>) {
        let mut log = Vec::new();
        let mut out = Vec::new();
        for piece in [&input[..split], &input[split..]] {
            let mut piece = piece.to_vec();
            let mut at = 0;
            loop {
                let (used, step) = ws.decode_next(&mut piece[at..], &mut out);
                at += used;
                match step {
                    WebSocketStep::Need => break,
                    WebSocketStep::Text(payload) => log.push(format!("text {}", String::from_utf8_lossy(&payload))),
                    WebSocketStep::TooLarge => log.push("too large".to_owned()),
                    WebSocketStep::Done | WebSocketStep::Invalid(_, None) => {}
                    WebSocketStep::Closed(ending) | WebSocketStep::Invalid(_, Some(ending)) => {
                        log.push(format!("{ending:?}"));
                        return (log, out);
                    }
                }
            }
        }
        (log, out)
    }

    #[track_caller]
    fn assert_steps_and_replies(input: &[u8], log: &[&str], out: &[u8]) {
        for split in 0..=input.len() {
            let (was, sent) = feed_split_input(&mut test_websocket(), input, split);
            assert_eq!(was, log, "split at {split}");
            assert_eq!(sent, out, "split at {split}");
        }
    }

    #[test]
    fn messages_pass_and_pings_are_answered_between_them() {
        let input =
            [client_frame(0x81, b"one"), client_frame(0x89, b"p"), client_frame(0x8a, b""), client_frame(0x81, b"two")];
        assert_steps_and_replies(&input.concat(), &["text one", "text two"], b"\x8a\x01p");
    }

    #[test]
    fn oversized_first_message_is_reported_once_and_pings_still_get_pongs() {
        let input = [
            client_frame(0x01, &[b'x'; 51]),
            client_frame(0x89, b"p"),
            client_frame(0x80, b"x"),
            client_frame(0x88, b""),
        ];
        assert_steps_and_replies(&input.concat(), &["too large", "Peer"], b"\x8a\x01p\x88\x00");
        let input = [client_frame(0x81, &[b'x'; 50]), client_frame(0x81, &[b'x'; 100]), client_frame(0x88, b"")];
        let (log, _) = feed_split_input(&mut test_websocket(), &input.concat(), 7);
        assert_eq!(log.len(), 3, "the second message should have the general size limit: {log:?}");
    }

    #[test]
    fn message_timeout_starts_at_the_first_byte_and_content_extends_it() {
        let mut ws = websocket_with_limit(1 << 20);
        let mut at = |bytes: &[u8], second: u64| {
            let mut bytes = bytes.to_vec();
            let mut used = 0;
            let mut out = Vec::new();
            while used < bytes.len() {
                used += ws.decode_next(&mut bytes[used..], &mut out).0;
            }
            ws.record_upload_progress(Now(second * 1000), Duration::from_secs(30));
            ws.upload_timer_mut().map(|upload| upload.deadline().0 / 1000)
        };
        let large = |first: u8| [&[first, 0xfe, 0x30, 0, 0, 0, 0, 0][..], &[b'x'; 0x3000]].concat();
        assert_eq!(at(&client_frame(0x81, b"whole"), 5), None);
        assert_eq!(at(b"\x01", 10), Some(40), "a partial frame header should start the timeout");
        assert_eq!(at(&large(0x01)[1..], 35), Some(46));
        assert_eq!(at(&client_frame(0x89, &[b'p'; 125]).repeat(200), 40), Some(46), "pings");
        assert_eq!(at(&large(0x00), 44), Some(55));
        // The next message gets a new timeout.
        assert_eq!(at(&[client_frame(0x80, b""), vec![0x81]].concat(), 50), Some(80));
        ws.on_close_queued();
        assert!(ws.upload_timer_mut().is_none());
    }

    /// Runs the liveness checks from `from` to `until`, in seconds. Returns the second at which the connection ends.
    fn run_liveness_checks(ws: &mut WebSocket, from: u64, until: u64) -> Option<u64> {
        let mut now = Now(from * 1000);
        while now.0 <= until * 1000 {
            match ws.on_deadline(now, Now(0), true, &mut Vec::new()) {
                LivenessResult::TooLong => return Some(now.0 / 1000),
                LivenessResult::Ping(next) | LivenessResult::Until(next) => {
                    assert!(next.0 > now.0, "the next check must be in the future");
                    now = Now(next.0);
                }
            }
        }
        None
    }

    #[test]
    fn if_silence_is_tolerated_an_idle_peer_is_flagged_not_closed_until_it_is_active_again() {
        assert_eq!(run_liveness_checks(&mut test_websocket(), 0, 1000), Some(90));
        let mut ws = test_websocket();
        ws.set_tolerate_peer_silence(true);
        assert_eq!((run_liveness_checks(&mut ws, 0, 89), ws.is_peer_silent()), (None, false));
        assert_eq!((run_liveness_checks(&mut ws, 90, 1000), ws.is_peer_silent()), (None, true));
        assert_eq!([ws.on_activity(Now(1_000_000)), ws.on_activity(Now(1_000_000))], [true, false]);
        assert_eq!((run_liveness_checks(&mut ws, 1000, 1089), ws.is_peer_silent()), (None, false));
    }

    #[test]
    fn probed_peer_must_show_activity_within_ten_seconds() {
        let probed = || {
            let mut ws = test_websocket();
            ws.on_activity(Now(5000));
            ws.send_probe_ping(Now(5000), &mut Vec::new());
            ws.send_probe_ping(Now(9000), &mut Vec::new());
            ws
        };
        let mut unanswered = probed();
        assert_eq!((run_liveness_checks(&mut unanswered, 9, 14), unanswered.is_peer_silent()), (None, false));
        assert_eq!((run_liveness_checks(&mut unanswered, 14, 15), unanswered.is_peer_silent()), (None, true));
        assert_eq!(
            run_liveness_checks(&mut unanswered, 16, 1000),
            Some(95),
            "only the idle timeout closes the connection"
        );
        let [mut answered, mut unread, mut paused] = [(); 3].map(|()| probed());
        answered.on_activity(Now(5000));
        run_liveness_checks(&mut answered, 9, 60);
        unread.on_deadline(Now(15_000), Now(0), false, &mut Vec::new());
        paused.on_deadline(Now(60_000), Now(59_000), true, &mut Vec::new());
        assert_eq!([answered, unread, paused].map(|ws| ws.is_peer_silent()), [false; 3]);
    }

    #[test]
    fn a_close_is_echoed_with_its_code_or_empty() {
        assert_steps_and_replies(&client_frame(0x88, b""), &["Peer"], b"\x88\x00");
        assert_steps_and_replies(&client_frame(0x88, b"\x03\xe8bye"), &["Peer"], b"\x88\x02\x03\xe8");
        assert_steps_and_replies(
            &[client_frame(0x88, b""), client_frame(0x81, b"late")].concat(),
            &["Peer"],
            b"\x88\x00",
        );
    }

    #[test]
    fn protocol_error_closes_with_the_rfc_code() {
        let (log, out) = feed_split_input(&mut test_websocket(), &client_frame(0x88, b"\x03\xed"), 0);
        assert_eq!(log, ["ProtocolError"]);
        assert_eq!(&out[2..4], 1002_u16.to_be_bytes());
        let (_, out) = feed_split_input(&mut test_websocket(), &client_frame(0x81, b"\xff"), 0);
        assert_eq!(&out[2..4], 1007_u16.to_be_bytes());
    }

    #[test]
    fn after_our_close_frame_only_the_peers_close_is_handled() {
        let mut ws = test_websocket();
        ws.on_close_queued();
        let input = [client_frame(0x81, b"one"), client_frame(0x89, b""), client_frame(0x88, b"\x03\xe9")].concat();
        assert_eq!(feed_split_input(&mut ws, &input, 3), (vec!["Peer".to_owned()], Vec::new()));
    }

    #[test]
    fn ping_flood_pauses_input_until_the_pongs_are_sent() {
        let mut ws = test_websocket();
        let mut out = Vec::new();
        let ping = client_frame(0x89, &[0; 100]);
        while ws.accepts_input() {
            ws.decode_next(&mut ping.clone(), &mut out);
            ws.on_replies_queued(out.len() + 500);
        }
        assert!(out.len() <= PONG_BYTES_MAX as usize + 102);
        ws.on_bytes_sent(out.len());
        assert!(!ws.accepts_input(), "500 bytes were queued before the pongs");
        ws.on_bytes_sent(500);
        assert!(ws.accepts_input());
    }

    #[test]
    fn idle_peer_is_pinged_and_then_times_out() {
        let mut ws = test_websocket();
        let mut out = Vec::new();
        let mut at = |ws: &mut WebSocket, second: u64| ws.on_deadline(Now(second * 1000), Now(0), true, &mut out);
        assert_eq!(at(&mut ws, 10), LivenessResult::Until(Deadline(30_000)));
        assert_eq!(at(&mut ws, 30), LivenessResult::Ping(Deadline(60_000)));
        assert_eq!(at(&mut ws, 60), LivenessResult::Ping(Deadline(90_000)));
        assert_eq!(at(&mut ws, 90), LivenessResult::TooLong);
        ws.on_activity(Now(61_000));
        assert_eq!(at(&mut ws, 90), LivenessResult::Until(Deadline(91_000)));
        assert_eq!(out, b"\x89\x00\x89\x00");
    }

    #[test]
    fn idle_time_restarts_after_a_stall_of_the_core() {
        let mut ws = test_websocket();
        let mut out = Vec::new();
        let awake_since = Now(200_000);
        let mut at = |second: u64| ws.on_deadline(Now(second * 1000), awake_since, true, &mut out);
        assert_eq!(at(200), LivenessResult::Ping(Deadline(230_000)));
        assert_eq!(at(230), LivenessResult::Ping(Deadline(260_000)));
        assert_eq!(at(260), LivenessResult::Ping(Deadline(290_000)));
        assert_eq!(at(290), LivenessResult::TooLong);
    }

    /// Returns a WebSocket that opens at −10 s, is pinged every 30 s, and has an idle timeout of 180 s.
    fn websocket_with_periodic_pings() -> WebSocket {
        let every = Duration::from_secs(30);
        let silence_max = Duration::from_secs(180);
        websocket_with_liveness(100, Liveness::Ticks { every, silence_max })
    }

    /// Returns a time relative to the zero of [`websocket_with_periodic_pings`].
    fn time_at_second(second: u64) -> Now {
        Now((second + 10) * 1000)
    }

    #[test]
    fn dead_peer_is_pinged_on_each_tick_and_closed_at_first_tick_after_idle_timeout() {
        let mut ws = websocket_with_periodic_pings();
        let mut out = Vec::new();
        assert_eq!(ws.next_liveness_check(Now(0)), Deadline(time_at_second(20).0));
        ws.on_activity(time_at_second(0));
        for tick in [20, 50, 80, 110, 140, 170] {
            let before = time_at_second(tick - 1);
            let next = Deadline(time_at_second(tick + 30).0);
            assert_eq!(
                ws.on_deadline(before, Now(0), true, &mut out),
                LivenessResult::Until(Deadline(time_at_second(tick).0))
            );
            // A late timer does not shift the ticks.
            let late = Now(time_at_second(tick).0 + 7);
            assert_eq!(ws.on_deadline(late, Now(0), true, &mut out), LivenessResult::Ping(next));
        }
        assert_eq!(
            ws.on_deadline(time_at_second(199), Now(0), true, &mut out),
            LivenessResult::Until(Deadline(time_at_second(200).0))
        );
        assert_eq!(ws.on_deadline(time_at_second(200), Now(0), true, &mut out), LivenessResult::TooLong);
        assert_eq!(out, b"\x89\x00".repeat(6));
    }

    #[test]
    fn peer_idle_for_exactly_the_timeout_survives_a_tick() {
        for (active_at, passes) in [(20_000, true), (19_999, false)] {
            let mut ws = websocket_with_periodic_pings();
            let mut out = Vec::new();
            ws.on_activity(Now(active_at));
            let status = ws.on_deadline(Now(200_000), Now(0), true, &mut out);
            assert_eq!(status == LivenessResult::TooLong, !passes, "{status:?}");
        }
    }

    #[test]
    fn stalled_core_skips_missed_ticks() {
        let mut ws = websocket_with_periodic_pings();
        let mut out = Vec::new();
        let now = Now(1_000_000);
        assert_eq!(ws.on_deadline(now, now, true, &mut out), LivenessResult::Ping(Deadline(1_020_000)));
        assert_eq!(out, b"\x89\x00");
    }

    #[test]
    fn peers_that_were_active_together_are_pinged_at_different_times() {
        for (new, has_ticks) in [(test_websocket as fn() -> WebSocket, false), (websocket_with_periodic_pings, true)] {
            let mut first = Vec::new();
            let mut after_speaking = Vec::new();
            for slot in 0..150 {
                let mut ws = new();
                let mut out = Vec::new();
                ws.set_ping_jitter(Jitter::for_slot(slot));

                let due = ws.next_liveness_check(Now(0)).0;
                assert!((15_000..=30_000).contains(&due));
                assert_eq!(
                    ws.on_deadline(Now(due), Now(0), true, &mut out),
                    LivenessResult::Ping(Deadline(due + 30_000))
                );
                ws.on_activity(Now(due + 5));
                assert_eq!(ws.next_liveness_check(Now(0)).0, due + if has_ticks { 30_000 } else { 30_005 });

                ws.on_activity(Now(40_000));
                first.push(due / 1000);
                after_speaking.push(ws.next_liveness_check(Now(0)).0 / 1000);
            }

            for seconds in [first, after_speaking] {
                let busiest = seconds.iter().map(|second| seconds.iter().filter(|other| *other == second).count());
                assert!(busiest.max().unwrap() <= 15, "an even spread has 10 pings in each second");
            }
        }
    }

    #[test]
    fn paused_connection_does_not_count_as_idle() {
        let mut ws = test_websocket();
        let mut out = Vec::new();
        assert_eq!(ws.on_deadline(Now(95_000), Now(0), false, &mut out), LivenessResult::Until(Deadline(125_000)));
    }
}
