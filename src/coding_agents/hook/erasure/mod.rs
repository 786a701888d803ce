//! Removes what this machine's hooks would still publish of sessions that `aep-relay erase` has erased.
//!
//! The hooks' files are named after digests that include the relay's URL. A file belongs to the relay if one of the
//! URL's loopback spellings gives its name, so the files of other relays stay untouched.

pub(crate) mod selection;

use std::io;

use super::{backlog, private_files, session};
use selection::{ErasedSessions, LocalCopy};

impl ErasedSessions<'_> {
    /// Removes the sessions' tasks, waiting questions and unsent events.
    pub(crate) fn remove_local_copies(&self) -> Result<LocalCopy, String> {
        let remove = || {
            let mut found = LocalCopy::None;
            for root in private_files::record_directories().iter().filter_map(|record| record.parent()) {
                // The state comes first, because a hook can copy its task into the backlog at any time.
                found = found.max(session::erase_states(root, self)?);
                found = found.max(backlog::erase_events(root, self)?);
            }
            io::Result::Ok(found)
        };
        remove().map_err(|error| format!("this machine's hooks may publish erased content again: {error}"))
    }
}
