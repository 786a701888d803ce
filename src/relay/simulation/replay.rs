//! Tests a replay to a socket that accepts no data.

use super::{publish_request, simulated_relays};
use crate::limits::Limits;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::Relay;

/// Enough for several pages.
const EVENTS: usize = 200;

fn send_text(machine: &mut SimEngine<Relay>, at: SimConn, text: &str) {
    machine.socket(at).unwrap().inbox.push_back(text.into());
}

fn publish_events(machine: &mut SimEngine<Relay>, core: usize) {
    let event = |seq| {
        format!(
            r#"{{"aep":"0.1","id":"e{seq}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"s","seq":{seq}}}"#
        )
    };
    machine.connect(core, publish_request((0..EVENTS).map(event).collect::<Vec<_>>().join("\n").into_bytes()));
}

#[test]
fn other_requests_do_not_advance_a_blocked_replay() {
    for (seed, cores) in (0..30).zip([1, 2, 4].into_iter().cycle()) {
        let mut random = Random(seed);
        let mut machine = simulated_relays(cores, &Limits::default(), &mut random);
        publish_events(&mut machine, cores - 1);
        let at = machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        send_text(&mut machine, at, r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"b"}}"#);
        machine.run_until_idle(&mut random);

        machine.socket(at).unwrap().window = 0;
        send_text(&mut machine, at, r#"{"type":"subscribe","id":"first","from":"all"}"#);
        let mut run_iterations = |machine: &mut SimEngine<Relay>| {
            for core in (0..cores).cycle().take(20 * cores) {
                machine.run_iteration(core, &mut random);
            }
            machine.socket(at).unwrap().queued
        };
        let page = run_iterations(&mut machine);
        let rounds = 10;
        for _ in 0..rounds {
            send_text(&mut machine, at, r#"{"type":"subscribe","id":"other","filter":{"session":"none"}}"#);
            send_text(&mut machine, at, r#"{"type":"unsubscribe","id":"other"}"#);
            run_iterations(&mut machine);
        }
        let answers = r#"{"type":"subscribed","id":"other"}{"type":"unsubscribed","id":"other"}"#.len() + 2 * 2;
        assert_eq!(run_iterations(&mut machine), page + rounds * answers, "seed {seed}, {cores} cores");

        machine.run_until_idle(&mut random);
        let received = String::from_utf8_lossy(&machine.socket(at).unwrap().received).into_owned();
        let ids = received.split(r#""id":"e"#).skip(1).map(|rest| rest.split('"').next().unwrap().parse().unwrap());
        assert_eq!(ids.collect::<Vec<usize>>(), (0..EVENTS).collect::<Vec<_>>(), "seed {seed}, {cores} cores");
    }
}
