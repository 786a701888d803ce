//! The settings that cores read and that [`Limits`] has no field for.
//!
//! Callers can construct a [`Limits`], so it cannot gain fields. The engine and the protocols read newer settings
//! through `Outbox::extra_limits`, which follows reloads.

use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;
use std::time::Duration;

use super::{Limits, MemoryBudget, STORE_ITEM};

/// The memory of one shared compressor, with the log of its recent output.
///
/// The default number of compressors shrinks if compression would take more than a quarter of the memory budget.
const COMPRESSOR_BYTES: usize = 704 << 10;
/// The memory that each core needs for compression without history: a compressor, a cache and buffers.
const CORE_COMPRESSION_BYTES: usize = 2 << 20;
/// The default of [`CoreSettings::long_frames_bytes_max`].
pub(crate) const LONG_FRAMES_BYTES_MAX: usize = 8 << 20;
/// The compression state of one connection. Compressed output that the socket has not accepted counts as backlog
/// instead.
const COMPRESSED_CONNECTION_BYTES: usize = 128;
/// The memory of the history thread: SQLite's cache, the index entries that wait to be written, and cached names.
const HISTORY_BYTES: usize = 64 << 20;
/// The smallest default of [`CoreSettings::session_dedup_bytes_max`], which holds 1,024 deliveries on each of 64 cores.
/// It is part of [`super::STORE_BYTES`], so that a small budget pays for it with no other limit.
pub(crate) const DEDUP_BYTES_INCLUDED: usize = 8 << 20;

/// The values of the settings that were added after [`Limits`] was released.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CoreSettings {
    /// Whether activity events are kept on disk.
    pub(crate) history: bool,
    /// Whether a connection that uses one session moves to the core that owns that session.
    pub(crate) session_affinity: bool,
    /// Whether `POST /events` may carry commands.
    pub(crate) post_commands: bool,
    /// Whether SSE streams and WebSockets are compressed for clients that offer it.
    pub(crate) compression: bool,
    /// Shared compressors per core. Further groups of consumers get events compressed without history.
    pub(crate) compressors_max: usize,
    /// The memory that each core may use for the compressed frames of long WebSocket messages. A message that does not
    /// fit in half of it is sent uncompressed.
    pub(crate) long_frames_bytes_max: usize,
    /// The shortest time between two writes of events to one consumer of the activity relay.
    pub(crate) write_delay: Duration,
    /// How long the relay goes on serving after it has reported that it is shutting down.
    pub(crate) drain_delay: Duration,
    /// A tracked event that is posted again within this time is delivered only once. Zero disables deduplication.
    pub(crate) session_dedup_window: Duration,
    /// Memory for recognizing repeated events. When it is full, the oldest are forgotten early.
    pub(crate) session_dedup_bytes_max: usize,
    /// How long a named worker keeps its leases after its stream has ended.
    pub(crate) session_reconnect_time: Duration,
}

impl Default for CoreSettings {
    fn default() -> Self {
        Self {
            history: false,
            session_affinity: true,
            post_commands: false,
            compression: false,
            compressors_max: 32,
            long_frames_bytes_max: LONG_FRAMES_BYTES_MAX,
            write_delay: Duration::ZERO,
            drain_delay: Duration::ZERO,
            session_dedup_window: Duration::from_secs(120),
            session_dedup_bytes_max: 64 << 20,
            session_reconnect_time: Duration::from_secs(5),
        }
    }
}

impl CoreSettings {
    pub(crate) fn defaults() -> &'static Self {
        static DEFAULTS: LazyLock<CoreSettings> = LazyLock::new(CoreSettings::default);
        &DEFAULTS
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

/// All limits together, as the settings table reads and writes them. Dereferences to the released ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct AllLimits {
    pub(crate) released: Limits,
    pub(crate) core: CoreSettings,
}

impl AllLimits {
    /// Adds up the memory that all limits allow.
    pub(crate) fn memory_budget(&self, cores: usize) -> MemoryBudget {
        let mut budget = self.released.memory_budget(cores);
        if self.core.compression {
            let per_core = self.core.compression_bytes();
            let connections = COMPRESSED_CONNECTION_BYTES * self.released.connections_max;
            budget.items.push(("compression", per_core.saturating_mul(cores).saturating_add(connections)));
        }
        if self.core.history {
            budget.items.push(("history", HISTORY_BYTES));
        }
        if self.sessions && !self.core.session_dedup_window.is_zero() {
            if let Some((_, bytes)) = budget.items.iter_mut().find(|(item, _)| *item == STORE_ITEM) {
                *bytes -= self.core.session_dedup_bytes_max.min(DEDUP_BYTES_INCLUDED);
            }
            budget.items.push(("deduplication of tracked events", self.core.session_dedup_bytes_max));
        }
        budget
    }
}

impl Deref for AllLimits {
    type Target = Limits;

    fn deref(&self) -> &Limits {
        &self.released
    }
}

impl DerefMut for AllLimits {
    fn deref_mut(&mut self) -> &mut Limits {
        &mut self.released
    }
}
