//! Tests of which events the ledger recognizes as duplicates.

use super::*;

fn record(ledger: &mut Ledger, event: &str, shared: &SessionsShared) {
    ledger.record_fingerprint(1, Fingerprint::from_event(event), START, shared);
}

fn is_known(ledger: &mut Ledger, event: &str) -> bool {
    ledger.dedup_window().contains(Fingerprint::from_event(event), START.now)
}

#[test]
fn a_fingerprint_is_stored_unless_the_window_is_zero() {
    for (window_ms, is_stored) in [(1, true), (0, false)] {
        let mut shared = shared_state(1);
        shared.dedup.window = Duration::from_millis(window_ms);
        let (mut ledger, mut store) = ledger_and_store();

        record(&mut ledger, "event", &shared);
        assert_eq!(is_known(&mut ledger, "event"), is_stored);
        assert_eq!(commit_reaches_store(&mut ledger, &mut store), is_stored);
    }
}

#[test]
fn a_removal_is_stored_only_for_a_known_fingerprint() {
    let shared = shared_state(1);
    let (mut ledger, mut store) = ledger_and_store();
    record(&mut ledger, "known", &shared);
    assert!(commit_reaches_store(&mut ledger, &mut store));

    for (event, is_stored) in [("unknown", false), ("known", true)] {
        ledger.remove_fingerprint(1, Fingerprint::from_event(event), START, &shared);
        assert_eq!(commit_reaches_store(&mut ledger, &mut store), is_stored, "{event}");
    }
}

#[test]
fn only_a_fingerprint_that_is_evicted_early_is_counted_and_logged() {
    for (capacity, is_first_removed, dropped) in [(2, false, 0), (1, true, 0), (1, false, 1)] {
        let mut shared = shared_state(1);
        shared.dedup.entries_max = capacity;
        let (mut ledger, _store) = ledger_and_store();

        record(&mut ledger, "first", &shared);
        if is_first_removed {
            ledger.remove_fingerprint(1, Fingerprint::from_event("first"), START, &shared);
        }
        record(&mut ledger, "second", &shared);

        let was_logged = shared.dedup_log.record_and_count_if_due(START.now).is_none();
        assert_eq!(shared.metrics.core(0).session_fingerprints_dropped.value(), dropped);
        assert_eq!(was_logged, dropped > 0);
    }
}

#[test]
fn a_failed_commit_forgets_only_its_own_fingerprints() {
    let events = ["stored", "failed", "in flight"];
    let shared = shared_state(1);
    let (mut ledger, _store) = ledger_and_store();
    for event in events {
        record(&mut ledger, event, &shared);
        ledger.commit();
    }

    ledger.take_entries_of_finished_commits(1);
    ledger.remove_unstored_fingerprints(2);
    assert_eq!(events.map(|event| is_known(&mut ledger, event)), [true, false, true]);
}

#[test]
fn a_failed_commit_fails_the_duplicates_that_wait_for_a_later_one() {
    let duplicate = expiring_event();
    duplicate.tracking_receipt().mark_duplicate();
    let (mut ledger, _store) = ledger_and_store();
    for post in [1, 2] {
        let mut stored = vec![(0, expiring_event()), (1, Arc::clone(&duplicate))];
        ledger.await_commit_for_partial_post(post_ref(post), None, &mut stored);
        ledger.commit();
    }

    ledger.remove_unstored_fingerprints(1);
    let failures = ledger.take_entries_of_finished_commits(2).into_iter().map(|entry| match entry {
        LedgerEntry::Post { failed, .. } => failed,
        other => panic!("{other:?}"),
    });
    assert_eq!(failures.collect::<Vec<_>>(), [vec![], vec![1]]);
}
