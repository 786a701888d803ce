//! Reads the records of many chunks through one NATS consumer. Reading a single subject takes four round trips, which
//! would dominate a walk over thousands of sessions, or the resumes of a crowd.
//!
//! `candidates` lists the chunks that will be needed soon, `plan` chooses among them, and `records` reads from NATS.
//!
//! A batch never reports a loss. It leaves out each chunk that it cannot prove complete, which is then loaded alone.
//!
//! It omits sessions that the catalog has dropped, and those whose last event precedes a lost record. With
//! nats-server 2.12 or later, a batch can select just its sessions. An older server also sends the records in between,
//! so sessions that are spread over much of the stream are read one by one.

pub(super) mod candidates;
pub(super) mod plan;
pub(super) mod records;

use std::sync::Arc;

use super::chunk::ChunkRequest;
use super::numbering::Sequence;

pub(super) struct Batch {
    pub(super) members: Vec<BatchMember>,
    pub(super) delivery: Delivery,
    /// The catalog's version when the batch was planned.
    pub(super) chunk_cache_version: u64,
}

/// Which records NATS sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    AllSubjects,
    OwnSubjects,
}

/// One chunk of a batch.
pub(super) struct BatchMember {
    /// Its `until` is set, because the sessions may grow during the read.
    pub(super) request: ChunkRequest,
    pub(super) spans: Vec<SessionSpan>,
    /// About how much memory the chunk takes.
    pub(super) bytes: u64,
}

/// The records of one session that a chunk needs.
pub(super) struct SessionSpan {
    pub(super) name: Arc<str>,
    pub(super) first: Sequence,
    pub(super) last: Sequence,
    /// A link to an unread record from here on shows a loss.
    pub(super) checked_from: Sequence,
}

fn spans_of(members: &[BatchMember]) -> impl Iterator<Item = &SessionSpan> {
    members.iter().flat_map(|member| &member.spans)
}

/// Returns the first and the last record that any of the members needs.
fn bounds_of(members: &[BatchMember]) -> Option<(Sequence, Sequence)> {
    spans_of(members).map(|span| span.first).min().zip(spans_of(members).map(|span| span.last).max())
}
