//! The directory: a disk that is full for a while, and starts that must not be (contract §5).

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Output;
use std::slice::from_ref;
use std::thread;

use serde_json::{Value, json};

use crate::client::{Server, Stream, event, task, tracked, with};
use crate::support::{Options, wait_until};

/// From now on no file of the relay takes a byte, or everything is as before.
fn fill_disk(server: &Server, full: bool) {
    let most = if full { 0 } else { rlimit::INFINITY };
    let limit = Some((most, rlimit::INFINITY));
    rlimit::prlimit(server.pid().cast_signed(), rlimit::Resource::FSIZE, limit, None).expect("a limit can be set");
}

#[test]
fn while_the_disk_is_full_the_untracked_goes_on_and_the_tracked_is_refused() {
    let server = Server::start(|options| {
        // To write beyond the limit is an error then, and not the end of the process.
        options.before("trap '' XFSZ");
    });
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let mut other = Stream::first(&server, "other");
    let before = task();
    server.accept("s", from_ref(&before));
    stream.expect(from_ref(&before));
    fill_disk(&server, true);
    for _ in 0..3 {
        let refused = task();
        let response = server.post_to("s", refused.to_string());
        assert_eq!(response.status, 500, "{}", response.text());
        let outcome = response.json();
        let error = &outcome["errors"][0]["error"];
        assert_eq!((&outcome["accepted"], &outcome["rejected"]), (&json!(0), &json!(1)), "{outcome}");
        assert_eq!((&error["code"], &error["retryable"]), (&json!("internal_error"), &json!(true)));
        let rejected = stream.skip_to("event.rejected");
        assert_eq!((&rejected["causation_id"], &rejected["source"]), (&refused["id"], &json!("harness:aep-relay")));
        let untracked = event("tool.call.started", json!({}));
        server.accept("other", from_ref(&untracked));
        other.expect(&[untracked]);
    }
    fill_disk(&server, false);
    let mut after = task();
    wait_until("tracked events are taken again", || {
        after = task();
        server.post_to("s", after.to_string()).status == 202
    });
    let pending = server.get("/aep/api/pending").json();
    let ids: Vec<&Value> = pending["records"].as_array().unwrap().iter().map(|record| &record["event_id"]).collect();
    assert_eq!(ids, [&before["id"], &after["id"]], "nothing of what was refused");
}

/// Blocks the relay's commits until the connection is dropped.
fn stall_disk(server: &Server) -> rusqlite::Connection {
    let file = rusqlite::Connection::open(server.directory().join("delivery.db")).unwrap();
    file.execute_batch("BEGIN IMMEDIATE").unwrap();
    file
}

#[test]
fn while_the_disk_stalls_a_task_is_not_sent_and_untracked_events_go_on() {
    let server = Server::plain();
    let [mut ordered, mut queued] = ["ordered", "queued"].map(|session| Stream::first(&server, session));
    server.subscribe("ordered", &mut ordered, tracked());
    server.subscribe("queued", &mut queued, with(tracked(), "prefetch", 1));
    let file = stall_disk(&server);
    let (task, mark) = (task(), event("tool.call.started", json!({})));
    thread::scope(|scope| {
        let answer = scope.spawn(|| server.post_to("ordered", task.to_string()).status);
        wait_until("the relay has the task", || server.stat("pending") == 2);
        server.accept("ordered", from_ref(&mark));
        let mut late = Stream::join(&server, "ordered");
        for _ in 0..16 {
            let untracked = event("tool.call.started", json!({}));
            server.accept("queued", from_ref(&untracked));
            queued.expect(&[untracked]);
        }
        let pending = server.get("/aep/api/pending").json();
        assert!(pending["records"].as_array().unwrap().iter().all(|record| record["attempts"] == 0), "{pending}");
        assert!(!answer.is_finished(), "nothing is promised that is not stored");
        drop(file);
        assert_eq!(answer.join().unwrap(), 202);
        [&mut ordered, &mut late].into_iter().for_each(|stream| stream.expect(&[task.clone(), mark.clone()]));
        queued.expect_tasks(from_ref(&task));
    });
}

#[test]
fn a_task_whose_commit_fails_reaches_no_stream_and_its_retry_runs_once() {
    for filter in [tracked(), with(tracked(), "prefetch", 5)] {
        let server = Server::start(|options| _ = options.before("trap '' XFSZ"));
        let mut stream = Stream::first(&server, "s");
        server.subscribe("s", &mut stream, filter);
        let mark = event("tool.call.started", json!({}));
        server.accept("s", from_ref(&mark));
        server.open("publisher");
        let tasks = [task(), task()];
        fill_disk(&server, true);
        assert_eq!(server.post_to("publisher", tasks[0].to_string()).status, 500);
        fill_disk(&server, false);
        wait_until("the retry is stored", || server.post_to("publisher", tasks[0].to_string()).status == 202);
        server.submit(&tasks[1..]);
        stream.expect_tasks(&tasks);
        if server.subscriptions()[0]["filter"]["prefetch"].is_null() {
            Stream::resume(&server, "s", mark["id"].as_str().unwrap()).expect_tasks(&tasks);
        }
    }
}

/// Returns a relay with two dead letters, and the requests that delete the first and redrive the second.
fn with_dead_letters() -> (Server, [(&'static str, String); 2]) {
    let server = Server::start(|options| _ = options.token("sesame").before("trap '' XFSZ"));
    server.enrol("s", tracked());
    server.submit(&[(); 2].map(|()| with(task(), "expires_at", "2020-01-01T00:00:00Z")));
    wait_until("both have expired", || server.stat("deadLettered") == 2);
    let letters = server.get("/aep/api/dlq").json();
    let path = |index: usize| format!("/aep/api/dlq/{}", letters["records"][index]["id"].as_str().unwrap());
    (server, [("DELETE", path(0)), ("POST", format!("{}/redrive", path(1)))])
}

#[test]
fn deleting_or_redriving_a_dead_letter_is_stored_before_the_response() {
    let (mut server, requests) = with_dead_letters();
    for ((method, path), (status, letters, pending)) in requests.iter().zip([(204, 1, 0), (202, 0, 1)]) {
        assert_eq!(server.request(method, path, &[], b"").status, status);
        server.crash_into(|options| _ = options.token("sesame"));
        assert_eq!((server.stat("deadLettered"), server.stat("pending")), (letters, pending));
    }
}

#[test]
fn deleting_or_redriving_a_dead_letter_gets_503_if_its_commit_fails() {
    for index in 0..2 {
        let (server, requests) = with_dead_letters();
        let (method, path) = &requests[index];
        fill_disk(&server, true);
        assert_eq!(server.request(method, path, &[], b"").status, 503, "{method}");
        fill_disk(&server, false);
        assert_eq!((server.stat("deadLettered"), server.stat("pending")), (2, 0));
        wait_until("the request succeeds", || server.request(method, path, &[], b"").status < 300);
        assert_eq!(server.stat("deadLettered"), 1);
    }
}

/// Starts a relay on the directory that must end with one line and status 1.
#[track_caller]
fn refused_start(server: &Server) -> String {
    let mut options = Options::default();
    options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", server.directory().display());
    let Output { status, stdout, stderr } = options.command().output().expect("the binary starts");
    let told = String::from_utf8(stderr).unwrap();
    assert_eq!((status.code(), stdout.len()), (Some(1), 0), "{told}");
    assert_eq!(told.lines().filter(|line| line.contains("ERROR") || !line.contains("INFO")).count(), 1, "{told}");
    told
}

#[test]
fn who_removes_the_directory_is_told_with_the_next_event() {
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    std::fs::remove_dir_all(server.directory()).unwrap();
    assert_eq!(server.post_to("s", task().to_string()).status, 500, "nothing is promised that would be lost");
    let untracked = event("tool.call.started", json!({}));
    server.accept("s", &[untracked]);
}

#[test]
fn a_directory_has_one_relay() {
    let server = Server::plain();
    refused_start(&server);
    Stream::first(&server, "s");
}

#[test]
fn a_damaged_file_is_refused_and_left_alone() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    server.accept("s", &[task()]);
    assert!(server.term().success());
    let file = server.directory().join("delivery.db");
    let whole = std::fs::read(&file).expect("the file");
    for damaged in [b"no database at all, but of some length".repeat(200), [&[0; 100], &whole[100..]].concat()] {
        std::fs::write(&file, &damaged).unwrap();
        refused_start(&server);
        assert_eq!(std::fs::read(&file).unwrap(), damaged, "nothing is repaired");
    }
    std::fs::write(&file, &whole).unwrap();
    server.crash();
    assert_eq!(server.get("/aep/api/stats").json()["pending"], 1);
}

#[test]
fn who_does_not_come_back_after_a_restart_has_had_time() {
    let mut server = Server::plain();
    let mut streams = ["back", "gone"].map(|session| Stream::first(&server, session));
    let sent = task();
    for (session, stream) in ["back", "gone"].into_iter().zip(&mut streams) {
        server.subscribe(session, stream, tracked());
    }
    server.accept("back", from_ref(&sent));
    streams.iter_mut().for_each(|stream| stream.expect(from_ref(&sent)));
    server.crash_into(|options| {
        options
            .env("AEP_SESSION_RECOVERY_TIME", 1)
            .env("AEP_SESSION_GRACE_TIME", "0.01")
            .env("AEP_SUBSCRIPTION_EXPIRY", 0);
    });
    let mut back = Stream::join_or_first(&server, "back");
    server.accept("back", &[event("subscription.requested", json!({"types": ["event.dead_lettered"]}))]);
    let letter = back.skip_to("event.dead_lettered");
    assert_eq!(letter["payload"]["error"]["message"], "consumer disconnected");
    assert_eq!(server.get("/aep/api/stats").json()["pending"], 1);
}

#[test]
fn a_clean_stop_keeps_pending_deliveries_and_open_sessions() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let sent = task();
    server.accept("s", from_ref(&sent));
    stream.expect(from_ref(&sent));
    server.open("idle");
    assert!(server.term().success());
    stream.comment("shutting-down");
    stream.expect_end();
    server.crash();
    server.accept("idle", &[task()]);
    let next = task();
    server.accept("s", from_ref(&next));
    let mut again = Stream::join_or_first(&server, "s");
    again.redelivery_of(&sent);
}

#[test]
fn removing_a_database_file_gives_500_and_a_logged_error() {
    for file in ["delivery.db", "delivery.db-wal"] {
        let server = Server::plain();
        server.enrol("s", tracked());
        fs::remove_file(server.directory().join(file)).unwrap();
        assert_eq!(server.post_to("s", task().to_string()).status, 500, "{file}");
        wait_until("the error is logged", || server.stderr().contains(&format!("{file}: the file has been removed")));
    }
}

#[test]
fn new_files_are_private_and_belong_to_the_owner_of_the_directory() {
    let mut server = Server::plain();
    server.kill();
    fs::remove_dir_all(server.directory()).unwrap();
    fs::create_dir(server.directory()).unwrap();
    if fs::metadata(server.directory()).unwrap().uid() == 0 {
        chown(server.directory(), Some(65_534), Some(65_534)).unwrap();
    }
    let owner = fs::metadata(server.directory()).unwrap().uid();
    server.crash_into(|options| _ = options.before("umask 0"));
    for name in ["delivery.db", "delivery.db-wal", "delivery.db-shm", "lock", "reserve"] {
        let file = fs::metadata(server.directory().join(name)).unwrap();
        assert_eq!((file.mode() & 0o777, file.uid()), (0o600, owner), "{name}");
    }
}

#[test]
fn a_pending_event_takes_at_most_one_and_a_half_times_its_size_plus_200_bytes() {
    const COUNT: usize = 200;
    let mut server = Server::plain();
    server.enrol("s", tracked());
    let file = rusqlite::Connection::open(server.directory().join("delivery.db")).unwrap();
    let query = "SELECT (page_count - freelist_count) * 4096 FROM pragma_page_count, pragma_freelist_count";
    let used = || file.query_row(query, [], |row| row.get::<_, u32>(0)).unwrap() as usize;
    let mut sent = Vec::new();
    for size in [1000, 200, 1190, 1340, 2050, 2810, 4100, 6200] {
        let payload = json!("é".repeat((size - task().to_string().len()) / 2));
        let tasks: Vec<Value> = (0..COUNT).map(|_| event("task.submitted", payload.clone())).collect();
        let before = used();
        server.submit(&tasks);
        let each = (used() - before) / COUNT;
        assert!(each <= size * 3 / 2 + 200, "{each} bytes for an event of {size}");
        sent.extend(tasks);
    }
    server.crash();
    let mut stream = Stream::open(&server, "s");
    sent.iter().for_each(|task| assert_eq!(stream.skip_to("task.submitted")["payload"], task["payload"]));
    server.accept("s", &sent.iter().map(crate::client::ack).collect::<Vec<_>>());
    assert_eq!(file.query_row("SELECT count(*) FROM event_tail", [], |row| row.get::<_, u32>(0)).unwrap(), 0);
}
