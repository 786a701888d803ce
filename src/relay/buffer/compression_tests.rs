//! Checks the memory that compressed blocks take, and the work of reading them.

use std::ops::ControlFlow;
use std::sync::LazyLock;

use super::*;
use crate::base::segment_pool::{CHUNK_BYTES, PoolBudget, SegmentClass};

/// Returns up to 1 MiB of pseudorandom bytes, which depend on `seed`.
pub(in crate::relay) fn noise(seed: u64, len: usize) -> &'static [u8] {
    const STARTS: usize = 4 << 20;
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut state = 1_u64;
        let mut bytes = Vec::new();
        while bytes.len() < STARTS + (1 << 20) {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            bytes.extend_from_slice(&state.to_le_bytes()[4..]);
        }
        bytes
    });
    &NOISE[seed as usize * 20_011 % STARTS..][..len]
}

const EVENT_BYTES: usize = 500;
/// The random bytes of an event that compresses like those of an agent.
const TYPICAL: usize = 120;

struct Session {
    pool: SegmentPool,
    buffer: SessionBuffer,
    cache: BlockCache,
    /// The random bytes of each event, by arrival number minus 1.
    random_bytes: Vec<usize>,
}

fn event_bytes(arrival: u64, random: usize) -> Vec<u8> {
    [noise(arrival, random), &[b'x'; EVENT_BYTES][random..]].concat()
}

impl Session {
    fn new(capacity: usize) -> Self {
        let pool = SegmentPool::new(PoolBudget::new(capacity));
        Self { pool, buffer: SessionBuffer::default(), cache: BlockCache::new(0), random_bytes: Vec::new() }
    }

    fn with_events(count: usize, random: usize) -> Self {
        let mut session = Self::new(64 << 20);
        (0..count).for_each(|_| session.admit(0, random, usize::MAX).unwrap());
        session
    }

    fn admit(&mut self, epoch: u64, random: usize, events_max: usize) -> Result<(), PoolFull> {
        let arrival = self.random_bytes.len() as u64 + 1;
        let event = NewEvent {
            raw: &event_bytes(arrival, random),
            position: Some(Position { epoch, seq: arrival }),
            fingerprint: u128::from(arrival.wrapping_mul(0x9E37_79B9_7F4A_7C15)),
            arrival,
            outline: Outline::NONE,
        };
        self.buffer.admit(&mut self.pool, &event, events_max)?;
        self.random_bytes.push(random);
        Ok(())
    }

    /// Checks the bytes of up to `count` events, and returns how many bytes were decompressed for them.
    fn read(&self, order: ScanOrder, arrived_until: u64, mut count: usize) -> usize {
        let mut decompressed = 0;
        _ = self.buffer.scan_events(&self.pool, self.cache.reader(0), order, arrived_until, &mut |stored| {
            assert!(stored.raw == event_bytes(stored.arrival, self.random_bytes[stored.arrival as usize - 1]));
            decompressed += stored.read_bytes;
            count -= 1;
            if count == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        decompressed
    }

    fn read_all(&self) -> usize {
        self.buffer.check_invariants();
        self.read(ScanOrder::After(None), u64::MAX, usize::MAX)
    }
}

#[test]
fn typical_events_take_about_half_of_their_size_with_their_index() {
    for (count, bytes_max) in [(10, 8 << 10), (50, 50 * 340), (500, 500 * 260), (10_000, 10_000 * 260)] {
        let session = Session::with_events(count, TYPICAL);

        assert!(session.buffer.held_bytes() <= bytes_max, "{count} events: {}", session.buffer.held_bytes());
        session.read_all();
    }
}

#[test]
fn repetitive_events_occupy_an_eighth_of_their_size() {
    let session = Session::with_events(2000, 0);
    let eighth = 2000 * EVENT_BYTES / 8;

    assert!((eighth..eighth * 5 / 4).contains(&session.buffer.log.held_bytes()));
    session.read_all();
}

#[test]
fn compression_pauses_for_incompressible_events_and_resumes_afterwards() {
    let mut session = Session::with_events(10_000, EVENT_BYTES);
    let held = session.buffer.log.held_bytes();

    // Only the attempts between pauses leave blocks of several events.
    assert!(session.buffer.block_starts().count() > 9900);
    assert_eq!(session.read_all(), 0);

    (0..10_000).for_each(|_| session.admit(0, TYPICAL, usize::MAX).unwrap());
    assert!(session.buffer.log.held_bytes() - held < 10_000 * EVENT_BYTES / 2);
    session.read_all();
}

/// Returns the memory that version 0.11.0 needed for `count` events of `len` bytes, up to 16 KiB.
fn bytes_without_compression(count: usize, len: usize) -> usize {
    let (mut held, mut free) = (0, 0);
    for _ in 0..count {
        if free < len + 8 {
            let mut sizes = SegmentClass::ALL.map(SegmentClass::bytes).into_iter();
            free = sizes.find(|size| *size >= len + 8 && held < 4 * size).unwrap_or(CHUNK_BYTES);
            held += free;
        }
        free -= len + 8;
    }
    held + count.next_power_of_two().max(4) * 130
}

#[test]
fn incompressible_events_take_at_most_a_twentieth_more_than_without_compression() {
    // The session's own memory, as in `directory/mod.rs`.
    const SESSION_BYTES: usize = 1200;
    let mut worst = Vec::new();

    for len in [150, 300, 500, 1000, 1500, 2040, 3000, 4000, 5000, 8000, 10_000, 16_000] {
        let Session { mut pool, mut buffer, .. } = Session::new(64 << 20);
        let mut ratios = Vec::new();
        for arrival in 1..=1000 {
            let raw = noise(arrival, len);
            let event = NewEvent { raw, position: None, fingerprint: arrival.into(), arrival, outline: Outline::NONE };
            buffer.admit(&mut pool, &event, usize::MAX).unwrap();

            let before = SESSION_BYTES + bytes_without_compression(buffer.len(), len);
            ratios.push(((SESSION_BYTES + buffer.held_bytes()) * 100 / before, len, arrival));
        }
        worst.extend(ratios.into_iter().filter(|(percent, ..)| *percent >= 105));
    }

    assert_eq!(worst, []);
}

#[test]
fn a_rare_incompressible_event_does_not_pause_compression() {
    let mut session = Session::new(64 << 20);
    for number in 0..2000 {
        session.admit(0, if number % 100 < 8 { EVENT_BYTES } else { TYPICAL }, usize::MAX).unwrap();
    }

    assert!(session.buffer.block_starts().count() <= 2000 / 8);
    session.read_all();
}

#[test]
fn scattered_survivors_do_not_pin_their_compressed_blocks() {
    // The survivors are single events, whole blocks, or both. The others sort lower and are evicted.
    for (period, run) in [(8, 1), (50, 1), (400, 16), (100, 5)] {
        let mut session = Session::new(64 << 20);
        for number in 0..period / run * 1000 {
            session.admit(u64::from(number % period < run), TYPICAL, 2000).unwrap();
        }
        while session.buffer.len() > 1000 {
            session.buffer.evict_lowest_event(&mut session.pool);
        }

        let packed = Session::with_events(1000, TYPICAL).buffer.log.held_bytes();
        assert!(session.buffer.log.held_bytes() < 3 * packed, "{period}: {}", session.buffer.log.held_bytes());
        session.read_all();
    }
}

#[test]
fn a_session_that_fills_the_pool_stays_compressed_despite_a_long_lived_event() {
    let capacity = 8 * CHUNK_BYTES;
    let mut session = Session::new(capacity);
    session.admit(1, TYPICAL, usize::MAX).unwrap();

    for _ in 0..20_000 {
        while session.admit(0, TYPICAL, usize::MAX).is_err() {
            assert!(session.buffer.trim_lowest(&mut session.pool, EVENT_BYTES) > 0);
        }
    }

    assert!(session.buffer.len() > capacity / 330, "{}", session.buffer.len());
    session.pool.check_invariants();
    session.read_all();
    _ = session.buffer.close(&mut session.pool);
    assert_eq!(session.pool.held_bytes(), 0);
}

#[test]
fn scattered_survivors_release_the_memory_of_a_full_pool_to_new_events() {
    for random in [TYPICAL, EVENT_BYTES] {
        let mut session = Session::new(16 * CHUNK_BYTES);
        let mut counts = Vec::new();
        // One event in eight outlives all others.
        for number in 0..12_000 {
            while session.admit(u64::from(number % 8 == 0), random, usize::MAX).is_err() {
                assert!(session.buffer.trim_lowest(&mut session.pool, EVENT_BYTES) > 0);
            }
            counts.push(session.buffer.len());
        }

        // Without compaction, each survivor would keep its whole block or segment.
        let [first, last] = [&counts[..5000], &counts[9000..]].map(|counts| *counts.iter().max().unwrap());
        assert!(last > first / 2, "{random}: {first} events at first, then {last}");
        session.read_all();
    }
}

/// Returns the fewest events that a session keeps long after it has filled the pool, if it cycles through `epochs`.
fn fewest_events_in_full_pool(random: usize, epochs: u64) -> usize {
    let mut session = Session::new(16 * CHUNK_BYTES);
    let mut counts = Vec::new();
    for number in 0..24_000 {
        while session.admit(number % epochs, random, usize::MAX).is_err() {
            assert!(session.buffer.trim_lowest(&mut session.pool, EVENT_BYTES) > 0);
        }
        counts.push(session.buffer.len());
    }

    session.pool.check_invariants();
    session.read_all();
    *counts[16_000..].iter().min().unwrap()
}

#[test]
fn interleaved_epochs_keep_most_of_the_events_that_fit_in_a_full_pool() {
    for random in [TYPICAL, EVENT_BYTES] {
        let fitting = fewest_events_in_full_pool(random, 1);

        for epochs in [2, 3] {
            let kept = fewest_events_in_full_pool(random, epochs);
            // Without compaction in a full pool, it keeps at most half.
            assert!(kept > fitting * 2 / 3, "{random} random bytes, {epochs} epochs: {kept} of {fitting} events");
        }
    }
}

#[test]
fn repeated_reads_of_the_newest_events_decompress_them_once() {
    let session = Session::with_events(5000, TYPICAL);

    assert_eq!(session.read(ScanOrder::Before(None), u64::MAX, 1), 0, "the tail is not compressed");
    assert!((40 * EVENT_BYTES..60 * EVENT_BYTES).contains(&session.read(ScanOrder::Before(None), u64::MAX, 50)));
    assert_eq!(session.read(ScanOrder::ArrivedAfter(4950), u64::MAX, 50), 0);
    assert_eq!(session.read(ScanOrder::Before(None), u64::MAX, 50), 0);

    // A whole replay decompresses each block once, and leaves the newest ones in the cache.
    assert!((4900 * EVENT_BYTES..5100 * EVENT_BYTES).contains(&session.read_all()));
    assert!(session.read(ScanOrder::Before(None), u64::MAX, 50) <= 4 << 10);
}

#[test]
fn reading_many_sessions_in_turn_decompresses_most_blocks_once() {
    const SESSIONS: u64 = 500;
    let session = Session::with_events(100, TYPICAL);
    let cache = BlockCache::new(1 << 30);

    let mut decompressed = 0;
    for (after, buffer_id) in (0..100).flat_map(|after| (0..SESSIONS).map(move |id| (after, id))) {
        let (reader, order) = (cache.reader(buffer_id), ScanOrder::ArrivedAfter(after));
        _ = session.buffer.scan_events(&session.pool, reader, order, u64::MAX, &mut |stored| {
            decompressed += stored.read_bytes;
            ControlFlow::Break(())
        });
    }

    assert!(decompressed < SESSIONS as usize * 100 * EVENT_BYTES * 11 / 10, "{decompressed}");
}

#[test]
fn skipped_events_are_not_decompressed() {
    let session = Session::with_events(500, TYPICAL);

    assert!(session.read(ScanOrder::Before(None), 1, usize::MAX) <= 4 << 10);
    assert!(!session.cache.is_empty());
}

#[test]
fn a_buffer_that_was_emptied_does_not_serve_its_cached_blocks() {
    let mut session = Session::with_events(100, TYPICAL);
    session.read(ScanOrder::Before(None), u64::MAX, usize::MAX);
    session.buffer.trim_lowest(&mut session.pool, usize::MAX);

    (0..100).for_each(|_| session.admit(0, TYPICAL, usize::MAX).unwrap());

    assert!(session.read_all() > 90 * EVENT_BYTES);
}
