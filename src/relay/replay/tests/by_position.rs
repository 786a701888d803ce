//! Tests the events and gap notices of a read that goes session by session.

use super::reader::Start::{All, Resume};
use super::reader::read;
use super::{AGENT_Y, PREFIX_A};

#[test]
fn a_resume_gets_a_notice_only_if_a_later_event_may_be_lost() {
    read(Resume("a3")).check(&[
        ("a2 a3 a- a4", "a- a4"),
        ("a2 a3 a4 expire=2", "a4"),
        ("a3 a4 a5 expire=2", "a!5 a5"),
        ("a4", "a4"),
        ("a5", "a!5 a5"),
    ]);
}

#[test]
fn a_resume_needs_its_position_or_the_next() {
    read(Resume("a3")).check(&[
        ("a3 a7", "a7"),
        ("a4", "a4"),
        ("a2 a3 evict=a", ""),
        ("subscribe a4", ""),
        ("a1 a7", "a!1 a7"),
        ("a1", "a!1"),
        ("", "a?3 a!4"),
    ]);
    read(Resume("a")).check(&[("", "")]);
}

#[test]
fn a_loss_between_pages_causes_a_notice_only_if_the_event_was_unread() {
    for start in ["a0", "a"] {
        read(Resume(start)).one_event_per_page().check(&[
            ("a1 a2 a3 / expire=1", "a1 / a2 a3"),
            ("a1 a2 a3 a4 / expire=2", "a1 / a!3 a3 a4"),
            ("a1 a2 a3 / lose=a5", "a1 / a!1 a2 a3"),
            ("a1 a2 / erase=a", "a1 / a!2"),
            ("a1 a2 / erase=a a5", "a1 / a!5"),
        ]);
    }
}

#[test]
fn a_full_replay_gets_no_notice_for_an_eviction_or_an_erasure() {
    read(All).one_event_per_page().live().check(&[
        ("a1 a2 a3 / expire=2", "a1 / a3"),
        ("a1 a2 / b1 evict=b c1", "a1 / a2 c1"),
        ("a1 a2 / b1 erase=b c1", "a1 / a2 c1"),
    ]);
}

#[test]
fn a_full_replay_reads_each_session_once_and_the_least_recently_written_first() {
    let reader = read(All).one_event_per_page();
    for reader in [reader, reader.filter(r#"{"session":["a","b","c"]}"#)] {
        reader.check(&[("a2 b1 a1 c1", "b1 a1 a2 c1"), ("a1 b1 c1 / a2", "a1 / b1 c1")]);
    }
}

#[test]
fn a_replay_has_only_the_events_that_the_filter_and_the_grants_match() {
    let script = "a1 a- agent=y a2 b1";
    read(All).filter(r#"{"type":"control.cancel"}"#).check(&[(script, "a-")]);
    read(All).filter(r#"{"type":["control.pause","progress.*"]}"#).check(&[(script, "a1 a2 b1")]);
    read(All).grants(AGENT_Y).check(&[(script, "a2 b1")]);
    read(All).grants(PREFIX_A).check(&[(script, "a1 a- a2"), ("b1 c1 d1 a1", "a1")]);
}

#[test]
fn a_resume_gets_a_notice_at_a_jump_only_if_the_jump_is_suspect() {
    read(Resume("a1")).check(&[
        ("a1 a2 a4 a5 suspect=a4", "a2 a!4 a4 a5"),
        ("a1 a2 a2 a- a3 suspect=a3", "a2 a2 a- a3"),
        ("a1 a3 suspect=a1", "a3"),
        ("a5 a6 suspect=a6", "a!5 a5 a6"),
    ]);
    read(Resume("a")).one_event_per_page().check(&[("a1 a3 suspect=a5", "a1 a3")]);
}

#[test]
fn a_resume_ends_with_a_notice_if_memory_lacks_the_suspect_positions() {
    read(Resume("a0")).one_event_per_page().check(&[("a1 a2 suspect=a3", "a1 a2 a!4"), ("a1 a2 suspect=a2", "a1 a2")]);
    read(Resume("a3")).check(&[("a3 suspect=a3", "")]);
}

#[test]
fn a_resume_ends_with_a_notice_if_a_suspect_jump_arrives_during_it() {
    read(Resume("a1")).check(&[
        ("a1 a2 subscribe a4 suspect=a3", "a2 a!3"),
        ("a1 subscribe a2 a4 suspect=a3", "a!2"),
        ("a1 a2 subscribe a3 suspect=a3", "a2"),
        ("a1 a2 subscribe a4 suspect=a2", "a2"),
        ("a1 a2 subscribe a4", "a2"),
    ]);
}

#[test]
fn a_resume_gets_a_notice_unless_its_position_arrived_after_the_unvouched_events() {
    read(Resume("a2")).check(&[
        ("a1 a2 a3 unvouched=1", "a3"),
        ("a1 a2 a3 unvouched=2", "a!3 a3"),
        ("a1 a2 unvouched=2", "a!3"),
        ("a1 a3 unvouched=1", "a3"),
        ("a1 a3 unvouched=2", "a!3 a3"),
    ]);
    read(Resume("a")).check(&[("a1 a2 unvouched=2", "a1 a2")]);
}

#[test]
fn a_resume_ends_with_a_notice_if_the_session_has_an_uncertain_end() {
    let reader = read(Resume("a0")).archive().one_event_per_page();
    reader.check(&[("a1 a2 uncertain", "a1 a2 a!3"), ("a1 a2", "a1 a2")]);
    read(All).archive().check(&[("a1 a2 uncertain", "a1 a2")]);
}

#[test]
fn a_damaged_event_causes_a_notice_unless_an_earlier_one_reaches_beyond_it() {
    read(All).archive().check(&[("a1 a2 a3 damage=2", "a1 a!3 a3")]);
    read(Resume("a1")).archive().check(&[("a3 a7 damage=1", "a!7 a7")]);

    // No position shows whether the first notice covers an event that has none. Its own notice has `seq` 0.
    let reader = read(Resume("a")).archive().one_event_per_page();
    reader.check(&[("a- a- a- a1 damage=3 / expire=2", "a- / a!1 a!0 a1")]);
}

#[test]
fn a_full_replay_goes_by_arrival_if_the_archive_cannot_list_its_sessions() {
    let reader = read(All).archive().one_event_per_page();
    reader.check(&[
        ("a1 b1 a2", "b1 a1 a2"),
        ("a1 b1 a2 unlisted", "a1 b1 a2"),
        ("a1 b1 / unlisted", "a1 / reconnect"),
    ]);

    // Up to 32 named sessions are looked up instead.
    for (count, expected) in [(32, "b1 a1 a2"), (33, "a1 b1 a2")] {
        let others: String = (2..count).map(|number| format!(r#","s{number}""#)).collect();
        let filter = format!(r#"{{"session":["a","b"{others}]}}"#);
        reader.filter(filter.leak()).check(&[("a1 b1 a2 unlisted", expected)]);
    }
}
