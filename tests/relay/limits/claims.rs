//! The limits of claims, and of the rosters that list them.

use std::collections::HashSet;

use serde_json::json;

use crate::support::*;

#[test]
fn over_the_claim_limit_the_oldest_claim_lapses() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_MAX_CLAIMS", 3);
    });
    let mut target =
        Ws::connect_with_capabilities(&relay, "emitter", "worker", r#"{"control":{"accepts":["control.cancel"]}}"#);
    let mut sender = Ws::connect_with_role(&relay, "consumer", "controller");
    for session in ["s1", "s2", "s3", "s4"] {
        target.send_text(event(session, 1).build());
    }
    target.sync_with_ping();
    for (session, routed) in [("s1", false), ("s2", true), ("s3", true), ("s4", true)] {
        let command = command_event("control.cancel", session).build();
        sender.send_text(&command);
        if routed {
            target.expect_messages(&[&command]);
        } else {
            sender.expect_error("no-route");
        }
    }
    sender.send_text(r#"{"type":"roster","id":"r"}"#);
    let roster = sender.read_json();
    let sessions: HashSet<&str> =
        roster["entries"].as_array().unwrap().iter().map(|entry| entry["session"].as_str().unwrap()).collect();
    assert_eq!(sessions, HashSet::from(["s2", "s3", "s4"]));
}

#[test]
#[ignore = "slow"]
fn the_names_of_claimed_sessions_are_bounded_in_bytes() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let mut target =
        Ws::connect_with_capabilities(&relay, "emitter", "worker", r#"{"control":{"accepts":["control.cancel"]}}"#);
    let name = |index: u64| format!("{index}{}", "x".repeat(1 << 20));
    for index in 0..20 {
        target.send_text(event(&name(index), 1).build());
    }
    target.sync_with_ping();
    let mut sender = Ws::connect_with_role(&relay, "consumer", "sender");
    for index in 0..20 {
        let command = command_event("control.cancel", &name(index)).build();
        sender.send_text(&command);
        // Only the latest 16 MiB of names are kept.
        if index < 5 {
            sender.expect_error("no-route");
        } else {
            target.expect_messages(&[&command]);
        }
    }
    // The roster omits such long names, and reports that.
    sender.send_text(r#"{"type":"roster","id":"r"}"#);
    let roster = sender.read_json();
    assert_eq!((&roster["entries"], &roster["truncated"]), (&json!([]), &json!(true)));
}

#[test]
fn oversized_roster_omits_only_entries_of_the_agent_with_the_most_claims() {
    const CLAIMS: u64 = 300;
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 65_536);
    });
    let mut small = Ws::connect_with_role(&relay, "both", "small");
    small.send_text(event("the only one", 1).build());
    small.sync_with_ping();
    let mut large = Ws::connect_with_role(&relay, "both", "large");
    let long = |claim: u64| format!("{claim}-{}", "x".repeat(1000));
    for claim in 0..CLAIMS {
        large.send_text(event(&long(claim), 1).build());
    }
    large.sync_with_ping();

    for asker in [&mut small, &mut large] {
        asker.send_text(r#"{"type":"roster","id":"r"}"#);
        let roster = asker.read_json();
        assert_eq!((&roster["type"], &roster["truncated"]), (&json!("roster"), &json!(true)));
        let entries = roster["entries"].as_array().unwrap();
        assert!(entries.iter().any(|entry| entry["session"] == "the only one"));
        let listed: Vec<&str> = entries
            .iter()
            .filter(|entry| entry["agent"] == "large")
            .map(|entry| entry["session"].as_str().unwrap())
            .collect();
        // The roster may use half of the 128 KiB write queue.
        assert!(listed.len() > 50 && listed.len() < 64, "{} entries", listed.len());
        assert!((0..).zip(&listed).all(|(claim, session)| *session == long(claim)), "the oldest claims are listed");
    }
    let listed = relay.get("/connections").json();
    assert_eq!(listed["truncated"], json!(true));
    let sessions = |agent: &str| {
        let parties = listed["connections"].as_array().unwrap();
        parties.iter().find(|party| party["agent"] == agent).map(|party| party["sessions"].as_array().unwrap().len())
    };
    assert_eq!(sessions("small"), Some(1));
    assert!(sessions("large").is_some_and(|count| count > 50 && count < CLAIMS as usize));

    // A roster that fits is not marked as truncated.
    large.close();
    wait_until("the large agent has disconnected", || relay.get("/connections").json().get("truncated").is_none());
    small.send_text(r#"{"type":"roster","id":"r"}"#);
    let roster = small.read_json();
    assert_eq!((roster["entries"].as_array().unwrap().len(), roster.get("truncated")), (1, None));
}

#[test]
fn large_pipelined_responses_arrive_complete() {
    let relay = Relay::start_default();
    let mut emitter = Ws::connect_with_role(&relay, "both", "worker");
    for claim in 0..10_000 {
        emitter.send_text(event(&format!("{claim}-{}", "x".repeat(100)), 1).build());
    }
    emitter.sync_with_ping();
    let mut http = Http::connect(&relay);
    http.send(b"GET /connections HTTP/1.1\r\nHost: relay\r\n\r\n".repeat(5));
    for _ in 0..5 {
        let listed = http.read_response().json();
        assert_eq!(listed["connections"][0]["sessions"].as_array().unwrap().len(), 10_000);
        assert!(listed.get("truncated").is_none());
    }
}
