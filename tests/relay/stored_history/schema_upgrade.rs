//! A `history.db` of schema 2, as release 5752bb7 left it when it was killed.
//!
//! It had a limit of 1 MiB, which removed the session `expired` and the events 0 to 20 of `long`. Then `erased` was
//! published and erased, and `unordered` was published. The last events of `long`, and those of `newest`, are not in
//! the index, and most are only in the write-ahead log. Every fifth event is a `run.failed`, and each session has its
//! own agent.

use flate2::read::GzDecoder;

use super::erasure::any_file_contains;
use super::*;

const FIRST_CURSOR: &str = "cBC0tTuanxTAAAAAAAAAAAAAAA";
const CURSOR_AFTER_ERASURE: &str = "cBC0tTuanxTAAAAAAAAABKAAAA";

fn event_ids(events: &[String]) -> Vec<String> {
    events.iter().map(|text| serde_json::from_str::<Value>(text).unwrap()["id"].as_str().unwrap().to_owned()).collect()
}

fn expected_ids(session: &str, seqs: std::ops::Range<u64>) -> Vec<String> {
    seqs.map(|seq| format!("{session}-{seq}")).collect()
}

fn unpack_schema_2_history() -> PathBuf {
    let directory = scratch_directory("history");
    let database: &[u8] = include_bytes!("5752bb7/history.db.gz");
    for (name, packed) in [("history.db", database), ("history.db-wal", include_bytes!("5752bb7/history.db-wal.gz"))] {
        std::io::copy(&mut GzDecoder::new(packed), &mut fs::File::create(directory.join(name)).unwrap()).unwrap();
    }
    directory
}

#[test]
fn erasure_finds_a_session_in_an_unused_schema_2_history() {
    let relay = start_history_relay(&unpack_schema_2_history(), 2, &[("AEP_HISTORY", "off")]);
    let erase = |session| relay.request("DELETE", &format!("/history?session={session}"), &[], b"").status;

    assert_eq!(["long", "newest", "erased"].map(erase), [501, 501, 200]);
}

#[test]
fn a_schema_2_history_keeps_its_events_cursors_and_gap_notices_after_the_upgrade() {
    let directory = unpack_schema_2_history();
    let start = || start_history_relay(&directory, 3, &[("AEP_HISTORY_AGE", "36500d")]);
    for is_first_start in [true, false] {
        let mut relay = start();
        wait_until("the startup message", || relay.stderr().contains(" started address="));
        assert_eq!(relay.stderr().contains("indexing the history of an earlier version"), is_first_start);

        let events = replay_events(&relay, &[]);
        assert_eq!(
            event_ids(&events),
            [expected_ids("unordered", 0..5), expected_ids("long", 21..75), expected_ids("newest", 0..5)].concat()
        );
        assert_eq!(
            CursorStream::resume(&relay, r#"{"session":"expired"}"#, FIRST_CURSOR).read_replay().gaps,
            ["evicted"]
        );
        let later = [&events[..5], &events[54..]].concat();
        assert_eq!(
            CursorStream::resume(&relay, "{}", CURSOR_AFTER_ERASURE).read_replay(),
            expected_replay(&[], &later)
        );
        let resumed = Sse::replay(&relay, &[("from", r#"[{"session":"long","epoch":0,"seq":19}]"#)]);
        assert_eq!(resumed[0], Message::Comment("replay-exhausted long 0:21".to_owned()));
        let filter = r#"{"type":"run.failed","agent":["agent-long","agent-newest"]}"#;
        assert_eq!(
            member_of_each_list_item(&fetch_all_pages(&relay, &[("filter", filter)])[0], "sessions", "events"),
            [1, 11]
        );
        relay.publish(&events[..6]);
        assert_eq!((relay.metric_sum("history_events", ""), relay.metric_sum("history_read_errors", "")), (0, 0));
        relay.kill();
    }
    let relay = start();
    relay.publish(&numbered_events("long", 75..77));
    assert_eq!(relay.request("DELETE", "/history?session=unordered", &[], b"").json()["erased"], true);
    assert!(!any_file_contains(&directory, "unordered"));
    assert_eq!(replay_events(&relay, &[]).len(), 61);
}
