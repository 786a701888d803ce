//! Keeps loaded chunks for a short time, so that consumers that resume from about the same place share one read.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

use super::catalog::StreamCatalog;
use super::chunk::{ChunkEvent, ChunkKey, ChunkKind, StreamChunk};

/// How long an unused chunk stays cached.
pub(super) const CACHE_TIME: Duration = Duration::from_secs(30);
/// How long after a page a half-read chunk is safe from eviction. Replays would otherwise reload each other's chunks
/// for every page.
pub(super) const PIN_TIME: Duration = Duration::from_millis(250);
/// The least that a chunk counts for, which limits their number.
const CHUNK_BYTES_MIN: usize = 16 << 10;

pub(super) struct CachedChunk {
    pub chunk: StreamChunk,
    pub is_half_read: Cell<bool>,
    used: Cell<Instant>,
    bytes: usize,
}

pub(super) struct ChunkCache {
    chunks: BTreeMap<ChunkKey, CachedChunk>,
    bytes_max: usize,
    /// The catalog's version and floor, as of which the chunks are valid.
    version: u64,
    floor: u64,
}

impl ChunkCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { chunks: BTreeMap::new(), bytes_max, version: 0, floor: 0 }
    }

    /// Drops what the stream no longer has.
    pub(super) fn follow(&mut self, catalog: &StreamCatalog) {
        if std::mem::replace(&mut self.version, catalog.version()) != self.version {
            self.chunks.clear();
        }
        if std::mem::replace(&mut self.floor, catalog.floor()) != self.floor {
            for (_, cached) in self.chunks.iter_mut().filter(|((_, after), _)| *after < self.floor) {
                cached.chunk.events.retain(|event| event.key.arrival() > self.floor);
            }
        }
    }

    pub(super) fn insert(&mut self, key: ChunkKey, chunk: StreamChunk) {
        let names = match &key.0 {
            ChunkKind::Part(name) => name.len(),
            ChunkKind::Window(names) => names.iter().flatten().map(|name| name.len()).sum(),
        };
        let events: usize = chunk.events.iter().map(ChunkEvent::bytes).sum();
        let bytes = CHUNK_BYTES_MIN.max(names + events + size_of_val(&chunk.duplicates[..]));
        self.chunks
            .insert(key, CachedChunk { chunk, is_half_read: Cell::new(false), used: Cell::new(Instant::now()), bytes });
    }

    /// Returns the part with this key, if it reaches the arrival number `until`.
    pub(super) fn part(&self, key: &ChunkKey, until: u64) -> Option<&CachedChunk> {
        self.chunks
            .get(key)
            .filter(|cached| cached.chunk.until >= until)
            .inspect(|cached| cached.used.set(Instant::now()))
    }

    /// Returns a window that continues at the key's arrival number. Otherwise returns where the next window begins.
    pub(super) fn window(&self, key: &ChunkKey) -> Result<&CachedChunk, Option<u64>> {
        let earlier = self.chunks.range(..=key).next_back();
        if let Some((_, cached)) = earlier.filter(|((kind, _), cached)| *kind == key.0 && cached.chunk.until > key.1) {
            cached.used.set(Instant::now());
            return Ok(cached);
        }
        let later = self.chunks.range((Bound::Excluded(key), Bound::Unbounded)).next();
        Err(later.filter(|((kind, _), _)| *kind == key.0).map(|((_, after), _)| *after))
    }

    /// Evicts chunks until the cache is within its limit. Returns whether it is. One step of a read can need two
    /// chunks, so `keeps_latest` spares the one that was used last, whatever its size.
    pub(super) fn make_room(&mut self, keeps_latest: bool) -> bool {
        let now = Instant::now();
        self.chunks.retain(|_, cached| now - cached.used.get() < CACHE_TIME);
        let spared = self.chunks.values().map(|cached| cached.used.get()).max().filter(|_| keeps_latest);
        let mut bytes: usize = self.chunks.values().map(|cached| cached.bytes).sum();
        while bytes > self.bytes_max {
            let is_evictable = |cached: &CachedChunk| {
                Some(cached.used.get()) != spared && (!cached.is_half_read.get() || now - cached.used.get() >= PIN_TIME)
            };
            let oldest = self
                .chunks
                .iter()
                .filter(|(_, cached)| is_evictable(cached))
                .min_by_key(|(_, cached)| cached.used.get());
            let Some((key, cached)) = oldest else { return keeps_latest && self.chunks.len() == 1 };
            bytes -= cached.bytes;
            self.chunks.remove(&key.clone());
        }
        true
    }
}
