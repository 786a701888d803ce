//! Reports the keys of other cells whose events this relay retains, with a warning and a metric.
//!
//! A thread searches the store after each new map. It also does so at intervals, because events expire or are erased,
//! and because another relay of the cluster may accept events under a different map.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};

use super::stored_keys::StoredKeys;
use super::{NAMED_KEYS_MAX, shell_word};
use crate::base::excerpt::excerpt;
use crate::engine::spawn;
use crate::ops::cells::{Cell, KeyAccess, is_movable_key};
use crate::ops::metrics::CoreMetrics;
use crate::relay::mail::key_search::KeySet;

/// The pause between two searches is this long for each lookup of the first, within the following limits.
const PAUSE_PER_LOOKUP: Duration = Duration::from_millis(1);
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The sessions that represent the keys of which the log has warned.
type ReportedKeys = BTreeMap<Box<str>, Arc<str>>;

/// Starts the thread. The result takes each new map, and dropping it ends the thread.
pub(super) fn start(store: StoredKeys, cell: Arc<Cell>, metrics: Arc<CoreMetrics>) -> io::Result<Sender<Arc<Cell>>> {
    let (sender, maps) = unbounded();
    spawn("unowned-keys", move || {
        let mut monitor = Monitor { store, metrics, reported: ReportedKeys::new() };
        let mut next = Some(cell);
        while let Some(cell) = next {
            next = monitor.search_until_new_map(&cell, &maps);
        }
    })?;
    Ok(sender)
}

struct Monitor {
    store: StoredKeys,
    metrics: Arc<CoreMetrics>,
    reported: ReportedKeys,
}

impl Monitor {
    /// Returns the next map, or `None` once the relay has ended.
    fn search_until_new_map(&mut self, cell: &Cell, maps: &Receiver<Arc<Cell>>) -> Option<Arc<Cell>> {
        let is_unowned = |key: &str| matches!(cell.access(key, None), KeyAccess::Elsewhere(_));
        let unowned = Arc::new(KeySet::new(cell.map.keys(), is_unowned));

        loop {
            // Until the map has settled, events that the previous one admitted may still be stored.
            let was_settled = cell.is_settled();
            let must_catch_up = false;
            let mut pause = PAUSE_MIN;
            // The store reports its own failures, and the last result stays valid meanwhile.
            if let Ok(search) = self.store.search(&unowned, must_catch_up, |_| !maps.is_empty())
                && maps.is_empty()
            {
                self.report(cell, search.found());
                if was_settled {
                    pause = (PAUSE_PER_LOOKUP * search.lookup_count()).clamp(PAUSE_MIN, PAUSE_MAX);
                }
            }

            match maps.recv_timeout(pause) {
                Err(RecvTimeoutError::Timeout) => {}
                next => return next.ok(),
            }
        }
    }

    /// Warns of the keys that the last search did not find, and sets the metric.
    fn report(&mut self, cell: &Cell, found: &ReportedKeys) {
        // A key that cannot move is erased session by session, so the operator needs each next name.
        let is_reported = |key: &str, session| {
            self.reported.get(key).is_some_and(|reported| reported == session || is_movable_key(key))
        };
        let mut new = found.iter().filter(|(key, session)| !is_reported(key, *session));
        for (key, session) in new.by_ref().take(NAMED_KEYS_MAX) {
            tracing::warn!("{}", describe(cell, key, session));
        }

        let unnamed: Vec<_> = new.map(|(key, _)| key).collect();
        if found.is_empty() && !self.reported.is_empty() {
            tracing::info!("this cell no longer has events of other cells' keys");
        }
        self.reported.clone_from(found);
        // Later searches name these.
        unnamed.into_iter().for_each(|key| _ = self.reported.remove(key));
        self.metrics.unowned_keys.set(found.len() as u64);
    }
}

/// Says that a key's events are hidden, and how to recover or remove them. `session` is one of its sessions.
fn describe(this: &Cell, key: &str, session: &str) -> String {
    let (cell, owner) = (&this.name, &this.map.placement(key).owner);
    if !is_movable_key(key) {
        return format!(
            "this cell has sessions that belong to the default cell, {owner}, such as {:?}, so clients can neither read \
             nor erase them. No map can list them, so they cannot move. To get them back, make {cell} the default cell. \
             To abandon one, run `aep-relay erase SESSION --old-copy` on this cell",
            excerpt(session)
        );
    }

    format!(
        "this cell has events of the key {key:?}, which belongs to the cell {owner}, so clients can neither read nor \
         erase them. If {owner} has them too, run `aep-relay move {} --remove-old-copy` from {cell} to {owner}. \
         Otherwise load `{key} {cell} moving-to {owner} by PRINCIPAL`, and move the key. To abandon them, run \
         `aep-relay erase --prefix {} --old-copy` on this cell",
        shell_word(key),
        shell_word(&format!("{key}/"))
    )
}
