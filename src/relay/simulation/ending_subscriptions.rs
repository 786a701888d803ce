//! Tests that ending many or large subscriptions is spread over iterations, and leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::many_subscriptions::OneCoreWorld;
use super::{percent_encode, publish_request};
use crate::engine::service::CoreId;
use crate::protocol::simulation::socket::SimRequest;
use crate::relay::mail::OwnerInput;
use crate::relay::shared::budgets::Budgets;
use crate::relay::stream_params::{SubscriptionLimits, parse_filter};

/// The large filters that fit in the memory limit of one connection.
const LARGE_FILTERS: usize = 69;
/// How many large filters, and how many small ones, an iteration may remove.
const LARGE_PER_ITERATION_MAX: usize = 4;
const SMALL_PER_ITERATION_MAX: usize = 256;

/// Returns a filter with the most values that one may have. It includes the session `s0`.
fn large_filter(number: usize) -> String {
    let others: String = (1..1024).map(|index| format!(r#","{number}-{index}""#)).collect();
    format!(r#"{{"session":["s0"{others}]}}"#)
}

impl OneCoreWorld {
    fn with_subscriptions(count: usize, filter: fn(usize) -> String, id: fn(usize) -> usize) -> Self {
        let mut world = Self::new(Budgets::default());
        for number in 0..count {
            world.send(format!(r#"{{"type":"subscribe","id":"{}","filter":{}}}"#, id(number), filter(number)));
        }
        assert_eq!(world.take_count("subscribed"), count);
        world
    }

    fn with_small_subscriptions(count: usize) -> Self {
        Self::with_subscriptions(count, |number| format!(r#"{{"session":"s{number}"}}"#), |number| number)
    }

    fn subscribers(&self) -> usize {
        self.machine.cores[0].protocol.shared.counts.subscribers.load(Ordering::Relaxed)
    }

    /// Runs iterations, each after `step`, until no subscription is left. Returns the most that one has removed.
    fn most_removed_per_iteration(&mut self, mut step: impl FnMut(&mut Self)) -> usize {
        let mut most = 0;
        for _ in 0..1000 {
            let before = self.subscribers();
            step(self);
            self.machine.run_mail_only_iteration(&mut self.random);
            most = most.max(before - self.subscribers());
        }

        assert_eq!(self.subscribers(), 0);
        most
    }

    fn close_client(&mut self) {
        self.machine.disconnect(self.client);
    }

    fn close_and_check_empty(mut self) {
        self.close_client();
        self.machine.run_until_idle(&mut self.random);
        self.machine.cores[0].protocol.check_empty();
    }
}

#[test]
fn closing_a_websocket_removes_its_subscriptions_over_many_iterations() {
    let mut large = OneCoreWorld::with_subscriptions(LARGE_FILTERS, large_filter, |number| number);
    assert!(large.most_removed_per_iteration(OneCoreWorld::close_client) <= LARGE_PER_ITERATION_MAX);
    large.close_and_check_empty();

    let mut small = OneCoreWorld::with_small_subscriptions(4000);
    assert!(small.most_removed_per_iteration(OneCoreWorld::close_client) <= SMALL_PER_ITERATION_MAX);
    small.close_and_check_empty();
}

#[test]
fn a_burst_of_unsubscribes_is_read_over_many_iterations_and_answered_in_order() {
    let mut world = OneCoreWorld::with_small_subscriptions(4000);
    let requests = (0..4000).map(|id| format!(r#"{{"type":"unsubscribe","id":"{id}"}}"#).into_bytes());
    world.machine.socket(world.client).unwrap().inbox.extend(requests);

    let read_all = |world: &mut OneCoreWorld| while world.machine.deliver_next_input(world.client) {};
    assert!(world.most_removed_per_iteration(read_all) <= SMALL_PER_ITERATION_MAX);

    world.machine.run_until_idle(&mut world.random);
    let received = String::from_utf8_lossy(&world.machine.socket(world.client).unwrap().received).into_owned();
    let ids = received.split(r#""id":""#).skip(1).map(|rest| rest.split('"').next().unwrap().parse::<usize>().unwrap());
    assert!(ids.eq(0..4000));
    world.close_and_check_empty();
}

#[test]
fn an_unsubscribe_of_many_subscriptions_is_confirmed_after_the_last_and_before_the_next_request() {
    let mut world = OneCoreWorld::with_subscriptions(12, large_filter, |_| 0);
    let requests = [r#"{"type":"unsubscribe","id":"0"}"#, r#"{"type":"ping"}"#];
    world.machine.socket(world.client).unwrap().inbox.extend(requests.map(Vec::from));

    let most = world.most_removed_per_iteration(|world| {
        if world.subscribers() > 0 {
            assert_eq!(world.machine.socket(world.client).unwrap().queued, 0);
        }
        world.machine.deliver_next_input(world.client);
    });
    assert!(most <= LARGE_PER_ITERATION_MAX);

    world.publish(0, 0);
    assert_eq!(world.take_count("type"), 2, "only `unsubscribed` and the pong are sent");
    world.close_and_check_empty();
}

#[test]
fn streams_that_close_together_are_removed_over_many_iterations() {
    let mut world = OneCoreWorld::new(Budgets::default());
    let requests = (0..12).map(|number| format!("GET /stream?filter={}", percent_encode(&large_filter(number))));
    let mut streams = Vec::from_iter(requests.map(|request| world.machine.connect(0, SimRequest::new(&request, ""))));
    world.machine.run_until_idle(&mut world.random);
    assert_eq!(world.subscribers(), 12);

    let most = world.most_removed_per_iteration(|world| {
        streams.drain(..).for_each(|stream| _ = world.machine.disconnect(stream));
        world.machine.cores[0].protocol.fanout.check_invariants();
    });
    assert!(most <= LARGE_PER_ITERATION_MAX);
    world.close_and_check_empty();
}

#[test]
fn a_connection_in_the_slot_of_a_closed_one_gets_only_the_events_that_it_asks_for() {
    let mut world = OneCoreWorld::with_subscriptions(40, large_filter, |number| number);
    let closed = world.client;
    world.close_client();

    // Its filter is that of the last subscription to be removed, so the two share a class meanwhile.
    let stream = SimRequest::new(&format!("GET /stream?filter={}", percent_encode(&large_filter(39))), "");
    let unrelated = SimRequest::new(&format!("GET /stream?filter={}", percent_encode(r#"{"session":"other"}"#)), "");
    let [unrelated, stream] = [unrelated, stream].map(|request| world.machine.connect(0, request));
    assert_eq!(unrelated.conn.slot, closed.conn.slot);
    (0..2).for_each(|_| _ = world.machine.run_mail_only_iteration(&mut world.random));

    let envelope = r#""aep":"0.1","type":"run.started","time":"2026-01-01T00:00:00Z","source":"x","agent":"a""#;
    world.machine.connect(0, publish_request(format!(r#"{{{envelope},"id":"e","session":"s0","seq":0}}"#).into()));
    (0..3).for_each(|_| _ = world.machine.run_mail_only_iteration(&mut world.random));
    assert_eq!(world.machine.cores[0].protocol.metrics.deliveries.value(), 1);
    assert!(world.subscribers() > 2, "the closed connection's subscriptions were still waiting");

    world.machine.run_until_idle(&mut world.random);
    world.publish(0, 1);
    for (client, events) in [(unrelated, 0), (stream, 2)] {
        world.client = client;
        assert_eq!(world.take_count(r#""session":"s0""#), events);
    }
}

#[test]
fn an_owner_withdraws_large_filters_over_many_iterations() {
    let mut world = OneCoreWorld::new(Budgets::default());
    let relay = &mut world.machine.cores[0].protocol;
    let bounds = SubscriptionLimits::from_limits(&relay.shared.limits);
    let interest = Arc::new(parse_filter(large_filter(0).as_bytes(), bounds).unwrap());
    (0..LARGE_FILTERS)
        .for_each(|_| relay.owner.push(CoreId(0), OwnerInput::Withdraw { interest: Arc::clone(&interest) }));

    let mut iterations = 1;
    while world.machine.run_mail_only_iteration(&mut world.random) {
        iterations += 1;
    }
    assert!(iterations >= LARGE_FILTERS / (2 * LARGE_PER_ITERATION_MAX), "{iterations}");
}
