//! The reference client of the device relay: a desktop and a phone, for authors of agents and apps to copy from.
//!
//! [`Desktop`] and [`Phone`] decide what is sent and when, without a socket and without a clock: they are given every
//! frame and every time. Times are those since the Unix epoch, by a clock that is never set. [`Runner`] has the socket.
//! `main.rs` makes a program of them: `cargo run --example device-client -- --help`.

mod desktop;
mod interests;
mod link;
mod phone;
mod queue;
mod runner;

pub use desktop::{Desktop, Update};
pub use link::{Device, Link, SocketAction};
pub use phone::Phone;
pub use queue::{EventQueue, FRAME_MAX, PENDING_MAX, QueueOutcome, Snapshot};
pub use runner::{Runner, random_fraction};
