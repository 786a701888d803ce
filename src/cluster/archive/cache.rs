//! Keeps loaded chunks for a short time, so that consumers that resume from about the same place share one read.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

use super::catalog::StreamCatalog;
use super::chunk::{AfterErasure, CHUNK_BYTES, ChunkEvent, ChunkKey, ChunkKind, StreamChunk, drop_erased_events};

/// How long an unused chunk stays cached.
pub(super) const CACHE_TIME: Duration = Duration::from_secs(30);
/// How long after a page a half-read chunk is safe from eviction. Replays would otherwise reload each other's chunks
/// for every page.
pub(super) const PIN_TIME: Duration = Duration::from_millis(250);

pub(super) struct CachedChunk {
    pub(super) chunk: StreamChunk,
    pub(super) is_half_read: Cell<bool>,
    used: Cell<Instant>,
    bytes: usize,
}

pub(super) enum WindowLookup<'a> {
    Cached(&'a CachedChunk),
    /// A load can stop at the arrival number after which the next cached window begins, if there is one.
    Missing {
        next_window_after: Option<u64>,
    },
}

/// The chunk that an eviction keeps, whatever its size and age.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spare {
    Nothing,
    /// For use between the loads for one page, because one step of a read can need two chunks.
    LastUsed,
}

pub(super) struct ChunkCache {
    chunks: BTreeMap<ChunkKey, CachedChunk>,
    bytes: usize,
    bytes_max: usize,
    /// When unused chunks were last dropped.
    swept: Instant,
    /// The catalog's version, floor and number of erasures, as of which the chunks are valid.
    version: u64,
    floor: u64,
    erasures: usize,
}

impl ChunkCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { chunks: BTreeMap::new(), bytes: 0, bytes_max, swept: Instant::now(), version: 0, floor: 0, erasures: 0 }
    }

    /// Drops what the stream no longer has.
    pub(super) fn drop_stale(&mut self, catalog: &StreamCatalog) {
        if std::mem::replace(&mut self.version, catalog.chunk_cache_version()) != self.version {
            self.chunks.clear();
            self.bytes = 0;
        }

        let applied = std::mem::replace(&mut self.erasures, catalog.erased_sessions().len());
        if let Some(erased @ [_, ..]) = catalog.erased_sessions().get(applied..) {
            let dropped = self.chunks.extract_if(.., |key, cached| {
                drop_erased_events(&mut cached.chunk, &key.kind, erased) == AfterErasure::Obsolete
            });
            self.bytes -= dropped.map(|(_, cached)| cached.bytes).sum::<usize>();
        }

        if std::mem::replace(&mut self.floor, catalog.last_expired_arrival()) != self.floor {
            for (_, cached) in self.chunks.iter_mut().filter(|(key, _)| key.after < self.floor) {
                cached.chunk.events.retain(|event| event.key.arrival() > self.floor);
            }
        }
    }

    pub(super) fn insert(&mut self, key: ChunkKey, chunk: StreamChunk) {
        let names = match &key.kind {
            ChunkKind::Part(name) => name.len(),
            ChunkKind::Window(None) => 0,
            ChunkKind::Window(Some(names)) => names.iter().map(|name| name.len()).sum(),
        };
        let events: usize = chunk.events.iter().map(ChunkEvent::memory_bytes).sum();
        let bytes = CHUNK_BYTES + names + events;
        let cached = CachedChunk { chunk, is_half_read: Cell::new(false), used: Cell::new(Instant::now()), bytes };
        self.bytes += bytes;
        self.bytes -= self.chunks.insert(key, cached).map_or(0, |replaced| replaced.bytes);
    }

    /// Returns the part with this key, if it reaches the arrival number `until`.
    pub(super) fn find_session_part(&self, key: &ChunkKey, until: u64) -> Option<&CachedChunk> {
        self.chunks
            .get(key)
            .filter(|cached| cached.chunk.until >= until)
            .inspect(|cached| cached.used.set(Instant::now()))
    }

    /// Looks for a window of the key's kind that covers the arrival number after `key.after`.
    pub(super) fn find_window_at_arrival(&self, key: &ChunkKey) -> WindowLookup<'_> {
        if let Some((earlier, cached)) = self.chunks.range(..=key).next_back()
            && earlier.kind == key.kind
            && cached.chunk.until > key.after
        {
            cached.used.set(Instant::now());
            return WindowLookup::Cached(cached);
        }

        let next_window_after = match self.chunks.range((Bound::Excluded(key), Bound::Unbounded)).next() {
            Some((later, _)) if later.kind == key.kind => Some(later.after),
            _ => None,
        };
        WindowLookup::Missing { next_window_after }
    }

    /// Evicts chunks until the cache is within its limit. Returns whether it is, or only the spared chunk is left.
    pub(super) fn evict_to_limit(&mut self, spare: Spare) -> bool {
        let now = Instant::now();
        if self.bytes <= self.bytes_max && now - self.swept < CACHE_TIME {
            return true;
        }
        let mut oldest: Vec<_> = self.chunks.iter().collect();
        oldest.sort_unstable_by_key(|(_, cached)| cached.used.get());
        if spare == Spare::LastUsed {
            oldest.pop();
        }

        let mut evicted = Vec::new();
        for (key, cached) in oldest {
            let age = now - cached.used.get();
            let is_pinned = cached.is_half_read.get() && age < PIN_TIME;
            // Freeing a little more than necessary spares the next loads this search.
            if age >= CACHE_TIME || (self.bytes > self.bytes_max / 8 * 7 && !is_pinned) {
                self.bytes -= cached.bytes;
                evicted.push(key.clone());
            }
        }
        evicted.iter().for_each(|key| drop(self.chunks.remove(key)));
        self.swept = now;
        self.bytes <= self.bytes_max || (spare == Spare::LastUsed && self.chunks.len() == 1)
    }
}
