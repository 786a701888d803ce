//! Replays of large events that begin together, so that the threads which read pages must pause.

use std::thread;

use super::*;

#[test]
#[ignore = "slow"]
fn simultaneous_replays_of_large_events_are_complete_and_in_order() {
    // With a history, memory keeps only the last event.
    for (history, buffered) in [("off", 100), ("on", 1)] {
        let relay = &start_relay(|options| {
            options.env("AEP_HISTORY", history).env("AEP_BUFFER", buffered).env("AEP_CORES", 4);
        });
        let events = &[1, 2, 3, 4, 5, 6].map(|seq| Protocol::Activity.event(seq, seq % 2 * 250 * KIB));
        events.chunks(1).for_each(|event| relay.publish(event));

        thread::scope(|scope| {
            for _ in 0..60 {
                scope.spawn(move || {
                    let mut stream = Sse::open(relay, "/stream?live=0");
                    stream.expect_events(events);
                    assert_eq!(stream.next_comment(), "replay-complete");
                });
            }
        });
    }
}
