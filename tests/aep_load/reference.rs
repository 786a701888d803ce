//! Runs the load generator against the real reference relay, which `tests/reference/install` downloads.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use super::{aep_load_command, run_and_parse_report};
use crate::support::require;

struct ReferenceRelay {
    process: Child,
    address: SocketAddr,
}

impl ReferenceRelay {
    /// Starts the reference relay on a free loopback port.
    fn start() -> Self {
        let directory = require::reference_relay_directory();
        // The reference does not report which port it bound, so it cannot be given port 0.
        let address = crate::support::free_address();
        let mut node = Command::new("node");
        node.arg(directory.join("server.cjs")).env_remove("AEP_TOKEN").stdout(Stdio::piped());
        node.env("AEP_HOST", "127.0.0.1").env("AEP_PORT", address.port().to_string());
        let mut reference = Self { process: node.spawn().unwrap(), address };
        let mut line = String::new();
        BufReader::new(reference.process.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(line.contains("listening"), "the reference relay did not start: {line}");
        reference
    }
}

impl Drop for ReferenceRelay {
    fn drop(&mut self) {
        let _already_exited = self.process.kill();
        let _status = self.process.wait();
    }
}

#[test]
#[ignore = "needs other programs"]
fn reference_relay_passes_fanout_and_resume_over_sse_and_websocket() {
    let reference = ReferenceRelay::start();
    for (scenario, delivered) in [
        ("fanout --events 100 --batch 50 --window 50", 400),
        ("resume --preload 30 --cut-every 20 --events 50 --window 5", 320),
        ("fanout --events 20 --window 1 --filter one --dashboards 2", 60),
        ("fanout --events 20 --window 1 --filter one --publish ws", 20),
    ] {
        let arguments: Vec<&str> = scenario.split(' ').chain(["--consumers", "4", "--binding", "mix"]).collect();
        let (status, report, stderr) =
            run_and_parse_report(&mut aep_load_command(&arguments, reference.address, "reference"));
        assert_eq!(status, Some(0), "{scenario}: {stderr}{report:#}");
        assert_eq!(report["figures"]["delivered"], delivered, "{scenario}");
        assert_eq!(report["figures"]["replay_exhausted"], 0, "the marker session's gap must not be counted");
        if scenario.starts_with("fanout") {
            assert!(report["provision"]["cpus"]["explanation"].to_string().contains("no metrics"), "{report:#}");
        }
    }
    // The buffer size comes from the discovery document, which the reference sends in chunks.
    let (_, _, stderr) =
        run_and_parse_report(&mut aep_load_command(&["resume", "--preload", "10001"], reference.address, "reference"));
    assert!(stderr.contains("at most 10000 events"), "{stderr}");
}
