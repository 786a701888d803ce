//! Tests that a subscription costs the same, however many others its WebSocket has.

use std::sync::Arc;

use super::publish_request;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::protocol::simulation::machine::{SimConn, SimEngine};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::fanout::subscriptions::LOOKUPS;
use crate::relay::shared::budgets::Budgets;
use crate::relay::{Relay, Shared};

const HELLO: &str = r#"{"type":"hello","versions":["0.1"],"role":"both","identity":{"agent":"a"}}"#;
const FEW: usize = 40;

/// A relay with one core.
pub(super) struct OneCoreWorld {
    pub(super) random: Random,
    pub(super) machine: SimEngine<Relay>,
    /// The WebSocket that sends and receives.
    pub(super) client: SimConn,
}

impl OneCoreWorld {
    pub(super) fn new(budgets: Budgets) -> Self {
        let limits = Limits { sessions_max: 10 * FEW, ..Limits::default() };
        let mut shared = Shared::new(limits.clone(), 1, false);
        shared.budgets = budgets;
        let shared = Arc::new(shared);
        let metrics = Metrics::new(1);

        // Checking the invariants would count as work.
        let mut machine =
            SimEngine::new(1, &limits, |_| {}, |core| Relay::new(core, Arc::clone(&shared), metrics.core(0)));
        let client = machine.connect(0, SimRequest::websocket_upgrade("/socket"));

        let mut world = Self { random: Random(1), machine, client };
        world.send(HELLO.into());
        world
    }

    pub(super) fn connect_another_client(&mut self) -> SimConn {
        self.client = self.machine.connect(0, SimRequest::websocket_upgrade("/socket"));
        self.send(HELLO.into());
        self.client
    }

    pub(super) fn send(&mut self, message: String) {
        self.machine.socket(self.client).unwrap().inbox.push_back(message.into_bytes());
        self.machine.run_until_idle(&mut self.random);
    }

    pub(super) fn publish(&mut self, session: usize, seq: usize) {
        let event = format!(
            r#"{{"aep":"0.1","id":"e{session}-{seq}","type":"progress.step","time":"2026-01-01T00:00:00Z","source":"x","agent":"a","session":"s{session}","seq":{seq}}}"#
        );
        let publisher = self.machine.connect(0, publish_request(event.into()));
        self.machine.run_until_idle(&mut self.random);
        self.machine.disconnect(publisher);
    }

    /// Returns how often `text` occurs in what the client has received since the last call.
    pub(super) fn take_count(&mut self, text: &str) -> usize {
        let received = std::mem::take(&mut self.machine.socket(self.client).unwrap().received);
        String::from_utf8_lossy(&received).matches(text).count()
    }
}

/// Returns the lookups for replaying `count` sessions, for a live event in each, and for unsubscribing. `members` gives
/// the filter and the start of each session's subscription.
fn lookups_by_stage(count: usize, members: fn(usize) -> String) -> [usize; 3] {
    let mut world = OneCoreWorld::new(Budgets::default());
    for session in 0..count {
        world.publish(session, 0);
        world.publish(session, 1);
    }

    (0..count).for_each(|n| world.send(format!(r#"{{"type":"subscribe","id":"{n}",{}}}"#, members(n))));
    assert_eq!(world.take_count(r#""id":"e0-1""#), 1);
    let replaying = LOOKUPS.take();

    (0..count).for_each(|session| world.publish(session, 2));
    assert_eq!(world.take_count(r#""id":"e0-2""#), 1);
    let live = LOOKUPS.take();

    (0..count).for_each(|n| world.send(format!(r#"{{"type":"unsubscribe","id":"{n}"}}"#)));
    assert_eq!(world.take_count("unsubscribed"), count);
    [replaying, live, LOOKUPS.take()]
}

fn assert_cost_per_subscription_at_most_doubles(members: fn(usize) -> String) {
    let few = lookups_by_stage(FEW, members);
    let many = lookups_by_stage(10 * FEW, members);
    assert!(few.iter().zip(many).all(|(few, many)| many <= 20 * few), "{few:?} lookups, then {many:?}");
}

#[test]
fn ten_times_the_subscriptions_from_all_cost_at_most_twice_as_much_each() {
    assert_cost_per_subscription_at_most_doubles(|n| format!(r#""filter":{{"session":"s{n}"}},"from":"all""#));
}

#[test]
fn ten_times_the_subscriptions_from_positions_cost_at_most_twice_as_much_each() {
    assert_cost_per_subscription_at_most_doubles(|n| {
        format!(r#""filter":{{"session":"s{n}"}},"from":[{{"session":"s{n}","epoch":0,"seq":0}}]"#)
    });
}

#[test]
fn ten_times_the_subscriptions_with_cursors_cost_at_most_twice_as_much_each() {
    assert_cost_per_subscription_at_most_doubles(|n| format!(r#""filter":{{"session":"s{n}"}},"cursor":"start""#));
}

#[test]
fn ten_times_the_subscriptions_with_one_filter_cost_at_most_twice_as_much_each() {
    assert_cost_per_subscription_at_most_doubles(|_| r#""filter":{"session":"s0"},"from":"all""#.into());
}

/// Returns the iterations until a WebSocket with several subscriptions has replayed ten events, while another has
/// `foreign` filters that match them.
fn iterations_of_a_replay(foreign: usize) -> usize {
    let mut world = OneCoreWorld::new(Budgets { fanout_work: 10 * FEW, ..Budgets::default() });
    (0..10).for_each(|seq| world.publish(0, seq));
    (0..foreign).for_each(|n| world.send(format!(r#"{{"type":"subscribe","filter":{{"session":["s0","u{n}"]}}}}"#)));

    let clients = [(); 2].map(|()| {
        let client = world.connect_another_client();
        (0..4).for_each(|n| world.send(format!(r#"{{"type":"subscribe","filter":{{"session":"other{n}"}}}}"#)));
        client
    });
    for client in clients {
        let replay = r#"{"type":"subscribe","filter":{"session":"s0"},"from":"all"}"#;
        world.machine.socket(client).unwrap().inbox.push_back(replay.into());
        assert!(world.machine.deliver_next_input(client));
    }

    let is_complete = |_: &usize| {
        world.machine.run_mail_only_iteration(&mut world.random);
        world.machine.cores[0].protocol.metrics.deliveries.value() == 20
    };
    (1..100).find(is_complete).unwrap()
}

#[test]
fn the_filters_of_other_connections_spend_none_of_a_replays_budget() {
    assert_eq!(iterations_of_a_replay(5 * FEW), iterations_of_a_replay(0));
}

#[test]
fn a_page_that_is_checked_against_many_subscriptions_spends_the_iterations_budget() {
    let mut world = OneCoreWorld::new(Budgets { fanout_work: FEW, ..Budgets::default() });
    world.publish(0, 0);

    let clients = [world.client, world.connect_another_client()];
    for client in clients {
        world.client = client;
        // These match the event but do not replay it, so a replay has to check all of them.
        (0..FEW).for_each(|_| world.send(r#"{"type":"subscribe","filter":{"session":"s0"}}"#.into()));
    }

    for client in clients {
        let replay = r#"{"type":"subscribe","filter":{"session":"s0"},"from":"all"}"#;
        world.machine.socket(client).unwrap().inbox.push_back(replay.into());
        assert!(world.machine.deliver_next_input(client));
    }

    let mut deliveries = Vec::new();
    for _ in 0..10 {
        world.machine.run_mail_only_iteration(&mut world.random);
        deliveries.push(world.machine.cores[0].protocol.metrics.deliveries.value());
    }
    assert!(deliveries.contains(&1) && deliveries.ends_with(&[2]), "deliveries after each iteration: {deliveries:?}");
}
