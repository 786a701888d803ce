//! What the administrator sees and may do (contract §6).

use std::slice::from_ref;

use serde_json::{Value, json};

use crate::client::{Server, Stream, ack, event, nack, on_cores, refused, task, task_with, tracked, with};
use crate::support::{query, wait_until};

const STATS: &str = "/aep/api/stats";
const PENDING: &str = "/aep/api/pending";
const SUBSCRIPTIONS: &str = "/aep/api/subscriptions";
const DEAD: &str = "/aep/api/dlq";

fn guarded(cores: u32) -> Server {
    Server::start(|options| {
        options.token("sesame").env("AEP_CORES", cores);
    })
}

#[track_caller]
fn ask(server: &Server, target: &str) -> Value {
    let response = server.get(target);
    assert_eq!(response.status, 200, "{target}: {}", response.text());
    response.json()
}

/// All records of a list, read in pages of two.
#[track_caller]
fn paged(server: &Server, path: &str, list: &str, tenant: Option<&str>) -> Vec<Value> {
    let mut records = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let mut parameters = vec![("limit", "2")];
        parameters.extend(after.as_deref().map(|after| ("after", after)));
        parameters.extend(tenant.map(|tenant| ("tenant_id", tenant)));
        let page = ask(server, &query(path, &parameters));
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
fn every_delivery_is_counted_by_what_became_of_it() {
    on_cores(|cores| {
        let server = guarded(cores);
        assert_eq!(
            ask(&server, STATS),
            json!({"totalSequences": 0, "pending": 0, "acknowledged": 0, "deadLettered": 0})
        );
        let mut stream = Stream::first(&server, "s");
        let subscription = server.subscribe("s", &mut stream, tracked());
        let sent = [task(), task(), task()];
        server.accept("s", &sent);
        stream.expect(&sent);
        server.accept("s", &[ack(&sent[0]), nack(&sent[1], false)]);
        stream.event("event.dead_lettered");
        wait_until("the dead letter is held", || ask(&server, STATS)["deadLettered"] == 1);
        let stats = ask(&server, STATS);
        assert_eq!((&stats["pending"], &stats["acknowledged"]), (&json!(1), &json!(1)), "{stats}");
        let pending = ask(&server, PENDING);
        let record = &pending["records"][0];
        assert_eq!(pending["pending"], 1);
        assert!(record["next_retry_at"].is_string(), "{record}");
        let told = ["event_id", "subscription_id", "sequence", "attempts"].map(|member| record[member].clone());
        assert_eq!(told, [sent[2]["id"].clone(), json!(subscription), json!(5), json!(1)]);
        let subscriptions = ask(&server, SUBSCRIPTIONS);
        let record = &subscriptions["subscriptions"][0];
        assert_eq!((&record["id"], &record["session_id"]), (&json!(subscription), &json!("s")));
        assert_eq!((&record["mode"], &record["pending"]), (&json!("at_least_once"), &json!(1)));
        assert_eq!((&record["last_sequence"], &record["filter"]), (&json!(5), &tracked()));
        assert!(record["created_at"].is_string());
    });
}

#[test]
fn an_attempt_that_waits_for_a_stream_has_no_time() {
    let server = guarded(2);
    server.open("s");
    server.accept("s", &[event("subscription.requested", tracked())]);
    server.accept("s", &[task()]);
    let record = &ask(&server, PENDING)["records"][0];
    assert_eq!((&record["attempts"], &record["next_retry_at"]), (&json!(0), &Value::Null), "{record}");
}

#[test]
fn lists_are_paged_and_of_one_tenant_if_asked() {
    on_cores(|cores| {
        let server = guarded(cores);
        let mut sent = Vec::new();
        for n in 0..5 {
            let session = format!("s{n}");
            let tenant = ["a", "b"][n % 2];
            let mut stream = Stream::with(&server, &[("session_id", &session), ("tenant_id", tenant)], &[]);
            stream.event("session.ready");
            server.subscribe(
                &session,
                &mut stream,
                json!({"types": ["task.*"], "delivery_mode": "at_least_once", "topic": session}),
            );
            let events = [(); 3].map(|()| with(task(), "topic", session.clone()));
            server.accept(&session, &events);
            stream.expect(&events);
            server.accept(&session, &[nack(&events[2], false)]);
            stream.event("event.dead_lettered");
            sent.push(events);
        }
        wait_until("the dead letters are held", || ask(&server, STATS)["deadLettered"] == 5);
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
            assert_eq!(of(paged(&server, PENDING, "records", tenant), "event_id"), expected(&[0, 1], step));
            assert_eq!(of(paged(&server, DEAD, "records", tenant), "original_event_id"), expected(&[2], step));
            assert_eq!(paged(&server, SUBSCRIPTIONS, "subscriptions", tenant).len(), 5usize.div_ceil(step));
        }
    });
}

/// A dead letter of session `s`, and its record's id.
#[track_caller]
fn given_up(server: &Server, stream: &mut Stream) -> (Value, String) {
    let sent = task_with(json!({"max_attempts": 1}));
    server.accept("s", from_ref(&sent));
    stream.expect(from_ref(&sent));
    server.accept("s", &[nack(&sent, true)]);
    let letter = stream.event("event.dead_lettered");
    let mut record = Value::Null;
    wait_until("the dead letter is held", || {
        record = ask(server, DEAD)["records"][0].clone();
        !record.is_null()
    });
    for (member, value) in letter["payload"].as_object().unwrap() {
        assert_eq!(&record[member], value, "{member}");
    }
    (sent, record["id"].as_str().expect("an id").to_owned())
}

#[test]
fn a_dead_letter_can_be_tried_anew_or_dropped() {
    on_cores(|cores| {
        let server = guarded(cores);
        let mut stream = Stream::first(&server, "s");
        server.subscribe("s", &mut stream, tracked());
        let redrive = |id: &str| server.request("POST", &format!("{DEAD}/{id}/redrive"), &[], b"");
        let delete = |id: &str| server.request("DELETE", &format!("{DEAD}/{id}"), &[], b"");
        let (sent, id) = given_up(&server, &mut stream);
        assert_eq!(redrive(&id).status, 202);
        let again = stream.event("task.submitted");
        assert_eq!((&again["id"], &again["delivery"]["sequence"]), (&sent["id"], &json!(5)), "a new sequence");
        let record = &ask(&server, PENDING)["records"][0];
        assert_eq!((&record["event_id"], &record["attempts"]), (&sent["id"], &json!(1)));
        assert_eq!(ask(&server, DEAD)["records"], json!([]), "the record is gone");
        refused(&redrive(&id), 404, "session_error");
        server.accept("s", &[ack(&sent)]);
        let (_, id) = given_up(&server, &mut stream);
        assert_eq!(delete(&id).status, 204);
        refused(&delete(&id), 404, "session_error");
        assert_eq!(ask(&server, DEAD), json!({"deadLettered": 0, "records": []}));
    });
}

#[test]
fn a_dead_letter_that_nobody_wants_stays() {
    let server = guarded(2);
    let mut stream = Stream::first(&server, "s");
    let subscription = server.subscribe("s", &mut stream, tracked());
    let (sent, id) = given_up(&server, &mut stream);
    server.accept("s", &[event("subscription.cancelled", json!({"subscription_id": subscription}))]);
    let target = format!("{DEAD}/{id}/redrive");
    refused(&server.request("POST", &target, &[], b""), 409, "session_error");
    assert_eq!(ask(&server, DEAD)["deadLettered"], 1);
    let mut other = Stream::first(&server, "other");
    server.subscribe("other", &mut other, tracked());
    assert!(refused(&server.request("POST", &target, &[], b""), 409, "session_error").contains("to=all"));
    refused(&server.request("POST", &format!("{target}?to=other"), &[], b""), 400, "protocol_error");
    assert_eq!(server.request("POST", &format!("{target}?to=all"), &[], b"").status, 202);
    other.expect(&[sent]);
}

#[test]
fn without_a_token_nothing_is_changed() {
    let server = Server::plain();
    refused(&server.request("POST", "/aep/api/dlq/x/redrive", &[], b""), 403, "unauthorized");
    refused(&server.request("DELETE", "/aep/api/dlq/x", &[], b""), 403, "unauthorized");
    refused(&server.request("DELETE", "/aep/api/subscriptions/x", &[], b""), 403, "unauthorized");
    assert_eq!(ask(&server, DEAD)["deadLettered"], 0, "looking is free");
}

#[test]
fn a_redrive_goes_to_a_new_subscription_of_the_same_session_only() {
    let server = guarded(2);
    let mut stream = Stream::first(&server, "s");
    let subscription = server.subscribe("s", &mut stream, tracked());
    let (sent, id) = given_up(&server, &mut stream);
    server.accept("s", &[event("subscription.cancelled", json!({"subscription_id": subscription}))]);
    server.subscribe("s", &mut stream, tracked());
    server.enrol("other", tracked());
    assert_eq!(server.request("POST", &format!("{DEAD}/{id}/redrive"), &[], b"").json()["subscriptions"], 1);
    stream.expect(&[sent]);
}

#[test]
fn a_late_ack_removes_the_dead_letter_of_its_own_session() {
    let mut server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, tracked());
    let (sent, _) = given_up(&server, &mut stream);
    server.submit(&[ack(&sent)]);
    assert_eq!(server.stat("deadLettered"), 1);
    server.crash();
    server.accept("s", &[ack(&sent)]);
    assert_eq!((server.stat("deadLettered"), server.stat("acknowledged")), (0, 1));
}

#[test]
fn events_marked_at_least_once_without_a_tracked_subscriber_are_counted() {
    let server = guarded(4);
    let marked = |topic: &str| with(with(task(), "topic", topic), "delivery", json!({"mode": "at_least_once"}));
    let topics = ["a", "b", "c", "d"];
    topics.iter().for_each(|topic| server.enrol(topic, with(tracked(), "topic", *topic)));
    server.enrol("watcher", json!({"types": "task.*"}));
    server.submit(&topics.map(marked));
    let outcome = server.outcome("local", crate::client::lines(&[marked("x"), task(), marked("y")]));
    assert_eq!(
        (&outcome["accepted"], &outcome["unmatched"]),
        (&json!(3), &json!([{"event_index": 0}, {"event_index": 2}]))
    );
    assert_eq!(server.metric("session_unmatched", ""), 2);
}
