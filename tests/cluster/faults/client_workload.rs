//! Clients that move to the next relay on any error, and check what they receive.

use std::collections::HashSet;
use std::error::Error;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tungstenite::WebSocket;

use crate::nats::TOKEN;
use crate::support::{Relay, command_event, event, request_bytes};
use crate::{replay_events_and_notices, resume_after_param};

const SESSIONS: [&str; 2] = ["s0", "s1"];
/// The first consumers resume by position, and the others by cursor.
const POSITION_CONSUMERS: usize = 3;
const CONSUMERS: usize = POSITION_CONSUMERS + 2;
const PACE: Duration = Duration::from_millis(50);
/// Allows for several NATS elections in a row.
const RECOVERY_TIME: Duration = Duration::from_secs(90);

type AttemptResult<T = ()> = Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Ledger {
    is_over: AtomicBool,
    /// The highest `seq` with a 202, by session.
    accepted: [AtomicU64; SESSIONS.len()],
    /// The highest `seq` received, by consumer and session.
    received: [[AtomicU64; SESSIONS.len()]; CONSUMERS],
    /// The latest cursor, by consumer.
    cursors: [Mutex<Option<String>>; CONSUMERS],
    next_command: AtomicU64,
    delivered_commands: Mutex<HashSet<String>>,
}

pub struct Workload {
    ledger: Arc<Ledger>,
    threads: Vec<JoinHandle<()>>,
}

impl Workload {
    pub fn start(relays: &[Relay]) -> Self {
        // A resume from a position that the cluster has never seen gets a notice.
        relays[0].publish(&SESSIONS.map(|session| numbered_event(session, 0)));
        let relays = Vec::from_iter(relays.iter().map(Relay::address));

        let ledger = Arc::new(Ledger::default());
        let spawn = |client: fn(&Ledger, SocketAddr, usize) -> AttemptResult, index: usize| {
            let ledger = Arc::clone(&ledger);
            let relays = relays.clone();
            thread::spawn(move || {
                for relay in relays.into_iter().cycle().skip(index).take_while(|_| !ledger.is_over.load(SeqCst)) {
                    let _then_the_next_relay = client(&ledger, relay, index);
                    sleep(PACE);
                }
            })
        };
        let mut threads = vec![spawn(claim_and_record_commands, 0), spawn(send_command, 1)];
        threads.extend((0..SESSIONS.len()).map(|index| spawn(publish_next_event, index)));
        threads.extend((0..POSITION_CONSUMERS).map(|index| spawn(consume_by_position, index)));
        threads.extend((POSITION_CONSUMERS..CONSUMERS).map(|index| spawn(consume_by_cursor, index)));
        Self { ledger, threads }
    }

    /// Waits until `is_healthy` holds, another command has arrived, and every consumer is past all events accepted so far.
    pub fn await_progress(&mut self, is_healthy: impl Fn() -> bool) {
        let ledger = &self.ledger;
        let commands = || ledger.delivered_commands.lock().unwrap().len();
        let started = Instant::now();
        let before = commands();
        let accepted = ledger.accepted.each_ref().map(|seq| seq.load(SeqCst));
        let has_passed =
            |received: &[AtomicU64; 2]| received.iter().zip(accepted).all(|(seq, old)| seq.load(SeqCst) > old + 3);
        while !(commands() > before && ledger.received.iter().all(has_passed) && is_healthy()) {
            assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client found a violation");
            assert!(
                started.elapsed() < RECOVERY_TIME,
                "no recovery: {accepted:?} accepted, {:?} received",
                ledger.received
            );
            sleep(PACE);
        }
    }

    /// Stops the clients and checks every relay's history. Returns a summary.
    pub fn stop_and_verify_history(mut self, relays: &[Relay]) -> String {
        self.ledger.is_over.store(true, SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        for (session, accepted) in SESSIONS.iter().zip(&self.ledger.accepted) {
            let expected: Vec<_> = (1..=accepted.load(SeqCst)).map(|seq| numbered_event(session, seq)).collect();
            for relay in relays {
                let history = replay_events_and_notices(relay, &resume_after_param(&[session], 0));
                let wrong = (0..expected.len()).find(|at| history.get(*at) != expected.get(*at));
                assert_eq!(wrong.map(|at| (&expected[at], history.get(at))), None);
            }
        }
        let commands = self.ledger.delivered_commands.lock().unwrap().len();
        format!("verified {:?} events and {commands} commands", self.ledger.accepted)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.ledger.is_over.store(true, SeqCst);
    }
}

fn numbered_event(session: &str, seq: u64) -> String {
    event(session, seq).id(&format!("{session}-{seq}")).build()
}

fn connect(relay: SocketAddr) -> AttemptResult<TcpStream> {
    let stream = TcpStream::connect(relay)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(stream)
}

fn open_websocket(relay: SocketAddr) -> AttemptResult<WebSocket<TcpStream>> {
    let (mut socket, _) = tungstenite::client(format!("ws://{relay}/socket?access_token={TOKEN}"), connect(relay)?)?;
    socket.send(r#"{"type":"hello","versions":["0.1"],"role":"both"}"#.into())?;
    read_json(&mut socket)?;
    Ok(socket)
}

fn read_json(socket: &mut WebSocket<TcpStream>) -> AttemptResult<Value> {
    loop {
        if let tungstenite::Message::Text(text) = socket.read()? {
            return Ok(serde_json::from_str(&text).unwrap());
        }
    }
}

/// Publishes the session's next event. Without a 202, the next attempt repeats it.
fn publish_next_event(ledger: &Ledger, relay: SocketAddr, session: usize) -> AttemptResult {
    let body = numbered_event(SESSIONS[session], ledger.accepted[session].load(SeqCst) + 1);
    let fields = [("Content-Type", "application/json"), ("Authorization", &format!("Bearer {TOKEN}"))];
    let mut stream = connect(relay)?;
    let mut status = [0; 12];
    stream.write_all(&request_bytes("POST", "/events", &fields, body.as_bytes()))?;
    stream.read_exact(&mut status)?;
    assert!(status.ends_with(b"202") || status.ends_with(b"503"), "{}", status.escape_ascii());
    ledger.accepted[session].fetch_add(u64::from(status.ends_with(b"202")), SeqCst);
    Ok(())
}

/// Resumes and reads for a while. A publisher's retry may repeat an event, but none may be skipped or come early.
fn consume_by_position(ledger: &Ledger, relay: SocketAddr, consumer: usize) -> AttemptResult {
    let mut socket = open_websocket(relay)?;
    let received = &ledger.received[consumer];
    let from: Value = SESSIONS
        .iter()
        .zip(received)
        .map(|(session, seq)| json!({ "session": session, "epoch": 0, "seq": seq.load(SeqCst) }))
        .collect();
    socket.send(
        json!({ "type": "subscribe", "id": "a", "filter": { "session": SESSIONS }, "from": from }).to_string().into(),
    )?;
    for _ in 0..30 << (3 * consumer) {
        let frame = read_json(&mut socket)?;
        if frame["type"] != "subscribed" && frame["type"] != "closing" {
            let seq = frame["seq"].as_u64().unwrap_or_else(|| panic!("unexpected {frame}"));
            let session = SESSIONS.iter().position(|session| frame["session"] == *session).unwrap();
            let previous = received[session].fetch_max(seq, SeqCst);
            assert!(seq <= previous + 1, "{frame} came after {previous} on {relay}");
        }
    }
    Ok(())
}

/// Like [`consume_by_position`], but names no session. NATS keeps every event of the run, so a gap notice is a violation too.
fn consume_by_cursor(ledger: &Ledger, relay: SocketAddr, consumer: usize) -> AttemptResult {
    let mut socket = open_websocket(relay)?;
    let mut cursor = ledger.cursors[consumer].lock().unwrap();
    let subscribe = json!({ "type": "subscribe", "id": "a", "cursor": cursor.as_deref().unwrap_or("start") });
    socket.send(subscribe.to_string().into())?;
    let mut cursors_left = 10 << (4 * (consumer - POSITION_CONSUMERS));
    while cursors_left > 0 {
        let frame = read_json(&mut socket)?;
        assert!(frame["type"] != "gap" && frame["type"] != "error", "{frame} after {cursor:?} on {relay}");
        if let Some(text) = frame["cursor"].as_str() {
            *cursor = Some(text.to_owned());
            cursors_left -= 1;
        } else if let Some(session) = SESSIONS.iter().position(|session| frame["session"] == *session) {
            let seq = frame["seq"].as_u64().unwrap();
            let previous = ledger.received[consumer][session].fetch_max(seq, SeqCst);
            assert!(seq <= previous + 1, "{frame} came after {previous} on {relay}, with the cursor {cursor:?}");
        }
        if ledger.is_over.load(SeqCst) {
            break;
        }
    }
    Ok(())
}

/// Claims a session and records its commands. It stays through silence, so that it would see a late delivery.
fn claim_and_record_commands(ledger: &Ledger, relay: SocketAddr, _: usize) -> AttemptResult {
    let mut socket = open_websocket(relay)?;
    socket.send(numbered_event("steered", 0).into())?;
    let is_timeout = |error: &tungstenite::Error| matches!(error, tungstenite::Error::Io(error) if error.kind() == std::io::ErrorKind::WouldBlock);
    while !ledger.is_over.load(SeqCst) {
        match read_json(&mut socket) {
            Ok(frame) if frame["type"] == "control.cancel" => {
                let is_new = ledger.delivered_commands.lock().unwrap().insert(frame["id"].to_string());
                assert!(is_new, "delivered twice: {frame}");
            }
            Err(error) if !error.downcast_ref().is_some_and(is_timeout) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Sends one command. If the relay says that it was not delivered, the next attempt sends the same command again.
fn send_command(ledger: &Ledger, relay: SocketAddr, _: usize) -> AttemptResult {
    let mut socket = open_websocket(relay)?;
    socket.get_ref().set_read_timeout(Some(Duration::from_secs(10)))?;
    let number = ledger.next_command.fetch_add(1, SeqCst);
    socket.send(command_event("control.cancel", "steered").id(&format!("c{number}")).build().into())?;
    socket.send(r#"{"type":"ping"}"#.into())?;
    let answer = read_json(&mut socket)?;
    if answer["type"] == "error" && !answer.to_string().contains("may have been delivered") {
        ledger.next_command.store(number, SeqCst);
    }
    sleep(2 * PACE);
    Ok(())
}
