//! What a history keeps, and how much it writes, after many principals have overwritten it.

use super::fair_eviction::{SMALL, check_totals_equal_shares, publish};
use super::*;
use crate::store::history::retention::ThinningStage;

const QUIET: (&str, u64) = ("quiet", 1000);

/// Publishes a turn of `principal`: `deltas` events of 1 kB in a live session, and an answer of 4 kB.
fn publish_turn(database: &mut HistoryDatabase, principal: u64, deltas: usize) {
    let chat = format!("chat-{principal}");
    (0..deltas).for_each(|_| _ = publish(database, (&format!("{chat}~live"), principal), 1000, 0));
    publish(database, (&chat, principal), 4000, 0);
}

/// Lets principals take turns until they have published `bytes`.
fn publish_turns(database: &mut HistoryDatabase, principals: u64, deltas: usize, bytes: u64) {
    let turns = bytes / (4000 + 1000 * deltas as u64);
    (0..turns).for_each(|turn| publish_turn(database, 1 + turn % principals, deltas));
    check_totals_equal_shares(database);
}

#[test]
fn a_quiet_team_keeps_its_events_beside_five_busy_teams() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish(&mut database, QUIET, 20_000, 0);

    publish_turns(&mut database, 5, 0, 3 * SMALL.bytes);

    assert_eq!(stored_session(&database, "quiet").removed_arrival, 0);
    assert!((1..=5).all(|team| stored_session(&database, &format!("chat-{team}")).removed_arrival > 0));
}

#[test]
fn a_quiet_team_keeps_its_answers_and_its_deltas_beside_a_flood_of_live_sessions() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish(&mut database, QUIET, 20_000, 0);
    publish(&mut database, ("quiet~live", QUIET.1), 2000, 0);

    (0..600).for_each(|number| _ = publish(&mut database, (&format!("flood-{number}~live"), 1), 10_000, 0));

    assert!(database.partly_evicted_range().until > 300);
    assert_eq!(["quiet", "quiet~live"].map(|name| stored_session(&database, name).removed_arrival), [0, 0]);
}

#[test]
fn a_large_message_stays_while_the_deltas_of_many_users_can_go() {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish(&mut database, QUIET, 600_000, 0);

    publish_turns(&mut database, 100, 36, 2 * SMALL.bytes);

    assert!(stored_session(&database, "chat-1~live").removed_arrival > 0);
    assert_eq!(["quiet", "chat-1"].map(|name| stored_session(&database, name).removed_arrival), [0, 0]);
}

#[test]
fn a_full_history_changes_at_most_three_times_as_many_rows_as_one_that_is_filling() {
    for (principals, deltas) in [(1, 0), (25, 0), (500, 0), (1, 4), (25, 4), (500, 4)] {
        let mut database = HistoryDatabase::in_memory(SMALL);
        let mut rows_changed_by = |bytes| {
            let before = database.connection.total_changes();
            publish_turns(&mut database, principals, deltas, bytes);
            while database.run_indexing_step().unwrap() {}
            database.connection.total_changes() - before
        };

        let [filling, _, full] = [1, 4, 1].map(|halves| rows_changed_by(halves * SMALL.bytes / 2));

        assert!(full <= 3 * filling, "{filling} and {full} with {principals} principals and {deltas} deltas");
    }
}

#[test]
fn a_restart_counts_the_principals_again_before_it_evicts() {
    let directory = TemporaryDirectory::new();
    let mut database = open_database(&directory, SMALL).unwrap();
    publish(&mut database, QUIET, 20_000, 0);
    publish_turns(&mut database, 1, 0, SMALL.bytes / 2);
    drop(database);

    let mut database = open_database(&directory, RetentionLimits { bytes: SMALL.bytes / 2, ..SMALL }).unwrap();
    database.enforce_limits(0).unwrap();

    assert_eq!(["quiet", "chat-1"].map(|name| stored_session(&database, name).removed_arrival > 0), [false, true]);
    check_totals_equal_shares(&mut database);
}

#[test]
fn a_write_waits_for_only_a_part_of_a_segments_copy() {
    let limits = RetentionLimits { bytes: 32 << 20, ..SMALL };
    let mut database = HistoryDatabase::in_memory(limits);
    let mut removed_by_write = Vec::new();

    // Principal 1 has every fourth event, and a segment has 17 events.
    for number in 0..1200 {
        let principal = if number % 4 == 0 { 1 } else { 2 + number % 41 };
        publish(&mut database, (&format!("p{principal}"), principal), 32_000, 0);
        // A relay measures segments between writes. Leaving all to the end would make retention fall behind.
        while database.measure_next_segment_usage().unwrap() {}

        removed_by_write.push(database.take_removed_amount(RemovalCause::Size).events);
        if database.retention.thinning_stage() == Some(ThinningStage::Emptying) {
            break;
        }
    }

    removed_by_write.retain(|events| *events > 0);
    assert!(removed_by_write.iter().sum::<u64>() == 5 && removed_by_write.len() >= 4, "{removed_by_write:?}");
}
