//! `GET /questions` across relays: routes to agents, restarts, floods and the stream's age limit.

use std::fs;

use serde_json::{Value, json};

use crate::nats::{Nats, start_clustered_relay};
use crate::restarts::{SMALL_BUFFERS, publish_session_and_evict_it};
use crate::support::command_routing::expect_routed;
use crate::support::{
    EventBuilder, Http, Relay, Ws, agent_event, command_event, dismissal_event, event, request_bytes, wait_until,
};
use crate::{large_events, replay_events_and_notices};

fn question_event(session: &str, seq: u64, id: &str) -> EventBuilder {
    event(session, seq).kind("attention.requested").id(id).data(r#"{"kind":"permission","prompt":"Deploy?"}"#)
}

fn closing_event(kind: &str, session: &str, seq: u64, id: &str) -> EventBuilder {
    event(session, seq).kind(kind).string_field("subject", id)
}

fn parse_json(event: &str) -> Value {
    serde_json::from_str(event).unwrap()
}

#[track_caller]
fn fetch_questions(relay: &Relay) -> Value {
    let response = relay.get("/questions?limit=1000");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn question_ids(page: &Value) -> Vec<&str> {
    page["questions"].as_array().unwrap().iter().map(|item| item["event"]["id"].as_str().unwrap()).collect()
}

/// Waits until every relay lists only `request`, with this reason why it cannot be answered, or as answerable.
#[track_caller]
fn wait_for_unanswerable_reason(relays: &[Relay], request: &str, reason: Option<&str>) {
    let mut item = json!({ "event": parse_json(request), "answerable": reason.is_none() });
    if let Some(reason) = reason {
        item["reason"] = json!(reason);
    }
    for relay in relays {
        wait_until(&format!("the reason is {reason:?}"), || fetch_questions(relay)["questions"] == json!([item]));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_question_of_an_agent_on_another_relay_is_listed_at_once_and_can_be_answered() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), nats.start_relay()];
    let mut agent = Ws::connect_with_role(&relays[0], "both", "coder");
    let asked = question_event("s", 0, "q").build();
    agent.send_text(&asked);
    agent.sync_with_ping();
    assert_eq!(fetch_questions(&relays[1])["questions"], json!([{ "event": parse_json(&asked), "answerable": true }]));

    let answer = command_event("control.attention.respond", "s").string_field("subject", "q").build();
    let mut user = Ws::connect_with_role(&relays[1], "consumer", "user");
    user.send_text(&answer);
    agent.expect_messages(&[&answer]);
    assert_eq!(question_ids(&fetch_questions(&relays[1])), ["q"], "only the agent's report closes the question");
    agent.send_text(closing_event("attention.answered", "s", 1, "q").build());
    agent.sync_with_ping();
    relays.iter().for_each(|relay| assert_eq!(fetch_questions(relay)["questions"], json!([])));
}

#[test]
#[ignore = "needs nats-server"]
fn the_unanswerable_reason_reflects_the_claims_on_every_relay() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), nats.start_relay(), nats.start_relay()];
    let asked = question_event("s", 0, "q").build();
    let mut limited =
        Ws::connect_with_capabilities(&relays[0], "both", "limited", r#"{"control":{"accepts":["control.cancel"]}}"#);
    limited.send_text(&asked);
    wait_for_unanswerable_reason(&relays, &asked, Some("unsupported"));

    let mut agent = Ws::connect_with_role(&relays[1], "both", "coder");
    agent.send_text(event("s", 1).kind("progress.step").build());
    wait_for_unanswerable_reason(&relays, &asked, Some("ambiguous"));
    limited.close();
    wait_for_unanswerable_reason(&relays, &asked, None);
    agent.close();
    wait_for_unanswerable_reason(&relays, &asked, Some("no-route"));

    let mut returned = Ws::connect_with_role(&relays[2], "both", "coder");
    wait_for_unanswerable_reason(&relays, &asked, None);
    let answer = command_event("control.attention.respond", "s").string_field("subject", "q").build();
    let mut user = Ws::connect_with_role(&relays[0], "consumer", "user");
    user.send_text(&answer);
    returned.expect_messages(&[&answer]);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restarted_relay_lists_the_open_questions_among_the_records_that_it_only_indexes() {
    let nats = Nats::start();
    let mut first = nats.start_relay();
    let moved = |session: &str| closing_event("attention.timeout", session, 1, session).agent("codex");
    let endings = |session: &str| {
        [
            vec![closing_event("attention.answered", session, 1, session)],
            vec![event(session, 1).kind("attention.resolved").string_field("cause", session)],
            vec![closing_event("attention.timeout", session, 1, session)],
            vec![event(session, 1).kind("run.failed")],
            vec![event(session, 1).kind("session.ended")],
            vec![event(session, 0).kind("progress.step").epoch(1)],
            vec![moved(session), event(session, 2).kind("tool.completed")],
        ]
    };
    let mut after_refill_begins = Vec::new();
    for number in 0..endings("").len() {
        for (session, ends_early) in [(format!("early {number}"), true), (format!("late {number}"), false)] {
            first.publish(&[question_event(&session, 0, &session).build()]);
            let ending = Vec::from_iter(endings(&session)[number].iter().map(EventBuilder::build));
            if ends_early {
                first.publish(&ending);
            } else {
                after_refill_begins.extend(ending);
            }
        }
    }
    first.publish(&[question_event("open", 0, "open").build(), event("open", 1).kind("tool.completed").build()]);
    first.publish(&[question_event("moved", 0, "moved").build(), moved("moved").build()]);
    publish_session_and_evict_it(&first);
    first.publish(&after_refill_begins);
    first.publish(&[question_event("recent", 0, "recent").build()]);
    let before = fetch_questions(&first);
    assert_eq!(question_ids(&before), ["recent", "moved", "open"]);
    first.kill();

    let restarted = nats.start_ready_relay(&SMALL_BUFFERS);
    assert!(restarted.metric_sum("events_in", "") < 100, "old events should only be indexed");
    assert_eq!(fetch_questions(&restarted)["questions"], before["questions"]);
    restarted.publish(&[closing_event("attention.resolved", "open", 2, "open").build()]);
    assert_eq!(question_ids(&fetch_questions(&restarted)), ["recent", "moved"]);
}

#[test]
#[ignore = "needs nats-server"]
fn an_agent_gets_its_claim_back_from_a_relay_that_has_only_indexed_it() {
    let nats = Nats::start();
    let mut first = nats.start_relay();
    let asked = question_event("s", 0, "q").build();
    let mut agent = Ws::connect_with_role(&first, "both", "coder");
    agent.send_text(&asked);
    agent.sync_with_ping();
    publish_session_and_evict_it(&first);
    first.kill();

    let restarted = [nats.start_ready_relay(&SMALL_BUFFERS)];
    wait_for_unanswerable_reason(&restarted, &asked, Some("no-route"));
    let _returned = Ws::connect_with_role(&restarted[0], "both", "coder");
    wait_for_unanswerable_reason(&restarted, &asked, None);
}

#[test]
#[ignore = "needs nats-server"]
fn a_second_socket_on_another_relay_does_not_take_a_restored_claim() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), nats.start_relay()];
    let asked = question_event("s", 0, "q").build();
    let mut first = Ws::connect_with_role(&relays[0], "both", "coder");
    first.send_text(&asked);
    first.sync_with_ping();
    first.close();
    wait_for_unanswerable_reason(&relays, &asked, Some("no-route"));
    let mut agent = Ws::connect_with_role(&relays[0], "both", "coder");
    wait_for_unanswerable_reason(&relays, &asked, None);
    // This request passes every owner after the news of the restored claim.
    fetch_questions(&relays[1]);
    let mut second = Ws::connect_with_role(&relays[1], "both", "coder");
    second.sync_with_ping();
    expect_routed(&mut Ws::connect_with_role(&relays[1], "consumer", "user"), "s", &mut agent);
}

#[test]
#[ignore = "needs nats-server"]
fn a_question_flood_evicts_only_the_flooding_principals_questions_on_every_relay() {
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
    let relays = [nats.start_ready_relay(&settings), nats.start_ready_relay(&settings)];
    let data = json!({ "kind": "permission", "prompt": "x".repeat(1000) }).to_string();
    let ask = |relay: &Relay, principal: &str, numbers: std::ops::Range<u64>| {
        let names = numbers.map(|number| format!("{principal}-{number}"));
        let body = Vec::from_iter(names.map(|name| question_event(&name, 0, &name).data(&data).build())).join("\n");
        let bearer = format!("Bearer secret-{principal}");
        let headers = [("Authorization", &*bearer), ("Content-Type", "application/x-ndjson")];
        assert_eq!(
            Http::send_on_new_connection(relay, request_bytes("POST", "/events", &headers, body.as_bytes())).1.status,
            202
        );
    };
    ask(&relays[0], "quiet", 0..5);
    assert_eq!(fetch_questions(&relays[1])["incomplete"], Value::Null);
    (0..30).for_each(|batch| ask(&relays[batch as usize % 2], "noisy", batch * 50..(batch + 1) * 50));
    ask(&relays[1], "quiet", 5..10);

    let count_missing = |relay: &Relay| {
        let page = fetch_questions(relay);
        let (mut quiet, noisy): (Vec<_>, Vec<_>) =
            question_ids(&page).into_iter().partition(|id| id.starts_with("quiet"));
        quiet.sort_unstable();
        assert_eq!(quiet, Vec::from_iter((0..10).map(|number| format!("quiet-{number}"))));
        assert!((1..64).contains(&noisy.len()), "{} questions do not fit half of the table", noisy.len());
        assert_eq!(page["incomplete"], true);
        1500 - noisy.len() as u64
    };
    let expect_counted_loss = |relay: Relay| {
        let missing = count_missing(&relay);
        // The metric is updated by a periodic sweep.
        wait_until("the loss is counted", || relay.metric_sum("questions_dropped", "") == missing);
    };

    // The third relay copies the questions. The fourth is alone, and reads them from records that it only indexes.
    assert_eq!(count_missing(&nats.start_ready_relay(&settings)), count_missing(&relays[0]));
    relays.into_iter().for_each(expect_counted_loss);
    expect_counted_loss(nats.start_ready_relay(&settings));
}

#[test]
#[ignore = "needs nats-server"]
fn a_question_is_unlisted_when_the_age_limit_removes_its_request() {
    let nats = Nats::start();
    let small = [("AEP_MAX_SESSIONS", "1"), ("AEP_CORES", "1")];
    let relays = [nats.start_relay(), start_clustered_relay(&nats.url(), &small)];
    relays[0].publish(&[question_event("quiet", 0, "q1").build()]);
    relays[0].publish(&[question_event("busy", 0, "q2").build()]);
    relays.iter().for_each(|relay| assert_eq!(question_ids(&fetch_questions(relay)), ["q2", "q1"]));

    // The limit is lowered only now, so that the questions cannot expire before they were seen.
    let mut config = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["config"].take();
    config["max_age"] = json!(1_000_000_000);
    config["duplicate_window"] = json!(1_000_000_000);
    nats.request_json("$JS.API.STREAM.UPDATE.AEP_aep", &config.to_string());
    let mut seqs = 1..;
    for relay in &relays {
        wait_until("the questions expire", || {
            relay.publish(&[event("busy", seqs.next().unwrap()).kind("progress.step").build()]);
            question_ids(&fetch_questions(relay)).is_empty()
        });
        assert!(!replay_events_and_notices(relay, "all").concat().contains("attention.requested"));
        assert_eq!(fetch_questions(relay)["incomplete"], Value::Null);
        wait_until("the metric follows", || relay.metric_sum("open_questions", "") == 0);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_connected_agents_question_outlives_a_full_table_and_a_full_stream_on_every_relay() {
    let nats = Nats::start();
    let settings = [&SMALL_BUFFERS[..], &[("AEP_CLUSTER_BYTES", "4MiB")]].concat();
    let relays = [nats.start_ready_relay(&settings), nats.start_ready_relay(&settings)];
    let mut agent = Ws::connect_with_role(&relays[0], "both", "coder");
    agent.send_text(question_event("s", 0, "q").build());
    agent.sync_with_ping();
    let is_listed = |relay: &Relay, id: &str| question_ids(&fetch_questions(relay)).contains(&id);

    relays[1].publish(&Vec::from_iter(
        (0..100).map(|number| question_event("crashed", number, &format!("c{number}")).build()),
    ));
    for (index, filler) in large_events("filler", 0..100, 60_000).chunks(1).enumerate() {
        relays[index % 2].publish(filler);
    }
    for relay in &relays {
        wait_until("the relay knows that the request is gone", || {
            relay.get("/history?session=s").json()["events"] == json!([])
        });
        wait_until("one question is answerable", || relay.metric_sum("answerable_questions", "") == 1);
        assert_eq!(["q", "c0", "c99"].map(|id| is_listed(relay, id)), [true, false, true]);
    }

    // After the first purge, the stream is no longer full, so the second one ends the questions that it removes.
    let purge = || {
        let last = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["state"]["last_seq"].as_u64().unwrap();
        // Both relays must have read the purged records.
        relays.iter().for_each(|relay| relay.publish(&[agent_event("agent.heartbeat").build()]));
        nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "seq": last + 1 }).to_string());
        relays.iter().for_each(|relay| wait_until("the buffers are empty", || relay.metric_sum("sessions", "") == 0));
    };
    purge();
    relays[0].publish(&[question_event("purged", 0, "purged").build(), dismissal_event("crashed", "c99").build()]);
    assert!(is_listed(&relays[1], "purged"));
    purge();
    for relay in &relays {
        assert_eq!(["q", "c99", "purged"].map(|id| is_listed(relay, id)), [true, false, false]);
    }
    expect_routed(&mut Ws::connect_with_role(&relays[1], "consumer", "user"), "s", &mut agent);

    let mut config = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "")["config"].take();
    config["max_age"] = json!(2_000_000_000);
    config["duplicate_window"] = json!(1_000_000_000);
    nats.request_json("$JS.API.STREAM.UPDATE.AEP_aep", &config.to_string());
    relays.iter().for_each(|relay| wait_until("the age limit ends the question", || !is_listed(relay, "q")));
}

#[test]
#[ignore = "needs nats-server"]
#[cfg(feature = "client")]
fn the_documented_move_from_a_single_relay_keeps_evicted_and_buffered_questions() {
    let single = Relay::start(|options| _ = options.token(crate::nats::TOKEN).env("AEP_BUFFER", 2));
    single.publish(&[question_event("a", 0, "evicted").build()]);
    single.publish(&crate::events("a", 1..5));
    single.publish(&[question_event("b", 0, "buffered").build()]);
    let nats = Nats::start();
    let relay = nats.start_relay();

    let (_, section) = include_str!("../../docs/guide/cluster.md").split_once("## Moving from").unwrap();
    let script = crate::deployment::first_code_block(section, "sh")
        .replace("old-relay:8787", &single.address().to_string())
        .replace("relay1:8787", &relay.address().to_string())
        .replace("aep-relay ", "\"$0\" ");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-ec", &script]).arg(Relay::binary_path()).env("AEP_TOKEN", crate::nats::TOKEN);
    crate::support::program::expect_success(shell.current_dir(&nats.site.directory));

    assert_eq!(question_ids(&fetch_questions(&relay)), ["buffered", "evicted"]);
}
