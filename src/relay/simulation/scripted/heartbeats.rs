//! Heartbeats advance the cursors of quiet consumers.

use super::*;

fn quiet_subscription() -> Value {
    json!({"cursor": "now", "filter": {"agent": "other"}})
}

impl Scenario {
    /// Lets `eighths` eighths of the heartbeat interval pass on core 0.
    fn wait(&mut self, eighths: u32) {
        let step = self.relay().shared.limits.heartbeat_interval / 8;
        for _ in 0..eighths {
            self.machine.cores[0].out.advance_time(crate::base::time::whole_ms(step));
            self.run();
        }
    }
}

#[test]
fn a_heartbeat_is_sent_only_if_the_cursor_has_moved() {
    let mut scenario = Scenario::new(2);
    let member = scenario.open_live(Sse, &quiet_subscription());
    let pair = scenario.open_pair(&quiet_subscription(), &quiet_subscription());
    let plain = scenario.open_live(Sse, &json!({"filter": {"agent": "other"}}));
    let clients = [member, pair, plain];

    for core in [0, 1] {
        scenario.publish([info(&scenario.session_on(core), 1)]);
        scenario.wait(16);
        assert_eq!(clients.map(|client| scenario.read(client)), ["cursor", "cursor", ""]);

        scenario.wait(16);
        assert_eq!(clients.map(|client| scenario.read(client)), ["", "", ""]);
    }
}

#[test]
fn a_consumer_that_got_the_cursor_with_an_event_gets_no_heartbeat() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(Sse, &quiet_subscription());
    scenario.publish([info("s", 1)]);
    scenario.wait(8);

    scenario.publish([info("s", 2).with("agent", "other")]);
    scenario.wait(7);

    assert_eq!(scenario.read(client), "s2+cursor");
}

#[test]
fn heartbeats_to_many_consumers_are_spread_over_the_interval() {
    let mut scenario = Scenario::new(1);
    let clients = [(); 65].map(|()| scenario.machine.connect(0, stream_request(&quiet_subscription())));
    scenario.run();
    clients.into_iter().for_each(|client| scenario.socket(client).received.clear());
    scenario.publish([info("s", 1)]);

    let served = [9, 1, 1].map(|eighths| {
        scenario.wait(eighths);
        clients.into_iter().filter(|client| !scenario.socket(*client).received.is_empty()).count()
    });

    assert_eq!(served, [64, 64, 65]);
}

#[test]
fn a_new_consumer_does_not_postpone_the_heartbeat() {
    let mut scenario = Scenario::new(1);
    let client = scenario.open_live(Sse, &quiet_subscription());
    scenario.publish([info("s", 1)]);

    scenario.wait(6);
    scenario.open(Sse, &quiet_subscription());
    scenario.wait(4);

    assert_eq!(scenario.read(client), "cursor");
}

#[test]
fn heartbeats_wait_for_every_owner_and_ask_a_stalled_one_only_once() {
    let mut scenario = Scenario::new(2);
    let client = scenario.open_live(Sse, &quiet_subscription());
    scenario.publish([info(&scenario.session_on(0), 1)]);

    scenario.held_core = Some(1);
    scenario.wait(10);
    let traffic = scenario.machine.trace_hash();
    scenario.wait(16);
    assert_eq!(scenario.machine.trace_hash(), traffic);
    assert_eq!(scenario.read(client), "");

    scenario.held_core = None;
    scenario.wait(3);
    assert_eq!(scenario.read(client), "cursor");
}

#[test]
fn the_timer_runs_only_while_the_core_serves_cursor_subscriptions() {
    let mut scenario = Scenario::new(1);
    let has_timer = |scenario: &Scenario| scenario.relay().fanout.next_deadline().is_some();
    scenario.open(Sse, &json!({}));
    assert!(!has_timer(&scenario));

    let client = scenario.open(Sse, &quiet_subscription());
    assert!(has_timer(&scenario));

    scenario.machine.disconnect(client);
    scenario.wait(9);
    assert!(!has_timer(&scenario));

    scenario.open(Sse, &quiet_subscription());
    scenario.publish([info("s", 1)]);
    scenario.machine.begin_drain(0);
    scenario.run();
    assert!(!has_timer(&scenario), "a shutdown should stop the heartbeats");
}
