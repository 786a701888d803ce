//! Replays in a cluster whose stream has too many sessions or many copies.

use super::store_deployment::{Deployment, Store};
use crate::cursors::client::CursorStream;
use crate::support::{Message, Relay, Sse, event, numbered_events};
use crate::{large_events, replay_events_and_notices, resume_after_param};

fn start_with_small_index() -> Deployment {
    Deployment::start(Store::Nats, &[("AEP_CLUSTER_COLD_BYTES", 3 << 20), ("AEP_MAX_SESSIONS", 500)])
}

fn publish_sessions(relay: &Relay, count: usize) {
    let events = Vec::from_iter((0..count).map(|number| event(&format!("other {number}"), 0).build()));
    events.chunks(500).for_each(|batch| relay.publish(batch));
}

#[test]
#[ignore = "needs nats-server"]
fn a_replay_is_told_to_reconnect_if_the_index_drops_unread_sessions() {
    let Deployment { relay, .. } = &start_with_small_index();
    (0..400).for_each(|number| relay.publish(&large_events(&format!("early {number}"), 0..1, 50_000)));
    let mut slow = Sse::open_with_small_buffer(relay, &[("live", "0")]);
    slow.next_event();
    publish_sessions(relay, 2000);
    assert_ne!(slow.remaining_messages().pop(), Some(Message::Comment("replay-complete".to_owned())));
    assert_eq!(replay_events_and_notices(relay, "all").len(), 2400);
}

#[test]
#[ignore = "needs nats-server"]
fn a_redelivery_to_a_session_that_the_index_dropped_hides_no_event() {
    let Deployment { relay, .. } = &start_with_small_index();
    let sent = numbered_events("s", 0..101);
    relay.publish(&sent[..100]);
    publish_sessions(relay, 6000);
    relay.publish(&[&sent[1], &sent[100]]);
    assert_eq!(replay_events_and_notices(relay, &resume_after_param(&["s"], 1)), sent[2..]);
}

#[test]
#[ignore = "needs nats-server"]
fn thousands_of_events_published_twice_are_replayed_once_from_a_cursor() {
    let Deployment { relay, .. } = &Deployment::start(Store::Nats, &[]);
    let sent = large_events("copied", 0..9002, 500);
    (0..2).flat_map(|_| sent[..9000].chunks(500)).for_each(|batch| relay.publish(batch));
    publish_sessions(relay, 600);
    for count in 9000..9002 {
        assert_eq!(CursorStream::resume(relay, "{}", "start").read_replay().events.len(), 600 + count);
        relay.publish(&sent[count..=count]);
    }
}
