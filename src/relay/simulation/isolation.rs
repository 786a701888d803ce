//! Principals with disjoint grants receive nothing of each other, whatever they ask for and however cores interleave.

use std::sync::Arc;

use super::{percent_encode, publish_request, simulated_relays};
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::protocol::principal::{Principal, TenantGrant, TokenLapse};
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::protocol::simulation::{for_each_seed, runs_every_seed};
use crate::relay::Relay;
use crate::relay::event::Parser;
use crate::relay::filter::grants::{ActivityGrants, GrantList};
use crate::wire::json;

/// Every id, session, agent and payload contains the name of its principal.
const NAMES: [&str; 3] = ["AMBER", "BERYL", "CORAL"];
/// Each principal is confined by other attributes. `@` stands for its name.
const FILTERS: [&[&str]; 3] =
    [&[r#"{"session":["@0","@1"]}"#], &[r#"{"agent":"@"}"#], &[r#"{"team":"@"}"#, r#"{"session":"@0"}"#]];

fn principal(name: &str, filters: &[&str]) -> Arc<Principal> {
    let text = format!("[{}]", filters.join(",")).replace('@', name);
    let list = GrantList::parse_publish_or_command_grants(json::scan(text.as_bytes()).unwrap().root).unwrap();
    let activity =
        Arc::new(ActivityGrants { publish: list.clone(), read: list.clone(), command: list, ..Default::default() });
    Arc::new(Principal {
        name: name.into(),
        inspect: false,
        tenants: TenantGrant::NONE,
        activity,
        account: None,
        usage: Arc::default(),
        address_rate: None,
    })
}

/// Returns an event in a session of `name`, written by `author`.
fn event_json(author: &str, name: &str, seq: usize) -> String {
    let session = seq % 2;
    let kind = if seq % 7 == 6 { r#""control.cancel""#.to_owned() } else { format!(r#""progress.step","seq":{seq}"#) };
    let text = author.repeat(seq % 5 * 40);
    format!(
        r#"{{"aep":"0.1","id":"{author}-{seq}","type":{kind},"time":"2026-01-01T00:00:00Z","source":"x","agent":"{name}","team":"{name}","session":"{name}{session}","data":{{"text":"{text}"}}}}"#
    )
}

fn send_text(machine: &mut SimEngine<Relay>, at: SimConn, text: String) {
    machine.socket(at).unwrap().inbox.push_back(text.into());
}

/// Returns everything that each client received, with the name of its principal.
fn run_seed(seed: u64) -> Vec<(&'static str, String)> {
    let mut random = Random(seed);
    let cores = random.pick_one(&[1, 2, 4]);
    let limits = Limits { buffer_events_max: 3, sessions_max: 4 + random.index_below(3), ..Limits::default() };
    let mut machine = simulated_relays(cores, &limits, &mut random);

    let positions = NAMES.map(|name| format!(r#"{{"session":"{name}0","seq":0}},{{"session":"{name}1","seq":0}}"#));
    let positions = format!("[{}]", positions.join(","));
    let mut clients = Vec::new();
    let mut sockets = [None; 3];

    for step in 0..300 {
        let own = random.index_below(3);
        let core = random.index_below(cores);
        let name = NAMES[own];
        let by = principal(NAMES[own], FILTERS[own]);
        let target = if random.is_true_with_odds(1, 3) { random.pick_one(&NAMES) } else { name };
        let filter = random.pick_one(&["{}", r#"{"agent":"@"}"#, r#"{"session":"@0"}"#]).replace('@', target);

        let socket = *sockets[own].get_or_insert_with(|| {
            let at = machine.connect(core, SimRequest::websocket_upgrade("/socket").with_principal(&by));
            send_text(&mut machine, at, format!(r#"{{"type":"hello","versions":["0.1"],"identity":{{"agent":"{name}"}},"capabilities":{{"control":{{"accepts":["control.cancel"]}}}}}}"#));
            clients.push((name, at));
            at
        });

        let from = random.pick_one(&["[]", "\"all\"", &positions]);
        let stream = SimRequest::new(
            &format!("GET /stream?filter={}&from={}", percent_encode(&filter), percent_encode(from.trim_matches('"'))),
            "",
        );

        match random.number_below(24) {
            0..=2 => clients.push((
                name,
                machine.connect(core, publish_request(event_json(name, target, step).into()).with_principal(&by)),
            )),
            3..=6 => send_text(&mut machine, socket, event_json(name, target, step)),
            7 => clients.push((name, machine.connect(core, stream.with_principal(&by)))),
            8 => send_text(
                &mut machine,
                socket,
                format!(r#"{{"type":"subscribe","id":{step},"filter":{filter},"from":{from}}}"#),
            ),
            9 => send_text(&mut machine, socket, r#"{"type":"roster"}"#.to_owned()),
            10 => machine.socket(random.pick_one(&clients).1).unwrap().window = random.pick_one(&[0, 100, 1 << 20]),
            11 if random.is_true_with_odds(1, 3) => {
                let core = &mut machine.cores[socket.core];
                if core.protocol.clients.get(socket.conn).is_some() {
                    core.protocol.on_token_lapse(&mut core.out, socket.conn, TokenLapse::Expired);
                    sockets[own] = None;
                }
            }
            _ => machine.run_iteration(core, &mut random),
        }
    }

    disconnect_and_collect_received(machine, random, clients)
}

/// Disconnects the clients and returns what they received. Checks that the relay keeps nothing of them.
fn disconnect_and_collect_received(
    mut machine: SimEngine<Relay>,
    mut random: Random,
    clients: Vec<(&'static str, SimConn)>,
) -> Vec<(&'static str, String)> {
    machine.run_until_idle(&mut random);
    machine.check_invariants();
    let received = clients
        .into_iter()
        .map(|(name, at)| (name, String::from_utf8_lossy(&machine.disconnect(at)).into_owned()))
        .collect();
    machine.run_until_idle(&mut random);
    machine.cores.iter().for_each(|core| core.protocol.check_empty());
    assert_eq!(machine.cores[0].protocol.shared.counts.gap_checks.load(std::sync::atomic::Ordering::Relaxed), 0);
    received
}

#[test]
fn no_byte_of_one_principal_reaches_another() {
    let surfaces = [
        r#""team":"@""#,
        "replay-exhausted @",
        r#""entries":[{"session":"@"#,
        r#""session":"@0","epoch""#,
        r#""cause":"@"#,
    ];
    let mut unseen: Vec<String> = NAMES.iter().flat_map(|name| surfaces.map(|text| text.replace('@', name))).collect();
    for_each_seed(60, |seed| {
        for (name, received) in run_seed(seed) {
            assert!(
                NAMES.iter().all(|other| *other == name || !received.contains(other)),
                "seed {seed}, {name}: {received}"
            );
            unseen.retain(|text| !received.contains(text));
        }
    });
    assert!(!runs_every_seed() || unseen.is_empty(), "the runs never exercised {unseen:?}");
}

#[test]
fn equal_grants_share_a_delivery_class_and_unrelated_classes_are_not_candidates() {
    let mut random = Random(0);
    let mut machine = simulated_relays(1, &Limits::default(), &mut random);
    for index in 0..200 {
        machine.connect(
            0,
            SimRequest::new("GET /stream", "").with_principal(&principal(&format!("n{}-", index % 50), FILTERS[2])),
        );
    }
    machine.run_until_idle(&mut random);
    let relay = &machine.cores[0].protocol;
    let text = event_json("x", "n7-", 0);
    let mut found = Vec::new();
    let classes = relay.fanout.consumers().delivery_classes();
    classes.collect_candidate_classes(
        &Parser::lenient(relay.shared.fingerprinter.clone()).parse(text.as_bytes()).unwrap(),
        &mut found,
    );
    assert_eq!(found.iter().map(|id| classes.class(*id).unwrap().members().len()).collect::<Vec<_>>(), [4]);
}

#[test]
fn a_deferred_gap_notice_counts_against_the_memory_limit() {
    let other = "o".repeat(2000);
    let from = percent_encode(&format!(r#"[{{"session":"{other}0","seq":0}}]"#));
    let outcome = |subscription_bytes_max| {
        let mut random = Random(0);
        let mut machine = simulated_relays(
            1,
            &Limits { buffer_events_max: 1, subscription_bytes_max, ..Limits::default() },
            &mut random,
        );
        machine.connect(0, publish_request([2, 4].map(|seq| event_json("x", &other, seq)).join("\n").into()));
        machine.run_until_idle(&mut random);
        let at = machine.connect(
            0,
            SimRequest::new(&format!("GET /stream?from={from}"), "").with_principal(&principal("n", FILTERS[1])),
        );
        machine.run_until_idle(&mut random);
        let socket = machine.socket(at).unwrap();
        (socket.answers.iter().any(|answer| answer.status == 503), socket.is_closing())
    };
    let mut outcomes: Vec<_> = (1000..20_000).step_by(1000).chain([1 << 30]).map(outcome).collect();
    outcomes.dedup();
    assert_eq!(outcomes, [(true, false), (false, true), (false, false)], "refused, then disconnected, then served");
}
