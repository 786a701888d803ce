//! The content of log lines, and that an unread log pipe never blocks the relay (protocol §1).

use std::io::{PipeReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;

use serde_json::{Value, json};

use crate::support::*;

/// Creates a pipe that a background thread keeps full until the reader is dropped.
fn create_full_pipe() -> (PipeReader, Stdio) {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let stdio = Stdio::from(writer.try_clone().unwrap());
    thread::spawn(move || while writer.write_all(&[b'x'; 4096]).is_ok() {});
    (reader, stdio)
}

const SIGTERM: u32 = 15;

/// Returns whether the process has installed a handler for `signal`.
fn has_signal_handler(pid: u32, signal: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal - 1) & 1 == 1
}

/// Waits for the process to exit, without reading its pipes.
#[track_caller]
fn wait_for_exit(child: &mut Child) -> ExitStatus {
    let mut status = None;
    wait_until("the process exits", || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    status.unwrap()
}

fn enable_unread_debug_log(options: &mut Options) {
    options.env("AEP_LOG", "debug").leave_stderr_unread();
}

/// Makes the relay log until both the unread pipe and its own log buffer are full.
#[track_caller]
fn overflow_log_buffer(relay: &Relay) {
    wait_until("lines are left out", || {
        for _ in 0..100 {
            relay.fetch_healthz();
        }
        relay.metric_sum("log_lines_dropped", "") > 0
    });
}

#[test]
fn a_log_that_nobody_reads_stops_neither_the_cores_nor_the_drain() {
    let mut relay = Relay::start(enable_unread_debug_log);
    let mut stream = Sse::open(&relay, "/stream");
    overflow_log_buffer(&relay);
    let sent = [event("s", 1).build()];
    relay.publish(&sent);
    stream.expect_events(&sent);
    relay.signal("TERM");
    assert_eq!(stream.next_comment(), "shutting-down");
    assert_eq!(stream.next_message_or_end(), None, "a clean end of the body");
    assert_eq!(relay.wait_for_exit().code(), Some(0));
}

#[test]
fn a_second_signal_ends_a_process_whose_log_nobody_reads() {
    let mut relay = Relay::start(|options| {
        enable_unread_debug_log(options);
        options.env("AEP_DRAIN_TIME", 600).env("AEP_BODY_TIME", 600);
    });
    let mut upload = Http::connect(&relay);
    upload.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n{");
    overflow_log_buffer(&relay);
    relay.signal("TERM");
    wait_until("the relay stops listening", || TcpStream::connect(relay.address()).is_err());
    assert!(relay.is_running(), "the upload is waited for");
    assert_eq!(relay.repeat_sigterm_until_exit().code(), Some(1));
}

#[test]
fn dropped_log_lines_are_reported_once_the_pipe_is_read_and_last_lines_are_flushed() {
    let mut relay = Relay::start(enable_unread_debug_log);
    overflow_log_buffer(&relay);
    relay.start_reading_stderr();
    wait_until("the gap is told", || {
        relay.stderr().contains(" left out of the log: standard error was not read fast enough\n")
    });
    assert_eq!(relay.terminate().code(), Some(0));
    wait_until("the last line comes", || {
        relay.stderr().ends_with(" INFO aep_relay::server: all connections drained; exiting\n")
    });
}

#[test]
fn relay_started_with_full_output_pipes_serves_and_exits_normally() {
    let (_stdout, stdout) = create_full_pipe();
    let (_stderr, stderr) = create_full_pipe();
    let free = free_address();
    let mut command = Options::default().env("AEP_LOG", "debug").env("AEP_PORT", free.port()).build_command();
    let mut child = command.stdout(stdout).stderr(stderr).spawn().unwrap();
    wait_until("it listens", || TcpStream::connect(free).is_ok());
    wait_until("it hears signals", || has_signal_handler(child.id(), SIGTERM));
    let signalled = Command::new("sh").arg("-c").arg(format!("kill -TERM {}", child.id())).status().unwrap();
    assert!(signalled.success());
    assert_eq!(wait_for_exit(&mut child).code(), Some(0));
}

// ── log content ──

/// Waits for a log line that contains all of `parts`, and returns it.
#[track_caller]
fn wait_for_log_line(relay: &Relay, parts: &[&str]) -> String {
    let mut found = None;
    wait_until(&format!("a line with {parts:?}"), || {
        let log = relay.stderr();
        found = log.lines().find(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned);
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn disconnects_and_rejections_log_the_client_and_reason_but_no_secrets() {
    let relay = Relay::start(|options| {
        options.env("AEP_LOG", "debug").token("sesame");
    });
    let mut stream = Http::connect(&relay);
    let peer = format!("peer={} ", stream.stream().local_addr().unwrap());
    let request = "GET /stream?access_token=sesame&from=all HTTP/1.1\r\nHost: r\r\n\r\n";
    stream.send(request);
    assert_eq!(stream.read_response_head().status, 200);
    drop(stream);
    let end = wait_for_log_line(&relay, &["connection closed", &peer]);
    let read = format!("bytes_in={} ", request.len());
    for part in ["kind=\"sse\"", "request=\"GET /stream\"", "reason=\"peer\"", &read] {
        assert!(end.contains(part), "{part} in {end}");
    }
    relay.post_event(r#"{"aep":"0.1","id":"private"}"#).expect_error(400, "invalid-event");
    wait_for_log_line(
        &relay,
        &["request refused", "peer=127.0.0.1:", "POST /events", "status=400", "code=\"invalid-event\""],
    );
    // The relay closes first, so the kernel no longer has the peer's address when the connection ends.
    let (_, refused) =
        Http::send_on_new_connection(&relay, "GET /nowhere?secret HTTP/1.1\r\nHost: r\r\nConnection: close\r\n\r\n");
    refused.expect_error(404, "not-found");
    wait_for_log_line(
        &relay,
        &["connection closed", "peer=127.0.0.1:", "request=\"GET /nowhere\"", "reason=\"complete\""],
    );
    for (logged, rest) in [
        ("/stream&", "access_token="),
        ("/stream/access_token=", ""),
        ("/stream%", "3Faccess_token%3d"),
        ("/socket%", "253Faccess_token%253D"),
        ("/socket;", "access_token:"),
    ] {
        relay.get(&format!("{logged}{rest}sesame")).expect_error(404, "not-found");
        wait_for_log_line(&relay, &["request refused", &format!("request=\"GET {logged}\"")]);
    }
    let mut emitter = Ws::connect_with_role(&relay, "emitter", r#"coder \"7\"\n"#);
    emitter.send_text(r#"{"type":"subscribe","id":"s","filter":{"data":"private"}}"#);
    wait_for_log_line(&relay, &["DEBUG", "message refused", "conn=", "code=\"invalid-filter\""]);
    emitter.close();
    wait_for_log_line(&relay, &["connection closed", "kind=\"websocket\"", r#"agent="coder \"7\"\n""#]);
    let log = relay.stderr();
    for secret in ["sesame", "private", "secret", "from=all"] {
        assert!(!log.contains(secret), "{secret} in {log}");
    }
}

#[test]
fn slow_consumer_is_logged_once_with_its_identity_and_backlog() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 256 << 10);
    });
    let mut slow = Ws::connect_with_small_buffer(&relay, "consumer", "sleepy", "{}");
    slow.subscribe("s", r#""filter":{"type":"tool.*","session":"s"}"#);
    let text = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let mut seq = 0;
    wait_until("it is cut", || {
        seq += 1;
        relay.publish(&[event("s", seq).kind("tool.failed").severity("error").data(&text).build()]);
        relay.metric_sum("slow_consumers", "") > 0
    });
    let cut = wait_for_log_line(
        &relay,
        &["INFO", "slow consumer disconnected", "peer=127.0.0.1:", "kind=\"websocket\"", "agent=\"sleepy\""],
    );
    assert!(cut.contains(r#"filter="{\"type\":\"tool.*\",\"session\":\"s\"}""#), "{cut}");
    for number in ["queued_bytes=", "behind_ms=", "quiet_ms="] {
        assert!(cut.contains(number), "{number} in {cut}");
    }
    assert_eq!(relay.stderr().matches("slow consumer disconnected").count(), 1);
}

#[test]
fn json_log_records_startup_signal_and_drain_once_each() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_LOG_FORMAT", "json").env("AEP_CORES", 2).env("AEP_MAX_CONNECTIONS", 77);
    });
    let _stream = Sse::open(&relay, "/stream");
    assert_eq!(relay.terminate().code(), Some(0));
    wait_until("the last line comes", || relay.stderr().contains("\"all connections drained; exiting\""));
    let lines: Vec<Value> = relay.stderr().lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let messages: Vec<&str> = lines.iter().map(|line| line["message"].as_str().unwrap()).collect();
    let of = |message: &str| {
        let found: Vec<&Value> = lines.iter().filter(|line| line["message"] == message).collect();
        assert_eq!(found.len(), 1, "{message} in {messages:?}");
        found[0]
    };
    let start = of(&format!("aep-relay {} started", env!("CARGO_PKG_VERSION")));
    assert_eq!(start["address"], relay.address().to_string());
    assert_eq!((&start["cores"], &start["connections_max"]), (&json!(2), &json!(77)));
    assert_eq!(start["features"], "metrics");
    assert_eq!(of("SIGTERM received")["level"], "INFO");
    assert_eq!(of("shutting down: draining connections")["connections"], 1);
    assert_eq!(messages.last(), Some(&"all connections drained; exiting"));
}

#[test]
fn info_lines_are_suppressed_only_by_an_explicit_global_log_level() {
    for (filter, expected) in [
        ("aep-relay=debug", [true, true]),
        ("WARN, aep-relay::server=DEBUG", [true, true]),
        ("relay=debug", [true, false]),
        ("warn", [false, false]),
        ("off", [false, false]),
    ] {
        // The port is taken, so the process ends after its first log lines.
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let output = Options::default().env("AEP_LOG", filter).env("AEP_PORT", port).build_command().output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert!(log.contains("cannot listen"), "{log}");
        assert_eq!([" INFO ", " DEBUG "].map(|level| log.contains(level)), expected, "{filter}: {log}");
    }
}

#[test]
fn the_default_host_in_a_container_causes_a_warning() {
    for (host, is_expected) in [("", true), ("127.0.0.1", false)] {
        let relay = Relay::start(|options| {
            options.env("container", "podman").env("AEP_HOST", host);
        });
        wait_until("startup is logged", || relay.stderr().contains(" started"));
        assert_eq!(relay.stderr().contains("set AEP_HOST=0.0.0.0"), is_expected);
    }
}

#[test]
fn websockets_that_are_closed_for_their_input_are_logged_with_the_reason() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 1000);
    });

    for (opcode, code, reason) in [(opcode::TEXT, 1009, "AEP_MAX_BODY"), (opcode::BINARY, 1003, "text messages only")] {
        let mut socket = Ws::connect_with_role(&relay, "both", "coder");
        socket.send_frame(true, opcode, &[b' '; 1001]);

        socket.expect_close(code);
        wait_for_log_line(&relay, &["closed a WebSocket", reason]);
    }
}
