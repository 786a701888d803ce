//! Which events one eviction for size removes, and what becomes of their segment.

use super::fair_eviction::{SMALL, publish};
use super::*;
use crate::limits::SessionKind::{self, Live, Ordinary};

/// The events of one segment, each as its principal and its size in kB.
type Segment<'a> = &'a [(u64, usize)];

/// Publishes each principal's events in a dedicated session. Unless `are_apart` in time, only size ends a segment.
pub(super) fn publish_segments(database: &mut HistoryDatabase, segments: &[Segment<'_>], are_apart: bool) {
    for (number, events) in (0..).zip(segments) {
        let now_ms = if are_apart { number * SMALL.segment_duration_ms() } else { 0 };
        for &(principal, kilobytes) in *events {
            publish(database, (&format!("p{principal}"), principal), 1000 * kilobytes, now_ms);
        }
    }
}

fn history_of(segments: &[Segment<'_>], are_apart: bool) -> HistoryDatabase {
    let mut database = HistoryDatabase::in_memory(SMALL);
    publish_segments(&mut database, segments, are_apart);
    database
}

/// Begins one eviction as if the history were too large. Returns whether anything can be evicted.
pub(super) fn begin_eviction(database: &mut HistoryDatabase) -> bool {
    while database.measure_next_segment_usage().unwrap() {}
    database.limits.bytes = 0;
    let has_begun = database.expire_by_size().unwrap();
    database.limits = SMALL;
    has_begun
}

fn evict_once(database: &mut HistoryDatabase) -> bool {
    let has_begun = begin_eviction(database);
    while database.run_removal_step().unwrap() {}
    has_begun
}

#[track_caller]
fn check_eviction(segments: &[Segment<'_>], evicted: &[u64], heaviest: Option<u64>, segments_left: i64) {
    let mut database = history_of(segments, true);
    let kept = (1..=database.arrival_bounds().last).filter(|arrival| !evicted.contains(arrival));

    assert_eq!(evict_once(&mut database), !evicted.is_empty());

    assert_eq!(read_by_arrival(&database, 0, &ANY), Vec::from_iter(kept.map(Some)));
    assert_eq!(database.take_removed_amount(RemovalCause::Size).events, evicted.len() as u64);
    assert_eq!(database.heaviest_principal_at_last_eviction(), heaviest);
    assert_eq!(count_rows(&database, "segment"), segments_left);
}

#[test]
fn without_principals_the_oldest_segment_is_evicted_unless_it_is_the_newest() {
    check_eviction(&[&[(0, 1)], &[(0, 30)]], &[1], None, 1);
    check_eviction(&[&[(0, 30)]], &[], None, 1);
}

#[test]
fn the_heaviest_principal_loses_its_events_in_its_oldest_segment() {
    check_eviction(&[&[(1, 30)], &[(1, 1), (2, 10)], &[(2, 1)]], &[1], Some(1), 2);
    check_eviction(&[&[(1, 30), (2, 10)], &[(1, 1)]], &[1], Some(1), 2);
    check_eviction(&[&[(2, 10)], &[(1, 30)], &[(2, 1)]], &[2], Some(1), 2);
    check_eviction(&[&[(2, 10)], &[(1, 30), (2, 1)], &[(2, 1)]], &[2], Some(1), 3);
}

/// Fills one segment with a session of each principal, size in bytes and kind. Returns the sessions that one eviction
/// removes from it, and the principal that it names.
fn evicted_sessions(sessions: &[(u64, usize, SessionKind)]) -> (Vec<usize>, Option<u64>) {
    let mut database = HistoryDatabase::in_memory(SMALL);
    for (index, &(principal, bytes, kind)) in sessions.iter().enumerate() {
        let suffix = if kind == Live { "~live" } else { "" };
        publish(&mut database, (&format!("s{index}{suffix}"), principal), bytes, 0);
    }
    publish(&mut database, ("later", 0), 1, SMALL.segment_duration_ms());

    assert!(evict_once(&mut database));

    let kept = read_by_arrival(&database, 0, &ANY);
    let evicted = (0..sessions.len()).filter(|index| !kept.contains(&Some(*index as u64 + 1))).collect();
    let heaviest = database.heaviest_principal_at_last_eviction();
    let is_named = |principal: &u64| SessionKind::ALL.iter().any(|kind| Some(kind.group_key(*principal)) == heaviest);
    (evicted, sessions.iter().map(|(principal, ..)| *principal).find(is_named))
}

/// Appends 40 principals with 1 kB each.
fn beside_light_principals(sessions: &[(u64, usize, SessionKind)]) -> Vec<(u64, usize, SessionKind)> {
    sessions.iter().copied().chain((100..140).map(|principal| (principal, 1000, Ordinary))).collect()
}

#[test]
fn live_sessions_go_first_while_they_hold_over_a_sixteenth() {
    for principal in [0, 1] {
        let evict = |live_bytes| evicted_sessions(&[(principal, 45_000, Ordinary), (principal, live_bytes, Live)]);
        assert_eq!(evict(3200), (vec![1], Some(principal)));
        assert_eq!(evict(2800), (vec![0, 1], Some(principal)));
    }
}

#[test]
fn a_principal_with_over_a_quarter_of_the_live_bytes_loses_them_with_those_that_have_over_half_as_much() {
    let evict = |bytes: [usize; 5]| {
        let live = (1..).zip(bytes).map(|(principal, bytes)| (principal, bytes, Live));
        evicted_sessions(&Vec::from_iter(live.chain([(1, 30_000, Ordinary)])))
    };
    assert_eq!(evict([3000, 1600, 1400, 1400, 1400]), (vec![0, 1], Some(1)));
    assert_eq!(evict([2000, 2000, 2000, 2000, 900]), (vec![0, 1, 2, 3, 4], None));
}

#[test]
fn a_principal_with_over_a_sixteenth_gives_way_with_those_that_hold_over_half_as_much() {
    let sessions = beside_light_principals(&[(1, 4000, Ordinary), (2, 2100, Ordinary), (3, 1900, Ordinary)]);
    assert_eq!(evicted_sessions(&sessions), (vec![0, 1], Some(1)));
}

#[test]
fn a_principals_live_sessions_count_towards_its_sixteenth_and_go_with_its_answers() {
    let sessions = beside_light_principals(&[(1, 2400, Ordinary), (1, 1200, Live), (2, 500, Live)]);
    assert_eq!(evicted_sessions(&sessions), (vec![0, 1], Some(1)));
}

#[test]
fn the_oldest_segment_expires_whole_if_no_principal_holds_over_a_sixteenth() {
    let sessions = beside_light_principals(&[(1, 2600, Ordinary), (2, 100, Ordinary), (3, 1000, Live)]);
    assert_eq!(evicted_sessions(&sessions), (Vec::from_iter(0..sessions.len()), None));
}

#[test]
fn a_live_session_under_its_principals_own_key_does_not_make_its_answers_count_as_live() {
    for names in [["chat", "chat~live"], ["chat~live", "chat"]] {
        let mut database = HistoryDatabase::in_memory(SMALL);
        names.into_iter().for_each(|name| _ = publish(&mut database, (name, 1), 5000, 0));
        while database.run_indexing_step().unwrap() {}
        // Versions up to 0.9.0 store this key.
        database.connection.execute_batch("UPDATE session SET principal = 1").unwrap();
        database.discard_memory_state();
        publish(&mut database, ("other", 2), 20_000, 0);
        publish(&mut database, ("other", 2), 1, SMALL.segment_duration_ms());

        assert!(evict_once(&mut database));

        assert_eq!(database.heaviest_principal_at_last_eviction(), Some(2), "{names:?}");
    }
}

#[test]
fn the_open_segment_counts_only_above_twice_the_segment_size_and_is_never_evicted() {
    check_eviction(&[&[(2, 10)], &[(1, 130)]], &[1], Some(2), 1);
    check_eviction(&[&[(2, 10)], &[(1, 132)]], &[], Some(1), 2);
}

#[test]
fn a_thinned_segment_joins_the_previous_one_only_if_that_is_small_and_close_in_time() {
    for (light_kilobytes, are_apart, segments_left) in [(1, false, 2), (1, true, 3), (40, false, 3)] {
        let segment = [(2, light_kilobytes), (1, 200)];
        let mut database = history_of(&[&segment, &segment, &[(2, 1)]], are_apart);

        assert!(evict_once(&mut database) && evict_once(&mut database));

        assert_eq!(read_by_arrival(&database, 0, &ANY), [1, 3, 5].map(Some));
        assert_eq!(count_rows(&database, "segment"), segments_left, "{light_kilobytes} kB, {are_apart}");
    }
}

#[test]
fn thinning_around_a_missing_chunk_hides_no_remaining_event() {
    let chunk = [(1, 1), (1, 1), (1, 1), (1, 1), (2, 1)];
    let mut database = history_of(&[&chunk.repeat(3), &[(2, 1)]], true);
    database.connection.execute_batch("DELETE FROM chunk WHERE follows = 5").unwrap();

    assert!(evict_once(&mut database));

    assert_eq!(Vec::from_iter(read_by_arrival(&database, 0, &ANY).into_iter().flatten()), [5, 10, 15, 16]);
}

#[test]
fn a_crash_or_an_expiry_at_any_step_of_thinning_loses_no_notice_and_leaves_no_table() {
    let first_expiry_ms = SMALL.segment_duration_ms() + SMALL.max_age_ms();
    for (now_ms, kept) in [(0, &[Some(1), Some(4)][..]), (first_expiry_ms, &[Some(4)][..])] {
        for steps in 0.. {
            let mut database = history_of(&[&[(2, 1), (1, 20), (1, 20)], &[(2, 1)]], true);
            assert!(begin_eviction(&mut database));
            if !(0..steps).all(|_| database.run_partial_eviction_step().unwrap()) {
                break;
            }

            database.discard_memory_state();
            database.enforce_limits(now_ms).unwrap();

            assert_eq!(read_by_arrival(&database, 0, &ANY), kept, "after {steps} steps");
            assert_eq!(stored_session(&database, "p1").removed_arrival, 3);
            assert_eq!(database.may_have_dropped_unread_events(2, &|_| 4), Ok(true));
            assert_eq!(count_rows(&database, "sqlite_schema WHERE name IN ('new_event', 'old_event')"), 0);
        }
    }
}

#[test]
fn the_complete_history_begins_after_a_thinned_segment() {
    let duration_ms = SMALL.segment_duration_ms();
    let mut database = history_of(&[&[(1, 30), (2, 1)], &[(2, 1)]], true);
    assert_eq!(database.complete_history_age_ms(5 * duration_ms), 4 * duration_ms);

    assert!(evict_once(&mut database));

    assert_eq!(database.complete_history_age_ms(5 * duration_ms), 3 * duration_ms);
}

#[test]
fn the_usage_of_principals_is_reported_once_after_each_change() {
    let take = |database: &mut HistoryDatabase| database.take_principal_usage().map(|usage| usage.len());
    let mut database = history_of(&[&[(1, 30), (2, 1)], &[(2, 1)]], true);

    while database.run_removal_step().unwrap() {}
    assert_eq!([take(&mut database), take(&mut database)], [Some(2), None]);

    assert!(evict_once(&mut database));
    assert_eq!([take(&mut database), take(&mut database)], [Some(1), None]);
}
