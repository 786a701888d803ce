//! The keys of the sessions that the catalog has dropped, so that a relay knows its keys without reading the stream.
//!
//! Each key is represented by its last dropped session. The key counts until that session expires or is erased. The
//! summary therefore never has a key without events. It lacks a key if that one session was erased while older ones
//! remain, or if the summary was full.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ops::cells::key_of_session;

/// The bytes of an entry, without its two strings.
const ENTRY_BYTES: usize = 96;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct DroppedKeys {
    /// Each key's last dropped session, with the arrival number of its last event.
    sessions: BTreeMap<Box<str>, (Box<str>, u64)>,
    bytes: usize,
}

fn entry_bytes(name: &str) -> usize {
    ENTRY_BYTES + key_of_session(name).len() + name.len()
}

impl DroppedKeys {
    /// Makes a session represent its key, unless the summary would exceed `bytes_max`.
    pub(super) fn add(&mut self, name: &str, last_arrival: u64, bytes_max: usize) {
        let key = key_of_session(name);
        let replaced = self.sessions.get(key).map_or(0, |(earlier, _)| entry_bytes(earlier));
        let bytes = self.bytes.saturating_sub(replaced) + entry_bytes(name);
        if bytes <= bytes_max {
            self.bytes = bytes;
            self.sessions.insert(key.into(), (name.into(), last_arrival));
        }
    }

    pub(super) fn erase_session(&mut self, name: &str) {
        let key = key_of_session(name);
        if self.sessions.get(key).is_some_and(|(last, _)| **last == *name) {
            self.sessions.remove(key);
            self.bytes = self.bytes.saturating_sub(entry_bytes(name));
        }
    }

    /// Removes the sessions whose events have all expired, which are those up to the arrival number `floor`.
    pub(super) fn expire(&mut self, floor: u64) {
        for (_, (name, _)) in self.sessions.extract_if(.., |_, (_, last_arrival)| *last_arrival <= floor) {
            self.bytes = self.bytes.saturating_sub(entry_bytes(&name));
        }
    }

    /// Returns one session of each key.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &str> {
        self.sessions.values().map(|(name, _)| &**name)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }
}
