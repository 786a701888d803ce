//! Throttled publishers leave a bounded amount of input in the kernel, and lose none of it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const AGENTS: usize = 200;

#[test]
#[ignore = "needs a kernel feature"]
fn throttling_200_busy_agents_stays_within_the_memory_budget() {
    let config = format!("memory = '96MiB'\n{}", named_token_config("one", "publish = true"));
    let server =
        AuthRelay::start_with(AuthFiles::new(), &config, |options| _ = options.token("main").env("AEP_LOG", "info"));
    let data = json!({"text": "x".repeat(16_000)}).to_string();
    let must_stop = AtomicBool::new(false);
    let sent = AtomicU64::new(0);
    let publish = |number: usize, mut agent: Ws| {
        let frame = frame_bytes(true, opcode::TEXT, event(&format!("s{number}"), 1).data(&data).build().as_bytes());
        for _ in (0..400).take_while(|_| !must_stop.load(Ordering::Relaxed)) {
            agent.send(&frame);
            sent.fetch_add(1, Ordering::Relaxed);
        }
        agent.sync_with_ping();
    };
    let agents: Vec<_> = (0..AGENTS).map(|_| server.open_websocket("secret-one", "a")).collect();
    let unread = thread::scope(|scope| {
        for (number, agent) in agents.into_iter().enumerate() {
            socket2::SockRef::from(agent.stream()).set_send_buffer_size(128 << 10).unwrap();
            scope.spawn(move || publish(number, agent));
        }
        wait_until("the agents are busy", || server.relay.metric_sum("events_in", "") > 64 * AGENTS as u64);
        server.reload(&format!("{config}[[auth.limit]]\nprincipal = 'token:one'\nbyte-rate = '1MiB'"));
        let samples = (0..20).map(|_| {
            thread::sleep(Duration::from_millis(100));
            socket_queues::queued_bytes(&server.relay).unread
        });
        let unread = samples.max().unwrap();
        must_stop.store(true, Ordering::Relaxed);
        server.reload(&config);
        unread
    });
    assert!(unread < 48 << 20, "the sockets hold {} MiB", unread >> 20);
    assert_eq!(server.relay.metric_sum("events_in", ""), sent.into_inner());
}
