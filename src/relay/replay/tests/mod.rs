//! Tables of what a read returns from memory, from a cache and from an archive, while events arrive and are lost.
//!
//! A row has a script of changes to the store (`script.rs`), and a summary of the resulting pages (`summary.rs`). At
//! each `/` in both, one page has been read. After the last `/`, the read continues to its end.

mod by_arrival;
mod by_position;
mod cache;
mod fake_archive;
mod history;
mod history_query;
mod new_cursor;
mod page_limits;
mod reader;
mod script;
mod summary;

use crate::relay::filter::grants::GrantList;
use crate::wire::json::value_at;

/// Selects the session `a` by name.
const ONLY_A: &str = r#"{"session":"a"}"#;
/// Matches every event that has a position, which a read can find out only by examining each.
const PROGRESS: &str = r#"{"type":"progress.step"}"#;

/// Read grants. A script's events are from the agent `x` unless it says otherwise.
const AGENT_X: &str = r#"[{"filter":{"agent":"x"}}]"#;
const AGENT_Y: &str = r#"[{"filter":{"agent":"y"}}]"#;
const PREFIX_A: &str = r#"[{"filter":{"session":"a*"}}]"#;

fn parse_grants(text: &str) -> GrantList {
    GrantList::parse_read_grants(value_at(text, 0).unwrap()).unwrap()
}
