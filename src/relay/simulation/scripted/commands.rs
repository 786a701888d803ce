//! A command is routed to its agent once. Other consumers and later replays get it like any event (protocol §7).

use super::*;

impl Scenario {
    /// Connects an agent that claims the session `c`.
    fn connect_agent(&mut self) -> SimConn {
        let agent = self.connect_websocket();
        self.send(agent, &info("c", 0).with("type", "run.started").sized(0).to_json());
        agent
    }

    fn send_command(&mut self, command: TestEvent) {
        let sender = self.connect_websocket();
        self.send(sender, &command.into_command().to_json());
        assert_eq!(self.read(sender), "");
        self.machine.disconnect(sender);
    }
}

/// Returns a relay with an agent and an observer that have the same subscription. The agent has read its events. The
/// observer's queue holds `s1` to `s4`, and has only its reserve left.
fn observer_with_full_queue(options: &Value) -> (Scenario, SimConn, SimConn) {
    let mut scenario = Scenario::new(1);
    let agent = scenario.connect_agent();
    scenario.subscribe(agent, "x", options);
    let observer = scenario.open_live(WebSocket, options);

    scenario.stall(observer);
    scenario.publish((1..=4).map(|seq| info("s", seq)));
    scenario.read(agent);
    (scenario, agent, observer)
}

#[test]
fn no_event_overtakes_the_notice_for_a_dropped_command() {
    let (mut scenario, agent, observer) = observer_with_full_queue(&json!({}));

    scenario.send_command(info("c", 1));
    scenario.publish([notice("s", 5)]);

    assert_eq!(scenario.read(observer), "s1 s2 s3 s4 dropped:1 s5");
    assert_eq!(scenario.read(agent), "c1 s5");
}

#[test]
fn a_severe_command_uses_an_observers_reserve() {
    let (mut scenario, agent, observer) = observer_with_full_queue(&json!({}));

    scenario.send_command(notice("c", 1));

    assert_eq!(scenario.read(observer), "s1 s2 s3 s4 c1");
    assert_eq!(scenario.read(agent), "c1");
}

#[test]
fn an_observer_with_a_cursor_catches_up_on_a_command_that_did_not_fit() {
    let (mut scenario, agent, observer) = observer_with_full_queue(&json!({"cursor": "now"}));

    scenario.send_command(info("c", 1));
    scenario.publish([info("s", 5).sized(0)]);

    assert_eq!(scenario.read_transcript(observer).without_cursors(), "s1 s2 s3 s4 c1 s5");
    assert_eq!(scenario.read_transcript(agent).without_cursors(), "c1 s5");
}

#[test]
fn a_replay_skips_only_the_commands_that_were_routed_to_the_agent_after_it_began() {
    let mut scenario = Scenario::new(1);
    let agent = scenario.connect_agent();
    scenario.publish((1..=6).map(|seq| info("s", seq)));
    scenario.stall(agent);
    scenario.subscribe(agent, "x", &json!({"from": "all", "filter": {"session": "s"}}));

    scenario.send_command(info("c", 1));
    scenario.subscribe(agent, "y", &json!({"from": "all", "filter": {"session": "c"}}));
    scenario.send_command(info("c", 2));

    let received = scenario.read(agent);
    assert_eq!(["c1", "c2"].map(|id| received.matches(id).count()), [2, 1], "{received}");
}

#[test]
fn commands_use_memory_only_during_a_replay() {
    let mut scenario = Scenario::new(1);
    let agent = scenario.connect_agent();
    scenario.subscribe(agent, "x", &json!({"cursor": "now", "filter": {"type": "agent.*"}}));
    let before = scenario.subscription_bytes();

    scenario.send_command(info("c", 1));

    assert_eq!(scenario.subscription_bytes(), before);
}
