//! Clients that stop responding or hang up, and a command that overtakes a queue (protocol §6.2, §6.5).

use super::*;
use crate::engine::service::Ending;
use crate::limits::PROBE_TIME;

const BEYOND_IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

impl Scenario {
    fn let_time_pass(&mut self, time: Duration) {
        self.machine.cores.iter_mut().for_each(|core| core.out.advance_time(time.as_millis() as u64));
        self.run();
    }

    fn connect_claimant(&mut self, seq: u64) -> SimConn {
        let agent = self.connect_websocket();
        self.send(agent, &info("c", seq).with("type", "run.started").sized(0).to_json());
        agent
    }

    /// Sends a command to the session `c`, and returns what its sender receives.
    fn try_command(&mut self, number: u64) -> String {
        let sender = self.connect_websocket();
        self.send(sender, &info("c", number).into_command().to_json());
        let reply = self.read(sender);
        self.machine.disconnect(sender);
        reply
    }
}

#[test]
fn a_silent_agent_stays_connected_and_gets_commands_only_once_it_is_active_again() {
    let mut scenario = Scenario::new(2);
    let agent = scenario.connect_claimant(0);

    scenario.machine.freeze_peer(agent);
    scenario.let_time_pass(BEYOND_IDLE_TIMEOUT);
    assert_eq!(scenario.socket(agent).ending, None);
    assert_ne!(scenario.try_command(1), "", "the command should be refused");

    scenario.machine.thaw_peer(agent);
    scenario.run();
    assert_eq!(scenario.try_command(2), "");
    assert_eq!(scenario.read(agent), "c2");
}

#[test]
fn a_silent_subscriber_without_claims_is_disconnected() {
    let mut scenario = Scenario::new(1);
    let subscriber = scenario.open_live(WebSocket, &json!({}));

    scenario.machine.freeze_peer(subscriber);
    scenario.let_time_pass(BEYOND_IDLE_TIMEOUT);

    assert_eq!(scenario.socket(subscriber).ending, Some(Ending::Silent));
}

#[test]
fn a_second_claimant_gets_the_commands_once_the_first_has_missed_its_probe() {
    let mut scenario = Scenario::new(2);
    let first = scenario.connect_claimant(0);
    scenario.machine.freeze_peer(first);
    let second = scenario.connect_claimant(1);

    scenario.let_time_pass(PROBE_TIME);

    assert_eq!(scenario.try_command(2), "");
    assert_eq!([scenario.read(first), scenario.read(second)], ["", "c2"]);
}

#[test]
fn a_client_that_hangs_up_after_a_ping_gets_its_pong_before_the_close() {
    let mut scenario = Scenario::new(2);
    let client = scenario.connect_websocket();
    let events = [0, 1].map(|core| info(&scenario.session_on(core), 1).sized(0).to_json());

    // Whichever core serves the client, the pong must wait for the other one.
    let core = scenario.machine.current_conn_location(client).core;
    scenario.socket(client).has_moved = true;
    scenario.held_core = Some(1 - core);
    events.iter().for_each(|event| scenario.send(client, event));
    scenario.send(client, r#"{"type":"ping","t":1}"#);
    scenario.machine.hang_up(client);
    assert_eq!((scenario.read(client).as_str(), scenario.socket(client).ending), ("", None));

    scenario.held_core = None;
    assert_eq!((scenario.read(client).as_str(), scenario.socket(client).ending), ("pong", Some(Ending::Peer)));
}

#[test]
fn commands_overtake_the_events_in_their_agents_queue_and_keep_their_order() {
    let mut scenario = Scenario::new(1);
    let agent = scenario.connect_claimant(0);
    scenario.subscribe(agent, "x", &json!({"filter": {"session": "s"}}));
    scenario.read(agent);

    scenario.stall(agent);
    scenario.publish([info("s", 1)]);
    scenario.send(agent, r#"{"type":"ping","t":1}"#);
    scenario.publish([info("s", 2)]);
    assert_eq!([scenario.try_command(1), scenario.try_command(2)], ["", ""]);

    assert_eq!(scenario.read(agent), "s1 c1 c2 pong s2");
}
