//! `resume --restart`.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

const RESUME: &str = "resume --consumers 4 --binding mix --publishers 3 --threads 2 --rate 200";

/// Runs with each kind of publisher and of resume, restarts the relay in each run, and checks that nothing is lost.
fn assert_restart_loses_nothing(configure: impl Fn(&mut Options, &Path), stop: impl Fn(&mut Relay)) {
    for more in ["", "--cursor", "--publish ws --cut-every 50", "--publish ws --cursor"] {
        let directory = scratch_directory("load-restart");
        let port = support::port::free_port();
        let start_relay = || Relay::start(|options| configure(options.env("AEP_PORT", port), &directory));
        let mut relay = start_relay();
        let words = format!("{RESUME} --events 600 --restart {more}");
        let child = spawn_with_piped_output(&mut command_from_words(&words, relay.address()));
        wait_until("the run publishes", || relay.metric_sum("events_in", "") >= 10);
        stop(&mut relay);
        let relay = start_relay();

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        assert_eq!(status, Some(0), "{more}: {stderr}{report:#}");
        let counts = ["delivered", "lost_with_notice", "lost_without_notice"].map(|name| &report["figures"][name]);
        assert_eq!(counts, [2400, 0, 0], "{more}");
        assert_eq!(report["history_kept"], true, "{more}: {report:#}");
        assert!(report_figure(&report, "all_consumers_back_after_s") > 0.0);
        drop(relay);
        std::fs::remove_dir_all(directory).unwrap();
    }
}

#[test]
fn a_graceful_restart_with_a_snapshot_loses_nothing() {
    assert_restart_loses_nothing(
        |options, directory| _ = options.env("AEP_SNAPSHOT", directory.join("snapshot").display()),
        |relay| _ = relay.terminate(),
    );
}

#[test]
fn a_crash_with_a_stored_history_loses_nothing() {
    assert_restart_loses_nothing(
        |options, directory| _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()),
        Relay::kill,
    );
}

/// Starts a proxy that discards all events for consumers until the relay first closes a consumer's connection.
fn start_proxy_that_withholds_events(relay: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let has_crashed = Arc::new(AtomicBool::new(false));
    thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let Ok(mut server) = TcpStream::connect(relay) else { continue };
            let [mut from, mut to] = [&client, &server].map(|stream| stream.try_clone().unwrap());
            thread::spawn(move || std::io::copy(&mut from, &mut to));

            let has_crashed = Arc::clone(&has_crashed);
            thread::spawn(move || {
                let mut buffer = [0; 8192];
                let mut withholds = false;
                while let Ok(count @ 1..) = server.read(&mut buffer) {
                    let has_event = String::from_utf8_lossy(&buffer[..count]).contains("tool.output");
                    withholds |= has_event && !has_crashed.load(Ordering::SeqCst);
                    if !withholds && client.write_all(&buffer[..count]).is_err() {
                        break;
                    }
                }
                has_crashed.fetch_or(withholds, Ordering::SeqCst);
                _ = client.shutdown(Shutdown::Both);
            });
        }
    });
    address
}

#[test]
fn events_that_a_crash_loses_are_counted_as_lost_with_a_notice() {
    for more in ["", "--cursor --publish ws"] {
        let port = support::port::free_port();
        let start_relay = || Relay::start(|options| _ = options.env("AEP_PORT", port));
        let mut relay = start_relay();
        let words = format!("{RESUME} --events 900 --restart {more}");
        let child = spawn_with_piped_output(&mut command_from_words(
            &words,
            start_proxy_that_withholds_events(relay.address()),
        ));
        // Each publisher has at most 16 unconfirmed events, and a few more on a slow machine.
        wait_until("events are confirmed", || relay.metric_sum("events_in", "") >= 200);
        relay.kill();
        let relay = start_relay();

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        assert_eq!(status, Some(0), "{more}: {stderr}{report:#}");
        let lost = 900 - relay.metric_sum("events_in", "");
        assert!(lost > 0);
        assert_eq!(report["figures"]["lost_with_notice"], 4 * lost, "{more}: {report:#}");
    }
}

#[test]
#[ignore = "slow"]
fn events_that_a_crash_loses_without_a_notice_fail_the_run() {
    let port = support::port::free_port();
    let start_relay = || Relay::start(|options| _ = options.env("AEP_PORT", port));
    let mut relay = start_relay();
    let proxy = start_proxy_that_withholds_events(relay.address());
    // Each session has one event, so the new relay never learns of those that the old one has confirmed.
    let words = "resume --consumers 2 --binding mix --sessions 20 --events 20 --restart";
    let child = spawn_with_piped_output(&mut command_from_words(words, proxy));
    wait_until("every event is published", || relay.metric_sum("events_in", "") >= 20);
    relay.kill();
    let relay = start_relay();

    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert_eq!(status, Some(1), "{stderr}{report:#}");
    // The last event may have been unconfirmed, and then it was repeated.
    assert!((38.0..=40.0).contains(&report_figure(&report, "lost_without_notice")), "{report:#}");
    drop(relay);
}

#[test]
fn a_run_is_incomplete_if_the_server_never_stops_or_never_returns() {
    let mut relay = Relay::start(|options| _ = options.env("AEP_PORT", support::port::free_port()));
    let report = run_expecting_status(&format!("{RESUME} --events 1 --restart"), &relay, 2);
    assert_eq!(report["incomplete"], "the server was not restarted during the run");

    let words = format!("{RESUME} --duration 10m --restart 300ms");
    let child = spawn_with_piped_output(&mut command_from_words(&words, relay.address()));
    wait_until("events are confirmed", || relay.metric_sum("events_in", "") >= 200);
    relay.kill();
    assert_run_ends_incomplete(child, "could reconnect within 300ms");
}
