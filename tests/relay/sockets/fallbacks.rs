//! Behaviour that Linux and other systems implement differently. `.ci/platforms fallbacks` repeats these tests with the
//! other systems' code.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use crate::support::*;

fn uses_non_linux_fallbacks() -> bool {
    std::env::var_os("TEST_AEP_FALLBACKS").is_some()
}

#[test]
fn cores_share_one_listener_only_with_the_fallbacks() {
    let relay = Relay::start(|options| {
        options.env("AEP_CORES", 3);
    });
    // The table can repeat or omit rows while other tests open sockets.
    let listening = format!("0100007F:{:04X} 00000000:0000 0A", relay.address().port());
    let count = || fs::read_to_string("/proc/net/tcp").unwrap().matches(&listening).count();
    wait_until("the expected number of listeners", || count() == if uses_non_linux_fallbacks() { 1 } else { 3 });

    let mut streams: Vec<_> = (0..30).map(|_| Sse::subscribe(&relay, &[])).collect();
    let events = numbered_events("s", 1..=3);
    relay.publish(&events);
    streams.iter_mut().for_each(|stream| stream.expect_events(&events));

    let second = Options::default().env("AEP_PORT", relay.address().port()).build_command().output().unwrap();
    assert!(!second.status.success() && String::from_utf8_lossy(&second.stderr).contains("in use"), "{second:?}");
}

#[test]
fn metrics_from_proc_are_omitted_only_with_the_fallbacks() {
    let metrics = Relay::start_default().fetch_metrics_text();
    assert!(metrics.contains("process_max_fds"));
    for name in ["process_cpu_seconds", "process_resident_memory_bytes", "process_open_fds"] {
        assert_eq!(metrics.contains(name), !uses_non_linux_fallbacks(), "{name}");
    }
}

#[test]
fn a_lock_held_by_pub_does_not_keep_a_relay_from_binding_a_unix_socket_in_tmp() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let mut command =
        Options::default().env("AEP_URL", format!("http://{}", silent.local_addr().unwrap())).build_command();
    command.env("XDG_STATE_HOME", scratch_path("state"));
    let mut publisher = command.args(["pub", "--type=run.started", "--session=waits-for-a-relay"]).spawn().unwrap();
    let mut connections = Vec::new();
    wait_until("the publisher to take its lock and connect", || silent.accept().map(|c| connections.push(c)).is_ok());

    let socket = Path::new("/tmp").join(scratch_path("relay").file_name().unwrap());
    let mut relay =
        Options::default().env("AEP_LISTEN", format!("unix:{}", socket.display())).build_command().spawn().unwrap();
    wait_until("the relay's socket", || socket.exists());
    let has_waited = publisher.try_wait().unwrap().is_none();
    for process in [&mut publisher, &mut relay] {
        process.kill().unwrap();
        process.wait().unwrap();
    }
    fs::remove_file(socket).unwrap();
    assert!(has_waited, "the relay started only after the publisher had given up");
}

#[test]
fn the_default_limits_fit_the_installed_memory_with_or_without_proc() {
    let number_after = |text: &str, name: &str| text.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    let installed_mib = number_after(&fs::read_to_string("/proc/meminfo").unwrap(), "MemTotal:").unwrap() >> 10;
    let relay = Relay::start(|options| _ = options.env("AEP_LOG", "info"));
    wait_until("the start is logged", || relay.stderr().contains("features="));
    assert!(number_after(&relay.stderr(), "memory_mib=").unwrap() < installed_mib, "{}", relay.stderr());
}
