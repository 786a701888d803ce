//! With NATS far away, no job pays a round trip per item. Each NATS consumer costs several, so most tests count those.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use crate::cursors::client::{CursorStream, expected_replay};
use crate::lagging_replicas::hide_pending_records;
use crate::lost_records::{delete_record, publish_record, start_nats_allowing_deletes};
use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox, TOKEN, start_clustered_relay};
use crate::nats_restrictions::nats_account_config;
use crate::restarts::SMALL_BUFFERS;
use crate::support::proxy::DistantLink;
use crate::support::{Http, Relay, Sse, path_with_query, request_bytes, wait_until};
use crate::{events, is_ready, large_events, replay_events_and_notices, resume_after_param, stop_gracefully};

const ROUND_TRIP_MS: u64 = 50;
/// Capacity for about 900 sessions in the index, parts of 128 KiB, and batches of 256 KiB.
const SMALL_LOADS: (&str, &str) = ("AEP_CLUSTER_COLD_BYTES", "3MiB");

/// A relay that is far from NATS, and keeps one event per session in memory.
struct DistantRelay {
    relay: Relay,
    consumers: Arc<AtomicUsize>,
    _proxies: (DistantLink, NatsProxy),
}

impl DistantRelay {
    fn start(nats: &Nats, settings: &[(&str, &str)]) -> Self {
        Self::start_editing_lines(nats, settings, str::to_owned)
    }

    fn start_editing_lines(nats: &Nats, settings: &[(&str, &str)], edit: fn(&str) -> String) -> Self {
        let consumers = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&consumers);
        let proxy = NatsProxy::editing_lines(nats.address(), move |line| {
            counter.fetch_add(line.starts_with("PUB $JS.API.CONSUMER.CREATE").into(), Ordering::SeqCst);
            edit(line)
        });

        let link = DistantLink::to(proxy.address, ROUND_TRIP_MS);
        let settings = [&[("AEP_BUFFER", "1")], settings].concat();
        let relay = start_clustered_relay(&format!("nats://{}", link.address), &settings);
        wait_until("the relay is ready", || is_ready(&relay));

        consumers.store(0, Ordering::SeqCst);
        Self { relay, consumers, _proxies: (link, proxy) }
    }

    /// Sends all requests before it reads any response.
    fn request_together(&self, targets: impl Iterator<Item = String>) -> Vec<Http> {
        let bearer = format!("Bearer {TOKEN}");
        let connections = Vec::from_iter(targets.map(|target| (Http::connect(&self.relay), target)));

        let send = |(mut http, target): (Http, String)| {
            http.send(request_bytes("GET", &target, &[("Authorization", &bearer)], b""));
            http
        };
        connections.into_iter().map(send).collect()
    }

    /// Resumes each session after `seq`, on a connection of its own.
    fn resume_together(&self, sessions: &[Session], seq: u64) -> Vec<Sse> {
        let target =
            |session: &Session| path_with_query("/stream", &[("from", &resume_after_param(&[&session.name], seq))]);
        let pending = self.request_together(sessions.iter().map(target));
        pending.into_iter().map(|http| Sse::from_pending_response(http).0).collect()
    }

    #[track_caller]
    fn expect_resumes(&self, sessions: &[Session], seq: usize) {
        for (mut stream, session) in self.resume_together(sessions, seq as u64).into_iter().zip(sessions) {
            stream.expect_events(&session.events[seq + 1..]);
        }
    }

    #[track_caller]
    fn expect_consumers_at_most(&self, count_max: usize) {
        let count = self.consumers.swap(0, Ordering::SeqCst);
        assert!((1..=count_max).contains(&count), "the relay created {count} NATS consumers");
    }
}

struct Session {
    name: String,
    events: Vec<String>,
}

fn sessions(count: usize, length: u64, event_bytes: usize) -> Vec<Session> {
    let names = (0..count).map(|number| format!("s{number}"));
    names.map(|name| Session { events: large_events(&name, 0..length, event_bytes), name }).collect()
}

/// Publishes the sessions in turns, with `other_megabytes` of another session after their first events.
fn publish_interleaved(relay: &Relay, sessions: &[Session], other_megabytes: u64) {
    for seq in 0..sessions[0].events.len() {
        relay.publish(&Vec::from_iter(sessions.iter().map(|session| &session.events[seq])));
        if seq == 0 {
            large_events("other", 0..20 * other_megabytes, 50_000).chunks(10).for_each(|batch| relay.publish(batch));
        }
    }
}

fn publish_in_small_batches(relay: &Relay, events: &[String]) {
    events.chunks(100).for_each(|batch| relay.publish(batch));
}

fn all_events(sessions: &[Session]) -> Vec<String> {
    sessions.iter().flat_map(|session| session.events.clone()).collect()
}

fn names(sessions: &[Session]) -> Vec<&str> {
    sessions.iter().map(|session| &*session.name).collect()
}

#[test]
#[ignore = "needs nats-server"]
fn a_crowd_that_resumes_shares_its_reads_within_the_documented_consumer_limit() {
    let account = nats_account_config("{ max_consumers: 3 }", "");
    let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\n{account}"));
    let distant = DistantRelay::start(&nats, &[]);
    let sessions = sessions(100, 4, 10);
    publish_interleaved(&distant.relay, &sessions, 0);

    distant.expect_resumes(&sessions, 0);

    distant.expect_consumers_at_most(25);
}

#[test]
#[ignore = "needs nats-server"]
fn resumes_of_sessions_that_span_40_megabytes_share_their_reads_even_without_lists_of_subjects() {
    let nats = Nats::start();
    let sessions = sessions(100, 4, 10);
    let near = nats.start_ready_relay(&[]);
    publish_interleaved(&near, &sessions, 40);

    // Depending on its version, NATS ignores or refuses an unknown member.
    let edits: [fn(&str) -> String; 2] = [str::to_owned, |line| line.replace("filter_subjects", "unknown_setting")];
    for edit in edits {
        let distant = DistantRelay::start_editing_lines(&nats, &SMALL_BUFFERS, edit);
        distant.expect_resumes(&sessions, 0);
        // Requests that miss the shared read may be too few for another pass.
        distant.expect_consumers_at_most(75);
    }
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn one_resume_of_many_scattered_sessions_reads_only_their_records() {
    static OTHER_EVENTS: AtomicUsize = AtomicUsize::new(0);
    let nats = Nats::start();
    let sessions = sessions(12, 4, 10);
    let near = nats.start_ready_relay(&[]);
    publish_interleaved(&near, &sessions, 4);
    stop_gracefully(near);
    let distant = DistantRelay::start_editing_lines(&nats, &[("AEP_CORES", "1")], |line| {
        OTHER_EVENTS.fetch_add(line.contains(r#""session":"other""#).into(), Ordering::SeqCst);
        line.to_owned()
    });
    assert!(OTHER_EVENTS.swap(0, Ordering::SeqCst) > 0);

    let mut replay = replay_events_and_notices(&distant.relay, &resume_after_param(&names(&sessions), 0));

    let mut expected = Vec::from_iter(sessions.iter().flat_map(|session| session.events[1..].to_vec()));
    replay.sort();
    expected.sort();
    assert_eq!(replay, expected);
    distant.expect_consumers_at_most(3);
    assert_eq!(OTHER_EVENTS.load(Ordering::SeqCst), 0);
}

#[test]
#[ignore = "needs nats-server"]
fn resumes_near_the_ends_of_long_sessions_share_their_reads() {
    let nats = Nats::start();
    let near = nats.start_ready_relay(&[SMALL_LOADS]);
    let mut sessions = sessions(40, 3, 45_000);
    sessions.iter().for_each(|session| near.publish(&session.events));
    for session in &mut sessions {
        session.events.extend(events(&session.name, 3..7));
        near.publish(&session.events[3..]);
    }
    let distant = DistantRelay::start(&nats, &[SMALL_LOADS]);

    distant.expect_resumes(&sessions, 3);

    distant.expect_consumers_at_most(20);
}

#[test]
#[ignore = "needs nats-server"]
fn a_shared_read_begins_with_a_small_pull_and_passes_larger_records() {
    static SMALL_PULLS: AtomicUsize = AtomicUsize::new(0);
    let nats = Nats::start();
    let sessions = sessions(2, 3, 300_000);
    let near = nats.start_ready_relay(&[]);
    publish_interleaved(&near, &sessions, 0);
    stop_gracefully(near);
    let distant = DistantRelay::start_editing_lines(&nats, &[("AEP_CORES", "1")], |line| {
        SMALL_PULLS.fetch_add(line.contains(r#""max_bytes":262144,"#).into(), Ordering::SeqCst);
        line.to_owned()
    });

    let replay = replay_events_and_notices(&distant.relay, &resume_after_param(&names(&sessions), 0));

    assert!(replay == [&sessions[0].events[1..], &sessions[1].events[1..]].concat());
    assert!(SMALL_PULLS.load(Ordering::SeqCst) > 0);
}

#[test]
#[ignore = "needs nats-server"]
fn cursors_of_different_sessions_share_their_reads() {
    let nats = Nats::start();
    let distant = DistantRelay::start(&nats, &[]);
    let cursor = CursorStream::open_at_now(&distant.relay, "{}").cursor;
    let sessions = sessions(60, 3, 10);
    publish_interleaved(&distant.relay, &sessions, 0);

    let filters = sessions.iter().map(|session| json!({ "session": session.name }).to_string());
    let targets = filters.map(|filter| path_with_query("/stream", &[("filter", &filter), ("cursor", &cursor)]));
    for (http, session) in distant.request_together(targets).into_iter().zip(&sessions) {
        assert_eq!(CursorStream::from_pending_response(http).read_replay(), expected_replay(&[], &session.events));
    }

    distant.expect_consumers_at_most(30);
}

#[test]
#[ignore = "needs nats-server"]
fn a_cursor_reads_the_sessions_of_its_filter_together_even_if_they_exceed_a_batch() {
    for event_bytes in [10, 3000] {
        let nats = Nats::start();
        let distant = DistantRelay::start(&nats, &[SMALL_LOADS, ("AEP_CORES", "1")]);
        let cursor = CursorStream::open_at_now(&distant.relay, "{}").cursor;
        let sessions = sessions(30, 4, event_bytes);
        publish_interleaved(&distant.relay, &sessions, 0);

        let filter = json!({ "session": names(&sessions) }).to_string();
        let replay = CursorStream::resume(&distant.relay, &filter, &cursor).read_replay();

        assert_eq!(replay, expected_replay(&[], &all_events(&sessions)));
        distant.expect_consumers_at_most(15);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_shared_read_reports_a_lost_record_as_a_single_read_does() {
    for (lost, is_lost_before_start) in [(0, true), (1, false), (2, false)] {
        let nats = start_nats_allowing_deletes();
        let start = || nats.start_ready_relay(&[("AEP_MAX_SESSIONS", "3"), ("AEP_CORES", "1")]);
        let mut relays = [start(), start()];
        let records = Vec::from_iter(events("s", 0..6).chunks(2).map(|pair| publish_record(&nats, &relays[0], pair)));
        for name in ["a", "z", "new1", "new2", "new3"] {
            relays[1].publish(&events(name, 0..3));
        }

        let resume = |relay: &Relay, names: &[&str]| replay_events_and_notices(relay, &resume_after_param(names, 0));
        for relay in &relays {
            wait_until("the relay has read every record", || resume(relay, &["new3"]).len() == 2);
        }

        delete_record(&nats, &records[lost]);
        if is_lost_before_start {
            drop(relays);
            relays = [start(), start()];
        }

        let single = ["a", "s", "z"].map(|name| resume(&relays[0], &[name])).concat();
        assert!(single.iter().any(|line| line.starts_with("replay-exhausted s ")), "{lost}: {single:?}");
        assert_eq!(resume(&relays[1], &["a", "s", "z"]), single, "{lost}");
    }
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_lagging_replica_does_not_shorten_a_shared_read() {
    let (servers, _routes) = Nats::start_cluster();
    let settings = [("AEP_CORES", "1"), ("AEP_CLUSTER_WAIT", "on")];
    let distant = DistantRelay::start_editing_lines(&servers[0], &settings, |line| {
        let mut bytes = line.as_bytes().to_vec();
        hide_pending_records(&mut bytes);
        String::from_utf8(bytes).unwrap()
    });
    let sessions = sessions(2, 3, 10);
    publish_interleaved(&distant.relay, &sessions, 1);

    let replay = replay_events_and_notices(&distant.relay, &resume_after_param(&names(&sessions), 0));

    assert_eq!(replay, [&sessions[0].events[1..], &sessions[1].events[1..]].concat());
}

#[test]
#[ignore = "needs nats-server"]
fn sessions_are_not_loaded_for_clients_that_have_left() {
    let nats = Nats::start();
    let near = nats.start_ready_relay(&[SMALL_LOADS]);
    let sessions = sessions(200, 3, 10);
    publish_in_small_batches(&near, &all_events(&sessions));
    // Once the index has dropped the sessions, each needs a read of its own.
    publish_in_small_batches(
        &near,
        &Vec::from_iter((0..1200).flat_map(|number| events(&format!("later{number}"), 0..1))),
    );
    let distant = DistantRelay::start(&nats, &[SMALL_LOADS, ("AEP_MAX_SESSIONS", "500")]);

    let leaving = distant.resume_together(&sessions[3..], 0);
    let staying = distant.resume_together(&sessions[1..3], 0);
    wait_until("the loads have begun", || distant.consumers.load(Ordering::SeqCst) > 1);
    drop(leaving);

    let history = distant.relay.get("/history?session=s0").json();
    assert_eq!(history["events"].as_array().unwrap().len(), 3);
    for (mut stream, session) in staying.into_iter().zip(&sessions[1..]) {
        stream.expect_events(&session.events[1..]);
    }
    distant.expect_consumers_at_most(100);
}

#[test]
#[ignore = "needs nats-server"]
fn an_erasure_does_not_wait_for_each_of_its_notes() {
    static NOTES: AtomicUsize = AtomicUsize::new(0);
    let nats = Nats::start();
    // After the first note, the proxy holds back acknowledgements until it has seen a second.
    let proxy = NatsProxy::editing_lines(nats.address(), |line| {
        NOTES.fetch_add(line.starts_with(r#"!{"purge""#).into(), Ordering::SeqCst);
        if line.starts_with(r#"{"stream":"#) {
            wait_until("a second note is sent", || NOTES.load(Ordering::SeqCst) != 1);
        }
        line.to_owned()
    });
    let relay = start_clustered_relay(&proxy.url(), &[]);

    // A note covers 80 blocks of 64 records. Publishing `s0` alone puts each of its records in another block.
    let sessions = sessions(64, 81, 0);
    for (seq, event) in sessions[0].events.iter().enumerate() {
        relay.publish(&[event]);
        relay.publish(&Vec::from_iter(sessions[1..].iter().map(|session| &session.events[seq])));
    }

    assert_eq!(relay.request("DELETE", "/history?session=s0", &[], b"").json()["erased"], true);
    assert!(NOTES.load(Ordering::SeqCst) >= 2);
}
