//! Exchanges the index with a stand-in for the previous release, as in a rolling upgrade.
//!
//! `data/8fa93a6/index-copy.jsonl` is what a relay of that commit sent to a starting one, recorded by a subscriber in
//! NATS. Both had two cores, `AEP_BUFFER_BYTES=1MiB`, `AEP_CLUSTER_COLD_BYTES=3MiB` and a stream of 16 MiB. Release
//! 0.11.0 sends the same members, and also [`WITNESSES`].
//!
//! The sender was paused until unread records had expired, and a later record was deleted. Then a writer skipped a
//! record number, and the stream was marked as restored. The relays with the tags 50000 to 50002 and the second writer
//! of `unlinked` were imitated by publishing records to NATS. The sessions were:
//!
//! | Session | Events |
//! |---|---|
//! | `filler`, `dropped` | Dropped from the index, which four sessions had filled. Those were then erased. |
//! | `returned` | Dropped too, and then continued |
//! | `revived` | Expired whole, and then continued |
//! | `retried` | Partly expired, with late retries before and after that |
//! | `plain` | Three types, three severities, two agents and two capture levels |
//! | `irregular` | Two epochs, jumps, a late event, a duplicate and an event without `seq` |
//! | `long` | Two parts, of events that are too large for the index |
//! | `unlinked` | A record without a link to the one before it, stored twice |
//! | `aged` | A question whose request the stream's size limit removed |
//! | `flood` | 201 questions, which is one too many, and `session.ended` |
//! | `questions` | One question each that is in the terminal, truncated, answered and moved |
//! | `claimed` | A question with a deadline, from a connected agent |
//!
//! `src/cluster/archive/catalog/tests.rs` checks the members of each line.

use std::thread;
use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use crate::index_copy::start_from_copy;
use crate::lost_records::start_nats_allowing_deletes;
use crate::nats::{Nats, RawClient};
use crate::support::Relay;

const COPY: &str = include_str!("data/8fa93a6/index-copy.jsonl");
/// The header's member for a cluster in which no other relay is running.
const WITNESSES: &str = r#""witnesses":{"running":{},"stopped":{},"last_ms":0,"open":null,"unvouched_until":0}"#;
/// The request of the starting relay, which holds the default `max_payload` of NATS.
const REQUEST_SUBJECT: &str = "aep.aep.relay.index=1";
const REQUEST: &[u8] = b"1048576";
/// The header, the catalog, the cursor issuers and the questions of two owners.
const LINES_BEFORE_SESSIONS: usize = 5;

fn released_copy() -> String {
    COPY.replacen('{', &format!("{{{WITNESSES},"), 1)
}

fn parse_lines(copy: &str) -> Vec<Value> {
    copy.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Fills the stream up to the copy's last record, with more than a relay's buffers hold. Returns the copy with that
/// record's time in its header, because a relay checks it.
fn fit_stream_to_copy(nats: &Nats) -> String {
    let header = &parse_lines(COPY)[0];
    let mut client = RawClient::connect(nats);
    for _ in 0..header["sequence"].as_u64().unwrap() {
        client.request("aep.aep.log.c", &[b'x'; 2000]);
    }

    let state = &nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"];
    let time = humantime::parse_rfc3339(state["last_ts"].as_str().unwrap()).unwrap();
    let time_ms = time.duration_since(UNIX_EPOCH).unwrap().as_millis();
    released_copy().replacen(&header["time_ms"].to_string(), &time_ms.to_string(), 1)
}

fn start_from_released_copy(nats: &Nats) -> Relay {
    let copy = fit_stream_to_copy(nats);
    let mut peer = RawClient::connect(nats);
    peer.subscribe_to_requests(REQUEST_SUBJECT);

    thread::scope(|scope| {
        scope.spawn(|| {
            let (inbox, request) = peer.next_request();
            assert_eq!(request, REQUEST);

            for page in copy.as_bytes().chunks(32 << 10) {
                peer.request(&inbox, page);
            }
        });
        start_from_copy(nats, &[("AEP_CORES", "2"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")])
    })
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_lists_the_sessions_and_questions_of_a_released_copy() {
    let nats = start_nats_allowing_deletes();
    let relay = start_from_released_copy(&nats);

    // The stream lacks the events, so these are the newest sessions that the index alone can describe.
    let history = relay.get("/history?limit=4").json();
    let sessions = history["sessions"].as_array().unwrap().iter();
    assert_eq!(
        Value::from_iter(sessions.map(|item| json!([item["session"], item["events"], item["latest"]["seq"]]))),
        json!([["claimed", 1, 0], ["questions", 6, 5], ["flood", 202, 201], ["unlinked", 2, 1]])
    );

    let page = relay.get("/questions").json();
    let ids = page["questions"].as_array().unwrap().iter().map(|item| &item["event"]["id"]);
    assert_eq!(Vec::from_iter(ids), ["claimed-0", "moved", "truncated", "terminal", "aged-0"]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_answers_a_released_request_with_the_released_lines_in_their_order() {
    let nats = start_nats_allowing_deletes();
    let _relay = start_from_released_copy(&nats);
    let released = parse_lines(&released_copy());

    let mut client = RawClient::connect(&nats);
    let mut copy = client.request(REQUEST_SUBJECT, REQUEST);
    while copy.iter().filter(|byte| **byte == b'\n').count() < released.len() {
        copy.extend(client.next_reply());
    }
    let sent = parse_lines(str::from_utf8(&copy).unwrap());

    // The relay has read further records, so the lines before the sessions have other values.
    let member_names = |lines: &[Value]| -> Vec<Vec<String>> {
        lines[..LINES_BEFORE_SESSIONS].iter().map(|line| line.as_object().unwrap().keys().cloned().collect()).collect()
    };
    assert_eq!(member_names(&sent), member_names(&released));
    for member in ["owners", "sessions", "buffer_bytes"] {
        assert_eq!(sent[0][member], released[0][member], "{member}");
    }
    assert_eq!(sent[LINES_BEFORE_SESSIONS..], released[LINES_BEFORE_SESSIONS..]);
}
