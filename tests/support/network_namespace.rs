//! Runs a test, such as one with a real coding agent, in a network namespace that has nothing but loopback.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use crate::support::{require, subprocess};

/// Runs `body` in a child process with a new network namespace. This must be the test's last statement.
pub fn run_isolated(body: fn()) {
    let wrapper = |flags: &'static str| {
        ["unshare", flags, "sh", "-c", r#"ip link set lo up && AEP_TEST_ISOLATED=1 exec "$@""#, "sh"]
    };
    let works = |flags: &&'static str| {
        let output = Command::new("env").args(wrapper(flags)).arg("true").output();
        output.is_ok_and(|output| output.status.success())
    };
    // Only root may create a network namespace without a user namespace.
    let flags = ["-n", "-rn"].into_iter().find(works);
    let flags = require::unwrap_or_panic_with_remedy(
        "network namespaces",
        "install util-linux and iproute2, and run as root",
        flags,
    );
    subprocess::run_in_child_process(&wrapper(flags), body);
}

pub fn assert_isolated() {
    assert!(std::env::var_os("AEP_TEST_ISOLATED").is_some(), "an agent must not run outside a network namespace");
    assert_eq!(fs::read_to_string("/proc/net/route").unwrap().lines().skip(1).count(), 0, "there is a route out");
}

/// Reads the JSON body of a request to a scripted model.
pub fn read_json_request_body(connection: &TcpStream) -> Value {
    let mut reader = BufReader::new(connection);
    let head = reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let length =
        head.filter_map(|line| line.to_lowercase().strip_prefix("content-length:")?.trim().parse().ok()).last();
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).unwrap();
    serde_json::from_slice(&body).unwrap_or_default()
}
