//! Idle agents give up their grown receive buffers to distant publishers.

use std::process::Command;

use crate::support::*;

const MIB: usize = 1 << 20;
const INITIAL_BYTES: usize = 128 << 10;

/// Returns the size of the relay's receive buffer for a client.
fn receive_buffer_bytes(relay: &Relay, client: &Ws) -> usize {
    let client_port = client.stream().local_addr().unwrap().port();
    let filter = format!("sport = :{} and dport = :{client_port}", relay.address().port());
    let output = Command::new(require::program_path("ss")).args(["-tmn", &filter]).output().unwrap();

    let text = String::from_utf8(output.stdout).unwrap();
    text.split(',').find_map(|field| field.strip_prefix("rb")).unwrap().parse().unwrap()
}

fn publish_2_mb(agent: &mut Ws) {
    agent.send_text(event("s", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(2_000_000))).build());
    agent.sync_with_ping();
}

#[test]
#[ignore = "needs a kernel feature"]
fn a_distant_publishers_buffer_grows_although_idle_agents_had_used_up_the_budget() {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 4).env("AEP_MAX_BODY", 2 * MIB).env("AEP_RECEIVE_BYTES", 2 * MIB);
        options.env("AEP_SESSION_AFFINITY", "off").override_timeout_ms("DISTANT_ROUND_TRIP", 0);
    });
    let connect_and_publish = || {
        let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
        publish_2_mb(&mut agent);
        agent
    };
    let mut idle: Vec<_> = (0..30).map(|_| connect_and_publish()).collect();

    wait_until("a new buffer grows, and idle agents hold at most half of the budget", || {
        let has_grown = receive_buffer_bytes(&relay, &connect_and_publish()) > 2 * INITIAL_BYTES;
        let idle_growth = idle.iter().map(|agent| receive_buffer_bytes(&relay, agent).saturating_sub(INITIAL_BYTES));
        has_grown && idle_growth.sum::<usize>() <= MIB
    });

    idle.iter_mut().for_each(publish_2_mb);
}
