//! A burst slows its publishers down, and disconnects no consumer that keeps reading.

use std::collections::HashMap;
use std::thread;

use serde_json::Value;

use crate::support::*;
use crate::{events_filling_batch, lock_out_other_tests};

#[test]
#[ignore = "slow"]
fn two_batches_of_16_mib_disconnect_no_consumer_that_reads() {
    let _machine = lock_out_other_tests();
    let relay = Relay::start_default();
    // One thread serves all readers. On a busy machine, decrypting for 100 would make them slow consumers.
    let readers = if relay.uses_tls() { 10 } else { 100 };
    let mut flock = ConsumerPool::new();
    flock.add_streams(&relay, readers / 2, &[]);
    flock.add_websockets(&relay, readers / 2, "{}");
    let batches = ["a", "b"].map(|session| events_filling_batch(session, "notice", 16 << 20));
    let total = batches.iter().map(Vec::len).sum::<usize>() * readers;
    thread::scope(|scope| {
        for batch in &batches {
            scope.spawn(|| relay.publish(batch));
        }
        let mut next = vec![[0; 2]; readers];
        flock.read_until_goal(total, |member, piece| {
            assert_ne!(piece, ChunkOrFrame::End, "consumer {member} was disconnected");
            for event in piece.events() {
                let next = &mut next[member];
                let which =
                    (0..2).find(|&which| batches[which].get(next[which]).is_some_and(|e| e.as_bytes() == event));
                let unexpected = || {
                    panic!(
                        "consumer {member} at {next:?} got {:.200}\n{}",
                        String::from_utf8_lossy(event),
                        relay.stderr()
                    )
                };
                let which = which.unwrap_or_else(unexpected);
                next[which] += 1;
            }
            piece.events().count()
        });
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
    assert_eq!(relay.metric_sum("dropped", ""), 0);
}

/// Two cores must not deadlock by waiting for capacity in each other's queues.
#[test]
fn publishers_wait_when_consumers_are_behind_and_nothing_deadlocks() {
    const PUBLISHERS: u64 = 8;
    const BATCHES: u64 = 6;
    let _machine = lock_out_other_tests();
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 4).env("AEP_BUFFER", 10));
    let mut flock = ConsumerPool::new();
    flock.add_streams(&relay, 10, &[]);
    flock.add_websockets(&relay, 10, "{}");
    let filler = "x".repeat(20_000);
    let batches: Vec<Vec<Vec<String>>> = (0..PUBLISHERS)
        .map(|publisher| {
            let build = |seq| {
                event(&format!("p{publisher}-{}", seq % 7), seq)
                    .severity("notice")
                    .agent(&format!("p{publisher}"))
                    .data(&format!(r#"{{"t":"{filler}"}}"#))
                    .build()
            };
            (0..BATCHES).map(|batch| (batch * 40..batch * 40 + 40).map(build).collect()).collect()
        })
        .collect();
    // Parsing every delivery would make the one reading thread a slow consumer on a busy machine.
    let sent: HashMap<_, _> = (batches.iter().flatten().flatten())
        .map(|text| {
            let (session, seq) = session_and_seq(text);
            (id_prefix(text.as_bytes()), (text, session, seq))
        })
        .collect();
    thread::scope(|scope| {
        for batches in &batches {
            let relay = &relay;
            scope.spawn(move || batches.iter().for_each(|batch| relay.publish(batch)));
        }
        let mut next: Vec<HashMap<&str, u64>> = vec![HashMap::new(); flock.len()];
        flock.read_until_goal(flock.len() * sent.len(), |member, piece| {
            assert_ne!(piece, ChunkOrFrame::End, "consumer {member} was disconnected");
            let mut count = 0;
            for event in piece.events() {
                let (text, session, seq) = &sent[id_prefix(event)];
                assert!(event == text.as_bytes(), "{session}: event {seq} was changed");
                let last = next[member].insert(session, *seq);
                assert!(last.is_none_or(|last| last + 7 == *seq), "{session}: event {seq} came after {last:?}");
                count += 1;
            }
            count
        });
    });
    assert_eq!(relay.metric_sum("slow_consumers", ""), 0);
}

/// Returns enough of the start of a test event to include its unique id.
fn id_prefix(event: &[u8]) -> &[u8] {
    &event[..48]
}

fn session_and_seq(event: &str) -> (String, u64) {
    let value: Value = serde_json::from_str(event).expect("an event is JSON");
    (value["session"].as_str().unwrap().to_owned(), value["seq"].as_u64().unwrap())
}
