//! Activity traffic behind the balancer recipes, while the first relay restarts.

use std::fs::{self, File};
use std::process::Child;

use super::TOKEN;
use super::proxies::{Balancer, Client};
use crate::support::port::free_port;
use crate::support::{self, DEADLINE, Options, Relay, scratch_path, wait_until};

/// A running `aep-relay tail`, which reconnects by itself. Killed when dropped.
struct TailProcess {
    child: Child,
    output: std::path::PathBuf,
}

impl TailProcess {
    fn start(balancer: &Balancer, flags: &[&str]) -> Self {
        let output = scratch_path("tail");
        let url = format!("http://{}", balancer.address);
        let mut command = Options::default().token(TOKEN).build_command();
        command.args(["tail", "--url", &url]).args(flags).stdout(File::create(&output).unwrap());
        Self { child: command.spawn().unwrap(), output }
    }

    fn printed_event_count(&self, session: &str) -> usize {
        fs::read_to_string(&self.output)
            .unwrap()
            .lines()
            .filter(|line| line.contains(&format!("\"{session}\"")))
            .count()
    }
}

impl Drop for TailProcess {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait(), fs::remove_file(&self.output));
    }
}

fn expect_tails_and_publishers_share_a_relay(program: &str, has_backup: bool) {
    let port = free_port();
    let start = |port: u16| Relay::start(|options| _ = options.token(TOKEN).env("AEP_PORT", port));
    let mut first = start(port);
    let second = start(0);
    let balancer = Balancer::start(program, [first.address(), second.address()], &[]);
    let client = Client::new(balancer.address, DEADLINE);
    let publish = |session: &str, seq| client.post("/events", &support::event(session, seq).build()).is_some();
    let watchers = [&[][..], &["--ws"]].map(|flags| TailProcess::start(&balancer, flags));
    let expect_together_on = |relay: &Relay, session: &str| {
        wait_until("both watchers connect to the relay", || relay.healthz_counter("subscribers") == 2);
        assert!((1..=36).all(|seq| publish(session, seq)));
        wait_until("both watchers get every event", || {
            watchers.iter().all(|watcher| watcher.printed_event_count(session) == 36)
        });
    };
    expect_together_on(&first, "before");

    assert!(first.terminate().success());
    if has_backup {
        expect_together_on(&second, "meanwhile");
    } else {
        assert!(!publish("meanwhile", 1), "a publisher must learn that no watcher can get its event");
    }

    let first = start(port);
    expect_together_on(&first, "after");
    wait_until("the second relay has no watchers", || second.healthz_counter("subscribers") == 0);
}

#[test]
#[ignore = "needs other programs"]
fn behind_haproxy_tail_clients_follow_publishers_to_the_backup_and_back() {
    expect_tails_and_publishers_share_a_relay("haproxy", true);
}

#[test]
#[ignore = "needs other programs"]
fn behind_nginx_tail_clients_and_publishers_wait_for_the_first_relay() {
    expect_tails_and_publishers_share_a_relay("nginx", false);
}
