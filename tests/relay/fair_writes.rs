//! A crowd of consumers does not delay other connections.
//!
//! epoll reports sockets in the order in which they became readable, which shows the order of the relay's writes.

use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use crate::support::*;

const CROWD: &str = r#"{"session":"crowd"}"#;
const QUIET: &str = r#"{"session":"quiet"}"#;

fn start_with_one_core() -> Relay {
    ConsumerPool::raise_descriptor_limit();
    Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", 1))
}

fn descriptors(clients: &[Ws]) -> Vec<RawFd> {
    clients.iter().map(|client| client.stream().as_raw_fd()).collect()
}

/// Runs `act`, which makes the relay write to everyone. Returns how many `others` precede the last of `clients`.
#[track_caller]
fn count_written_before(clients: &[Ws], others: &[Ws], act: impl FnOnce()) -> usize {
    let sockets = [descriptors(clients), descriptors(others)].concat();
    let mut poll = Poll::new().unwrap();
    for (index, socket) in sockets.iter().enumerate() {
        poll.registry().register(&mut SourceFd(socket), Token(index), Interest::READABLE).unwrap();
    }
    act();
    let mut events = Events::with_capacity(sockets.len());
    let mut order = Vec::new();
    wait_until("every client receives something", || {
        poll.poll(&mut events, Some(Duration::ZERO)).unwrap();
        for Token(index) in events.iter().map(|event| event.token()) {
            poll.registry().deregister(&mut SourceFd(&sockets[index])).unwrap();
            order.push(index);
        }
        order.len() == sockets.len()
    });
    let last = order.iter().rposition(|index| *index < clients.len()).unwrap();
    last + 1 - clients.len()
}

#[track_caller]
fn expect_neighbours_first(neighbours: &[Ws], crowd: &[Ws], act: impl FnOnce()) {
    let writes = count_written_before(neighbours, crowd, act);
    assert!(writes < crowd.len() / 2, "a neighbour waited for {writes} writes to the crowd");
}

/// Publishes an event for the crowd and one for the quiet session in one request, in both orders.
fn check_quiet_session(watchers: usize, crowd: usize, join_crowd: fn(&Relay, usize) -> Ws) {
    // This is too large to share an io_uring submission with the quiet event.
    let large = event("crowd", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(20_000))).build();
    let quiet = event("quiet", 1).build();
    for events in [[&large, &quiet], [&quiet, &large]] {
        let relay = start_with_one_core();
        let crowd: Vec<_> = (0..crowd).map(|index| join_crowd(&relay, index)).collect();
        let watchers: Vec<_> = (0..watchers).map(|_| Ws::connect_consumer(&relay, QUIET)).collect();
        expect_neighbours_first(&watchers, &crowd, || relay.publish(&events));
    }
}

#[test]
fn one_watcher_is_written_before_a_crowd() {
    check_quiet_session(1, 50, |relay, _| Ws::connect_consumer(relay, CROWD));
}

#[test]
#[ignore = "slow"]
fn twenty_watchers_are_written_before_hundreds() {
    check_quiet_session(20, 300, |relay, _| Ws::connect_consumer(relay, CROWD));
}

#[test]
fn consumers_with_different_filters_form_one_crowd() {
    check_quiet_session(1, 50, |relay, index| {
        Ws::connect_consumer(relay, &format!(r#"{{"session":["crowd","{index}"]}}"#))
    });
}

#[test]
fn consumers_with_several_subscriptions_form_one_crowd() {
    check_quiet_session(1, 50, |relay, _| {
        let mut consumer = Ws::connect_consumer(relay, CROWD);
        consumer.subscribe("other", r#""filter":{"session":"other"}"#);
        consumer
    });
}

#[test]
fn a_pong_is_written_before_the_crowd_that_gets_its_event() {
    let relay = start_with_one_core();
    let crowd: Vec<_> = (0..50).map(|_| Ws::connect_consumer(&relay, CROWD)).collect();
    let agent = [Ws::connect_as(&relay, "emitter", "agent")];
    let messages = [event("crowd", 1).build(), r#"{"type":"ping","t":1}"#.to_owned()];
    let frames = messages.map(|message| frame_bytes(true, opcode::TEXT, message.as_bytes())).concat();
    expect_neighbours_first(&agent, &crowd, || std::io::Write::write_all(&mut agent[0].stream(), &frames).unwrap());
}

#[test]
#[ignore = "slow"]
fn a_crowd_does_not_wait_for_all_small_sessions() {
    let relay = start_with_one_core();
    let crowd: Vec<_> = (0..50).map(|_| Ws::connect_consumer(&relay, CROWD)).collect();
    let watch = |index: usize| Ws::connect_consumer(&relay, &format!(r#"{{"session":"{}"}}"#, index % 40));
    let watchers: Vec<_> = (0..400).map(watch).collect();
    let mut events: Vec<_> = (0..40).map(|session| event(&session.to_string(), 1).build()).collect();
    events.insert(0, event("crowd", 1).build());
    let writes = count_written_before(&crowd, &watchers, || relay.publish(&events));
    assert!(writes < 256, "the crowd waited for {writes} writes, which is more than one flush");
}
