//! The sessions that an erasure covers, and the files that may hold them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::cli::CodingAgent;
use crate::ops::relay_url::RelayUrl;

/// The sessions that a relay has erased.
pub(crate) struct ErasedSessions<'a> {
    pub(crate) url: &'a RelayUrl,
    pub(crate) names: BTreeSet<&'a str>,
    /// All sessions that begin with this count too, even if the relay had no events of them.
    pub(crate) prefix: Option<&'a str>,
}

/// What the hooks had of the erased sessions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LocalCopy {
    None,
    /// They know a session, but had no content of it left.
    Empty,
    Removed,
}

impl ErasedSessions<'_> {
    pub(in crate::coding_agents::hook) fn contains(&self, session: &str) -> bool {
        self.names.contains(session) || self.prefix.is_some_and(|prefix| session.starts_with(prefix))
    }

    /// Returns each agent with each URL that its hooks may have for the relay.
    pub(in crate::coding_agents::hook) fn publishers(&self) -> Vec<(CodingAgent, RelayUrl)> {
        self.url.spellings().iter().flat_map(|url| CodingAgent::ALL.map(|agent| (agent, url.clone()))).collect()
    }
}

/// Returns the files in `directory` that have this extension. Hooks cannot use a directory that this user cannot reach.
pub(in crate::coding_agents::hook) fn files_with_extension(
    directory: &Path,
    extension: &str,
) -> io::Result<BTreeSet<PathBuf>> {
    if !directory.is_dir() {
        return Ok(BTreeSet::new());
    }
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    Ok(paths.into_iter().filter(|path| path.extension().is_some_and(|found| found == extension)).collect())
}
