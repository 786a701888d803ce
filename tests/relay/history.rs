//! `GET /history`: the list of sessions, and one session's events from the newest back.

use serde_json::{Value, json};

use crate::cursor::client::{CursorStream, expected_replay};
use crate::support::*;

fn start_relay(settings: &[(&str, &str)]) -> Relay {
    Relay::start(|options| {
        options.env("AEP_CORES", 3);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

/// Returns all pages of a query.
#[track_caller]
pub fn fetch_all_pages(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<Value> {
    let mut pages: Vec<Value> = Vec::new();
    while let Some(before) = pages.last().map_or(Some(""), |page| page["next"].as_str()) {
        let response = relay.get(&path_with_query("/history", &[parameters, &[("before", before)]].concat()));
        assert_eq!(response.status, 200, "{}", response.text());
        pages.push(response.json());
    }
    pages
}

pub fn member_of_each_list_item(page: &Value, list: &str, member: &str) -> Vec<Value> {
    page[list].as_array().unwrap().iter().map(|item| item[member].clone()).collect()
}

fn parse_event(event: &str) -> Value {
    event.parse().unwrap()
}

#[test]
fn sessions_are_listed_most_recently_active_first_in_pages() {
    let relay = start_relay(&[]);
    let sent: Vec<String> = (0..20).map(|index| event(&format!("s{index}"), 0).build()).collect();
    relay.publish(&sent);
    let again = [event("s3", 1).build(), event("s3", 2).build()];
    relay.publish(&again);
    let pages = fetch_all_pages(&relay, &[("limit", "7")]);
    let names: Vec<Vec<Value>> =
        pages.iter().map(|page| member_of_each_list_item(page, "sessions", "session")).collect();
    let expected: Vec<Value> =
        [3].into_iter().chain((0..20).rev().filter(|at| *at != 3)).map(|at| json!(format!("s{at}"))).collect();
    assert_eq!(names, expected.chunks(7).collect::<Vec<_>>());
    let entry = json!({"session": "s3", "events": 3, "first": parse_event(&sent[3]), "latest": parse_event(&again[1])});
    assert_eq!(pages[0]["sessions"][0], entry);
    let later = [event("s0", 1).build()];
    relay.publish(&later);
    assert_eq!(
        CursorStream::resume(&relay, "{}", pages[0]["cursor"].as_str().unwrap()).read_replay(),
        expected_replay(&[], &later)
    );
}

#[test]
fn a_filtered_list_counts_only_matching_events() {
    let relay = start_relay(&[]);
    let kind = |seq| if seq % 1000 == 500 { "attention.requested" } else { "tool.started" };
    let sent: Vec<String> = (0..3000).map(|seq| event("large", seq).kind(kind(seq)).build()).collect();
    sent.chunks(1000).for_each(|batch| relay.publish(batch));
    relay.publish(&[event("other", 0).build()]);
    let entry =
        json!({"session": "large", "events": 3, "first": parse_event(&sent[500]), "latest": parse_event(&sent[2500])});
    assert_eq!(fetch_all_pages(&relay, &[("filter", r#"{"type":"attention.*"}"#)])[0]["sessions"], json!([entry]));
    let pages = fetch_all_pages(
        &relay,
        &[("session", "large"), ("filter", r#"{"type":"attention.requested"}"#), ("limit", "2")],
    );
    assert_eq!(
        pages.iter().map(|page| json!(member_of_each_list_item(page, "events", "seq"))).collect::<Value>(),
        json!([[1500, 2500], [500]])
    );
}

#[test]
fn pages_reach_the_oldest_retained_event_and_the_cursor_continues_without_a_gap() {
    let relay = start_relay(&[("AEP_BUFFER", "10")]);
    let sent: Vec<String> = (0..14).map(|seq| event("a b", seq).build()).collect();
    relay.publish(&sent[..12]);
    let pages = fetch_all_pages(&relay, &[("session", "a b"), ("limit", "4")]);
    let seqs: Value =
        pages.iter().map(|page| json!([member_of_each_list_item(page, "events", "seq"), page["evicted"]])).collect();
    assert_eq!(seqs, json!([[[8, 9, 10, 11], false], [[4, 5, 6, 7], false], [[2, 3], true]]));
    assert_eq!(pages[0]["last"], json!({"epoch": 0, "seq": 11}));
    relay.publish(&sent[12..]);
    let mut stream = CursorStream::resume(&relay, "{}", pages[0]["cursor"].as_str().unwrap());
    assert_eq!(stream.read_replay(), expected_replay(&[], &sent[12..]));
}

#[test]
fn pages_are_limited_in_bytes_but_hold_at_least_one_item() {
    let relay = start_relay(&[]);
    for (seq, bytes) in [(0, 1_200_000), (1, 400_000), (2, 400_000), (3, 400_000)] {
        let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes));
        relay.publish(&[event("s", seq).data(&data).build()]);
        relay.publish(&[event(&format!("t{seq}"), 0).data(&data).build()]);
    }
    let seqs: Value = fetch_all_pages(&relay, &[("session", "s")])
        .iter()
        .map(|page| json!(member_of_each_list_item(page, "events", "seq")))
        .collect();
    assert_eq!(seqs, json!([[2, 3], [1], [0]]));
    let names: Value = fetch_all_pages(&relay, &[])
        .iter()
        .map(|page| json!(member_of_each_list_item(page, "sessions", "session")))
        .collect();
    assert_eq!(names, json!([["t3"], ["s"], ["t2"], ["t1"], ["t0"]]));
}

#[test]
fn capture_ceiling_applies_to_session_lists_and_event_pages() {
    let relay = start_relay(&[]);
    let sent = event("s", 0).capture("full").data(r#"{"text":"secret"}"#).build();
    relay.publish(&[&sent]);
    for target in ["/history?", "/history?session=s&"] {
        assert!(relay.get(target).text().contains(&sent), "events are returned byte for byte");
        let lowered = relay.get(&format!("{target}capture=none")).text();
        assert!(lowered.contains(r#""capture":"none""#) && !lowered.contains("secret"), "{lowered}");
    }
}

#[test]
fn limit_0_gives_the_last_position_of_a_held_or_evicted_session() {
    let relay = start_relay(&[("AEP_MAX_SESSIONS", "1")]);
    relay.publish(&[event("gone", 7).epoch(2).build()]);
    relay.publish(&[event("", 4).build(), event_without_seq("attention.routed", "").build()]);
    for (session, last) in
        [("gone", json!({"epoch": 2, "seq": 7})), ("", json!({"epoch": 0, "seq": 4})), ("new", json!(null))]
    {
        let page = relay.get(&format!("/history?session={session}&limit=0")).json();
        assert_eq!((&page["last"], &page["events"], &page["next"]), (&last, &json!([]), &json!(null)));
    }
}

/// Without a cell map, a 0.11.0 relay in the same cluster gives out tokens that lack the hash.
#[test]
fn a_page_token_continues_at_the_same_event_with_or_without_its_hash() {
    let relay = start_relay(&[]);
    let sent: Vec<String> = (0..4).map(|seq| event("s", seq).build()).collect();
    relay.publish(&sent);
    let first = relay.get("/history?session=s&limit=2").json();
    let token = first["next"].as_str().unwrap();

    for before in [token, token.split_once('.').unwrap().0] {
        let page = relay.get(&format!("/history?session=s&limit=2&before={before}")).json();
        assert_eq!(json!(member_of_each_list_item(&page, "events", "seq")), json!([0, 1]), "{before}");
    }
}

#[test]
fn invalid_parameters_get_400() {
    let relay = start_relay(&[]);
    for query in ["limit=-1", "limit=ten", "before=x", "before=1-5", "session=s&before=1-2"] {
        relay.get(&format!("/history?{query}")).expect_error(400, "bad-request");
    }
    relay.get("/history?filter=[]").expect_error(400, "invalid-filter");
    assert_eq!(relay.get("/history?limit=99999999999999999999999").json()["sessions"], json!([]));
}

#[test]
fn more_requests_than_a_core_runs_at_once_are_all_answered() {
    let relay = start_relay(&[("AEP_CORES", "1")]);
    relay.publish(&(0..1000).map(|seq| event("s", seq).build()).collect::<Vec<_>>());
    let ask = |_| {
        let mut http = Http::connect(&relay);
        http.send(request_bytes("GET", &path_with_query("/history", &[("filter", r#"{"agent":"coder"}"#)]), &[], b""));
        http
    };
    // Every other client leaves without its response.
    for mut http in (0..40).map(ask).step_by(2).collect::<Vec<_>>() {
        assert_eq!(http.read_response().json()["sessions"][0]["events"], 1000);
    }
}

#[test]
fn history_responses_have_their_own_metric_label() {
    let relay = start_relay(&[]);
    assert_eq!(relay.get("/history").status, 200);
    assert_eq!(relay.get("/history?limit=x").status, 400);
    // The gateway refuses this one before the protocol sees it.
    assert_eq!(relay.request("PUT", "/history", &[], b"").status, 405);
    assert_eq!(relay.get("/history/other").status, 404);
    let count = |labels: &str| relay.metric_sum("requests", labels);
    assert_eq!(count(r#"endpoint="history",status="2xx""#), 1);
    assert_eq!(count(r#"endpoint="history",status="4xx""#), 2);
    assert_eq!(count(r#"endpoint="other""#), 1);
}

#[test]
fn the_until_parameter_starts_paging_at_an_event_time() {
    let relay = start_relay(&[]);
    let at = |minute: u64| format!("2026-03-01T12:{minute:02}:00Z");
    let timed = |session, seq| event(session, seq).string_field("time", &at(seq)).build();
    relay.publish(&[timed("early", 1), timed("early", 2), timed("early", 3), timed("late", 4)]);
    assert_eq!(member_of_each_list_item(&fetch_all_pages(&relay, &[("until", &at(2))])[0], "sessions", "events"), [2]);
    let pages = fetch_all_pages(&relay, &[("session", "early"), ("until", &at(2)), ("limit", "1")]);
    assert_eq!(
        pages.iter().flat_map(|page| member_of_each_list_item(page, "events", "seq")).collect::<Vec<_>>(),
        [2, 1]
    );
}

#[test]
fn an_erasure_with_an_unknown_or_repeated_parameter_erases_nothing() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&[event("a", 3).build(), event("b", 0).build()]);
    for more in
        ["seq=3", "session=b", "session=a", "%73ession=b", "since=", "dry-run", "%ff=1", "access_token=&access_token="]
    {
        relay.request("DELETE", &format!("/history?session=a&{more}"), &[], b"").expect_error(400, "bad-request");
    }
    assert_eq!(relay.healthz_counter("sessions"), 2);
    let response = relay.request("DELETE", "/history?access_token=sesame&session=a&", &[], b"");
    response.expect_status_and_body(200, r#"{"session":"a","erased":true}"#);
}

#[test]
fn a_position_is_retained_until_its_event_is_evicted_or_erased() {
    let directory = scratch_path("retained-position");
    let on_disk = [("AEP_HISTORY", "on"), ("AEP_DATA_DIR", directory.to_str().unwrap())];

    for (store, keeps_evicted) in [(&[][..], false), (&on_disk[..], true)] {
        let relay = Relay::start(|options| {
            options.token("secret").env("AEP_BUFFER", 3);
            store.iter().for_each(|(name, value)| _ = options.env(name, value));
        });
        let query = |rest: &str| relay.get(&format!("/history?session=s&{rest}"));
        let retained =
            |position: &str| query(&format!("limit=0&position={position}")).json()["retained"].as_bool().unwrap();
        assert!(!retained("0:0"));

        relay.publish(&[0, 1, 2, 4].map(|seq| event("s", seq).build()));
        relay.publish(&[event("s", 0).id("restarted").epoch(2).build()]);
        let positions = ["0:0", "0:1", "0:2", "0:3", "0:4", "0:5", "1:0", "2:0", "2:1"];
        assert_eq!(
            positions.map(retained),
            [keeps_evicted, keeps_evicted, true, false, true, false, false, true, false]
        );

        assert_eq!(relay.request("DELETE", "/history?session=s", &[], b"").status, 200);
        relay.publish(&[event("s", 1).id("later").epoch(2).build()]);
        assert_eq!(["0:4", "2:0", "2:1"].map(retained), [false, false, true]);

        for invalid in ["limit=0&position=7", "limit=0&position=0:9223372036854775808", "position=0:1"] {
            assert_eq!(query(invalid).status, 400, "{invalid}");
        }
    }
    std::fs::remove_dir_all(directory).unwrap();
}
