//! A test on a really full disk.

use super::*;

#[test]
#[ignore = "needs root"]
fn a_full_disk_commits_acks_and_then_accepts_events_again() {
    run_on_small_disk(fill_and_empty_the_disk);
}

fn fill_and_empty_the_disk() {
    let scratch = ScratchDirectory::new();
    let running = RunningStore::start(scratch.open().0);
    assert_eq!(running.commit(0, vec![Edit::SaveSession(session_row(7))], Vec::new()), committed_response(0));

    let mut tickets = 1..;
    for _ in 0..5 {
        let mut stored = Vec::new();
        for ticket in tickets.by_ref() {
            let edits =
                vec![Edit::SaveEvent(event_row(7, ticket, &[b'x'; 50_000])), Edit::Track(pending_row(7, ticket))];
            if running.commit(ticket, edits, Vec::new()) != committed_response(ticket) {
                break;
            }
            stored.push(ticket);
        }
        assert!(stored.len() > 50 && !running.handle.can_accept_events(), "{}", stored.len());

        for (ticket, sequence) in tickets.by_ref().zip(stored) {
            let acked = vec![
                settle_delivery_edit(7, sequence),
                Edit::DropEvents { session: 7, sequences: sequence..sequence + 1 },
            ];
            assert_eq!(running.commit(ticket, acked, Vec::new()), committed_response(ticket));
        }

        while !running.handle.can_accept_events() {
            std::thread::yield_now();
        }
    }

    running.stop();
}
