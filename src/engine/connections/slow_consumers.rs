//! Logs and lists the consumers that have lost events or were disconnected.
//!
//! Invariant: a connection has at most one entry in the lists.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};

use tracing::info;

use crate::base::time::{Now, whole_ms};
use crate::engine::clock::Clock;
use crate::engine::connection::Connection;
use crate::engine::service::{
    ClientIdentity, ClientReport, ConnId, ConnName, CoreId, DisconnectRecord, Ending, SlowOutcome,
};

/// The number of disconnects that the admin API can list, and of closed connections that had lost events.
const CLOSED_KEPT: usize = 256;

impl DisconnectRecord {
    /// Captures a connection's state. The identity that its client has declared is added later in the iteration.
    pub(super) fn capture(id: ConnId, conn: &Connection, client: ClientReport, ending: Ending, clock: &Clock) -> Self {
        let since = |then: Now| Duration::from_millis(clock.now().0.saturating_sub(then.0));
        Self {
            conn: id,
            at: clock.time_of_day(),
            peer: conn.socket.client_address(),
            kind: conn.kind(),
            identity: ClientIdentity::default(),
            client,
            ending,
            queued_bytes: conn.queue.bytes(),
            lag: since(conn.behind_since),
            quiet: since(conn.progress_at),
        }
    }

    fn log(&self, core: CoreId, message: &str) {
        let client = &self.client;
        info!(
            conn = %ConnName(core, self.conn),
            peer = self.peer.map(display),
            kind = self.kind.word(),
            agent = self.identity.agent.as_deref(),
            filter = self.identity.filter.as_deref(),
            queued_bytes = self.queued_bytes,
            behind_ms = whole_ms(self.lag),
            quiet_ms = whole_ms(self.quiet),
            client = client.address_for_log(),
            principal = client.principal.as_deref(),
            dropped = (client.dropped > 0).then_some(client.dropped),
            "{message}"
        );
    }
}

/// A core's slow consumers.
#[derive(Debug, Default)]
pub(in crate::engine) struct SlowConsumers {
    /// Whether the admin API is on. Otherwise closed connections are not kept.
    is_watched: bool,
    unlogged: Vec<(DisconnectRecord, SlowOutcome)>,
    /// The open connections that have lost events.
    open: BTreeMap<ConnId, Box<DisconnectRecord>>,
    /// The members of `open` that the operator is closing.
    closed_by_operator: BTreeSet<ConnId>,
    /// The connections that ended after losing events, unless the relay itself disconnected them. Oldest first.
    ended: VecDeque<(DisconnectRecord, SlowOutcome)>,
    /// The recent disconnects, oldest first.
    disconnects: VecDeque<DisconnectRecord>,
}

impl SlowConsumers {
    pub(in crate::engine) fn new(is_watched: bool) -> Self {
        Self { is_watched, ..Self::default() }
    }

    /// Counts a further loss. Returns false, and counts nothing, if the consumer has lost no event before.
    pub(super) fn add_to_earlier_loss(&mut self, id: ConnId, count: u64, at: SystemTime) -> bool {
        let Some(consumer) = self.open.get_mut(&id) else { return false };
        consumer.client.dropped += count;
        consumer.at = at;
        true
    }

    pub(super) fn record_first_loss(&mut self, mut consumer: DisconnectRecord, count: u64) {
        self.unlogged.push((consumer.clone(), SlowOutcome::LostEvents));
        consumer.client.dropped = count;
        self.open.insert(consumer.conn, Box::new(consumer));
    }

    pub(super) fn record_disconnect(&mut self, consumer: DisconnectRecord) {
        self.open.remove(&consumer.conn);
        self.closed_by_operator.remove(&consumer.conn);
        self.unlogged.push((consumer, SlowOutcome::Disconnected));
    }

    pub(super) fn record_operator_disconnect(&mut self, id: ConnId) {
        if self.open.contains_key(&id) {
            self.closed_by_operator.insert(id);
        }
    }

    pub(super) fn dropped_events(&self, id: ConnId) -> u64 {
        self.open.get(&id).map_or(0, |consumer| consumer.client.dropped)
    }

    pub(in crate::engine) const fn has_unlogged(&self) -> bool {
        !self.unlogged.is_empty()
    }

    /// Logs the new losses and disconnects. `identify` returns the identity that a client has declared.
    ///
    /// The lines about dropped events have the fields of `slow consumer disconnected`, as they were at the first loss.
    /// A consumer's last line has its total in `dropped`.
    #[cold]
    pub(in crate::engine) fn log_new(&mut self, core: CoreId, identify: &dyn Fn(ConnId) -> ClientIdentity) {
        for (mut consumer, outcome) in std::mem::take(&mut self.unlogged) {
            consumer.identity = identify(consumer.conn);

            if outcome == SlowOutcome::Disconnected {
                consumer.log(core, &format!("{} disconnected", consumer.ending.word().replace('-', " ")));
                if self.is_watched {
                    keep_recent(&mut self.disconnects, consumer);
                }
            } else {
                consumer.log(core, "dropping events for a consumer that reads too slowly");
                if let Some(listed) = self.open.get_mut(&consumer.conn) {
                    listed.identity = consumer.identity;
                }
            }
        }
    }

    /// Logs the total loss of a connection that leaves this core, if it has lost events.
    pub(in crate::engine) fn on_removed(&mut self, core: CoreId, id: ConnId) {
        let Some(consumer) = self.open.remove(&id) else { return };
        let (outcome, message) = if self.closed_by_operator.remove(&id) {
            (SlowOutcome::DisconnectedByOperator, "the operator disconnected a consumer that lost events")
        } else {
            (SlowOutcome::LostEventsAndLeft, "a consumer that lost events has left")
        };
        consumer.log(core, message);
        if self.is_watched {
            keep_recent(&mut self.ended, (*consumer, outcome));
        }
    }

    /// Returns the entries of `GET /slow`.
    ///
    /// With the reason `dropped-events`, `connected` says whether the consumer is still there, `at` is the time of its
    /// latest loss, and the queue's figures are those of its first. `dropped` counts events or phone updates.
    pub(super) fn list(&self) -> Vec<(&DisconnectRecord, SlowOutcome)> {
        let disconnects = self.disconnects.iter().rev().map(|record| (record, SlowOutcome::Disconnected));
        let ended = self.ended.iter().map(|(record, outcome)| (record, *outcome));
        let open = self.open.values().map(|record| (&**record, SlowOutcome::LostEvents));
        disconnects.chain(ended).chain(open).collect()
    }
}

fn keep_recent<T>(recent: &mut VecDeque<T>, newest: T) {
    if recent.len() == CLOSED_KEPT {
        recent.pop_front();
    }
    recent.push_back(newest);
}
