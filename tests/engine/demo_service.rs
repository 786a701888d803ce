//! A small protocol for driving the engine: echo, a broadcast over all cores, an event stream and a WebSocket.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use aep_relay::base::time::{Deadline, Now};
use aep_relay::engine::service::{
    Admits, ConnId, CoreId, Ending, EventStreamOpen, Flow, Group, HttpError, Lane, LateInput, Liveness, Mail, Message,
    Post, Pushed, Response, Run, Service, Terms, UnprocessedBytes, Verdict, WebSocketClose, WebSocketRules,
    WebSocketUpgrade, Work,
};
use aep_relay::limits::{FRAGMENTS_MAX, QueueShare, STANDSTILL_MIN};
use aep_relay::ops::metrics::Endpoint;
use aep_relay::wire::http1::{RequestHead, StreamFraming};
use aep_relay::wire::websocket::Handshake;
use aep_relay::wire::websocket::frame::encode_text;

const ECHO: u32 = 1;
const PUBLISH: u32 = 2;
const PUBLISH_PACED: u32 = 3;
/// How long a core does not run when it is told to stand still, as if its process had been stopped.
pub const STANDSTILL: Duration = STANDSTILL_MIN.saturating_add(Duration::from_secs(1));

/// The interval of open streams once it was changed.
const CHANGED_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// Bounds that tests change.
#[derive(Debug, Clone)]
pub struct Settings {
    pub body_bytes_max: usize,
    pub heartbeat_interval: Duration,
    /// Of WebSockets; messages are bound like bodies, and queues at most like all of the process.
    pub rules: WebSocketRules,
    /// How many consumers were cut.
    pub cuts: Arc<AtomicUsize>,
    /// Events that the cores have delivered, counted once per core.
    pub delivered: Arc<AtomicUsize>,
    /// How far apart the deadlines are that no connection has, if there are any.
    pub deadline_interval: Option<Duration>,
    /// What was due in a turn, and the time of that turn.
    pub dues: Arc<Mutex<Vec<(Deadline, Now)>>>,
    /// What was told of ends, in the order of each core.
    pub told: Arc<Mutex<Vec<CloseNotification>>>,
    /// Ingest mail of the first group is kept, and not acted on until `GET /take`; nor is who is parked read on.
    pub keeps_ingest: Arc<AtomicBool>,
    /// The numbered letters of all cores.
    pub numbered: Arc<Mutex<Vec<(CoreId, NumberedMail)>>>,
    /// How long after an overflow the next turn came, milliseconds and one; 0 before.
    pub turn_after_overflow: Arc<AtomicU64>,
}

/// What a service hears of a connection's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CloseNotification {
    pub core: CoreId,
    pub conn: ConnId,
    pub end: CloseStage,
    /// The time of the turn in which it was told.
    pub at: Now,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseStage {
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
            cuts: Arc::default(),
            delivered: Arc::default(),
            deadline_interval: None,
            dues: Arc::default(),
            told: Arc::default(),
            keeps_ingest: Arc::default(),
            numbered: Arc::default(),
            turn_after_overflow: Arc::default(),
        }
    }
}

/// One core's part. Consumers are told apart by how their messages are framed.
#[derive(Debug, Default)]
pub struct DemoService {
    settings: Settings,
    chunked: Vec<ConnId>,
    until_close: Vec<ConnId>,
    websockets: Vec<ConnId>,
    /// Those of `/socket/later`, which are heard late.
    heard_late: Vec<ConnId>,
    /// Requests that are answered in the next call of `on_turn`.
    later: Vec<ConnId>,
    /// Upgrades that are made there.
    upgrades: Vec<(ConnId, WebSocketUpgrade)>,
    parked: Vec<ConnId>,
    deadline: Option<Deadline>,
    /// Ingest mail that is kept, and its bytes.
    kept_mail: Vec<DemoMail>,
    kept_bytes: usize,
    /// Publishers that wait until everything is admitted.
    waiting: VecDeque<(ConnId, Vec<u8>)>,
    framed: Vec<u8>,
    /// A run that is kept for another turn, which is against the rules.
    kept: Option<Run>,
    overflow_at: Option<Now>,
    /// Mail is sent with the goodbye, which is against the rules: into the ingest lane, or the other.
    late: Option<bool>,
}

#[derive(Debug)]
pub enum DemoMail {
    /// To the one core that puts all events in order.
    Admit(Arc<[u8]>),
    /// To every core.
    Deliver(Arc<[u8]>),
    /// Of a thread that is no core.
    Numbered(NumberedMail),
    /// What is kept may be acted on.
    Take,
}

/// A numbered letter, and the lane it was sent in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberedMail {
    pub ingest: bool,
    pub number: usize,
}

/// What a numbered letter weighs.
pub const NUMBERED_BYTES: usize = 100;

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
        matches!(self, Self::Admit(_) | Self::Numbered(NumberedMail { ingest: true, .. }))
    }
}

/// What begins with a 1 is for the other group.
fn backpressure_group_for_event(event: &[u8]) -> Group {
    Group(u8::from(event.first() == Some(&b'1')))
}

type Out<'a> = &'a mut dyn Post<DemoMail>;

impl DemoService {
    pub fn new(settings: Settings) -> Self {
        let deadline = settings.deadline_interval.map(|interval| Now(0).after(interval));
        Self { settings, deadline, ..Self::default() }
    }

    fn broadcast_to_consumers(&mut self, out: Out<'_>, event: &[u8]) {
        let message = [b"data: ", event, b"\n\n"].concat();
        let mut run = |lane, encode: &dyn Fn(&mut Vec<u8>)| {
            self.framed.clear();
            encode(&mut self.framed);
            out.outbox().write_run(Lane(lane), &self.framed)
        };
        let chunked = run(0, &|framed| StreamFraming::Chunked.encode(framed, &message));
        let until_close = run(1, &|framed| StreamFraming::UntilClose.encode(framed, &message));
        let websocket = out.outbox().write_text_run(Lane(2), event);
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
        out.outbox().cut(conn, &last, WebSocketClose { code: 1013, reason: "" }, Ending::SlowConsumer);
        self.settings.cuts.fetch_add(1, Ordering::Relaxed);
    }
}

impl DemoService {
    fn handle_mail(&mut self, out: Out<'_>, mail: DemoMail) {
        match mail {
            DemoMail::Take => {}
            DemoMail::Numbered(letter) => self.settings.numbered.lock().unwrap().push((out.out().core(), letter)),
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
        self.settings.told.lock().unwrap().push(CloseNotification {
            core: out.out().core(),
            conn,
            end,
            at: out.out().now(),
        });
    }
}

/// Sends an event to the one core that puts all in order. Who publishes waits for its answer, so the room needs no
/// look.
fn send_to_ordering_core(out: Out<'_>, event: &[u8]) {
    let _room = out.ingest_room(CoreId(0), backpressure_group_for_event(event));
    out.mail_ingest(CoreId(0), DemoMail::Admit(event.into()));
}

pub fn text_response(status: u16, body: impl Into<Cow<'static, [u8]>>) -> Response {
    Response { status, fields: vec![("Content-Type", "text/plain".into())], body: body.into(), close: false }
}

impl Service for DemoService {
    type Mail = DemoMail;

    fn terms(&self, head: Option<&RequestHead<'_>>) -> Terms {
        let origin = head.and_then(|head| head.field("origin")).unwrap_or_default();
        let fields = vec![("For", String::from_utf8_lossy(origin).into_owned().into())];
        Terms { fields, endpoint: Endpoint::Stream }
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
            ("GET", "/early") => {
                let pushed = out.outbox().push(conn, b"before there is a stream", 0);
                Verdict::Respond(text_response(200, format!("{pushed:?}").into_bytes()))
            }
            ("GET", "/forgotten") => Verdict::Later,
            ("GET", "/admits") => {
                let admits: Vec<Admits> = (0..2).map(|group| out.out().admits(Group(group))).collect();
                Verdict::Respond(text_response(200, format!("{admits:?}").into_bytes()))
            }
            ("GET", "/late/ingest" | "/late/fanout") => {
                self.late = Some(head.target == "/late/ingest");
                Verdict::Respond(text_response(200, b"".as_slice()))
            }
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
            // Without a look at the head.
            ("GET", "/socket/unchecked") => Verdict::Upgrade(self.accept_websocket_upgrade(conn, [b'x'; 28])),
            ("GET", "/socket/later") => {
                let upgrade = self.accept_websocket_upgrade(conn, [b'x'; 28]);
                self.upgrades.push((conn, upgrade));
                self.heard_late.push(conn);
                Verdict::Later
            }
            _ => Verdict::Respond(text_response(404, b"".as_slice())),
        }
    }

    fn answers_guests(&self, head: &RequestHead<'_>) -> bool {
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

    fn refusal(&self, fault: HttpError, conn: Option<ConnId>) -> Response {
        let status = match fault {
            HttpError::Malformed(_) => 400,
            HttpError::Version => 505,
            HttpError::UriTooLong => 414,
            HttpError::HeadTooLarge | HttpError::TooManyFields => 431,
            HttpError::Expectation => 417,
            HttpError::BodyTooLarge(_) => 413,
            HttpError::Timeout => 408,
            HttpError::Busy | HttpError::NoRoom | HttpError::Draining => 503,
        };
        text_response(status, format!("{fault:?} {}", conn.is_some()).into_bytes())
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
            out.outbox().cut(conn, b"", WebSocketClose { code: 4002, reason: "conflict" }, Ending::Conflict);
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
            self.kept = Some(out.outbox().write_text_run(Lane(3), &text));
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
            out.outbox().tell_undone(Group(0), UnprocessedBytes { ingest: self.kept_bytes, fanout: 0 });
        } else {
            self.handle_mail(out, mail);
        }
    }

    fn on_turn(&mut self, out: Out<'_>) -> Work {
        if !self.settings.keeps_ingest.load(Ordering::Relaxed) && !self.kept_mail.is_empty() {
            std::mem::take(&mut self.kept_mail).into_iter().for_each(|mail| self.handle_mail(out, mail));
            self.kept_bytes = 0;
            out.outbox().tell_undone(Group(0), UnprocessedBytes::default());
        }
        while let Some((conn, event)) = self.waiting.pop_front() {
            let group = backpressure_group_for_event(&event);
            if out.ingest_room(CoreId(0), group).min(out.out().admits(group)) != Admits::Everything {
                self.waiting.push_front((conn, event));
                break;
            }
            send_to_ordering_core(out, &event);
            out.outbox().admitted(group, event.len());
            out.outbox().respond(conn, text_response(202, b"".as_slice()));
        }
        if let Some(overflow_at) = self.overflow_at.take() {
            self.settings.turn_after_overflow.store(1 + out.out().now().0 - overflow_at.0, Ordering::Relaxed);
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

    fn hears_late(&self, input: LateInput<'_>) -> bool {
        match input {
            LateInput::Request(head) => ["/now", "/socket/later"].contains(&head.target),
            LateInput::Message(conn) => self.heard_late.contains(&conn),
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
}
