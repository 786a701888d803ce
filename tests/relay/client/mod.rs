//! The client subcommands: their output and exit statuses, and that `tail` reconnects without gaps or duplicates.

mod limits;
mod notify_proxy;
mod private_ca;
mod publish;
mod questions;
mod round_trips;
mod tail;
mod tail_positions_file;
mod tail_positions_journal;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::Value;

use crate::support::*;

/// Ways to save a text file: plain, with a BOM and CRLF, and as UTF-16 in both byte orders.
const ENCODINGS: [fn(&str) -> Vec<u8>; 4] = [
    |text| text.into(),
    |text| format!("\u{feff}{text}\n\n").replace('\n', "\r\n").into(),
    |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
];

/// Builds a command whose only `AEP_*` variables are the relay's URL and token. It has a new state directory.
fn client_command(address: SocketAddr, token: Option<&str>, arguments: &[&str]) -> Command {
    let mut command = Command::new(Relay::binary_path());
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("AEP_")) {
        command.env_remove(name);
    }
    command.env("AEP_URL", format!("http://{address}")).args(arguments).stdin(Stdio::null());
    command.env("XDG_STATE_HOME", scratch_path("state"));
    command.envs(token.map(|token| ("AEP_TOKEN", token)));
    command
}

fn run_client_command(relay: &Relay, arguments: &[&str]) -> Output {
    client_command(relay.address(), relay.token(), arguments).output().unwrap()
}

#[track_caller]
fn expect_stdout(output: &Output, status: i32) -> String {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// A running command and the lines that it has printed.
struct RunningCommand {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    notices: Arc<Mutex<Vec<String>>>,
}

impl RunningCommand {
    fn start(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let collect = |output: Box<dyn Read + Send>| {
            let lines = Arc::new(Mutex::new(Vec::new()));
            let sink = Arc::clone(&lines);
            thread::spawn(move || {
                BufReader::new(output).lines().map_while(Result::ok).for_each(|line| sink.lock().unwrap().push(line));
            });
            lines
        };
        let lines = collect(Box::new(child.stdout.take().unwrap()));
        let notices = collect(Box::new(child.stderr.take().unwrap()));
        Self { child, lines, notices }
    }

    /// Starts `tail`, and waits until it has subscribed.
    fn start_tail(relay: &Relay, arguments: &[&str]) -> Self {
        let before = relay.healthz_counter("subscribers");
        let tail = Self::start(client_command(relay.address(), relay.token(), &[&["tail"], arguments].concat()));
        wait_until("the tail has subscribed", || relay.healthz_counter("subscribers") > before);
        tail
    }

    /// Starts `tail --positions` with a new file, and waits until it has saved its starting point.
    fn start_with_new_positions_file(relay: &Relay, path: &Path) -> Self {
        let tail = Self::start(client_command(
            relay.address(),
            relay.token(),
            &["tail", "--positions", path.to_str().unwrap()],
        ));
        wait_until("the positions file exists", || path.exists());
        tail
    }

    fn stdout_lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }

    #[track_caller]
    fn wait_for_lines(&self, lines: usize) {
        wait_until(&format!("{lines} lines are printed"), || self.lines.lock().unwrap().len() >= lines);
    }

    #[track_caller]
    fn wait_for_stderr_text(&self, words: &str) {
        let is_told = || self.notices.lock().unwrap().iter().any(|line| line.contains(words));
        wait_until(&format!("{words:?} is said"), is_told);
    }

    fn interrupt(&self) {
        program::send_signal(self.child.id(), "INT");
    }

    #[track_caller]
    fn wait_for_exit_code(&mut self) -> Option<i32> {
        let mut status = None;
        wait_until("the command ends", || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap().code()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Posts an event to a relay that may be down. Returns whether it was accepted.
fn try_publish(address: SocketAddr, body: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect(address) else { return false };
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let head = "POST /events HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n";
    let mut answer = String::new();
    let asked = write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len());
    asked.is_ok() && stream.read_to_string(&mut answer).is_ok() && answer.starts_with("HTTP/1.1 202")
}

#[test]
#[ignore = "slow"]
fn a_tail_prints_each_event_once_through_twenty_restarts() {
    check_tail_through_restarts(20, &["tail"]);
}

#[test]
fn websocket_tail_reconnects_after_restarts() {
    check_tail_through_restarts(3, &["tail", "--ws"]);
}

/// Restarts the relay while an emitter publishes continuously. Each new process also gets a new session.
fn check_tail_through_restarts(restarts: usize, arguments: &[&str]) {
    let address = free_address();
    let tail = RunningCommand::start(client_command(address, None, arguments));
    tail.wait_for_stderr_text("trying again");
    let is_over = Arc::new(AtomicBool::new(false));
    let emitter = thread::spawn({
        let is_over = Arc::clone(&is_over);
        move || {
            let mut accepted = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let next = event("steady", accepted.len() as u64).build();
                while !try_publish(address, &next) {
                    thread::park_timeout(std::time::Duration::from_millis(1));
                }
                accepted.push(next);
                thread::park_timeout(std::time::Duration::from_millis(2));
            }
            accepted
        }
    });
    let mut expected: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for life in 0..=restarts {
        let mut relay = Relay::start(|options| {
            options.env("AEP_PORT", address.port()).env("AEP_RETRY_SPREAD", 0.1);
        });
        let session = format!("life-{life}");
        let events = numbered_events(&session, 0..3);
        relay.publish(&events);
        wait_until("the tail has come back", || tail.stdout_lines().iter().any(|line| *line == events[2]));
        expected.insert(session, events);
        if life == restarts {
            is_over.store(true, Ordering::Relaxed);
            expected.insert("steady".to_owned(), emitter.join().unwrap());
            let all = expected.values().map(Vec::len).sum();
            tail.wait_for_lines(all);
            break;
        }
        assert!(relay.terminate().success());
    }
    let mut told: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in tail.stdout_lines() {
        let event: Value = serde_json::from_str(&line).unwrap();
        told.entry(event["session"].as_str().unwrap().to_owned()).or_default().push(line);
    }
    assert_eq!(told, expected);
    let notices = tail.notices.lock().unwrap();
    assert_eq!(notices.iter().filter(|line| line.contains("reconnected after")).count(), restarts, "{notices:?}");
}

#[test]
#[ignore = "slow"]
fn a_hundred_thousand_events_pass_through_pub_and_tail() {
    let relay = Relay::start_default();
    let mut tail = RunningCommand::start_tail(&relay, &["-n", "100000"]);
    let path = crate::support::scratch_path("many");
    // A slow `tail` could lose events below `notice`. Each session fits in its buffer, so a resume loses none.
    let text = |at: u64| event(&format!("s{}", at % 20), at / 20).id(&at.to_string()).severity("notice").build() + "\n";
    let mut sent: Vec<String> = (0..100_000).map(text).collect();
    fs::write(&path, sent.concat()).unwrap();
    let mut publishing = client_command(relay.address(), None, &["pub"]);
    let output = publishing.stdin(File::open(&path).unwrap()).output().unwrap();
    assert_eq!((expect_stdout(&output, 0), output.stderr.len()), (String::new(), 0), "{output:?}");
    fs::remove_file(path).unwrap();
    tail.wait_for_lines(100_000);
    assert_eq!(tail.wait_for_exit_code(), Some(0));
    let mut told = tail.stdout_lines();
    told.sort_unstable();
    sent.sort_unstable();
    assert!(told.iter().map(String::as_str).eq(sent.iter().map(|line| line.trim_end())), "each event once, as it was");
}

#[test]
fn tail_resumes_from_its_positions_file() {
    let relay = Relay::start_default();
    let path = crate::support::scratch_path("positions");
    let follow = ["--positions", path.to_str().unwrap()];
    let events = numbered_events("s", 0..6);
    let mut tail = RunningCommand::start_with_new_positions_file(&relay, &path);
    relay.publish(&events[..3]);
    tail.wait_for_lines(3);
    tail.interrupt();
    assert_eq!(tail.wait_for_exit_code(), Some(130));
    relay.publish(&events[3..5]);
    // If the positions do not fit in an HTTP request, `tail` uses a WebSocket.
    let others: String = (0..200).map(|at| format!(r#"{{"session":"other-{at}","epoch":0,"seq":1}},"#)).collect();
    for (ws, others) in [(&[][..], ""), (&["--ws"], ""), (&[], &others)] {
        let kept = fs::read_to_string(&path).unwrap();
        fs::write(&path, kept.replacen('[', &format!("[{others}"), 1)).unwrap();
        let output = run_client_command(&relay, &[&["tail", "-n", "2"], &follow[..], ws].concat());
        assert_eq!(expect_stdout(&output, 0).lines().collect::<Vec<_>>(), events[3..5], "{ws:?}");
        fs::write(&path, kept).unwrap();
    }
    fs::write(&path, "nonsense").unwrap();
    let output = run_client_command(&relay, &[&["tail"], &follow[..]].concat());
    assert_eq!(expect_stdout(&output, 1), "");
    fs::remove_file(path).unwrap();
}

#[test]
fn tail_prints_a_readable_gap_notice() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 2);
    });
    let events = numbered_events("s", 0..9);
    relay.publish(&events);
    for ws in [&[][..], &["--ws"]] {
        let output = run_client_command(&relay, &[&["tail", "-n", "2", "--from", "s:0:4"], ws].concat());
        assert_eq!(expect_stdout(&output, 0).lines().collect::<Vec<_>>(), events[7..]);
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(said, "aep-relay: gap in s: events after 4 and before 7 may be missing\n");
    }

    let ahead = run_client_command(&relay, &["tail", "--no-follow", "--from", "s:0:20"]);
    assert_eq!(String::from_utf8(ahead.stderr).unwrap(), "aep-relay: gap in s: events after 20 may be missing\n");
}

#[test]
fn tail_applies_filter_flags_and_prints_events_unchanged() {
    let relay = Relay::start_default();
    let wanted = event("a", 1).kind("tool.failed").severity("error").build();
    let others = [
        event("b", 1).kind("tool.failed").severity("error").build(),
        event("a", 2).severity("error").build(),
        event("a", 3).kind("tool.failed").build(),
        event("a", 4).kind("tool.failed").severity("error").agent("other").build(),
    ];
    relay.publish(&[&others[..], std::slice::from_ref(&wanted)].concat());
    let conditions = ["--session=a", "--type=tool.*", "--severity=warning", r#"--filter={"agent":"coder"}"#];
    let asked = [&["tail", "--from=all", "-n=1"], &conditions[..]].concat();
    assert_eq!(expect_stdout(&run_client_command(&relay, &asked), 0), format!("{wanted}\n"));
    let raw = expect_stdout(&run_client_command(&relay, &[&asked[..], &["--raw"]].concat()), 0);
    assert_eq!(raw, format!(": open\n\nid: a:0:1\nevent: tool.failed\ndata: {wanted}\n\n"));
    let output = run_client_command(&relay, &["tail", r#"--filter={"Agent":"coder"}"#]);
    assert_eq!(expect_stdout(&output, 1), "");
    assert!(String::from_utf8(output.stderr).unwrap().contains("invalid-filter"));
}

#[test]
fn tail_exits_without_another_event_when_its_output_is_closed() {
    let relay = Relay::start_default();
    relay.publish(&numbered_events("s", 0..1));
    for transport in [&[][..], &["--ws"]] {
        let mut command = client_command(relay.address(), None, &[&["tail", "--from=all"], transport].concat());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Like `head -1`.
        BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        wait_until("tail exits", || child.try_wait().unwrap().is_some());
        let output = child.wait_with_output().unwrap();
        assert_eq!((output.status.code(), output.stderr.len()), (Some(0), 0), "{output:?}");
    }
}

#[test]
fn pub_builds_an_event_from_flags_with_the_next_seq() {
    let relay = Relay::start_default();
    relay.publish(&[event("s", 7).epoch(2).build()]);
    let data = r#"{"tool":{"name":"Bash"}}"#;
    let asked = ["pub", "--type=tool.requested", "--session=s", "--severity=notice", "--data", data];
    let told: Value = serde_json::from_str(&expect_stdout(&run_client_command(&relay, &asked), 0)).unwrap();
    assert_eq!((&told["epoch"], &told["seq"], &told["severity"]), (&2.into(), &8.into(), &"notice".into()), "{told}");
    assert_eq!(told["data"].to_string(), data);
    assert_eq!(told["id"].as_str().unwrap().as_bytes()[14], b'7', "a UUID of version 7: {told}");
    let held = Sse::replay(&relay, &[("filter", r#"{"type":"tool.requested"}"#)]);
    assert_eq!(held.len(), 1);
    assert_eq!(expect_stdout(&run_client_command(&relay, &["pub", "--type=agent.presence"]), 0).lines().count(), 1);
    assert_eq!(expect_stdout(&run_client_command(&relay, &["pub", "--type=run.started"]), 1), "", "it has no session");
}

#[test]
fn pub_reports_the_first_bad_line_and_publishes_those_before_it() {
    // `pub` must split batches that exceed the relay's limit.
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BATCH", 3);
    });
    let mut lines = numbered_events("s", 0..9);
    lines[7] = r#"{"aep":"0.1"}"#.to_owned();
    let path = crate::support::scratch_path("lines");
    fs::write(&path, lines.join("\n")).unwrap();
    let output = run_client_command(&relay, &["pub", path.to_str().unwrap()]);
    assert_eq!(expect_stdout(&output, 1), "");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.starts_with("aep-relay: line 8: invalid-event (400): ") && said.lines().count() == 1, "{said}");
    assert_eq!(Sse::replay(&relay, &[]).len(), 7);
    fs::remove_file(path).unwrap();
}

#[test]
fn pub_retries_until_its_relay_starts() {
    let address = free_address();
    let mut publishing = client_command(address, None, &["pub"]);
    publishing.stdin(Stdio::piped());
    let mut publishing = RunningCommand::start(publishing);
    let mut input = publishing.child.stdin.take().unwrap();
    let events = numbered_events("s", 0..2);
    writeln!(input, "{}", events[0]).unwrap();
    publishing.wait_for_stderr_text("trying again");
    let relay = Relay::start(|options| {
        options.env("AEP_PORT", address.port());
    });
    wait_until("the first event is published", || Sse::replay(&relay, &[]).len() == 1);
    // The last line needs no trailing newline.
    write!(input, "{}", events[1]).unwrap();
    drop(input);
    assert_eq!(publishing.wait_for_exit_code(), Some(0));
    assert_eq!(Sse::replay(&relay, &[]).len(), 2);
}

#[test]
fn send_reports_whether_a_command_was_acknowledged_rejected_or_refused() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let accepts = r#"{"control":{"accepts":["control.cancel"]}}"#;
    let mut target = Ws::connect_with_capabilities(&relay, "both", "coder", accepts);
    target.send_text(event("s", 1).build());
    wait_until("the session is claimed", || relay.get("/connections").text().contains(r#""sessions":["s"]"#));
    let roster = expect_stdout(&run_client_command(&relay, &["roster"]), 0);
    assert_eq!(
        roster,
        "{\"session\":\"s\",\"agent\":\"coder\",\"instance\":\"coder-1\",\"control\":{\"accepts\":[\"control.cancel\"]}}\n"
    );
    for (seq, answer, status) in [(2, "control.accepted", 0), (3, "control.rejected", 1)] {
        let asked = ["send", "s", "control.cancel", "--run=r1", "--data", r#"{"scope":"run"}"#];
        let mut sending = RunningCommand::start(client_command(relay.address(), relay.token(), &asked));
        let command = target.read_json();
        assert_eq!((&command["run"], &command["data"]["scope"]), (&"r1".into(), &"run".into()), "{command}");
        let answer = event("s", seq).kind(answer).string_field("cause", command["id"].as_str().unwrap()).build();
        target.send_text(&answer);
        assert_eq!(sending.wait_for_exit_code(), Some(status));
        sending.wait_for_lines(1);
        assert_eq!(sending.stdout_lines(), [answer]);
    }
    for (session, kind, code) in [("s", "control.pause", "unsupported"), ("nobody", "control.cancel", "no-route")] {
        let output = run_client_command(&relay, &["send", session, kind]);
        assert_eq!(expect_stdout(&output, 1), "");
        assert!(
            String::from_utf8(output.stderr).unwrap().contains(&format!("the relay refused the request: {code}: "))
        );
    }
    let output = run_client_command(&relay, &["send", "s", "control.cancel", "--wait=1"]);
    assert_eq!(expect_stdout(&output, 1), "");
    assert!(String::from_utf8(output.stderr).unwrap().contains("not acknowledged within 1.0 s"));
}

/// Returns the verdict of `check`, and the number of steps that passed.
#[track_caller]
fn parse_check_output(output: &Output, status: i32) -> (String, usize) {
    let told = expect_stdout(output, status);
    assert!(output.stderr.is_empty(), "{output:?}");
    let verdict = told.split(':').next().unwrap().to_owned();
    (verdict, told.lines().filter(|line| line.starts_with('✓')).count())
}

#[test]
fn check_uses_monitoring_plugin_exit_codes() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    assert_eq!(parse_check_output(&run_client_command(&relay, &["check"]), 0), ("AEP OK".to_owned(), 8));
    assert_eq!(
        parse_check_output(&run_client_command(&relay, &["check", "--warn=0"]), 1),
        ("AEP WARNING".to_owned(), 8)
    );
    assert_eq!(
        parse_check_output(&run_client_command(&relay, &["check", "--warn=0", "--critical=0"]), 2),
        ("AEP CRITICAL".to_owned(), 8)
    );
    let output = client_command(relay.address(), Some("wrong"), &["check"]).output().unwrap();
    assert_eq!(parse_check_output(&output, 3), ("AEP UNKNOWN".to_owned(), 0));
    let output =
        client_command(relay.address(), None, &["check", &format!("http://{}", free_address())]).output().unwrap();
    assert_eq!(parse_check_output(&output, 2), ("AEP CRITICAL".to_owned(), 0));
}

#[test]
fn check_warns_only_if_it_has_a_token_that_the_relay_does_not_require() {
    let open = Relay::start_default();
    let closed = Relay::start(|options| {
        options.token("sesame");
    });

    for (relay, token, warns) in [(&open, Some("sesame"), true), (&open, None, false), (&closed, Some("sesame"), false)]
    {
        for arguments in [&["check"][..], &["check", "--json"]] {
            let output = client_command(relay.address(), token, arguments).output().unwrap();
            assert!(!expect_stdout(&output, 0).contains("warning"));
            assert_eq!(String::from_utf8_lossy(&output.stderr).contains("does not require the token"), warns);
        }
    }
}

#[test]
fn check_takes_a_url_flag_and_names_the_step_that_failed_or_was_slow() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 200);
    });
    let url = format!("--url=http://{}", relay.address());
    let report = expect_stdout(&client_command(free_address(), None, &["check", &url]).output().unwrap(), 2);
    assert!(report.starts_with("AEP CRITICAL: step publish failed: "), "{report}");
    let report =
        expect_stdout(&run_client_command(&Relay::start_default(), &["check", "--warn=0ms", "--critical=1m"]), 1);
    assert!(report.starts_with("AEP WARNING: step ") && report.contains("was too slow"), "{report}");
}

#[test]
fn text_given_to_send_reaches_the_agent_but_does_not_pass_a_capture_ceiling() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    let mut observer = Sse::open(&relay, "/stream?capture=metadata");
    for (line, is_visible) in [
        ("send s respond --subject=q --text=walnut", false),
        (r#"send s respond --subject=q --data={"answer":{"values":{"name":"walnut"}}}"#, false),
        (r#"send s x.acme.control.say --data={"words":"walnut"}"#, false),
        ("send s respond --subject=q --option=walnut", true),
    ] {
        let arguments: Vec<&str> = line.split(' ').collect();
        let _command = RunningCommand::start(client_command(relay.address(), Some("sesame"), &arguments));
        assert!(agent.read_json()["data"].to_string().contains("walnut"), "{line}");
        assert_eq!(observer.next_event().contains("walnut"), is_visible, "{line}");
    }
}

#[test]
fn invalid_commands_and_conflicting_flags_are_refused_before_connecting() {
    for (arguments, status, error) in [
        ("send s stop", 2, "expected cancel, pause"),
        ("send s run.started", 2, "use `pub`"),
        ("send s cancel --run=", 2, "--run"),
        (r#"send s cancel --data={"scope":"all"}"#, 1, r#"must be "run" or "session""#),
        ("send s respond --subject=q", 1, "the answer is missing"),
        (r#"send s respond --subject=q --data={"answer":"yes"}"#, 1, "must be an object"),
        ("send s respond --option=allow", 1, "pass --subject"),
        ("send s cancel --option=allow", 2, "apply only to `respond`"),
        ("tail --from=all --from=s:0:1", 2, "not both"),
        ("check unix:/nonexistent/a --url=unix:/nonexistent/b", 2, "given twice"),
        ("pub - --session=s", 2, "cannot be used with"),
        (r#"tail --agent=a --filter={"agent":"b"}"#, 1, "--agent conflicts with the agent key"),
    ] {
        let arguments: Vec<&str> = arguments.split(' ').collect();
        let mut command = RunningCommand::start(client_command(free_address(), None, &arguments));
        assert_eq!(command.wait_for_exit_code(), Some(status), "{arguments:?}");
        command.wait_for_stderr_text(error);
    }
}

#[test]
fn every_command_has_help_and_reports_bad_arguments_in_one_line() {
    let address = free_address();
    let output = client_command(address, None, &["--help"]).output().unwrap();
    let help = expect_stdout(&output, 0);
    for command in ["tail", "pub", "send", "questions", "roster", "check"] {
        assert!(help.lines().any(|line| line.trim_start().starts_with(&format!("{command} "))), "{command}\n{help}");
        let told = expect_stdout(&client_command(address, None, &[command, "--help"]).output().unwrap(), 0);
        assert!(told.contains("AEP_URL") && told.contains("AEP_TOKEN") && !told.contains("--cores"), "{told}");
    }
    for arguments in [&["tail", "--url=relay:8787"][..], &["tail", "--from=s"], &["send", "s"], &["pub", "--session=s"]]
    {
        let output = client_command(address, None, arguments).output().unwrap();
        assert_eq!(expect_stdout(&output, 2), "", "{arguments:?}");
        assert_eq!(String::from_utf8(output.stderr).unwrap().lines().count(), 1, "{arguments:?}");
    }
}
