//! Tests of the limits on concurrent reads of stored events.

use super::*;

/// Returns a read that is identified by its first sequence.
fn read_from(sequence: u64) -> EventRead {
    EventRead { incarnation: 1, bytes_max: 1, about: (SESSION, sequence..sequence + 1) }
}

/// Starts the next read. Returns its first sequence, and whether its result may be large.
fn start_next(queue: &mut ReadQueue, token: u64) -> Option<(u64, bool)> {
    let (query, (_, sequences)) = queue.start_next(token)?;
    Some((sequences.start, matches!(query, StoreQuery::Events { only_if_small: false, .. })))
}

#[test]
fn two_unrestricted_reads_and_128_small_ones_run_at_once() {
    let mut queue = ReadQueue::default();
    (0..200).for_each(|sequence| queue.push(read_from(sequence), false));

    for token in 0..130 {
        assert_eq!(start_next(&mut queue, token), Some((token, token < 2)));
    }
    assert_eq!(start_next(&mut queue, 130), None);

    for (finished, token, is_unrestricted) in [(5, 130, false), (0, 131, true)] {
        queue.finish(finished, None);
        assert_eq!(start_next(&mut queue, token), Some((token, is_unrestricted)));
        assert_eq!(start_next(&mut queue, token + 1), None);
    }
}

#[test]
fn the_read_of_a_session_with_an_output_grant_starts_first() {
    let mut queue = ReadQueue::default();
    queue.push(read_from(1), false);
    queue.push(read_from(2), true);
    assert_eq!(start_next(&mut queue, 0), Some((2, true)));
}

#[test]
fn a_small_read_with_a_large_result_is_repeated_when_an_unrestricted_one_ends() {
    let (mut ledger, mut store) = ledger_and_store();
    (1..=4).for_each(|sequence| ledger.queue_read(read_from(sequence), false));
    while !store.step(usize::MAX).is_empty() {}
    let no_events = QueryResult::Events { rows: Vec::new(), more: false };

    ledger.on_query_finished(3, Some(&QueryResult::Count(1 << 20)));
    ledger.on_query_finished(4, Some(&no_events));
    assert_eq!(ledger.take_query_context(3), None);
    assert_eq!(ledger.take_query_context(4), Some((SESSION, 4..5)));
    assert_eq!(store.step(usize::MAX), []);

    ledger.on_query_finished(1, Some(&no_events));
    assert_eq!(store.step(usize::MAX), [(CORE, StoreResponse::Answered { token: 5, found: Some(no_events) })]);
    assert_eq!(ledger.take_query_context(5), Some((SESSION, 3..4)));
}
