//! Reads past events, for replays and for `GET /history`.

pub(crate) mod store;
