//! A test on a really full disk.

use super::*;

#[test]
#[ignore = "needs root, to mount a small file system"]
fn a_full_disk_commits_acks_and_then_accepts_events_again() {
    on_a_small_disk(fill_and_empty_the_disk);
}

fn fill_and_empty_the_disk() {
    let scratch = Scratch::new();
    let running = RunningStore::start(scratch.open().0);
    assert_eq!(running.commit(0, vec![Edit::SaveSession(session(7))], Vec::new()), committed(0));
    let mut tickets = 1..;
    for _ in 0..5 {
        let mut stored = Vec::new();
        for ticket in tickets.by_ref() {
            let edits = vec![Edit::SaveEvent(event(7, ticket, &[b'x'; 50_000])), Edit::Track(pending(7, ticket))];
            if running.commit(ticket, edits, Vec::new()) != committed(ticket) {
                break;
            }
            stored.push(ticket);
        }
        assert!(stored.len() > 50 && !running.handle.admits(), "{}", stored.len());
        for (ticket, sequence) in tickets.by_ref().zip(stored) {
            let acked = vec![settle(7, sequence), Edit::DropEvents { session: 7, sequences: sequence..sequence + 1 }];
            assert_eq!(running.commit(ticket, acked, Vec::new()), committed(ticket));
        }
        while !running.handle.admits() {
            std::thread::yield_now();
        }
    }
    running.end();
}
