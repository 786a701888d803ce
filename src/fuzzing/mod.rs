//! The checks of the fuzz targets in `tests/fuzz/`. Those that need a module's private items are inside that module.

#![allow(clippy::unwrap_used, reason = "in a fuzz target a panic is the report")]

mod admission;
mod filter;
mod http_request;
mod session_event;
mod session_filter;
mod websocket;

pub use admission::fuzz_admission;
pub use filter::fuzz_filter;
pub use http_request::fuzz_http_request;
pub use session_event::fuzz_session_event;
pub use session_filter::fuzz_session_filter;
pub use websocket::fuzz_websocket;

pub use crate::auth::fuzzing::fuzz_claim_rules;
pub use crate::coding_agents::hook::fuzzing::fuzz_hook_input;
pub use crate::devices::frame::fuzzing::fuzz_device_frame;
pub use crate::relay::{fuzz_cursor, fuzz_history_token};
pub use crate::server::fuzz_snapshot;
pub use crate::store::fuzz_stored_history;
pub use crate::wire::websocket::fuzz_websocket_deflate;
