//! Short sequences whose result depends on what a relay remembers besides its open questions.

use super::reference::string_member;
use super::unfiltered_list_request;
use crate::model::store_deployment::{Deployment, Settings, Store};
use crate::support::{EventBuilder, dismissal_event, event};

/// A session's name, its events in order of arrival, and the ids of the questions that they leave open.
type Case = (&'static str, Vec<EventBuilder>, &'static [&'static str]);

fn event_sequence_cases() -> Vec<Case> {
    let at = |seq: u64, kind: &str| event("", seq).kind(kind).id(&format!("e{seq}"));
    let ask = |seq| at(seq, "attention.requested").data(r#"{"kind":"permission"}"#);
    let announce = |seq| ask(seq).data(r#"{"kind":"permission","respond_via":["oob"]}"#);
    let resolve = |seq, id| at(seq, "attention.resolved").string_field("subject", id);
    let time_out = |seq, id| at(seq, "attention.timeout").string_field("subject", id).agent("claude-code");
    let two_moved = [ask(0), time_out(1, "e0"), ask(2), time_out(3, "e2")];
    let call = at(4, "tool.requested");
    let after_two_moved = |more: &[EventBuilder]| [&two_moved[..], more].concat();
    vec![
        ("a request repeated after its outcome", vec![ask(0), resolve(1, "e0"), ask(0)], &[]),
        ("a request repeated after its run", vec![ask(0), at(1, "run.finished"), ask(0)], &[]),
        ("a request repeated after a step", vec![ask(0), time_out(1, "e0"), at(2, "run.started"), ask(0)], &[]),
        ("a request repeated after a new epoch", vec![ask(1), at(0, "progress.step").epoch(1), ask(1)], &[]),
        ("a request repeated after its dismissal", vec![ask(0), dismissal_event("", "e0"), ask(0)], &[]),
        ("a timeout after a dismissal", vec![ask(0), dismissal_event("", "e0"), time_out(1, "e0")], &[]),
        (
            "an announcement repeated after a dismissal",
            vec![ask(0), time_out(1, "e0"), announce(2), dismissal_event("", "e0"), announce(2)],
            &[],
        ),
        (
            "a request after a dismissal of its id",
            vec![at(1, "progress.step"), dismissal_event("", "e0"), ask(0)],
            &["e0"],
        ),
        ("a repeated announcement", vec![ask(0), time_out(1, "e0"), announce(2), announce(2)], &["e0"]),
        (
            "a request repeated after the outcome of its announcement",
            vec![ask(0), time_out(1, "e0"), announce(2), resolve(3, "e2"), ask(0)],
            &[],
        ),
        ("a request after its outcome", vec![resolve(1, "e0"), ask(0)], &[]),
        ("a request after its run", vec![at(1, "run.failed"), ask(0)], &[]),
        ("a request after its session", vec![at(1, "session.ended"), ask(0)], &[]),
        ("a request after a new epoch", vec![at(0, "progress.step").epoch(1), ask(1)], &[]),
        ("a late request that nothing ends", vec![resolve(1, "other"), ask(0)], &["e0"]),
        ("one call for two questions", after_two_moved(&[call.clone(), at(5, "progress.step")]), &["e2"]),
        (
            "a call for questions that moved in the opposite order",
            vec![ask(0), ask(1), time_out(2, "e1"), time_out(3, "e0"), call.clone()],
            &["e0"],
        ),
        ("a repeated call", after_two_moved(&[call.clone(), call.clone()]), &["e2"]),
        (
            "a call and its result",
            after_two_moved(&[call, at(5, "tool.completed").string_field("cause", "e4")]),
            &["e2"],
        ),
    ]
}

/// Publishes the cases side by side, and describes those with a wrong result.
fn run_cases_and_list_failures(store: Store, settings: &Settings, restarts: bool) -> Vec<String> {
    let cases = event_sequence_cases();
    let mut deployment = Deployment::start(store, settings);
    for step in 0..cases.iter().map(|(_, events, _)| events.len()).max().unwrap() {
        let event_of =
            |(session, events, _): &Case| Some(events.get(step)?.clone().string_field("session", session).build());
        deployment.relay.publish(&Vec::from_iter(cases.iter().filter_map(event_of)));
        if restarts {
            deployment.restart(settings);
        }
    }
    let difference = |(session, _, expected): &Case| {
        let page =
            unfiltered_list_request(Some((*session).to_owned())).fetch_page(&deployment.relay, "/questions", &[]);
        let ids = Vec::from_iter(
            page["questions"].as_array().unwrap().iter().map(|item| string_member(&item["event"], "id")),
        );
        (ids != *expected).then(|| format!("{store:?} with {settings:?}, {session}: {ids:?} instead of {expected:?}"))
    };
    cases.iter().filter_map(difference).collect()
}

#[track_caller]
fn assert_cases_pass_on_every_store(restarts: bool) {
    let mut all = Vec::new();
    for store in Store::ALL {
        all.extend(run_cases_and_list_failures(store, &[], restarts));
        // The buffers cannot recognize a repeated event once its session is evicted.
        // A snapshot has nothing of such a session but its open questions, so a late request then counts as new.
        if !(restarts && matches!(store, Store::Memory)) {
            all.extend(run_cases_and_list_failures(store, &[("AEP_MAX_SESSIONS", 1)], restarts));
        }
    }
    assert!(all.is_empty(), "\n{}", all.join("\n"));
}

#[test]
#[ignore = "needs nats-server"]
fn late_and_repeated_events_open_or_close_no_further_question() {
    assert_cases_pass_on_every_store(false);
}

#[test]
#[ignore = "needs nats-server"]
fn a_restart_after_every_event_leaves_the_same_questions_open() {
    assert_cases_pass_on_every_store(true);
}
