//! Counts the unwritten bytes that one event can multiply into: its rows for many sessions, and their dead letters.
//!
//! Until they are written, an event's rows share one copy in memory on each core. While a core's further rows would
//! take 64 MiB on disk, POSTs of large events wait.

use std::collections::VecDeque;

use crate::store::{Edit, shared_payload_bytes};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WriteLoad {
    /// Payloads that share another row's memory. The store's queue limit does not count them.
    pub(super) shared_bytes: usize,
    pub(super) dead_letter_bytes: usize,
}

/// The load of a core's unanswered commits.
#[derive(Debug, Default)]
pub(super) struct UnwrittenLoad {
    by_ticket: VecDeque<(u64, WriteLoad)>,
    total: WriteLoad,
}

impl UnwrittenLoad {
    pub(super) const fn total(&self) -> WriteLoad {
        self.total
    }

    pub(super) fn on_commit_sent(&mut self, ticket: u64, posted: &[Edit], kept: &[Edit]) {
        let letter_bytes = |edit: &Edit| if let Edit::SaveDeadLetter(row) = edit { row.payload.len() } else { 0 };
        let load = WriteLoad {
            shared_bytes: shared_payload_bytes(posted),
            dead_letter_bytes: kept.iter().map(letter_bytes).sum(),
        };

        if load != WriteLoad::default() {
            self.total.shared_bytes += load.shared_bytes;
            self.total.dead_letter_bytes += load.dead_letter_bytes;
            self.by_ticket.push_back((ticket, load));
        }
    }

    pub(super) fn on_commits_finished(&mut self, last_ticket: u64) {
        while let Some(&(ticket, load)) = self.by_ticket.front()
            && ticket <= last_ticket
        {
            self.by_ticket.pop_front();
            self.total.shared_bytes -= load.shared_bytes;
            self.total.dead_letter_bytes -= load.dead_letter_bytes;
        }
    }
}
