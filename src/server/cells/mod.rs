//! Keeps a cell map from hiding events (`docs/reference/cells.md`).
//!
//! `map_check` refuses a new map that takes away a key with events. That cannot cover a start with any map, a key that
//! is assigned without its copy, or an event that arrives during the check. `unowned_key_monitor` therefore reports the
//! events of other cells' keys, however they came about. Both search the store from their own threads.

mod map_check;
mod stored_keys;
mod unowned_key_monitor;

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use crossbeam_channel::Sender;

use super::AllMail;
use crate::engine::Poster;
use crate::ops::cells::Cell;
use crate::ops::config::Config;
use crate::ops::metrics::CoreMetrics;
use stored_keys::StoredKeys;

/// The most keys that one refusal, or one round of warnings, names.
const NAMED_KEYS_MAX: usize = 10;

/// The checks of a relay that has a cell map. Dropping this ends their thread.
#[derive(Debug)]
pub(super) struct CellGuard {
    store: StoredKeys,
    monitor: Sender<Arc<Cell>>,
}

impl CellGuard {
    /// Starts the checks, if the relay has a map.
    pub(super) fn start(
        config: &Config,
        poster: Poster<AllMail>,
        metrics: Arc<CoreMetrics>,
    ) -> io::Result<Option<Self>> {
        let Some(cell) = config.cell.clone() else { return Ok(None) };
        let monitor = unowned_key_monitor::start(StoredKeys::new(config, poster.clone()), cell, metrics)?;
        Ok(Some(Self { store: StoredKeys::new(config, poster), monitor }))
    }

    /// Returns the reasons for which `new` must not replace `current`, if any. Blocks while it searches the store.
    pub(super) fn reasons_to_refuse(&self, current: &Cell, new: &Cell) -> Vec<String> {
        map_check::reasons_to_refuse(&self.store, current, new)
    }

    pub(super) fn on_map_applied(&self, cell: &Arc<Cell>) {
        let _thread_outlives_the_sender = self.monitor.send(Arc::clone(cell));
    }
}

/// Quotes a word for a shell, unless it is plain. Clients choose the keys, and an operator may paste a command.
fn shell_word(word: &str) -> Cow<'_, str> {
    if word.chars().all(|c| c.is_alphanumeric() || "/_-.@".contains(c)) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', "'\\''")).into()
    }
}
