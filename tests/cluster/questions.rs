//! `GET /questions` across relays: routes to agents, restarts, floods and the stream's age limit.

use std::fs;

use serde_json::{Value, json};

use crate::nats::{Nats, relay};
use crate::restarts::{SMALL_BUFFERS, fill};
use crate::support::routing::expect_routed;
use crate::support::{EventBuilder, Http, Relay, Ws, command, event, request, wait_until};
use crate::{is_ready, replay};

fn question(session: &str, seq: u64, id: &str) -> EventBuilder {
    event(session, seq).kind("attention.requested").id(id).data(r#"{"kind":"permission","prompt":"Deploy?"}"#)
}

fn closing(kind: &str, session: &str, seq: u64, id: &str) -> EventBuilder {
    event(session, seq).kind(kind).text("subject", id)
}

fn parse(event: &str) -> Value {
    serde_json::from_str(event).unwrap()
}

#[track_caller]
fn page(relay: &Relay) -> Value {
    let response = relay.get("/questions?limit=1000");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn ids(page: &Value) -> Vec<&str> {
    page["questions"].as_array().unwrap().iter().map(|item| item["event"]["id"].as_str().unwrap()).collect()
}

#[track_caller]
fn ready_relay(nats: &Nats, settings: &[(&str, &str)]) -> Relay {
    let relay = relay(&nats.url(), settings);
    wait_until("the relay is ready", || is_ready(&relay));
    relay
}

/// Waits until every relay lists only `request`, with this reason why it cannot be answered, or as answerable.
#[track_caller]
fn wait_for_reason(relays: &[Relay], request: &str, reason: Option<&str>) {
    let mut item = json!({ "event": parse(request), "answerable": reason.is_none() });
    if let Some(reason) = reason {
        item["reason"] = json!(reason);
    }
    for relay in relays {
        wait_until(&format!("the reason is {reason:?}"), || page(relay)["questions"] == json!([item]));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_question_of_an_agent_on_another_relay_is_listed_at_once_and_can_be_answered() {
    let nats = Nats::start();
    let relays = [nats.relay(), nats.relay()];
    let mut agent = Ws::hello(&relays[0], "both", "coder");
    let asked = question("s", 0, "q").build();
    agent.text(&asked);
    agent.sync();
    assert_eq!(page(&relays[1])["questions"], json!([{ "event": parse(&asked), "answerable": true }]));

    let answer = command("control.attention.respond", "s").text("subject", "q").build();
    let mut user = Ws::hello(&relays[1], "consumer", "user");
    user.text(&answer);
    agent.expect(&[&answer]);
    assert_eq!(ids(&page(&relays[1])), ["q"], "only the agent's report closes the question");
    agent.text(closing("attention.answered", "s", 1, "q").build());
    agent.sync();
    relays.iter().for_each(|relay| assert_eq!(page(relay)["questions"], json!([])));
}

#[test]
#[ignore = "needs nats-server"]
fn the_reason_follows_the_claims_on_every_relay() {
    let nats = Nats::start();
    let relays = [nats.relay(), nats.relay(), nats.relay()];
    let asked = question("s", 0, "q").build();
    let mut limited = Ws::hello_with(&relays[0], "both", "limited", r#"{"control":{"accepts":["control.cancel"]}}"#);
    limited.text(&asked);
    wait_for_reason(&relays, &asked, Some("unsupported"));

    let mut agent = Ws::hello(&relays[1], "both", "coder");
    agent.text(event("s", 1).kind("progress.step").build());
    wait_for_reason(&relays, &asked, Some("ambiguous"));
    limited.close();
    wait_for_reason(&relays, &asked, None);
    agent.close();
    wait_for_reason(&relays, &asked, Some("no-route"));

    let mut returned = Ws::hello(&relays[2], "both", "coder");
    wait_for_reason(&relays, &asked, None);
    let answer = command("control.attention.respond", "s").text("subject", "q").build();
    let mut user = Ws::hello(&relays[0], "consumer", "user");
    user.text(&answer);
    returned.expect(&[&answer]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restarted_relay_lists_the_open_questions_among_the_records_that_it_only_indexes() {
    let nats = Nats::start();
    let mut first = nats.relay();
    let moved = |session: &str| closing("attention.timeout", session, 1, session).agent("codex");
    let endings = |session: &str| {
        [
            vec![closing("attention.answered", session, 1, session)],
            vec![event(session, 1).kind("attention.resolved").text("cause", session)],
            vec![closing("attention.timeout", session, 1, session)],
            vec![event(session, 1).kind("run.failed")],
            vec![event(session, 1).kind("session.ended")],
            vec![event(session, 0).kind("progress.step").epoch(1)],
            vec![moved(session), event(session, 2).kind("tool.completed")],
        ]
    };
    let mut after_refill_begins = Vec::new();
    for number in 0..endings("").len() {
        for (session, ends_early) in [(format!("early {number}"), true), (format!("late {number}"), false)] {
            first.publish(&[question(&session, 0, &session).build()]);
            let ending = Vec::from_iter(endings(&session)[number].iter().map(EventBuilder::build));
            if ends_early {
                first.publish(&ending);
            } else {
                after_refill_begins.extend(ending);
            }
        }
    }
    first.publish(&[question("open", 0, "open").build(), event("open", 1).kind("tool.completed").build()]);
    first.publish(&[question("moved", 0, "moved").build(), moved("moved").build()]);
    fill(&first);
    first.publish(&after_refill_begins);
    first.publish(&[question("recent", 0, "recent").build()]);
    let before = page(&first);
    assert_eq!(ids(&before), ["recent", "moved", "open"]);
    first.kill();

    let restarted = ready_relay(&nats, &SMALL_BUFFERS);
    assert!(restarted.metric("events_in", "") < 100, "old events should only be indexed");
    assert_eq!(page(&restarted)["questions"], before["questions"]);
    restarted.publish(&[closing("attention.resolved", "open", 2, "open").build()]);
    assert_eq!(ids(&page(&restarted)), ["recent", "moved"]);
}

#[test]
#[ignore = "needs nats-server"]
fn an_agent_gets_its_claim_back_from_a_relay_that_has_only_indexed_it() {
    let nats = Nats::start();
    let mut first = nats.relay();
    let asked = question("s", 0, "q").build();
    let mut agent = Ws::hello(&first, "both", "coder");
    agent.text(&asked);
    agent.sync();
    fill(&first);
    first.kill();

    let restarted = [ready_relay(&nats, &SMALL_BUFFERS)];
    wait_for_reason(&restarted, &asked, Some("no-route"));
    let _returned = Ws::hello(&restarted[0], "both", "coder");
    wait_for_reason(&restarted, &asked, None);
}

#[test]
#[ignore = "needs nats-server"]
fn a_second_socket_on_another_relay_does_not_take_a_restored_claim() {
    let nats = Nats::start();
    let relays = [nats.relay(), nats.relay()];
    let asked = question("s", 0, "q").build();
    let mut first = Ws::hello(&relays[0], "both", "coder");
    first.text(&asked);
    first.sync();
    first.close();
    wait_for_reason(&relays, &asked, Some("no-route"));
    let mut agent = Ws::hello(&relays[0], "both", "coder");
    wait_for_reason(&relays, &asked, None);
    // This request passes every owner after the news of the restored claim.
    page(&relays[1]);
    let mut second = Ws::hello(&relays[1], "both", "coder");
    second.sync();
    expect_routed(&mut Ws::hello(&relays[1], "consumer", "user"), "s", &mut agent);
}

#[test]
#[ignore = "needs nats-server"]
fn a_principal_that_floods_questions_pushes_out_only_its_own_on_every_relay() {
    let nats = Nats::start();
    let entries = ["quiet", "noisy"].map(|name| {
        let file = nats.site.directory.join(name);
        fs::write(&file, format!("secret-{name}")).unwrap();
        let grants = json!({ "publish": [{ "session": format!("{name}-*") }] });
        format!("[[auth.token]]\nname = '{name}'\nfile = {file:?}\ngrants = '{grants}'\n")
    });
    let config = nats.site.directory.join("relay.toml");
    fs::write(&config, entries.concat()).unwrap();
    // Each relay has one table of 128 KiB.
    let settings = [&SMALL_BUFFERS[..], &[("AEP_CONFIG", config.to_str().unwrap())]].concat();
    let relays = [ready_relay(&nats, &settings), ready_relay(&nats, &settings)];
    let data = json!({ "kind": "permission", "prompt": "x".repeat(1000) }).to_string();
    let ask = |relay: &Relay, principal: &str, numbers: std::ops::Range<u64>| {
        let names = numbers.map(|number| format!("{principal}-{number}"));
        let body = Vec::from_iter(names.map(|name| question(&name, 0, &name).data(&data).build())).join("\n");
        let bearer = format!("Bearer secret-{principal}");
        let headers = [("Authorization", &*bearer), ("Content-Type", "application/x-ndjson")];
        assert_eq!(Http::exchange(relay, request("POST", "/events", &headers, body.as_bytes())).1.status, 202);
    };
    ask(&relays[0], "quiet", 0..5);
    assert_eq!(page(&relays[1])["incomplete"], Value::Null);
    (0..30).for_each(|batch| ask(&relays[batch as usize % 2], "noisy", batch * 50..(batch + 1) * 50));
    ask(&relays[1], "quiet", 5..10);

    // The third relay reads the first questions from records that it only indexes.
    for relay in relays.iter().chain([&ready_relay(&nats, &settings)]) {
        let page = page(relay);
        let (mut quiet, noisy): (Vec<_>, Vec<_>) = ids(&page).into_iter().partition(|id| id.starts_with("quiet"));
        quiet.sort_unstable();
        assert_eq!(quiet, Vec::from_iter((0..10).map(|number| format!("quiet-{number}"))));
        assert!((1..64).contains(&noisy.len()), "{} questions do not fit half of the table", noisy.len());
        assert_eq!(page["incomplete"], true);
        assert_eq!(relay.metric("questions_dropped", ""), 1500 - noisy.len() as u64);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_question_goes_when_the_age_limit_removes_its_request() {
    let nats = Nats::start();
    let small = [("AEP_MAX_SESSIONS", "1"), ("AEP_CORES", "1")];
    let relays = [nats.relay(), relay(&nats.url(), &small)];
    relays[0].publish(&[question("quiet", 0, "q1").build()]);
    relays[0].publish(&[question("busy", 0, "q2").build()]);
    relays.iter().for_each(|relay| assert_eq!(ids(&page(relay)), ["q2", "q1"]));

    // The limit is lowered only now, so that the questions cannot expire before they were seen.
    let mut config = nats.request("$JS.API.STREAM.INFO.AEP_aep", "")["config"].take();
    config["max_age"] = json!(1_000_000_000);
    config["duplicate_window"] = json!(1_000_000_000);
    nats.request("$JS.API.STREAM.UPDATE.AEP_aep", &config.to_string());
    let mut seqs = 1..;
    for relay in &relays {
        wait_until("the questions expire", || {
            relay.publish(&[event("busy", seqs.next().unwrap()).kind("progress.step").build()]);
            ids(&page(relay)).is_empty()
        });
        assert!(!replay(relay, "all").concat().contains("attention.requested"));
        assert_eq!(page(relay)["incomplete"], Value::Null);
        wait_until("the metric follows", || relay.metric("open_questions", "") == 0);
    }
}
