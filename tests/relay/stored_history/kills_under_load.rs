//! Kills a relay under load, again and again and with changing core counts.
//!
//! `HISTORY_ROUNDS` sets the number of kills and `HISTORY_SEED` their schedule. The seed does not fix thread timing.

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use tungstenite::Message as SocketMessage;
use tungstenite::client::IntoClientRequest;

use super::*;
use crate::support::random::{Random, number_from_env};

const PUBLISHERS: usize = 6;
const SESSIONS_EACH: u64 = 5;

/// A publisher that repeats each batch until it is confirmed. Its `n`th event has the id `INDEX-n`.
#[derive(Debug)]
struct RetryingPublisher {
    index: usize,
    confirmed: u64,
}

impl RetryingPublisher {
    fn next_unconfirmed_batch(&self) -> Vec<String> {
        let events = (self.confirmed..).take([1, 7, 40][self.index % 3]).map(|number| {
            let session = format!("p{}-{}", self.index, number % SESSIONS_EACH);
            event(&session, number / SESSIONS_EACH).id(&format!("{}-{number}", self.index)).build()
        });
        events.collect()
    }

    /// Publishes until the connection fails, and counts the confirmed batches in `progress`.
    fn publish_until_connection_fails(
        &mut self,
        address: SocketAddr,
        progress: &AtomicUsize,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut socket = None;
        if self.index >= PUBLISHERS / 2 {
            let mut request = format!("ws://{address}/socket").into_client_request()?;
            request.headers_mut().insert("authorization", format!("Bearer {TOKEN}").parse()?);
            let (opened, _) = tungstenite::client(request, TcpStream::connect(address)?).map_err(|_| "no handshake")?;
            socket.insert(opened).send(r#"{"type":"hello","versions":["0.1"],"role":"emitter"}"#.into())?;
        }
        loop {
            let batch = self.next_unconfirmed_batch();
            if let Some(socket) = &mut socket {
                for text in batch.iter().map(String::as_str).chain([r#"{"type":"ping"}"#]) {
                    socket.send(text.into())?;
                }
                while !matches!(socket.read()?, SocketMessage::Text(text) if text.contains(r#""pong""#)) {}
            } else {
                let mut status = [0; 12];
                send_request(address, "POST /events", &batch.join("\n"))?.read_exact(&mut status)?;
                assert_eq!(&status[9..], b"202");
            }
            self.confirmed += batch.len() as u64;
            progress.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends an HTTP/1.0 request, whose response is not chunked.
fn send_request(address: SocketAddr, line: &str, body: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    let fields = format!("Authorization: Bearer {TOKEN}\r\nContent-Type: application/x-ndjson");
    stream
        .write_all(format!("{line} HTTP/1.0\r\n{fields}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    Ok(stream)
}

fn event_id(event: &str) -> String {
    serde_json::from_str::<Value>(event).unwrap()["id"].as_str().unwrap().to_owned()
}

/// A consumer that resumes from its last cursor.
#[derive(Debug)]
struct ResumingConsumer {
    cursor: String,
    received: HashSet<String>,
}

impl ResumingConsumer {
    /// Reads until the stream ends or fails. As in `EventSource`, a message counts once it is complete.
    fn read_until_stream_ends(&mut self, address: SocketAddr, live: bool) -> io::Result<()> {
        let target = format!("GET /stream?cursor={}&live={}", self.cursor, u8::from(live));
        let mut fields = HashMap::new();
        for line in BufReader::new(send_request(address, &target, "")?).lines() {
            let line = line?;
            if let Some((name, value)) = line.split_once(": ") {
                fields.insert(name.to_owned(), value.to_owned());
            } else if line.is_empty() {
                match (fields.remove("event"), fields.remove("data")) {
                    (Some(name), data) => assert_ne!(name, "gap", "{data:?}"),
                    (None, data) => self.received.extend(data.as_deref().map(event_id)),
                }
                self.cursor = fields.remove("id").unwrap_or_else(|| self.cursor.clone());
            }
        }
        Ok(())
    }
}

#[test]
fn seeded_kills_lose_no_confirmed_event_and_leave_no_gap() {
    assert!(std::env::var_os("TEST_TLS").is_none(), "the clients of this test do not support TEST_TLS");
    let rounds = number_from_env("HISTORY_ROUNDS", 4);
    let mut random = Random::new(number_from_env("HISTORY_SEED", 1));
    let mut below = |bound: u64| random.number_below(bound) as usize;
    let directory = scratch_path("history");
    let mut publishers: Vec<_> = (0..PUBLISHERS).map(|index| RetryingPublisher { index, confirmed: 0 }).collect();
    let first = current_cursor(&start_history_relay(&directory, 2, &[]));
    let cursors = [&*first, &first, "start"];
    let mut consumers = cursors.map(|cursor| ResumingConsumer { cursor: cursor.to_owned(), received: HashSet::new() });
    for _ in 0..rounds {
        let limits = [("AEP_BUFFER", ["3", "1000"][below(2)]), ("AEP_MAX_SESSIONS", ["7", "500"][below(2)])];
        let mut relay = start_history_relay(&directory, 1 + below(4), &limits);
        let address = relay.address();
        let progress = &AtomicUsize::new(0);
        let batches = 10 + below(60);
        thread::scope(|scope| {
            for publisher in &mut publishers {
                scope.spawn(move || drop(publisher.publish_until_connection_fails(address, progress)));
            }
            // The first consumer is always connected. The others miss some rounds.
            for (_, consumer) in consumers.iter_mut().enumerate().filter(|(index, _)| *index == 0 || below(3) == 0) {
                scope.spawn(move || drop(consumer.read_until_stream_ends(address, true)));
            }
            wait_until("the publishers make progress", || progress.load(Ordering::Relaxed) >= batches);
            relay.kill();
        });
    }
    let relay = start_history_relay(&directory, 1 + below(4), &[]);
    let stored: Vec<String> = replay_events(&relay, &[]).iter().map(|event| event_id(event)).collect();
    let unique: HashSet<String> = stored.iter().cloned().collect();
    assert_eq!(stored.len(), unique.len(), "an event is stored twice");
    for RetryingPublisher { index, confirmed } in publishers {
        let lost = (0..confirmed).find(|number| !unique.contains(&format!("{index}-{number}")));
        assert_eq!(lost, None, "publisher {index} has lost a confirmed event");
    }
    for consumer in &mut consumers {
        consumer.read_until_stream_ends(relay.address(), false).unwrap();
        let different: Vec<_> = consumer.received.symmetric_difference(&unique).take(10).collect();
        assert!(different.is_empty(), "missed, or received but not stored: {different:?}");
    }
    println!("{rounds} kills, {} events", stored.len());
}
