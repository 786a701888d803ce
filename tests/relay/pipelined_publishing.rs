//! WebSocket publishers that send further events without waiting for their pongs (protocol §6.5).

use crate::support::*;

/// Returns the frames of `count` events, each followed by a ping.
fn events_with_pings(session: &str, count: u64) -> Vec<u8> {
    let messages = (0..count).flat_map(|seq| [event(session, seq).build(), format!(r#"{{"type":"ping","t":{seq}}}"#)]);
    messages.flat_map(|message| frame_bytes(true, opcode::TEXT, message.as_bytes())).collect()
}

fn expected_pongs(count: u64) -> Vec<String> {
    (0..count).map(|seq| format!(r#"{{"type":"pong","t":{seq}}}"#)).collect()
}

#[test]
fn pipelined_events_are_confirmed_in_batches_not_one_per_iteration() {
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 1));
    let mut consumer = Sse::subscribe(&relay, &[]);
    let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
    let before = relay.metric_sum("turns", "");
    agent.send(events_with_pings("s", 1000));
    agent.expect_messages(&expected_pongs(1000));
    let iterations = relay.metric_sum("turns", "") - before;
    assert!(iterations < 500, "1,000 events took {iterations} iterations");
    (0..1000).for_each(|seq| assert_eq!(consumer.next_message().json()["seq"], seq));
}

#[test]
fn pending_pongs_precede_the_end_of_a_connection() {
    for (cores, history) in [(1, "off"), (4, "off"), (2, "on")] {
        let directory = scratch_directory(&format!("window-{cores}"));
        let relay = Relay::start(|options| {
            options.env("AEP_CORES", cores).env("AEP_HISTORY", history).env("AEP_DATA_DIR", directory.display());
        });
        let close = frame_bytes(true, opcode::CLOSE, &1000_u16.to_be_bytes());
        let reserved_opcode = frame_bytes(true, 3, b"");
        for (last_frame, code) in [(close, 1000), (reserved_opcode, 1002)] {
            let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
            agent.send([events_with_pings(&code.to_string(), 20), last_frame].concat());
            agent.expect_messages(&expected_pongs(20));
            agent.expect_close(code);
        }
        let mut agent = Ws::connect_with_role(&relay, "emitter", "agent");
        agent.send(events_with_pings("half-closed", 20));
        agent.shutdown_write();
        agent.expect_messages(&expected_pongs(20));
        agent.expect_close_or_reset();
    }
}
