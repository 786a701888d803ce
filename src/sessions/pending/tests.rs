//! Tests of each retry rule, and a comparison with a model that checks every delivery each millisecond.

use super::lease::AckTarget;
use super::*;
use proptest::prelude::*;

const WALL: u64 = 1_700_000_000_000;

fn pending_key(sequence: u64, subscription: u32) -> PendingKey {
    PendingKey { sequence, subscription }
}

/// Returns a policy of two attempts, with an ack timeout of 100 ms and a backoff of 50 ms.
fn two_attempt_policy() -> RetryPolicy {
    RetryPolicy { max_attempts: 2, backoff_ms: 50, ack_timeout_ms: 100, ..RetryPolicy::default() }
}

fn pending_entry(id: &str) -> Pending {
    Pending::new(id, two_attempt_policy(), None, 0)
}

fn expiring_entry(id: &str, at: u64) -> Pending {
    Pending::new(id, two_attempt_policy(), Some(Deadline(at)), 0)
}

fn test_nack(retryable: bool) -> Nack {
    Nack { error: r#"{"code":"internal_error"}"#.into(), retryable }
}

impl Deliveries {
    /// Returns one target for each pending event that has this id.
    fn target_per_sequence<'a>(&self, event_id: &'a str) -> Vec<AckTarget<'a>> {
        let mut sequences: Vec<_> = self.keys_for_event_id(event_id).map(|key| key.sequence).collect();
        sequences.sort_unstable();
        sequences.dedup();
        sequences.into_iter().map(|sequence| AckTarget { event_id, sequence: Some(sequence), attempt: None }).collect()
    }

    /// Acknowledges every event that has this id. Returns the settled deliveries.
    pub(super) fn ack_each_sequence(&mut self, event_id: &str) -> Vec<(PendingKey, Pending)> {
        self.target_per_sequence(event_id).into_iter().flat_map(|target| self.apply_ack(target)).collect()
    }

    /// Rejects every event that has this id. Returns the previous states of the changed deliveries.
    pub(super) fn nack_each_sequence(&mut self, event_id: &str, nack: &Nack, now: Now) -> Vec<(PendingKey, Pending)> {
        self.target_per_sequence(event_id).into_iter().flat_map(|target| self.apply_nack(target, nack, now)).collect()
    }
}

fn deliveries_with_first_attempt(entry: Pending) -> Deliveries {
    let mut deliveries = Deliveries::default();
    deliveries.track(pending_key(1, 7), entry);
    assert_eq!(deliveries.begin_attempt(pending_key(1, 7), Now(0), WALL), Some(Attempt { number: 1, again: false }));
    deliveries
}

fn keys_of_entries(entries: &[(PendingKey, Pending)]) -> Vec<PendingKey> {
    entries.iter().map(|(key, _)| *key).collect()
}

fn take_due_action(deliveries: &mut Deliveries, now: u64) -> Option<(PendingKey, Option<DeadLetterReason>)> {
    match deliveries.take_due(Now(now))? {
        DueDelivery::Attempt(key) => Some((key, None)),
        DueDelivery::DeadLetter(key, _, why) => Some((key, Some(why))),
    }
}

fn assert_empty(deliveries: &Deliveries) {
    assert!(deliveries.is_empty() && deliveries.subscriptions.is_empty() && deliveries.times.is_empty());
    assert!(deliveries.tasks.is_empty());
}

#[test]
fn unanswered_attempts_back_off_then_become_a_dead_letter() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    assert_eq!(deliveries.next_at(), Some(Deadline(150)), "expected 100 ms for the ack and 50 ms of backoff");
    assert_eq!(take_due_action(&mut deliveries, 149), None);
    assert_eq!(take_due_action(&mut deliveries, 150), Some((pending_key(1, 7), None)));
    assert_eq!(take_due_action(&mut deliveries, 150), None, "a due delivery should be returned only once");
    assert_eq!(
        deliveries.begin_attempt(pending_key(1, 7), Now(150), WALL + 150),
        Some(Attempt { number: 2, again: true })
    );
    assert_eq!(deliveries.get(pending_key(1, 7)).unwrap().last_attempt_ms(), Some(WALL + 150));
    assert_eq!(take_due_action(&mut deliveries, 249), None);
    let Some(DueDelivery::DeadLetter(_, dead, DeadLetterReason::NoAck)) = deliveries.take_due(Now(250)) else {
        panic!()
    };
    assert_eq!((dead.event_id(), dead.attempts(), dead.nack()), ("a", 2, None));
    assert_empty(&deliveries);
}

#[test]
fn an_ack_settles_the_delivery_regardless_of_attempt() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    take_due_action(&mut deliveries, 150);
    deliveries.begin_attempt(pending_key(1, 7), Now(150), WALL);
    assert_eq!(
        keys_of_entries(&deliveries.ack_each_sequence("a")),
        [pending_key(1, 7)],
        "a late ack of the first attempt should settle the delivery"
    );
    assert_eq!(deliveries.ack_each_sequence("a"), [], "the delivery is already settled");
    assert_eq!(deliveries.begin_attempt(pending_key(1, 7), Now(160), WALL), None);
    assert_empty(&deliveries);
}

#[test]
fn an_ack_settles_every_delivery_of_its_event_and_no_other() {
    let mut deliveries = Deliveries::default();
    for (at, id) in
        [(pending_key(1, 0), "a"), (pending_key(1, 1), "a"), (pending_key(2, 0), "b"), (pending_key(9, 1), "a")]
    {
        deliveries.track(at, pending_entry(id));
    }
    assert_eq!(deliveries.ack_each_sequence("c"), []);
    let mut settled = keys_of_entries(&deliveries.ack_each_sequence("a"));
    settled.sort();
    assert_eq!(settled, [pending_key(1, 0), pending_key(1, 1), pending_key(9, 1)]);
    assert_eq!(deliveries.len(), 1);
}

#[test]
fn nack_fails_only_the_attempt_in_flight() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    assert_eq!(keys_of_entries(&deliveries.nack_each_sequence("a", &test_nack(true), Now(30))), [pending_key(1, 7)]);
    assert_eq!(deliveries.next_at(), Some(Deadline(80)), "the backoff should start at the nack");
    assert_eq!(
        deliveries.nack_each_sequence("a", &test_nack(true), Now(60)),
        [],
        "a nack during the backoff should change nothing"
    );
    assert_eq!(take_due_action(&mut deliveries, 80), Some((pending_key(1, 7), None)));
    assert_eq!(
        deliveries.nack_each_sequence("a", &test_nack(true), Now(81)),
        [],
        "a nack while the delivery waits for a stream should change nothing"
    );
    deliveries.begin_attempt(pending_key(1, 7), Now(90), WALL);
    assert_eq!(deliveries.get(pending_key(1, 7)).unwrap().nack(), None, "a new attempt should clear the previous nack");
    deliveries.nack_each_sequence("a", &test_nack(true), Now(95));
    let Some(DueDelivery::DeadLetter(_, dead, DeadLetterReason::Nacked)) = deliveries.take_due(Now(95)) else {
        panic!()
    };
    assert_eq!(dead.nack(), Some(&test_nack(true)), "the last attempt's nack should be kept");
}

#[test]
fn a_non_retryable_nack_dead_letters_at_once_in_every_state() {
    let waiting = Deliveries::default();
    let in_flight = deliveries_with_first_attempt(pending_entry("a"));
    let in_back_off = deliveries_with_first_attempt(pending_entry("a"));
    for (mut deliveries, now) in [(waiting, 20), (in_flight, 20), (in_back_off, 120)] {
        if deliveries.is_empty() {
            deliveries.track(pending_key(1, 7), pending_entry("a"));
        }
        deliveries.nack_each_sequence("a", &test_nack(false), Now(now));
        assert_eq!(deliveries.begin_attempt(pending_key(1, 7), Now(now), WALL), None);
        assert_eq!(take_due_action(&mut deliveries, now), Some((pending_key(1, 7), Some(DeadLetterReason::Nacked))));
        assert_empty(&deliveries);
    }
}

#[test]
fn an_expired_delivery_becomes_a_dead_letter_in_every_state() {
    let mut waiting = Deliveries::default();
    waiting.track(pending_key(1, 7), expiring_entry("a", 70));
    let in_flight = deliveries_with_first_attempt(expiring_entry("a", 70));
    let in_back_off = deliveries_with_first_attempt(expiring_entry("a", 120));
    let mut without_stream = deliveries_with_first_attempt(expiring_entry("a", 300));
    assert_eq!(take_due_action(&mut without_stream, 150), Some((pending_key(1, 7), None)));
    for (mut deliveries, at) in [(waiting, 70), (in_flight, 70), (in_back_off, 120), (without_stream, 300)] {
        assert_eq!(deliveries.next_at(), Some(Deadline(at)));
        assert_eq!(take_due_action(&mut deliveries, at - 1), None);
        assert_eq!(deliveries.begin_attempt(pending_key(1, 7), Now(at), WALL), None, "no further attempt should begin");
        assert_eq!(take_due_action(&mut deliveries, at), Some((pending_key(1, 7), Some(DeadLetterReason::Expired))));
        assert_empty(&deliveries);
    }
}

#[test]
fn a_due_attempt_is_not_counted_until_a_stream_attaches() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    assert_eq!(take_due_action(&mut deliveries, 150), Some((pending_key(1, 7), None)));
    assert_eq!(deliveries.next_at(), None, "no timer should be set");
    let waiting = deliveries.get(pending_key(1, 7)).unwrap();
    assert_eq!((waiting.attempts(), waiting.next_retry_at()), (1, None));
    let attempt = deliveries.begin_attempt(pending_key(1, 7), Now(9000), WALL);
    assert_eq!(attempt, Some(Attempt { number: 2, again: true }), "the next stream should get the second attempt");
    assert_eq!(deliveries.next_at(), Some(Deadline(9100)));
}

#[test]
fn a_new_stream_repeats_the_attempt_in_flight_or_gets_the_next_after_backoff() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    let repeated = deliveries.begin_attempt(pending_key(1, 7), Now(99), WALL + 99);
    assert_eq!(repeated, Some(Attempt { number: 1, again: true }));
    let in_flight = deliveries.get(pending_key(1, 7)).unwrap();
    assert_eq!((in_flight.next_retry_at(), in_flight.last_attempt_ms()), (Some(Deadline(150)), Some(WALL)));
    assert_eq!(deliveries.begin_attempt(pending_key(1, 7), Now(149), WALL + 149), None, "the backoff is not skipped");
    let next = deliveries.begin_attempt(pending_key(1, 7), Now(150), WALL + 150);
    assert_eq!(next, Some(Attempt { number: 2, again: true }), "the second attempt should begin after the backoff");
    assert_eq!(deliveries.next_at(), Some(Deadline(250)));
}

#[test]
fn unstored_ack_or_nack_is_rolled_back() {
    let mut deliveries = deliveries_with_first_attempt(pending_entry("a"));
    for (at, before) in deliveries.ack_each_sequence("a") {
        deliveries.restore(at, before, Now(20));
    }
    for (at, before) in deliveries.nack_each_sequence("a", &test_nack(false), Now(30)) {
        deliveries.restore(at, before, Now(40));
    }
    assert_eq!(
        (deliveries.len(), deliveries.next_at()),
        (1, Some(Deadline(150))),
        "a rollback should restore the earlier state"
    );
    take_due_action(&mut deliveries, 150);
    let waiting = deliveries.remove(pending_key(1, 7)).unwrap();
    deliveries.restore(pending_key(1, 7), waiting, Now(200));
    assert_eq!(
        take_due_action(&mut deliveries, 250),
        Some((pending_key(1, 7), None)),
        "a restored delivery should become due again"
    );
}

#[test]
fn restart_gives_the_last_attempt_a_full_timeout() {
    let mut deliveries = Deliveries::default();
    deliveries.track(pending_key(1, 0), pending_entry("a").with_restored_attempts(2, WALL, Now(10)));
    deliveries.track(pending_key(2, 0), pending_entry("b").with_restored_attempts(0, 0, Now(10)));
    assert_eq!(deliveries.next_at(), Some(Deadline(110)));
    assert_eq!(deliveries.begin_attempt(pending_key(1, 0), Now(109), WALL), Some(Attempt { number: 2, again: true }));
    assert_eq!(take_due_action(&mut deliveries, 110), Some((pending_key(1, 0), Some(DeadLetterReason::NoAck))));
    assert_eq!((deliveries.len(), deliveries.next_at()), (1, None));
}

#[test]
fn due_deliveries_come_oldest_first() {
    let mut deliveries = Deliveries::default();
    for (sequence, begins) in [(1, 30), (2, 10), (3, 20), (4, 10)] {
        deliveries.track(pending_key(sequence, 0), pending_entry("a"));
        deliveries.begin_attempt(pending_key(sequence, 0), Now(begins), WALL);
    }
    assert_eq!((deliveries.due(Now(159)), deliveries.due(Now(160))), (None, Some(pending_key(2, 0))));
    let due: Vec<_> =
        std::iter::from_fn(|| take_due_action(&mut deliveries, 500)).map(|(key, _)| key.sequence).collect();
    assert_eq!(due, [2, 4, 3, 1]);
}

#[test]
fn pages_are_ordered_by_sequence_across_subscriptions() {
    let mut deliveries = Deliveries::default();
    let all = [
        pending_key(1, 3),
        pending_key(2, 0),
        pending_key(2, 3),
        pending_key(2, 5),
        pending_key(4, 0),
        pending_key(7, 3),
    ];
    for at in all {
        deliveries.track(at, pending_entry("a"));
    }
    assert_eq!(deliveries.page(pending_key(0, 0), u64::MAX, 10), all);
    assert_eq!(deliveries.page(pending_key(0, 0), 2, 10), all[..4]);
    assert_eq!(deliveries.page(pending_key(0, 0), 2, 2), all[..2]);
    assert_eq!(deliveries.page(pending_key(2, 0), 4, 2), all[2..4], "a page may end within a sequence");
    assert_eq!(deliveries.page(pending_key(2, u32::MAX), 4, 2), all[4..5]);
    assert_eq!(deliveries.page(pending_key(7, 3), 4, 2), []);
}

#[test]
fn a_subscriptions_pending_count_and_cursor_are_updated_by_acks_and_removal() {
    let mut deliveries = Deliveries::default();
    for (at, previous) in
        [(pending_key(3, 1), 0), (pending_key(5, 1), 3), (pending_key(8, 1), 5), (pending_key(8, 2), 6)]
    {
        deliveries.track(at, Pending::new(&at.sequence.to_string(), two_attempt_policy(), None, previous));
    }
    let standing = |deliveries: &Deliveries| (deliveries.count(1), deliveries.cursor(1));
    assert_eq!(standing(&deliveries), (3, Some(0)));
    deliveries.ack_each_sequence("5");
    assert_eq!(standing(&deliveries), (2, Some(0)), "the first delivery is still pending");
    deliveries.ack_each_sequence("3");
    assert_eq!(standing(&deliveries), (1, Some(5)));
    deliveries.track(pending_key(9, 1), pending_entry("9"));
    assert_eq!(deliveries.first_pending_key(1), Some(pending_key(8, 1)));
    assert_eq!(keys_of_entries(&deliveries.end_subscription(1, 1)), [pending_key(8, 1)]);
    assert_eq!(keys_of_entries(&deliveries.end_subscription(1, 10)), [pending_key(9, 1)]);
    assert_eq!((standing(&deliveries), deliveries.len()), ((0, None), 1));
}

#[test]
fn pending_deliveries_per_event_id_are_capped_until_an_ack() {
    let mut deliveries = Deliveries::default();
    for sequence in 1..=SAME_ID_MAX as u64 {
        assert!(!deliveries.is_event_id_at_limit("a"));
        deliveries.track(pending_key(sequence, 0), pending_entry("a"));
    }
    assert!(deliveries.is_event_id_at_limit("a") && !deliveries.is_event_id_at_limit("b"));
    assert_eq!(deliveries.ack_each_sequence("a").len(), SAME_ID_MAX);
    assert!(!deliveries.is_event_id_at_limit("a"));
    assert_empty(&deliveries);
}

#[test]
fn an_ack_restarts_the_timeouts_of_later_deliveries_only() {
    let mut deliveries = Deliveries::default();
    for (sequence, id) in [(1, "a"), (2, "b"), (3, "c")] {
        deliveries.track(pending_key(sequence, 1), pending_entry(id));
        deliveries.begin_attempt(pending_key(sequence, 1), Now(0), WALL);
    }
    let answer = |deliveries: &mut Deliveries, id, now| {
        let (_, settled) = deliveries.ack_each_sequence(id).remove(0);
        deliveries.record_ack_or_nack(&settled, Now(now));
    };
    let retry_at =
        |deliveries: &Deliveries, sequence| deliveries.next_retry_at(deliveries.get(pending_key(sequence, 1)).unwrap());
    answer(&mut deliveries, "b", 90);
    assert_eq!([1, 3].map(|sequence| retry_at(&deliveries, sequence)), [Some(Deadline(150)), Some(Deadline(240))]);
    deliveries.begin_attempt(pending_key(1, 1), Now(150), WALL);
    answer(&mut deliveries, "c", 180);
    assert_eq!(retry_at(&deliveries, 1), Some(Deadline(280)), "the retry was sent after the third delivery");
}

/// A pending delivery may take 200 bytes, including a UUID as its id.
#[test]
fn pending_entry_stays_within_its_size_limit() {
    assert_eq!(size_of::<Pending>(), 80);
    let places = size_of::<u64>() + size_of::<(Deadline, PendingKey)>() + size_of::<HashedKey>();
    assert_eq!(places, 48);
    assert!(
        Pending::new("a", RetryPolicy::default(), None, 0).terms.is_none(),
        "the default policy should need no allocation"
    );
}

/// A reference implementation with explicit states and no timers.
#[derive(Debug, Default)]
struct Model {
    entries: Vec<ModelDelivery>,
    now: u64,
}

#[derive(Debug, Clone)]
struct ModelDelivery {
    key: PendingKey,
    id: u8,
    policy: RetryPolicy,
    expires_at: Option<u64>,
    previous: u64,
    attempts: u32,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Waits,
    InFlight { until: u64 },
    BackOff { until: u64 },
    Over(DeadLetterReason),
}

impl ModelDelivery {
    fn fail_attempt(&mut self, at: u64, why: DeadLetterReason) {
        let back_off = self.policy.backoff_ms << self.attempts.saturating_sub(1);
        let last = self.attempts == self.policy.max_attempts;
        self.state = if last { State::Over(why) } else { State::BackOff { until: at + back_off } };
    }

    fn advance_to(&mut self, now: u64) {
        if let State::InFlight { until } = self.state
            && until <= now
        {
            self.fail_attempt(until, DeadLetterReason::NoAck);
        }
        if self.expires_at.is_some_and(|at| at <= now) {
            self.state = State::Over(DeadLetterReason::Expired);
        }
    }

    fn begin_attempt(&mut self, now: u64) -> Option<Attempt> {
        self.advance_to(now);
        let again = self.attempts > 0;
        match self.state {
            State::Over(_) => return None,
            State::BackOff { until } if now < until => return None,
            State::InFlight { .. } => {}
            State::Waits | State::BackOff { .. } => {
                self.attempts += 1;
                self.state = State::InFlight { until: now + self.policy.ack_timeout_ms };
            }
        }
        Some(Attempt { number: self.attempts, again })
    }

    /// Returns whether anything has changed.
    fn apply_nack(&mut self, retryable: bool, now: u64) -> bool {
        self.advance_to(now);
        match self.state {
            State::Over(_) => return false,
            _ if !retryable => self.state = State::Over(DeadLetterReason::Nacked),
            State::InFlight { .. } => self.fail_attempt(now, DeadLetterReason::Nacked),
            State::Waits | State::BackOff { .. } => return false,
        }
        true
    }
}

impl Model {
    fn insert(&mut self, entry: ModelDelivery) {
        self.entries.retain(|other| other.key != entry.key);
        self.entries.push(entry);
        self.entries.sort_by_key(|entry| entry.key);
    }

    fn remove_matching(&mut self, out: impl Fn(&ModelDelivery) -> bool) -> Vec<ModelDelivery> {
        self.entries.extract_if(.., |entry| out(entry)).collect()
    }

    /// Takes the due deliveries, sorted by key.
    fn take_due_deliveries(&mut self) -> Vec<(PendingKey, Option<DeadLetterReason>)> {
        let mut due = Vec::new();
        for entry in &mut self.entries {
            entry.advance_to(self.now);
            match entry.state {
                State::Over(why) => due.push((entry.key, Some(why))),
                State::BackOff { until } if until <= self.now => {
                    entry.state = State::Waits;
                    due.push((entry.key, None));
                }
                _ => {}
            }
        }
        self.remove_matching(|entry| matches!(entry.state, State::Over(_)));
        due
    }
}

#[derive(Debug, Clone)]
enum Step {
    Track {
        key: PendingKey,
        id: u8,
        policy: RetryPolicy,
        expires_in: Option<u64>,
    },
    Begin(PendingKey),
    Ack(u8),
    Nack(u8, bool),
    /// The last ack or nack was not stored.
    Undo,
    Remove(PendingKey),
    End(u32),
    Page(PendingKey, u64, usize),
    /// Advance by this many milliseconds, with or without a live stream.
    Pass(u64, bool),
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let keys = || (1..12u64, 0..4u32).prop_map(|(sequence, subscription)| pending_key(sequence, subscription));
    let policy = (1..4u32, 0..4u64, 1..5u64).prop_map(|(max_attempts, backoff_ms, ack_timeout_ms)| RetryPolicy {
        max_attempts,
        backoff_ms,
        ack_timeout_ms,
        ..RetryPolicy::default()
    });
    prop_oneof![
        4 => (keys(), 0..6u8, policy, proptest::option::weighted(0.3, 0..12u64))
            .prop_map(|(key, id, policy, expires_in)| Step::Track { key, id, policy, expires_in }),
        4 => keys().prop_map(Step::Begin),
        2 => (0..6u8).prop_map(Step::Ack),
        3 => (0..6u8, prop::bool::weighted(0.8)).prop_map(|(id, retryable)| Step::Nack(id, retryable)),
        1 => Just(Step::Undo),
        1 => keys().prop_map(Step::Remove),
        1 => (0..4u32).prop_map(Step::End),
        1 => (keys(), 0..12u64, 0..8usize).prop_map(|(after, up_to, most)| Step::Page(after, up_to, most)),
        4 => (0..8u64, any::<bool>()).prop_map(|(time, stream)| Step::Pass(time, stream)),
    ]
}

/// The implementation and the model, with the states that the last ack or nack replaced in each.
#[derive(Default)]
struct ModelComparison {
    real: Deliveries,
    model: Model,
    before: (Vec<(PendingKey, Pending)>, Vec<ModelDelivery>),
}

impl ModelComparison {
    fn step(&mut self, step: Step) {
        let now = self.model.now;
        match step {
            Step::Track { key, id, policy, expires_in } => {
                let expires_at = expires_in.map(|after| now + after);
                let previous = key.sequence - 1;
                self.real.track(key, Pending::new(&id.to_string(), policy, expires_at.map(Deadline), previous));
                self.model.insert(ModelDelivery {
                    key,
                    id,
                    policy,
                    expires_at,
                    previous,
                    attempts: 0,
                    state: State::Waits,
                });
            }
            Step::Begin(key) => self.begin_attempt(key),
            Step::Ack(id) => {
                self.before =
                    (self.real.ack_each_sequence(&id.to_string()), self.model.remove_matching(|entry| entry.id == id));
                self.assert_rollback_keys_match();
            }
            Step::Nack(id, retryable) => {
                let of_id = self.model.entries.iter_mut().filter(|entry| entry.id == id);
                let refused = of_id.filter_map(|entry| {
                    let before = entry.clone();
                    entry.apply_nack(retryable, now).then_some(before)
                });
                self.before.1 = refused.collect();
                self.before.0 = self.real.nack_each_sequence(&id.to_string(), &test_nack(retryable), Now(now));
                self.assert_rollback_keys_match();
            }
            Step::Undo => self.roll_back(),
            Step::Remove(key) => {
                let real = self.real.remove(key);
                let model = self.model.remove_matching(|entry| entry.key == key);
                assert_eq!(real.is_some(), !model.is_empty());
            }
            Step::End(subscription) => {
                let ended = self.model.remove_matching(|entry| entry.key.subscription == subscription);
                let expected: Vec<_> = ended.iter().map(|entry| entry.key).collect();
                assert_eq!(keys_of_entries(&self.real.end_subscription(subscription, usize::MAX)), expected);
            }
            Step::Page(after, up_to, most) => {
                let all = self.model.entries.iter().map(|entry| entry.key);
                let page: Vec<_> = all.filter(|key| *key > after && key.sequence <= up_to).take(most).collect();
                assert_eq!(self.real.page(after, up_to, most), page);
            }
            Step::Pass(time, stream) => (0..=time).for_each(|_| self.advance_one_ms(stream)),
        }
    }

    fn begin_attempt(&mut self, key: PendingKey) {
        let now = self.model.now;
        let entry = self.model.entries.iter_mut().find(|entry| entry.key == key);
        assert_eq!(self.real.begin_attempt(key, Now(now), WALL), entry.and_then(|entry| entry.begin_attempt(now)));
    }

    fn assert_rollback_keys_match(&mut self) {
        self.before.0.sort_by_key(|(key, _)| *key);
        assert_eq!(keys_of_entries(&self.before.0), self.before.1.iter().map(|entry| entry.key).collect::<Vec<_>>());
    }

    fn roll_back(&mut self) {
        let (real, model) = std::mem::take(&mut self.before);
        for (key, entry) in real {
            self.real.restore(key, entry, Now(self.model.now));
        }
        for mut entry in model {
            if entry.state == State::Waits {
                entry.fail_attempt(self.model.now, DeadLetterReason::NoAck);
            }
            self.model.insert(entry);
        }
    }

    /// Handles all due deliveries, then advances one millisecond.
    fn advance_one_ms(&mut self, stream: bool) {
        let expected = self.model.take_due_deliveries();
        let now = self.model.now;
        assert_eq!(self.real.next_at().is_some_and(|at| at.is_due(Now(now))), !expected.is_empty());
        let mut due: Vec<_> = std::iter::from_fn(|| take_due_action(&mut self.real, now)).collect();
        due.sort_by_key(|(key, _)| *key);
        assert_eq!(due, expected, "at {now}");
        due.into_iter().filter(|(_, dead)| stream && dead.is_none()).for_each(|(key, _)| self.begin_attempt(key));
        self.model.now += 1;
    }

    fn assert_matches_model(&self) {
        let entries = &self.model.entries;
        assert_eq!(self.real.len(), entries.len());
        for entry in entries {
            assert_eq!(self.real.get(entry.key).map(Pending::attempts), Some(entry.attempts));
        }
        for subscription in 0..4 {
            let of: Vec<_> = entries.iter().filter(|entry| entry.key.subscription == subscription).collect();
            assert_eq!(self.real.count(subscription), of.len());
            assert_eq!(self.real.cursor(subscription), of.first().map(|entry| entry.previous));
        }
    }
}

proptest! {
    #[test]
    fn deliveries_agree_with_the_model(steps in prop::collection::vec(step_strategy(), 1..80)) {
        let mut pair = ModelComparison::default();
        for step in steps {
            pair.step(step);
            pair.assert_matches_model();
        }
        (0..4).for_each(|subscription| pair.step(Step::End(subscription)));
        assert_empty(&pair.real);
    }
}
