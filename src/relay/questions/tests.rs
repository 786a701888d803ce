//! Tests of the closing rules and of the table's limits.

use super::*;
use crate::relay::event::testing::with_event_from_members;

/// 2026-01-01T00:00:00Z.
const NOW: u64 = 1_767_225_600_000;
const ASK: &str = r#""type":"attention.requested","id":"q","run":"r","cause":"call""#;
const MOVE: &str = r#""type":"attention.timeout","id":"t","subject":"q","data":{"respond_via":["oob"]}"#;
const ANNOUNCE: &str = r#""type":"attention.requested","id":"n","data":{"respond_via":["oob"]}"#;

/// A table of the smallest size, which numbers the events that it gets.
struct Fixture {
    table: QuestionTable,
    arrival: u64,
}

impl Fixture {
    fn new() -> Self {
        let limits = Limits { replay_bytes_max: 0, ..Limits::default() };
        let mut table = QuestionTable::new(&limits, 1, UnclaimedSessions::default());
        table.set_time(NOW);
        Self { table, arrival: 0 }
    }

    /// Applies events to the session `s`.
    fn with_events(events: &[&str]) -> Self {
        let mut fixture = Self::new();
        events.iter().for_each(|members| fixture.apply_event("s", 0, members));
        fixture
    }

    /// Applies an event. Unless `members` has a `seq`, that is the arrival number.
    fn apply_event(&mut self, session: &str, publisher: u64, members: &str) {
        self.arrival += 1;
        let seq = if members.contains("\"seq\"") { String::new() } else { format!(r#""seq":{},"#, self.arrival) };
        with_event_from_members(&format!(r#""session":"{session}",{seq}{members}"#), |event| {
            if self.table.may_be_affected_by(session, &event) {
                self.table.apply_event(&event, self.arrival, publisher);
            }
        });
    }

    /// Returns the open questions, oldest first, each as the ids of its events.
    fn open_questions(&self) -> Vec<String> {
        let open = self.table.entries.questions_by_arrival().values().filter(|question| !question.has_expired(NOW));
        open.map(|question| question.events.events().map(|event| event.id()).collect::<Vec<_>>().join(" ")).collect()
    }

    fn is_list_incomplete(&self, now_ms: u64) -> bool {
        self.table.may_lack_questions_until_ms(None) > now_ms
    }

    fn publisher_question_count(&self, publisher: u64) -> usize {
        self.table.entries.questions_by_arrival().values().filter(|question| question.publisher == publisher).count()
    }

    fn ask_many_questions(&mut self, publisher: u64, count: usize) {
        (0..count).for_each(|_| self.apply_event(&format!("s{}", self.arrival), publisher, ASK));
    }
}

#[track_caller]
fn check_open_questions(cases: &[(&[&str], &[&str])]) {
    for (events, expected) in cases {
        assert_eq!(Fixture::with_events(events).open_questions(), *expected, "{events:?}");
    }
}

#[test]
fn an_outcome_closes_the_question_that_it_names() {
    for kind in ["answered", "resolved", "timeout"] {
        for attribute in ["subject", "cause"] {
            let naming = |id| format!(r#""type":"attention.{kind}","{attribute}":"{id}""#);
            check_open_questions(&[(&[ASK, &naming("q")], &[]), (&[ASK, &naming("other")], &["q"])]);
        }
    }
}

#[test]
fn a_question_closes_with_its_run_session_or_epoch() {
    let without_run = r#""type":"attention.requested","id":"q""#;
    for kind in ["finished", "failed", "cancelled"] {
        let end = format!(r#""type":"run.{kind}""#);
        let of_run = |run| format!(r#"{end},"run":"{run}""#);
        check_open_questions(&[
            (&[ASK, &of_run("r")], &[]),
            (&[ASK, &of_run("other")], &["q"]),
            (&[ASK, &end], &["q"]),
            (&[without_run, &end], &[]),
            (&[ASK, &format!(r#"{},"seq":0"#, of_run("r"))], &["q"]),
        ]);
    }
    check_open_questions(&[
        (&[ASK, r#""type":"session.ended""#], &[]),
        (&[ASK, r#""type":"session.ended","seq":0"#], &["q"]),
        (&[ASK, r#""type":"progress.status","epoch":1"#], &[]),
        (&[ASK, r#""type":"tool.requested""#, r#""type":"run.started""#], &["q"]),
    ]);
}

#[test]
fn a_late_or_repeated_request_does_not_reopen_a_question() {
    let first = format!(r#"{ASK},"seq":1"#);
    let later = format!(r#"{ASK},"seq":9"#);
    for end in [
        r#""type":"attention.resolved","subject":"q","seq":2"#,
        r#""type":"run.finished","run":"r","seq":2"#,
        r#""type":"session.ended","seq":2"#,
    ] {
        check_open_questions(&[(&[end, &first], &[]), (&[&first, end, &first], &[]), (&[end, &later], &["q"])]);
    }
    check_open_questions(&[(&[&first, &first], &["q"])]);
}

#[test]
fn a_question_moves_to_the_terminal_until_the_agent_continues() {
    let timeout_of = |agent| format!(r#""type":"attention.timeout","id":"t","subject":"q","agent":"{agent}""#);
    let resolved = MOVE.replace("timeout", "resolved");
    check_open_questions(&[
        (&[ASK, MOVE], &["q t"]),
        (&[ASK, MOVE, MOVE], &["q t"]),
        (&[ASK, &resolved], &["q t"]),
        (&[ASK, &MOVE.replace("timeout", "answered")], &[]),
        (&[ASK, &MOVE.replace("oob", "control")], &[]),
        (&[ASK, &timeout_of("codex")], &["q t"]),
        (&[ASK, &timeout_of("claude-code")], &["q t"]),
        (&[ASK, MOVE, r#""type":"attention.resolved","subject":"q""#], &[]),
        (&[ASK, MOVE, r#""type":"tool.completed","cause":"call""#], &[]),
        (&[ASK, MOVE, r#""type":"tool.completed","cause":"other""#], &["q t"]),
        (&[ASK, MOVE, r#""type":"tool.requested","cause":"other""#], &[]),
        (&[ASK, MOVE, r#""type":"tool.requested","run":"subagent""#], &["q t"]),
        (&[ASK, MOVE, r#""type":"tool.requested","seq":1"#], &["q t"]),
        (&[ASK, MOVE, r#""type":"run.started""#], &[]),
        (&[ASK, MOVE, r#""type":"progress.status""#], &["q t"]),
    ]);
}

#[test]
fn terminal_prompt_for_a_moved_question_does_not_open_a_second_one() {
    check_open_questions(&[
        (&[ASK, MOVE, ANNOUNCE], &["q t n"]),
        (&[ASK, MOVE, ANNOUNCE, ANNOUNCE], &["q t n"]),
        (&[ASK, MOVE, ANNOUNCE, r#""type":"tool.requested""#], &["q t n"]),
        (&[ASK, MOVE, ANNOUNCE, r#""type":"attention.resolved","subject":"n""#], &[]),
        (&[ASK, MOVE, r#""type":"progress.status""#, ANNOUNCE], &["q t", "n"]),
        (&[ASK, MOVE, &format!(r#"{ANNOUNCE},"subject":"Bash""#)], &["q t", "n"]),
    ]);
}

#[test]
fn tool_call_closes_only_the_terminal_question_that_quotes_it() {
    let ask =
        |id, command| format!(r#""type":"attention.requested","id":"{id}","data":{{"prompt":"Run — {command}"}}"#);
    let moved = |id| format!(r#""type":"attention.timeout","id":"t","subject":"{id}","agent":"codex""#);
    let both = [ask("a", "ls -l"), ask("b", "ls"), moved("a"), moved("b")];
    let call = |arguments| format!(r#""type":"tool.requested","id":"c","data":{{"args":{arguments}}}"#);
    for (arguments, left) in [(r#"{"command":"ls"}"#, "a t"), (r#"{"cmd":["ls","-l"]}"#, "b t"), ("{}", "b t")] {
        let call = call(arguments);
        let events = [&both[0], &both[1], &both[2], &both[3], &call, r#""type":"tool.completed","cause":"c""#];
        check_open_questions(&[(&events, &[left])]);
    }
}

#[test]
fn expiry_accepts_all_time_formats_and_reads_local_times_as_utc_minus_12() {
    for (expires_at, is_open) in [
        (r#""2026-01-01T00:00:00Z""#, false),
        (r#""2026-01-01T00:00:01Z""#, true),
        (r#""2026-01-01 00:30+0100""#, false),
        (r#""2025-12-31T12:00:00""#, false),
        (r#""2025-12-31T12:00:01""#, true),
        ("1767225599", false),
        ("1767225601000", true),
        (r#""1900-01-01T00:00:00Z""#, false),
        (r#""in 5""#, true),
        ("null", true),
    ] {
        let fixture = Fixture::with_events(&[&format!(r#"{ASK},"data":{{"expires_at":{expires_at}}}"#)]);
        assert_eq!(fixture.open_questions().len(), usize::from(is_open), "{expires_at}");
    }
}

#[test]
fn an_expired_question_can_move_to_the_terminal_until_it_is_removed() {
    let expiring = format!(r#"{ASK},"data":{{"expires_at":"2026-01-01T00:00:00Z"}}"#);
    for (waited_ms, expected) in [(EXPIRED_MS - 1, vec!["q t"]), (EXPIRED_MS, vec![])] {
        let mut fixture = Fixture::with_events(&[&expiring]);
        assert_eq!(
            fixture.table.remove_expired_and_summarize(NOW - 1),
            QuestionSummary {
                open: QuestionCount { count: 1, oldest_ms: Some(NOW) },
                next_ms: Some(NOW),
                ..QuestionSummary::default()
            }
        );
        let hidden = QuestionSummary { next_ms: Some(NOW + EXPIRED_MS), ..QuestionSummary::default() };
        assert_eq!(fixture.table.remove_expired_and_summarize(NOW), hidden);
        fixture.table.remove_expired_and_summarize(NOW + waited_ms);
        fixture.apply_event("s", 0, MOVE);
        assert_eq!(fixture.open_questions(), expected);
    }
}

#[test]
fn a_principal_that_asks_too_many_questions_evicts_only_its_own() {
    let mut fixture = Fixture::new();
    fixture.ask_many_questions(1, 30);
    assert!(!fixture.is_list_incomplete(NOW));
    for flooder in 2..40 {
        fixture.ask_many_questions(flooder, 200);
        assert_eq!(fixture.publisher_question_count(1), 30);
        assert!(fixture.table.entries.bytes() <= fixture.table.bytes_max);
    }
    assert!(
        fixture.publisher_question_count(2) > 0
            && fixture.publisher_question_count(3) > 0
            && fixture.is_list_incomplete(NOW)
    );
    let kept: usize = (1..40).map(|publisher| fixture.publisher_question_count(publisher)).sum();
    assert_eq!(fixture.table.take_dropped_count() as usize, 30 + 38 * 200 - kept);
    fixture.table.apply_store_removal(u64::MAX, StoreRemoval::default());
    assert_eq!((fixture.table.entries.bytes(), fixture.is_list_incomplete(NOW)), (0, false));
}

#[test]
fn an_overflow_is_reported_until_the_dropped_questions_have_expired_or_for_a_week() {
    for (data, until_ms) in [(r#"{"expires_at":"2026-01-01T00:01:00Z"}"#, NOW + 60_000), ("{}", NOW + LOSS_MS)] {
        let mut fixture = Fixture::new();
        (0..100).for_each(|number| fixture.apply_event(&format!("s{number}"), 0, &format!(r#"{ASK},"data":{data}"#)));
        fixture.table.remove_expired_and_summarize(NOW);
        assert!(fixture.is_list_incomplete(until_ms - 1) && !fixture.is_list_incomplete(until_ms));
    }
}

#[test]
fn dropped_questions_are_reported_for_any_number_of_principals() {
    let mut losses = QuestionLosses::default();
    for number in 1..3 * dropped_questions::PRINCIPALS_MAX as u64 {
        let loss = QuestionLoss { arrival: number, until_ms: number };
        // These names differ in the middle of a character.
        ["é", "è"].iter().for_each(|session| losses.add(number, session, loss));
        assert_eq!(losses.loss_visible_to_grants(None), loss);
    }
}

#[test]
fn a_session_over_its_question_limit_drops_the_oldest_question() {
    let mut fixture = Fixture::new();
    fixture.table.bytes_max = usize::MAX;
    for number in 0..=SESSION_QUESTIONS_MAX {
        fixture.apply_event("s", 0, &format!(r#""type":"attention.requested","id":"q{number}""#));
    }
    assert_eq!((fixture.open_questions().len(), &*fixture.open_questions()[0]), (SESSION_QUESTIONS_MAX, "q1"));
    assert!(fixture.is_list_incomplete(NOW));
}

#[test]
fn an_erased_session_can_ask_the_same_question_again() {
    let first = format!(r#"{ASK},"seq":1"#);
    let mut fixture = Fixture::with_events(&[&first, r#""type":"session.ended""#]);
    assert!(!fixture.table.erase_session("s"));
    fixture.apply_event("s", 0, &first);
    assert_eq!(fixture.open_questions(), ["q"]);
}

#[test]
fn expired_questions_are_dropped_before_an_older_open_one() {
    let mut fixture = Fixture::with_events(&[ASK]);
    let expired = r#""type":"attention.requested","data":{"expires_at":"2025-01-01T00:00:00Z"}"#;
    (0..300).for_each(|number| fixture.apply_event(&format!("s{number}"), 0, expired));
    assert_eq!((fixture.open_questions(), fixture.is_list_incomplete(NOW)), (vec!["q".to_owned()], false));
}

#[test]
fn a_restore_drops_expired_questions_before_an_older_open_one() {
    let mut fixture = Fixture::with_events(&[ASK]);
    fixture.table.phase = TablePhase::Restoring;
    let expired = r#""type":"attention.requested","id":"old","data":{"expires_at":"2001-01-01T00:00:00Z"}"#;
    (0..200).for_each(|number| fixture.apply_event(&format!("s{number}"), 0, expired));
    fixture.table.set_time(NOW);
    assert!(fixture.publisher_question_count(0) < 200, "the table has overflowed");
    assert_eq!(fixture.open_questions(), ["q"]);
    assert!(!fixture.is_list_incomplete(NOW));
}

#[test]
fn erasing_a_session_removes_its_name_from_the_losses_but_keeps_the_warning() {
    let mut fixture = Fixture::new();
    for number in 0..=SESSION_QUESTIONS_MAX {
        fixture.apply_event("private-name", 0, &format!(r#""type":"attention.requested","id":"q{number}""#));
    }
    assert!(format!("{:?}", fixture.table.losses).contains("private-name"));
    fixture.table.erase_session("private-name");
    assert!(!format!("{:?}", fixture.table.losses).contains("private-name"));
    assert!(fixture.is_list_incomplete(NOW));
}

#[test]
fn restore_keeps_each_principals_questions_regardless_of_order() {
    let mut fixture = Fixture::new();
    fixture.ask_many_questions(1, 200);
    fixture.ask_many_questions(2, 200);
    let counts = [1, 2].map(|publisher| fixture.publisher_question_count(publisher));
    let mut restored = Fixture::new();
    restored.table.phase = TablePhase::Restoring;
    restored.arrival = 100;
    restored.ask_many_questions(2, counts[1]);
    restored.ask_many_questions(1, counts[0]);
    assert_eq!([1, 2].map(|publisher| restored.publisher_question_count(publisher)), counts);
}

#[test]
fn checking_an_event_against_many_questions_is_charged_to_the_work_budget() {
    let mut fixture = Fixture::new();
    (0..16)
        .for_each(|number| fixture.apply_event("s", 0, &format!(r#""type":"attention.requested","id":"q{number}""#)));
    fixture.table.take_work_cost_in_events();
    fixture.apply_event("s", 0, r#""type":"progress.status""#);
    assert_eq!(fixture.table.take_work_cost_in_events(), 16 / CHECKS_PER_EVENT);
}

#[test]
fn a_session_is_listed_as_unclaimed_only_with_a_question_and_no_claimant() {
    let mut fixture = Fixture::with_events(&[ASK]);
    let list = fixture.table.unclaimed.clone();
    fixture.table.set_claim("s", SessionClaim { client: Some("first"), is_held: true });
    fixture.table.set_claim("quiet", SessionClaim::lapsed("first"));
    assert_eq!(list.sessions_for_client("first"), []);
    for _repeated in 0..2 {
        fixture.table.set_claim("s", SessionClaim { client: None, is_held: false });
    }
    fixture.apply_event("s", 0, MOVE);
    assert_eq!(list.sessions_for_client("first"), ["s".into()]);
    fixture.table.set_claim("s", SessionClaim::lapsed("second"));
    assert_eq!((list.sessions_for_client("first"), list.sessions_for_client("second")), (vec![], vec!["s".into()]));
    assert!(fixture.table.erase_session("s"));
    assert_eq!(list.sessions_for_client("second"), []);
}
