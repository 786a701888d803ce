//! Stopping a run with signals.

use super::*;

/// Sends the signals in `names`, one directly after the other.
fn send_signals(child: &Child, names: &str) {
    let script = format!("for name in {names}; do kill -$name {}; done", child.id());
    assert!(Command::new("sh").arg("-c").arg(script).status().unwrap().success());
}

#[test]
fn an_interrupted_run_reports_partial_results() {
    // If the tests run under `nohup`, a child inherits the ignored SIGHUP. A handled signal gets its default back.
    signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::default()).unwrap();

    // `timeout` sends its signal twice, and systemd can add SIGHUP.
    for signals in ["INT", "TERM", "HUP", "ALRM", "USR1", "TERM TERM", "INT TERM", "TERM HUP"] {
        let relay = Relay::start_default();
        let child = start_long_run(&LONG, &relay);
        send_signals(&child, signals);
        assert_run_ends_incomplete(child, "interrupted");
    }
}

#[test]
fn a_run_under_nohup_continues_after_sighup() {
    let relay = Relay::start_default();
    let load = aep_load_command(&LONG, relay.address(), "aep");
    let child = spawn_with_piped_output(Command::new("nohup").arg(load.get_program()).args(load.get_args()));
    wait_until("the run publishes", || relay.metric_sum("events_in", "") > 0);

    send_signals(&child, "HUP");
    let published = relay.metric_sum("events_in", "");
    wait_until("the run continues", || relay.metric_sum("events_in", "") > published + 50);
    send_signals(&child, "TERM");
    assert_run_ends_incomplete(child, "interrupted");
}

#[test]
fn files_are_written_even_if_standard_output_fails() {
    let relay = Relay::start_default();
    let path = system_scratch_path("hangup.html");
    let mut command = command_from_words(&format!("ingest --events 1 --report {}", path.display()), relay.address());
    let (status, ..) = run_and_parse_report(command.stdout(std::fs::File::create("/dev/full").unwrap()));
    assert_eq!(status, Some(2));
    std::fs::remove_file(path).unwrap();
}

#[test]
fn an_interrupt_in_any_phase_keeps_the_results_so_far() {
    for (scenario, events, figure) in [
        ("fanout --consumers 2 --warmup 10m", 5, "published"),
        ("ingest --warmup 10m", 5, "published"),
        ("idle-match --duration 10m", 5, "events_per_s_without"),
        ("resume --consumers 2 --preload 10 --warmup 10m", 15, "replayed"),
        ("capacity --consumers 2 --warmup 0s --duration 50s", 5, "events_per_s"),
        // The first run has 201 events, so this is the second warm-up.
        ("slow --consumers 10 --warmup 4s --events 1", 202, "latency_without_stalled_p99_us"),
    ] {
        let relay = Relay::start_default();
        let child = spawn_with_piped_output(&mut command_from_words(&format!("{scenario} --rate 50"), relay.address()));
        wait_until("the phase has begun", || relay.metric_sum("events_in", "") >= events);
        send_signals(&child, "TERM");

        let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
        assert!(status == Some(2) && stderr.contains("incomplete: interrupted"), "{scenario}: {stderr}");
        assert!(report["figures"][figure].is_number(), "{scenario}: {report:#}");
    }
}

#[test]
fn an_interrupt_replaces_earlier_files_even_if_nothing_was_measured() {
    for warmup in ["10m", "0s"] {
        let relay = Relay::start_default();
        let paths = ["earlier.html", "earlier.hlog"].map(system_scratch_path);
        for path in &paths {
            std::fs::write(path, "earlier").unwrap();
        }

        let [page, log] = paths.each_ref().map(|path| path.to_str().unwrap());
        let more = ["--warmup", warmup, "--report", page, "--histograms", log];
        let child = start_long_run(&[&LONG[..], &more].concat(), &relay);
        send_signals(&child, "INT");
        assert_eq!(child.wait_with_output().unwrap().status.code(), Some(2));

        for path in paths {
            let content = std::fs::read_to_string(&path).unwrap();
            assert!(content.contains("INCOMPLETE") && content.contains("interrupted"), "{warmup}: {content}");
            std::fs::remove_file(path).unwrap();
        }
    }
}

#[test]
fn a_repeated_sigint_ends_a_run_that_waits_for_a_silent_server() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = command_from_words("ingest --patience 10m", server.local_addr().unwrap());
    let mut child = spawn_with_piped_output(&mut command);
    let _connection = server.accept().unwrap();

    wait_until("the run exits", || {
        send_signals(&child, "INT");
        child.try_wait().unwrap().is_some()
    });
    assert_eq!(child.wait().unwrap().code(), Some(2));
}
