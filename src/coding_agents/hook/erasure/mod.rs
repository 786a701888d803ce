//! Removes what this machine's hooks would still publish of sessions that `aep-relay erase` has erased.
//!
//! The hooks' files are named after digests that include the relay's URL. A file belongs to the relay if one of the
//! URL's loopback spellings gives its name, so the files of other relays stay untouched.

pub(crate) mod selection;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{backlog, private_files, session};
use crate::client::print_notice;
use selection::{ErasedSessions, LocalCopy};

impl ErasedSessions<'_> {
    /// Removes the sessions' tasks, waiting questions and unsent events.
    pub(crate) fn remove_local_copies(&self) -> Result<LocalCopy, String> {
        let remove = || {
            let mut found = LocalCopy::None;
            for root in private_files::record_directories().iter().filter_map(|record| record.parent()) {
                // The files that this process rewrites would become unusable for that user's hooks.
                if belongs_to_another_user(root) {
                    let root = root.display();
                    print_notice(&format!("{root} belongs to another user; erase as that user to clear those hooks"));
                    continue;
                }

                // The state comes first, because a hook can copy its task into the backlog at any time.
                found = found.max(session::erase_states(root, self, backlog::sessions_with_unsent_events(root)?)?);
                found = found.max(backlog::erase_events(root, self)?);
            }
            io::Result::Ok(found)
        };
        let problem = "the relay has erased its events, but this machine's hooks may publish their content again";
        remove().map_err(|error| format!("{problem}: {error}"))
    }
}

fn belongs_to_another_user(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|directory| directory.uid() != rustix::process::geteuid().as_raw())
}
