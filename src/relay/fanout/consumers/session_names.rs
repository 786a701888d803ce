//! Shares one copy of each session name among the position logs.

use std::collections::HashSet;
use std::sync::Arc;

/// Interns the session names in position logs.
#[derive(Debug, Default)]
pub(super) struct SessionNames {
    names: HashSet<Arc<str>>,
    /// The size above which unused names are removed.
    kept: usize,
}

impl SessionNames {
    pub(super) fn intern(&mut self, session: &str, sessions_max: usize) -> Arc<str> {
        if let Some(name) = self.names.get(session) {
            return Arc::clone(name);
        }
        if self.names.len() > self.kept {
            self.names.retain(|name| Arc::strong_count(name) > 1);
            // Doubling the threshold amortizes the cost of a sweep.
            self.kept = (2 * self.names.len()).max(2 * sessions_max);
        }
        let name: Arc<str> = session.into();
        self.names.insert(Arc::clone(&name));
        name
    }
}
