//! The commands that read concurrently, 50 ms away from an nginx that limits the rate of requests.

use std::fs::{self, File};
use std::process::Command;
use std::time::SystemTime;

use crate::proxies::{self, Proxy};
use crate::support::program::expect_success;
use crate::support::proxy::DistantLink;
use crate::support::tool::Program;
use crate::support::*;

const SESSIONS: usize = 30;

/// Starts an nginx that refuses surplus requests with `status`, and a long link to it.
fn start_distant_nginx(relay: &Relay, status: u16) -> (Proxy, DistantLink) {
    require::installed_programs(&["nginx", "openssl"]);
    let limited = format!(
        "limit_req_zone $server_port zone=all:1m rate=10r/s;
         limit_req zone=all burst=20 nodelay;
         limit_req_status {status};
         upstream aep_relay {{"
    );

    let nginx = proxies::start_nginx(relay, &[("upstream aep_relay {", &limited)]);
    let link = DistantLink::to(nginx.address, 50);
    (nginx, link)
}

fn client_command(link: &DistantLink) -> Command {
    let mut command = Command::new(Relay::binary_path());
    command.env_clear().env("AEP_URL", format!("http://{}", link.address));
    command
}

#[test]
#[ignore = "needs other programs"]
fn tail_prints_the_last_events_of_more_sessions_than_a_burst_allows() {
    let relay = Relay::start_default();
    let time = |index| format!("2026-01-01T12:00:{index:02}Z");
    let events = (0..SESSIONS).map(|index| event(&format!("s{index}"), 0).string_field("time", &time(index)).build());
    let events: Vec<String> = events.collect();
    relay.publish(&events);

    for status in [503, 429] {
        let (_nginx, link) = start_distant_nginx(&relay, status);
        let printed = expect_success(client_command(&link).args(["tail", "--no-follow", "--last=30"]));
        assert_eq!(printed.lines().collect::<Vec<_>>(), events);
    }
}

#[test]
#[ignore = "needs other programs"]
fn notify_reads_the_details_of_more_questions_than_a_burst_allows() {
    let relay = Relay::start_default();
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    for index in 0..SESSIONS {
        let question = event(&format!("s{index}"), 0).kind("attention.requested").string_field("time", &now);
        relay.publish(&[question.data(r#"{"kind":"permission","prompt":"Push?"}"#).build()]);
    }

    let (_nginx, link) = start_distant_nginx(&relay, 503);
    let log = scratch_path("notify.log");
    let mut command = client_command(&link);
    command.args(["notify", "--format=ntfy", "--after=30m", &format!("--to=http://{}/topic", free_address())]);
    command.arg("--state").arg(scratch_path("notify-state")).stderr(File::create(&log).unwrap());
    let _notify = Program::start(&mut command);

    let read_log = || fs::read_to_string(&log).unwrap();
    wait_until("notify has subscribed", || read_log().contains("watching the relay"));
    assert!(!read_log().contains("cannot read the details"), "{}", read_log());
}
