//! The device relay's reference client: a desktop and a phone, as examples for authors of agents and apps.
//!
//! [`Desktop`] and [`Phone`] decide what to send and when. They perform no I/O: [`Runner`] owns the socket, and passes
//! them each frame and the current time. Times count from the Unix epoch, but advance monotonically.
//!
//! To run them from a terminal, see `cargo run --example device-client -- --help`.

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
