//! Tests the check of a cursor when its subscription is registered. An empty summary means that a replay follows.

use super::reader::Start::Cursor;
use super::reader::read;
use super::{AGENT_X, AGENT_Y, ONLY_A, PREFIX_A};
use crate::relay::mail::read_progress::PageSource;

#[test]
fn a_cursor_is_unknown_only_if_it_is_ahead_of_every_owner() {
    read(Cursor(2)).check_registration(&[("a1", "unknown-cursor"), ("a1 publish=2", "@1"), ("a1 a2", "@2")]);
}

#[test]
fn a_loss_counts_only_above_the_cursor() {
    read(Cursor(2)).check_registration(&[
        ("a1 a2 b1 evict=a", ""),
        ("a1 a2 b1 evict=b", "gap"),
        ("a1 a2 b1 erase=a", ""),
        ("a1 a2 b1 erase=b", "gap"),
    ]);
    read(Cursor(2)).cache(PageSource::Any).check_registration(&[("a1 a2 b1 evict=b", "missed")]);
}

#[test]
fn a_list_of_sessions_is_spared_the_losses_that_must_belong_to_others() {
    read(Cursor(2)).filter(ONLY_A).check_registration(&[
        ("a1 a2 a3", ""),
        ("a1 a2 a3 evict=a", "gap"),
        ("a1 a2 b1 evict=b", "@3"),
        ("b1 a1 b2 erase=b", "@3"),
        ("b1 b2 a1 b3 erase=b", "gap"),
        ("b1 b2 b3 erase=b", "gap"),
    ]);
}

#[test]
fn a_notice_does_not_confirm_a_session_that_the_token_may_not_know_of() {
    let some_of_agent_x = r#"[{"filter":{"agent":"x","type":"run.started"}}]"#;
    for (grants, expected) in [(AGENT_X, "@3"), (AGENT_Y, "gap"), (some_of_agent_x, "gap")] {
        let reader = read(Cursor(2)).filter(ONLY_A).grants(grants);
        reader.check_registration(&[("a1 a2 b1 evict=b", expected), ("a1 a2 b1 erase=b", expected)]);
    }
}

#[test]
fn grants_that_name_sessions_exclude_the_losses_of_others() {
    read(Cursor(2)).grants(PREFIX_A).check_registration(&[("a1 a2 b1 evict=b", ""), ("a1 a2 a3 evict=a", "gap")]);
    read(Cursor(2)).grants(PREFIX_A).filter(ONLY_A).check_registration(&[("a1 a2 b1 erase=b", "@3")]);

    let session_a_of_agent_y = r#"[{"filter":{"session":"a","agent":"y"}}]"#;
    read(Cursor(2)).grants(session_a_of_agent_y).check_registration(&[("a1 a2 b1 erase=b", "@3")]);
}
