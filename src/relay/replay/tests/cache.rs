//! Tests which reads memory serves in front of an archive, and what it passes on with the others.

use super::PREFIX_A;
use super::history_query::Query;
use super::reader::Start::{All, Cursor, History, JointCursor, OldestCursor, Resume};
use super::reader::{Store, read};
use super::script::EVENT_BYTES;
use crate::relay::mail::read_progress::PageSource;

#[test]
fn a_cache_passes_on_a_resume_instead_of_reporting_a_loss() {
    read(Resume("a2")).cache(PageSource::Any).check(&[
        ("a2 a3 expire=1", "a3"),
        ("a3 a4 expire=1", "missed"),
        ("a4", "missed"),
    ]);

    read(Resume("a")).cache(PageSource::Any).check(&[
        ("a1", "a1"),
        ("a1 a2 expire=1", "missed"),
        ("b1", ""),
        ("b1 forget=1", "missed"),
    ]);
}

#[test]
fn after_a_forgotten_loss_a_cache_serves_a_resume_only_if_its_buffer_reaches_back() {
    let reader = read(Resume("a2"));
    reader.cache(PageSource::Any).check(&[
        ("forget=1 a2 a3", "a3"),
        ("forget=1 a3", "unconfirmed"),
        ("forget=1 a1 a- expire=1", "unconfirmed"),
    ]);

    let after_disorder = reader.store(Store::Cache { source: PageSource::Any, disorder: 1 });
    after_disorder.check(&[("forget=1 a2 a3", "unconfirmed"), ("forget=1 b1 a2 a3", "a3")]);
}

#[test]
fn a_confirmation_counts_only_for_the_first_session_and_the_marks_that_it_had() {
    read(Resume("a b"))
        .cache(PageSource::Confirmed(2))
        .check(&[("forget=1 b1 a1", "a1 unconfirmed"), ("forget=1 b1 b2 a1", "unconfirmed")]);
}

#[test]
fn a_session_that_the_archive_hands_back_is_served_with_the_losses_of_memory() {
    read(Resume("a1 b1")).cache(PageSource::Memory).check(&[("a2 a3 b3 expire=1", "a!3 a3 missed")]);
}

#[test]
fn a_read_stays_in_the_archive_and_a_joint_read_begins_there() {
    read(Resume("a")).cache(PageSource::Archive).check(&[("a1", "missed")]);
    read(JointCursor(0)).cache(PageSource::Any).check(&[("a1", "missed@0")]);
    read(JointCursor(0)).cache(PageSource::Memory).check(&[("a1", "a1 @1")]);
}

#[test]
fn a_cache_passes_on_a_cursor_before_its_first_unread_loss() {
    read(Cursor(1)).cache(PageSource::Any).one_event_per_page().check(&[
        ("a1 b1 erase=a", "b1 @2"),
        ("a1 a2 b1 erase=a", "missed@1"),
        ("a1 a2 b1 evict=a", "missed@1"),
        ("a1 a2 a3 a4 / expire=3", "a2 @2 / missed@2"),
    ]);
    read(OldestCursor).cache(PageSource::Any).check(&[("a1 a2", "a1 @1 a2 @2"), ("a2 a1", "missed@0")]);
}

#[test]
fn a_cache_ignores_the_losses_of_a_listed_session_that_the_grants_exclude() {
    let reader = read(All).cache(PageSource::Any).filter(r#"{"session":["a","b"]}"#);
    reader.check(&[("b1 a1 evict=b", "missed")]);
    reader.grants(PREFIX_A).check(&[("b1 a1 evict=b", "a1")]);
}

#[test]
fn an_excerpt_has_about_one_page_and_records_where_it_ends() {
    let reader = read(Resume("a")).cache(PageSource::Both);
    reader.page_bytes(5 * EVENT_BYTES / 2).check(&[
        ("a1 a2", "earliest=1 a1 a2"),
        ("a1 a2 a3", "earliest=1 a1 a2 limit=2"),
        ("a1 a- expire=1", "a-"),
    ]);
    reader.page_bytes(EVENT_BYTES / 2).check(&[("a1 a2", "earliest=1 a1 limit=1")]);

    read(History(Query::events(10))).cache(PageSource::Both).check(&[("a1 a2", "earliest=1 a2 a1")]);
}

#[test]
fn an_excerpt_says_whether_memory_alone_would_send_a_notice() {
    read(Resume("a1")).cache(PageSource::Both).check(&[
        ("a1 a3", "earliest=1 a1 a3"),
        ("a3", "earliest=3 a3 gap"),
        ("a1 suspect=a2", "earliest=1 a1 gap"),
        ("a1 a2 suspect=a2", "earliest=1 a1 a2"),
        ("a1 a3 suspect=a2", "earliest=1 a1 a3 gap"),
    ]);
}
