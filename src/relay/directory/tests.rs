//! Tests of the directory, including comparisons with a simple model.

use std::collections::{HashMap, HashSet};

use proptest::prelude::*;

use super::*;
use crate::base::segment_pool::{CHUNK_BYTES, PoolBudget};
use crate::protocol::core_ownership::Owners;
use crate::relay::buffer::compression_tests::noise;
use crate::relay::event::{Outline, Position};

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const EVENTS_MAX: usize = 5;

fn directory_with_capacity(capacity: usize) -> Directory {
    Directory::new(SegmentPool::new(PoolBudget::new(capacity)), EVENTS_MAX, 1)
}

/// Generates distinct events with increasing positions.
#[derive(Default)]
struct Emitter {
    arrival: u64,
}

impl Emitter {
    fn next_event<'a>(&mut self, raw: &'a [u8]) -> NewEvent<'a> {
        self.arrival += 1;
        let position = Some(Position { epoch: 0, seq: self.arrival });
        let fingerprint = u128::from(self.arrival.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        NewEvent { raw, position, fingerprint, arrival: self.arrival, outline: Outline::NONE }
    }
}

fn written_session_id(written: Result<WriteOutcome, PoolFull>) -> SessionId {
    written.unwrap().session.unwrap()
}

/// Writes like an owner with access to all directories: evicts the oldest sessions until the event fits, then trims the
/// written session, then drops the event.
fn write_with_eviction(all: &mut [Directory], own: usize, name: &str, event: &NewEvent<'_>, tick: u64) -> WriteOutcome {
    loop {
        if let Ok(written) = all[own].write(name, event, tick) {
            return written;
        }
        let writer = all[own].session(name);
        let oldest = (0..all.len()).filter_map(|at| {
            let oldest = match writer {
                Some(writer) if at == own => all[at].oldest_except(writer),
                _ => all[at].oldest(),
            };
            oldest.map(|(tick, id)| (tick, at, id))
        });
        if let Some((_, at, id)) = oldest.min() {
            all[at].evict(id).unwrap();
        } else if writer.is_none_or(|writer| all[own].trim_lowest(writer, event.raw.len()) == 0) {
            return all[own].record_event_as_evicted(name, event, tick);
        }
    }
}

#[test]
fn duplicates_and_older_ticks_do_not_make_a_session_the_newest() {
    let mut directory = directory_with_capacity(1 << 20);
    let mut emitter = Emitter::default();
    let first = emitter.next_event(b"{}");
    let a = written_session_id(directory.write("a", &first, 10));
    let b = written_session_id(directory.write("b", &emitter.next_event(b"{}"), 20));
    let copy = NewEvent { arrival: emitter.next_event(b"{}").arrival, ..first };
    assert_eq!(directory.write("a", &copy, 30).unwrap().admission, Admission::Duplicate);
    assert_eq!(directory.oldest(), Some((10, a)));
    directory.write("a", &emitter.next_event(b"{}"), 15).unwrap();
    assert_eq!(directory.oldest(), Some((15, a)));
    directory.write("a", &emitter.next_event(b"{}"), 20).unwrap();
    assert_eq!(directory.oldest(), Some((20, b)), "within one tick, the later write should be the newer one");
    assert_eq!(directory.oldest_except(b), Some((20, a)));
    assert!(directory.evict(b).is_some());
    assert_eq!(directory.session("b"), None);
    directory.check_invariants();
}

#[test]
fn a_recreated_session_keeps_its_marks_and_gets_a_new_id() {
    let mut directory = directory_with_capacity(1 << 20);
    let mut emitter = Emitter::default();
    let before = written_session_id(directory.write("a", &emitter.next_event(b"{}"), 1));
    assert_eq!(directory.evict(before).unwrap().events, 1);
    let from = Position { epoch: 0, seq: 0 };
    let next = Position { epoch: 0, seq: 2 };
    let tombstone = directory.tombstone("a").unwrap();
    assert!(tombstone.may_have_gap_after(from));
    assert_eq!(tombstone.next_expected_position(), Some(next));
    let after = written_session_id(directory.write("a", &emitter.next_event(b"{}"), 2));
    assert_ne!(before, after);
    assert!(directory.buffer(before).is_none() && directory.evict(before).is_none());
    let recreated = directory.buffer(after).unwrap();
    assert!(recreated.marks().may_have_gap_after(from));
    assert_eq!(recreated.earliest(), Some(next));
    assert_eq!(directory.tombstone("a"), None);
    directory.check_invariants();
}

#[test]
fn evicting_a_session_frees_all_but_its_tombstone() {
    let mut directory = directory_with_capacity(8 << 20);
    let mut emitter = Emitter::default();
    let raw = vec![b'x'; 100_000];
    for _ in 0..EVENTS_MAX {
        directory.write("a", &emitter.next_event(&raw), 1).unwrap();
        directory.write("a", &emitter.next_event(&raw[..2000]), 1).unwrap();
    }
    directory.evict(directory.session("a").unwrap()).unwrap();
    assert!(directory.held_bytes() <= 400, "a tombstone holds {} bytes", directory.held_bytes());
    directory.check_invariants();
}

#[test]
fn a_recreated_session_is_not_read_from_the_cache_and_erasure_empties_it() {
    let mut directory = Directory::new(SegmentPool::new(PoolBudget::new(1 << 20)), 100, 1);
    let mut emitter = Emitter::default();

    for raw in [[b'a'; 500], [b'b'; 500]] {
        (0..50).for_each(|_| _ = directory.write("a", &emitter.next_event(&raw), 1).unwrap());
        let id = directory.session("a").unwrap();
        let mut intact = 0;
        _ = directory.scan_session_events(id, ScanOrder::After(None), &mut |stored| {
            intact += usize::from(stored.raw == raw);
            ControlFlow::Continue(())
        });
        assert_eq!(intact, 50);
        directory.evict(id).unwrap();
    }

    assert!(!directory.block_cache.is_empty());
    directory.erase_session("a", &CursorTimeline::for_process(1, Owners::new(1)));
    assert!(directory.block_cache.is_empty());
}

#[test]
fn a_few_old_sessions_in_every_chunk_do_not_keep_memory_from_new_sessions() {
    replace_most_old_sessions_with_short_ones(24, 1200);
    replace_most_old_sessions_with_short_ones(2, 17_000);
}

/// Fills a pool with 100 sessions of `events` events each, of which 15 stay active while short sessions arrive.
fn replace_most_old_sessions_with_short_ones(events: usize, event_bytes: usize) {
    const CAPACITY: usize = 4 << 20;
    let mut all = [Directory::new(SegmentPool::new(PoolBudget::new(CAPACITY)), 1000, 1)];
    let mut emitter = Emitter::default();
    let mut write = |name: String, bytes: usize| {
        let event = emitter.next_event(noise(emitter.arrival + 1, bytes));
        write_with_eviction(&mut all, 0, &name, &event, event.arrival);
    };

    (0..100 * events).for_each(|number| write(format!("old-{}", number % 100), event_bytes));
    for number in 0..1500 {
        if number % 50 == 0 {
            (0..100).step_by(7).for_each(|survivor| write(format!("old-{survivor}"), 100));
        }
        (0..2).for_each(|_| write(format!("new-{number}"), 700));
    }

    let [directory] = all;
    directory.check_invariants();
    let held: usize = directory.sessions_newest_first().map(|(.., buffer)| buffer.held_bytes()).sum();
    assert!(held > CAPACITY / 2, "the sessions hold {held} bytes");
    let mut intact = 0;
    for survivor in (0..100).step_by(7) {
        let id = directory.session(&format!("old-{survivor}")).unwrap();
        _ = directory.scan_session_events(id, ScanOrder::After(None), &mut |stored| {
            intact += usize::from(stored.raw == noise(stored.arrival, stored.raw.len()));
            ControlFlow::Continue(())
        });
    }
    assert_eq!(intact, 15 * (events + 30));
}

#[test]
fn tombstones_are_bounded_by_count_and_by_bytes() {
    let mut directory = directory_with_capacity(64 << 20);
    let mut emitter = Emitter::default();
    for number in 0..TOMBSTONES_MAX + 10 {
        let id = written_session_id(directory.write(&format!("session-{number}"), &emitter.next_event(b"{}"), 1));
        directory.evict(id).unwrap();
    }
    assert!(directory.tombstone("session-9").is_none() && directory.tombstone("session-10").is_some());
    for number in 0..100 {
        let long = format!("{number}{}", "x".repeat(1 << 20));
        let id = written_session_id(directory.write(&long, &emitter.next_event(b"{}"), 1));
        directory.evict(id).unwrap();
        assert!(directory.held_bytes() <= (64 << 20) / TOMBSTONES_SHARE);
    }
    directory.check_invariants();
    let vast = "x".repeat(8 << 20);
    let id = written_session_id(directory.write(&vast, &emitter.next_event(b"{}"), 1));
    directory.evict(id).unwrap();
    assert!(directory.tombstone(&vast).is_none(), "a name larger than the tombstone limit must not be kept");
}

#[test]
fn publishing_succeeds_with_any_memory_budget() {
    for capacity in [0, 300, CHUNK_BYTES, 2 * CHUNK_BYTES, 5 * CHUNK_BYTES + 17_000] {
        let budget = PoolBudget::new(capacity);
        let mut all: Vec<_> = (0..2).map(|_| Directory::new(SegmentPool::new(budget.clone()), 50, 2)).collect();
        let mut emitter = Emitter::default();
        for number in 0..600 {
            let raw = vec![b'x'; [300, 3, 40_000, 900, 17_000][number % 5]];
            let event = emitter.next_event(&raw);
            let own = number * 7 % 2;
            let written = write_with_eviction(&mut all, own, NAMES[number * 5 % 6], &event, number as u64);
            assert!(matches!(written.admission, Admission::Placed { .. }));
            assert!(budget.used_bytes() <= capacity);
            assert_eq!(budget.used_bytes(), all.iter().map(Directory::held_bytes).sum::<usize>());
            all.iter().for_each(Directory::check_invariants);
        }
    }
}

#[test]
fn iteration_visits_each_session_once_despite_evictions() {
    let mut directory = directory_with_capacity(8 << 20);
    let mut emitter = Emitter::default();
    let names: Vec<String> = (0..40).map(|number| format!("session-{number}")).collect();
    for name in &names {
        directory.write(name, &emitter.next_event(b"{}"), 1).unwrap();
    }

    let mut held = Vec::new();
    let mut gone = Vec::new();
    let mut at = None::<Arc<str>>;
    loop {
        let from = at.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut ahead = directory.sessions_and_tombstones(from).map(|(name, kept)| match kept {
            BufferOrTombstone::Held(id, _) => (name.clone(), Some(id)),
            BufferOrTombstone::Gone(_) => (name.clone(), None),
        });
        let Some((name, session)) = ahead.next() else { break };
        let next = ahead.find_map(|(_, id)| id);
        drop(ahead);

        match session {
            Some(id) => {
                // Evict the visited session and recreate every second one. Every third time, also evict a session
                // ahead. Add new sessions on both sides.
                directory.evict(id).unwrap();
                if held.len() % 2 == 0 {
                    directory.write(&name, &emitter.next_event(b"{}"), 2).unwrap();
                }
                if held.len() % 3 == 0 {
                    next.map(|id| directory.evict(id).unwrap());
                }
                if held.len() <= 10 {
                    directory.write(&format!("{name}-new"), &emitter.next_event(b"{}"), 2).unwrap();
                    directory.write(&format!("behind-{name}"), &emitter.next_event(b"{}"), 2).unwrap();
                }
                held.push(name.to_string());
            }
            None => gone.push(name.to_string()),
        }
        at = Some(name);
    }

    let met: Vec<&String> = held.iter().chain(&gone).collect();
    assert_eq!(met.iter().collect::<HashSet<_>>().len(), met.len());
    assert!(names.iter().all(|name| met.contains(&name)) && !gone.is_empty());
    directory.check_invariants();
}

proptest! {
    /// Compares recency, names and tombstones with a map from name to `(tick, step, events)`.
    #[test]
    fn directory_matches_a_naive_model(steps in prop::collection::vec((0usize..6, 0u64..3, 0u8..8), 1..120)) {
        let mut directory = directory_with_capacity(3 * CHUNK_BYTES);
        let mut emitter = Emitter::default();
        let mut model: HashMap<&str, (u64, usize, usize)> = HashMap::new();
        let mut evicted: HashSet<&str> = HashSet::new();
        let raw = vec![b'x'; 20_000];

        for (step, (name, lag, what)) in steps.into_iter().enumerate() {
            let name = NAMES[name];
            match what {
                0 => {
                    let gone = directory.session(name).and_then(|id| directory.evict(id));
                    prop_assert_eq!(gone.is_some(), model.remove(name).is_some());
                    if gone.is_some() {
                        evicted.insert(name);
                    }
                }
                1 => if let Some(id) = directory.session(name) {
                    let entry = model.get_mut(name).unwrap();
                    entry.2 -= directory.trim_lowest(id, 1);
                },
                _ => {
                    let before = directory.session(name);
                    let tick = 5 + step as u64 - lag.min(step as u64);
                    match directory.write(name, &emitter.next_event(&raw), tick) {
                        Ok(written) => {
                            prop_assert_eq!(written.created, !model.contains_key(name));
                            let entry = model.entry(name).or_insert((tick, step, 0));
                            if tick >= entry.0 {
                                entry.0 = tick;
                                entry.1 = step;
                            }
                            entry.2 = (entry.2 + 1).min(EVENTS_MAX);
                            evicted.remove(name);
                        }
                        Err(PoolFull) => prop_assert_eq!(directory.session(name), before),
                    }
                }
            }

            directory.check_invariants();
            let oldest = model.iter().min_by_key(|(_, entry)| (entry.0, entry.1)).map(|(name, entry)| (entry.0, *name));
            let found = directory.oldest().map(|(tick, id)| (tick, directory.session_name(id).unwrap().to_string()));
            prop_assert_eq!(found, oldest.map(|(tick, name)| (tick, name.to_string())));
            for name in NAMES {
                let events = directory.session(name).map(|id| directory.buffer(id).unwrap().len());
                prop_assert_eq!(events, model.get(name).map(|entry| entry.2));
                prop_assert_eq!(directory.tombstone(name).is_some(), evicted.contains(name));
            }
        }
    }
}

#[test]
fn a_sessions_rate_takes_at_most_16_bytes_of_the_budget() {
    let without_rate = size_of::<Option<(u64, Arc<str>, SessionBuffer)>>();

    // `SESSION_BYTES` counts a slot twice, for the spare capacity of its table.
    assert!(2 * (size_of::<Option<Session>>() - without_rate) <= 16);
}
