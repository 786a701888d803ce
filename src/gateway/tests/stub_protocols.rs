//! Two stub protocols that run beside the activity relay, and a wrapper that records a protocol's callbacks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::time::Deadline;
use crate::engine::service::{
    ConnId, CoreId, Ending, EventStreamOpen, Flow, Group, HttpError, LateInput, Liveness, Mail, Message, OutputBuffer,
    Post, Pushed, Response, Verdict, WebSocketClose, WebSocketRules, WebSocketUpgrade, Work,
};
use crate::engine::tests::demo_service::text_response;
use crate::limits::QueueShare;
use crate::ops::metrics::Endpoint;
use crate::protocol::principal::Principal;
use crate::protocol::routes::{Auth, Path};
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::http1::StreamFraming;
use crate::wire::json::ObjectWriter;
use crate::wire::websocket::Handshake;
use crate::wire::websocket::frame::encode_text;

type MovedState = Box<dyn std::any::Any + Send>;

/// The protocol name, core, connection and callback name of each recorded call.
pub(crate) type CallLog = Arc<Mutex<Vec<(&'static str, CoreId, ConnId, &'static str)>>>;

/// Wraps a protocol and records its connection callbacks.
#[derive(Debug)]
pub(crate) struct RecordingProtocol<P> {
    pub(crate) name: &'static str,
    pub(crate) record: CallLog,
    pub(crate) protocol: P,
}

impl<P: Protocol> RecordingProtocol<P> {
    fn record_callback(&self, out: &mut dyn Post<P::Mail>, conn: ConnId, call: &'static str) {
        self.record.lock().unwrap().push((self.name, out.out().core(), conn, call));
    }
}

impl<P: Protocol> Protocol for RecordingProtocol<P> {
    type Mail = P::Mail;
    type Endpoint = P::Endpoint;
    const GROUP: Group = P::GROUP;

    fn paths(&self) -> &'static [Path<P::Endpoint>] {
        self.protocol.paths()
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<P::Mail>,
        conn: ConnId,
        endpoint: P::Endpoint,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        self.record_callback(out, conn, "request");
        self.protocol.on_request(out, conn, endpoint, request, principal)
    }

    fn refusal(&self, refused: Refused) -> Response {
        self.protocol.refusal(refused)
    }

    fn health(&self, members: &mut ObjectWriter) {
        self.protocol.health(members);
    }

    fn on_body(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        self.record_callback(out, conn, "body");
        self.protocol.on_body(out, conn, tag, body);
    }

    fn on_message(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, message: Message<'_>) -> Flow {
        self.record_callback(out, conn, "message");
        self.protocol.on_message(out, conn, message)
    }

    fn on_drained(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.record_callback(out, conn, "drained");
        self.protocol.on_drained(out, conn);
    }

    fn on_overflow(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.record_callback(out, conn, "overflow");
        self.protocol.on_overflow(out, conn);
    }

    fn on_alarm(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.record_callback(out, conn, "alarm");
        self.protocol.on_alarm(out, conn);
    }

    fn on_mail(&mut self, out: &mut dyn Post<P::Mail>, from: CoreId, mail: P::Mail) {
        self.protocol.on_mail(out, from, mail);
    }

    fn on_iteration(&mut self, out: &mut dyn Post<P::Mail>) -> Work {
        self.protocol.on_iteration(out)
    }

    fn next_deadline(&self) -> Option<Deadline> {
        self.protocol.next_deadline()
    }

    fn on_closing(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) {
        self.record_callback(out, conn, "closing");
        self.protocol.on_closing(out, conn);
    }

    fn on_gone(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, ending: Ending) {
        self.record_callback(out, conn, "gone");
        self.protocol.on_gone(out, conn, ending);
    }

    fn on_move_out(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId) -> MovedState {
        Box::new((out.out().core(), conn, self.protocol.on_move_out(out, conn)))
    }

    /// Files the connection's earlier callbacks under its new id.
    fn on_move_in(&mut self, out: &mut dyn Post<P::Mail>, conn: ConnId, state: MovedState) {
        let (old_core, old_conn, state) = *state.downcast::<(CoreId, ConnId, MovedState)>().unwrap();
        for (_, core, id, _) in self.record.lock().unwrap().iter_mut() {
            if (*core, *id) == (old_core, old_conn) {
                (*core, *id) = (out.out().core(), conn);
            }
        }

        self.record_callback(out, conn, "moved");
        self.protocol.on_move_in(out, conn, state);
    }

    fn on_drain(&mut self, out: &mut dyn Post<P::Mail>) {
        self.protocol.on_drain(out);
    }

    fn accepts_during_drain(&self, input: LateInput<'_>) -> bool {
        self.protocol.accepts_during_drain(input)
    }

    fn is_quiescent(&self) -> bool {
        self.protocol.is_quiescent()
    }

    fn on_goodbye(&mut self, out: &mut dyn Post<P::Mail>) -> Work {
        self.protocol.on_goodbye(out)
    }
}

/// The backpressure group of both stub protocols. The activity relay uses a different one.
const GROUP: Group = Group(1);

/// A text to send to all of a protocol's clients, on every core.
#[derive(Debug, Clone)]
pub(crate) struct BroadcastText(Arc<[u8]>);

impl Mail for BroadcastText {
    fn weight(&self) -> usize {
        self.0.len()
    }

    fn group(&self) -> Group {
        GROUP
    }
}

type Out<'a> = &'a mut dyn Post<BroadcastText>;

fn broadcast_to_all_cores(out: Out<'_>, text: &[u8]) {
    let text = BroadcastText(text.into());
    for core in (0..out.out().cores()).map(|core| CoreId(core as u16)) {
        out.mail_fanout(core, text.clone());
    }
}

/// A protocol that sends each posted body to all of its event streams.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    body_bytes_max: usize,
    streams: Vec<ConnId>,
    later: Vec<ConnId>,
    is_draining: bool,
}

impl Notes {
    pub(crate) fn new(body_bytes_max: usize) -> Self {
        Self { body_bytes_max, ..Self::default() }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum NotesEndpoint {
    Stream,
    Post,
    Show,
    Forget,
    Later,
}

const NOTES: &[Path<NotesEndpoint>] = &[
    Path {
        pattern: "/notes",
        label: Endpoint::Other,
        methods: &[("GET", Auth::Token, NotesEndpoint::Stream), ("POST", Auth::Open, NotesEndpoint::Post)],
    },
    Path { pattern: "/notes/later", label: Endpoint::Other, methods: &[("GET", Auth::Open, NotesEndpoint::Later)] },
    Path {
        pattern: "/notes/{}",
        label: Endpoint::Other,
        methods: &[("GET", Auth::Open, NotesEndpoint::Show), ("DELETE", Auth::TokenOrForbidden, NotesEndpoint::Forget)],
    },
];

impl Protocol for Notes {
    type Mail = BroadcastText;
    type Endpoint = NotesEndpoint;
    const GROUP: Group = GROUP;

    fn paths(&self) -> &'static [Path<NotesEndpoint>] {
        NOTES
    }

    fn on_request(
        &mut self,
        out: Out<'_>,
        conn: ConnId,
        endpoint: NotesEndpoint,
        request: &Request<'_>,
        _: Option<&Arc<Principal>>,
    ) -> Verdict {
        match endpoint {
            NotesEndpoint::Post => Verdict::ReadBody { tag: 0, bytes_max: self.body_bytes_max },
            NotesEndpoint::Show => {
                Verdict::Respond(text_response(200, request.segment.unwrap().to_owned().into_bytes()))
            }
            NotesEndpoint::Forget => Verdict::Respond(text_response(204, b"".as_slice())),
            NotesEndpoint::Later => {
                self.later.push(conn);
                Verdict::Later
            }
            NotesEndpoint::Stream => {
                let open = EventStreamOpen {
                    group: GROUP,
                    fields: Vec::new(),
                    first: b": notes\n\n",
                    heartbeat: b": ping\n\n",
                    heartbeat_interval: Duration::from_secs(15),
                };
                out.outbox().open_event_stream(conn, open);
                self.streams.push(conn);
                Verdict::Later
            }
        }
    }

    fn refusal(&self, refused: Refused) -> Response {
        let status = match refused {
            Refused::Method => 405,
            Refused::Unauthorized => 401,
            Refused::Forbidden => 403,
            Refused::Http(HttpError::BodyTooLarge(_)) => 413,
            Refused::Http(HttpError::Timeout) => 408,
            Refused::Http(_) => 400,
        };
        text_response(status, format!("notes: {refused:?}").into_bytes())
    }

    fn health(&self, members: &mut ObjectWriter) {
        members.number("notes", self.streams.len() as u64);
    }

    fn on_body(&mut self, out: Out<'_>, conn: ConnId, _tag: u32, body: Vec<u8>) {
        broadcast_to_all_cores(out, &body);
        out.outbox().respond(conn, text_response(202, b"".as_slice()));
    }

    fn on_mail(&mut self, out: Out<'_>, _from: CoreId, BroadcastText(text): BroadcastText) {
        let mut framed = Vec::new();
        StreamFraming::Chunked.encode(&mut framed, &[b"data: ", &*text, b"\n\n"].concat());
        let run = out.outbox().write_run(OutputBuffer(13), &framed);
        for &conn in &self.streams {
            assert_ne!(out.outbox().push_run(conn, run, QueueShare::Whole, 0), Pushed::Full);
        }
    }

    fn on_iteration(&mut self, out: Out<'_>) -> Work {
        for conn in self.later.drain(..) {
            out.outbox().respond(conn, text_response(200, b"later".as_slice()));
        }
        Work::Idle
    }

    fn on_gone(&mut self, _: Out<'_>, conn: ConnId, _: Ending) {
        self.streams.retain(|other| *other != conn);
        self.later.retain(|other| *other != conn);
    }

    fn on_drain(&mut self, _: Out<'_>) {
        self.is_draining = true;
    }

    fn on_goodbye(&mut self, out: Out<'_>) -> Work {
        assert!(self.is_draining);
        for &conn in &self.streams {
            out.outbox().end_event_stream(conn, b": no more notes\n\n");
        }
        Work::Idle
    }

    fn is_quiescent(&self) -> bool {
        self.later.is_empty()
    }
}

/// A protocol that broadcasts each WebSocket message. It does its own authentication.
#[derive(Debug, Default)]
pub(crate) struct Chat {
    members: Vec<ConnId>,
}

const CHAT: &[Path<()>] = &[Path { pattern: "/chat", label: Endpoint::Other, methods: &[("GET", Auth::Own, ())] }];

impl Protocol for Chat {
    type Mail = BroadcastText;
    type Endpoint = ();
    const GROUP: Group = GROUP;

    fn paths(&self) -> &'static [Path<()>] {
        CHAT
    }

    fn on_request(
        &mut self,
        _: Out<'_>,
        conn: ConnId,
        (): (),
        request: &Request<'_>,
        _: Option<&Arc<Principal>>,
    ) -> Verdict {
        if request.head.field("authorization").is_some_and(|field| field != b"Bearer mine") {
            return Verdict::Respond(text_response(401, b"chat: not mine".as_slice()));
        }
        let Handshake::Accept(accept) = Handshake::from_request(request.head) else {
            return Verdict::Respond(text_response(426, b"".as_slice()));
        };
        self.members.push(conn);
        let rules = WebSocketRules {
            message_bytes_max: 1000,
            first_message_bytes_max: 1000,
            fragments_max: 10,
            queue_bytes_max: 10_000,
            liveness: Liveness::Silence { ping_after: Duration::from_secs(30), silence_max: Duration::from_secs(90) },
            slows: true,
        };
        Verdict::Upgrade(WebSocketUpgrade { group: GROUP, accept, rules: Arc::new(rules) })
    }

    fn refusal(&self, refused: Refused) -> Response {
        text_response(400, format!("chat: {refused:?}").into_bytes())
    }

    fn health(&self, members: &mut ObjectWriter) {
        members.number("chat", self.members.len() as u64);
    }

    fn on_message(&mut self, out: Out<'_>, _: ConnId, message: Message<'_>) -> Flow {
        let Message::Text(text) = message else { return Flow::Continue };
        broadcast_to_all_cores(out, &text);
        Flow::Continue
    }

    fn on_mail(&mut self, out: Out<'_>, _from: CoreId, BroadcastText(text): BroadcastText) {
        let mut framed = Vec::new();
        encode_text(&mut framed, &text);
        let run = out.outbox().write_run(OutputBuffer(14), &framed);
        for &conn in &self.members {
            assert_ne!(out.outbox().push_run(conn, run, QueueShare::Whole, 0), Pushed::Full);
        }
    }

    fn accepts_during_drain(&self, _: LateInput<'_>) -> bool {
        true
    }

    fn on_gone(&mut self, _: Out<'_>, conn: ConnId, _: Ending) {
        self.members.retain(|other| *other != conn);
    }

    fn on_goodbye(&mut self, out: Out<'_>) -> Work {
        for &conn in &self.members {
            out.outbox().close_websocket(conn, WebSocketClose { code: 4000, reason: "no more chat" });
        }
        Work::Idle
    }

    fn on_body(&mut self, _: Out<'_>, _: ConnId, _: u32, _: Vec<u8>) {
        panic!("it has no bodies")
    }

    fn on_iteration(&mut self, _: Out<'_>) -> Work {
        Work::Idle
    }

    fn is_quiescent(&self) -> bool {
        true
    }
}
