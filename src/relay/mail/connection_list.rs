//! The inter-core requests and replies for connection lists (`websocket/roster.rs`).

use crate::relay::filter::grants::GrantList;
use crate::relay::mail::list_size_limit::SizeHistogram;

/// A kind of connection list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListKind {
    /// Roster entries.
    Roster,
    /// Connection entries.
    Connections,
}

/// A request for one core's part of a connection list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ListPartRequest {
    /// Another request, limited to the sessions that these read grants reveal.
    Within(Box<(ListPartRequest, GrantList)>),
    /// Measure each connection's entries.
    Sizes(ListKind),
    /// Write the entries.
    Entries {
        /// The kind of list.
        list: ListKind,
        /// Maximum bytes per connection.
        share: usize,
    },
}

/// One core's part of a connection list.
#[derive(Debug)]
pub(crate) enum ListPart {
    /// The answer to [`ListPartRequest::Sizes`].
    Sizes(Box<SizeHistogram>),
    /// The answer to [`ListPartRequest::Entries`].
    Entries {
        /// Comma-separated JSON objects, possibly none.
        entries: Vec<u8>,
        /// Whether entries were omitted.
        truncated: bool,
    },
}
