//! The session transport's admin API (protocol §6).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::harness::{
    Server, Stream, ack_event, at_least_once_subscription, expect_error_response, nack_event, new_event,
    new_task_event, run_on_one_and_four_cores, task_with_retry_policy, with_json_member,
};
use crate::support::{path_with_query, wait_until};

const STATS: &str = "/aep/api/stats";
const PENDING: &str = "/aep/api/pending";
const SUBSCRIPTIONS: &str = "/aep/api/subscriptions";
const DEAD: &str = "/aep/api/dlq";

fn start_with_token(cores: u32) -> Server {
    Server::start(|options| {
        options.token("sesame").env("AEP_CORES", cores);
    })
}

#[track_caller]
fn get_json(server: &Server, target: &str) -> Value {
    let response = server.get(target);
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    response.json()
}

/// Returns all records of a list, fetched in pages of two.
#[track_caller]
fn read_all_pages(server: &Server, path: &str, list: &str, tenant: Option<&str>) -> Vec<Value> {
    let mut records = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let mut parameters = vec![("limit", "2")];
        parameters.extend(after.as_deref().map(|after| ("after", after)));
        parameters.extend(tenant.map(|tenant| ("tenant_id", tenant)));
        let page = get_json(server, &path_with_query(path, &parameters));
        let more = page[list].as_array().expect("a list").clone();
        assert!(more.len() <= 2 && (!more.is_empty() || records.is_empty()), "{page}");
        records.extend(more);
        match page.get("next") {
            Some(next) => after = Some(next.as_str().expect("a value for `after`").to_owned()),
            None => return records,
        }
    }
}

#[test]
fn every_delivery_is_counted_by_its_outcome() {
    run_on_one_and_four_cores(|cores| {
        let server = start_with_token(cores);
        assert_eq!(
            get_json(&server, STATS),
            json!({"totalSequences": 0, "pending": 0, "acknowledged": 0, "deadLettered": 0})
        );
        let mut stream = Stream::open_for_new_session(&server, "s");
        let subscription = server.subscribe("s", &mut stream, at_least_once_subscription());
        let sent = [new_task_event(), new_task_event(), new_task_event()];
        server.post_expecting_accepted("s", &sent);
        stream.expect_events(&sent);
        server.post_expecting_accepted("s", &[ack_event(&sent[0]), nack_event(&sent[1], false)]);
        stream.expect_event("event.dead_lettered");
        wait_until("the dead letter is held", || get_json(&server, STATS)["deadLettered"] == 1);
        let stats = get_json(&server, STATS);
        assert_eq!((&stats["pending"], &stats["acknowledged"]), (&json!(1), &json!(1)), "{stats}");
        let pending = get_json(&server, PENDING);
        let record = &pending["records"][0];
        assert_eq!(pending["pending"], 1);
        assert!(record["next_retry_at"].is_string(), "{record}");
        let received = ["event_id", "subscription_id", "sequence", "attempts"].map(|member| record[member].clone());
        assert_eq!(received, [sent[2]["id"].clone(), json!(subscription), json!(5), json!(1)]);
        let subscriptions = get_json(&server, SUBSCRIPTIONS);
        let record = &subscriptions["subscriptions"][0];
        assert_eq!((&record["id"], &record["session_id"]), (&json!(subscription), &json!("s")));
        assert_eq!((&record["mode"], &record["pending"]), (&json!("at_least_once"), &json!(1)));
        assert_eq!((&record["last_sequence"], &record["filter"]), (&json!(5), &at_least_once_subscription()));
        assert!(record["created_at"].is_string());
    });
}

#[test]
fn a_delivery_waiting_for_a_stream_has_no_next_retry_time() {
    let server = start_with_token(2);
    server.open_session("s");
    server.post_expecting_accepted("s", &[new_event("subscription.requested", at_least_once_subscription())]);
    server.post_expecting_accepted("s", &[new_task_event()]);
    let record = &get_json(&server, PENDING)["records"][0];
    assert_eq!((&record["attempts"], &record["next_retry_at"]), (&json!(0), &Value::Null), "{record}");
}

#[test]
fn lists_are_paginated_and_can_be_filtered_by_tenant() {
    run_on_one_and_four_cores(|cores| {
        let server = start_with_token(cores);
        let mut sent = Vec::new();
        for n in 0..5 {
            let session = format!("s{n}");
            let tenant = ["a", "b"][n % 2];
            let mut stream = Stream::open_with(&server, &[("session_id", &session), ("tenant_id", tenant)], &[]);
            stream.expect_event("session.ready");
            server.subscribe(
                &session,
                &mut stream,
                json!({"types": ["task.*"], "delivery_mode": "at_least_once", "topic": session}),
            );
            let events = [(); 3].map(|()| with_json_member(new_task_event(), "topic", session.clone()));
            server.post_expecting_accepted(&session, &events);
            stream.expect_events(&events);
            server.post_expecting_accepted(&session, &[nack_event(&events[2], false)]);
            stream.expect_event("event.dead_lettered");
            sent.push(events);
        }
        wait_until("the dead letters are held", || get_json(&server, STATS)["deadLettered"] == 5);
        let of = |records: Vec<Value>, member: &str| {
            let mut ids: Vec<String> =
                records.iter().map(|record| record[member].as_str().unwrap().to_owned()).collect();
            ids.sort();
            ids
        };
        let expected = |place: &[usize], step: usize| {
            let of_tenant = sent.iter().step_by(step);
            let mut ids: Vec<String> = of_tenant
                .flat_map(|events| place.iter().map(|n| events[*n]["id"].as_str().unwrap().to_owned()))
                .collect();
            ids.sort();
            ids
        };
        for (tenant, step) in [(None, 1), (Some("a"), 2)] {
            assert_eq!(of(read_all_pages(&server, PENDING, "records", tenant), "event_id"), expected(&[0, 1], step));
            assert_eq!(of(read_all_pages(&server, DEAD, "records", tenant), "original_event_id"), expected(&[2], step));
            assert_eq!(read_all_pages(&server, SUBSCRIPTIONS, "subscriptions", tenant).len(), 5usize.div_ceil(step));
        }
    });
}

/// Creates a dead letter in session `s`. Returns the original event and the dead letter's id.
#[track_caller]
fn create_dead_letter(server: &Server, stream: &mut Stream) -> (Value, String) {
    let sent = task_with_retry_policy(json!({"max_attempts": 1}));
    server.post_expecting_accepted("s", from_ref(&sent));
    stream.expect_events(from_ref(&sent));
    server.post_expecting_accepted("s", &[nack_event(&sent, true)]);
    let letter = stream.expect_event("event.dead_lettered");
    let mut record = Value::Null;
    wait_until("the dead letter is held", || {
        record = get_json(server, DEAD)["records"][0].clone();
        !record.is_null()
    });
    for (member, value) in letter["payload"].as_object().unwrap() {
        assert_eq!(&record[member], value, "{member}");
    }
    (sent, record["id"].as_str().expect("an id").to_owned())
}

#[test]
fn a_dead_letter_can_be_redriven_or_deleted() {
    run_on_one_and_four_cores(|cores| {
        let server = start_with_token(cores);
        let mut stream = Stream::open_for_new_session(&server, "s");
        server.subscribe("s", &mut stream, at_least_once_subscription());
        let redrive = |id: &str| server.request("POST", &format!("{DEAD}/{id}/redrive"), &[], b"");
        let delete = |id: &str| server.request("DELETE", &format!("{DEAD}/{id}"), &[], b"");
        let (sent, id) = create_dead_letter(&server, &mut stream);
        assert_eq!(redrive(&id).status, 202);
        let again = stream.expect_event("task.submitted");
        assert_eq!((&again["id"], &again["delivery"]["sequence"]), (&sent["id"], &json!(5)), "a new sequence");
        let record = &get_json(&server, PENDING)["records"][0];
        assert_eq!((&record["event_id"], &record["attempts"]), (&sent["id"], &json!(1)));
        assert_eq!(get_json(&server, DEAD)["records"], json!([]), "the record is gone");
        expect_error_response(&redrive(&id), 404, "session_error");
        server.post_expecting_accepted("s", &[ack_event(&sent)]);
        let (_, id) = create_dead_letter(&server, &mut stream);
        assert_eq!(delete(&id).status, 204);
        expect_error_response(&delete(&id), 404, "session_error");
        assert_eq!(get_json(&server, DEAD), json!({"deadLettered": 0, "records": []}));
    });
}

#[test]
fn redrive_without_a_subscription_gets_409_and_keeps_the_dead_letter() {
    let server = start_with_token(2);
    let mut stream = Stream::open_for_new_session(&server, "s");
    let subscription = server.subscribe("s", &mut stream, at_least_once_subscription());
    let (sent, id) = create_dead_letter(&server, &mut stream);
    server
        .post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": subscription}))]);
    let target = format!("{DEAD}/{id}/redrive");
    expect_error_response(&server.request("POST", &target, &[], b""), 409, "session_error");
    assert_eq!(get_json(&server, DEAD)["deadLettered"], 1);
    let mut other = Stream::open_for_new_session(&server, "other");
    server.subscribe("other", &mut other, at_least_once_subscription());
    assert!(expect_error_response(&server.request("POST", &target, &[], b""), 409, "session_error").contains("to=all"));
    expect_error_response(&server.request("POST", &format!("{target}?to=other"), &[], b""), 400, "protocol_error");
    assert_eq!(server.request("POST", &format!("{target}?to=all"), &[], b"").status, 202);
    other.expect_events(&[sent]);
}

#[test]
fn admin_changes_get_403_when_no_token_is_configured() {
    let server = Server::start_default();
    expect_error_response(&server.request("POST", "/aep/api/dlq/x/redrive", &[], b""), 403, "unauthorized");
    expect_error_response(&server.request("DELETE", "/aep/api/dlq/x", &[], b""), 403, "unauthorized");
    expect_error_response(&server.request("DELETE", "/aep/api/subscriptions/x", &[], b""), 403, "unauthorized");
    assert_eq!(get_json(&server, DEAD)["deadLettered"], 0, "looking is free");
}

#[test]
fn a_redrive_goes_to_a_new_subscription_of_the_same_session_only() {
    let server = start_with_token(2);
    let mut stream = Stream::open_for_new_session(&server, "s");
    let subscription = server.subscribe("s", &mut stream, at_least_once_subscription());
    let (sent, id) = create_dead_letter(&server, &mut stream);
    server
        .post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": subscription}))]);
    server.subscribe("s", &mut stream, at_least_once_subscription());
    server.open_session_and_subscribe("other", at_least_once_subscription());
    assert_eq!(server.request("POST", &format!("{DEAD}/{id}/redrive"), &[], b"").json()["subscriptions"], 1);
    stream.expect_events(&[sent]);
}

#[test]
fn a_late_ack_removes_the_dead_letter_of_its_own_session() {
    let mut server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());
    let (sent, _) = create_dead_letter(&server, &mut stream);
    server.post_from_publisher_session(&[ack_event(&sent)]);
    assert_eq!(server.fetch_stats_counter("deadLettered"), 1);
    server.crash_and_restart();
    server.post_expecting_accepted("s", &[ack_event(&sent)]);
    assert_eq!((server.fetch_stats_counter("deadLettered"), server.fetch_stats_counter("acknowledged")), (0, 1));
}

#[test]
fn events_marked_at_least_once_without_a_tracked_subscriber_are_counted() {
    let server = start_with_token(4);
    let marked = |topic: &str| {
        with_json_member(
            with_json_member(new_task_event(), "topic", topic),
            "delivery",
            json!({"mode": "at_least_once"}),
        )
    };
    let topics = ["a", "b", "c", "d"];
    topics.iter().for_each(|topic| {
        server.open_session_and_subscribe(topic, with_json_member(at_least_once_subscription(), "topic", *topic))
    });
    server.open_session_and_subscribe("watcher", json!({"types": "task.*"}));
    server.post_from_publisher_session(&topics.map(marked));
    let outcome = server
        .post_and_read_result_json("local", crate::harness::to_ndjson(&[marked("x"), new_task_event(), marked("y")]));
    assert_eq!(
        (&outcome["accepted"], &outcome["unmatched"]),
        (&json!(3), &json!([{"event_index": 0}, {"event_index": 2}]))
    );
    assert_eq!(server.metric_sum("session_unmatched", ""), 2);
}
