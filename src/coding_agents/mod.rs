//! Connects coding agents, such as Claude Code and Codex, and their users to a relay.
//!
//! `hook/` publishes an agent's activity and returns the answers to its questions. `notify/` alerts the user when an
//! agent waits. `setup/` installs both, along with a relay. All three reach the relay through `client/`.

pub(crate) mod hook;
pub(crate) mod notify;
pub(crate) mod setup;
