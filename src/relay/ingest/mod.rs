//! Validates published events and groups them into batches for the cores that own their sessions (protocol §3, §4).
//!
//! A POST is validated and answered as a whole:
//!
//! 1. As a [`ParsingPost`], its lines are counted, parsed (`parsing.rs`) and admitted (`admission.rs`).
//! 2. As a [`ValidatedPost`], its batches are sent to the owners, also round-robin, as backpressure allows.
//! 3. As an [`UnacknowledgedPost`], it waits for every batch to be acknowledged (`acknowledgements.rs`). Each POST
//!    counts its own batches, because no session is evicted for it before the last one is buffered.
//! 4. The 202 is sent when the resulting evictions are done (`session_cap.rs`).
//!
//! POSTs of a single event share their batches (`merged_posts.rs`). A POST with commands is answered after those
//! have been sent (`relay/client_commands.rs`).
//!
//! WebSocket events are collected and sent once per event loop iteration, or earlier if a message must not overtake
//! them. A client that waits for them waits for all batches sent so far ([`AckBarrier`]).
//!
//! Invariants: no event of a POST is sent before its last line is validated. A POST runs to completion even if its
//! connection closes.

mod acknowledgements;
pub(super) mod admission;
pub(crate) mod allowance;
pub(crate) mod backpressure;
mod batches;
pub(super) mod command_post;
mod merged_posts;
mod parsing;
mod publisher_affinity;
pub(crate) mod session_cap;

use std::collections::{HashMap, VecDeque};

use crate::engine::service::{ConnId, CoreId};
use crate::protocol::ack_barrier::AckBarrier;
use crate::protocol::core_ownership::CoreMask;
use crate::protocol::principal::Principal;
use crate::relay::event::{Event, Severity};
use crate::relay::frames::skips_write_delay;
use crate::relay::ingest::acknowledgements::UnacknowledgedPost;
use crate::relay::ingest::batches::{BatchTablePool, BatchesByOwner};
use crate::relay::ingest::command_post::CommandPost;
use crate::relay::ingest::merged_posts::MergedPosts;
use crate::relay::ingest::parsing::ParsingPost;
use crate::relay::ingest::publisher_affinity::PublisherAffinity;
use crate::relay::ingest::session_cap::PendingEvictions;
use crate::relay::mail::archive::WriteChain;
use crate::relay::mail::claim::ClaimChange;
use crate::relay::mail::{BatchReceipt, OwnerBatch, OwnerInput, SharedByteCount};
use crate::relay::owner::store::Store;
use crate::relay::shared::Shared;

pub(in crate::relay) use acknowledgements::{accepted_response, store_failed_response};
pub(in crate::relay) use admission::event_too_large_refusal;
pub(in crate::relay) use parsing::{PARSE_BYTES_PER_ITERATION, PostParseOutcome};

/// Maximum send attempts per event loop iteration. Each offers one POST's next batch for every owner.
const OFFERS_PER_ITERATION: usize = 1024;

/// Tries to send a publisher's batch to an owner. Returns the batch if backpressure prevents that. A batch of
/// merged POSTs has no single publisher, and must be sent.
pub(crate) type TrySendBatch<'a> = dyn FnMut(Option<ConnId>, CoreId, Box<OwnerBatch>) -> Option<Box<OwnerBatch>> + 'a;

/// A validated POST with batches left to send.
#[derive(Debug)]
struct ValidatedPost {
    /// `None` for merged POSTs.
    conn: Option<ConnId>,
    batches: BatchesByOwner,
}

/// A point in one core's input of events.
#[derive(Debug)]
pub(in crate::relay) struct IngestFence {
    /// The number of the first POST after it.
    next_job: u64,
    /// For each owner, the number of WebSocket batches before it.
    batches: Vec<u64>,
}

/// The events that one core has received and that their owners have not acknowledged yet.
#[derive(Debug)]
pub(crate) struct Ingest {
    core: CoreId,
    jobs: VecDeque<ParsingPost>,
    ready: VecDeque<ValidatedPost>,
    next_job: u64,
    /// The unacknowledged POSTs, by job number.
    waiting: HashMap<u64, UnacknowledgedPost>,
    /// The POSTs of which only the commands are left to send.
    command_posts: VecDeque<(ConnId, Box<CommandPost>)>,
    /// The memory of the commands of all validated POSTs that have no response yet.
    command_bytes: SharedByteCount,
    merged: MergedPosts,
    homes: PublisherAffinity,
    spare_tables: BatchTablePool,
    /// The bodies that have been parsed in this iteration.
    spent_bodies: Vec<Vec<u8>>,
    /// WebSocket events that have not been sent yet.
    websocket_events: BatchesByOwner,
    /// Links the batches of WebSocket events. `None` unless the store needs write chains.
    websocket_chain: Option<WriteChain>,
    /// Frames that wait for `websocket_events`. They join the barrier when those are sent.
    replies: Vec<(ConnId, Vec<u8>)>,
    /// The owners that have been sent WebSocket events which may still wait for a shared commit.
    unhurried_owners: CoreMask,
    /// Whether a reply has begun to wait for the WebSocket events since they were last sent.
    has_new_reply: bool,
    /// Tracks the unacknowledged batches of WebSocket events.
    barrier: AckBarrier<PendingEvictions>,
    /// The largest event that the cluster can store. Unlimited outside a cluster.
    event_bytes_max: usize,
}

impl Ingest {
    #[must_use]
    pub(crate) fn new(core: CoreId, cores: usize) -> Self {
        Self {
            core,
            jobs: VecDeque::new(),
            ready: VecDeque::new(),
            next_job: 0,
            waiting: HashMap::new(),
            command_posts: VecDeque::new(),
            command_bytes: SharedByteCount::default(),
            merged: MergedPosts::new(core, cores),
            homes: PublisherAffinity::default(),
            spare_tables: BatchTablePool::new(core),
            spent_bodies: Vec::new(),
            websocket_events: BatchesByOwner::new(core),
            websocket_chain: None,
            replies: Vec::new(),
            unhurried_owners: CoreMask::NONE,
            has_new_reply: false,
            barrier: AckBarrier::new(cores),
            event_bytes_max: usize::MAX,
        }
    }

    /// Returns whether the owners have acknowledged all received events.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
            && self.ready.is_empty()
            && self.waiting.is_empty()
            && self.command_posts.is_empty()
            && self.merged.is_idle()
            && self.websocket_events.is_empty()
            && self.barrier.is_idle()
    }

    /// Returns the point after the POSTs received so far, and after the WebSocket events sent to their owners.
    pub(in crate::relay) fn fence(&self) -> IngestFence {
        IngestFence { next_job: self.next_job, batches: self.barrier.sent_counts().to_vec() }
    }

    /// Returns whether every event before `fence` has been stored or refused.
    pub(in crate::relay) fn has_passed(&self, fence: &IngestFence) -> bool {
        let posts = self.jobs.iter().map(ParsingPost::number).chain(self.waiting.keys().copied());
        posts.chain(self.merged.oldest_jobs()).all(|job| job >= fence.next_job)
            && self.barrier.has_acknowledged(&fence.batches)
    }

    #[must_use]
    pub(crate) fn has_posts_to_parse(&self) -> bool {
        !self.jobs.is_empty()
    }

    #[must_use]
    pub(crate) fn has_batches_to_send(&self) -> bool {
        !self.ready.is_empty()
    }

    #[must_use]
    pub(crate) fn unsent_websocket_bytes(&self) -> usize {
        self.websocket_events.bytes()
    }

    pub(in crate::relay) fn event_bytes_max(&self) -> usize {
        self.event_bytes_max
    }

    pub(in crate::relay) fn set_event_bytes_max(&mut self, bytes_max: usize) {
        self.event_bytes_max = bytes_max;
    }

    /// Starts a new chain for the WebSocket events that are sent to their owners from now on.
    pub(in crate::relay) fn start_websocket_chain(&mut self) {
        self.websocket_chain = Some(WriteChain::default());
    }

    pub(in crate::relay) fn is_websocket_chain_broken(&self) -> bool {
        self.websocket_chain.as_ref().is_some_and(WriteChain::is_broken)
    }

    pub(in crate::relay) fn has_command_posts(&self) -> bool {
        !self.command_posts.is_empty()
    }

    /// Returns a POST of which only the commands are left to send.
    pub(in crate::relay) fn pop_command_post(&mut self) -> Option<(ConnId, Box<CommandPost>)> {
        self.command_posts.pop_front()
    }

    /// Seals a validated POST and queues it for sending, after the merged POSTs that were parsed before it.
    fn queue_post(
        &mut self,
        shared: &Shared,
        store: &Store,
        number: u64,
        conn: ConnId,
        mut batches: BatchesByOwner,
        commands: Option<Box<CommandPost>>,
    ) {
        self.queue_merged_posts(shared);
        let batch_count = batches.assign_ticks_and_receipt(shared, BatchReceipt::Post(number));

        // A single batch has no later one in its POST that could overtake it. The 503 closes the connection, which
        // stops later POSTs.
        if store.needs_write_chains() && batch_count > 1 {
            batches.add_to_chain(&WriteChain::default(), Some(conn));
        }

        // Do this before sending any batch: the first owner may acknowledge before the last batch is sent.
        self.waiting.insert(number, UnacknowledgedPost::new(conn, batch_count, batches.event_count(), commands));
        self.ready.push_back(ValidatedPost { conn: Some(conn), batches });
    }

    /// Seals the merged POSTs, if there are any, and queues them for sending.
    fn queue_merged_posts(&mut self, shared: &Shared) {
        if let Some(batches) = self.merged.finish_merged_batches(shared, self.next_job, &mut self.spare_tables) {
            self.next_job += 1;
            self.ready.push_back(ValidatedPost { conn: None, batches });
        }
    }

    /// Offers batches round-robin, until none is accepted in a full round or the budget is spent. A batch that `offer`
    /// returns stays first in its queue.
    pub(crate) fn try_send_batches(&mut self, offer: &mut TrySendBatch<'_>) {
        let mut refused = 0;
        for _ in 0..OFFERS_PER_ITERATION {
            if refused >= self.ready.len() {
                return;
            }
            let Some(mut job) = self.ready.pop_front() else { return };
            let taken = job.batches.try_send_next_batches(|owner, batch| offer(job.conn, owner, batch));
            refused = if taken { 0 } else { refused + 1 };
            if job.batches.is_empty() {
                self.spare_tables.put(job.batches);
            } else {
                self.ready.push_back(job);
            }
        }
    }

    /// Adds a WebSocket event to its owner's batch, and sets the event index in `claim`.
    pub(crate) fn push_websocket_event(
        &mut self,
        shared: &Shared,
        sender: ConnId,
        event: Event<'_>,
        claim: Option<ClaimChange>,
        publisher: Option<&Principal>,
    ) {
        let owner = BatchesByOwner::owner_core(shared, &event);
        let is_urgent = self.websocket_chain.is_some() && !may_wait_for_commit(shared, &event);
        self.websocket_events.push_to_owner(shared, owner, event, claim, publisher);

        // All WebSockets share the chain, so it must know whose later batches to refuse after a failure.
        if self.websocket_chain.is_some() {
            self.websocket_events.record_sender_and_urgency(owner, sender, is_urgent);
        }
    }

    /// Passes the batches of WebSocket events to `take`, and the requests to commit those that a reply waits for.
    pub(crate) fn flush_websocket_events(&mut self, shared: &Shared, take: &mut dyn FnMut(CoreId, OwnerInput)) {
        let has_new_reply = std::mem::take(&mut self.has_new_reply);
        if has_new_reply {
            // The request follows the batches through the owner's mailbox, so it cannot overtake them.
            std::mem::take(&mut self.unhurried_owners).iter().for_each(|owner| take(owner, OwnerInput::CommitNow));
        }
        if self.websocket_events.event_count() == 0 {
            return;
        }
        self.websocket_events.assign_ticks_and_receipt(shared, BatchReceipt::Live);
        if let Some(chain) = &self.websocket_chain {
            self.websocket_events.add_to_chain(chain, None);
        }

        self.websocket_events.drain(|owner, mut batch| {
            batch.is_urgent |= has_new_reply;
            if batch.chain.is_some() && batch.may_wait() {
                self.unhurried_owners.insert(owner);
            }
            self.barrier.record_sent(usize::from(owner.0));
            take(owner, OwnerInput::Events(batch));
        });
        self.queue_replies_behind_sent_events();
    }
}

/// Returns whether a WebSocket event may wait for a shared commit: a `debug` event, or one that is delayed anyway.
fn may_wait_for_commit(shared: &Shared, event: &Event<'_>) -> bool {
    (event.severity() == Severity::Debug || !shared.limits.write_delay.is_zero()) && !skips_write_delay(event)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::protocol::body::BodyKind;
    use crate::relay::event::Parser;
    use crate::relay::event::testing::with_event_from_members;
    use crate::relay::ingest::admission::CommandPolicy;
    use crate::relay::ingest::session_cap::DeferredReply;

    fn conn_id(slot: usize) -> ConnId {
        ConnId { slot: slot as u32, generation: 0 }
    }

    fn event_json(session: &str) -> String {
        with_event_from_members(&format!(r#""type":"run.started","session":"{session}","seq":1"#), |event| {
            String::from_utf8_lossy(event.raw()).into_owned()
        })
    }

    /// The arguments of one call to [`TrySendBatch`]: the publisher, the owner and the batch.
    type OfferedBatch = (Option<ConnId>, CoreId, Box<OwnerBatch>);

    /// Posts each body from the connection with the body's index, and runs one iteration.
    fn post_bodies_and_collect_batches(
        ingest: &mut Ingest,
        shared: &Shared,
        bodies: &[String],
        may_merge: bool,
    ) -> Vec<OfferedBatch> {
        for (slot, body) in bodies.iter().enumerate() {
            ingest.begin_post(conn_id(slot), BodyKind::Lines, body.clone().into_bytes(), None, CommandPolicy::Disabled);
        }
        ingest.parse_posts(
            shared,
            &Store::default(),
            &mut Parser::new(shared.fingerprinter.clone()),
            &|_| may_merge,
            &|_| Default::default(),
        );
        let mut offered = Vec::new();
        ingest.try_send_batches(&mut |conn, owner, batch| {
            offered.push((conn, owner, batch));
            None
        });
        offered
    }

    fn batch_sizes(offered: &[OfferedBatch]) -> Vec<(Option<ConnId>, usize)> {
        offered.iter().map(|(conn, _, owned)| (*conn, owned.batch.len())).collect()
    }

    #[test]
    fn single_event_posts_share_a_batch_and_keep_their_order_among_other_posts() {
        let shared = Shared::new(Limits::default(), 1, false);
        let mut ingest = Ingest::new(CoreId(0), 1);
        let [a, b, c, d, e] = ["a", "b", "c", "d", "e"].map(event_json);
        let bodies = [a.clone(), format!("{a}\n{{"), format!("{b}\n"), format!("{c}\n{d}"), e];
        let offered = post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true);
        assert_eq!(batch_sizes(&offered), [(None, 2), (Some(conn_id(3)), 2), (None, 1)]);
        assert_eq!(offered.iter().map(|(.., owned)| owned.first_tick).collect::<Vec<_>>(), [1, 3, 5]);
        let answers = [
            DeferredReply::Accepted(vec![conn_id(0), conn_id(2)].into()),
            DeferredReply::Response(conn_id(3), accepted_response(2)),
            DeferredReply::Accepted(vec![conn_id(4)].into()),
        ];
        for ((_, owner, owned), answer) in offered.into_iter().zip(answers) {
            assert!(!ingest.is_idle());
            let due = ingest.on_batch_acknowledged(owner, owned.acknowledge.unwrap(), 1);
            assert_eq!(due, Some(PendingEvictions { owed: 1, answer: Some(answer) }));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn posts_are_not_merged_under_backpressure_or_above_the_per_iteration_limit() {
        let limits = Limits { write_queue_bytes_max: 64 << 10, ..Limits::default() };
        let shared = Shared::new(limits, 1, false);
        let bodies = vec![event_json("a"); 20];
        let alone = |slots: std::ops::Range<usize>| slots.map(|slot| (Some(conn_id(slot)), 1)).collect::<Vec<_>>();
        assert_eq!(
            batch_sizes(&post_bodies_and_collect_batches(&mut Ingest::new(CoreId(0), 1), &shared, &bodies, false)),
            alone(0..20)
        );
        let merged = 1024 / bodies[0].len();
        let mut ingest = Ingest::new(CoreId(0), 1);
        for _iteration in 0..2 {
            let offered = post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true);
            assert_eq!(batch_sizes(&offered), [vec![(None, merged)], alone(merged..20)].concat());
        }
    }

    #[test]
    fn each_merged_post_is_answered_once_when_its_sessions_owner_acknowledges() {
        let shared = Shared::new(Limits::default(), 8, false);
        let mut ingest = Ingest::new(CoreId(0), 8);
        let bodies: Vec<_> = (0..200).map(|slot| event_json(&slot.to_string())).collect();
        let mut answered = Vec::new();
        for (_, owner, owned) in post_bodies_and_collect_batches(&mut ingest, &shared, &bodies, true).into_iter().rev()
        {
            assert!(owned.batch.len() <= 8, "{} events in one batch", owned.batch.len());
            let publishers: Vec<_> =
                owned.batch.events().map(|event| conn_id(event.session().unwrap().parse().unwrap())).collect();
            let due = ingest.on_batch_acknowledged(owner, owned.acknowledge.unwrap(), 0).unwrap();
            assert_eq!(due.answer, Some(DeferredReply::Accepted(publishers.clone().into())));
            answered.extend(publishers);
        }
        answered.sort_unstable();
        assert_eq!(answered, (0..200).map(conn_id).collect::<Vec<_>>());
        assert!(ingest.is_idle());
    }

    #[test]
    fn an_oversized_command_gets_413_only_if_commands_are_enabled() {
        let shared = Shared::new(Limits::default(), 1, true);
        let command = with_event_from_members(r#""type":"control.cancel","session":"a""#, |event| event.raw().to_vec());

        for (policy, status) in [(CommandPolicy::Disabled, 403), (CommandPolicy::Enabled, 413)] {
            let mut ingest = Ingest::new(CoreId(0), 1);
            ingest.event_bytes_max = 10;
            ingest.begin_post(conn_id(0), BodyKind::Lines, command.clone(), None, policy);

            let outcome = ingest.parse_posts(
                &shared,
                &Store::default(),
                &mut Parser::new(shared.fingerprinter.clone()),
                &|_| true,
                &|_| Default::default(),
            );
            assert_eq!(outcome.refused[0].2.status, status);
        }
    }

    #[test]
    fn large_posts_of_commands_are_refused_while_another_waits() {
        let shared = Shared::new(Limits::default(), 1, true);
        let command =
            with_event_from_members(r#""type":"control.cancel","session":"a""#, |event| [event.raw(), b"\n"].concat());
        let refusal_status = |ingest: &mut Ingest, count| {
            ingest.begin_post(conn_id(0), BodyKind::Lines, command.repeat(count), None, CommandPolicy::Enabled);

            let mut parser = Parser::new(shared.fingerprinter.clone());
            let mut refused = Vec::new();
            while ingest.has_posts_to_parse() {
                refused = ingest
                    .parse_posts(&shared, &Store::default(), &mut parser, &|_| true, &|_| Default::default())
                    .refused;
            }
            assert!(refused.iter().all(|(_, code, _)| code.is_none()), "a valid POST is counted as rejected");
            refused.first().map(|(.., response)| response.status)
        };

        let mut ingest = Ingest::new(CoreId(0), 1);
        assert_eq!([5000, 500, 1].map(|count| refusal_status(&mut ingest, count)), [None, Some(503), None]);

        ingest.pop_command_post();
        assert_eq!(refusal_status(&mut ingest, 500), None);
    }

    #[test]
    fn pongs_wait_for_unsent_websocket_events_without_splitting_their_batch() {
        let shared = Shared::new(Limits::default(), 1, false);
        let mut ingest = Ingest::new(CoreId(0), 1);
        for slot in 0..2 {
            with_event_from_members(r#""type":"run.started","session":"a","seq":1"#, |event| {
                ingest.push_websocket_event(&shared, conn_id(0), event, None, None);
            });
            ingest.reply_after_websocket_events(conn_id(slot), Vec::new());
        }
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "the events are not sent yet");
        let mut batches = 0;
        ingest.flush_websocket_events(&shared, &mut |_, _| batches += 1);
        assert_eq!(batches, 1);
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "the events are not buffered yet");
        ingest.on_batch_acknowledged(CoreId(0), BatchReceipt::Live, 0);
        for slot in 0..2 {
            let answer = ingest.pop_ready_evictions_or_reply().unwrap().answer;
            assert_eq!(answer, Some(DeferredReply::Windowed(conn_id(slot), Vec::new())));
        }
        assert!(ingest.is_idle());
    }

    #[test]
    fn scheduled_evictions_are_summed_in_the_queue_but_never_across_a_reply() {
        let mut ingest = Ingest::new(CoreId(0), 1);
        ingest.barrier.record_sent(0);
        let conn = ConnId { slot: 1, generation: 0 };
        ingest.schedule_evictions(1);
        ingest.schedule_evictions(2);
        ingest.schedule_evictions(3);
        ingest.reply_after_websocket_events(conn, Vec::new());
        ingest.schedule_evictions(0);
        ingest.schedule_evictions(4);
        assert_eq!(ingest.pop_ready_evictions_or_reply(), None, "nothing is admitted");
        ingest.barrier.record_ack(0);
        let answer = Some(DeferredReply::Windowed(conn, Vec::new()));
        for (owed, answer) in [(1, None), (5, None), (0, answer), (4, None)] {
            assert_eq!(ingest.pop_ready_evictions_or_reply(), Some(PendingEvictions { owed, answer }));
        }
        assert!(ingest.is_idle());
    }
}
