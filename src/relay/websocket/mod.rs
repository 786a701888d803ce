//! The activity relay's WebSocket clients: their hellos, claims and requests (protocol §6).

pub mod claimed_sessions;
pub mod clients;
pub mod hello;
pub mod list_builder;
pub mod message_handling;
pub(super) mod reconnect;
pub(super) mod reply_window;
pub mod request;
pub(super) mod reserve;
pub mod roster;
mod silent_clients;
