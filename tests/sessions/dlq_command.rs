//! Checks that `aep-relay dlq` gives the same results through a running relay as from a stopped relay's database.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Output, Stdio};
use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{Server, Stream, at_least_once_subscription, nack_event, new_task_event};
use crate::support::{Options, program};

/// Runs `aep-relay` with the token as its only setting.
fn run_cli(token: &str, arguments: &[&str]) -> Output {
    run_cli_with_stdout(Stdio::piped(), token, arguments)
}

fn run_cli_with_stdout(stdout: impl Into<Stdio>, token: &str, arguments: &[&str]) -> Output {
    let mut options = Options::default();
    options.token(token);
    let mut command = options.build_command();
    command.args(arguments).stdout(stdout).output().unwrap()
}

#[track_caller]
fn run_dlq_for_stdout(directory: &Path, arguments: &[&str]) -> String {
    let output = run_cli("sesame", &[&["dlq", "--data-dir", directory.to_str().unwrap()], arguments].concat());
    assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a `dlq` command that must fail, and returns its single error line.
#[track_caller]
fn expect_dlq_error(token: &str, directory: &Path, arguments: &[&str]) -> String {
    let output = run_cli(token, &[&["dlq", "--data-dir", directory.to_str().unwrap()], arguments].concat());
    program::expect_single_error_line(arguments, output)
}

/// Starts a relay with one dead letter per tenant. Returns it with the original events.
fn start_with_dead_letters(tenants: &[&str]) -> (Server, Vec<Value>) {
    let server = Server::start(|options| {
        options.token("sesame");
    });
    let given_up = tenants.iter().map(|tenant| {
        let mut stream = Stream::open_with(&server, &[("session_id", tenant), ("tenant_id", tenant)], &[]);
        stream.expect_event("session.ready");
        server.subscribe(tenant, &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
        let sent = new_task_event();
        server.post_expecting_accepted(tenant, from_ref(&sent));
        stream.expect_events(from_ref(&sent));
        server.post_expecting_accepted(tenant, &[nack_event(&sent, false)]);
        sent
    });
    let given_up = given_up.collect();
    (server, given_up)
}

/// Extracts the dead letter ids from table or JSON output.
fn listed_ids(output_text: &str) -> Vec<&str> {
    output_text.split(['"', ' ', '\n']).filter(|word| word.starts_with("dl_")).collect()
}

#[test]
fn dlq_output_is_the_same_with_and_without_a_running_relay() {
    let (mut server, sent) = start_with_dead_letters(&["a", "b", "c"]);
    let directory = server.data_directory().to_owned();
    let ask = || {
        let table = run_dlq_for_stdout(&directory, &["list"]);
        let whole = run_dlq_for_stdout(&directory, &["list", "--json"]);
        let ids = listed_ids(&table);
        assert_eq!((ids.len(), self::listed_ids(&whole)), (3, ids.clone()), "{table}");
        assert_eq!(self::listed_ids(&run_dlq_for_stdout(&directory, &["list", "--limit", "2"])), ids[..2]);
        assert_eq!(self::listed_ids(&run_dlq_for_stdout(&directory, &["list", "--tenant-id", "b"])), ids[1..2]);
        assert_eq!(run_dlq_for_stdout(&directory, &["list", "--tenant-id", "d & e", "--json"]), "");
        for (id, line) in ids.iter().zip(whole.lines()) {
            assert_eq!(run_dlq_for_stdout(&directory, &["show", id]), format!("{line}\n"));
        }
        for (verb, id) in [("show", "dl_0"), ("drop", "dl_0"), ("show", ""), ("drop", &ids[0][1..])] {
            assert!(
                expect_dlq_error("sesame", &directory, &[verb, id]).ends_with("no such dead letter"),
                "{verb} {id}"
            );
        }
        (table, whole)
    };
    let (table, whole) = ask();
    let listed: Value = server.get("/aep/api/dlq").json();
    let lines: Vec<Value> = whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(listed["records"], json!(lines));
    for (line, (sent, record)) in table.lines().skip(1).zip(sent.iter().zip(&lines)) {
        let cells = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect::<Vec<_>>();
        let members = [&record["id"], &record["created_at"], &record["session_id"], &sent["id"], &sent["type"]];
        assert_eq!(cells[..5], members.map(|member| member.as_str().unwrap()));
        assert_eq!(cells[5..], ["1", "no room"]);
    }
    server.kill();
    assert_eq!(ask(), (table, whole));
}

#[test]
fn redrive_needs_a_running_relay_but_drop_does_not() {
    let (mut server, sent) = start_with_dead_letters(&["a", "b", "c"]);
    let directory = server.data_directory().to_owned();
    let table = run_dlq_for_stdout(&directory, &["list"]);
    let ids = listed_ids(&table);
    let mut stream = Stream::open_at_log_end(&server, "a");
    assert_eq!(run_dlq_for_stdout(&directory, &["redrive", ids[0]]), "");
    assert_eq!(stream.expect_event("task.submitted")["id"], sent[0]["id"]);
    assert!(expect_dlq_error("sesame", &directory, &["redrive", ids[0]]).ends_with("no such dead letter"));
    assert_eq!(run_dlq_for_stdout(&directory, &["drop", ids[1]]), "");
    assert_eq!(self::listed_ids(&run_dlq_for_stdout(&directory, &["list"])), ids[2..]);
    server.kill();
    assert!(
        expect_dlq_error("sesame", &directory, &["redrive", ids[2]])
            .starts_with("no relay is running on this data directory")
    );
    assert_eq!(run_dlq_for_stdout(&directory, &["drop", ids[2]]), "");
    assert_eq!(self::listed_ids(&run_dlq_for_stdout(&directory, &["list"])), Vec::<&str>::new());
    server.crash_and_restart();
    assert_eq!(server.get("/aep/api/dlq").json()["deadLettered"], 0);
}

#[test]
fn unauthorized_dlq_command_reports_the_relays_address_and_status() {
    let (server, _) = start_with_dead_letters(&[]);
    let answers = format!("the relay at http://{} returned status 401 Unauthorized: ", server.address());
    for verb in [&["list"][..], &["show", "dl_0"], &["redrive", "dl_0"], &["drop", "dl_0"]] {
        assert!(expect_dlq_error("open", server.data_directory(), verb).starts_with(&answers), "{verb:?}");
    }
    let open = Server::start_default();
    assert!(
        expect_dlq_error("open", open.data_directory(), &["drop", "dl_0"])
            .contains("403 Forbidden: AEP_TOKEN is not set")
    );
}

#[test]
fn flags_are_accepted_before_and_after_the_subcommand() {
    let (server, _) = start_with_dead_letters(&["a"]);
    let directory = server.data_directory().to_str().unwrap();
    let file = server.data_directory().join("token");
    fs::write(&file, "sesame\n").unwrap();
    let file = file.to_str().unwrap();
    for arguments in [
        ["--data-dir", directory, "--token-file", file, "--sessions", "dlq", "list"],
        ["--token-file", file, "dlq", "--data-dir", directory, "list", "--sessions"],
        ["dlq", "list", "--data-dir", directory, "--token-file", file, "--sessions"],
    ] {
        let output = run_cli("wrong", &arguments);
        assert_eq!(listed_ids(&String::from_utf8_lossy(&output.stdout)).len(), 1, "{output:?}");
    }
}

#[test]
fn dlq_fails_without_creating_a_missing_store() {
    let (server, _) = start_with_dead_letters(&[]);
    let directory = server.data_directory().join("other");
    assert!(expect_dlq_error("", &directory, &["list"]).contains("No such file"));
    assert!(!directory.exists());
    fs::create_dir(&directory).unwrap();
    assert!(expect_dlq_error("", &directory, &["list"]).contains("No such file"));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[test]
fn dlq_reports_a_locked_directory_whose_relay_is_unreachable() {
    let (server, _) = start_with_dead_letters(&[]);
    let directory = server.data_directory().join("other");
    fs::create_dir(&directory).unwrap();
    let mut lock = File::create(directory.join("lock")).unwrap();
    lock.lock().unwrap();
    assert!(expect_dlq_error("", &directory, &["list"]).contains("in use by another process that is starting"));
    // The lock file names a port that has no listener.
    lock.write_all(b"127.0.0.1:1\n").unwrap();
    let line = expect_dlq_error("", &directory, &["list"]);
    assert!(line.starts_with("cannot reach the relay at http://127.0.0.1:1: "), "{line}");
}

#[test]
fn dlq_refuses_a_response_above_its_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let arguments = ["dlq", "list", "--url", &format!("http://{}", listener.local_addr().unwrap())];
    let server = std::thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        BufReader::new(&socket).lines().map(Result::unwrap).find(String::is_empty);
        socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 200000000\r\n\r\n").unwrap();
        std::io::copy(&mut std::io::repeat(b' ').take(200_000_000), &mut socket)
    });

    let line = program::expect_single_error_line(&arguments, run_cli("sesame", &arguments));
    assert!(line.contains("limit of 68157440 bytes") && line.contains("AEP_MAX_BODY"), "{line}");
    assert!(server.join().unwrap().is_err(), "the command should stop reading");
}

#[test]
fn dlq_list_succeeds_when_stdout_is_a_closed_pipe() {
    let (server, _) = start_with_dead_letters(&["a"]);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = run_cli_with_stdout(
        writer,
        "sesame",
        &["dlq", "list", "--data-dir", server.data_directory().to_str().unwrap()],
    );
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

#[test]
fn all_dead_letters_of_a_session_are_redriven_or_dropped_at_once() {
    let (mut server, _) = start_with_dead_letters(&[]);
    let directory = server.data_directory().to_owned();
    let sessions = ["a", "b", "c"];
    sessions.iter().for_each(|session| server.open_session_and_subscribe(session, at_least_once_subscription()));
    let sent = [new_task_event(), new_task_event()];
    server.post_from_publisher_session(&sent);
    sessions.iter().for_each(|session| {
        server.post_expecting_accepted(session, &sent.each_ref().map(|task| nack_event(task, false)))
    });
    assert_eq!(run_dlq_for_stdout(&directory, &["redrive", "--session", "a"]), "2 of 2 dead letters redriven\n");
    assert_eq!(server.fetch_stats_counter("pending"), 2);
    server.post_expecting_accepted("b", &[crate::harness::new_event("session.closed", json!({}))]);
    assert!(
        expect_dlq_error("sesame", &directory, &["redrive", "--session", "b"])
            .starts_with("0 of 2 dead letters redriven; ")
    );
    assert_eq!(
        run_dlq_for_stdout(&directory, &["redrive", "--session", "b", "--to-all"]),
        "2 of 2 dead letters redriven\n"
    );
    assert_eq!(
        run_dlq_for_stdout(&directory, &["drop", "--session", "c", "--tenant-id", "t"]),
        "0 of 0 dead letters dropped\n"
    );
    server.kill();
    fs::remove_file(directory.join("lock")).unwrap();
    assert_eq!(run_dlq_for_stdout(&directory, &["drop", "--session", "c"]), "2 of 2 dead letters dropped\n");
    assert_eq!(run_dlq_for_stdout(&directory, &["list", "--json"]), "");
}

#[test]
fn list_selects_one_session_with_and_without_a_running_relay() {
    let (mut server, given_up) = start_with_dead_letters(&["red", "blue"]);
    crate::support::wait_until("both are stored", || server.fetch_stats_counter("deadLettered") == 2);
    for _ in 0..2 {
        let listed = |arguments: &[&str]| {
            run_dlq_for_stdout(server.data_directory(), &[&["list", "--json"], arguments].concat())
        };
        let only: Value = serde_json::from_str(&listed(&["--session", "blue"])).unwrap();
        assert_eq!(only["original_event_id"], given_up[1]["id"]);
        assert_eq!(listed(&["--session", "blue", "--tenant-id", "red"]), "");
        server.kill();
    }
}
