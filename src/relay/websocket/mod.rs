//! The activity relay's WebSocket clients: their hellos, claims and requests (protocol §6).

pub(crate) mod claimed_sessions;
pub(crate) mod clients;
pub(crate) mod hello;
pub(crate) mod list_builder;
pub(crate) mod message_handling;
pub(super) mod reconnect;
pub(super) mod reply_window;
pub(crate) mod request;
pub(super) mod reserve;
pub(crate) mod roster;
mod silent_clients;
