//! Adds up the memory that the limits allow.

use std::fmt;

use super::{
    BORROWERS_MAX, CONNECTION_BYTES, DEDUP_BYTES_INCLUDED, Limits, RECEIVE_BYTES_FREE, REPLAY_EVENTS_PER_CORE_MIN,
    SESSION_BYTES, STORE_BYTES,
};

/// What TLS adds to a connection in the budget: its handshake or session state, and one partly received record.
const TLS_CONNECTION_BYTES: usize = 24 << 10;
/// One address's entry in the table of anonymous clients' read rates, which has at most one for each connection.
const ADDRESS_RATE_BYTES: usize = 128;
/// The cluster thread's fixed queues and tables, with NATS's default `max_payload` of 1 MiB.
const CLUSTER_BYTES: usize = 48 << 20;
/// Budgeted memory per process: program, log and allocator overhead.
const PROCESS_BYTES: usize = 8 << 20;
/// Budgeted memory per core: stack, read buffer, mailboxes and spare buffers.
const CORE_BYTES: usize = 1 << 20;
/// Queues between publishers and write queues: one before the owner and one before the consumer's core. Each accepts
/// one maximum-size batch even if that exceeds [`Limits::stage_bytes`].
const STAGES: usize = 2;
/// The memory of one shared compressor, with the log of its recent output.
///
/// The default number of compressors shrinks if compression would take more than a quarter of the memory budget.
const COMPRESSOR_BYTES: usize = 704 << 10;
/// The memory that each core needs for compression without history: a compressor, a cache and buffers.
const CORE_COMPRESSION_BYTES: usize = 2 << 20;
/// The compression state of one connection. Compressed output that the socket has not accepted counts as backlog
/// instead.
const COMPRESSED_CONNECTION_BYTES: usize = 128;
/// The memory of the history thread: SQLite's cache, the index entries that wait to be written, and cached names.
const HISTORY_BYTES: usize = 64 << 20;

impl Limits {
    /// Returns how many maximum-size bodies [`Limits::memory_budget`] counts when all memory limits are at their
    /// minimum.
    #[must_use]
    pub const fn bodies_min(cores: usize) -> usize {
        const ONCE: usize = 1 + 1 + 1 + BORROWERS_MAX;
        cores * (REPLAY_EVENTS_PER_CORE_MIN + 1 + STAGES) + ONCE
    }

    /// Adds up the memory that the limits allow.
    ///
    /// Write queues have no item, because their bytes are in delivery blocks or backlogs. Tombstones count as replay
    /// memory. Receiving can exceed its limit by [`BORROWERS_MAX`] messages, plus [`RECEIVE_BYTES_FREE`] per
    /// connection.
    #[must_use]
    pub(crate) fn memory_budget(&self, cores: usize) -> MemoryBudget {
        let largest = self.largest_message_bytes();
        let lent = largest.saturating_mul(BORROWERS_MAX);
        let in_flight = self.stage_bytes().max(largest).saturating_mul(STAGES);
        let mut budget = MemoryBudget {
            items: vec![
                ("replay buffers", self.replay_bytes_max),
                ("events being delivered", self.delivery_bytes_max.saturating_mul(cores)),
                ("backlogs of slow consumers", self.backlog_bytes_max),
                ("receive buffers", self.receiving_bytes_max.saturating_add(lent)),
                ("queues between threads", in_flight.saturating_mul(cores)),
                ("connections", (CONNECTION_BYTES + RECEIVE_BYTES_FREE).saturating_mul(self.connections_max)),
                ("subscriptions and routing tables", self.subscription_bytes_max),
                ("the process itself", CORE_BYTES.saturating_mul(cores).saturating_add(PROCESS_BYTES)),
            ],
        };

        let dedup_bytes =
            (self.sessions && !self.session_dedup_window.is_zero()).then_some(self.session_dedup_bytes_max);
        if self.sessions {
            let open = SESSION_BYTES.saturating_mul(self.open_sessions_max);
            budget.items.push(("session logs and pending deliveries", self.session_bytes_max));
            budget.items.push(("open sessions", open));
            let included = dedup_bytes.map_or(0, |bytes| bytes.min(DEDUP_BYTES_INCLUDED));
            budget.items.push(("queued database writes", STORE_BYTES - included));
        }
        if self.tls {
            budget
                .items
                .push(("TLS handshakes and sessions", TLS_CONNECTION_BYTES.saturating_mul(self.connections_max)));
        }
        if self.anonymous_clients {
            budget.items.push(("read rates of addresses", ADDRESS_RATE_BYTES.saturating_mul(self.connections_max)));
        }
        if self.devices.on {
            budget.items.push(("updates queued for phones", self.devices.waiting_bytes_max));
        }
        if self.cluster {
            budget.items.push(("events waiting to be stored in NATS", self.cluster_publish_bytes_max));
            budget.items.push(("history read from NATS", self.cluster_cold_bytes_max));
            budget.items.push(("records in transit to and from NATS", CLUSTER_BYTES));
        }
        if self.compression {
            let all_cores = self.compression_bytes().saturating_mul(cores);
            let connections = COMPRESSED_CONNECTION_BYTES * self.connections_max;
            budget.items.push(("compression", all_cores.saturating_add(connections)));
        }
        if self.history {
            budget.items.push(("history", HISTORY_BYTES));
        }
        budget.items.extend(dedup_bytes.map(|bytes| ("deduplication of tracked events", bytes)));

        budget
    }

    /// Lowers the limits of compression in proportion, until one core needs at most `bytes` or has one compressor left.
    pub(crate) fn with_compression_memory_limit(self, bytes: usize) -> Self {
        let wanted = self.compression_bytes() - CORE_COMPRESSION_BYTES;
        let allowed = bytes.saturating_sub(CORE_COMPRESSION_BYTES).min(wanted);
        let compressors_max = (self.compressors_max * allowed / wanted).max(1);
        Self { compressors_max, long_frames_bytes_max: self.long_frames_bytes_max * allowed / wanted, ..self }
    }

    /// Returns the most memory that one core uses for compression.
    const fn compression_bytes(&self) -> usize {
        CORE_COMPRESSION_BYTES + self.long_frames_bytes_max + COMPRESSOR_BYTES * self.compressors_max
    }
}

/// The most memory that the limits allow, by purpose. Displayed on one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    items: Vec<(&'static str, usize)>,
}

impl MemoryBudget {
    /// Returns the saturating sum.
    #[must_use]
    pub(crate) fn total_bytes(&self) -> usize {
        self.items.iter().fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }
}

impl fmt::Display for MemoryBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: usize| bytes.div_ceil(1 << 20);
        write!(f, "at most {} MiB:", mib(self.total_bytes()))?;
        for (index, (what, bytes)) in self.items.iter().enumerate() {
            let separator = if index == 0 { " " } else { ", " };
            write!(f, "{separator}{what} {} MiB", mib(*bytes))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_budget_is_the_sum_of_its_items() {
        let limits = Limits {
            replay_bytes_max: 4 << 20,
            delivery_bytes_max: 3 << 20,
            backlog_bytes_max: 2 << 20,
            receiving_bytes_max: 1 << 20,
            subscription_bytes_max: 5 << 20,
            body_bytes_max: 1 << 20,
            connections_max: 1024,
            ..Limits::default()
        };
        let budget = limits.memory_budget(2);
        assert_eq!(budget.total_bytes(), (4 + 2 * 3 + 2 + (1 + 2) + 2 * 2 + 17 + 5 + (8 + 2)) << 20);
        assert_eq!(
            budget.to_string(),
            "at most 51 MiB: replay buffers 4 MiB, events being delivered 6 MiB, backlogs of slow consumers 2 MiB, \
             receive buffers 3 MiB, queues between threads 4 MiB, connections 17 MiB, subscriptions and routing \
             tables 5 MiB, the process itself 10 MiB"
        );
    }

    #[test]
    fn minimum_memory_budget_grows_linearly_with_the_body_limit() {
        let least = |body_bytes_max: usize, cores| {
            let limits = Limits {
                body_bytes_max,
                write_queue_bytes_max: body_bytes_max,
                backlog_bytes_max: body_bytes_max,
                delivery_bytes_max: body_bytes_max,
                receiving_bytes_max: body_bytes_max,
                subscription_bytes_max: body_bytes_max,
                replay_bytes_max: Limits::replay_bytes_min(cores, body_bytes_max),
                ..Limits::default()
            };
            limits.memory_budget(cores).total_bytes()
        };
        for cores in [1, 2, 64] {
            assert_eq!(least(3 << 20, cores) - least(2 << 20, cores), Limits::bodies_min(cores) << 20);
        }
    }

    #[test]
    fn the_memory_budget_saturates_instead_of_wrapping() {
        let limits = Limits { delivery_bytes_max: usize::MAX, ..Limits::default() };
        assert_eq!(limits.memory_budget(64).total_bytes(), usize::MAX);
    }
}
