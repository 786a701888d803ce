//! Removes the unsent events of erased sessions.

use std::io;
use std::path::Path;

use super::{EventBacklog, backlog_name_for};
use crate::cli::CodingAgent;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::coding_agents::hook::erasure::selection::{ErasedSessions, LocalCopy, files_with_extension};
use crate::ops::relay_url::RelayUrl;

/// Returns the sessions that have events in a backlog under the state directory `root`, for any relay.
pub(in crate::coding_agents::hook) fn sessions_with_unsent_events(root: &Path) -> io::Result<Vec<String>> {
    let mut sessions = Vec::new();
    for path in files_with_extension(&root.join("backlog"), "events")? {
        sessions.extend(EventBacklog { path }.oldest_event_per_session()?.into_iter().map(|(session, _)| session));
    }
    Ok(sessions)
}

/// Removes the events from the backlogs under the state directory `root`.
pub(in crate::coding_agents::hook) fn erase_events(root: &Path, erased: &ErasedSessions<'_>) -> io::Result<LocalCopy> {
    let mut found = LocalCopy::None;
    for path in files_with_extension(&root.join("backlog"), "events")? {
        let backlog = EventBacklog { path };
        for (session, _) in backlog.oldest_event_per_session()? {
            if erased.contains(&session) && backlog.is_for_relay(erased, &session) {
                // A sender may have read the events already. This waits until it has finished.
                let _sender = backlog.acquire_sending_lock_with_timeout(&session, DEFAULT_TIMEOUT)?;
                backlog.remove_events(&backlog.session_events(&session)?)?;
                found = LocalCopy::Removed;
            }
        }
    }
    Ok(found)
}

impl EventBacklog {
    /// Returns the backlog of hooks without a session prefix, under the state directory `root`.
    pub(in crate::coding_agents::hook) fn without_prefix(root: &Path, agent: CodingAgent, url: &RelayUrl) -> Self {
        Self { path: root.join("backlog").join(backlog_name_for(agent, url, "") + ".events") }
    }

    /// Returns whether this backlog, which holds `session`, is sent to the relay. Its name also depends on the hooks'
    /// session prefix, which can be any start of the session's name.
    fn is_for_relay(&self, erased: &ErasedSessions<'_>, session: &str) -> bool {
        let own_name = self.path.file_stem().unwrap_or_default();
        let prefixes = || (0..=session.len()).filter_map(|end| session.get(..end));
        let has_name =
            |agent, url: &RelayUrl| prefixes().any(|prefix| own_name == backlog_name_for(agent, url, prefix).as_str());
        erased.publishers().iter().any(|(agent, url)| has_name(*agent, url))
    }
}
