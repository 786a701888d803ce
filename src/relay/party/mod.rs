//! The activity relay's WebSocket clients (*parties*): their hellos, claims and requests (protocol §6).

pub mod claimed;
pub mod hello;
pub mod listing;
pub mod parties;
pub(super) mod reconnect;
pub mod request;
pub mod roster;
mod silence;
pub mod socket;
pub(super) mod window;
