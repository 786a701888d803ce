//! Runs the `sessions` scenario against a relay, directly and through a proxy that injects faults.

use std::path::PathBuf;
use std::thread;

use serde_json::{Value, json};

use super::faulty_proxy::{self, Fault};
use super::support::Relay;
use super::{aep_load_command, run_and_parse_report, run_expecting_pass};

/// A relay with the session transport, and its data directory.
struct Server {
    relay: Relay,
    directory: PathBuf,
}

impl Server {
    fn start(name: &str) -> Self {
        let directory = crate::support::scratch_path(&format!("load-{name}"));
        let relay = Relay::start(|options| {
            options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", directory.display());
        });
        Self { relay, directory }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.relay.kill();
        let _left = std::fs::remove_dir_all(&self.directory);
    }
}

/// Runs the scenario, which must pass, and returns the named figures.
fn run_and_read_figures<const N: usize>(server: &Server, arguments: &str, names: [&str; N]) -> [Value; N] {
    let arguments: Vec<&str> = std::iter::once("sessions").chain(arguments.split(' ')).collect();
    let found = run_expecting_pass(&arguments, &server.relay);
    names.map(|name| found[name].clone())
}

#[test]
fn sessions_receive_subscribed_events_and_complete_tracked_deliveries() {
    let server = Server::start("sound");
    let names = ["published", "delivered", "lost"];
    let watching = "--subscribers 0 --streams 5 --publishers 2 --batch 7 --events 100 --unmatched 300";
    // The figures cover two runs: one without the unmatched subscriptions, and one with them.
    assert_eq!(run_and_read_figures(&server, watching, names), [200, 1000, 0].map(Value::from));

    let names = ["delivered", "acknowledged", "acks_lost", "redelivered", "dead_lettered", "left_pending"];
    let tracked = "--subscribers 3 --streams 2 --events 100 --batch 10 --tracked 0.5 --ack-delay 2ms";
    assert_eq!(run_and_read_figures(&server, tracked, names), [600, 150, 0, 0, 0, 0].map(Value::from));

    let nobody_there = "--subscribers 2 --streams 0 --events 30 --tracked 1";
    assert_eq!(run_and_read_figures(&server, nobody_there, names), [0, 0, 0, 0, 0, 0].map(Value::from));

    let lossy = "--subscribers 2 --events 60 --batch 10 --size 400 --tracked 1 --ack-loss 0.5";
    let [delivered, acknowledged, lost, redelivered, dead, left] =
        run_and_read_figures(&server, lossy, names).map(|figure| figure.as_u64().unwrap());
    assert_eq!((delivered, acknowledged + dead, left), (120, 120, 0));
    assert!(dead > 0 && redelivered + dead >= lost, "{redelivered} and {dead} of {lost}");
}

#[test]
fn every_fault_injected_into_a_session_stream_is_detected() {
    let cases = [
        (Fault::None, None),
        (Fault::Doubled, Some("damaged")),
        (Fault::Late, Some("damaged")),
        (Fault::LeftOut { lost: 1, said: 0 }, Some("lost")),
        (Fault::Bit("id: ", 0), Some("damaged")),
        (Fault::Bit("\"pad\":\"", 1), Some("damaged")),
        (Fault::Bit("\"delivery\":{\"mode\":\"", 0), Some("damaged")),
        (Fault::Bit("\"sequence\":", 0), Some("damaged")),
        (Fault::LastBit(3), Some("damaged")),
    ];
    thread::scope(|scope| {
        for (fault, what) in cases {
            // Most faults make the generator wait for twice its patience, so the runs overlap.
            scope.spawn(move || {
                let server = Server::start("faults");
                let address = faulty_proxy::start_faulty_proxy(server.relay.address(), fault);
                let patience = if what.is_some() { "4s" } else { "20s" };
                let arguments = ["sessions", "--events", "10", "--batch", "10", "--patience", patience];
                let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&arguments, address, "aep"));
                assert_eq!(status, Some(i32::from(what.is_some())), "{fault:?}: {stderr}{report:#}");
                assert!(report["faults"].to_string().contains(what.unwrap_or_default()), "{fault:?}: {report:#}");
            });
        }
    });
}

#[test]
fn a_relay_without_the_session_transport_is_reported() {
    let relay = Relay::start_default();
    let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&["sessions"], relay.address(), "aep"));
    assert_eq!((status, &report["verdict"]), (Some(2), &json!("INCOMPLETE")));
    assert!(stderr.contains("start the relay with --sessions"), "{stderr}");
}
