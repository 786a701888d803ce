//! The activity relay's WebSocket clients: their hellos, claims and requests (protocol §6).

mod claim_index;
mod claim_recovery;
pub(crate) mod claimed_sessions;
pub(crate) mod clients;
pub(super) mod flow_control;
pub(crate) mod hello;
pub(crate) mod list_builder;
pub(crate) mod message_handling;
pub(crate) mod request;
pub(super) mod reserve;
pub(crate) mod roster;
