//! The activity relay's WebSocket clients (*parties*): their hellos, claims and requests (protocol §6).

pub mod claimed;
pub mod hello;
pub mod listing;
pub mod parties;
pub mod request;
pub(super) mod returning;
pub mod roster;
pub mod socket;
