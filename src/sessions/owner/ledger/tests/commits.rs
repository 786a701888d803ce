//! Tests of when a commit is sent, and of what waits for it.

use super::*;
use crate::sessions::pending::retry::RetryPolicy;
use crate::store::{DeadLetterRow, EventRow, ReleaseRow};

const OTHER_SESSION: SessionRef = SessionRef { slot: 1, generation: 0 };
const ACKED: PendingKey = PendingKey { sequence: 1, subscription: 1 };
const OTHER_DELIVERY: PendingKey = PendingKey { sequence: 1, subscription: 2 };
const MIB: usize = 1 << 20;

fn add_ack(ledger: &mut Ledger, session: SessionRef, key: PendingKey) {
    let before = Pending::new("e1", RetryPolicy::default(), None, 0);
    ledger.add_entry_awaiting_commit(LedgerEntry::Settled(session, key, before));
}

#[test]
fn each_kind_of_change_is_committed_once_and_keeps_the_ledger_busy_until_then() {
    let changes: [fn(&mut Ledger); 4] = [
        |ledger| ledger.add_edit(Edit::EndSession(1), None),
        |ledger| ledger.add_edit_retried_until_stored(Edit::EndSession(1)),
        |ledger| ledger.add_entry_awaiting_commit(LedgerEntry::Unsubscribed(CORE)),
        |ledger| {
            let row = ReleaseRow { session: 1, sequence: 1, subscription: 1, worker_failures: 0 };
            ledger.add_trailing_edit(Edit::ReleaseLease(row));
        },
    ];
    let (mut ledger, mut store) = ledger_and_store();

    for (ticket, change) in (1..).zip(changes) {
        change(&mut ledger);
        assert!(!ledger.is_idle(), "change {ticket}");

        assert!(commit_reaches_store(&mut ledger, &mut store), "change {ticket}");
        assert!(!commit_reaches_store(&mut ledger, &mut store), "change {ticket}");

        ledger.take_entries_of_finished_commits(ticket);
        assert!(ledger.is_idle(), "change {ticket}");
    }
}

#[test]
fn entries_and_admin_requests_wait_for_their_own_commit() {
    let (mut ledger, _store) = ledger_and_store();
    for _ in 0..2 {
        ledger.add_edit(Edit::EndSession(1), Some(LedgerEntry::Unsubscribed(CORE)));
        ledger.add_commit_waiter(CommitWaiter::LetterDeletion);
        ledger.commit();
    }

    for ticket in [1, 2] {
        assert_eq!(ledger.take_entries_of_finished_commits(ticket).len(), 1);
        assert!(!ledger.is_idle());
        assert_eq!(std::iter::from_fn(|| ledger.pop_finished_commit_waiter(ticket)).count(), 1);
    }
    assert!(ledger.is_idle());
}

#[test]
fn a_post_that_spans_commits_gets_one_reply_with_all_its_failures() {
    let (mut ledger, _store) = ledger_and_store();
    for post in [1, 2, 1] {
        ledger.await_commit_for_partial_post(post_ref(post), None, &mut vec![(0, expiring_event())]);
    }
    ledger.await_commit_for_partial_post(post_ref(3), None, &mut Vec::new());

    for (post, failure, expected) in [
        (3, 30, Some(vec![30])),
        (2, 20, None),
        (1, 10, None),
        (1, 11, None),
        (2, 21, Some(vec![21, 20])),
        (1, 12, Some(vec![12, 10, 11])),
    ] {
        let mut sent = Outbound::new();
        ledger.send_post_commit_result(&mut sent, post_ref(post), vec![failure]);
        let reported = sent.pop_front().map(|(_, mail)| match mail {
            SessionMail::Clients(MailForClients::Stored { failed, .. }) => failed,
            other => panic!("{other:?}"),
        });
        assert_eq!(reported, expected, "after failure {failure}");
    }
}

#[test]
fn an_ack_is_unstored_only_for_its_own_delivery_and_until_its_commit_finishes() {
    let (mut ledger, _store) = ledger_and_store();
    add_ack(&mut ledger, SESSION, ACKED);
    ledger.commit();

    for (session, key, expected) in
        [(SESSION, ACKED, true), (SESSION, OTHER_DELIVERY, false), (OTHER_SESSION, ACKED, false)]
    {
        assert_eq!(ledger.is_delivery_ack_unstored(session, key), expected, "{session:?} {key:?}");
        assert_eq!(ledger.has_unstored_ack(session, key.subscription), expected, "{session:?} {key:?}");
    }

    ledger.take_entries_of_finished_commits(1);
    assert!(!ledger.is_delivery_ack_unstored(SESSION, ACKED));
}

#[test]
fn a_repeated_ack_finds_its_unstored_deliveries_once_per_commit() {
    let (mut ledger, _store) = ledger_and_store();
    add_ack(&mut ledger, SESSION, ACKED);
    add_ack(&mut ledger, OTHER_SESSION, OTHER_DELIVERY);

    assert_eq!(ledger.deliveries_with_unstored_ack(SESSION, "another event"), []);
    assert_eq!(ledger.deliveries_with_unstored_ack(SESSION, "e1"), [ACKED]);
    assert_eq!(ledger.deliveries_with_unstored_ack(SESSION, "e1"), []);

    ledger.commit();
    assert_eq!(ledger.deliveries_with_unstored_ack(SESSION, "e1"), [ACKED]);
}

#[test]
fn cancelling_the_rollback_of_an_ack_keeps_all_other_entries() {
    let (mut ledger, _store) = ledger_and_store();
    add_ack(&mut ledger, SESSION, ACKED);
    add_ack(&mut ledger, SESSION, OTHER_DELIVERY);
    add_ack(&mut ledger, OTHER_SESSION, ACKED);
    ledger.add_entry_awaiting_commit(LedgerEntry::Tracked(SESSION, ACKED));

    ledger.cancel_ack_rollback(SESSION, ACKED);
    assert!(!ledger.is_delivery_ack_unstored(SESSION, ACKED));
    assert_eq!(ledger.waiting(), 3);
}

#[test]
fn dead_letters_wait_while_the_unwritten_ones_exceed_the_share_of_their_core() {
    let shared = shared_state(16);
    let (mut ledger, _store) = ledger_and_store();

    for (bytes, must_wait) in [(MIB, false), (1, true), (MIB, true)] {
        ledger.add_edit_retried_until_stored(Edit::SaveDeadLetter(DeadLetterRow {
            id: String::new(),
            session: String::new(),
            tenant: None,
            incarnation: 1,
            subscription_id: String::new(),
            event_id: String::new(),
            created_at_ms: 0,
            payload: vec![0; bytes].into(),
        }));
        ledger.commit();
        assert_eq!(ledger.has_many_unwritten_dead_letters(&shared), must_wait);
    }

    for (ticket, must_wait) in [(1, true), (2, false)] {
        ledger.take_entries_of_finished_commits(ticket);
        assert_eq!(ledger.has_many_unwritten_dead_letters(&shared), must_wait);
    }
}

#[test]
fn copies_of_an_event_cause_backpressure_while_they_exceed_the_queue_limit() {
    let row = EventRow {
        session: 1,
        sequence: 1,
        event_id: String::new(),
        mode: "at_least_once".into(),
        arrived_at_ms: 0,
        expires_at_ms: None,
        replayable: false,
        posted: vec![0; MIB].into(),
    };
    let (mut ledger, _store) = ledger_and_store();

    for (copies, is_over_limit) in [(QUEUE_BYTES_MAX / MIB, false), (1, true)] {
        (0..=copies).for_each(|_| ledger.add_edit(Edit::SaveEvent(row.clone()), None));
        ledger.commit();
        assert_eq!(ledger.has_many_unwritten_copies(), is_over_limit);
    }

    ledger.take_entries_of_finished_commits(1);
    assert!(!ledger.has_many_unwritten_copies());
}
