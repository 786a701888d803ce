//! Reads and erasures through a NATS server that lags or misses a request. A proxy imitates that server.

use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use memchr::memmem;
use serde_json::json;

use crate::cursors::client::{CursorStream, expected_replay};
use crate::history_lists::{FEW_SESSIONS, SMALL_INDEX, overfill_index};
use crate::nats::{Nats, NatsProxy, session_subject, start_clustered_relay};
use crate::support::proxy::{Pipe, Proxy};
use crate::support::{Relay, event, wait_until};
use crate::{events, is_ready, replay_events_and_notices, resume_after_param};

/// Starts a relay whose traffic to and from NATS passes through `edit`.
fn start_relay_behind(nats: &Nats, edit: fn(&mut [u8])) -> (Relay, Proxy) {
    let forward = move |pipe: Pipe| {
        pipe.forward_through_handler(|writer, bytes| {
            let mut bytes = bytes.to_vec();
            edit(&mut bytes);
            writer.write_all(&bytes)
        })
    };
    let server = nats.address();
    let proxy = Proxy::with_handler(move |client| {
        let (to_server, to_client) = client.connect_pipes_to_server(server)?;
        thread::spawn(move || forward(to_server));
        forward(to_client)
    });

    let relay = start_clustered_relay(
        &format!("nats://{}", proxy.address),
        &[SMALL_INDEX, FEW_SESSIONS, ("AEP_CLUSTER_WAIT", "on")],
    );
    wait_until("the relay is ready", || is_ready(&relay));
    (relay, proxy)
}

/// Makes a new consumer seem to have no records, as on a replica that has yet to receive them.
pub(crate) fn hide_pending_records(bytes: &mut [u8]) {
    const MEMBER: &[u8] = b"\"num_pending\":";
    let Some(at) = memmem::find(bytes, MEMBER) else { return };

    for (index, digit) in bytes[at + MEMBER.len()..].iter_mut().take_while(|byte| byte.is_ascii_digit()).enumerate() {
        *digit = if index == 0 { b'0' } else { b' ' };
    }
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_lagging_replica_does_not_shorten_the_replay_of_a_session_that_the_index_has_dropped() {
    let (servers, _routes) = Nats::start_cluster();
    let (relay, _proxy) = start_relay_behind(&servers[0], hide_pending_records);
    relay.publish(&events("earlier", 0..1));
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let (night, _) = overfill_index(&relay);

    let replay = CursorStream::resume(&relay, r#"{"session":"night"}"#, &cursor).read_replay();

    assert_eq!(replay, expected_replay(&[], &night));
    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["night"], 0)), night[1..]);
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_record_that_a_replica_delivers_late_is_not_reported_as_lost() {
    static IS_LATE: AtomicBool = AtomicBool::new(false);
    let (servers, _routes) = Nats::start_cluster();
    let (relay, _proxy) = start_relay_behind(&servers[0], |bytes| {
        hide_pending_records(bytes);
        if IS_LATE.load(Ordering::SeqCst) && memmem::find(bytes, b"CONSUMER.MSG.NEXT").is_some() {
            thread::sleep(Duration::from_millis(700));
        }
    });
    relay.publish(&events("earlier", 0..1));
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    let (dropped, mut indexed) = overfill_index(&relay);
    // The index still has this session, but the relay's memory does not.
    indexed.retain(|event| event.contains(r#""s1500""#));
    IS_LATE.store(true, Ordering::SeqCst);

    for (filter, expected) in [(r#"{"session":"s1500"}"#, indexed), (r#"{"session":"night"}"#, dropped)] {
        let replay = CursorStream::resume(&relay, filter, &cursor).read_replay();
        assert_eq!(replay, expected_replay(&[], &expected), "{filter}");
    }
}

/// Publishes enough new sessions for the index to drop all earlier ones.
fn drop_indexed_sessions(relay: &Relay, prefix: &str) {
    let others = Vec::from_iter((0..2000).flat_map(|number| events(&format!("{prefix}{number}"), 0..1)));
    others.chunks(100).for_each(|batch| relay.publish(batch));
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_session_that_returns_to_the_index_and_is_dropped_again_is_replayed_to_its_new_end() {
    let (servers, _routes) = Nats::start_cluster();
    let (relay, _proxy) = start_relay_behind(&servers[0], hide_pending_records);
    let night = events("night", 0..3);
    relay.publish(&night[..1]);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;

    for seq in 1..3 {
        relay.publish(&night[seq..=seq]);
        drop_indexed_sessions(&relay, &format!("round{seq}-"));

        let replay = CursorStream::resume(&relay, r#"{"session":"night"}"#, &cursor).read_replay();

        assert_eq!(replay, expected_replay(&[], &night[1..=seq]));
    }

    // An erasure moves the end too. Another filter needs a new read.
    assert_eq!(relay.request("DELETE", "/history?session=night", &[], b"").json()["erased"], true);
    let replay = CursorStream::resume(&relay, r#"{"session":["night","day"]}"#, &cursor).read_replay();
    assert_eq!(replay, expected_replay(&[], &[]));
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn cursors_in_a_dropped_session_share_one_search_for_its_end_and_read_no_earlier_events() {
    static SEARCHES: AtomicUsize = AtomicUsize::new(0);
    static EARLIER_EVENTS: AtomicUsize = AtomicUsize::new(0);
    let (servers, _routes) = Nats::start_cluster();
    let (relay, _proxy) = start_relay_behind(&servers[0], |bytes| {
        let contains = |text: &str| memmem::find(bytes, text.as_bytes()).is_some();
        SEARCHES.fetch_add(contains(r#""headers_only":true"#).into(), Ordering::SeqCst);
        EARLIER_EVENTS.fetch_add(contains("before the cursors").into(), Ordering::SeqCst);
    });

    let mut night = events("night", 0..4);
    night[0] = event("night", 0).string_field("subject", "before the cursors").build();
    relay.publish(&night[..1]);
    relay.publish(&night[1..2]);
    let cursors = [2, 3].map(|seq| {
        let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
        relay.publish(&night[seq..=seq]);
        (seq, cursor)
    });
    drop_indexed_sessions(&relay, "other");
    assert_ne!(EARLIER_EVENTS.swap(0, Ordering::SeqCst), 0);

    // The later cursor goes first, so that its cached window cannot serve the earlier one.
    let mut has_searched = Vec::new();
    for (seq, cursor) in cursors.into_iter().rev() {
        let replay = CursorStream::resume(&relay, r#"{"session":"night"}"#, &cursor).read_replay();
        assert_eq!(replay, expected_replay(&[], &night[seq..]));
        has_searched.push(SEARCHES.swap(0, Ordering::SeqCst) > 0);
    }

    assert_eq!(EARLIER_EVENTS.load(Ordering::SeqCst), 0);
    assert_eq!(has_searched, [true, false]);
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_through_a_lagging_replica_causes_no_gap() {
    let nats = Nats::start();
    let (relay, _proxy) = start_relay_behind(&nats, hide_pending_records);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    overfill_index(&relay);

    assert_eq!(relay.request("DELETE", "/history?session=night", &[], b"").json()["erased"], true);

    let replay = CursorStream::resume(&nats.start_ready_relay(&[]), "{}", &cursor).read_replay();
    assert!(replay.gaps.is_empty(), "{:?}", replay.gaps);
    assert!(replay.events.iter().all(|event| !event.contains("night")));
}

#[test]
#[ignore = "needs nats-server"]
fn one_unanswered_purge_request_is_not_reported_as_a_missing_permission() {
    static WAS_MISDIRECTED: AtomicBool = AtomicBool::new(false);
    let nats = Nats::start();
    let (relay, _proxy) = start_relay_behind(&nats, |bytes| {
        if let Some(at) = memmem::find(bytes, b"$JS.API.STREAM.PURGE")
            && !WAS_MISDIRECTED.swap(true, Ordering::SeqCst)
        {
            bytes[at] = b'X';
        }
    });
    relay.publish(&events("s", 0..1));

    let response = relay.request("DELETE", "/history?session=s", &[], b"");

    response.expect_status_and_body(200, r#"{"session":"s","erased":true}"#);
    assert!(WAS_MISDIRECTED.load(Ordering::SeqCst));
}

/// Returns the line that announces a record of `subject`, changed to say that no further record follows.
fn as_last_record(line: &str, subject: &str) -> Option<String> {
    let mut words = Vec::from_iter(line.split(' ').map(str::to_owned));
    if !words[0].ends_with("MSG") || words.get(1)? != subject {
        return None;
    }

    // The reply subject ends with the number of pending records.
    words[3] = format!("{}.0", words[3].rsplit_once('.')?.0);
    Some(words.join(" "))
}

/// Replays the events 2 to 4 of a dropped session, from a replica that has 0 to 2 while the leader discards 0 and 1.
fn check_replay_from_replica_with_discarded_records(replay: fn(&Relay, &str) -> Vec<String>) {
    let (servers, _routes) = Nats::start_cluster();
    let servers = Arc::new(servers);
    let first_kept = Arc::new(AtomicUsize::new(0));
    let subject = session_subject("night");

    let link = NatsProxy::editing_lines(servers[0].address(), {
        let servers = Arc::downgrade(&servers);
        let first_kept = Arc::clone(&first_kept);
        let subject = subject.clone();
        let delivered = AtomicUsize::new(0);
        let has_counted = AtomicBool::new(false);
        move |line| {
            // The leader discards the records in the middle of its first reply, before it counts.
            if line.contains(&format!(r#""{subject}":3"#)) && !has_counted.swap(true, Ordering::SeqCst) {
                let first = first_kept.load(Ordering::SeqCst).to_string();
                let stale = format!(r#""first_seq":{:<1$}"#, 1, first.len());
                return line.replace(&format!(r#""first_seq":{first}"#), &stale);
            }

            let Some(edited) = as_last_record(line, &subject) else { return line.to_owned() };
            let sequence = first_kept.load(Ordering::SeqCst);
            if sequence > 0 && delivered.fetch_add(1, Ordering::SeqCst) == 2 {
                let purge = json!({ "seq": sequence }).to_string();
                servers.upgrade().unwrap()[0].request_json("$JS.API.STREAM.PURGE.AEP_aep", &purge);
                return edited;
            }
            line.to_owned()
        }
    });
    let relay = start_clustered_relay(&link.url(), &[SMALL_INDEX, FEW_SESSIONS, ("AEP_CLUSTER_WAIT", "on")]);
    wait_until("the relay is ready", || is_ready(&relay));

    let night = events("night", 0..5);
    night[..2].chunks(1).for_each(|event| relay.publish(event));
    let last =
        servers[0].request_json("$JS.API.STREAM.MSG.GET.AEP_aep", &json!({ "last_by_subj": subject }).to_string());
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    night[2..].chunks(1).for_each(|event| relay.publish(event));
    drop_indexed_sessions(&relay, "other");
    first_kept.store(last["message"]["seq"].as_u64().unwrap() as usize + 1, Ordering::SeqCst);

    assert_eq!(replay(&relay, &cursor), night[2..]);
    assert_eq!(replay(&relay, &cursor), night[2..], "the cached result");
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn discarded_records_on_a_replica_do_not_shorten_a_resume_by_position() {
    check_replay_from_replica_with_discarded_records(|relay, _| {
        replay_events_and_notices(relay, &resume_after_param(&["night"], 1))
    });
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn discarded_records_on_a_replica_do_not_shorten_a_resume_by_cursor() {
    check_replay_from_replica_with_discarded_records(|relay, cursor| {
        CursorStream::resume(relay, r#"{"session":"night"}"#, cursor).read_replay().events
    });
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_replica_that_is_added_while_the_relay_runs_does_not_shorten_a_replay() {
    let (servers, _routes) = Nats::start_cluster();
    let mut creator = servers[0].start_ready_relay(&[("AEP_CLUSTER_REPLICAS", "1"), ("AEP_CLUSTER_WAIT", "on")]);
    assert!(creator.terminate().success());
    let (relay, _proxy) = start_relay_behind(&servers[0], hide_pending_records);
    let (night, _) = overfill_index(&relay);

    servers[0].grow_to_three_replicas();

    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["night"], 0)), night[1..]);
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_replica_that_lacks_the_notes_of_an_erasure_causes_no_gap_at_a_start() {
    let (servers, _routes) = Nats::start_cluster();
    let first = servers[0].start_ready_relay(&[("AEP_CLUSTER_WAIT", "on")]);
    let cursor = CursorStream::open_at_now(&first, "{}").cursor;
    let kept = crate::erasure::publish_interleaved(&first, 0..3);
    crate::erasure::erase(&first);

    let (relay, _proxy) = start_relay_behind(&servers[0], hide_pending_records);

    assert_eq!(CursorStream::resume(&relay, "{}", &cursor).read_replay(), expected_replay(&[], &kept));
}

/// Replays a dropped session that has had as many records since its erasure as before, from a replica with the old ones.
fn check_replay_from_replica_with_erased_records(replay: fn(&Relay, &str) -> Vec<String>) {
    let (servers, _routes) = Nats::start_cluster();
    let servers = Arc::new(servers);
    let is_replaying = Arc::new(AtomicBool::new(false));

    let link = NatsProxy::editing_lines(servers[0].address(), {
        let servers = Arc::downgrade(&servers);
        let is_replaying = Arc::clone(&is_replaying);
        let subject = session_subject("secret");
        let purge = OnceLock::new();
        move |line| {
            // The purge is postponed until the reader has received the erased record.
            if line.contains(&format!(r#""filter":"{subject}""#)) {
                purge.get_or_init(|| line.trim().to_owned());
                return line.replace(&subject, &session_subject("unused"));
            }

            if let Some(edited) = as_last_record(line, &subject)
                && is_replaying.swap(false, Ordering::SeqCst)
            {
                servers.upgrade().unwrap()[0].request_json("$JS.API.STREAM.PURGE.AEP_aep", purge.get().unwrap());
                return edited;
            }
            line.to_owned()
        }
    });
    let relay = start_clustered_relay(&link.url(), &[SMALL_INDEX, FEW_SESSIONS, ("AEP_CLUSTER_WAIT", "on")]);
    wait_until("the relay is ready", || is_ready(&relay));

    let secret = events("secret", 0..2);
    relay.publish(&secret[..1]);
    crate::erasure::erase(&relay);
    let cursor = CursorStream::open_at_now(&relay, "{}").cursor;
    relay.publish(&secret[1..]);
    drop_indexed_sessions(&relay, "other");
    is_replaying.store(true, Ordering::SeqCst);

    assert_eq!(replay(&relay, &cursor), secret[1..]);
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn erased_records_on_a_replica_do_not_shorten_a_resume_by_position() {
    check_replay_from_replica_with_erased_records(|relay, _| {
        replay_events_and_notices(relay, &resume_after_param(&["secret"], 0))
    });
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn erased_records_on_a_replica_do_not_shorten_a_resume_by_cursor() {
    check_replay_from_replica_with_erased_records(|relay, cursor| {
        CursorStream::resume(relay, r#"{"session":"secret"}"#, cursor).read_replay().events
    });
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_dropped_session_replays_after_an_erasure_whose_purge_was_lost() {
    let (servers, _routes) = Nats::start_cluster();
    let [lost, other] = ["secret", "unused"].map(|session| format!(r#""filter":"{}""#, session_subject(session)));
    let link = NatsProxy::editing_lines(servers[0].address(), move |line| line.replace(&lost, &other));
    let relay = start_clustered_relay(&link.url(), &[SMALL_INDEX, FEW_SESSIONS, ("AEP_CLUSTER_WAIT", "on")]);
    wait_until("the relay is ready", || is_ready(&relay));

    // The purge removes the other session, so the leader's counts look as if it had purged this one.
    let secret = events("secret", 0..2);
    relay.publish(&secret[..1]);
    relay.publish(&events("unused", 0..1));
    crate::erasure::erase(&relay);
    relay.publish(&secret[1..]);
    drop_indexed_sessions(&relay, "other");

    assert_eq!(replay_events_and_notices(&relay, &resume_after_param(&["secret"], 0)), secret[1..]);
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_succeeds_if_no_server_takes_the_first_pull_of_a_reader() {
    let nats = Nats::start();
    let link = NatsProxy::editing_lines(nats.address(), |line| {
        // The reply subject ends with the number of the reader's pull.
        let is_first_pull = line.contains("CONSUMER.MSG.NEXT") && line.contains(".1 ");
        if is_first_pull { line.replace("$JS", "unserved") } else { line.to_owned() }
    });
    let relay = start_clustered_relay(&link.url(), &[]);
    wait_until("the relay is ready", || is_ready(&relay));

    relay.publish(&events("secret", 0..1));
    crate::erasure::erase(&relay);
}
