//! A crowd of consumers or publishers does not delay other connections.
//!
//! epoll reports sockets in the order in which they became readable, which shows the order of the relay's writes.

use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

use crate::support::program::{pause_process, send_signal};
use crate::support::*;

const CROWD: &str = r#"{"session":"crowd"}"#;
const QUIET: &str = r#"{"session":"quiet"}"#;

fn start_with_one_core() -> Relay {
    ConsumerPool::raise_descriptor_limit();
    Relay::start(|options| _ = options.token("sesame").env("AEP_CORES", 1))
}

fn socket_descriptors(clients: &[Ws]) -> Vec<RawFd> {
    clients.iter().map(|client| client.stream().as_raw_fd()).collect()
}

/// Runs `act`, which makes the relay write to everyone. Returns how many `others` precede the last of `clients`.
#[track_caller]
fn count_other_sockets_written_first(clients: &[Ws], others: &[Ws], act: impl FnOnce()) -> usize {
    count_descriptors_written_first(&socket_descriptors(clients), &socket_descriptors(others), act)
}

#[track_caller]
fn count_descriptors_written_first(clients: &[RawFd], others: &[RawFd], act: impl FnOnce()) -> usize {
    let sockets = [clients, others].concat();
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
fn expect_small_group_written_before_crowd(neighbours: &[Ws], crowd: &[Ws], act: impl FnOnce()) {
    let writes = count_other_sockets_written_first(neighbours, crowd, act);
    assert!(writes < crowd.len() / 2, "a neighbour waited for {writes} writes to the crowd");
}

/// Publishes an event for the crowd and one for the quiet session in one request, in both orders.
fn assert_quiet_session_is_written_first(watchers: usize, crowd: usize, join_crowd: fn(&Relay, usize) -> Ws) {
    // This is too large to share an io_uring submission with the quiet event.
    let large = event("crowd", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(20_000))).build();
    let quiet = event("quiet", 1).build();
    for events in [[&large, &quiet], [&quiet, &large]] {
        let relay = start_with_one_core();
        let crowd: Vec<_> = (0..crowd).map(|index| join_crowd(&relay, index)).collect();
        let watchers: Vec<_> = (0..watchers).map(|_| Ws::connect_consumer(&relay, QUIET)).collect();
        expect_small_group_written_before_crowd(&watchers, &crowd, || relay.publish(&events));
    }
}

#[test]
fn the_only_consumer_of_a_session_is_written_before_a_large_fanout() {
    assert_quiet_session_is_written_first(1, 50, |relay, _| Ws::connect_consumer(relay, CROWD));
}

#[test]
#[ignore = "slow"]
fn a_fanout_to_twenty_consumers_is_written_before_one_to_hundreds() {
    assert_quiet_session_is_written_first(20, 300, |relay, _| Ws::connect_consumer(relay, CROWD));
}

#[test]
fn a_large_fanout_yields_to_a_small_one_even_if_its_consumers_have_different_filters() {
    assert_quiet_session_is_written_first(1, 50, |relay, index| {
        Ws::connect_consumer(relay, &format!(r#"{{"session":["crowd","{index}"]}}"#))
    });
}

#[test]
fn a_large_fanout_yields_to_a_small_one_even_if_its_consumers_subscribe_several_times() {
    assert_quiet_session_is_written_first(1, 50, |relay, _| {
        let mut consumer = Ws::connect_consumer(relay, CROWD);
        consumer.subscribe("other", r#""filter":{"session":"other"}"#);
        consumer
    });
}

#[test]
fn a_publishers_pong_is_written_before_the_large_fanout_of_its_event() {
    let relay = start_with_one_core();
    let crowd: Vec<_> = (0..50).map(|_| Ws::connect_consumer(&relay, CROWD)).collect();
    let agent = [Ws::connect_with_role(&relay, "emitter", "agent")];
    let messages = [event("crowd", 1).build(), r#"{"type":"ping","t":1}"#.to_owned()];
    let frames = messages.map(|message| frame_bytes(true, opcode::TEXT, message.as_bytes())).concat();
    expect_small_group_written_before_crowd(&agent, &crowd, || {
        std::io::Write::write_all(&mut agent[0].stream(), &frames).unwrap()
    });
}

#[test]
#[ignore = "slow"]
fn a_large_fanout_is_not_starved_by_many_small_ones() {
    let relay = start_with_one_core();
    let crowd: Vec<_> = (0..50).map(|_| Ws::connect_consumer(&relay, CROWD)).collect();
    let watch = |index: usize| Ws::connect_consumer(&relay, &format!(r#"{{"session":"{}"}}"#, index % 40));
    let watchers: Vec<_> = (0..400).map(watch).collect();
    let mut events: Vec<_> = (0..40).map(|session| event(&session.to_string(), 1).build()).collect();
    events.insert(0, event("crowd", 1).build());
    let writes = count_other_sockets_written_first(&crowd, &watchers, || relay.publish(&events));
    assert!(writes < 256, "the crowd waited for {writes} writes, which is more than one flush");
}

/// Lets the relay read the message of `send` together with 500 POSTs, and checks that `receivers` are written before
/// the responses have filled a flush.
fn assert_written_amid_responses(relay: &Relay, receivers: &[Ws], send: impl FnOnce()) {
    let mut publishers: Vec<_> = (0..500).map(|_| Http::connect(relay)).collect();
    publishers.iter_mut().for_each(Http::expect_still_serves_requests);
    let responses: Vec<_> = publishers.iter().map(|publisher| publisher.stream().as_raw_fd()).collect();
    let headers = [("Authorization", "Bearer sesame"), ("Content-Type", "application/json")];

    let writes = count_descriptors_written_first(&socket_descriptors(receivers), &responses, || {
        pause_process(relay.pid());
        send();
        for (seq, publisher) in (1..).zip(&mut publishers) {
            publisher.send(request_bytes("POST", "/events", &headers, event("busy", seq).build().as_bytes()));
        }
        send_signal(relay.pid(), "CONT");
    });

    assert!(writes < 256, "a client waited for {writes} responses");
    publishers.iter_mut().for_each(|publisher| assert_eq!(publisher.read_response().status, 202));
}

#[test]
#[ignore = "slow"]
fn events_are_not_starved_by_responses() {
    for watchers in [1, 50] {
        let relay = start_with_one_core();
        let watchers: Vec<_> = (0..watchers).map(|_| Ws::connect_consumer(&relay, QUIET)).collect();
        let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
        assert_written_amid_responses(&relay, &watchers, || agent.send_text(event("quiet", 1).build()));
    }
}

#[test]
#[ignore = "slow"]
fn a_command_is_not_starved_by_responses() {
    let relay = start_with_one_core();
    let mut operator = Ws::connect_consumer(&relay, CROWD);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    agent.send_text(event("quiet", 1).build());
    agent.sync_with_ping();
    assert_written_amid_responses(&relay, &[agent], || {
        operator.send_text(command_event("control.cancel", "quiet").build())
    });
}
