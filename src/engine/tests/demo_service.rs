//! A small publish/subscribe [`Service`], which the engine's tests run. It also shows how to write a service.
//!
//! The engine owns the sockets, and parses HTTP and WebSocket framing. Each *core* is a thread with an event loop and
//! its own [`DemoService`]. The engine calls the service's `on_*` methods, which must not block. The service acts
//! through their `out` argument: it queues output for this core's connections, or sends *mail* to a core.
//!
//! # The path of an event
//!
//! 1. A consumer requests `GET /stream` (SSE) or `GET /socket` (WebSocket). `on_request` adds it to its core's lists.
//! 2. A publisher sends `POST /publish`. `on_request` asks for the body, and the engine passes it to `on_body`.
//! 3. `on_body` sends the event to core 0's *ingest* queue as [`DemoMail::Admit`], and responds with 202.
//! 4. Core 0 sends [`DemoMail::Deliver`] to every core's *fan-out* queue. Because all events pass through one core,
//!    all consumers see them in the same order.
//! 5. On each core, `broadcast_to_consumers` queues the event, and disconnects any consumer whose write queue is full.
//!    The engine then writes to the sockets.
//!
//! `POST /publish/paced` adds backpressure, as a real service must: its event waits until `on_iteration`, which runs
//! once per event loop iteration, finds capacity for it. Backpressure applies separately to each [`Group`].
//!
//! In a graceful shutdown, the engine waits for `is_quiescent`, and then lets `on_goodbye` notify the consumers.
//!
//! # Test hooks
//!
//! The other routes, the special texts in `on_message` and most of [`Settings`] serve individual tests. Skip them on a
//! first reading. Those marked as deliberate mistakes break the engine's rules, to test how it reacts.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    Admits, ClientIdentity, ConnId, CoreId, Ending, EventStreamOpen, Flow, Group, HttpError, LateInput, Liveness, Mail,
    Message, MovedState, OutputBuffer, Post, Pushed, Response, ResponseContext, Run, Service, UnprocessedBytes,
    Verdict, WebSocketClose, WebSocketRules, WebSocketUpgrade, Work,
};
use crate::limits::{FRAGMENTS_MAX, Limits, QueueShare, STANDSTILL_MIN};
use crate::ops::metrics::Endpoint;
use crate::wire::http1::response_value::Fields;
use crate::wire::http1::{RequestHead, StreamFraming};
use crate::wire::websocket::Handshake;
use crate::wire::websocket::frame::encode_text;

// Tags that `on_request` puts in `Verdict::ReadBody`, so that `on_body` knows the route.
const ECHO: u32 = 1;
const PUBLISH: u32 = 2;
const PUBLISH_PACED: u32 = 3;

/// How long the `stand still` message blocks a core. This is long enough for the engine to detect a stall.
pub(crate) const STANDSTILL: Duration = STANDSTILL_MIN.saturating_add(Duration::from_secs(1));

/// The heartbeat interval that `GET /heartbeat` sets.
const CHANGED_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// The service's configuration, and its observations for tests to check. Clones share the `Arc` fields, so a test can
/// read what all cores have recorded.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) body_bytes_max: usize,
    pub(crate) heartbeat_interval: Duration,
    /// The rules for WebSockets. `body_bytes_max` overrides both message size limits.
    pub(crate) rules: WebSocketRules,
    /// The number of slow consumers that were disconnected.
    pub(crate) disconnects: Arc<AtomicUsize>,
    /// Events that the cores have delivered, counted once per core.
    pub(crate) delivered: Arc<AtomicUsize>,
    /// The interval of a repeating service timer. `None` disables the timer.
    pub(crate) deadline_interval: Option<Duration>,
    /// Each deadline of the service timer, and the time at which `on_iteration` handled it.
    pub(crate) dues: Arc<Mutex<Vec<(Deadline, Now)>>>,
    /// Every call of `on_closing` and `on_gone`. The calls of each core are in order.
    pub(crate) close_notifications: Arc<Mutex<Vec<CloseNotification>>>,
    /// Simulates an overloaded service. While this is set, group 0's ingest messages stay unprocessed and parked
    /// WebSockets stay parked. `GET /take` clears it.
    pub(crate) keeps_ingest: Arc<AtomicBool>,
    /// The number of each [`DemoMail::Numbered`] that was processed, and the core that received it.
    pub(crate) numbered: Arc<Mutex<Vec<(CoreId, usize)>>>,
    /// The milliseconds from `on_overflow` to the next `on_iteration`, plus 1 so that 0 can mean "not measured yet".
    pub(crate) iteration_after_overflow: Arc<AtomicU64>,
}

/// A record of one call of `on_closing` or `on_gone`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CloseNotification {
    pub(crate) core: CoreId,
    pub(crate) conn: ConnId,
    pub(crate) end: CloseStage,
    /// The time of the event loop iteration that made the call.
    pub(crate) at: Now,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseStage {
    Closing,
    Gone,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            body_bytes_max: 32 << 20,
            heartbeat_interval: Duration::from_secs(15),
            rules: WebSocketRules {
                message_bytes_max: usize::MAX,
                first_message_bytes_max: usize::MAX,
                fragments_max: FRAGMENTS_MAX,
                queue_bytes_max: usize::MAX,
                liveness: Liveness::Silence {
                    ping_after: Duration::from_secs(30),
                    silence_max: Duration::from_secs(90),
                },
                slows: true,
            },
            disconnects: Arc::default(),
            delivered: Arc::default(),
            deadline_interval: None,
            dues: Arc::default(),
            close_notifications: Arc::default(),
            keeps_ingest: Arc::default(),
            numbered: Arc::default(),
            iteration_after_overflow: Arc::default(),
        }
    }
}

/// The service's state on one core. It keeps one list of consumers for each way of framing an event.
#[derive(Debug, Default)]
pub(crate) struct DemoService {
    settings: Settings,
    /// HTTP/1.1 event streams.
    chunked: Vec<ConnId>,
    /// HTTP/1.0 event streams, which have no chunked encoding.
    until_close: Vec<ConnId>,
    websockets: Vec<ConnId>,
    /// The WebSockets from `/socket/later`, whose messages are still accepted during a shutdown.
    received_late: Vec<ConnId>,
    /// Requests that are answered in the next call of `on_iteration`.
    later: Vec<ConnId>,
    /// Upgrades that are completed in the next call of `on_iteration`.
    upgrades: Vec<(ConnId, WebSocketUpgrade)>,
    /// WebSockets whose input is paused by [`Flow::Park`] until `on_iteration` resumes them.
    parked: Vec<ConnId>,
    deadline: Option<Deadline>,
    /// The messages held back by [`Settings::keeps_ingest`]. `kept_bytes` is their total weight.
    kept_mail: Vec<DemoMail>,
    kept_bytes: usize,
    /// Requests to `/publish/paced` that wait for backpressure to end, with their events.
    waiting: VecDeque<(ConnId, Vec<u8>)>,
    /// A scratch buffer for framing events.
    framed: Vec<u8>,
    /// A deliberate mistake: a [`Run`] that is kept beyond the iteration in which it is valid.
    kept: Option<Run>,
    overflow_at: Option<Now>,
    /// A deliberate mistake: makes `on_goodbye` send to the closed ingest (`true`) or fan-out (`false`) queue.
    late: Option<bool>,
}

/// A message to a core.
#[derive(Debug)]
pub(crate) enum DemoMail {
    /// A published event on its way to core 0, which orders all events.
    Admit(Arc<[u8]>),
    /// An event that core 0 sends to every core, for delivery to its consumers.
    Deliver(Arc<[u8]>),
    /// A message from a thread outside the engine.
    Numbered(usize),
    /// Wakes a core, so that its `on_iteration` processes the messages that were held back.
    Take,
}

/// The number of bytes that a [`DemoMail::Numbered`] counts towards a queue's limit.
const NUMBERED_BYTES: usize = 100;

impl Mail for DemoMail {
    fn weight(&self) -> usize {
        match self {
            Self::Admit(event) | Self::Deliver(event) => event.len(),
            Self::Numbered(_) => NUMBERED_BYTES,
            Self::Take => 0,
        }
    }

    fn group(&self) -> Group {
        match self {
            Self::Deliver(event) | Self::Admit(event) => backpressure_group_for_event(event),
            Self::Numbered(_) | Self::Take => Group(0),
        }
    }
}

impl DemoMail {
    const fn is_ingest(&self) -> bool {
        matches!(self, Self::Admit(_))
    }
}

/// Assigns events that start with `1` to group 1, and all others to group 0.
fn backpressure_group_for_event(event: &[u8]) -> Group {
    Group(u8::from(event.first() == Some(&b'1')))
}

type Out<'a> = &'a mut dyn Post<DemoMail>;

impl DemoService {
    pub(crate) fn new(settings: Settings) -> Self {
        let deadline = settings.deadline_interval.map(|interval| Now(0).after(interval));
        Self { settings, deadline, ..Self::default() }
    }

    /// Queues an event for this core's consumers. It is encoded once per framing, into a [`Run`] of bytes that their
    /// write queues share. Each framing has its own [`OutputBuffer`], so that consecutive events are contiguous in
    /// memory.
    fn broadcast_to_consumers(&mut self, out: Out<'_>, event: &[u8]) {
        let message = [b"data: ", event, b"\n\n"].concat();
        let mut run = |buffer, encode: &dyn Fn(&mut Vec<u8>)| {
            self.framed.clear();
            encode(&mut self.framed);
            out.outbox().write_run(OutputBuffer(buffer), &self.framed)
        };
        let chunked = run(0, &|framed| StreamFraming::Chunked.encode(framed, &message));
        let until_close = run(1, &|framed| StreamFraming::UntilClose.encode(framed, &message));
        let websocket = out.outbox().write_text_run(OutputBuffer(2), event);
        self.push_to_consumers(out, &self.chunked, chunked);
        self.push_to_consumers(out, &self.until_close, until_close);
        self.push_to_consumers(out, &self.websockets, websocket);
    }

    fn accept_websocket_upgrade(&mut self, conn: ConnId, accept: [u8; 28]) -> WebSocketUpgrade {
        self.websockets.push(conn);
        let bytes_max = self.settings.body_bytes_max;
        let rules =
            WebSocketRules { message_bytes_max: bytes_max, first_message_bytes_max: bytes_max, ..self.settings.rules };
        WebSocketUpgrade { group: Group(0), accept, rules: Arc::new(rules) }
    }

    fn push_to_consumers(&self, out: Out<'_>, consumers: &[ConnId], run: Run) {
        for &conn in consumers {
            if out.outbox().push_run(conn, run, QueueShare::Whole, 1) == Pushed::Full {
                self.disconnect_slow_consumer(out, conn);
            }
        }
    }

    fn disconnect_slow_consumer(&self, out: Out<'_>, conn: ConnId) {
        let mut last = Vec::new();
        encode_text(&mut last, b"too slow");
        out.outbox().disconnect(conn, &last, WebSocketClose { code: 1013, reason: "" }, Ending::SlowConsumer);
        self.settings.disconnects.fetch_add(1, Ordering::Relaxed);
    }
}

impl DemoService {
    fn handle_mail(&mut self, out: Out<'_>, mail: DemoMail) {
        match mail {
            DemoMail::Take => {}
            DemoMail::Numbered(number) => self.settings.numbered.lock().unwrap().push((out.out().core(), number)),
            DemoMail::Admit(event) => {
                for core in (0..out.out().cores()).map(|core| CoreId(core as u16)) {
                    out.mail_fanout(core, DemoMail::Deliver(event.clone()));
                }
            }
            DemoMail::Deliver(event) => {
                self.broadcast_to_consumers(out, &event);
                self.settings.delivered.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn record_close_stage(&self, out: Out<'_>, conn: ConnId, end: CloseStage) {
        self.settings.close_notifications.lock().unwrap().push(CloseNotification {
            core: out.out().core(),
            conn,
            end,
            at: out.out().now(),
        });
    }
}

/// Sends an event to core 0, which orders all events.
fn send_to_ordering_core(out: Out<'_>, event: &[u8]) {
    // The engine requires a capacity check before each send. Only `/publish/paced` waits for capacity, in
    // `on_iteration`.
    let _capacity = out.ingest_capacity(CoreId(0), backpressure_group_for_event(event));
    out.mail_ingest(CoreId(0), DemoMail::Admit(event.into()));
}

pub(crate) fn text_response(status: u16, body: impl Into<Cow<'static, [u8]>>) -> Response {
    Response { status, fields: vec![("Content-Type", "text/plain".into())], body: body.into(), close: false }
}

impl Service for DemoService {
    type Mail = DemoMail;

    fn response_context(&self, head: Option<&RequestHead<'_>>, _: Fields) -> ResponseContext {
        let origin = head.and_then(|head| head.field("origin")).unwrap_or_default();
        let fields = vec![("For", String::from_utf8_lossy(origin).into_owned().into())];
        ResponseContext { fields, endpoint: Endpoint::Stream }
    }

    fn on_request(&mut self, out: Out<'_>, conn: ConnId, head: &RequestHead<'_>) -> Verdict {
        match (head.method, head.target) {
            ("GET" | "HEAD", "/now") => Verdict::Respond(text_response(200, b"now".as_slice())),
            ("POST", "/refused") => Verdict::Respond(text_response(403, b"no".as_slice())),
            ("POST", "/echo") => Verdict::ReadBody { tag: ECHO, bytes_max: self.settings.body_bytes_max },
            ("POST", "/publish") => Verdict::ReadBody { tag: PUBLISH, bytes_max: self.settings.body_bytes_max },
            ("POST", "/publish/paced") => {
                Verdict::ReadBody { tag: PUBLISH_PACED, bytes_max: self.settings.body_bytes_max }
            }
            ("GET", "/time") => {
                let since = out.out().time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap();
                Verdict::Respond(text_response(200, since.as_nanos().to_string().into_bytes()))
            }
            ("POST", "/created") => Verdict::Respond(text_response(201, b"".as_slice())),
            ("POST", "/conflict") => Verdict::Respond(text_response(409, b"".as_slice())),
            ("POST", "/gone") => Verdict::Respond(text_response(410, b"".as_slice())),
            ("GET", "/take") => {
                self.settings.keeps_ingest.store(false, Ordering::Relaxed);
                for core in (0..out.out().cores()).map(|core| CoreId(core as u16)) {
                    out.mail_fanout(core, DemoMail::Take);
                }
                Verdict::Respond(text_response(200, b"".as_slice()))
            }
            ("GET", "/heartbeat") => {
                for &conn in self.chunked.iter().chain(&self.until_close) {
                    out.outbox().set_heartbeat(conn, CHANGED_HEARTBEAT_INTERVAL);
                }
                Verdict::Respond(text_response(200, b"".as_slice()))
            }
            ("GET", "/later") => {
                self.later.push(conn);
                Verdict::Later
            }
            // A deliberate mistake: queues data before a stream is open.
            ("GET", "/early") => {
                let pushed = out.outbox().push(conn, b"before there is a stream", 0);
                Verdict::Respond(text_response(200, format!("{pushed:?}").into_bytes()))
            }
            // A deliberate mistake: never responds.
            ("GET", "/forgotten") => Verdict::Later,
            ("GET", "/admits") => {
                let admits: Vec<Admits> = (0..2).map(|group| out.out().admits(Group(group))).collect();
                Verdict::Respond(text_response(200, format!("{admits:?}").into_bytes()))
            }
            ("GET", "/late/ingest" | "/late/fanout") => {
                self.late = Some(head.target == "/late/ingest");
                Verdict::Respond(text_response(200, b"".as_slice()))
            }
            // A deliberate mistake: sends without calling `ingest_capacity` first.
            ("GET", "/unasked") => {
                out.mail_ingest(CoreId(0), DemoMail::Admit(b"0".as_slice().into()));
                Verdict::Later
            }
            ("GET", "/stream" | "/stream?1") => {
                let open = EventStreamOpen {
                    group: Group(u8::from(head.target == "/stream?1")),
                    fields: vec![("Content-Type", "text/event-stream".into())],
                    first: b": open\n\n",
                    heartbeat: b": ping\n\n",
                    heartbeat_interval: self.settings.heartbeat_interval,
                };
                out.outbox().open_event_stream(conn, open);
                match StreamFraming::for_version(head.version) {
                    StreamFraming::Chunked => self.chunked.push(conn),
                    StreamFraming::UntilClose => self.until_close.push(conn),
                }
                Verdict::Later
            }
            ("GET", "/socket") => match Handshake::from_request(head) {
                Handshake::Accept(accept) => Verdict::Upgrade(self.accept_websocket_upgrade(conn, accept)),
                _ => Verdict::Respond(text_response(426, b"".as_slice())),
            },
            // Skips the validation of the handshake.
            ("GET", "/socket/unchecked") => Verdict::Upgrade(self.accept_websocket_upgrade(conn, [b'x'; 28])),
            ("GET", "/socket/later") => {
                let upgrade = self.accept_websocket_upgrade(conn, [b'x'; 28]);
                self.upgrades.push((conn, upgrade));
                self.received_late.push(conn);
                Verdict::Later
            }
            _ => Verdict::Respond(text_response(404, b"".as_slice())),
        }
    }

    fn serves_excess_connection(&self, head: &RequestHead<'_>) -> bool {
        head.target == "/watched"
    }

    fn on_body(&mut self, out: Out<'_>, conn: ConnId, tag: u32, body: Vec<u8>) {
        if tag == PUBLISH_PACED {
            self.waiting.push_back((conn, body));
        } else if tag == PUBLISH {
            send_to_ordering_core(out, &body);
            out.outbox().respond(conn, text_response(202, b"".as_slice()));
        } else {
            out.outbox().respond(conn, text_response(200, body));
        }
    }

    fn refusal(&self, error: HttpError, conn: Option<ConnId>) -> Response {
        let status = match error {
            HttpError::Malformed(_) => 400,
            HttpError::Version => 505,
            HttpError::UriTooLong => 414,
            HttpError::HeadTooLarge | HttpError::TooManyFields => 431,
            HttpError::Expectation => 417,
            HttpError::BodyTooLarge(_) => 413,
            HttpError::Timeout => 408,
            HttpError::Busy | HttpError::ReceiveBudgetFull | HttpError::Draining => 503,
        };
        text_response(status, format!("{error:?} {}", conn.is_some()).into_bytes())
    }

    fn on_message(&mut self, out: Out<'_>, conn: ConnId, message: Message<'_>) -> Flow {
        let Message::Text(text) = message else {
            out.outbox().close_websocket(conn, WebSocketClose { code: 1008, reason: "too large" });
            return Flow::Continue;
        };
        if let Some(event) = text.strip_prefix(b"publish ") {
            send_to_ordering_core(out, event);
            return Flow::Continue;
        }
        if &*text == b"conflict" {
            out.outbox().disconnect(conn, b"", WebSocketClose { code: 4002, reason: "conflict" }, Ending::Conflict);
            return Flow::Continue;
        }
        if &*text == b"stand still" {
            std::thread::sleep(STANDSTILL);
        }
        if &*text == b"close" {
            out.outbox().close_websocket(conn, WebSocketClose { code: 1000, reason: "asked" });
            return Flow::Continue;
        }
        if &*text == b"use what was kept" {
            let pushed = self.kept.take().map(|run| out.outbox().push_run(conn, run, QueueShare::Whole, 0));
            out.outbox().push_text(conn, format!("{pushed:?}").as_bytes(), 0);
        } else {
            out.outbox().push_text(conn, &text, 0);
        }
        if &*text == b"keep" {
            self.kept = Some(out.outbox().write_text_run(OutputBuffer(3), &text));
        }
        if text.starts_with(b"resume and park") {
            out.outbox().resume(conn);
            return Flow::Park;
        }
        if text.starts_with(b"park") {
            self.parked.push(conn);
            return Flow::Park;
        }
        Flow::Continue
    }

    fn on_drained(&mut self, _out: Out<'_>, _conn: ConnId) {}

    fn on_overflow(&mut self, out: Out<'_>, conn: ConnId) {
        self.overflow_at.get_or_insert(out.out().now());
        self.disconnect_slow_consumer(out, conn);
    }

    fn on_alarm(&mut self, _out: Out<'_>, _conn: ConnId) {}

    fn on_mail(&mut self, out: Out<'_>, from: CoreId, mail: DemoMail) {
        assert_eq!(from == CoreId::OUTSIDE, matches!(mail, DemoMail::Numbered(_)));
        let keeps = self.settings.keeps_ingest.load(Ordering::Relaxed) || !self.kept_mail.is_empty();
        if keeps && mail.is_ingest() && mail.group() == Group(0) {
            self.kept_bytes += mail.weight();
            self.kept_mail.push(mail);
            // Held messages cause backpressure only if the engine knows their size.
            out.outbox().report_unprocessed(Group(0), UnprocessedBytes { ingest: self.kept_bytes, fanout: 0 });
        } else {
            self.handle_mail(out, mail);
        }
    }

    fn on_iteration(&mut self, out: Out<'_>) -> Work {
        if !self.settings.keeps_ingest.load(Ordering::Relaxed) && !self.kept_mail.is_empty() {
            std::mem::take(&mut self.kept_mail).into_iter().for_each(|mail| self.handle_mail(out, mail));
            self.kept_bytes = 0;
            out.outbox().report_unprocessed(Group(0), UnprocessedBytes::default());
        }
        // Both the ingest queue and the group's consumers need capacity. If either lacks it, the engine wakes this core
        // when that may have changed, so there is no need to poll.
        while let Some((conn, event)) = self.waiting.pop_front() {
            let group = backpressure_group_for_event(&event);
            if out.ingest_capacity(CoreId(0), group).min(out.out().admits(group)) != Admits::Everything {
                self.waiting.push_front((conn, event));
                break;
            }
            send_to_ordering_core(out, &event);
            out.outbox().admitted(group, event.len());
            out.outbox().respond(conn, text_response(202, b"".as_slice()));
        }
        if let Some(overflow_at) = self.overflow_at.take() {
            self.settings.iteration_after_overflow.store(1 + out.out().now().0 - overflow_at.0, Ordering::Relaxed);
        }
        for conn in self.later.drain(..) {
            out.outbox().respond(conn, text_response(200, b"later".as_slice()));
        }
        for (conn, upgrade) in self.upgrades.drain(..) {
            out.outbox().upgrade(conn, upgrade);
        }
        if !self.settings.keeps_ingest.load(Ordering::Relaxed) {
            self.parked.drain(..).for_each(|conn| out.outbox().resume(conn));
        }
        let now = out.out().now();
        if let Some(due) = self.deadline.take_if(|deadline| deadline.is_due(now)) {
            self.settings.dues.lock().unwrap().push((due, now));
            self.deadline = self.settings.deadline_interval.map(|interval| now.after(interval));
        }
        Work::Idle
    }

    fn next_deadline(&self) -> Option<Deadline> {
        self.deadline
    }

    fn on_closing(&mut self, out: Out<'_>, conn: ConnId) {
        assert_eq!(out.outbox().push_always(conn, b"", 0), Pushed::Gone);
        self.record_close_stage(out, conn, CloseStage::Closing);
    }

    fn on_gone(&mut self, out: Out<'_>, conn: ConnId, _ending: Ending) {
        self.record_close_stage(out, conn, CloseStage::Gone);
        for list in [&mut self.chunked, &mut self.until_close, &mut self.websockets, &mut self.later, &mut self.parked]
        {
            list.retain(|&other| other != conn);
        }
    }

    fn on_drain(&mut self, _out: Out<'_>) {}

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        match input {
            LateInput::Request(head) => ["/now", "/socket/later"].contains(&head.target),
            LateInput::Message(conn) => self.received_late.contains(&conn),
        }
    }

    fn is_quiescent(&self) -> bool {
        self.later.is_empty() && self.waiting.is_empty() && self.kept_mail.is_empty()
    }

    fn on_goodbye(&mut self, out: Out<'_>) -> Work {
        match self.late {
            Some(true) => send_to_ordering_core(out, b"late"),
            Some(false) => out.mail_fanout(CoreId(0), DemoMail::Deliver(b"late".as_slice().into())),
            None => {}
        }
        for &conn in self.chunked.iter().chain(&self.until_close) {
            out.outbox().end_event_stream(conn, b": bye\n\n");
        }
        for &conn in &self.websockets {
            out.outbox().close_websocket(conn, WebSocketClose { code: 1001, reason: "bye" });
        }
        Work::Idle
    }

    fn is_throttled(&self, _: ConnId, _: Now) -> bool {
        false
    }

    fn temporary_refusal(&self, _: HttpError, _: &RequestHead<'_>) -> Option<Response> {
        None
    }

    fn on_reload(&mut self) -> Option<Arc<Limits>> {
        None
    }

    fn on_move_out(&mut self, _: Out<'_>, _: ConnId) -> MovedState {
        unreachable!("this service moves no connection")
    }

    fn on_move_in(&mut self, _: Out<'_>, _: ConnId, _: MovedState) {}

    fn identity(&self, _: ConnId) -> ClientIdentity {
        ClientIdentity::default()
    }
}
