//! What `aep-relay move` checks before it copies a key, and before it removes the old copy.

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::json;

use crate::moved_key::*;
use crate::support::*;

const SMALL: [(&str, &str); 1] = [("AEP_HISTORY_BYTES", "4MiB")];
/// A principal can have about 40 open questions.
const FEW_QUESTIONS: [(&str, &str); 3] = [("AEP_CORES", "1"), ("AEP_MAX_BODY", "256KiB"), ("AEP_BUFFER_BYTES", "4MiB")];

fn start_cells(east_settings: &[(&str, &str)]) -> (TestCell, TestCell) {
    (TestCell::start("west", &[]), TestCell::start("east", east_settings))
}

fn event_count(cell: &TestCell, session: &str) -> usize {
    history(&cell.relay, session)["events"].as_array().unwrap().len()
}

/// Checks that the unmarked key fails the check, and that the marked key fails the copy before anything is published.
#[track_caller]
fn expect_check_and_copy_to_fail(west: &TestCell, east: &TestCell, flags: &[&str], reason: &str) {
    expect_refusal(run_move(west, east, &[flags, &["--check"]].concat()), reason);
    assign([west, east], TO_EAST);
    let output = run_move(west, east, flags);
    assert!(String::from_utf8_lossy(&output.stderr).contains("cancel it with the line `acme west`"), "{output:?}");
    expect_refusal(output, reason);
    assert_eq!(request_as_mover(east, "GET", "/history?erasable=1&prefix=acme/", "").json()["names"], json!([]));
}

/// `east` must have a size limit of 4 MiB.
fn refuse_a_key_that_does_not_fit(west: &TestCell, east: &TestCell, remedy: &str) {
    east.relay.publish(&numbered_events("bystander/s", 0..200));
    west.relay.publish(&large_events("acme/s", 50, 100_000));
    expect_check_and_copy_to_fail(west, east, &["--accept-loss"], remedy);
    assert_eq!(event_count(east, "bystander/s"), 200);
}

/// `east` must have a size limit of 4 MiB.
fn repeat_a_copy_that_fits_once(west: &TestCell, east: &TestCell) {
    west.relay.publish(&large_events("acme/s", 25, 100_000));
    assign([west, east], TO_EAST);
    expect_moved(west, east, &[]);
    wait_until("the copy is measured", || east.capacity()["free_bytes"].as_u64().is_some_and(|free| free < 2 << 20));
    expect_moved(west, east, &[]);

    // After a cancelled move, the destination refuses the key but still has the copy.
    assign([west, east], "west");
    west.relay.publish(&numbered_events("acme/s", 25..26));
    assert!(expect_moved(west, east, &["--check"]).ends_with("1 sessions, 26 events, about 1 KiB to copy\n"));
}

/// Assigns the key without its copy, lets clients continue in `east`, and then recovers.
fn merge_after_a_skipped_copy(west: &TestCell, east: &TestCell) {
    let continued = numbered_events("acme/continued", 0..5);
    west.relay.publish(&[&continued[..3], &numbered_events("acme/restarted", 0..2)].concat());
    west.relay.publish(&[question("acme/old", 0, "old")]);
    assign([west, east], TO_EAST);
    assign([west, east], "east");
    east.relay.publish(&continued[3..]);
    east.relay.publish(&[event("acme/restarted", 0).id("again").build(), question("acme/new", 0, "new")]);

    expect_refusal(run_move(west, east, &[]), "if the key was never copied, load a map with the line");
    expect_refusal(run_move(west, east, &["--remove-old-copy"]), "it lacks 6 events");
    assign([west, east], TO_WEST);
    assign([west, east], TO_EAST);
    expect_refusal(run_move(west, east, &["--accept-loss"]), "pass --merge");
    for _ in 0..2 {
        assert_eq!(expect_moved(west, east, &["--merge"]), "copied and verified acme: 3 sessions, 6 events\n");
    }

    assign([west, east], "east");
    expect_moved(west, east, &["--remove-old-copy"]);
    assert_eq!(replay(&east.relay, &[("filter", r#"{"session":"acme/continued"}"#)]), continued);
    assert_eq!(event_count(east, "acme/restarted"), 3);
    assert_eq!(readable_state(&east.relay)["questions"].as_array().unwrap().len(), 2);
}

/// `east` must have the settings [`FEW_QUESTIONS`].
fn keep_the_questions_of_an_earlier_move(west: &TestCell, east: &TestCell) {
    let questions = |key, count| (0..count).map(move |number| question(&format!("{key}/{number}"), 0, "q"));
    let open_count = |key| {
        east.relay.get(&format!("/questions?prefix={key}/&limit=1000")).json()["questions"].as_array().unwrap().len()
    };
    west.relay.publish(&Vec::from_iter(questions("acme", 100)));
    east.assign(&format!("west\nglobex {TO_EAST}"));
    let earlier = Vec::from_iter(questions("globex", 20)).join("\n");
    assert_eq!(request_as_mover(east, "POST", "/events?copy=1", &earlier).status, 202);

    west.assign(TO_EAST);
    east.assign(&format!("{TO_EAST}\nglobex east"));
    expect_refusal(run_move(west, east, &[]), "is open in only one cell");
    assert_eq!(open_count("globex"), 20);
}

#[test]
fn questions_that_do_not_fit_in_a_history_replace_none_of_another_moved_key() {
    let (west, east) = &start_cells(&FEW_QUESTIONS);
    keep_the_questions_of_an_earlier_move(west, east);
}

#[test]
fn the_check_passes_before_the_mark_while_clients_publish() {
    let (west, east) = &start_cells(&[]);
    west.relay.publish(&numbered_events("acme/s", 0..1));
    let is_checked = AtomicBool::new(false);

    let output = thread::scope(|scope| {
        scope.spawn(|| {
            let seqs = (1..100_000).take_while(|_| !is_checked.load(Ordering::Relaxed));
            seqs.for_each(|seq| west.relay.publish(&numbered_events("acme/s", seq..seq + 1)));
        });
        let output = run_move(west, east, &["--check"]);
        is_checked.store(true, Ordering::Relaxed);
        output
    });
    assert!(output.stdout.starts_with(b"acme can move from west to east: 1 sessions"), "{output:?}");
    assert_eq!(east.relay.get("/history?erasable=1&old_copy=1&prefix=acme/").json()["names"], json!([]));
    expect_refusal(run_move(east, west, &["--check"]), "already assigns acme to west");
}

#[test]
fn a_key_without_events_at_the_source_is_refused() {
    let (west, east) = &start_cells(&[]);
    west.relay.publish(&numbered_events("Acme/s", 0..1));
    expect_check_and_copy_to_fail(west, east, &["--accept-loss"], "it has no events of acme");
}

#[test]
fn a_key_that_does_not_fit_in_a_history_moves_once_the_limit_is_raised() {
    let (west, mut east) = start_cells(&SMALL);
    refuse_a_key_that_does_not_fit(&west, &east, "raise its history-bytes");
    east.restart_with(&[("AEP_HISTORY_BYTES", "8MiB")]);
    expect_moved(&west, &east, &[]);
    assert_eq!(event_count(&east, "bystander/s"), 200);
}

#[test]
fn a_full_history_takes_only_a_key_that_displaces_little() {
    let (west, east) = &start_cells(&SMALL);
    let mut filler = large_events("bystander/s", 100, 100_000).into_iter();
    wait_until("the history is full", || {
        east.relay.publish(&Vec::from_iter(filler.by_ref().take(20)));
        filler.len() == 0 && east.capacity()["is_full"] == true
    });

    west.relay.publish(&large_events("acme/small", 1, 20_000));
    expect_refusal(run_move(west, east, &["--check"]), "but the source for 24 hours; raise its history-bytes");
    expect_moved(west, east, &["--check", "--accept-loss"]);
    west.relay.publish(&large_events("acme/large", 10, 100_000));
    expect_check_and_copy_to_fail(west, east, &["--accept-loss"], "would evict other keys' events");
}

#[test]
fn a_repeated_copy_to_a_history_needs_no_room_for_its_earlier_part() {
    let (west, east) = &start_cells(&SMALL);
    repeat_a_copy_that_fits_once(west, east);
}

#[test]
fn a_shorter_retention_needs_the_operators_consent() {
    let (west, east) = (&TestCell::start("west", &[("AEP_HISTORY_AGE", "30d")]), &TestCell::start("east", &[]));
    west.relay.publish(&numbered_events("acme/s", 0..2));
    expect_check_and_copy_to_fail(west, east, &[], "for 24 hours, but the source for 30 days; raise its history-age");
    expect_moved(west, east, &["--accept-loss"]);
}

#[test]
fn only_an_event_above_max_body_stops_a_copy_to_a_cell_with_low_limits() {
    let limits = [("AEP_MAX_BODY", "64KiB"), ("AEP_MAX_BATCH", "50"), ("AEP_PRINCIPAL_RATE", "200")];
    let (west, east) = &start_cells(&limits);
    west.relay.publish(&[large_events("acme/many", 300, 1000), large_events("acme/large", 1, 70_000)].concat());
    expect_check_and_copy_to_fail(west, east, &["--accept-loss"], "raise its max-body, or erase that session");

    assert_eq!(request_as_mover(west, "DELETE", "/history?session=acme/large", "").status, 200);
    assert_eq!(expect_moved(west, east, &[]), "copied and verified acme: 1 sessions, 300 events\n");
}

#[test]
fn a_key_that_was_assigned_without_its_copy_merges_into_a_history() {
    let (west, east) = &start_cells(&[]);
    merge_after_a_skipped_copy(west, east);
}

#[test]
fn the_old_copy_stays_while_only_it_has_a_question_whose_event_was_evicted() {
    let (west, east) = (&TestCell::start("west", &SMALL), &TestCell::start("east", &[]));
    west.relay.publish(&[question("acme/s", 0, "asked")]);
    west.fill_until(|| event_count(west, "acme/s") == 0);
    assign([west, east], TO_EAST);
    assign([west, east], "east");
    expect_refusal(run_move(west, east, &["--remove-old-copy"]), "such as asked of acme/s");

    assert_eq!(west.relay.get("/questions?prefix=acme/&old_copy=1").json()["questions"][0]["event"]["id"], "asked");
    assert_eq!(west.relay.get("/questions?old_copy=1").status, 400);
    for target in ["/questions?prefix=acme/", "/history?prefix=acme/&old_copy=1"] {
        assert_eq!(west.relay.get(target).status, 421, "{target}");
    }

    assign([west, east], TO_EAST);
    let Output { status, stderr, .. } = run_move(west, east, &["--merge"]);
    let notices = String::from_utf8(stderr).unwrap();
    assert!(status.success() && notices.contains("erased in only one of the cells"), "{notices}");
    assign([west, east], "east");
    east.relay.publish(&[event("acme/s", 1).kind("attention.answered").string_field("subject", "asked").build()]);
    assert_eq!(expect_moved(west, east, &["--remove-old-copy"]), "erased acme/s\n");
}

#[cfg(feature = "cluster")]
mod cluster {
    use std::fs;
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::nats::{JETSTREAM, Nats, ServerSandbox};
    use crate::support::proxy::{Proxy, read_http_head};

    fn start_cluster(name: &str, nats: &Nats, settings: &[(&str, &str)]) -> TestCell {
        let url = nats.url();
        let cell =
            TestCell::start(name, &[&[("AEP_CLUSTER_URL", &*url), ("AEP_CLUSTER_BYTES", "4MiB")], settings].concat());
        cell.assign("west");
        cell
    }

    /// Runs `check` with a history as the source, and a cluster as the destination.
    fn to_a_cluster(check: impl FnOnce(&TestCell, &TestCell, &Nats)) {
        let nats = Nats::start();
        check(&TestCell::start("west", &[]), &start_cluster("east", &nats, &[]), &nats);
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn a_key_that_does_not_fit_in_a_stream_is_refused() {
        to_a_cluster(|west, east, _| refuse_a_key_that_does_not_fit(west, east, "raise its cluster-bytes"));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn a_repeated_copy_to_a_stream_needs_no_room_for_its_earlier_part() {
        to_a_cluster(|west, east, _| repeat_a_copy_that_fits_once(west, east));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn a_key_that_was_assigned_without_its_copy_merges_into_a_stream() {
        to_a_cluster(|west, east, _| merge_after_a_skipped_copy(west, east));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn questions_that_do_not_fit_in_a_cluster_replace_none_of_another_moved_key() {
        let nats = Nats::start();
        keep_the_questions_of_an_earlier_move(
            &TestCell::start("west", &[]),
            &start_cluster("east", &nats, &FEW_QUESTIONS),
        );
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn an_event_above_max_payload_is_found_by_the_check() {
        let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\nmax_payload: 131072"));
        let (west, east) = (&TestCell::start("west", &[]), &start_cluster("east", &nats, &[]));
        west.relay.publish(&[numbered_events("acme/first", 0..2), large_events("acme/s", 1, 200_000)].concat());
        expect_check_and_copy_to_fail(west, east, &["--accept-loss"], "raise the max_payload");
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn the_old_copy_stays_if_nats_has_discarded_the_start_of_the_new_one() {
        to_a_cluster(|west, east, _| {
            west.relay.publish(&large_events("acme/s", 20, 100_000));
            assign([west, east], TO_EAST);
            expect_moved(west, east, &[]);
            assign([west, east], "east");
            east.relay.publish(&numbered_events("acme/s", 20..22));
            let compare = || run_move(west, east, &["--remove-old-copy", "--check"]);
            assert_eq!(compare().stdout, b"east has every event of the old copy of acme\n");

            east.relay.publish(&large_events("bystander/s", 30, 100_000));
            wait_until("the relay has noticed the loss", || !compare().status.success());
            expect_refusal(run_move(west, east, &["--remove-old-copy"]), "such as acme/s");
            assert_eq!(replay(&west.relay, &[("prefix", "acme/"), ("old_copy", "1")]).len(), 20);
            assert_eq!(expect_moved(west, east, &["--remove-old-copy", "--accept-loss"]), "erased acme/s\n");
        });
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn the_copy_waits_for_a_relay_that_lacks_the_mark_and_gets_its_events() {
        let nats = Nats::start();
        let (west, east) = (&start_cluster("west", &nats, &[]), &TestCell::start("east", &[]));
        let own_map = west.directory.join("own-map");
        fs::copy(west.directory.join("map"), &own_map).unwrap();
        let late = west.start_relay(&[("AEP_CELL_MAP", own_map.to_str().unwrap()), ("AEP_RELAY_ID", "late")]);
        west.relay.publish(&numbered_events("acme/s", 0..2));
        west.assign("west");

        east.assign(TO_EAST);
        fs::copy(east.directory.join("map"), west.directory.join("map")).unwrap();
        west.relay.reload();
        let command = || move_command(&west.url(), &east.url(), &["--accept-loss"]);
        expect_refusal(command().env("TEST_AEP_MAP_SETTLING_MS", "0").output().unwrap(), "of the cell west");

        let mut mover = command().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut notices = BufReader::new(mover.stderr.take().unwrap()).lines();
        assert!(notices.any(|line| line.unwrap().contains("the relay late of the cell west has a different map")));
        late.publish(&numbered_events("acme/s", 2..12));
        fs::copy(east.directory.join("map"), &own_map).unwrap();
        late.reload();
        assert_eq!(mover.wait_with_output().unwrap().stdout, b"copied and verified acme: 1 sessions, 12 events\n");
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn a_cluster_with_a_full_index_is_searched_once() {
        let nats = Nats::start();
        let settings = [("AEP_CLUSTER_COLD_BYTES", "4MiB"), ("AEP_MAX_SESSIONS", "1")];
        let (west, east) = (&start_cluster("west", &nats, &settings), &TestCell::start("east", &[]));
        let names = Vec::from_iter((0..140).rev().map(|number| format!("acme/{number}")));
        names.iter().for_each(|name| west.relay.publish(&numbered_events(name, 0..2)));
        west.relay.publish(&Vec::from_iter((0..1500).map(|number| event(&format!("other/{number}"), 0).build())));
        assert!(west.relay.stderr().contains("more sessions than this relay can index"));

        let check = move_command(&west.url(), &east.url(), &["--check"]).env("TEST_AEP_CLIENT_RETRY_MS", "1").output();
        let check = check.unwrap();
        assert!(
            check.status.success() && String::from_utf8_lossy(&check.stderr).contains("clients give up"),
            "{check:?}"
        );

        let requests = Arc::new(Mutex::new(Vec::new()));
        let (log, address) = (Arc::clone(&requests), west.relay.address());
        let proxy = Proxy::with_handler(move |mut client| {
            let head = read_http_head(&mut client.reader)?;
            let (line, headers) = head.split_once("\r\n").unwrap();
            log.lock().unwrap().push(line.to_owned());
            client.forward_to_server(address, format!("{line}\r\nConnection: close\r\n{headers}").as_bytes())
        });
        assign([west, east], TO_EAST);
        let printed =
            program::expect_success(&mut move_command(&format!("http://{}", proxy.address), &east.url(), &[]));
        assert_eq!(printed, "copied and verified acme: 140 sessions, 280 events\n");

        let searches = |line: &&String| match line.contains("/stream") {
            true => !line.contains("session"),
            false => line.contains("erasable=1") && line.contains("&before= ") && !line.contains("searched_to"),
        };
        assert_eq!(requests.lock().unwrap().iter().filter(searches).count(), 1);

        assign([west, east], "east");
        let newest = east.relay.get("/history?prefix=acme/&limit=3").json()["sessions"].take();
        assert_eq!([0, 1, 2].map(|index| &newest[index]["session"]), ["acme/0", "acme/1", "acme/2"]);
        expect_moved(west, east, &["--remove-old-copy"]);
    }
}
