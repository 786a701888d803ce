//! Which earlier events make a new one a duplicate.

use super::*;

/// Offers an event of the session `s` at the time 5000, and returns whether it was stored.
fn is_stored(database: &mut HistoryDatabase, identity: i64, seq: Option<i64>) -> bool {
    let event = IncomingEvent { position: seq.map(|seq| (0, seq)), ..incoming_event("s", identity, "{}") };
    database.in_write_transaction(|database| database.append(&event, 5000)).unwrap()
}

#[test]
fn an_identity_is_a_duplicate_among_the_latest_32_events_or_at_its_own_position() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    (1..=40).for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 5000).unwrap());
    index_everything(&mut database);

    let cases = [
        (9, None, false),
        (9, Some(41), false),
        (8, None, true),
        (8, None, false),
        (1, Some(1), false),
        (1, Some(2), true),
        (99, Some(3), true),
    ];
    for (identity, seq, expected) in cases {
        assert_eq!(is_stored(&mut database, identity, seq), expected, "{identity} at {seq:?}");
    }
}

#[test]
fn only_a_retained_event_has_duplicates_in_any_order_of_positions() {
    for (expired, retained) in [(1..=4, 11..=14), (11..=14, 1..=4)] {
        for is_open_at_expiry in [false, true] {
            let mut database = HistoryDatabase::in_memory(LIMITS);
            expired.clone().for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 0).unwrap());
            retained.clone().for_each(|seq| _ = append_event(&mut database, "s", seq, "{}", 5000).unwrap());
            index_everything(&mut database);
            if is_open_at_expiry {
                assert!(is_stored(&mut database, 99, None));
            }

            database.expire_by_age(7000).unwrap();

            assert!(retained.clone().all(|identity| !is_stored(&mut database, identity, None)), "{retained:?}");
            assert!(expired.clone().all(|identity| is_stored(&mut database, identity, None)), "{expired:?}");
        }
    }
}

#[test]
fn an_event_is_compared_with_only_the_latest_1024_at_its_position() {
    let mut database = HistoryDatabase::in_memory(LIMITS);
    assert!(is_stored(&mut database, 1, Some(1)));
    // Events without a position sort at the session's highest.
    let fill = |database: &mut HistoryDatabase| {
        (2..=1030).try_for_each(|identity| {
            database.append(&IncomingEvent { position: None, ..incoming_event("s", identity, "{}") }, 5000).map(drop)
        })
    };
    database.in_write_transaction(fill).unwrap();
    index_everything(&mut database);

    assert_eq!([7, 1].map(|identity| is_stored(&mut database, identity, Some(1))), [false, true]);
}
