//! `tail` and `pub` with a clustered relay.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::events;
use crate::nats::{Nats, TOKEN, start_clustered_relay};
use crate::support::{Relay, wait_until};

pub fn client_command(relay: &Relay, arguments: &[&str]) -> Command {
    let mut command = Command::new(Relay::binary_path());
    command.env_clear().env("AEP_TOKEN", TOKEN).args(arguments).arg(format!("--url=http://{}", relay.address()));
    command.env("XDG_STATE_HOME", crate::support::scratch_path("state"));
    command
}

#[test]
#[ignore = "needs nats-server"]
fn a_plain_tail_prints_only_new_events_when_its_relay_restarts() {
    let nats = Nats::start();
    let mut first = nats.start_relay();
    let other = nats.start_relay();
    first.publish(&events("old", 0..300));
    let mut tail = client_command(&first, &["tail", "-n=4"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(tail.stdout.take().unwrap()).lines().map(Result::unwrap);
    wait_until("tail has subscribed", || first.healthz_counter("subscribers") == 1);
    let port = first.address().port().to_string();
    assert!(first.terminate().success());

    let missed = events("began meanwhile", 0..3);
    other.publish(&missed);
    let restarted = start_clustered_relay(&nats.url(), &[("AEP_PORT", &port)]);
    assert_eq!(lines.by_ref().take(3).collect::<Vec<_>>(), missed);
    let live = events("old", 300..301);
    restarted.publish(&live);
    assert_eq!(lines.collect::<Vec<_>>(), live);
    assert!(tail.wait().unwrap().success());
}

#[test]
#[ignore = "needs nats-server"]
fn pub_continues_the_numbering_of_a_session_that_only_nats_holds() {
    let nats = Nats::start();
    let small = start_clustered_relay(&nats.url(), &[("AEP_MAX_SESSIONS", "1")]);
    small.publish(&events("s", 0..5));
    small.publish(&events("newer", 0..1));
    assert_eq!(small.healthz_counter("sessions"), 1);
    let output = client_command(&small, &["pub", "--type=run.started", "--session=s"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["seq"], 5);
}
