//! The reference client of the device relay: a desktop and a phone, for authors of agents and apps to copy from.
//!
//! [`Desktop`] and [`Phone`] decide what is sent and when, without a socket and without a clock: they are given every
//! frame and every time. Times are those since the Unix epoch, by a clock that is never set. [`Runner`] has the socket.
//! `main.rs` makes a program of them: `cargo run --example device-client -- --help`.

mod connection_state;
mod desktop;
mod phone;
mod queue;
mod session_interests;
mod socket_loop;

pub use connection_state::{Device, Link, SocketAction};
pub use desktop::{Desktop, Update};
pub use phone::Phone;
pub use queue::{EventQueue, FRAME_MAX, PENDING_MAX, QueueOutcome, Snapshot};
pub use socket_loop::{Runner, random_fraction};
