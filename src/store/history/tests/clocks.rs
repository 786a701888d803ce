//! Which segments' times a relay trusts, and which segment takes an event after the clock has jumped.

use super::*;

#[test]
fn only_a_segment_that_is_old_enough_and_was_never_in_the_future_confirms_the_time() {
    let confirmed = |database: &HistoryDatabase, now_ms| database.time_confirmed_by_events(now_ms, 1000);
    let mut database = HistoryDatabase::in_memory(LIMITS);
    assert_eq!(confirmed(&database, 90_000), 90_000);

    // Each segment closes 100 ms after its event.
    for now_ms in [0, 2000, 5000] {
        append_event(&mut database, "s", now_ms, "abc", now_ms.cast_unsigned()).unwrap();
    }
    assert_eq!([5999, 6000, 90_000].map(|now_ms| confirmed(&database, now_ms)), [3100, 6000, 6100]);

    database.expire_by_age(3000).unwrap();
    database.discard_memory_state();
    assert_eq!(confirmed(&database, 90_000), 3100);
}

#[test]
fn a_new_event_does_not_inherit_the_age_of_a_segment_that_was_in_the_future() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "s", 1, "abc", 10_000).unwrap();
    (0..=6).for_each(|second| database.enforce_limits(1000 * second).unwrap());

    append_event(&mut database, "s", 2, "abc", 10_050).unwrap();
    (0..=1).for_each(|second| database.enforce_limits(1000 * second).unwrap());

    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(2)]);
}

#[test]
fn a_new_event_does_not_join_an_expired_segment_when_the_clock_is_set_back() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "s", 1, "abc", 0).unwrap();
    database.expire_by_age(10_000).unwrap();

    append_event(&mut database, "s", 2, "abc", 50).unwrap();
    database.enforce_limits(50).unwrap();

    assert_eq!(read_by_arrival(&database, 0, &ANY), [Some(2)]);
}

#[test]
fn events_are_over_the_age_limit_from_its_end_until_they_expire() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    append_event(&mut database, "s", 1, "abc", 0).unwrap();
    // A check of the age limit must leave the segment open until 100.
    database.expire_by_age(50).unwrap();
    append_event(&mut database, "s", 2, "abc", 5000).unwrap();
    assert_eq!([6499, 6500].map(|now_ms| database.has_events_over_age_limit(now_ms)), [false, true]);

    database.expire_by_age(6500).unwrap();
    assert!(!database.has_events_over_age_limit(6500));
}
