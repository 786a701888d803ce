//! Serializes this core's sessions as JSON for the admin API.

use crate::engine::service::{ConnName, CoreId};
use crate::wire::json::{ObjectWriter, array};

use crate::relay::buffer::{Marks, SessionBuffer};
use crate::relay::directory::Directory;
use crate::relay::mail::claim::Claimant;

const CLAIMANTS_SHOWN: usize = 64;

/// Passes up to `count_max` sessions to `take`, most recently written first, until it returns false.
pub(super) fn list_sessions(
    core: CoreId,
    directory: &Directory,
    count_max: usize,
    take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool,
) {
    for (tick, name, buffer) in directory.sessions_newest_first().take(count_max) {
        if !take(tick, name, session_json_fields(core, name, Some(buffer)).finish()) {
            break;
        }
    }
}

/// Describes one session with its eviction count and claimants, even if the session has been evicted.
pub(super) fn describe_session(
    core: CoreId,
    directory: &Directory,
    claimants: &[Claimant],
    name: &str,
) -> Option<Vec<u8>> {
    let buffer = directory.session(name).and_then(|id| directory.buffer(id));
    let marks = buffer.map(SessionBuffer::marks).or_else(|| directory.tombstone(name));
    if marks.is_none() && claimants.is_empty() {
        return None;
    }

    let mut members = session_json_fields(core, name, buffer);
    members.number("evicted", marks.map_or(0, Marks::eviction_count));

    let claimants = claimants.iter().take(CLAIMANTS_SHOWN).map(|claimant| {
        let (core, conn) = claimant.at;
        let mut members = ObjectWriter::with_capacity(64);
        members.string("id", &ConnName(core, conn).to_string());
        if let Some(control) = claimant.control.as_str() {
            members.raw("control", control.as_bytes());
        }
        members.finish()
    });
    members.raw("claimants", &array(claimants));

    Some(members.finish())
}

pub(super) fn session_json_fields(core: CoreId, name: &str, buffer: Option<&SessionBuffer>) -> ObjectWriter {
    let mut members = ObjectWriter::with_capacity(128 + name.len());
    members.string("session", name);
    members.number("core", u64::from(core.0));
    members.number("events", buffer.map_or(0, SessionBuffer::len) as u64);
    members.number("bytes", buffer.map_or(0, SessionBuffer::held_bytes) as u64);
    let ends = [("lowest", SessionBuffer::earliest as fn(&SessionBuffer) -> _), ("highest", SessionBuffer::highest)];
    for (member, end) in ends {
        members.optional(member, buffer.and_then(end).map(|position| position.to_string()).as_deref());
    }
    members
}
