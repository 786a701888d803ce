//! Lets a starting relay copy a running relay's index, instead of reading the whole stream.
//!
//! A copy describes the stream up to one record. The starting relay refills its buffers as usual, and puts the copy in
//! place when it has passed that record (`cluster/node/apply_records.rs`). NATS stores nothing of this.
//!
//! The request goes to one running relay, and holds the size of the largest page. That relay sends each page when the
//! previous one is acknowledged. A reply that asks for no acknowledgement means that the relay is busy. Together, the
//! pages are lines of JSON: a [`CopyHeader`], the catalog, the cursor issuers, each owner's questions, and each
//! session.

pub(super) mod receiver;
pub(super) mod sender;

use serde::{Deserialize, Serialize};

use super::ClusterContext;
use super::archive::catalog::StreamCatalog;
use super::cursor_issuers::CursorIssuerTable;
use super::end_witnesses::EndWitnesses;
use crate::relay::questions::peer_copy::TableCopy;

/// Raise this whenever a copied type or its meaning changes, except for a new member that may be absent or ignored.
/// Relays with different formats do not answer each other.
const FORMAT: u32 = 1;
/// The sender handles no record while it serializes a page.
const PAGE_BYTES_MAX: usize = 128 << 10;

/// Returns the subject for requests. No relay id can contain `=`.
fn request_subject(context: &ClusterContext) -> String {
    format!("aep.{}.relay.index={FORMAT}", context.settings.name)
}

#[derive(Serialize, Deserialize)]
struct CopyHeader {
    /// The sequence number of the last record that the copy includes, and when NATS stored it.
    sequence: u64,
    time_ms: u64,
    owners: usize,
    sessions: usize,
    /// The sender's `AEP_BUFFER_BYTES`, which limits its questions.
    buffer_bytes: usize,
    witnesses: EndWitnesses,
}

/// What a relay had learned from the records up to `sequence`.
pub(super) struct IndexCopy {
    pub(super) sequence: u64,
    /// When NATS stored that record, in Unix milliseconds.
    pub(super) time_ms: u64,
    pub(super) catalog: StreamCatalog,
    pub(super) issuers: CursorIssuerTable,
    pub(super) witnesses: EndWitnesses,
    pub(super) questions: Vec<TableCopy>,
}
