//! Shared test helpers: a relay as a child process, and blocking clients that send literal bytes and parse strictly.
//!
//! The clients share no code with the relay, so a bug in an encoder cannot be hidden by the same bug in a decoder.
//! Every read has a timeout, so a missing response fails its test instead of hanging it.

mod buffered_connection;
#[allow(dead_code, reason = "only some suites run Caddy")]
pub mod caddy;
mod certificate;
#[allow(dead_code, reason = "only some suites run a browser")]
pub mod chromium;
#[allow(dead_code, reason = "only some suites send commands")]
pub mod command_routing;
mod consumer_pool;
#[allow(dead_code, reason = "only some suites test dead connections")]
pub mod dead_connections;
#[allow(dead_code, reason = "only some suites run a browser")]
pub mod devtools;
mod event_builder;
#[allow(dead_code, reason = "only some suites set the clock")]
pub mod fake_clock;
#[allow(dead_code, reason = "only some suites stall a thread")]
pub mod held_thread;
pub mod http;
#[allow(dead_code, reason = "only some suites isolate tests")]
pub mod network_namespace;
pub mod operator_view;
pub mod port;
#[allow(dead_code, reason = "only some suites use PostgreSQL")]
pub mod postgres;
pub mod preloaded_history;
#[allow(dead_code, reason = "only some suites run other programs")]
pub mod program;
#[allow(dead_code, unused_imports, reason = "each suite injects only some faults")]
pub mod proxy;
#[allow(dead_code, reason = "only some suites have seeded tests")]
pub mod random;
mod relay;
#[allow(dead_code, reason = "each suite needs other programs")]
pub mod require;
#[allow(dead_code, reason = "only some suites validate events")]
pub mod schemas;
#[allow(dead_code, reason = "only some suites script a proxy")]
pub mod scripted_proxy;
#[allow(dead_code, reason = "only some suites filter system calls")]
pub mod seccomp;
#[allow(dead_code, reason = "only some suites measure sockets")]
pub mod socket_queues;
mod sse;
#[allow(dead_code, reason = "only some suites isolate tests")]
pub mod subprocess;
mod tcp_or_tls;
#[allow(dead_code, reason = "only some suites run client commands")]
pub mod temp_home;
mod temp_paths;
#[allow(dead_code, reason = "only some suites run other programs")]
pub mod tool;
#[allow(dead_code, reason = "only some suites use cells")]
pub mod two_cells;
pub mod wait;
mod websocket;

pub use certificate::Certificate;
pub use consumer_pool::{ChunkOrFrame, ConsumerPool};
pub use event_builder::{
    EventBuilder, agent_event, command_event, dismissal_event, event, event_without_seq, numbered_events,
};
pub use http::{Http, Response, path_with_query, request_bytes};
pub use port::free_address;
pub use relay::{Options, Relay};
pub use sse::{Message, Sse};
pub use temp_paths::{damage_file, scratch_directory, scratch_path, system_scratch_path};
pub use wait::{DEADLINE, retry_on_interrupt, wait_until};
pub use websocket::{Frame, KEY, Ws, frame_bytes, opcode, tungstenite_client, upgrade_request};
