//! The inter-core requests and replies for connection lists (`party/roster.rs`).

use crate::relay::filter::grants::GrantList;
use crate::relay::mail::share::Sizes;

/// A kind of connection list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum List {
    /// Roster entries.
    Roster,
    /// Connection entries.
    Connections,
}

/// A request for one core's part of a connection list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    /// Another request, limited to the sessions that these read grants reveal.
    Within(Box<(Ask, GrantList)>),
    /// Measure each connection's entries.
    Sizes(List),
    /// Write the entries.
    Entries {
        /// The kind of list.
        list: List,
        /// Maximum bytes per connection.
        share: usize,
    },
}

/// One core's part of a connection list.
#[derive(Debug)]
pub enum Part {
    /// The answer to [`Ask::Sizes`].
    Sizes(Box<Sizes>),
    /// The answer to [`Ask::Entries`].
    Entries {
        /// Comma-separated JSON objects, possibly none.
        entries: Vec<u8>,
        /// Whether entries were omitted.
        truncated: bool,
    },
}
