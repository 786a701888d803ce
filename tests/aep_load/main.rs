//! Checks the load generator's figures, exit statuses and errors against correct, faulty and unreachable servers.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod answers;
mod capacity;
mod capacity_recheck;
mod compression_and_cursors;
mod crowd;
mod dashboards;
mod devices;
mod failed_start;
mod faulty_proxy;
mod histograms;
mod impossible_loads;
mod input_limits;
mod metrics_url;
mod piped_files;
mod preload;
mod provision;
mod publisher_threads;
mod reference;
mod restart;
mod restart_history;
mod schedule;
mod server_memory;
mod server_processes;
mod sessions;
mod settings;
mod shaping_proxy;
mod signals;
mod source_addresses;
mod stalled_consumers;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
mod target_urls;
mod thresholds;
mod trace_replay;
mod whole_load;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;

use faulty_proxy::Fault;
use support::*;

fn aep_load_command(arguments: &[&str], address: SocketAddr, kind: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(arguments).args(["--target", &format!("http://{address}"), "--kind", kind, "--json"]);
    if !arguments.contains(&"--patience") {
        // A long timeout keeps a busy machine from failing the run.
        command.args(["--patience", "20s"]);
    }
    if arguments.contains(&"--events") && !arguments.contains(&"--duration") {
        // The default duration would end a slow run before it has sent all its events.
        command.args(["--duration", "2m"]);
    }
    for name in ["AEP_TOKEN", "AEP_TOKEN_FILE", "AEP_URL", "AEP_CONFIG"] {
        command.env_remove(name);
    }
    command
}

/// Returns the path of a program that only the feature `load` builds.
fn baseline_program_path(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_aep-load")).with_file_name(name);
    cfg!(feature = "load").then_some(path).expect("this test needs --features load")
}

/// Returns the command for arguments that are separated by spaces.
fn command_from_words(words: &str, address: SocketAddr) -> Command {
    aep_load_command(&words.split_whitespace().collect::<Vec<_>>(), address, "aep")
}

fn spawn_with_piped_output(command: &mut Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[track_caller]
fn report_figure(report: &Value, name: &str) -> f64 {
    report["figures"][name].as_f64().unwrap_or_else(|| panic!("no {name} in {report:#}"))
}

/// Returns the lines in which a running search shows its steps. They follow the line that shows the target.
fn step_lines(child: &mut Child) -> impl Iterator<Item = String> {
    BufReader::new(child.stderr.as_mut().unwrap()).lines().skip(1).map(Result::unwrap)
}

fn run_and_parse_report(command: &mut Command) -> (Option<i32>, Value, String) {
    parse_status_report_and_stderr(command.output().unwrap())
}

fn parse_status_report_and_stderr(output: Output) -> (Option<i32>, Value, String) {
    let Output { status, stdout, stderr } = output;
    let report: Value = serde_json::from_slice(&stdout).unwrap_or_default();
    (status.code(), report, String::from_utf8(stderr).unwrap())
}

fn run_expecting_pass(arguments: &[&str], relay: &Relay) -> Value {
    let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(arguments, relay.address(), "aep"));
    assert_eq!(status, Some(0), "{arguments:?}: {stderr}{report:#}");
    assert_eq!(report["sound"], true);
    report["figures"].clone()
}

/// Runs the arguments in `words`, checks the exit status and returns the report.
#[track_caller]
fn run_expecting_status(words: &str, relay: &Relay, expected: i32) -> Value {
    let (status, report, stderr) = run_and_parse_report(&mut command_from_words(words, relay.address()));
    assert_eq!(status, Some(expected), "{words}: {stderr}{report:#}");
    report
}

#[test]
fn every_scenario_passes_against_the_relay() {
    let relay = Relay::start_default();
    let pid = relay.pid().to_string();
    let fanout =
        ["fanout", "--consumers", "10", "--binding", "mix", "--publishers", "3", "--events", "300", "--batch", "7"];
    let figures = run_expecting_pass(&[&fanout[..], &["--pid", &pid]].concat(), &relay);
    assert_eq!(
        (&figures["published"], &figures["delivered"], &figures["lost"]),
        (&300.into(), &3000.into(), &0.into())
    );
    assert!(figures["server_cpu_us_per_delivery"].as_f64().unwrap() > 0.0, "{figures:#}");
    assert!(figures["latency_p99_us"].as_f64().unwrap() > 0.0, "{figures:#}");

    let figures =
        run_expecting_pass(&["fanout", "--consumers", "6", "--filter", "2", "--events", "60", "--window", "1"], &relay);
    assert_eq!((&figures["published"], &figures["delivered"]), (&60.into(), &60.into()));

    let figures = run_expecting_pass(
        &["fanout", "--consumers", "2", "--publish", "ws", "--events", "50", "--rate", "2000"],
        &relay,
    );
    assert_eq!(figures["delivered"], 100);

    let figures = run_expecting_pass(&["ingest", "--events", "500", "--batch", "100"], &relay);
    assert_eq!(figures["published"], 500);

    let figures = run_expecting_pass(&["connect", "--consumers", "20", "--binding", "mix", "--hold", "1ms"], &relay);
    assert_eq!(figures["opened"], 20);

    let cutting = ["resume", "--consumers", "4", "--binding", "mix", "--preload", "50", "--cut-every", "20"];
    let figures = run_expecting_pass(&[&cutting[..], &["--events", "200", "--window", "20"]].concat(), &relay);
    assert_eq!((&figures["replayed"], &figures["delivered"]), (&200.into(), &1000.into()));
    assert_eq!(figures["latencies"], 4 * 200, "those of the replay are none");
    assert!(figures["cuts_and_resumes"].as_u64().unwrap() >= 4 * 5, "{figures:#}");

    let figures = run_expecting_pass(
        &["idle-match", "--subscriptions", "50", "--per-connection", "20", "--events", "100"],
        &relay,
    );
    assert_eq!((&figures["delivered"], &figures["damaged"]), (&0.into(), &0.into()));
    assert!(figures["lost"].is_null(), "what was not to come cannot be lost: {figures:#}");
}

#[test]
#[ignore = "needs other programs"]
fn https_and_wss_deliver_everything_once_the_ca_is_trusted() {
    let relay = Relay::start(|options| {
        options.tls(Certificate::shared_for_all_tests());
    });
    for (scheme, publishing) in [("https", "http"), ("wss", "ws")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
        command.args("fanout --consumers 4 --binding mix --events 600 --batch 300 --patience 20s --json".split(' '));
        command.args(["--publish", publishing, "--target", &format!("{scheme}://{}", relay.address())]);
        let (_, _, stderr) = run_and_parse_report(command.env_remove("AEP_TOKEN").env_remove("AEP_TLS_CA"));
        assert!(
            stderr.contains("cannot verify the TLS certificate of https://") && stderr.contains("--tls-ca"),
            "{stderr}"
        );
        let (status, report, stderr) = run_and_parse_report(command.env("AEP_TLS_CA", Certificate::ca_path()));
        assert_eq!((status, &report["figures"]["delivered"]), (Some(0), &2400.into()), "{stderr}");

        let directory = scratch_directory("load-ca");
        std::fs::copy(Certificate::ca_path(), directory.join("ca.pem")).unwrap();
        let config = format!("port = {}\ntls-cert = 'relay.pem'\ntls-ca = '~/ca.pem'", relay.address().port());
        std::fs::write(directory.join("relay.toml"), config).unwrap();
        command.env_remove("AEP_TLS_CA").env("HOME", &directory).env("AEP_CONFIG", directory.join("relay.toml"));
        let (status, _, stderr) = run_and_parse_report(&mut command);
        assert_eq!(status, Some(0), "{stderr}");
        std::fs::remove_dir_all(directory).unwrap();
    }
}

/// Runs a scenario that must pass, and returns its text and HTML reports.
fn run_for_text_and_html_reports(arguments: &[&str], relay: &Relay) -> [String; 2] {
    let path = support::system_scratch_path("load.html");
    let target = format!("http://{}", relay.address());
    let pid = relay.pid().to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(arguments).args(["--target", &target, "--pid", &pid, "--report", path.to_str().unwrap()]);
    let Output { status, stdout, stderr } = command.env_remove("AEP_TOKEN").output().unwrap();
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    let page = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    [String::from_utf8(stdout).unwrap(), page]
}

/// Parses a ratio such as "1.02 × (0.97–1.08)" into `[minimum, value, maximum]`.
fn parse_ratio(text: &str, label: &str) -> [f64; 3] {
    let line = text.lines().find(|line| line.trim_start().starts_with(label)).unwrap();
    let numbers = line.rsplit_once("without").unwrap().1.replace(['×', '(', '–', ')'], " ");
    let numbers: Vec<f64> = numbers.split_whitespace().map(|number| number.parse().unwrap()).collect();
    [numbers[1], numbers[0], numbers[2]]
}

#[test]
fn two_run_scenarios_report_both_runs_and_the_range_of_their_ratio() {
    let relay = Relay::start_default();
    // The run must last for several measurement intervals.
    let pace = ["--rate", "100", "--events", "150", "--duration", "2m", "--patience", "20s"];
    let idle = ["idle-match", "--subscriptions", "50", "--per-connection", "20"];
    let [text, page] = run_for_text_and_html_reports(&[&idle[..], &pace].concat(), &relay);
    let [least, value, greatest] = parse_ratio(&text, "cpu, with / without");
    assert!(least <= value && value <= greatest, "{text}");
    assert!(text.ends_with("no deliveries to check\n") && !text.contains("lost"), "{text}");
    assert_eq!(page.matches("<figcaption>Response time by percentile<").count(), 1);
    for run in ["without subscriptions", "with subscriptions"] {
        assert_eq!(page.matches(&format!("</svg> {run}")).count(), 2, "{run}: {page}");
    }

    let [text, page] = run_for_text_and_html_reports(&[&["slow", "--consumers", "10"][..], &pace].concat(), &relay);
    let [least, value, greatest] = parse_ratio(&text, "p99, with / without");
    assert!(least <= value && value <= greatest, "{text}");
    for run in ["none stalled", "some stalled"] {
        assert_eq!(page.matches(&format!("</svg> {run}")).count(), 2, "{run}: {page}");
    }
}

#[test]
fn the_html_report_shows_the_verdict_and_the_supported_percentiles() {
    let relay = Relay::start_default();
    let path = support::system_scratch_path("load.html");
    run_expecting_pass(&["fanout", "--consumers", "2", "--events", "20", "--report", path.to_str().unwrap()], &relay);
    let page = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert!(page.contains("<strong>PASSED</strong> <span>nothing lost"), "{page}");
    // Forty deliveries are too few to report the 99th percentile.
    assert!(page.contains("Latency by percentile") && page.contains("p50 ") && !page.contains("p99 "), "{page}");
}

#[test]
fn an_unwritable_html_report_path_fails_before_the_run() {
    let gone = free_address();
    let (status, _, stderr) =
        run_and_parse_report(&mut aep_load_command(&["fanout", "--report", "/nonexist/x.html"], gone, "aep"));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("/nonexist/x.html"), "{stderr}");
}

#[test]
fn figures_are_printed_even_if_writing_the_html_report_fails() {
    let relay = Relay::start_default();
    // Opening `/dev/full` succeeds, but every write to it fails.
    let arguments = ["fanout", "--consumers", "2", "--events", "20", "--report", "/dev/full"];
    let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&arguments, relay.address(), "aep"));
    assert_eq!((status, &report["figures"]["delivered"]), (Some(2), &40.into()), "{stderr}");
    assert!(stderr.contains("/dev/full"), "{stderr}");
}

/// Starts a long run, and waits until it has published 20 events.
fn start_long_run(arguments: &[&str], relay: &Relay) -> Child {
    let mut command = aep_load_command(arguments, relay.address(), "aep");
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("events were published", || relay.metric_sum("events_in", "") >= 20);
    child
}

/// The arguments of a ten-minute run. With `--window 1`, at most one event is undelivered at any time.
const LONG: [&str; 9] = ["fanout", "--consumers", "2", "--rate", "200", "--window", "1", "--duration", "10m"];

fn assert_run_ends_incomplete(child: Child, why: &str) {
    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert_eq!(status, Some(2), "{stderr}{report:#}");
    assert!(stderr.contains("incomplete"), "{stderr}");
    let said = report["incomplete"].as_str().unwrap();
    assert!(said.contains(why), "{said}");
    let figures = &report["figures"];
    assert!(figures["delivered"].as_u64().unwrap() > 0 && figures["latency_p99_us"].is_number(), "{figures:#}");
    assert!(report["sound"].is_null() && figures["lost"].is_null(), "{report:#}");
    assert!(report["provision"].is_null(), "{report:#}");
    let has_died = why != "interrupted";
    assert!(!(has_died && report["notes"].to_string().contains("more --publishers")), "{report:#}");
}

#[test]
fn a_run_whose_server_exits_reports_partial_results() {
    let mut relay = Relay::start_default();
    let child = start_long_run(&LONG, &relay);
    relay.kill();
    assert_run_ends_incomplete(child, "a connection used for publishing");
}

/// Starts a server that accepts one event, and then stops listening and closes its connections.
fn start_server_that_stops_after_one_event() -> SocketAddr {
    let address = free_address();
    let listener = TcpListener::bind(address).unwrap();
    let open = Arc::new(Mutex::new(Vec::<TcpStream>::new()));
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            open.lock().unwrap().push(stream.try_clone().unwrap());
            let open = Arc::clone(&open);
            let listener = listener.try_clone().unwrap();
            // The first two connections are the health check and a consumer. That consumer never sees the end, like
            // one that has stopped reading.
            let die = move || {
                socket2::SockRef::from(&listener).shutdown(Shutdown::Both).unwrap();
                open.lock().unwrap().iter().skip(2).for_each(|one| _ = one.shutdown(Shutdown::Both));
            };
            thread::spawn(move || serve_and_discard_events(stream, die));
        }
    });
    address
}

#[test]
fn a_run_is_incomplete_if_its_server_dies_between_a_response_and_the_deliveries() {
    // The server dies while the window holds the next event back, or after the last event.
    for (pace, why) in [("--window 1", "a connection used for publishing"), ("--events 1 --patience 5s", "listening")] {
        let arguments: Vec<_> = "fanout --consumers 2 --warmup 0s".split(' ').chain(pace.split(' ')).collect();
        let (status, report, stderr) =
            run_and_parse_report(&mut aep_load_command(&arguments, start_server_that_stops_after_one_event(), "bare"));
        assert_eq!((status, &report["sound"]), (Some(2), &Value::Null), "{stderr}{report:#}");
        assert!(report["incomplete"].to_string().contains(why), "{stderr}{report:#}");
    }
}

#[test]
fn a_server_exit_during_the_idle_phase_makes_the_run_incomplete_not_failed() {
    let mut relay = Relay::start(|options| _ = options.env("AEP_CORES", 1));
    let mut command = aep_load_command(&["connect", "--consumers", "5", "--hold", "10m"], relay.address(), "aep");
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("all are subscribed", || relay.healthz_counter("subscribers") == 5);
    // The count rises before the confirmations are written. The only core writes them before it serves a later request.
    relay.fetch_healthz();
    relay.kill();
    let (status, report, stderr) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert_eq!((status, &report["sound"]), (Some(2), &Value::Null), "{stderr}{report:#}");
    assert!(report["incomplete"].as_str().unwrap().contains("ended every connection"), "{report:#}");
}

#[test]
fn a_preload_larger_than_the_replay_buffer_is_rejected() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 10);
    });
    let resume = ["resume", "--consumers", "3", "--cut-every", "0", "--publishers", "2", "--sessions", "3"];
    let figures = run_expecting_pass(&[&resume[..], &["--preload", "30"]].concat(), &relay);
    assert_eq!(figures["replayed"], 90);
    let (status, _, stderr) = run_and_parse_report(&mut aep_load_command(
        &[&resume[..], &["--preload", "31"]].concat(),
        relay.address(),
        "aep",
    ));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("at most 30 events"), "{stderr}");
}

#[test]
fn a_run_that_would_measure_nothing_is_refused() {
    let relay = Relay::start_default();
    for (arguments, why) in [
        (&["resume", "--cut-every", "0"][..], "--preload"),
        (&["ingest", "--size", "20"][..], "--size: must be at least"),
    ] {
        let (status, _, stderr) = run_and_parse_report(&mut aep_load_command(arguments, relay.address(), "aep"));
        assert_eq!(status, Some(2), "{arguments:?}");
        assert!(stderr.contains(why), "{stderr}");
    }
}

#[test]
fn slow_scenario_notes_when_the_load_fills_no_queue() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 65536);
    });
    let arguments = ["slow", "--consumers", "10", "--stalled", "0.2", "--events"];
    let noted = |more: &[&str]| {
        let (status, report, stderr) =
            run_and_parse_report(&mut aep_load_command(&[&arguments[..], more].concat(), relay.address(), "aep"));
        assert_eq!(status, Some(0), "{stderr}{report:#}");
        assert_eq!(report["figures"]["stalled"], 2);
        assert_eq!(report["figures"]["delivered"], report["figures"]["expected"]);
        let is_noted = report["notes"].to_string().contains("too light to fill a stalled consumer's queue");
        assert_eq!(report["explanation"].to_string().contains("WARNING: slow-consumer handling was not"), is_noted);
        is_noted
    };
    assert!(noted(&["100"]));
    assert!(!noted(&["400", "--size", "60000", "--window", "1"]));
}

#[test]
fn an_unreachable_or_rejecting_server_is_reported() {
    let gone = free_address();
    let (status, _, stderr) = run_and_parse_report(&mut aep_load_command(&["fanout"], gone, "aep"));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("nothing is listening on"), "{stderr}");

    let relay = Relay::start(|options| {
        options.token("secret").env("AEP_MAX_CONNECTIONS", 5);
    });
    let (status, _, stderr) = run_and_parse_report(&mut aep_load_command(&["fanout"], relay.address(), "aep"));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("401") && stderr.contains("set AEP_TOKEN"), "{stderr}");

    let (status, _, stderr) =
        run_and_parse_report(aep_load_command(&["fanout"], relay.address(), "aep").env("AEP_TOKEN", "wrong"));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("the token is wrong"), "{stderr}");

    let too_many = ["fanout", "--consumers", "30", "--events", "1"];
    let (status, _, stderr) =
        run_and_parse_report(aep_load_command(&too_many, relay.address(), "aep").env("AEP_TOKEN", "secret"));
    assert_eq!(status, Some(2));
    assert!(stderr.contains("503"), "{stderr}");
}

#[test]
#[cfg_attr(not(feature = "load"), ignore = "needs --features load")]
fn the_baseline_server_delivers_broadcasts_and_single_sessions_over_every_transport() {
    /// Stops the server even if an assertion fails.
    struct BareServerProcess(Child);
    impl Drop for BareServerProcess {
        fn drop(&mut self) {
            let _may_have_exited = self.0.kill().and_then(|()| self.0.wait());
        }
    }
    let mut bare =
        BareServerProcess(Command::new(baseline_program_path("aep-bare")).stdout(Stdio::piped()).spawn().unwrap());
    let startup = BufReader::new(bare.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let address = startup.rsplit('/').next().unwrap().parse().unwrap();
    for (filter, publish, delivered) in [("one", "http", 60), ("2", "ws", 120), ("all", "http", 360)] {
        let fleet = "fanout --consumers 6 --sessions 6 --binding mix --publishers 2 --events 60 --batch 10";
        let arguments: Vec<_> = fleet.split(' ').chain(["--filter", filter, "--publish", publish]).collect();
        let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&arguments, address, "bare"));
        assert_eq!((status, &report["figures"]["delivered"]), (Some(0), &delivered.into()), "{stderr}{report:#}");
    }
}

#[test]
fn a_server_that_loses_events_fails_the_run() {
    let server = start_discarding_server();
    let arguments = ["fanout", "--consumers", "2", "--events", "5", "--patience", "1s"];
    let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(&arguments, server, "bare"));
    assert_eq!(status, Some(1), "{stderr}{report:#}");
    assert_eq!((&report["sound"], &report["figures"]["lost"]), (&false.into(), &10.into()));
    assert!(report["provision"].is_null(), "{report:#}");
}

/// Sends ten events to one consumer through a faulty proxy. Returns the exit status, the report and stderr.
fn run_through_faulty_proxy(fault: Fault, binding: &str, relay: &Relay) -> (Option<i32>, Value, String) {
    let arguments = ["fanout", "--consumers", "1", "--binding", binding, "--events", "10", "--batch", "10"];
    // The generator waits for missing events until this timeout, which also applies to the relay's responses.
    let patience = if fault_causes_no_unannounced_loss(fault) { "20s" } else { "1s" };
    let arguments = [&arguments[..], &["--patience", patience]].concat();
    run_and_parse_report(&mut aep_load_command(
        &arguments,
        faulty_proxy::start_faulty_proxy(relay.address(), fault),
        "aep",
    ))
}

/// Returns whether every event either arrives intact or is reported as dropped.
fn fault_causes_no_unannounced_loss(fault: Fault) -> bool {
    match fault {
        Fault::None | Fault::Doubled | Fault::Late => true,
        Fault::LeftOut { lost, said } => lost as u64 <= said,
        _ => false,
    }
}

#[test]
fn a_proxy_that_changes_nothing_or_announces_its_drops_passes() {
    let relay = Relay::start_default();
    for binding in ["sse", "ws"] {
        for (fault, delivered) in
            [(Fault::None, 10), (Fault::LeftOut { lost: 1, said: 1 }, 9), (Fault::LeftOut { lost: 4, said: 4 }, 6)]
        {
            let (status, report, stderr) = run_through_faulty_proxy(fault, binding, &relay);
            assert_eq!((status, &report["sound"]), (Some(0), &true.into()), "{fault:?}, {binding}: {stderr}{report:#}");
            assert_eq!(report["figures"]["delivered"], delivered, "{fault:?}, {binding}");
        }
    }
}

#[test]
fn every_fault_injected_by_a_proxy_is_detected_and_named() {
    let both = [
        (Fault::Bit("\"id\":\"", 0), "damaged"),
        (Fault::Bit("\"id\":\"", 11), "damaged"),
        (Fault::Bit("{\"", 0), "damaged"),
        (Fault::Bit("\"time\":\"", 20), "damaged"),
        (Fault::Bit("\"session\":\"", 5), "damaged"),
        (Fault::Bit("\"seq", 2), "damaged"),
        (Fault::Bit("\"mark", 0), "damaged"),
        (Fault::Bit("\"mark\":\"", 0), "damaged"),
        (Fault::Bit("\"mark\":\"", 8), "damaged"),
        (Fault::Bit("\"mark\":\"", 40), "damaged"),
        (Fault::Bit("\"pad\":\"", 7), "damaged"),
        (Fault::Bit("\"sum\":\"", 3), "damaged"),
        (Fault::LastBit(0), "damaged"),
        (Fault::LastBit(1), "damaged"),
        (Fault::LastBit(2), "damaged"),
        (Fault::LastBit(3), "damaged"),
        (Fault::LastBit(4), "damaged"),
        (Fault::FramingBit(0), "damaged"),
        (Fault::FramingBit(1), "damaged"),
        (Fault::FramingBit(2), "damaged"),
        (Fault::Doubled, "duplicated"),
        (Fault::Late, "out of order"),
        (Fault::LeftOut { lost: 1, said: 0 }, "lost"),
        (Fault::LeftOut { lost: 3, said: 2 }, "lost"),
        (Fault::LeftOut { lost: 0, said: 1 }, "reported as dropped but not missing"),
        (Fault::LeftOut { lost: 1, said: 5 }, "reported as dropped but not missing"),
        (Fault::LeftOut { lost: 3, said: 4 }, "reported as dropped but not missing"),
    ];
    let event_stream = [
        (Fault::Bit("id: ", 0), "damaged"),
        (Fault::Bit("id: ", 16), "damaged"),
        (Fault::Bit("i", 0), "damaged"),
        (Fault::Bit("id:", 0), "damaged"),
        (Fault::Bit("\nevent", 0), "damaged"),
        (Fault::Bit("\neven", 0), "damaged"),
        (Fault::Bit("\nevent: ", 3), "damaged"),
        (Fault::Bit("\nda", 0), "damaged"),
        (Fault::Bit("\ndata:", 0), "damaged"),
        (Fault::LastFramingBit(0), "damaged"),
        (Fault::LastFramingBit(1), "damaged"),
        (Fault::FramingBit(3), "damaged"),
        (Fault::FramingBit(4), "damaged"),
    ];
    let websocket = [(Fault::FramingBit(3), "damaged"), (Fault::Bit("{", 0), "damaged")];
    let cases: Vec<_> = (both.iter().chain(&event_stream).map(|case| ("sse", case)))
        .chain(both.iter().chain(&websocket).map(|case| ("ws", case)))
        .collect();
    thread::scope(|scope| {
        for cases in cases.chunks(cases.len().div_ceil(10)) {
            scope.spawn(move || {
                // Each thread has its own relay, so that concurrent runs do not receive each other's events.
                let relay = Relay::start_default();
                for &(binding, &(fault, what)) in cases {
                    let (status, report, stderr) = run_through_faulty_proxy(fault, binding, &relay);
                    assert_eq!(status, Some(1), "{fault:?}, {binding}: {stderr}{report:#}");
                    let faults = report["faults"].to_string();
                    assert!(faults.contains(what), "{fault:?}, {binding}: {faults}");
                }
            });
        }
    });
}

/// Starts a server that accepts every event and delivers none.
fn start_discarding_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || serve_and_discard_events(stream.unwrap(), || {}));
        }
    });
    address
}

fn serve_and_discard_events(mut stream: TcpStream, after_event: impl Fn()) {
    let mut input = BufReader::new(stream.try_clone().unwrap());
    loop {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if input.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
            if line == "\r\n" {
                break;
            }
            lines.push(line);
        }
        let length = lines.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.trim().parse().ok());
        input.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
        let answer = if lines[0].starts_with("GET /stream") {
            "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n: open\n\n"
        } else {
            "HTTP/1.1 202 Accepted\r\nContent-Length: 11\r\n\r\n{\"ok\":true}"
        };
        let answer = if lines[0].starts_with("GET /healthz") { answer.replace("202", "200") } else { answer.into() };
        stream.write_all(answer.as_bytes()).unwrap();
        if length > Some(0) {
            after_event();
        }
        if lines[0].starts_with("GET /healthz") {
            return stream.shutdown(Shutdown::Write).unwrap();
        }
    }
}

#[test]
#[cfg_attr(not(feature = "load"), ignore = "needs --features load")]
fn the_published_charts_are_drawn_from_the_published_results() {
    for name in ["1000-consumers/compare", "latency"] {
        let published = |kind: &str| format!("{}/perf/results/{name}.{kind}", env!("CARGO_MANIFEST_DIR"));
        let path = support::system_scratch_path("chart.svg");
        let drawn = Command::new(baseline_program_path("aep-chart")).arg(published("json")).arg(&path).status();
        assert!(drawn.unwrap().success());
        let chart = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(chart == std::fs::read_to_string(published("svg")).unwrap(), "redraw {name}.svg with aep-chart");
    }
}

#[test]
fn connections_are_spread_over_several_targets() {
    let relays = [Relay::start_default(), Relay::start_default()];
    let targets = relays.each_ref().map(|relay| format!("http://{}", relay.address())).join(",");
    let load = |scenario: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
        run_and_parse_report(
            command.args(scenario.split(' ')).args(["--target", &targets, "--patience", "20s"]).env_remove("AEP_TOKEN"),
        )
    };
    for scenario in ["ingest --publishers 2 --events 20", "connect --consumers 4 --threads 4 --hold 1ms"] {
        let (status, _, stderr) = load(scenario);
        assert_eq!(status, Some(0), "{stderr}");
    }
    for relay in &relays {
        assert!(relay.metric_sum("events_in", "") > 0);
        assert_eq!(relay.metric_sum("requests", "endpoint=\"stream\""), 2);
    }
    let (status, _, stderr) = load("sessions");
    assert!(status == Some(2) && stderr.contains("give one URL"), "{stderr}");
}
