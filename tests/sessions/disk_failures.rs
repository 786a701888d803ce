//! A temporarily full disk, and data directories on which the relay must refuse to start (protocol §5).
//!
//! On a full disk, an ack that cannot be stored gets 500 too, while untracked events and an activity relay without
//! `--history` keep working. The relay retries every second, and `dlq drop` shrinks the file. A refused start has
//! status 1, and a second relay prints the first one's address.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Output;
use std::slice::from_ref;
use std::thread;

use serde_json::{Value, json};

use crate::harness::{Server, Stream, at_least_once_subscription, new_event, new_task_event, with_json_member};
use crate::support::{Http, Options, request_bytes, wait_until};

/// Simulates a full disk by setting the relay's file size limit to 0, or removes that limit.
pub fn set_disk_full(server: &Server, full: bool) {
    let most = if full { 0 } else { rlimit::INFINITY };
    let limit = Some((most, rlimit::INFINITY));
    rlimit::prlimit(server.pid().cast_signed(), rlimit::Resource::FSIZE, limit, None).expect("a limit can be set");
}

#[test]
fn a_full_disk_rejects_tracked_events_but_delivers_untracked_ones() {
    let server = Server::start(|options| {
        // With SIGXFSZ ignored, a write beyond the limit fails instead of killing the process.
        options.run_shell_before_start("trap '' XFSZ");
    });
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let mut other = Stream::open_for_new_session(&server, "other");
    let before = new_task_event();
    server.post_expecting_accepted("s", from_ref(&before));
    stream.expect_events(from_ref(&before));
    set_disk_full(&server, true);
    for _ in 0..3 {
        let refused = new_task_event();
        let response = server.post_to_session("s", refused.to_string());
        assert_eq!(response.status, 500, "{}", response.text());
        let outcome = response.json();
        let error = &outcome["errors"][0]["error"];
        assert_eq!((&outcome["accepted"], &outcome["rejected"]), (&json!(0), &json!(1)), "{outcome}");
        assert_eq!((&error["code"], &error["retryable"]), (&json!("internal_error"), &json!(true)));
        let rejected = stream.skip_to_event_type("event.rejected");
        assert_eq!((&rejected["causation_id"], &rejected["source"]), (&refused["id"], &json!("harness:aep-relay")));
        let untracked = new_event("tool.call.started", json!({}));
        server.post_expecting_accepted("other", from_ref(&untracked));
        other.expect_events(&[untracked]);
    }
    set_disk_full(&server, false);
    let mut after = new_task_event();
    wait_until("tracked events are taken again", || {
        after = new_task_event();
        server.post_to_session("s", after.to_string()).status == 202
    });
    let pending = server.get("/aep/api/pending").json();
    let ids: Vec<&Value> = pending["records"].as_array().unwrap().iter().map(|record| &record["event_id"]).collect();
    assert_eq!(ids, [&before["id"], &after["id"]], "nothing of what was refused");
}

#[test]
fn no_pipelined_post_overtakes_one_whose_commit_fails() {
    let server = Server::start(|options| _ = options.run_shell_before_start("trap '' XFSZ"));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    set_disk_full(&server, true);

    let requests = [new_task_event(), new_event("tool.call.started", json!({}))].map(|event| {
        let fields = [("Content-Type", "application/json")];
        request_bytes("POST", "/aep/events?session_id=s", &fields, event.to_string().as_bytes())
    });
    let (mut http, response) = Http::send_on_new_connection(&server, requests.concat());

    assert_eq!(response.status, 500);
    http.expect_clean_close();
}

/// Blocks the relay's commits until the connection is dropped.
fn stall_disk(server: &Server) -> rusqlite::Connection {
    let file = rusqlite::Connection::open(server.data_directory().join("delivery.db")).unwrap();
    file.execute_batch("BEGIN IMMEDIATE").unwrap();
    file
}

#[test]
fn while_the_disk_stalls_a_task_is_not_sent_and_untracked_events_go_on() {
    let server = Server::start_default();
    let [mut ordered, mut queued] = ["ordered", "queued"].map(|session| Stream::open_for_new_session(&server, session));
    server.subscribe("ordered", &mut ordered, at_least_once_subscription());
    server.subscribe("queued", &mut queued, with_json_member(at_least_once_subscription(), "prefetch", 1));
    let file = stall_disk(&server);
    let task = new_task_event();
    let mark = new_event("tool.call.started", json!({}));
    thread::scope(|scope| {
        let answer = scope.spawn(|| server.post_to_session("ordered", task.to_string()).status);
        wait_until("the relay has the task", || server.fetch_stats_counter("pending") == 2);
        server.post_expecting_accepted("ordered", from_ref(&mark));
        let mut late = Stream::open_for_existing_session(&server, "ordered");
        for _ in 0..16 {
            let untracked = new_event("tool.call.started", json!({}));
            server.post_expecting_accepted("queued", from_ref(&untracked));
            queued.expect_events(&[untracked]);
        }
        let pending = server.get("/aep/api/pending").json();
        assert!(pending["records"].as_array().unwrap().iter().all(|record| record["attempts"] == 0), "{pending}");
        assert!(!answer.is_finished(), "nothing is promised that is not stored");
        drop(file);
        assert_eq!(answer.join().unwrap(), 202);
        [&mut ordered, &mut late].into_iter().for_each(|stream| stream.expect_events(&[task.clone(), mark.clone()]));
        queued.expect_tasks(from_ref(&task));
    });
}

#[test]
fn a_task_whose_commit_fails_reaches_no_stream_and_its_retry_runs_once() {
    for filter in [at_least_once_subscription(), with_json_member(at_least_once_subscription(), "prefetch", 5)] {
        let server = Server::start(|options| _ = options.run_shell_before_start("trap '' XFSZ"));
        let mut stream = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut stream, filter);
        let mark = new_event("tool.call.started", json!({}));
        server.post_expecting_accepted("s", from_ref(&mark));
        server.open_session("publisher");
        let tasks = [new_task_event(), new_task_event()];
        set_disk_full(&server, true);
        assert_eq!(server.post_to_session("publisher", tasks[0].to_string()).status, 500);
        set_disk_full(&server, false);
        wait_until("the retry is stored", || server.post_to_session("publisher", tasks[0].to_string()).status == 202);
        server.post_from_publisher_session(&tasks[1..]);
        stream.expect_tasks(&tasks);
        if server.list_subscriptions()[0]["filter"]["prefetch"].is_null() {
            Stream::resume(&server, "s", mark["id"].as_str().unwrap()).expect_tasks(&tasks);
        }
    }
}

/// Returns a relay with two dead letters, and the requests that delete the first and redrive the second.
fn start_with_dead_letters() -> (Server, [(&'static str, String); 2]) {
    let server = Server::start(|options| _ = options.token("sesame").run_shell_before_start("trap '' XFSZ"));
    server.open_session_and_subscribe("s", at_least_once_subscription());
    server.post_from_publisher_session(
        &[(); 2].map(|()| with_json_member(new_task_event(), "expires_at", "2020-01-01T00:00:00Z")),
    );
    wait_until("both have expired", || server.fetch_stats_counter("deadLettered") == 2);
    let letters = server.get("/aep/api/dlq").json();
    let path = |index: usize| format!("/aep/api/dlq/{}", letters["records"][index]["id"].as_str().unwrap());
    (server, [("DELETE", path(0)), ("POST", format!("{}/redrive", path(1)))])
}

#[test]
fn deleting_or_redriving_a_dead_letter_is_stored_before_the_response() {
    let (mut server, requests) = start_with_dead_letters();
    for ((method, path), (status, letters, pending)) in requests.iter().zip([(204, 1, 0), (202, 0, 1)]) {
        assert_eq!(server.request(method, path, &[], b"").status, status);
        server.crash_and_restart_with(|options| _ = options.token("sesame"));
        assert_eq!(
            (server.fetch_stats_counter("deadLettered"), server.fetch_stats_counter("pending")),
            (letters, pending)
        );
    }
}

#[test]
fn deleting_or_redriving_a_dead_letter_gets_503_if_its_commit_fails() {
    for index in 0..2 {
        let (server, requests) = start_with_dead_letters();
        let (method, path) = &requests[index];
        set_disk_full(&server, true);
        assert_eq!(server.request(method, path, &[], b"").status, 503, "{method}");
        set_disk_full(&server, false);
        assert_eq!((server.fetch_stats_counter("deadLettered"), server.fetch_stats_counter("pending")), (2, 0));
        wait_until("the request succeeds", || server.request(method, path, &[], b"").status < 300);
        assert_eq!(server.fetch_stats_counter("deadLettered"), 1);
    }
}

/// Starts another relay on the server's directory. Expects one error line and status 1, and returns stderr.
#[track_caller]
fn expect_startup_failure(server: &Server) -> String {
    let mut options = Options::default();
    options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", server.data_directory().display());
    let Output { status, stdout, stderr } = options.build_command().output().expect("the binary starts");
    let output_text = String::from_utf8(stderr).unwrap();
    assert_eq!((status.code(), stdout.len()), (Some(1), 0), "{output_text}");
    assert_eq!(
        output_text.lines().filter(|line| line.contains("ERROR") || !line.contains("INFO")).count(),
        1,
        "{output_text}"
    );
    output_text
}

#[test]
fn removing_the_data_directory_fails_the_next_tracked_post_with_500() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    std::fs::remove_dir_all(server.data_directory()).unwrap();
    assert_eq!(
        server.post_to_session("s", new_task_event().to_string()).status,
        500,
        "nothing is promised that would be lost"
    );
    let untracked = new_event("tool.call.started", json!({}));
    server.post_expecting_accepted("s", &[untracked]);
}

#[test]
fn a_second_relay_cannot_start_on_the_same_data_directory() {
    let server = Server::start_default();
    expect_startup_failure(&server);
    Stream::open_for_new_session(&server, "s");
}

#[test]
fn a_corrupt_database_stops_startup_and_is_left_unchanged() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    server.post_expecting_accepted("s", &[new_task_event()]);
    assert!(server.terminate().success());
    let file = server.data_directory().join("delivery.db");
    let whole = std::fs::read(&file).expect("the file");
    for damaged in [b"no database at all, but of some length".repeat(200), [&[0; 100], &whole[100..]].concat()] {
        std::fs::write(&file, &damaged).unwrap();
        expect_startup_failure(&server);
        assert_eq!(std::fs::read(&file).unwrap(), damaged, "nothing is repaired");
    }
    std::fs::write(&file, &whole).unwrap();
    server.crash_and_restart();
    assert_eq!(server.get("/aep/api/stats").json()["pending"], 1);
}

#[test]
fn pending_delivery_is_dead_lettered_after_recovery_timeout() {
    let mut server = Server::start_default();
    let mut streams = ["back", "gone"].map(|session| Stream::open_for_new_session(&server, session));
    let sent = new_task_event();
    for (session, stream) in ["back", "gone"].into_iter().zip(&mut streams) {
        server.subscribe(session, stream, at_least_once_subscription());
    }
    server.post_expecting_accepted("back", from_ref(&sent));
    streams.iter_mut().for_each(|stream| stream.expect_events(from_ref(&sent)));
    server.crash_and_restart_with(|options| {
        options
            .env("AEP_SESSION_RECOVERY_TIME", 1)
            .env("AEP_SESSION_GRACE_TIME", "0.01")
            .env("AEP_SUBSCRIPTION_EXPIRY", 0);
    });
    let mut back = Stream::open_at_log_end(&server, "back");
    server.post_expecting_accepted(
        "back",
        &[new_event("subscription.requested", json!({"types": ["event.dead_lettered"]}))],
    );
    let letter = back.skip_to_event_type("event.dead_lettered");
    assert_eq!(letter["payload"]["error"]["message"], "consumer disconnected");
    assert_eq!(server.get("/aep/api/stats").json()["pending"], 1);
}

#[test]
fn a_clean_stop_keeps_pending_deliveries_and_open_sessions() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let sent = new_task_event();
    server.post_expecting_accepted("s", from_ref(&sent));
    stream.expect_events(from_ref(&sent));
    server.open_session("idle");
    assert!(server.terminate().success());
    stream.expect_comment("shutting-down");
    stream.expect_end();
    server.crash_and_restart();
    server.post_expecting_accepted("idle", &[new_task_event()]);
    let next = new_task_event();
    server.post_expecting_accepted("s", from_ref(&next));
    let mut again = Stream::open_at_log_end(&server, "s");
    again.skip_to_redelivery(&sent);
}

#[test]
fn removing_a_database_file_gives_500_and_a_logged_error() {
    for file in ["delivery.db", "delivery.db-wal"] {
        let server = Server::start_default();
        server.open_session_and_subscribe("s", at_least_once_subscription());
        fs::remove_file(server.data_directory().join(file)).unwrap();
        assert_eq!(server.post_to_session("s", new_task_event().to_string()).status, 500, "{file}");
        wait_until("the error is logged", || server.stderr().contains(&format!("{file}: the file has been removed")));
    }
}

#[test]
fn new_files_are_private_and_belong_to_the_owner_of_the_directory() {
    let mut server = Server::start_default();
    server.kill();
    fs::remove_dir_all(server.data_directory()).unwrap();
    fs::create_dir(server.data_directory()).unwrap();
    if fs::metadata(server.data_directory()).unwrap().uid() == 0 {
        chown(server.data_directory(), Some(65_534), Some(65_534)).unwrap();
    }
    let owner = fs::metadata(server.data_directory()).unwrap().uid();
    server.crash_and_restart_with(|options| _ = options.run_shell_before_start("umask 0"));
    for name in ["delivery.db", "delivery.db-wal", "delivery.db-shm", "lock", "reserve"] {
        let file = fs::metadata(server.data_directory().join(name)).unwrap();
        assert_eq!((file.mode() & 0o777, file.uid()), (0o600, owner), "{name}");
    }
}

#[test]
fn a_pending_event_takes_at_most_one_and_a_half_times_its_size_plus_200_bytes() {
    const COUNT: usize = 200;
    let mut server = Server::start_default();
    server.open_session_and_subscribe("s", at_least_once_subscription());
    let file = rusqlite::Connection::open(server.data_directory().join("delivery.db")).unwrap();
    let query = "SELECT (page_count - freelist_count) * 4096 FROM pragma_page_count, pragma_freelist_count";
    let used = || file.query_row(query, [], |row| row.get::<_, u32>(0)).unwrap() as usize;
    let mut sent = Vec::new();
    for size in [1000, 200, 1190, 1340, 2050, 2810, 4100, 6200] {
        let payload = json!("é".repeat((size - new_task_event().to_string().len()) / 2));
        let tasks: Vec<Value> = (0..COUNT).map(|_| new_event("task.submitted", payload.clone())).collect();
        let before = used();
        server.post_from_publisher_session(&tasks);
        let each = (used() - before) / COUNT;
        assert!(each <= size * 3 / 2 + 200, "{each} bytes for an event of {size}");
        sent.extend(tasks);
    }
    server.crash_and_restart();
    let mut stream = Stream::open(&server, "s");
    sent.iter().for_each(|task| assert_eq!(stream.skip_to_event_type("task.submitted")["payload"], task["payload"]));
    server.post_expecting_accepted("s", &sent.iter().map(crate::harness::ack_event).collect::<Vec<_>>());
    assert_eq!(file.query_row("SELECT count(*) FROM event_tail", [], |row| row.get::<_, u32>(0)).unwrap(), 0);
}
