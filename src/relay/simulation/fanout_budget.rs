//! Tests that a fan-out above the work budget is spread over several event loop iterations.

use super::{publish_request, simulated_relays};
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::Relay;
use crate::relay::shared::budgets::Budgets;

const EVENTS: usize = 40;
/// Enough for one event to exceed an iteration's budget.
const SUBSCRIPTIONS: usize = 2 * Budgets::tiny_for_simulation().fanout_work;

const HELLO: &str = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"}}"#;

fn event_json(number: usize) -> String {
    let session = number % 3;
    let seq = number / 3;
    format!(
        r#"{{"aep":"0.1","id":"e{number}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"s{session}","seq":{seq}}}"#
    )
}

fn send_websocket_messages(machine: &mut SimEngine<Relay>, at: SimConn, texts: impl IntoIterator<Item = String>) {
    machine.socket(at).unwrap().inbox.extend(texts.into_iter().map(String::into_bytes));
}

/// Returns the text received since the last call.
fn take_received_text(machine: &mut SimEngine<Relay>, at: SimConn) -> String {
    String::from_utf8_lossy(&std::mem::take(&mut machine.socket(at).unwrap().received)).into_owned()
}

fn parse_event_numbers(text: &str) -> Vec<usize> {
    let ids = text.split(r#""id":"e"#).skip(1);
    ids.map(|rest| rest.split('"').next().unwrap().parse().unwrap()).collect()
}

/// Asserts that every event arrived once, and each session's in order.
fn assert_all_in_order(received: &[usize]) {
    let mut sorted = received.to_vec();
    sorted.sort_unstable();
    assert_eq!(sorted, (0..EVENTS).collect::<Vec<_>>());
    for session in 0..3 {
        assert!(received.iter().filter(|number| *number % 3 == session).is_sorted(), "{received:?}");
    }
}

#[test]
fn a_client_with_many_subscriptions_does_not_block_others() {
    for (seed, cores) in (0..30).zip([1, 2, 4].into_iter().cycle()) {
        let mut random = Random(seed);
        let mut machine = simulated_relays(cores, &Limits::default(), &mut random);
        let [many, one, bystander] = [(); 3].map(|()| machine.connect(0, SimRequest::websocket_upgrade("/socket")));
        for at in [many, one, bystander] {
            send_websocket_messages(&mut machine, at, [HELLO.into()]);
        }
        // Many identical filters, and as many distinct filters that also match everything.
        let same = (0..SUBSCRIPTIONS).map(|n| format!(r#"{{"type":"subscribe","id":"{n}","filter":{{}}}}"#));
        let other = (0..SUBSCRIPTIONS)
            .map(|n| format!(r#"{{"type":"subscribe","id":"o{n}","filter":{{"epoch":[0,{}]}}}}"#, n + 1));
        send_websocket_messages(&mut machine, many, same.chain(other));
        send_websocket_messages(&mut machine, one, [r#"{"type":"subscribe","id":"a"}"#.into()]);
        machine.run_until_idle(&mut random);
        let _hellos = (
            take_received_text(&mut machine, many),
            take_received_text(&mut machine, one),
            take_received_text(&mut machine, bystander),
        );

        let body = (0..EVENTS).map(event_json).collect::<Vec<_>>().join("\n").into_bytes();
        let publisher = machine.connect(cores - 1, publish_request(body));

        let mut to_many = Vec::new();
        let mut to_one = Vec::new();
        while to_one.len() < EVENTS {
            send_websocket_messages(&mut machine, bystander, [r#"{"type":"ping","t":1}"#.into()]);
            for core in 0..cores {
                machine.run_iteration(core, &mut random);
            }
            let new = parse_event_numbers(&take_received_text(&mut machine, one));
            // At most one event when the message arrives, and one in each of up to two calls of `on_iteration`.
            assert!(new.len() <= 3, "seed {seed}, {cores} cores: {} events in one iteration", new.len());
            to_one.extend(new);
            to_many.extend(parse_event_numbers(&take_received_text(&mut machine, many)));
        }
        machine.run_until_idle(&mut random);
        to_many.extend(parse_event_numbers(&take_received_text(&mut machine, many)));
        assert_all_in_order(&to_one);
        assert_all_in_order(&to_many);
        assert!(machine.socket(publisher).unwrap().answers.front().is_some_and(|response| response.status == 202));
        assert!(take_received_text(&mut machine, bystander).contains("pong"));
        machine.cores.iter().for_each(|core| assert!(core.protocol.is_quiescent()));
    }
}
