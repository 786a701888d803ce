//! The limits of subscriptions, their filters and their resume positions.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::expect_logged_once;
use crate::support::*;

/// Returns a filter on one attribute with `count` different values.
fn filter_with_values(prefix: &str, count: usize) -> String {
    let values: Vec<String> = (0..count).map(|index| format!("\"{prefix}{index}\"")).collect();
    format!(r#"{{"agent":[{}]}}"#, values.join(","))
}

#[test]
fn resume_positions_are_bounded_by_the_number_of_sessions() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_SESSIONS", 3);
    });
    let positions = |count: usize| {
        let positions: Vec<Value> = (0..count).map(|n| json!({"session": format!("s{n}"), "seq": -1})).collect();
        Value::from(positions).to_string()
    };
    let mut ws = Ws::connect_with_role(&relay, "consumer", "watcher");
    for count in [2, 3] {
        Sse::subscribe(&relay, &[("from", &positions(count))]);
        ws.subscribe(&format!("at-{count}"), &format!(r#""from":{}"#, positions(count)));
    }
    let refusal =
        relay.get(&path_with_query("/stream", &[("from", &positions(4))])).expect_error(400, "limit-exceeded");
    assert!(refusal["detail"].as_str().unwrap().contains("AEP_MAX_FROM"), "{refusal}");
    ws.send_text(format!(r#"{{"type":"subscribe","id":"over","from":{}}}"#, positions(4)));
    let refusal = ws.expect_error("limit-exceeded");
    assert_eq!(refusal["id"], "over");
    assert!(refusal["detail"].as_str().unwrap().contains("AEP_MAX_FROM"), "{refusal}");
    // The connection and its other subscriptions still work.
    let sent = [event("s0", 2).build()];
    relay.publish(&sent);
    ws.expect_messages(&sent);
}

#[test]
fn subscriptions_of_one_connection_are_bounded() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_SUBSCRIPTIONS", 3);
    });
    let mut ws = Ws::connect_with_role(&relay, "consumer", "watcher");
    for id in ["a", "b", "c"] {
        ws.subscribe(id, &format!(r#""filter":{{"agent":"{id}"}}"#));
    }
    for _ in 0..3 {
        ws.send_text(r#"{"type":"subscribe","id":"d"}"#);
        let refusal = ws.expect_error("limit-exceeded");
        assert_eq!(refusal["id"], "d");
        assert!(refusal["detail"].as_str().unwrap().contains("AEP_MAX_SUBSCRIPTIONS"), "{refusal}");
    }
    ws.send_text(r#"{"type":"unsubscribe","id":"b"}"#);
    assert_eq!(ws.read_json(), json!({"type": "unsubscribed", "id": "b"}));
    ws.subscribe("d", r#""filter":{"agent":"d"}"#);
    // The limit applies per connection.
    Ws::connect_consumer(&relay, "{}");
    let sent = ["a", "b", "c", "d"].map(|agent| event("s", 1).agent(agent).build());
    relay.publish(&sent);
    ws.expect_messages(&[&sent[0], &sent[2], &sent[3]]);
}

#[test]
fn values_per_filter_are_limited() {
    let relay = Relay::start_default();
    let over = |detail: &Value| detail["detail"].as_str().is_some_and(|text| text.contains("AEP_MAX_SCALARS"));
    let mut ws = Ws::connect_with_role(&relay, "consumer", "watcher");
    for count in [1, 255, 256, 1024] {
        let filter = filter_with_values("a", count);
        let mut stream = Sse::subscribe(&relay, &[("filter", &filter)]);
        ws.subscribe(&format!("s{count}"), &format!(r#""filter":{filter}"#));
        let last = format!("a{}", count - 1);
        let foreign = format!("a{count}");
        let sent = [event("s", 1).agent(&last).build()];
        relay.publish(&[&event("s", 1).agent(&foreign).build(), &sent[0]]);
        stream.expect_events(&sent);
        while ws.read_text() != sent[0] {}
    }
    for count in [1025, 3000] {
        let filter = filter_with_values("a", count);
        let refusal =
            relay.get(&path_with_query("/stream", &[("filter", &filter)])).expect_error(400, "limit-exceeded");
        assert!(over(&refusal), "{refusal}");
        ws.send_text(format!(r#"{{"type":"subscribe","id":"over","filter":{filter}}}"#));
        let refusal = ws.expect_error("limit-exceeded");
        assert!(over(&refusal), "{refusal}");
    }
    // The limit counts the scalars of all members together, regardless of type.
    let mixed = r#"{"agent":["a","b"],"severity":{"gte":"info","lte":"error"},"step":["x","y"],"attempt":[1,true]}"#;
    let tight = Relay::start(|options| {
        options.env("AEP_MAX_SCALARS", 8);
    });
    Sse::subscribe(&tight, &[("filter", mixed)]);
    let tighter = Relay::start(|options| {
        options.env("AEP_MAX_SCALARS", 7);
    });
    tighter.get(&path_with_query("/stream", &[("filter", mixed)])).expect_error(400, "limit-exceeded");
}

#[test]
#[ignore = "slow"]
fn memory_for_100_000_filter_values_is_released_on_disconnect() {
    const CONNECTIONS: usize = 100;
    // These settings make the allocator return freed memory to the system.
    let relay = Relay::start(|options| {
        options.env("MALLOC_ARENA_MAX", 1).env("MALLOC_TRIM_THRESHOLD_", 1 << 17);
    });
    let mut sizes = Vec::new();
    for _ in 0..8 {
        let mut watchers: Vec<Ws> = (0..CONNECTIONS)
            .map(|index| Ws::connect_consumer(&relay, &filter_with_values(&format!("c{index}v"), 1000)))
            .collect();
        let sent: Vec<String> =
            (0..CONNECTIONS).map(|index| event("s", 1).agent(&format!("c{index}v{}", index * 7)).build()).collect();
        relay.publish(&sent);
        for (ws, event) in watchers.iter_mut().zip(&sent) {
            ws.expect_messages(&[event]);
            ws.sync_with_ping();
        }
        drop(watchers);
        wait_until("all subscriptions have ended", || relay.healthz_counter("subscribers") == 0);
        sizes.push(relay.resident_kib());
    }
    // A leak would add 10 MiB in every round. Memory that the allocator retains only fluctuates.
    let (early, late) = sizes.split_at(4);
    let growth = late.iter().min().unwrap().saturating_sub(*early.iter().max().unwrap());
    assert!(growth < 4 << 10, "resident memory after each round, in KiB: {sizes:?}");
}

#[test]
#[ignore = "slow"]
fn the_subscriptions_of_one_connection_are_bounded_in_bytes() {
    let relay = Relay::start_default();
    let mut ws = Ws::connect_with_role(&relay, "consumer", "watcher");
    let long = "x".repeat(1 << 20);
    for members in [
        format!(r#""filter":{{"agent":"{long}"}}"#),
        format!(r#""filter":{{"agent":"a"}},"from":[{{"session":"{long}","seq":1}}]"#),
    ] {
        let subscribe = |ws: &mut Ws, id: &str| {
            ws.subscribe(id, &members);
            if members.contains("from") {
                assert_eq!(ws.read_json()["type"], "replay-exhausted");
            }
        };
        for index in 0..15 {
            subscribe(&mut ws, &format!("s{index}"));
        }
        ws.send_text(format!(r#"{{"type":"subscribe","id":"over",{members}}}"#));
        let error = ws.expect_error("limit-exceeded");
        assert!(error["detail"].as_str().unwrap().contains("16777216 bytes"), "{error}");
        // Unsubscribing releases the bytes.
        ws.send_text(r#"{"type":"unsubscribe","id":"s3"}"#);
        ws.read_json();
        subscribe(&mut ws, "over");
        for id in (0..15).filter(|index| *index != 3).map(|index| format!("s{index}")).chain(["over".to_owned()]) {
            ws.send_text(format!(r#"{{"type":"unsubscribe","id":"{id}"}}"#));
            ws.read_json();
        }
    }
}

#[test]
fn subscriptions_and_claims_of_all_connections_share_a_byte_limit() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 65_536).env("AEP_SUBSCRIPTION_BYTES", 131_072);
    });
    let filter = |agent: &str| format!(r#""filter":{{"agent":"{}"}}"#, agent.repeat(60_000));
    let mut first = Ws::connect_with_role(&relay, "consumer", "first");
    let mut second = Ws::connect_with_role(&relay, "both", "second");
    first.subscribe("one", &filter("x"));
    second.subscribe("two", &filter("y"));
    // A third large subscription is refused on either connection.
    for ws in [&mut first, &mut second] {
        ws.send_text(format!(r#"{{"type":"subscribe","id":"over",{}}}"#, filter("z")));
        let error = ws.expect_error("limit-exceeded");
        assert!(error["detail"].as_str().unwrap().contains("AEP_SUBSCRIPTION_BYTES"), "{error}");
    }
    let refused =
        relay.get(&path_with_query("/stream", &[("filter", &format!(r#"{{"agent":"{}"}}"#, "z".repeat(60_000)))]));
    refused.expect_error(503, "busy");
    assert!(refused.header("retry-after").is_some() && !refused.closes_connection(), "{refused:?}");
    expect_logged_once(&relay, "AEP_SUBSCRIPTION_BYTES is reached");
    // Claims count too. Over the limit, only the newest is kept.
    for name in ["s1", "s2", &"n".repeat(20_000), "s3"] {
        second.send_text(event(name, 1).build());
    }
    second.sync_with_ping();
    first.send_text(r#"{"type":"roster","id":"r"}"#);
    let roster = first.read_json();
    let claimed = roster["entries"].as_array().unwrap().iter().map(|entry| entry["session"].as_str().unwrap());
    assert_eq!(claimed.collect::<Vec<_>>(), ["s3"]);
    // Unsubscribing releases the bytes.
    first.send_text(r#"{"type":"unsubscribe","id":"one"}"#);
    first.read_json();
    first.subscribe("again", &filter("z"));
}

#[test]
fn sessions_with_very_long_names_are_not_kept_for_the_closing_frame() {
    let mut relay = Relay::start_default();
    let mut alone = Ws::connect_consumer(&relay, "{}");
    let mut several = Ws::connect_consumer(&relay, "{}");
    several.subscribe("other", r#""filter":{"agent":"nobody"}"#);
    let events = [event(&"x".repeat(4097), 7).build(), event(&"y".repeat(4096), 8).build()];
    relay.publish(&events);
    for ws in [&mut alone, &mut several] {
        assert_eq!(HashSet::from([ws.read_text(), ws.read_text()]), HashSet::from_iter(events.clone()));
    }
    assert!(relay.terminate().success());
    for ws in [&mut alone, &mut several] {
        let closing = ws.read_json();
        let sequences: Vec<u64> =
            closing["delivered"].as_array().unwrap().iter().map(|at| at["seq"].as_u64().unwrap()).collect();
        assert_eq!(sequences, [8]);
    }
}
