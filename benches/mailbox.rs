//! What does a hop from one core to another cost, when the receiver sleeps and when it does not?
//!
//! Two cores of the real engine play ping-pong: each returns a message as soon as its event loop receives it.
//!
//! - `asleep`: both cores are idle, so the receiver is blocked in its poll. A hop includes sending a batch, waking the
//!   receiver's thread and one event-loop iteration.
//! - `awake`: both cores always report more work and never sleep, so a hop needs no wakeup.
//! - `awake, 64 messages`: like `awake`, with 64 messages per batch. `thrpt` shows messages per second.
//! - `own`: a core sends to itself and receives in the same iteration. This baseline costs only the batch and channel.
//! - `ingest`: like `asleep`, but uses the ingest lane instead of the fan-out lane.
//!
//! Run with `cargo bench --bench mailbox`, on a machine with two idle CPUs. Awake cores spin, so if they share a CPU,
//! `awake` measures the scheduler's time slice instead.

#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints its results, and may panic on a broken invariant"
)]

use std::borrow::Cow;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use aep_relay::internals::{
    ClientIdentity, ConnId, CoreId, Deadline, Ending, Endpoint, Engine, EngineConfig, Fields, Flow, Group, HttpError,
    LateInput, Limits, ListenAddress, Mail, Message, Metrics, MovedState, Now, Port, Post, RequestHead, Response,
    ResponseContext, Service, Verdict, Work,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};

const MESSAGES_MANY: u64 = 64;

const MODES: [Mode; 4] = [Mode::Asleep, Mode::Awake, Mode::Own, Mode::Ingest];

/// Selects the receiving core, the lane and whether the cores sleep between messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Asleep,
    Awake,
    Own,
    Ingest,
}

enum PingPongMail {
    /// Switches the other core to this mode.
    Begin(Mode),
    /// The receiver sends this back with `hops` reduced by one, unless this was the last hop.
    Ball { hops: u64 },
}

impl Mail for PingPongMail {
    fn weight(&self) -> usize {
        size_of::<Self>()
    }

    fn group(&self) -> Group {
        Group(0)
    }
}

/// The service that runs on each of the two cores.
struct PingPongService {
    mode: Mode,
    /// The requesting connection, the start time and the number of messages in flight. Set only on the core that
    /// received the request.
    running: Option<(ConnId, Instant, u64)>,
}

type Out<'a> = &'a mut dyn Post<PingPongMail>;

fn text_response(status: u16, body: String) -> Response {
    Response { status, fields: Vec::new(), body: Cow::Owned(body.into_bytes()), close: false }
}

impl PingPongService {
    /// Returns the core that receives this core's messages.
    fn partner_core(&self, out: &dyn Post<PingPongMail>) -> CoreId {
        if self.mode == Mode::Own { out.out().core() } else { CoreId(1 - out.out().core().0) }
    }

    fn send_ball_to_partner(&self, out: Out<'_>, hops: u64) {
        let to = self.partner_core(out);
        let ball = PingPongMail::Ball { hops };
        if self.mode == Mode::Ingest {
            out.mail_ingest_reserved(to, ball);
        } else {
            out.mail_fanout(to, ball);
        }
    }
}

impl Service for PingPongService {
    type Mail = PingPongMail;

    fn response_context(&self, _head: Option<&RequestHead<'_>>, _: Fields) -> ResponseContext {
        ResponseContext { fields: Vec::new(), endpoint: Endpoint::Other }
    }

    fn accepts_during_drain(&self, _input: LateInput<'_>) -> bool {
        false
    }

    /// Handles `GET /HOPS/MESSAGES/MODE`, which runs one measurement. The response is its duration in nanoseconds.
    fn on_request(&mut self, out: Out<'_>, conn: ConnId, head: &RequestHead<'_>) -> Verdict {
        let numbers: Vec<u64> = head.target.split('/').skip(1).map(|number| number.parse().unwrap()).collect();
        let &[hops, messages, mode] = numbers.as_slice() else {
            return Verdict::Respond(text_response(404, String::new()));
        };
        let mode = MODES[mode as usize];
        if mode != self.mode {
            // The mode outlasts a measurement, so the scheduler has time to give each spinning core its own CPU.
            self.mode = mode;
            out.mail_fanout(CoreId(1 - out.out().core().0), PingPongMail::Begin(mode));
        }
        self.running = Some((conn, Instant::now(), messages));
        (0..messages).for_each(|_| self.send_ball_to_partner(out, hops));
        Verdict::Later
    }

    fn on_mail(&mut self, out: Out<'_>, _from: CoreId, mail: PingPongMail) {
        match mail {
            PingPongMail::Begin(mode) => self.mode = mode,
            PingPongMail::Ball { hops: 1 } => {
                let Some((conn, began, messages)) = &mut self.running else { return };
                *messages -= 1;
                if *messages == 0 {
                    out.outbox().respond(*conn, text_response(200, format!("{:020}", began.elapsed().as_nanos())));
                }
            }
            PingPongMail::Ball { hops } => self.send_ball_to_partner(out, hops - 1),
        }
    }

    fn on_iteration(&mut self, _out: Out<'_>) -> Work {
        if self.mode == Mode::Awake { Work::Left } else { Work::Idle }
    }

    fn next_deadline(&self) -> Option<Deadline> {
        None
    }

    fn is_quiescent(&self) -> bool {
        true
    }

    fn refusal(&self, _error: HttpError, _conn: Option<ConnId>) -> Response {
        text_response(400, String::new())
    }

    fn on_message(&mut self, _out: Out<'_>, _conn: ConnId, _message: Message<'_>) -> Flow {
        Flow::Continue
    }

    fn serves_excess_connection(&self, _head: &RequestHead<'_>) -> bool {
        false
    }

    fn on_body(&mut self, _out: Out<'_>, _conn: ConnId, _tag: u32, _body: Vec<u8>) {}
    fn on_drained(&mut self, _out: Out<'_>, _conn: ConnId) {}
    fn on_overflow(&mut self, _out: Out<'_>, _conn: ConnId) {}
    fn on_alarm(&mut self, _out: Out<'_>, _conn: ConnId) {}
    fn on_closing(&mut self, _out: Out<'_>, _conn: ConnId) {}
    fn on_gone(&mut self, _out: Out<'_>, _conn: ConnId, _ending: Ending) {}
    fn on_drain(&mut self, _out: Out<'_>) {}
    fn on_goodbye(&mut self, _out: Out<'_>) -> Work {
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

/// Runs one measurement and returns its duration, as timed by the core that started it.
fn time_ping_pong(client: &mut TcpStream, hops: u64, messages: u64, mode: Mode) -> Duration {
    write!(client, "GET /{hops}/{messages}/{} HTTP/1.1\r\nHost: bench\r\n\r\n", mode as u64).unwrap();
    let mut answer = Vec::new();
    let mut bytes = [0; 1024];
    loop {
        let count = client.read(&mut bytes).unwrap();
        assert!(count > 0, "the engine closed the connection");
        answer.extend_from_slice(&bytes[..count]);
        let text = str::from_utf8(&answer).unwrap();
        if let Some((_, nanos)) = text.split_once("\r\n\r\n")
            && nanos.len() == 20
        {
            return Duration::from_nanos(nanos.parse().unwrap());
        }
    }
}

fn bench_mailbox_hop(criterion: &mut Criterion) {
    let metrics = Metrics::new(2);
    let config = EngineConfig {
        port: Port::At(SocketAddr::from(([127, 0, 0, 1], 0)).into()),
        cores: 2,
        limits: Limits::default(),
        is_watched: false,
    };
    let engine = Engine::bind(config, &metrics)
        .unwrap()
        .start(|_| PingPongService { mode: Mode::Asleep, running: None })
        .unwrap();

    let ListenAddress::Inet(address) = engine.address() else { unreachable!("it has a port") };
    let mut client = TcpStream::connect(address).unwrap();
    client.set_nodelay(true).unwrap();

    let mut group = criterion.benchmark_group("mailbox hop");
    for (name, messages, mode) in [
        ("asleep", 1, Mode::Asleep),
        ("awake", 1, Mode::Awake),
        ("awake, 64 messages", MESSAGES_MANY, Mode::Awake),
        ("own", 1, Mode::Own),
        ("ingest", 1, Mode::Ingest),
    ] {
        group.throughput(Throughput::Elements(messages));
        group.bench_function(name, |b| {
            b.iter_custom(|iterations| {
                // After an even number of hops, a message is back on the core that holds the request.
                let hops = iterations.next_multiple_of(2);
                let took = time_ping_pong(&mut client, hops, messages, mode);
                took.mul_f64(iterations as f64 / hops as f64)
            });
        });
    }
    group.finish();

    engine.handle().stop();
    let _drained = engine.join();
}

criterion_group!(benches, bench_mailbox_hop);
criterion_main!(benches);
