//! Joining with `cursor=last-N`, on every store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use serde_json::{Value, json};

use crate::fixture::*;
use crate::session_prefix::{MAIN_TOKEN, start_relay};
use crate::support::*;

/// An event or a notice of a subscription with a cursor.
#[derive(Debug, PartialEq)]
pub enum Item {
    /// An event, and whether it carries a cursor.
    Event(Value, bool),
    Cursor(String),
    Live,
    Other(Value),
}

/// A subscription with a cursor, on either transport.
pub enum Viewer {
    Stream(Http, VecDeque<String>),
    Socket(Ws),
}

impl Viewer {
    pub fn on_stream(server: &AuthRelay, token: &str, filter: &Value, cursor: &str) -> Self {
        let filter = filter.to_string();
        let request = path_with_query("GET /stream", &[("filter", &filter), ("cursor", cursor)]);
        let mut http = server.send_request(token, &request, &[], "");
        assert_eq!(http.read_response_head().status, 200);
        Self::Stream(http, VecDeque::new())
    }

    pub fn on_socket(server: &AuthRelay, token: &str, filter: &Value, cursor: &str) -> Self {
        let mut ws = server.open_websocket(token, "viewer");
        ws.subscribe("s", &format!(r#""filter":{filter},"cursor":"{cursor}""#));
        Self::Socket(ws)
    }

    pub fn next_item(&mut self) -> Item {
        let (data, has_id) = match self {
            Self::Socket(ws) => (ws.read_json(), false),
            Self::Stream(http, pending) => loop {
                let Some(message) = pending.pop_front() else {
                    let chunk = String::from_utf8(http.read_chunk().unwrap()).unwrap();
                    pending.extend(chunk.split("\n\n").map(str::to_owned));
                    continue;
                };
                if let Some(data) = message.lines().find_map(|line| line.strip_prefix("data: ")) {
                    break (serde_json::from_str(data).unwrap(), message.lines().any(|line| line.starts_with("id: ")));
                }
            },
        };
        match data["cursor"].as_str() {
            _ if data["aep"].is_string() => Item::Event(data, has_id),
            Some(_) if data["live"] == true => Item::Live,
            Some(cursor) => Item::Cursor(cursor.to_owned()),
            None => Item::Other(data),
        }
    }

    /// Returns the events before the first cursor, and that cursor.
    pub fn first_events(&mut self) -> (Vec<Value>, String) {
        let mut events = Vec::new();
        loop {
            match self.next_item() {
                Item::Event(event, false) => events.push(event),
                Item::Cursor(cursor) => return (events, cursor),
                other => panic!("{other:?} came before the first cursor"),
            }
        }
    }

    pub fn next_event(&mut self) -> Value {
        loop {
            match self.next_item() {
                Item::Event(event, _) => return event,
                Item::Cursor(_) | Item::Live => {}
                Item::Other(notice) => panic!("unexpected notice {notice}"),
            }
        }
    }
}

type Subscribe = fn(&AuthRelay, &str, &Value, &str) -> Viewer;

const TRANSPORTS: [Subscribe; 2] = [Viewer::on_stream, Viewer::on_socket];

fn ids_by_session(events: &[Value]) -> BTreeMap<&str, Vec<&str>> {
    let mut sessions = BTreeMap::<_, Vec<_>>::new();
    for event in events {
        sessions.entry(event["session"].as_str().unwrap()).or_default().push(event["id"].as_str().unwrap());
    }
    sessions
}

/// Publishes sessions of many shapes. Returns their events, each session's sorted by position.
fn publish_sessions(home: &AuthRelay) -> Vec<Value> {
    let padding = format!(r#"{{"note":"{}"}}"#, "x".repeat(2000));
    let typed = |session, seq| {
        let kind = if seq % 7 == 0 { "x.test.rare.thing" } else { "x.test.common.thing" };
        event(session, seq).kind(kind).agent(if seq % 2 == 0 { "red" } else { "blue" })
    };
    let mut sorted = Vec::new();
    let mut publish = |events: Vec<String>| {
        home.publish(&events);
        sorted.extend(events);
    };

    publish((0..300).map(|seq| typed("p/long", seq).build()).collect());
    publish((0..300).map(|seq| typed("p/pages", seq).data(&padding).build()).collect());
    publish((0..3).map(|seq| typed("p/short", seq).build()).collect());
    publish((0..60).map(|seq| typed("p/epochs", seq % 40).epoch(seq / 40).build()).collect());
    publish((0..20).map(|seq| typed("private", seq).build()).collect());
    let unsequenced = || event_without_seq("attention.routed", "p/mixed").build();
    publish((0..60).map(|seq| if seq % 3 == 1 { typed("p/mixed", seq).build() } else { unsequenced() }).collect());

    let late = Vec::from_iter((0..80).map(|seq| typed("p/late", seq).build()));
    home.publish(&late[70..]);
    home.publish(&late[..70]);
    sorted.iter().chain(&late).map(|text| serde_json::from_str(text).unwrap()).collect()
}

/// Compares joins at `server` with the plain list `all`.
fn assert_joins_get_the_newest_matches(server: &AuthRelay, all: &[Value]) {
    let names = ["p/long", "p/pages", "p/short", "p/epochs", "p/mixed", "p/late", "p/unknown", "private"];
    let public = token_with_grants(json!({"read": [{"filter": {"session": "p/*"}}]}));
    let red = token_with_grants(json!({"read": [{"filter": {"agent": "red"}}]}));
    type Rule = fn(&Value) -> bool;
    let readers: [(&str, Value, Rule); 4] = [
        (MAIN_TOKEN, json!({}), |_| true),
        (MAIN_TOKEN, json!({"type": "x.test.rare.*"}), |event| event["type"] == "x.test.rare.thing"),
        (&public, json!({}), |event| event["session"] != "private"),
        (&red, json!({}), |event| event["agent"] == "red"),
    ];

    for (token, mut filter, is_wanted) in readers {
        for sessions in names.chunks(1).chain([&names[..]]) {
            filter["session"] = json!(sessions);
            let is_named = |event: &Value| sessions.iter().any(|name| event["session"] == *name);
            let matches = Vec::from_iter(all.iter().filter(|event| is_named(event) && is_wanted(event)).cloned());

            for (count, join) in [1, 8, 50, 1000].into_iter().zip(TRANSPORTS.iter().cycle()) {
                let mut expected = ids_by_session(&matches);
                expected.values_mut().for_each(|ids| drop(ids.drain(..ids.len().saturating_sub(count))));

                let mut viewer = join(server, token, &filter, &format!("last-{count}"));
                assert_eq!(ids_by_session(&viewer.first_events().0), expected, "last-{count} of {filter}");
                assert_eq!(viewer.next_item(), Item::Live, "last-{count} of {filter}");
            }
        }
    }
}

/// Joins again and again while several sessions grow, and resumes from each join's first cursor.
fn assert_joins_continue_without_a_gap_or_repeat(home: &AuthRelay, server: &AuthRelay) {
    let names = ["a", "b", "c", "d", "e"];
    let filter = json!({"session": names});
    let padding = format!(r#"{{"note":"{}"}}"#, "x".repeat(1500));
    let publish_round = |seq| home.publish(&names.map(|name| event(name, seq).data(&padding).build()));
    (0..50).for_each(publish_round);

    let (next_seq, is_done) = (AtomicU64::new(50), AtomicBool::new(false));
    let mut joins = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && next_seq.load(Ordering::Relaxed) < 600 {
                publish_round(next_seq.load(Ordering::Relaxed));
                next_seq.fetch_add(1, Ordering::Relaxed);
            }
        });
        for join in TRANSPORTS.iter().cycle().take(8) {
            let confirmed = next_seq.load(Ordering::Relaxed) - 1;
            let mut viewer = join(server, MAIN_TOKEN, &filter, "last-50");
            joins.push((confirmed, viewer.first_events(), viewer));
        }
        is_done.store(true, Ordering::Relaxed);
    });
    let last_seq = next_seq.into_inner();
    publish_round(last_seq);

    for (confirmed, (first, cursor), viewer) in joins {
        let mut reached = BTreeMap::new();
        for name in names {
            let of_session = first.iter().filter(|event| event["session"] == name);
            let seqs = Vec::from_iter(of_session.map(|event| event["seq"].as_u64().unwrap()));
            assert_eq!(seqs, Vec::from_iter(seqs[0]..seqs[0] + 50));
            assert!(seqs[49] >= confirmed, "{name} ends at {}, before {confirmed}", seqs[49]);
            reached.insert(name, seqs[49]);
        }

        for mut viewer in [viewer, Viewer::on_stream(server, MAIN_TOKEN, &filter, &cursor)] {
            let mut reached = reached.clone();
            while reached.values().any(|seq| *seq < last_seq) {
                let event = viewer.next_event();
                let seq = reached.get_mut(event["session"].as_str().unwrap()).unwrap();
                *seq += 1;
                assert_eq!(event["seq"], *seq);
            }
        }
    }
}

#[test]
fn a_join_gets_the_newest_matches_from_memory() {
    let server = start_relay(&[("AEP_CORES", "3")]);
    assert_joins_get_the_newest_matches(&server, &publish_sessions(&server));
}

#[test]
fn a_join_gets_the_newest_matches_from_a_history_whatever_memory_has() {
    for cache in [("AEP_BUFFER", "20"), ("AEP_MAX_SESSIONS", "2")] {
        let settings = [("AEP_HISTORY", "on"), cache];
        let server = start_relay(&settings);
        assert_joins_get_the_newest_matches(&server, &publish_sessions(&server));
    }
}

#[test]
fn a_join_after_a_crash_gets_stored_and_new_events() {
    let start =
        |files| AuthRelay::start_with(files, HS256, |options| _ = options.token(MAIN_TOKEN).env("AEP_HISTORY", "on"));
    let mut server = start(AuthFiles::new());
    let mut all = publish_sessions(&server);
    server.relay.kill();

    let server = start(server.files);
    let later = numbered_events("p/long", 300..310);
    server.publish(&later);
    all.extend(later.iter().map(|text| serde_json::from_str::<Value>(text).unwrap()));
    assert_joins_get_the_newest_matches(&server, &all);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_join_gets_the_newest_matches_in_a_cluster() {
    use crate::session_prefix::start_in_cluster;

    let nats = crate::nats::Nats::start();
    let home = start_in_cluster(&nats, &[]);
    let small = start_in_cluster(&nats, &[("AEP_BUFFER", "20"), ("AEP_MAX_SESSIONS", "3")]);
    let all = publish_sessions(&home);
    let late = start_in_cluster(&nats, &[("AEP_CORES", "3")]);

    for server in [&home, &small, &late] {
        assert_joins_get_the_newest_matches(server, &all);
    }
    assert_joins_continue_without_a_gap_or_repeat(&home, &small);
}

#[test]
fn a_join_during_publishing_misses_and_repeats_nothing() {
    for settings in [&[("AEP_CORES", "3")][..], &[("AEP_HISTORY", "on"), ("AEP_BUFFER", "20")]] {
        let server = start_relay(settings);
        assert_joins_continue_without_a_gap_or_repeat(&server, &server);
    }
}

#[test]
fn a_join_reads_no_history_if_memory_has_the_newest_events() {
    let server = start_relay(&[("AEP_HISTORY", "on"), ("AEP_BUFFER", "60")]);
    server.publish(&numbered_events("s", 0..200));
    let pages_for = |cursor| {
        Viewer::on_stream(&server, MAIN_TOKEN, &json!({"session": "s"}), cursor).first_events();
        server.relay.metric_sum("history_pages", "")
    };

    assert_eq!(pages_for("last-50"), 0);
    assert!(pages_for("last-70") > 0);
}

#[test]
fn events_that_were_evicted_before_a_join_are_no_gap() {
    let server = start_relay(&[("AEP_BUFFER", "20")]);
    server.publish(&numbered_events("s", 0..100));

    let mut viewer = Viewer::on_socket(&server, MAIN_TOKEN, &json!({"session": "s"}), "last-50");

    let seqs = Vec::from_iter(viewer.first_events().0.iter().map(|event| event["seq"].as_u64().unwrap()));
    assert_eq!((seqs, viewer.next_item()), (Vec::from_iter(80..100), Item::Live));
}

#[test]
fn the_search_covers_the_newest_10000_events_of_a_session() {
    let server = start_relay(&[("AEP_BUFFER", "20000")]);
    let events =
        Vec::from_iter((0..10_002).map(|seq| event("s", seq).agent(if seq < 3 { "red" } else { "blue" }).build()));
    events.chunks(1000).for_each(|batch| server.publish(batch));

    let mut viewer = Viewer::on_stream(&server, MAIN_TOKEN, &json!({"session": "s", "agent": "red"}), "last-50");

    assert_eq!(Vec::from_iter(viewer.first_events().0.iter().map(|event| event["seq"].clone())), [2]);
}

#[test]
fn a_reconnect_resumes_from_its_last_event_id_and_live_0_ends_with_a_cursor() {
    let server = start_relay(&[]);
    server.publish(&numbered_events("s", 0..5));
    let read = |fields: &[(&str, &str)]| {
        let query = [("filter", r#"{"session":"s"}"#), ("cursor", "last-2"), ("live", "0")];
        let mut http = server.send_request(MAIN_TOKEN, &path_with_query("GET /stream", &query), fields, "");
        assert_eq!(http.read_response_head().status, 200);
        let body = String::from_utf8(std::iter::from_fn(|| http.read_chunk()).flatten().collect()).unwrap();
        let data = body.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
        let seqs = Vec::from_iter(data.filter_map(|event| event["seq"].as_u64()));
        (seqs, body.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned())
    };

    let (seqs, id) = read(&[]);
    assert_eq!(seqs, [3, 4]);
    server.publish(&numbered_events("s", 5..9));
    assert_eq!(read(&[("Last-Event-ID", &id)]).0, [5, 6, 7, 8]);
}

#[test]
fn a_join_outside_the_limits_is_refused_with_the_rule() {
    let server = start_relay(&[]);
    let one = json!({"session": "s"});
    let many = |count| json!({"session": Vec::from_iter((0..count).map(|number| format!("s{number}")))});
    let mut ws = server.open_websocket(MAIN_TOKEN, "viewer");

    for (cursor, filter, code, rule) in [
        ("last-0", one.clone(), "invalid-from", "last-1 to last-1000"),
        ("last-1001", one.clone(), "invalid-from", "last-1 to last-1000"),
        ("last-", one.clone(), "invalid-from", "last-1 to last-1000"),
        ("last-+5", one.clone(), "invalid-from", "last-1 to last-1000"),
        ("last-99999999999999999999", one, "invalid-from", "last-1 to last-1000"),
        ("last-5", json!({}), "invalid-from", "names its sessions"),
        ("last-5", json!({"agent": "red"}), "invalid-from", "names its sessions"),
        ("last-5", many(101), "limit-exceeded", "at most 100 sessions"),
    ] {
        let request = path_with_query("GET /stream", &[("cursor", cursor), ("filter", &filter.to_string())]);
        let refusal = server.request_and_read_response(MAIN_TOKEN, &request, "").expect_error(400, code);
        assert!(refusal["detail"].as_str().unwrap().contains(rule), "{refusal}");

        ws.send_text(json!({"type": "subscribe", "id": "s", "filter": filter, "cursor": cursor}).to_string());
        assert_eq!(ws.expect_error(&code.replace("from", "filter"))["detail"], refusal["detail"]);
    }
    assert!(Viewer::on_socket(&server, MAIN_TOKEN, &many(100), "last-1000").first_events().0.is_empty());
}

#[test]
fn a_websocket_prefix_narrows_the_replay_and_live_events_within_the_grants() {
    let server = start_relay(&[]);
    let sessions = ["a/1", "a/2", "ab/1", "b/1"];
    server.publish(&sessions.map(|session| event(session, 0).build()));
    let limited = token_with_grants(json!({"read": [{"filter": {"session": ["a/2", "b/*"]}}]}));

    let mut viewers = [(MAIN_TOKEN, &["a/1", "a/2"][..]), (&limited, &["a/2"])].map(|(token, expected)| {
        let mut ws = server.open_websocket(token, "viewer");
        ws.subscribe("s", r#""prefix":"a/","from":"all""#);
        let mut replayed = Vec::from_iter(expected.iter().map(|_| ws.read_json()["session"].to_string()));
        replayed.sort();
        assert_eq!(replayed, Vec::from_iter(expected.iter().map(|name| json!(name).to_string())));
        ws
    });
    ["b/1", "ab/1", "a/2"].iter().for_each(|session| server.publish(&[event(session, 1).build()]));

    for ws in &mut viewers {
        let live = ws.read_json();
        assert_eq!((&live["session"], &live["seq"]), (&json!("a/2"), &json!(1)));
        ws.send_text(r#"{"type":"subscribe","id":"t","prefix":["a/"]}"#);
        assert_eq!(ws.expect_error("invalid-filter")["detail"], "prefix: must be a string");
        ws.send_text(r#"{"type":"subscribe","id":"u","prefix":"a/*"}"#);
        assert!(ws.read_json()["warnings"][0].as_str().unwrap().starts_with("prefix: a *"));
    }
}
