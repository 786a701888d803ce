//! Kills the relay at random moments during posts and acks. Every request that got a 202 must be durable (protocol §5).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread;

use serde_json::{Value, json};

use crate::harness::{EVENTS, Server, ack_event, new_event, new_task_event, run_on_one_and_four_cores, to_ndjson};
use crate::support::{path_with_query, request_bytes, wait_until};

/// Posts to a relay that may be killed meanwhile. Returns whether a complete 202 arrived, or `None` if connecting
/// failed.
fn try_post_events(address: SocketAddr, session: &str, events: &[Value]) -> Option<bool> {
    let fields = [("Content-Type", "application/x-ndjson"), ("Connection", "close")];
    let request = request_bytes(
        "POST",
        &path_with_query(EVENTS, &[("session_id", session)]),
        &fields,
        to_ndjson(events).as_bytes(),
    );
    let mut stream = TcpStream::connect(address).ok()?;
    let mut answer = Vec::new();
    let _ = stream.write_all(&request).and_then(|()| stream.read_to_end(&mut answer));
    Some(answer.starts_with(b"HTTP/1.1 202 ") && answer.ends_with(b"}"))
}

/// The state of each event, as observed by the clients.
#[derive(Debug, Default)]
struct ClientObservations {
    /// The events that were accepted with 202, and are not acknowledged yet.
    promised: Vec<Value>,
    /// The ids that this process has sent. An ack settles only those.
    received: BTreeSet<String>,
    /// The ids whose acks were accepted with 202.
    settled: BTreeSet<String>,
    /// The ids whose acks got no response. They may or may not still be pending.
    unclear: BTreeSet<String>,
    posts: usize,
}

fn event_id(event: &Value) -> String {
    event["id"].as_str().unwrap().to_owned()
}

fn publish_until_relay_dies(address: SocketAddr, known: &Mutex<ClientObservations>) {
    loop {
        let events: Vec<Value> = (0..5).map(|_| new_task_event()).collect();
        let Some(answered) = try_post_events(address, "source", &events) else { return };
        let mut known = known.lock().unwrap();
        known.posts += 1;
        if answered {
            known.promised.extend(events);
        }
    }
}

/// Reads the consumer's stream until the relay dies.
fn receive_until_relay_dies(address: SocketAddr, known: &Mutex<ClientObservations>) {
    let Ok(mut stream) = TcpStream::connect(address) else { return };
    let _ = stream.write_all(&request_bytes("GET", &path_with_query(EVENTS, &[("session_id", "consumer")]), &[], b""));
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        if let Some(Ok(event)) = line.strip_prefix("data: ").map(serde_json::from_str::<Value>) {
            known.lock().unwrap().received.insert(event_id(&event));
        }
    }
}

fn acknowledge_until_relay_dies(address: SocketAddr, known: &Mutex<ClientObservations>) {
    loop {
        let taken: Vec<Value> = {
            let ClientObservations { promised, received, .. } = &mut *known.lock().unwrap();
            let half = promised.len().min(8) / 2;
            promised.extract_if(..half, |event| received.contains(&event_id(event))).collect()
        };
        let acks: Vec<Value> = taken.iter().map(ack_event).chain([ack_event(&new_task_event())]).collect();
        let answered = try_post_events(address, "consumer", &acks);
        let mut known = known.lock().unwrap();
        let to = if answered == Some(true) { &mut known.settled } else { &mut known.unclear };
        to.extend(taken.iter().map(event_id));
        if answered.is_none() {
            return;
        }
    }
}

#[track_caller]
fn pending_sequence_by_event_id(server: &Server) -> BTreeMap<String, u64> {
    let mut found = BTreeMap::new();
    let mut after = None::<String>;
    loop {
        let mut parameters = vec![("limit", "1000")];
        parameters.extend(after.as_deref().map(|after| ("after", after)));
        let page = server.get(&path_with_query("/aep/api/pending", &parameters)).json();
        for record in page["records"].as_array().unwrap() {
            let twice =
                found.insert(record["event_id"].as_str().unwrap().to_owned(), record["sequence"].as_u64().unwrap());
            assert_eq!(twice, None, "{record}");
        }
        match page.get("next") {
            Some(next) => after = next.as_str().map(str::to_owned),
            None => return found,
        }
    }
}

#[test]
fn accepted_posts_and_acks_survive_kills_at_random_moments() {
    let rounds = std::env::var("CRASH_ROUNDS").map_or(4, |rounds| rounds.parse().unwrap());
    run_on_one_and_four_cores(|cores| {
        let mut server = Server::start(|options| {
            options.env("AEP_CORES", cores);
        });
        server.open_session("source");
        server.open_session("consumer");
        let filter = json!({"types": ["task.*"], "delivery_mode": "at_least_once"});
        server.post_expecting_accepted("consumer", &[new_event("subscription.requested", filter)]);
        let known = Mutex::new(ClientObservations::default());
        let mut sequences: BTreeMap<u64, String> = BTreeMap::new();
        for round in 0..rounds {
            let address = server.address();
            let end = known.lock().unwrap().posts + 20 + 37 * round % 50;
            known.lock().unwrap().received.clear();
            thread::scope(|scope| {
                scope.spawn(|| receive_until_relay_dies(address, &known));
                for _ in 0..3 {
                    scope.spawn(|| publish_until_relay_dies(address, &known));
                }
                scope.spawn(|| acknowledge_until_relay_dies(address, &known));
                wait_until("some posts are answered", || known.lock().unwrap().posts >= end);
                server.kill();
            });
            server.crash_and_restart();
            let pending = pending_sequence_by_event_id(&server);
            let known = known.lock().unwrap();
            for event in &known.promised {
                assert!(
                    pending.contains_key(&event_id(event)),
                    "round {round}: {} was promised and is lost",
                    event_id(event)
                );
            }
            let back: Vec<&String> = pending.keys().filter(|id| known.settled.contains(*id)).collect();
            assert!(back.is_empty(), "round {round}: settled, and back: {back:?}");
            for (event, sequence) in pending {
                let before = sequences.insert(sequence, event.clone());
                assert!(before.as_ref().is_none_or(|before| *before == event), "{sequence}: {before:?} and {event}");
            }
        }
        assert!(!known.lock().unwrap().settled.is_empty(), "some were acknowledged");
    });
}
