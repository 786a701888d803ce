//! A small SSE protocol for testing the simulator: an owner core numbers each posted note, and all streams receive it.
//!
//! It exercises deferred responses, per-connection timers and timers that belong to no connection.
//!
//! Invariants: an accepted note is numbered, fanned out and confirmed even if clients disconnect meanwhile. `GET
//! /notes/later` is answered when the deadline from `next_deadline` is due.

mod driver;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::rule_checks::{GROUP, LifecycleChecker, OrderChecker, SequencedMail};
use crate::base::time::Deadline;
use crate::engine::service::{
    Admits, ConnId, CoreId, Ending, EventStreamOpen, Group, HttpError, OutputBuffer, Post, Pushed, Response, Verdict,
    WebSocketClose, Work,
};
use crate::limits::QueueShare;
use crate::ops::metrics;
use crate::protocol::principal::Principal;
use crate::protocol::routes::{Auth, Path};
use crate::protocol::simulation::outbox::{FANOUT, INGEST};
use crate::protocol::{Protocol, Refused, Request};
use crate::wire::http1::chunk::StreamFraming;
use crate::wire::json::ObjectWriter;

const BODY_BYTES_MAX: usize = 200;
const HEARTBEAT: Duration = Duration::from_millis(300);
const LATER: Duration = Duration::from_millis(120);

#[derive(Debug, Clone, Copy)]
enum Endpoint {
    Stream,
    Post,
    Later,
    Show,
}

const PATHS: &[Path<Endpoint>] = &[
    Path {
        pattern: "/notes",
        label: metrics::Endpoint::Other,
        methods: &[("GET", Auth::Open, Endpoint::Stream), ("POST", Auth::Open, Endpoint::Post)],
    },
    Path { pattern: "/notes/later", label: metrics::Endpoint::Other, methods: &[("GET", Auth::Open, Endpoint::Later)] },
    Path { pattern: "/notes/{}", label: metrics::Endpoint::Other, methods: &[("GET", Auth::Open, Endpoint::Show)] },
];

/// An inter-core message.
#[derive(Debug)]
enum Note {
    /// To the owner: a note, and the connection that awaits its number.
    Posted { text: Vec<u8>, conn: ConnId },
    /// From the owner to all cores.
    Taken { number: u64, text: Vec<u8> },
    /// From the owner to the posting core.
    Answer { number: u64, conn: ConnId },
}

type Out<'a> = &'a mut dyn Post<SequencedMail<Note>>;

#[derive(Debug, Default)]
struct NotesProtocol {
    lifecycles: LifecycleChecker,
    order: OrderChecker,
    /// Each stream's next heartbeat time.
    streams: BTreeMap<ConnId, Deadline>,
    /// Notes held back by backpressure, with their owners.
    waiting: VecDeque<(CoreId, Note)>,
    /// Connections whose POST awaits a response.
    unanswered: BTreeSet<ConnId>,
    later: BTreeSet<(Deadline, ConnId)>,
    /// The number of notes that this core has numbered.
    taken: u64,
    is_draining: bool,
}

impl NotesProtocol {
    fn send_note_to_core(&mut self, out: Out<'_>, to: CoreId, note: Note) {
        out.mail_fanout(to, self.order.assign_sequence(FANOUT, to, 0, note));
    }

    /// Sends waiting notes until an owner's queue is full.
    fn send_waiting_notes(&mut self, out: Out<'_>) -> Work {
        while let Some((owner, note)) = self.waiting.pop_front() {
            if out.ingest_capacity(owner, GROUP) < Admits::Everything {
                self.waiting.push_front((owner, note));
                return Work::Idle;
            }
            out.mail_ingest(owner, self.order.assign_sequence(INGEST, owner, 1000, note));
        }
        Work::Idle
    }

    fn send_to_local_streams(&self, out: Out<'_>, text: &str) {
        let mut chunk = Vec::new();
        StreamFraming::Chunked.encode(&mut chunk, text.as_bytes());
        let run = out.outbox().write_run(OutputBuffer(3), &chunk);
        for &conn in self.streams.keys() {
            if out.outbox().push_run(conn, run, QueueShare::Whole, 0) == Pushed::Full {
                let close = WebSocketClose { code: 1013, reason: "" };
                out.outbox().disconnect(conn, b"", close, Ending::SlowConsumer);
            }
        }
    }
}

fn http_response(status: u16, body: impl Into<Cow<'static, [u8]>>) -> Response {
    Response { status, fields: Vec::new(), body: body.into(), close: false }
}

impl Protocol for NotesProtocol {
    type Mail = SequencedMail<Note>;
    type Endpoint = Endpoint;
    const GROUP: Group = GROUP;

    fn paths(&self) -> &'static [Path<Endpoint>] {
        PATHS
    }

    fn on_request(
        &mut self,
        out: Out<'_>,
        conn: ConnId,
        endpoint: Endpoint,
        request: &Request<'_>,
        _: Option<&Arc<Principal>>,
    ) -> Verdict {
        assert!(!self.is_draining, "a request arrived during the drain");
        self.lifecycles.on_request(conn);

        let now = out.out().now();
        match endpoint {
            Endpoint::Stream => {
                let open = EventStreamOpen {
                    group: GROUP,
                    fields: Vec::new(),
                    first: b": notes\n\n",
                    heartbeat: b"",
                    heartbeat_interval: Duration::MAX,
                };
                out.outbox().open_event_stream(conn, open);
                self.lifecycles.on_open(conn);
                out.outbox().arm(conn, now.after(HEARTBEAT));
                self.streams.insert(conn, now.after(HEARTBEAT));
                Verdict::Later
            }
            Endpoint::Post => {
                self.lifecycles.on_body_requested(conn);
                Verdict::ReadBody { tag: 7, bytes_max: BODY_BYTES_MAX }
            }
            Endpoint::Later => {
                self.later.insert((now.after(LATER), conn));
                Verdict::Later
            }
            Endpoint::Show => {
                self.lifecycles.on_response(conn);
                Verdict::Respond(http_response(200, request.segment.unwrap().to_owned().into_bytes()))
            }
        }
    }

    fn refusal(&self, refused: Refused) -> Response {
        assert_eq!(refused, Refused::Http(HttpError::BodyTooLarge(BODY_BYTES_MAX)));
        http_response(413, b"".as_slice())
    }

    fn health(&self, _: &mut ObjectWriter) {}

    fn on_body(&mut self, out: Out<'_>, conn: ConnId, tag: u32, text: Vec<u8>) {
        assert_eq!(tag, 7);
        self.lifecycles.on_body(conn);
        self.unanswered.insert(conn);
        let owner = CoreId(u16::from(text[0]) % u16::try_from(out.out().cores()).unwrap());
        self.waiting.push_back((owner, Note::Posted { text, conn }));
    }

    fn on_alarm(&mut self, out: Out<'_>, conn: ConnId) {
        self.lifecycles.on_input(conn);
        let now = out.out().now();
        let beat = self.streams.get_mut(&conn).unwrap();
        assert!(beat.is_due(now), "an alarm fired early");
        *beat = now.after(HEARTBEAT);
        out.outbox().arm(conn, *beat);
        let mut chunk = Vec::new();
        StreamFraming::Chunked.encode(&mut chunk, b": beat\n\n");
        out.outbox().push(conn, &chunk, 0);
    }

    fn on_mail(&mut self, out: Out<'_>, from: CoreId, mail: SequencedMail<Note>) {
        match self.order.check_received_in_order(from, mail) {
            Note::Posted { text, conn } => {
                let number = self.taken;
                self.taken += 1;
                for to in (0..out.out().cores()).map(|core| CoreId(u16::try_from(core).unwrap())) {
                    self.send_note_to_core(out, to, Note::Taken { number, text: text.clone() });
                }
                self.send_note_to_core(out, from, Note::Answer { number, conn });
            }
            Note::Taken { number, text } => {
                let text = String::from_utf8(text).unwrap();
                self.send_to_local_streams(out, &format!("data: {} {number} {text}\n\n", from.0));
            }
            Note::Answer { number, conn } => {
                if self.unanswered.remove(&conn) {
                    self.lifecycles.on_response(conn);
                    out.outbox().respond(conn, http_response(202, number.to_string().into_bytes()));
                }
            }
        }
    }

    fn on_iteration(&mut self, out: Out<'_>) -> Work {
        let now = out.out().now();
        while let Some((_, conn)) = self.later.first().filter(|(due, _)| due.is_due(now)).copied() {
            self.later.pop_first();
            self.lifecycles.on_response(conn);
            out.outbox().respond(conn, http_response(200, b"later".as_slice()));
        }
        self.send_waiting_notes(out)
    }

    fn next_deadline(&self) -> Option<Deadline> {
        self.later.first().map(|(due, _)| *due)
    }

    fn on_closing(&mut self, _: Out<'_>, conn: ConnId) {
        self.lifecycles.on_closing(conn);
        self.streams.remove(&conn);
        self.unanswered.remove(&conn);
        self.later.retain(|(_, other)| *other != conn);
    }

    fn on_gone(&mut self, _: Out<'_>, conn: ConnId, _: Ending) {
        self.lifecycles.on_gone(conn);
    }

    fn on_drain(&mut self, _: Out<'_>) {
        self.is_draining = true;
    }

    fn is_quiescent(&self) -> bool {
        self.unanswered.is_empty() && self.later.is_empty() && self.waiting.is_empty()
    }

    fn on_goodbye(&mut self, out: Out<'_>) -> Work {
        assert!(self.is_draining);
        self.streams.keys().for_each(|conn| out.outbox().end_event_stream(*conn, b": no more\n\n"));
        Work::Idle
    }
}
