//! `erase`, `tail --prefix` and `pub --skip-commands`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::thread;

use serde_json::{Value, json};

use crate::fixture::*;
use crate::session_prefix::*;
use crate::support::*;

/// A command's exit status, the lines of its output, and its notices.
type Outcome = (i32, Vec<String>, String);

fn run_at(address: SocketAddr, token: &str, arguments: &[&str]) -> Outcome {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
    command.env_clear().env("AEP_TOKEN", token).args(arguments).arg(format!("--url=http://{address}"));
    let output = command.output().unwrap();

    let lines = output.stdout.lines().map(Result::unwrap).collect();
    (output.status.code().unwrap(), lines, String::from_utf8(output.stderr).unwrap())
}

fn run(server: &AuthRelay, token: &str, arguments: &[&str]) -> Outcome {
    run_at(server.relay.address(), token, arguments)
}

#[track_caller]
fn expect_erased((status, lines, notices): Outcome, sessions: &[&str]) {
    assert_eq!(status, 0, "{notices}");
    assert_eq!(lines, Vec::from_iter(sessions.iter().map(|session| format!("erased {session}"))));
}

#[track_caller]
fn expect_failure((status, _, notices): Outcome, reason: &str) {
    assert!(status == 1 && notices.contains(reason), "{status}: {notices}");
}

fn eraser(session: &str) -> String {
    token_with_grants(json!({"erase": [{"session": session}]}))
}

fn publish_sessions(server: &AuthRelay, sessions: &[&str]) {
    sessions.iter().for_each(|session| server.publish(&[event(session, 0).build()]));
}

/// Returns the names with a prefix, in pages of two.
fn name_pages(server: &AuthRelay, prefix: &str) -> Vec<Vec<Value>> {
    let mut pages = Vec::new();
    let mut before = Some(String::new());
    while let Some(token) = before {
        let query = [("erasable", "1"), ("prefix", prefix), ("limit", "2"), ("before", &token)];
        let page = get_page(server, MAIN_TOKEN, "/history", &query);
        pages.push(page["names"].as_array().unwrap().clone());
        before = page["next"].as_str().map(str::to_owned);
    }
    pages
}

fn all_names(server: &AuthRelay) -> Vec<Value> {
    name_pages(server, "").concat()
}

fn assert_no_file_contains(server: &AuthRelay, text: &str) {
    for file in fs::read_dir(server.files.0.join("data")).unwrap() {
        let content = fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&content).contains(text));
    }
}

/// Starts a server that responds with what `respond` returns for each request's method and target.
fn start_mock(mut respond: impl FnMut(&str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&socket).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let body = respond(head[0].trim_end_matches(" HTTP/1.1"));
            let kind = if body.starts_with(':') { "text/event-stream" } else { "application/json" };
            write!(socket, "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nConnection: close\r\n\r\n{body}").unwrap();
        }
    });
    address
}

fn assert_prefix_is_erased_exactly(server: &AuthRelay, other: &AuthRelay) {
    let erased = ["org/", "org/a", "org/a~live", "org/b c+*&", "org/é"];
    let kept = ["org", "org0", "org2/a", "zed"];
    publish_sessions(other, &[&erased[..], &kept].concat());
    assert_eq!(all_names(server), [&kept[..1], &erased, &kept[1..]].concat());

    for token in [eraser("org/a*"), eraser("org/"), token_with_grants(json!({"read": true}))] {
        expect_failure(run(server, &token, &["erase", "--prefix=org/"]), "permission to erase every session");
    }
    expect_erased(run(server, &eraser("org/*"), &["erase", "--prefix=org/"]), &erased);
    assert_eq!(all_names(other), kept);
    expect_erased(run(server, &eraser("org/*"), &["erase", "--prefix=org/"]), &[]);
}

#[test]
fn erasing_a_prefix_reaches_evicted_sessions_and_leaves_no_name_in_the_files() {
    let server = start_relay(&[("AEP_MAX_SESSIONS", "2")]);
    assert_prefix_is_erased_exactly(&server, &server);

    let server = start_relay(&[("AEP_MAX_SESSIONS", "2"), ("AEP_HISTORY", "on")]);
    assert_prefix_is_erased_exactly(&server, &server);
    assert_no_file_contains(&server, "org/");
}

#[test]
fn erasing_a_prefix_reaches_the_names_of_expired_sessions_after_a_restart() {
    let settings = [("AEP_HISTORY", "on"), ("AEP_HISTORY_AGE", "1s")];
    let mut first = start_relay(&settings);
    publish_sessions(&first, &["org/old", "other"]);
    wait_until("both have expired", || get_page(&first, MAIN_TOKEN, "/history", &[])["sessions"] == json!([]));
    assert!(first.relay.terminate().success());
    let data = first.files.0.join("data");
    let data = ("AEP_DATA_DIR", data.to_str().unwrap());

    let mut without_history = start_relay(&[data]);
    expect_failure(run(&without_history, MAIN_TOKEN, &["erase", "--prefix=org/"]), "the history is off");
    assert!(without_history.relay.terminate().success());

    let server = start_relay(&[settings[0], settings[1], data]);
    expect_erased(run(&server, &eraser("org/*"), &["erase", "--prefix=org/"]), &["org/old"]);
    assert_eq!(all_names(&server), ["other"]);
}

#[test]
fn erasing_a_prefix_reaches_a_question_whose_session_is_forgotten() {
    let server = start_relay(&[("AEP_MAX_SESSIONS", "1"), ("AEP_CORES", "1")]);
    server.publish(&[event("org/asked", 0).kind("attention.requested").build()]);
    // These displace the session's tombstone.
    let others = Vec::from_iter((0..5000).map(|number| event(&format!("s{number}"), 0).build()));
    others.chunks(500).for_each(|batch| server.publish(batch));

    expect_erased(run(&server, MAIN_TOKEN, &["erase", "--prefix=org/"]), &["org/asked"]);
    assert_eq!(get_page(&server, MAIN_TOKEN, "/questions", &[])["questions"], json!([]));
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_cluster_erases_a_prefix_also_once_its_index_is_full() {
    let nats = crate::nats::Nats::start();
    let server = start_in_cluster(&nats, &[("AEP_MAX_SESSIONS", "2"), ("AEP_CLUSTER_COLD_BYTES", "3MiB")]);
    assert_prefix_is_erased_exactly(&server, &start_in_cluster(&nats, &[]));

    let dropped = ["org/a", "org/a~live", "org/b", "org/c", "org/d"];
    publish_sessions(&server, &dropped);
    server.publish(&[event("org/a", 1).build()]);
    // These displace the sessions above from the index, and their tombstones from memory.
    let others = Vec::from_iter((0..5000).map(|number| event(&format!("s{number}"), 0).build()));
    others.chunks(500).for_each(|batch| server.publish(batch));
    publish_sessions(&server, &["org/new"]);

    let first_page = get_page(&server, MAIN_TOKEN, "/history", &[("erasable", "1"), ("prefix", "org/")]);
    assert_eq!(first_page["names"], json!(["org/new"]));
    let searched = json!([["org/new"], ["org/a", "org/a~live"], ["org/b", "org/c"], ["org/a", "org/d"]]);
    assert_eq!(json!(name_pages(&server, "org/")[..4]), searched);

    let beyond_the_stream = [("erasable", "1"), ("before", "!1-99999999")];
    assert_eq!(get_page(&server, MAIN_TOKEN, "/history", &beyond_the_stream)["incomplete"], true);

    expect_erased(run(&server, &eraser("org/*"), &["erase", "--prefix=org/"]), &[&dropped[..], &["org/new"]].concat());
    expect_erased(run(&server, &eraser("org/*"), &["erase", "--prefix=org/"]), &[]);
    for (session, events) in [("org/a", 0), ("org/d", 0), ("s0", 1)] {
        let page = get_page(&server, MAIN_TOKEN, "/history", &[("session", session)]);
        assert_eq!(page["events"].as_array().unwrap().len(), events, "{session}");
    }
}

#[test]
fn names_that_look_like_the_token_of_a_search_page_are_listed() {
    let server = start_relay(&[]);
    let names = ["!", "!!", "!!1-2", "!0", "!1-2", "!1-3", "!1-4"];
    publish_sessions(&server, &names);
    assert_eq!(all_names(&server), names);

    let search = server.request_and_read_response(MAIN_TOKEN, "GET /history?erasable=1&before=!1-2", "");
    assert_eq!(search.status, 400);
}

#[test]
fn a_name_that_no_url_can_hold_fails_the_erasure_but_does_not_save_the_others() {
    let server = start_relay(&[]);
    publish_sessions(&server, &[&format!("org/{}", "a".repeat(70_000)), "org/b"]);

    let outcome = run(&server, MAIN_TOKEN, &["erase", "--prefix=org/"]);
    assert_eq!(outcome.1, ["erased org/b"]);
    expect_failure(outcome, "longer than 16 KiB");
}

#[test]
fn a_name_that_the_relay_refuses_does_not_save_the_later_ones() {
    let server = start_relay(&[("AEP_HEAD_BYTES", "8KiB")]);
    publish_sessions(&server, &["org/a", &format!("org/{}", "b".repeat(9000)), "org/c"]);

    let outcome = run(&server, MAIN_TOKEN, &["erase", "--prefix=org/"]);
    assert_eq!(outcome.1, ["erased org/a", "erased org/c"]);
    expect_failure(outcome, "cannot erase org/bbb");
}

#[test]
fn erase_refuses_a_prefix_that_may_end_within_a_name() {
    let server = start_relay(&[]);
    for prefix in ["", "org", "org1", "orgé", "orge\u{301}", "客户", "org٣", "org/*"] {
        assert_eq!(run(&server, MAIN_TOKEN, &["erase", "--prefix", prefix]).0, 2, "{prefix}");
    }
    for prefix in ["org/", "org:", "org-", "客户／"] {
        expect_erased(run(&server, MAIN_TOKEN, &["erase", "--prefix", prefix]), &[]);
    }
    assert_eq!(run(&server, MAIN_TOKEN, &["erase"]).0, 2);
    assert_eq!(run(&server, MAIN_TOKEN, &["erase", "s", "--prefix=org/"]).0, 2);
}

#[test]
fn erasing_a_session_also_erases_its_live_session_and_no_other() {
    let server = start_relay(&[]);
    publish_sessions(&server, &["a", "a~live", "a~live2", "b~live", "c", "c~live"]);

    expect_erased(run(&server, &eraser("a"), &["erase", "a"]), &["a"]);
    expect_erased(run(&server, MAIN_TOKEN, &["erase", "b"]), &["b"]);
    assert_eq!(all_names(&server), ["a~live2", "c", "c~live"]);
    assert_eq!(server.replay(MAIN_TOKEN, "all").len(), 3);

    expect_failure(run(&server, &eraser("c~live"), &["erase", "c"]), "403");
    expect_failure(run(&server, &eraser("a"), &["erase", "c~live"]), "403");
    expect_erased(run(&server, &eraser("c~live"), &["erase", "c~live"]), &["c~live"]);

    expect_failure(run(&server, MAIN_TOKEN, &["erase", "c*"]), "use --prefix");
    let response = server.request_and_read_response(MAIN_TOKEN, "DELETE /history?session=c*", "").json();
    assert!(response["warnings"][0].as_str().unwrap().contains("nothing was erased"), "{response}");
    assert_eq!(all_names(&server), ["a~live2", "c"]);
}

fn assert_one_request_erases_the_live_session(server: &AuthRelay, other: &AuthRelay) {
    let delete = |token: &str, query: &str| {
        server.request_and_read_response(token, &format!("DELETE /history?session={query}"), "")
    };

    // With this many names, some live sessions have another owner than their sessions.
    for number in 0..8 {
        let name = format!("chat{number}");
        publish_sessions(other, &[&name, &format!("{name}~live")]);
        let response = delete(&eraser(&name), &format!("{name}{}", ["&wait=0", ""][number % 2]));
        assert_eq!(response.json(), json!({"session": name, "erased": true}));
    }

    publish_sessions(other, &["b~live", "c", "c~live", "c~live~live", "d~live"]);
    assert_eq!(delete(MAIN_TOKEN, "b").json()["erased"], true);
    assert_eq!(delete(MAIN_TOKEN, "b").json()["erased"], false);
    assert_eq!(delete(MAIN_TOKEN, "c~live").json()["erased"], true);
    assert_eq!(delete(&eraser("d~live"), "d").status, 403);

    // The live session's name is too long to be listed.
    let longest = "e".repeat(16 << 10);
    publish_sessions(other, &[&longest, &format!("{longest}~live")]);
    assert_eq!(delete(MAIN_TOKEN, &longest).json()["erased"], true);

    assert_eq!(all_names(other), ["c", "c~live~live", "d~live"]);
    assert_eq!(other.replay(MAIN_TOKEN, "all").len(), 3);
}

#[test]
fn one_request_erases_a_session_and_its_live_session_from_memory_and_the_files() {
    let settings = [("AEP_CORES", "4"), ("AEP_HEAD_BYTES", "32KiB"), ("AEP_HISTORY", "on")];
    let server = start_relay(&settings[..2]);
    assert_one_request_erases_the_live_session(&server, &server);

    let server = start_relay(&settings);
    assert_one_request_erases_the_live_session(&server, &server);
    assert_no_file_contains(&server, "chat");
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn one_request_erases_a_session_and_its_live_session_from_a_cluster() {
    let nats = crate::nats::Nats::start();
    let server = start_in_cluster(&nats, &[("AEP_HEAD_BYTES", "32KiB")]);
    assert_one_request_erases_the_live_session(&server, &start_in_cluster(&nats, &[]));
}

#[test]
fn a_live_session_in_an_unused_history_fails_the_erasure_of_its_session() {
    let mut first = start_relay(&[("AEP_HISTORY", "on")]);
    publish_sessions(&first, &["a~live"]);
    assert!(first.relay.terminate().success());

    let server = start_relay(&[("AEP_DATA_DIR", first.files.0.join("data").to_str().unwrap())]);
    publish_sessions(&server, &["a"]);
    assert_eq!(server.request_and_read_response(MAIN_TOKEN, "DELETE /history?session=a", "").status, 501);
    assert_eq!(all_names(&server), [""; 0]);
}

#[test]
fn erase_gives_up_on_a_session_that_keeps_being_written() {
    let address = start_mock(|_| json!({"names": ["org/a"], "erased": true, "cursor": "c"}).to_string());
    expect_failure(run_at(address, MAIN_TOKEN, &["erase", "--prefix=org/"]), "org/a is still listed");
}

#[test]
fn erase_fails_if_a_response_has_no_list_of_names() {
    let address = start_mock(|_| json!({"sessions": [], "erased": false, "cursor": "c"}).to_string());
    expect_failure(run_at(address, MAIN_TOKEN, &["erase", "--prefix=org/"]), "sessions may remain");
}

/// The reference relay is such a relay.
#[test]
fn tail_checks_the_names_in_the_stream_of_a_relay_that_ignores_the_prefix() {
    let events = ["org/a", "org2/a"].map(|session| event(session, 0).build());
    let stream = format!(": open\n\ndata: {}\n\ndata: {}\n\n: replay-complete\n\n", events[0], events[1]);
    let address = start_mock(move |request| {
        if request.starts_with("GET /stream") {
            return stream.clone();
        }
        json!({"sessions": [{"session": "org/a"}, {"session": "org2/a"}], "cursor": "c", "aep": "0.1"}).to_string()
    });

    for flag in ["--from=all", "--last=1"] {
        assert_eq!(run_at(address, MAIN_TOKEN, &["tail", "--prefix=org/", "--no-follow", flag]).1, events[..1]);
    }
}

#[test]
fn tail_exports_a_prefix_and_a_changed_prefix_does_not_reuse_the_cursor() {
    let server = start_relay(&[]);
    let events = ["b/1", "a/1", "c/1"].map(|session| event(session, 0).build());
    events.iter().for_each(|event| server.publish(std::slice::from_ref(event)));
    let tail = |flags: &[&str]| run(&server, MAIN_TOKEN, &[&["tail"], flags].concat()).1;

    for flags in [["--no-follow", "--json"], ["--no-follow", "--last=1"], ["--ws", "--from=all"]] {
        assert_eq!(tail(&["--prefix=a/", "-n=1", flags[0], flags[1]]), events[1..2], "{flags:?}");
    }

    let positions = format!("--positions={}", server.files.0.join("tail.json").display());
    assert_eq!(tail(&["--prefix=a/", "--no-follow", &positions]), events[1..2]);
    assert_eq!(tail(&["--prefix=a/", "--no-follow", &positions]), [""; 0]);
    assert_eq!(tail(&["--prefix=b/", "--no-follow", &positions]), events[..1]);
}

#[test]
fn pub_skips_only_the_commands_of_an_export_and_only_on_request() {
    let server = start_relay(&[]);
    let kept =
        [event("s", 0).build(), event("s", 1).kind("control.accepted").build(), dismissal_event("s", "q").build()];
    let commands = ["control.cancel", "x.acme.control.restart"].map(|kind| command_event(kind, "s").build());
    let file = server.files.0.join("export");
    fs::write(&file, [&commands[..1], &kept[..1], &commands[1..], &kept[1..]].concat().join("\n")).unwrap();
    let file = file.to_str().unwrap();

    expect_failure(run(&server, MAIN_TOKEN, &["pub", file]), "--skip-commands");
    let (status, _, notices) = run(&server, MAIN_TOKEN, &["pub", file, "--skip-commands", "--rate=1000"]);
    assert_eq!((status, &*notices), (0, "aep-relay: commands skipped: 2\n"));
    assert_eq!(server.replay(MAIN_TOKEN, "all"), kept);
}
