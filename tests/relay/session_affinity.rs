//! A connection that uses one session moves to the core that owns that session, and consumers with the same filter
//! share a core.
//!
//! Sessions get random owners, so each test uses enough of them that some connections must move.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::support::command_routing::{expect_routed, fetch_roster};
use crate::support::*;

const SESSIONS: usize = 12;
const JSON: (&str, &str) = ("Content-Type", "application/json");

fn start_four_core_relay(configure: impl FnOnce(&mut Options)) -> Relay {
    Relay::start(|options| configure(options.env("AEP_CORES", 4).env("AEP_ADMIN", 0)))
}

fn session_names() -> impl Iterator<Item = String> {
    (0..SESSIONS).map(|index| format!("session-{index}"))
}

fn session_filter(session: &str) -> String {
    format!(r#"{{"session":"{session}"}}"#)
}

/// Returns the core of every open connection.
fn connection_cores(relay: &Relay) -> Vec<String> {
    let list = operator_view::admin_json(relay, "/connections?limit=1000");
    let ids = list["connections"].as_array().unwrap().iter().map(|connection| connection["id"].as_str().unwrap());
    ids.map(|id| id.split('-').next().unwrap().to_owned()).collect()
}

/// Returns the number of connections on each core that has some, in ascending order.
fn group_sizes(relay: &Relay) -> Vec<usize> {
    let mut by_core = BTreeMap::<_, usize>::new();
    for core in connection_cores(relay) {
        *by_core.entry(core).or_default() += 1;
    }

    let mut sizes: Vec<_> = by_core.into_values().collect();
    sizes.sort_unstable();
    sizes
}

fn moved_connection_count(relay: &Relay) -> u64 {
    relay.metric_sum("connections_moved", "")
}

fn post_request_bytes(event: &str) -> Vec<u8> {
    request_bytes("POST", "/events", &[JSON], event.as_bytes())
}

fn hello_message(role: &str) -> String {
    format!(r#"{{"type":"hello","versions":["0.1"],"role":"{role}","identity":{{"agent":"client"}}}}"#)
}

/// Returns WebSocket messages as the bytes of one write.
fn encode_frames(messages: &[impl AsRef<str>]) -> Vec<u8> {
    messages.iter().flat_map(|text| frame_bytes(true, opcode::TEXT, text.as_ref().as_bytes())).collect()
}

/// Connects four kinds of client to each session in turn, and expects them to end up on one core.
fn expect_clients_on_one_core(relay: &Relay) {
    for session in session_names() {
        wait_until("the previous connections are closed", || connection_cores(relay).is_empty());
        let mut sse = Sse::subscribe(relay, &[("filter", &session_filter(&session))]);
        let mut consumer = Ws::connect_consumer(relay, &session_filter(&session));
        let mut emitter = Ws::connect_with_role(relay, "emitter", &session);
        let mut publisher = Http::connect(relay);
        let events = numbered_events(&session, 1..=6);
        for pair in events.chunks(2) {
            emitter.send_text(&pair[0]);
            emitter.sync_with_ping();
            publisher.send(post_request_bytes(&pair[1]));
            assert_eq!(publisher.read_response().status, 202);
        }
        sse.expect_events(&events);
        consumer.expect_messages(&events);
        let gathered = connection_cores(relay);
        assert_eq!(gathered, vec![gathered[0].clone(); 4], "{session}");

        for seq in 1..=2 {
            let other = format!("{session}-other");
            emitter.send_text(event(&other, seq * 2 - 1).build());
            emitter.sync_with_ping();
            publisher.send(post_request_bytes(&event(&other, seq * 2).build()));
            assert_eq!(publisher.read_response().status, 202);
        }
        assert_eq!(connection_cores(relay), gathered, "a connection moved again");
    }
    assert!(moved_connection_count(relay) > 0);
}

#[test]
fn every_kind_of_client_changes_core_once_and_loses_nothing() {
    expect_clients_on_one_core(&start_four_core_relay(|_| {}));
}

#[test]
#[ignore = "needs other programs"]
fn tls_clients_move_to_their_sessions_core() {
    expect_clients_on_one_core(&start_four_core_relay(|options| _ = options.tls(Certificate::shared_for_all_tests())));
}

#[test]
fn input_sent_right_after_a_core_move_is_handled_in_order() {
    let relay = start_four_core_relay(|_| {});
    // The sizes are on both sides of the most input that a connection can take along.
    for (session, padding) in session_names().zip([0, 300, 700, 900, 3000, 20_000].into_iter().cycle()) {
        let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(padding));
        let events: Vec<_> = (1..=41).map(|seq| event(&session, seq).data(&data).build()).collect();
        let mut sse = Sse::subscribe(&relay, &[("filter", &session_filter(&session))]);

        let mut emitter = Ws::connect_with_role(&relay, "emitter", &session).into_http();
        emitter.send(encode_frames(&events[..20]));
        sse.expect_events(&events[..20]);

        let mut publisher = Http::connect(&relay);
        publisher.send(post_request_bytes(&events[20]));
        assert_eq!(publisher.read_response().status, 202);
        publisher.send(events[21..].iter().flat_map(|event| post_request_bytes(event)).collect::<Vec<u8>>());
        (21..41).for_each(|_| assert_eq!(publisher.read_response().status, 202));
        sse.expect_events(&events[20..]);
    }
    assert!(moved_connection_count(&relay) > 0);
}

#[test]
fn a_consumer_moves_even_if_its_subscription_arrives_with_its_hello() {
    let relay = start_four_core_relay(|_| {});
    for session in session_names() {
        let subscribe = format!(r#"{{"type":"subscribe","id":"s","filter":{}}}"#, session_filter(&session));
        let mut consumer = Ws::connect(&relay);
        consumer.send(encode_frames(&[&hello_message("consumer"), &subscribe]));
        assert_eq!(consumer.read_json()["type"], "hello");
        assert_eq!(consumer.read_json()["type"], "subscribed");
        let events = numbered_events(&session, 1..=2);
        relay.publish(&events);
        consumer.expect_messages(&events);
    }
    assert!(moved_connection_count(&relay) > 0);
}

#[cfg(target_os = "linux")]
#[test]
fn an_event_is_published_although_its_connection_is_reset_before_it_can_move() {
    let relay = start_four_core_relay(|_| {});
    let emitters: Vec<_> = session_names().map(|session| (Ws::connect(&relay), event(&session, 1).build())).collect();
    // The relay finds the input and the reset at the same time, so it cannot write its reply to the hello.
    relay.signal("STOP");
    for (mut emitter, event) in emitters {
        emitter.send(encode_frames(&[&hello_message("emitter"), &event]));
        socket2::SockRef::from(&**emitter.stream()).set_linger(Some(std::time::Duration::ZERO)).unwrap();
    }
    relay.signal("CONT");
    wait_until("every event is published", || relay.healthz_counter("sessions") == SESSIONS as u64);
}

#[test]
fn the_consumers_of_a_popular_session_spread_over_all_cores() {
    let relay = start_four_core_relay(|_| {});
    let mut streams: Vec<_> =
        (0..160).map(|_| Sse::subscribe(&relay, &[("filter", &session_filter("popular"))])).collect();
    let placed = connection_cores(&relay);
    for core in ["0", "1", "2", "3"] {
        assert!(placed.iter().filter(|other| *other == core).count() >= 32, "{placed:?}");
    }
    assert!(moved_connection_count(&relay) <= 4 + 3 * 32);
    let events = numbered_events("popular", 1..=3);
    relay.publish(&events);
    streams.iter_mut().for_each(|stream| stream.expect_events(&events));
}

#[test]
fn dashboards_fill_one_core_before_they_take_the_next() {
    let relay = start_four_core_relay(|_| {});
    for (filter, first_seq) in [("{}", 1), (r#"{"session":["a","b"]}"#, 4), ("{}", 7)] {
        wait_until("the previous connections are closed", || connection_cores(&relay).is_empty());
        let mut streams: Vec<_> = (0..25).map(|_| Sse::subscribe(&relay, &[("filter", filter)])).collect();
        let mut sockets: Vec<_> = (0..25).map(|_| Ws::connect_consumer(&relay, filter)).collect();
        assert_eq!(group_sizes(&relay), [18, 32], "{filter}");

        let events = numbered_events("a", first_seq..=first_seq + 2);
        relay.publish(&events);
        streams.iter_mut().for_each(|stream| stream.expect_events(&events));
        sockets.iter_mut().for_each(|socket| socket.expect_messages(&events));
    }
}

#[test]
fn dashboards_that_replay_a_history_at_the_same_time_share_cores_and_miss_nothing() {
    let directory = scratch_path("dashboards");
    let relay =
        start_four_core_relay(|options| _ = options.env("AEP_HISTORY", 1).env("AEP_DATA_DIR", directory.display()));
    let events = numbered_events("a", 1..=6);
    relay.publish(&events[..3]);

    // The watch page sends these two messages without waiting for a reply.
    let opening = encode_frames(&[&hello_message("consumer"), r#"{"type":"subscribe","id":"s","cursor":"start"}"#]);
    let mut dashboards: Vec<_> = (0..70).map(|_| Ws::connect(&relay)).collect();
    dashboards.iter_mut().for_each(|dashboard| dashboard.send(&opening));
    relay.publish(&events[3..]);

    for dashboard in &mut dashboards {
        let seqs = std::iter::repeat_with(|| dashboard.read_json()).filter_map(|message| message["seq"].as_u64());
        assert_eq!(seqs.take(6).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6]);
    }
    wait_until("the publishers have left", || connection_cores(&relay).len() == 70);
    assert_eq!(group_sizes(&relay), [6, 32, 32]);

    drop(relay);
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn consumers_with_different_filters_and_subscribing_emitters_stay_on_their_cores() {
    let relay = start_four_core_relay(|_| {});
    let mut clients = Vec::new();
    for user in 0..25 {
        clients.push(Ws::connect_consumer(&relay, &format!(r#"{{"agent":"{user}"}}"#)));

        let mut bridge = Ws::connect_with_role(&relay, "both", &format!("bridge-{user}"));
        bridge.send_text(r#"{"type":"subscribe","id":"s"}"#);
        assert_eq!(bridge.read_json()["type"], "subscribed");
        clients.push(bridge);
    }

    assert_eq!(moved_connection_count(&relay), 0);
}

#[test]
fn groups_of_dashboards_do_not_push_later_clients_onto_the_remaining_core() {
    let relay = start_four_core_relay(|_| {});
    // The second round shows that closed connections leave no count behind.
    for _ in 0..2 {
        wait_until("the previous connections are closed", || connection_cores(&relay).is_empty());
        let mut streams: Vec<_> = (0..96).map(|_| Sse::subscribe(&relay, &[])).collect();
        assert_eq!(group_sizes(&relay), [32; 3]);

        streams.extend((0..60).map(|user| Sse::subscribe(&relay, &[("filter", &format!(r#"{{"agent":"{user}"}}"#))])));

        // An equal part is 15. The cores' loads differ by up to 8, before and after, which adds at most 12.
        let sizes = group_sizes(&relay);
        assert!(sizes[0] <= 27, "{sizes:?}");
    }
}

#[test]
fn a_reconnected_agent_moves_to_its_session_and_gets_its_commands() {
    let relay = start_four_core_relay(|options| _ = options.token("sesame"));
    let mut sender = Ws::connect_with_role(&relay, "consumer", "page");
    let sender_core = connection_cores(&relay);
    for session in session_names() {
        let mut agent = Ws::connect_with_role(&relay, "emitter", &session);
        agent.send_text(event(&session, 1).kind("attention.requested").build());
        agent.sync_with_ping();
        let before = BTreeSet::from_iter(connection_cores(&relay));
        drop(agent);
        wait_until("the claim has ended", || fetch_roster(&mut sender).is_empty());

        let mut agent = Ws::connect_with_role(&relay, "emitter", &session);
        wait_until("the claim is restored", || !fetch_roster(&mut sender).is_empty());
        expect_routed(&mut sender, &session, &mut agent);
        assert_eq!(BTreeSet::from_iter(connection_cores(&relay)), before, "{session}");
        drop(agent);
        wait_until("the agent is gone", || {
            connection_cores(&relay) == sender_core && fetch_roster(&mut sender).is_empty()
        });
    }
}

#[test]
fn a_shutdown_closes_connections_that_are_moving() {
    let mut relay = start_four_core_relay(|_| {});
    let mut clients: Vec<_> = (0..100).map(|_| Ws::connect_with_role(&relay, "consumer", "page")).collect();
    for (index, client) in clients.iter_mut().enumerate() {
        client.send_text(format!(r#"{{"type":"subscribe","id":"s","filter":{}}}"#, session_filter(&index.to_string())));
        if index == 20 {
            wait_until("a connection has moved", || moved_connection_count(&relay) > 0);
        } else if index == 60 {
            relay.signal("TERM");
        }
    }
    for mut client in clients {
        while client.read_json()["type"] != "closing" {}
        client.expect_close(1001);
    }
    assert!(relay.wait_for_exit().success());
}

#[test]
fn no_connection_changes_core_until_a_reload_turns_session_affinity_on() {
    let directory = scratch_path("affinity");
    fs::create_dir_all(&directory).unwrap();
    let file = directory.join("relay.toml");
    fs::write(&file, "session-affinity = false").unwrap();
    let relay = start_four_core_relay(|options| _ = options.env("AEP_CONFIG", file.display()));
    let subscribe = |session: String| Sse::subscribe(&relay, &[("filter", &session_filter(&session))]);
    let _before: Vec<_> = session_names().map(subscribe).collect();
    let _dashboards: Vec<_> = (0..20).map(|_| Sse::subscribe(&relay, &[])).collect();
    assert_eq!(moved_connection_count(&relay), 0);

    fs::write(&file, "session-affinity = true").unwrap();
    relay.reload();
    let _after: Vec<_> = session_names().map(subscribe).collect();
    assert!(moved_connection_count(&relay) > 0);
    fs::remove_dir_all(directory).unwrap();
}
