//! A core's uncommitted database changes, with the replies and rollbacks that depend on them (protocol §5).
//!
//! Changes apply in memory at once. A *posted* change has not been confirmed to a client, and is rolled back if its
//! commit fails. A *kept* change, such as one made by a timer, is retried by the store until it is written. A
//! *trailing* change, such as a lease, is applied after both kinds. If its commit fails, it is neither retried nor
//! rolled back.
//!
//! Invariant: commit tickets ascend, and the store's reply covers all unanswered tickets up to its own. Entries are
//! confirmed in the order in which they were added, and rolled back in reverse order.
//!
//! If a commit fails, the ledger forgets its fingerprints, and fails the duplicates that wait for a later commit. A
//! dead letter also cancels its fingerprint.

pub(crate) mod dedup;
pub(super) mod read_queue;
pub(crate) mod rows;
mod write_load;

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use tracing::warn;

use crate::base::time::whole_ms;
use crate::engine::service::CoreId;
use crate::protocol::moment::{Moment, unix_millis};
use crate::store::{Edit, QUEUE_BYTES_MAX, QueryResult, RecentEventsRow, StoreHandle, StoreQuery};

use crate::sessions::event::SessionEvent;
use crate::sessions::mail::{MailForClients, Outbound, PostRef, SessionRef};
use crate::sessions::pending::{Pending, PendingKey};
use crate::sessions::shared::SessionsShared;
use dedup::{DedupWindow, Fingerprint};
use read_queue::{EventRead, ReadEnd, ReadQueue};
use write_load::UnwrittenLoad;

/// An action that depends on the result of a commit.
#[derive(Debug)]
pub(crate) enum LedgerEntry {
    /// A new pending delivery, which a rollback removes.
    Tracked(SessionRef, PendingKey),
    /// An acknowledged delivery, with its previous state.
    Settled(SessionRef, PendingKey, Pending),
    /// A repeated ack of a delivery whose first ack was not stored yet.
    SettledAgain(SessionRef, PendingKey),
    /// A nacked delivery, with its previous state.
    Refused(SessionRef, PendingKey, Pending),
    /// A new subscription, with its number and the request.
    Subscribed(SessionRef, u32, Arc<SessionEvent>),
    /// A POST that waits for its events to be stored.
    Post {
        /// The POST.
        post: PostRef,
        /// The session that it was posted to, if that session's streams must be notified of a failure.
        session: Option<SessionRef>,
        /// The events that depend on the commit, with their indices in the body.
        stored: Vec<(u32, Arc<SessionEvent>)>,
        /// The indices of the events that have already failed.
        failed: Vec<u32>,
    },
    /// A repeated request for an existing subscription, which may not be stored yet.
    Resubscribed(SessionRef, u32, Arc<SessionEvent>),
    /// An admin request that waits for a subscription's deletion, with the core that serves the request.
    Unsubscribed(CoreId),
}

/// An admin request that waits for a commit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CommitWaiter {
    /// A redrive that `core` serves, and that added deliveries for this many subscriptions. `None` if it must fail.
    Redrive { core: CoreId, subscriptions: Option<usize> },
    /// The deletion of a dead letter by this core.
    LetterDeletion,
}

/// The `Stored` replies of one POST that must be merged into a later one.
#[derive(Debug)]
struct MergedReplies {
    post: PostRef,
    /// How many more replies are withheld.
    surplus: usize,
    /// The failed events of the replies withheld so far.
    failed: Vec<u32>,
}

/// Collects database changes into commits, and tracks the actions that wait for them.
#[derive(Debug)]
pub(crate) struct Ledger {
    core: CoreId,
    store: StoreHandle,
    /// The ticket of the last commit.
    ticket: u64,
    posted: Vec<Edit>,
    kept: Vec<Edit>,
    trailing: Vec<Edit>,
    recent: DedupWindow,
    /// The fingerprints that were added to `recent` since the last commit.
    new_fingerprints: Option<RecentEventsRow>,
    /// The fingerprints whose commit has not been confirmed, each with its ticket.
    unstored: VecDeque<(u64, Fingerprint)>,
    /// Each with the ticket of its commit.
    entries: VecDeque<(u64, LedgerEntry)>,
    waiters: VecDeque<(u64, CommitWaiter)>,
    /// The event ids with a repeated ack since the last commit.
    settled_again: HashSet<(SessionRef, String)>,
    merged: Vec<MergedReplies>,
    last_token: u64,
    /// The session and sequences of each running query, by token.
    queries: HashMap<u64, (SessionRef, Range<u64>)>,
    reads: ReadQueue,
    unwritten: UnwrittenLoad,
}

impl Ledger {
    /// Creates the ledger of `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, store: StoreHandle) -> Self {
        Self {
            core,
            store,
            ticket: 0,
            posted: Vec::new(),
            kept: Vec::new(),
            trailing: Vec::new(),
            recent: DedupWindow::default(),
            new_fingerprints: None,
            unstored: VecDeque::new(),
            entries: VecDeque::new(),
            waiters: VecDeque::new(),
            settled_again: HashSet::new(),
            merged: Vec::new(),
            last_token: 0,
            queries: HashMap::new(),
            reads: ReadQueue::default(),
            unwritten: UnwrittenLoad::default(),
        }
    }

    /// Returns whether the store accepts new changes.
    #[must_use]
    pub(crate) fn can_accept_edits(&self) -> bool {
        self.store.can_accept_events()
    }

    /// Returns whether further dead letters must wait, so that they leave the store's queue to posted events.
    pub(super) fn has_many_unwritten_dead_letters(&self, shared: &SessionsShared) -> bool {
        self.unwritten.total().dead_letter_bytes > QUEUE_BYTES_MAX / 4 / shared.owners.cores()
    }

    /// Returns whether the rows that share their payloads take longer to write than a full queue does.
    pub(super) const fn has_many_unwritten_copies(&self) -> bool {
        self.unwritten.total().shared_bytes > QUEUE_BYTES_MAX
    }

    /// Adds a change that is dropped if the commit fails. `entry` describes the rollback in memory, if one is needed.
    pub(crate) fn add_edit(&mut self, edit: Edit, entry: Option<LedgerEntry>) {
        self.posted.push(edit);
        self.entries.extend(entry.map(|entry| (self.ticket + 1, entry)));
    }

    /// Adds a change that the store retries until it is written.
    pub(crate) fn add_edit_retried_until_stored(&mut self, edit: Edit) {
        self.kept.push(edit);
    }

    /// Adds a change that is applied after all others of its commit. It is dropped if the commit fails.
    pub(crate) fn add_trailing_edit(&mut self, edit: Edit) {
        self.trailing.push(edit);
    }

    pub(crate) const fn dedup_window(&mut self) -> &mut DedupWindow {
        &mut self.recent
    }

    /// Remembers that a subscription of `session` took an event, in memory and with the next commit.
    pub(crate) fn record_fingerprint(
        &mut self,
        session: u64,
        fingerprint: Fingerprint,
        at: Moment,
        shared: &SessionsShared,
    ) {
        let window = shared.dedup.window;
        let capacity = shared.dedup_capacity();
        if window.is_zero() {
            return;
        }

        let is_crowded = self.recent.insert(fingerprint, at.now.after(window), capacity);
        if is_crowded {
            shared.metrics.core(self.core.0.into()).session_fingerprints_dropped.increment();
        }
        if is_crowded && let Some(count) = shared.dedup_log.record_and_count_if_due(at.now) {
            warn!(
                "AEP_SESSION_DEDUP_BYTES: {count} events were forgotten before the deduplication window ended, so a \
                 producer's retry of one would be delivered again"
            );
        }

        self.unstored.push_back((self.ticket + 1, fingerprint));
        self.recent_events_row_mut(at, shared).push_fingerprint(session, fingerprint.0);
    }

    /// Forgets that a subscription of `session` took an event, so that it takes the event again. The stored record has
    /// the complement of `session`.
    pub(crate) fn remove_fingerprint(
        &mut self,
        session: u64,
        fingerprint: Fingerprint,
        at: Moment,
        shared: &SessionsShared,
    ) {
        if self.recent.remove(fingerprint) {
            self.recent_events_row_mut(at, shared).push_fingerprint(!session, fingerprint.0);
        }
    }

    fn recent_events_row_mut(&mut self, at: Moment, shared: &SessionsShared) -> &mut RecentEventsRow {
        let window_ms = whole_ms(shared.dedup.window);
        self.new_fingerprints.get_or_insert_with(|| RecentEventsRow::new(unix_millis(at.time), window_ms))
    }

    /// Returns whether the commit that records a fingerprint may still fail.
    pub(super) fn is_fingerprint_unstored(&self, fingerprint: Fingerprint) -> bool {
        self.unstored.iter().any(|(_, other)| *other == fingerprint)
    }

    /// Forgets the events of a failed commit, so that their retries are delivered. A duplicate that waits for a later
    /// commit may be a copy of one of them, so it fails too.
    pub(super) fn remove_unstored_fingerprints(&mut self, ticket: u64) {
        let lost = self.unstored.iter().take_while(|(other, _)| *other <= ticket).count();
        self.unstored.drain(..lost).for_each(|(_, fingerprint)| _ = self.recent.remove(fingerprint));
        for (_, entry) in self.entries.iter_mut().filter(|(other, _)| *other > ticket) {
            if let LedgerEntry::Post { stored, failed, .. } = entry {
                failed.extend(
                    stored.iter().filter(|(_, event)| event.tracking_receipt().is_duplicate()).map(|(index, _)| index),
                );
            }
        }
    }

    /// Fails the waiting requests that may rely on the dropped deliveries of these events, even if their commit succeeds.
    pub(super) fn fail_requests_for_events(&mut self, ids: &HashSet<&str>) {
        if ids.is_empty() {
            return;
        }
        for (_, entry) in &mut self.entries {
            if let LedgerEntry::Post { stored, failed, .. } = entry {
                failed.extend(stored.iter().filter(|(_, event)| ids.contains(event.id())).map(|(index, _)| index));
            }
        }
        for (_, waiter) in &mut self.waiters {
            if let CommitWaiter::Redrive { subscriptions, .. } = waiter {
                *subscriptions = None;
            }
        }
    }

    /// Returns the number of posted changes since the last commit.
    #[must_use]
    pub(crate) fn edit_count(&self) -> usize {
        self.posted.len()
    }

    /// Adds an entry that waits for the next commit.
    pub(crate) fn add_entry_awaiting_commit(&mut self, entry: LedgerEntry) {
        self.entries.push_back((self.ticket + 1, entry));
    }

    /// Adds a request that waits for the next commit.
    pub(crate) fn add_commit_waiter(&mut self, waiter: CommitWaiter) {
        self.waiters.push_back((self.ticket + 1, waiter));
    }

    /// Takes the oldest request that waits for a commit up to `ticket`.
    pub(super) fn pop_finished_commit_waiter(&mut self, ticket: u64) -> Option<CommitWaiter> {
        self.waiters.front().filter(|(other, _)| *other <= ticket)?;
        self.waiters.pop_front().map(|(_, waiter)| waiter)
    }

    /// Makes the events that an unfinished message has `stored` so far wait for the next commit, which may fail even
    /// if the message's last commit succeeds. The POST does not expect another reply, so this one is merged.
    pub(super) fn await_commit_for_partial_post(
        &mut self,
        post: PostRef,
        session: Option<SessionRef>,
        stored: &mut Vec<(u32, Arc<SessionEvent>)>,
    ) {
        if stored.is_empty() {
            return;
        }
        self.add_entry_awaiting_commit(LedgerEntry::Post {
            post,
            session,
            stored: std::mem::take(stored),
            failed: Vec::new(),
        });
        match self.merged.iter_mut().find(|merged| merged.post == post) {
            Some(merged) => merged.surplus += 1,
            None => self.merged.push(MergedReplies { post, surplus: 1, failed: Vec::new() }),
        }
    }

    /// Sends a `Stored` reply with the indices of the `failed` events. For each [`Self::await_commit_for_partial_post`], one reply of
    /// that POST is withheld, and its failures are added to the next.
    pub(super) fn send_post_commit_result(&mut self, sent: &mut Outbound, post: PostRef, mut failed: Vec<u32>) {
        if let Some(index) = self.merged.iter().position(|merged| merged.post == post) {
            let merged = &mut self.merged[index];
            if merged.surplus > 0 {
                merged.surplus -= 1;
                return merged.failed.append(&mut failed);
            }
            failed.append(&mut self.merged.swap_remove(index).failed);
        }
        sent.push_back((post.core, MailForClients::Stored { post: post.post, failed }.into()));
    }

    /// Returns the number of waiting entries.
    #[must_use]
    pub(crate) fn waiting(&self) -> usize {
        self.entries.len()
    }

    /// Returns the deliveries of an event whose ack is not stored yet. A repeated call before the next commit returns
    /// none, because that commit already covers them.
    pub(crate) fn deliveries_with_unstored_ack(&mut self, session: SessionRef, event_id: &str) -> Vec<PendingKey> {
        if !self.settled_again.insert((session, event_id.to_owned())) {
            return Vec::new();
        }
        let settled = self.entries.iter().filter_map(|(_, entry)| match entry {
            LedgerEntry::Settled(of, key, before) if *of == session && before.event_id() == event_id => Some(*key),
            _ => None,
        });
        settled.collect()
    }

    /// Returns whether a subscription has an unstored ack, whose delivery a rollback would restore.
    #[must_use]
    pub(crate) fn has_unstored_ack(&self, session: SessionRef, subscription: u32) -> bool {
        self.entries.iter().any(|(_, entry)| match entry {
            LedgerEntry::Settled(of, key, _) => (*of, key.subscription) == (session, subscription),
            _ => false,
        })
    }

    /// Returns whether this delivery was acknowledged and the ack is not stored yet.
    pub(crate) fn is_delivery_ack_unstored(&self, session: SessionRef, delivery: PendingKey) -> bool {
        self.entries
            .iter()
            .any(|(_, entry)| matches!(entry, LedgerEntry::Settled(of, key, _) if (*of, *key) == (session, delivery)))
    }

    pub(crate) fn has_dead_letters(&self) -> bool {
        self.store.dead_letters() > 0
    }

    /// Prevents a rollback from restoring an acknowledged delivery that was never stored.
    pub(crate) fn cancel_ack_rollback(&mut self, session: SessionRef, forgotten: PendingKey) {
        self.entries.retain(|(_, entry)| match entry {
            LedgerEntry::Settled(of, key, _) => (*of, *key) != (session, forgotten),
            _ => true,
        });
    }

    /// Sends the collected changes to the store under a new ticket, if there are changes, new entries or new waiters.
    pub(crate) fn commit(&mut self) {
        let is_awaited = self.entries.back().is_some_and(|(ticket, _)| *ticket > self.ticket)
            || self.waiters.back().is_some_and(|(ticket, _)| *ticket > self.ticket);
        self.trailing.extend(self.new_fingerprints.take().map(Edit::SaveRecentEvents));
        if self.posted.is_empty() && self.kept.is_empty() && self.trailing.is_empty() && !is_awaited {
            return;
        }
        self.ticket += 1;
        self.settled_again.clear();
        let posted = std::mem::take(&mut self.posted);
        let kept = std::mem::take(&mut self.kept);
        self.unwritten.on_commit_sent(self.ticket, &posted, &kept);
        self.store.commit(self.core, self.ticket, posted, kept, std::mem::take(&mut self.trailing));
    }

    /// Takes the entries of all commits up to `ticket`, oldest first.
    pub(crate) fn take_entries_of_finished_commits(&mut self, ticket: u64) -> Vec<LedgerEntry> {
        self.unwritten.on_commits_finished(ticket);
        let answered = self.unstored.iter().take_while(|(other, _)| *other <= ticket).count();
        self.unstored.drain(..answered);
        let settled = self.entries.iter().take_while(|(other, _)| *other <= ticket).count();
        self.entries.drain(..settled).map(|(_, entry)| entry).collect()
    }

    /// Queries the store for a session. Commits first, so that the query sees the latest changes.
    pub(crate) fn query_store(&mut self, query: StoreQuery, about: (SessionRef, Range<u64>)) {
        self.commit();
        self.last_token += 1;
        self.queries.insert(self.last_token, about);
        self.store.send_query(self.core, self.last_token, query);
    }

    /// Queries the store like [`Self::query_store`], as soon as few enough reads are running.
    pub(super) fn queue_read(&mut self, read: EventRead, has_output_grant: bool) {
        self.reads.push(read, has_output_grant);
        self.send_queued_reads();
    }

    /// Continues with the queued reads after a query's result. A read that must be repeated loses its context.
    pub(super) fn on_query_finished(&mut self, token: u64, found: Option<&QueryResult>) {
        if self.reads.finish(token, found) == ReadEnd::QueuedAgain {
            self.queries.remove(&token);
        }
        self.send_queued_reads();
    }

    fn send_queued_reads(&mut self) {
        while let Some((query, about)) = self.reads.start_next(self.last_token + 1) {
            self.query_store(query, about);
        }
    }

    /// Takes the session and sequences that a query was about.
    pub(crate) fn take_query_context(&mut self, token: u64) -> Option<(SessionRef, Range<u64>)> {
        self.queries.remove(&token)
    }

    /// Returns whether no change or entry is outstanding.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.entries.is_empty()
            && self.waiters.is_empty()
            && self.posted.is_empty()
            && self.kept.is_empty()
            && self.trailing.is_empty()
    }
}

#[cfg(test)]
mod tests;
