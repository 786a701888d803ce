//! The `prefix` parameter narrows what a client reads, and reveals nothing beyond its grants.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

pub const MAIN_TOKEN: &str = "the-main-token-0123456789";

/// Starts a relay with the main token and JWTs.
pub fn start_relay(settings: &[(&str, &str)]) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), HS256, |options| {
        options.token(MAIN_TOKEN);
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

/// Starts a relay of a cluster, and waits until it is ready.
#[cfg(feature = "cluster")]
pub fn start_in_cluster(nats: &crate::nats::Nats, settings: &[(&str, &str)]) -> AuthRelay {
    let url = nats.url();
    let cluster = [("AEP_CLUSTER_URL", &*url), ("AEP_CLUSTER_BYTES", "256MiB"), ("AEP_ADMIN", "127.0.0.1:0")];
    let server = start_relay(&[&cluster, settings].concat());
    wait_until("the relay is ready", || server.is_ready());
    server
}

#[track_caller]
pub fn get_page(server: &AuthRelay, token: &str, path: &str, parameters: &[(&str, &str)]) -> Value {
    let response = server.request_and_read_response(token, &path_with_query(&format!("GET {path}"), parameters), "");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn sorted_strings(list: &Value, pointer: &str) -> Vec<String> {
    let texts = list.as_array().unwrap().iter().filter_map(|item| item.pointer(pointer)?.as_str());
    let mut texts = Vec::from_iter(texts.map(str::to_owned));
    texts.sort();
    texts
}

/// Returns the data of a replay's events and notices, as a JSON array.
fn replay(server: &AuthRelay, token: &str, prefix: &str, start: (&str, &str)) -> Value {
    let request = path_with_query("GET /stream", &[("prefix", prefix), start, ("live", "0")]);
    let mut http = server.send_request(token, &request, &[], "");
    assert_eq!(http.read_response_head().status, 200);

    let body = String::from_utf8(std::iter::from_fn(|| http.read_chunk()).flatten().collect()).unwrap();
    assert!(body.contains("replay-complete"), "{body}");
    let data = body.lines().filter_map(|line| line.strip_prefix("data: "));
    data.map(|text| serde_json::from_str::<Value>(text).unwrap()).collect()
}

fn has_gap(replay: &Value) -> bool {
    sorted_strings(replay, "/reason").contains(&"evicted".to_owned())
}

fn question(session: &str, agent: &str) -> String {
    event(session, 0).id(session).agent(agent).kind("attention.requested").build()
}

fn assert_prefix_intersects_grants(home: &AuthRelay, server: &AuthRelay) {
    let cursor = get_page(server, MAIN_TOKEN, "/history", &[])["cursor"].as_str().unwrap().to_owned();
    let sessions = [("a", "red"), ("a/1", "red"), ("a/2/x", "blue"), ("ab/1", "red"), ("b/1", "red"), ("é/1", "red")];
    home.publish(&sessions.map(|(session, agent)| question(session, agent)));
    let reader = |filter: Value| token_with_grants(json!({"read": [{"filter": filter}]}));

    for (token, prefix, expected) in [
        (MAIN_TOKEN.to_owned(), "a/", &["a/1", "a/2/x"][..]),
        (MAIN_TOKEN.to_owned(), "é", &["é/1"]),
        (MAIN_TOKEN.to_owned(), "a/*", &[]),
        (reader(json!({"session": "a*"})), "a/2/", &["a/2/x"]),
        (reader(json!({"session": "a/*"})), "", &["a/1", "a/2/x"]),
        (reader(json!({"session": ["a/2/*", "a", "b/1"]})), "a", &["a", "a/2/x"]),
        (reader(json!({"session": ["a/1", "b/1"]})), "a/", &["a/1"]),
        (reader(json!({"session": "a/*"})), "b/", &[]),
        (reader(json!({"agent": "red"})), "a/", &["a/1"]),
    ] {
        let list = get_page(server, &token, "/history", &[("prefix", prefix)]);
        assert_eq!(sorted_strings(&list["sessions"], "/session"), expected, "{prefix}");
        assert_eq!(list.get("warnings").is_some(), prefix.ends_with('*'), "{list}");

        let open = get_page(server, &token, "/questions", &[("prefix", prefix)]);
        assert_eq!(sorted_strings(&open["questions"], "/event/session"), expected, "{prefix}");

        for start in [("from", "all"), ("cursor", "start"), ("cursor", &*cursor)] {
            let replayed = replay(server, &token, prefix, start);
            assert_eq!(sorted_strings(&replayed, "/session"), expected, "{prefix} {start:?}");
            assert!(!has_gap(&replayed));
        }
    }

    // A prefix does not count as a grant that names the session.
    let page =
        get_page(server, &reader(json!({"agent": "red"})), "/history", &[("prefix", "a/"), ("session", "a/2/x")]);
    assert_eq!((&page["events"], &page["last"]), (&json!([]), &Value::Null));

    let mut live = server.open_stream(MAIN_TOKEN, &[("prefix", "a/")]);
    let _outside = server.open_stream(&reader(json!({"session": "a/*"})), &[("prefix", "b/"), ("cursor", "now")]);
    let events = [agent_event("agent.presence").build(), event("b/1", 1).build(), event("a/3", 0).build()];
    events.iter().for_each(|event| home.publish(std::slice::from_ref(event)));
    assert_eq!(live.next_event(), events[2]);
}

#[test]
fn a_prefix_intersects_the_grants_in_memory_and_in_a_history() {
    for settings in [&[][..], &[("AEP_HISTORY", "on"), ("AEP_MAX_SESSIONS", "2")]] {
        let server = start_relay(settings);
        assert_prefix_intersects_grants(&server, &server);
    }
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_prefix_intersects_the_grants_in_a_cluster() {
    let nats = crate::nats::Nats::start();
    assert_prefix_intersects_grants(&start_in_cluster(&nats, &[]), &start_in_cluster(&nats, &[("AEP_CORES", "3")]));
}

/// Returns the names in all pages of a list of sessions.
fn list_all_pages(server: &AuthRelay, token: &str, prefix: &str) -> Vec<String> {
    let (mut names, mut before) = (Vec::new(), String::new());
    loop {
        let page = get_page(server, token, "/history", &[("prefix", prefix), ("limit", "400"), ("before", &before)]);
        let sessions = page["sessions"].as_array().unwrap();
        names.extend(sessions.iter().map(|entry| entry["session"].as_str().unwrap().to_owned()));
        let Some(next) = page["next"].as_str() else { return names };
        before = next.to_owned();
    }
}

/// Each size of prefix makes a store choose differently between its order by name and its order by recency.
fn assert_prefixes_of_any_size_are_complete(server: &AuthRelay) {
    let tenant = |number| match number {
        0..2100 => "old",
        _ if number % 13 == 0 => "few",
        _ => "most",
    };
    let names = Vec::from_iter((0..6000).map(|number| format!("{}/{}", tenant(number), number * 7 % 6000)));
    for batch in names.chunks(500) {
        server.publish(&Vec::from_iter(batch.iter().map(|name| event(name, 0).id(name).build())));
    }
    let granted = json!([{"filter": {"session": ["old/1*", "few/*"]}}, {"filter": {"session": ["few/1*", "old/0"]}}]);
    let granted = token_with_grants(json!({"read": granted}));
    // The sessions of one request have no defined order, so the list of all sessions supplies it.
    let all = list_all_pages(server, MAIN_TOKEN, "");

    for (token, prefix, wanted) in [
        (MAIN_TOKEN, "old/", &["old/"][..]),
        (MAIN_TOKEN, "few/", &["few/"]),
        (MAIN_TOKEN, "most/", &["most/"]),
        (&granted, "", &["old/1", "few/", "old/0"]),
    ] {
        let is_wanted = |name: &String| wanted.iter().any(|prefix| name.starts_with(prefix));
        let mut expected = all.clone();
        expected.retain(is_wanted);
        assert_eq!(expected.len(), names.iter().filter(|name| is_wanted(name)).count());
        assert_eq!(list_all_pages(server, token, prefix), expected, "{wanted:?}");

        expected.sort();
        for start in [("from", "all"), ("cursor", "start")] {
            assert_eq!(sorted_strings(&replay(server, token, prefix, start), "/session"), expected, "{wanted:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn prefixes_with_hundreds_or_thousands_of_sessions_are_complete_in_memory_and_in_a_history() {
    for settings in [&[][..], &[("AEP_HISTORY", "on"), ("AEP_MAX_SESSIONS", "2")]] {
        assert_prefixes_of_any_size_are_complete(&start_relay(settings));
    }
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn prefixes_with_hundreds_or_thousands_of_sessions_are_complete_in_a_cluster() {
    let nats = crate::nats::Nats::start();
    assert_prefixes_of_any_size_are_complete(&start_in_cluster(&nats, &[]));
}

#[test]
fn a_gap_follows_the_prefix_unless_it_would_confirm_a_guess() {
    let server = start_relay(&[("AEP_BUFFER", "1")]);
    let cursor = get_page(&server, MAIN_TOKEN, "/history", &[])["cursor"].as_str().unwrap().to_owned();
    server.publish(&numbered_events("b/1", 0..3));

    for (read, expected) in [
        (json!(true), [false, true]),
        (json!([{"filter": {"session": "a/*"}}]), [false, false]),
        (json!([{"filter": {"agent": "red"}}]), [true, true]),
    ] {
        let token = token_with_grants(json!({"read": read}));
        let gaps = ["a/", "b/"].map(|prefix| has_gap(&replay(&server, &token, prefix, ("cursor", &cursor))));
        assert_eq!(gaps, expected, "{read}");
    }
}

#[test]
fn a_prefix_keeps_the_ceiling_and_a_reload_that_narrows_the_grant_ends_its_stream() {
    let grants =
        |session| named_token_config("one", &format!("read = [{{ filter.session = '{session}', capture = 'none' }}]"));
    let server = AuthRelay::start(&format!("{HS256}{}", grants("a*")));
    let mut stream = server.open_stream("secret-one", &[("prefix", "a/")]);
    server.publish(&[event("a/1", 0).capture("full").data(r#"{"text":"secret"}"#).build()]);
    assert!(!stream.next_event().contains("secret"));

    server.reload(&format!("{HS256}{}", grants("ab*")));
    assert!(stream.remaining_messages().iter().all(|message| matches!(message, Message::Comment(_))));
    assert_eq!(get_page(&server, "secret-one", "/history", &[("prefix", "a/")])["sessions"], json!([]));
}

#[test]
fn a_relay_without_a_token_takes_a_prefix_but_lists_no_erasable_names() {
    let relay = Relay::start_default();
    relay.publish(&[event("a/1", 0).build(), event("b/1", 0).build()]);

    assert_eq!(sorted_strings(&relay.get("/history?prefix=a/").json()["sessions"], "/session"), ["a/1"]);
    relay.get("/history?erasable=1&prefix=a/").expect_error(403, "unauthorized");
}
