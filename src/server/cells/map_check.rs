//! Refuses a new cell map that takes away a key whose events this relay retains.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::stored_keys::StoredKeys;
use super::{NAMED_KEYS_MAX, shell_word};
use crate::base::excerpt::excerpt;
use crate::ops::cells::{Cell, DEFAULT_KEY, is_movable_key};
use crate::relay::mail::key_search::{KeySearch, KeySet};

/// How long one check reads a cluster's stream. Other settings wait for it, and the next check continues from there.
const STREAM_SEARCH_TIME: Duration = Duration::from_secs(5);

const STREAM_SEARCH_UNFINISHED: &str =
    "the cluster's index lacks some sessions, and the relay is still searching the NATS stream for them";

/// Returns the reasons for which `new` must not replace `current`, one for each key. Blocks while it searches.
pub(super) fn reasons_to_refuse(store: &StoredKeys, current: &Cell, new: &Cell) -> Vec<String> {
    let taken = KeySet::new(current.map.keys().chain(new.map.keys()), |key| is_taken_away(current, new, key));
    let must_catch_up = true;
    let started = Instant::now();
    let is_enough = |search: &KeySearch| {
        let found = search.found();
        let must_stop_reading = !found.is_empty() || started.elapsed() >= STREAM_SEARCH_TIME;
        // The search cannot skip the names without `/`, which may be many.
        found.len() > NAMED_KEYS_MAX
            || found.contains_key(DEFAULT_KEY)
            || (search.is_reading_stream() && must_stop_reading)
    };

    let searched = store.search(&Arc::new(taken), must_catch_up, is_enough).and_then(|search| {
        let is_conclusive = search.is_finished() || !search.found().is_empty();
        if is_conclusive { Ok(search) } else { Err(STREAM_SEARCH_UNFINISHED.to_owned()) }
    });
    match searched {
        Ok(search) => {
            let named = search.found().iter().take(NAMED_KEYS_MAX).map(|(key, session)| describe(new, key, session));
            let more = (search.found().len() > NAMED_KEYS_MAX).then(|| "the same applies to further keys".to_owned());
            named.chain(more).collect()
        }
        Err(cause) => vec![format!(
            "cannot check whether the map takes away a key with events, because {cause}. The relay keeps trying; \
             reload again to see the result"
        )],
    }
}

/// Returns whether this cell loses a key to a cell to which it was not moving.
fn is_taken_away(current: &Cell, new: &Cell, key: &str) -> bool {
    let (before, after) = (current.map.placement(key), new.map.placement(key));
    *before.owner == current.name
        && after.owner != before.owner
        && before.mark.as_ref().is_none_or(|mark| mark.destination != after.owner)
}

/// Says why a key cannot be taken away, and what to do instead. `session` is one of its sessions.
fn describe(new: &Cell, key: &str, session: &str) -> String {
    let placement = new.map.placement(key);
    let (cell, owner) = (&new.name, &placement.owner);
    let mark = format!("{key} {cell} moving-to {owner} by PRINCIPAL");

    if !is_movable_key(key) {
        format!(
            "the map makes {owner} the default cell, but this cell ({cell}) has sessions that no map can list, such as \
             {:?}, and those cannot move. Keep {cell} as the default cell, or erase each of them",
            excerpt(session)
        )
    } else if new.is_destination(placement) {
        format!(
            "the map marks the key {key:?} as moving from the cell {owner}, but this cell ({cell}) owns it and has \
             events of it. Write `{mark}`. If you do need to copy events from {owner}, load that line first, and then \
             this map again"
        )
    } else if let Some(wrong) = &placement.mark {
        format!(
            "the map marks the key {key:?} as moving from the cell {owner}, but this cell ({cell}) owns it and has \
             events of it. Write `{key} {cell} moving-to {} by PRINCIPAL`",
            wrong.destination
        )
    } else {
        format!(
            "the map gives the key {key:?} to the cell {owner}, but this cell ({cell}) has events of it. Keep it with \
             the line `{key} {cell}`, or move it: first load `{mark}`. To abandon its events, run `aep-relay erase \
             --prefix {}` on this cell. If the key has already been moved to {owner}, restart this relay, which then \
             accepts the map",
            shell_word(&format!("{key}/"))
        )
    }
}
