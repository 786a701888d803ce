//! Compares a session buffer with a naive model: a sorted `Vec`, and readers that record everything they receive.

use proptest::prelude::*;

use super::*;
use crate::base::segment_pool::{CHUNK_BYTES, PoolBudget};

const EVENTS_MAX: usize = 12;
const FINGERPRINTS: u8 = 40;

#[derive(Debug, Clone)]
enum Step {
    /// Admits an event with this position, if any, this fingerprint and this length in bytes.
    Admit(Option<(u64, u64)>, u8, usize),
    Unkept(Option<(u64, u64)>, u8),
    Trim(usize),
    CloseAndRecreate,
    /// Starts a reader after this position, or from the beginning.
    Read(Option<(u64, u64)>),
    /// Reads a page with this byte limit.
    Page(usize),
}

#[derive(Debug, Clone, PartialEq)]
struct Event {
    placement: Option<Position>,
    arrival: u64,
    duplicate_arrival: u64,
    sequenced: bool,
    fingerprint: u128,
    raw: Vec<u8>,
}

impl Event {
    fn key(&self) -> (Option<Position>, u64) {
        (self.placement, self.arrival)
    }

    fn position(&self) -> Option<Position> {
        if self.sequenced { self.placement } else { None }
    }

    /// Returns whether a resume from `from` must receive this event.
    fn is_after(&self, from: Option<Position>) -> bool {
        from.is_none() || if self.sequenced { self.placement > from } else { self.placement >= from }
    }
}

/// One subscription's replay and catch-up.
#[derive(Debug)]
struct Reader {
    from: Option<Position>,
    arrived_until: u64,
    replay: Option<ReplayCursor>,
    catch_up: CatchUpCursor,
    /// The arrival numbers that the replay must serve, in order.
    expected: Vec<u64>,
    given: Vec<u64>,
    caught_up: Vec<u64>,
    gap_reported: bool,
}

struct BufferModel {
    pool: SegmentPool,
    buffer: SessionBuffer,
    held: Vec<Event>,
    /// Every event ever admitted.
    admitted: Vec<Event>,
    evicted: Vec<Event>,
    arrival: u64,
    reader: Option<Reader>,
}

fn to_position((epoch, seq): (u64, u64)) -> Position {
    Position { epoch, seq }
}

impl BufferModel {
    fn new(capacity: usize) -> Self {
        Self {
            pool: SegmentPool::new(PoolBudget::new(capacity)),
            buffer: SessionBuffer::default(),
            held: Vec::new(),
            admitted: Vec::new(),
            evicted: Vec::new(),
            arrival: 0,
            reader: None,
        }
    }

    fn apply_step(&mut self, step: Step) {
        match step {
            Step::Admit(position, fingerprint, bytes) => {
                self.admit_event(position.map(to_position), fingerprint, bytes)
            }
            Step::Unkept(position, fingerprint) => {
                self.arrival += 1;
                let event = self.make_event(position.map(to_position), fingerprint, 3);
                let admission =
                    self.buffer.record_as_evicted_unless_duplicate(&new_event(&event, position.map(to_position)));

                if self.held.iter().any(|held| held.fingerprint == event.fingerprint) {
                    assert_eq!(admission, Admission::Duplicate);
                } else {
                    assert_eq!(admission, Admission::Placed { placement: event.placement, kept: false, evicted: 1 });
                    self.admitted.push(event.clone());
                    self.evicted.push(event);
                }
            }
            Step::Trim(bytes) => {
                let before = self.buffer.held_bytes();
                let evicted = self.buffer.trim_lowest(&mut self.pool, bytes);
                assert!(before - self.buffer.held_bytes() >= bytes || self.buffer.is_empty());
                self.evicted.extend(self.held.drain(..evicted));
            }
            Step::CloseAndRecreate => {
                let marks = std::mem::take(&mut self.buffer).close(&mut self.pool);
                assert_eq!(self.pool.held_bytes(), 0);
                self.buffer = SessionBuffer::new(marks);
                self.evicted.append(&mut self.held);
            }
            Step::Read(from) => self.subscribe(from.map(to_position)),
            Step::Page(bytes_max) => self.read_page(bytes_max),
        }

        self.assert_buffer_matches_model();
    }

    fn make_event(&self, position: Option<Position>, fingerprint: u8, bytes: usize) -> Event {
        // The pattern repeats after 256 bytes, and copying is much faster than computing in an unoptimised build.
        let period: Vec<u8> = (0..256).map(|at| (at * 31 + self.arrival) as u8).collect();
        let mut raw = period.repeat(bytes.div_ceil(period.len()));
        raw.truncate(bytes);
        Event {
            placement: position.or_else(|| self.held.iter().chain(&self.evicted).filter_map(Event::position).max()),
            arrival: self.arrival,
            duplicate_arrival: 0,
            sequenced: position.is_some(),
            fingerprint: u128::from(fingerprint % 5) | u128::from(fingerprint) << 64,
            raw,
        }
    }

    fn admit_event(&mut self, position: Option<Position>, fingerprint: u8, bytes: usize) {
        self.arrival += 1;
        let event = self.make_event(position, fingerprint, bytes);
        let before = (*self.buffer.marks(), self.buffer.last_arrival());
        let admission = self.buffer.admit(&mut self.pool, &new_event(&event, position), EVENTS_MAX);
        let Ok(admission) = admission else {
            // A failure changes nothing. `assert_buffer_matches_model` compares the buffered events.
            assert_eq!(before, (*self.buffer.marks(), self.buffer.last_arrival()));
            return;
        };
        if let Some(held) = self.held.iter_mut().find(|held| held.fingerprint == event.fingerprint) {
            assert_eq!(admission, Admission::Duplicate);
            held.duplicate_arrival = self.arrival;
            return;
        }
        let (placement, arrival) = event.key();
        self.admitted.push(event.clone());
        self.held.push(event);
        self.held.sort_by_key(Event::key);
        let evicted: Vec<Event> = self.held.drain(..self.held.len().saturating_sub(EVENTS_MAX)).collect();
        let kept = evicted.iter().all(|gone| gone.arrival != arrival);
        assert_eq!(admission, Admission::Placed { placement, kept, evicted: evicted.len() });
        self.evicted.extend(evicted);
    }

    fn subscribe(&mut self, from: Option<Position>) {
        let marks = self.buffer.marks();
        let expected = self.held.iter().filter(|event| event.is_after(from)).map(|event| event.arrival).collect();
        self.reader = Some(Reader {
            from,
            arrived_until: self.arrival,
            replay: Some(from.map_or_else(|| ReplayCursor::everything(marks), |from| ReplayCursor::after(marks, from))),
            catch_up: CatchUpCursor::after(self.arrival),
            expected,
            given: Vec::new(),
            caught_up: Vec::new(),
            gap_reported: false,
        });
    }

    fn read_page(&mut self, bytes_max: usize) {
        let Some(mut reader) = self.reader.take() else {
            return;
        };

        let mut served = Vec::new();
        let mut scratch = Vec::new();
        let by_arrival = self.is_replay_done(&reader);
        let mut visit = |stored: StoredEvent<'_>| served.push((stored.arrival, stored.position, stored.raw.to_vec()));

        let finished = if let Some(cursor) = reader.replay {
            reader.gap_reported |= self.buffer.replay_position_if_gap(&cursor).is_some();
            let until = reader.arrived_until;
            let end = self.buffer.page(&self.pool, cursor, until, bytes_max, &mut scratch, &mut visit);
            reader.replay = if end.finished { None } else { Some(end.next) };
            end.finished
        } else {
            reader.gap_reported |= self.buffer.catch_up_position_if_gap(&reader.catch_up).is_some();
            let cursor = reader.catch_up;
            let end = self.buffer.page(&self.pool, cursor, self.arrival, bytes_max, &mut scratch, &mut visit);
            reader.catch_up = end.next;
            assert!(!end.finished || end.next.arrival() == self.arrival);
            end.finished
        };

        assert!(finished || !served.is_empty(), "a page that serves nothing must be the last");
        let bytes: usize = served.iter().map(|(_, _, raw)| raw.len()).sum();
        assert!(bytes <= bytes_max || served.len() == 1);
        for (number, position, raw) in served {
            let has_number =
                |event: &&Event| event.arrival == number || (by_arrival && event.duplicate_arrival == number);
            let event = self.held.iter().find(has_number).expect("only held events are served");
            assert_eq!((event.position(), &event.raw), (position, &raw));
            if by_arrival { &mut reader.caught_up } else { &mut reader.given }.push(number);
        }

        if finished {
            self.assert_reader_missed_nothing(&reader, by_arrival);
        }
        self.reader = Some(reader);
    }

    fn is_replay_done(&self, reader: &Reader) -> bool {
        reader.replay.is_none()
    }

    /// Checks that no event was repeated, reordered or lost without a gap report.
    fn assert_reader_missed_nothing(&self, reader: &Reader, by_arrival: bool) {
        let lost = |number: &u64| self.evicted.iter().any(|event| event.arrival == *number);
        if !by_arrival {
            let mut expected = reader.expected.clone();
            expected.retain(|number| reader.given.contains(number) || !lost(number));
            assert_eq!(expected, reader.given);
            assert!(expected.len() == reader.expected.len() || reader.gap_reported || reader.from.is_none());
        } else {
            assert!(reader.caught_up.is_sorted_by(|a, b| a < b));
            for event in self.admitted.iter().filter(|event| event.arrival > reader.arrived_until) {
                let number = event.arrival;
                assert!(reader.caught_up.contains(&number) || (lost(&number) && reader.gap_reported));
            }
            for event in self.held.iter().filter(|event| event.duplicate_arrival > reader.arrived_until) {
                assert!(reader.caught_up.contains(&event.duplicate_arrival));
            }
        }
    }

    fn assert_buffer_matches_model(&mut self) {
        self.pool.check_invariants();
        self.buffer.check_invariants();
        assert!(self.pool.held_bytes() >= self.buffer.held_bytes());
        let mut served = Vec::new();
        let mut scratch = Vec::new();
        let all = ReplayCursor::everything(self.buffer.marks());
        let end = self.buffer.page(&self.pool, all, u64::MAX, usize::MAX, &mut scratch, &mut |stored| {
            served.push((stored.position, stored.arrival, stored.raw.to_vec()));
        });
        assert!(end.finished);
        let held = self.held.iter().map(|event| (event.position(), event.arrival, event.raw.clone()));
        assert!(held.eq(served), "held and served differ");
        for epoch in 0..3 {
            for seq in 0..12 {
                let from = Position { epoch, seq };
                assert_eq!(self.buffer.earliest_position_if_gap(from), self.expected_gap_position(from), "from {from}");
            }
        }
    }

    fn expected_gap_position(&self, from: Position) -> Option<Position> {
        let positions = || self.admitted.iter().filter_map(Event::position);
        let lowest = positions().min();
        let adjacent = |lowest: Position| lowest.epoch == from.epoch && lowest.seq == from.seq + 1;
        let below = lowest.is_some_and(|lowest| from < lowest && !adjacent(lowest));
        let evicted = self.evicted.iter().any(|event| event.is_after(Some(from)));
        let next = |highest: Position| Position { seq: highest.seq + 1, ..highest };
        let earliest = self.held.iter().find_map(Event::position).or_else(|| positions().max().map(next));
        if below || evicted { earliest } else { None }
    }
}

fn new_event(event: &Event, position: Option<Position>) -> NewEvent<'_> {
    NewEvent {
        raw: &event.raw,
        position,
        fingerprint: event.fingerprint,
        arrival: event.arrival,
        outline: Outline::NONE,
    }
}

fn arbitrary_steps() -> impl Strategy<Value = Vec<Step>> {
    let position = || prop::option::weighted(0.8, (0u64..3, 0u64..12));
    let bytes = prop_oneof![6 => 1usize..600, 3 => 2000usize..20_000, 1 => 30_000usize..150_000];
    let step = prop_oneof![
        12 => (position(), 0..FINGERPRINTS, bytes).prop_map(|(position, id, bytes)| Step::Admit(position, id, bytes)),
        1 => (position(), 0..FINGERPRINTS).prop_map(|(position, id)| Step::Unkept(position, id)),
        1 => (0usize..100_000).prop_map(Step::Trim),
        1 => Just(Step::CloseAndRecreate),
        3 => position().prop_map(Step::Read),
        6 => (0usize..30_000).prop_map(Step::Page),
    ];
    prop::collection::vec(step, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn session_buffer_matches_a_naive_model(chunks in 1usize..12, steps in arbitrary_steps()) {
        let mut model = BufferModel::new(chunks * CHUNK_BYTES + 3000);
        steps.into_iter().for_each(|step| model.apply_step(step));
    }
}

/// A session whose events consist of their arrival number, repeated.
struct Session {
    pool: SegmentPool,
    buffer: SessionBuffer,
    arrival: u64,
}

impl Session {
    fn new(capacity: usize) -> Self {
        let pool = SegmentPool::new(PoolBudget::new(capacity));
        Self { pool, buffer: SessionBuffer::default(), arrival: 0 }
    }

    fn admit_event(&mut self, position: (u64, u64), bytes: usize, events_max: usize) -> Result<Admission, PoolFull> {
        self.arrival += 1;
        let raw: Vec<u8> = self.arrival.to_le_bytes().into_iter().cycle().take(bytes).collect();
        let fingerprint = u128::from(self.arrival.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let event = NewEvent {
            raw: &raw,
            position: Some(to_position(position)),
            fingerprint,
            arrival: self.arrival,
            outline: Outline::NONE,
        };
        self.buffer.admit(&mut self.pool, &event, events_max)
    }

    fn assert_stored_events_intact(&self) {
        self.buffer.check_invariants();
        let all = ReplayCursor::everything(self.buffer.marks());
        let mut scratch = Vec::new();
        self.buffer.page(&self.pool, all, u64::MAX, usize::MAX, &mut scratch, &mut |stored| {
            assert!(stored.raw.iter().eq(stored.arrival.to_le_bytes().iter().cycle().take(stored.raw.len())));
        });
    }
}

#[test]
fn long_lived_event_does_not_pin_later_segments() {
    let mut session = Session::new(64 << 20);
    session.admit_event((9, 0), 300, 1000).unwrap();
    for seq in 0..100_000 {
        session.admit_event((0, seq), 300, 1000).unwrap();
    }
    assert_eq!(session.buffer.len(), 1000);
    assert!(session.buffer.log.held_bytes() <= 1000 * 308 + 3 * CHUNK_BYTES);
    session.assert_stored_events_intact();
}

#[test]
fn scattered_live_records_are_compacted() {
    let mut session = Session::new(64 << 20);
    // One event in fifty stays; the others sort lower and are evicted.
    for number in 0..100_000 {
        session.admit_event((u64::from(number % 50 == 0), number), 300, 2000).unwrap();
        assert!(session.buffer.log.is_compact());
    }
    assert!(session.buffer.log.held_bytes() <= 2 * 2000 * 308 + 2 * CHUNK_BYTES);
    session.assert_stored_events_intact();
}

#[test]
fn full_pool_compacts_a_segment_to_admit_an_event() {
    let mut session = Session::new(4 * CHUNK_BYTES);
    let mut seq = 0;
    while session.admit_event((seq % 3, seq), 2000, 1000).is_ok() {
        seq += 1;
    }
    // Evict a third of every segment: too little to trigger compaction or free a segment.
    let held = session.buffer.held_bytes();
    for _ in 0..seq / 3 {
        session.buffer.evict_lowest_event(&mut session.pool);
    }
    assert_eq!(session.buffer.held_bytes(), held);
    session.admit_event((3, 0), 2000, 1000).unwrap();
    assert_eq!(session.buffer.held_bytes(), held);
    session.assert_stored_events_intact();
}

#[test]
fn largest_event_is_stored_intact_and_fully_freed() {
    let mut session = Session::new(20 << 20);
    session.admit_event((0, 1), 16 << 20, 10).unwrap();
    let held = session.pool.held_bytes();
    assert_eq!(session.admit_event((0, 2), 16 << 20, 10), Err(PoolFull));
    assert_eq!(session.pool.held_bytes(), held);
    session.assert_stored_events_intact();
    assert_eq!(session.buffer.trim_lowest(&mut session.pool, 1), 1);
    assert_eq!(session.pool.held_bytes(), 0);
}

#[test]
fn the_same_event_is_admitted_again_once_it_was_evicted() {
    let mut session = Session::new(1 << 20);
    let event = NewEvent {
        raw: b"{}",
        position: Some(to_position((0, 1))),
        fingerprint: 7,
        arrival: 1,
        outline: Outline::NONE,
    };
    assert!(matches!(session.buffer.admit(&mut session.pool, &event, 1), Ok(Admission::Placed { kept: true, .. })));
    let copy = NewEvent { arrival: 2, ..event };
    assert_eq!(session.buffer.admit(&mut session.pool, &copy, 1), Ok(Admission::Duplicate));
    let next = NewEvent { position: Some(to_position((0, 2))), fingerprint: 8, arrival: 3, ..event };
    session.buffer.admit(&mut session.pool, &next, 1).unwrap();
    let late = NewEvent { arrival: 4, ..event };
    let admission = session.buffer.admit(&mut session.pool, &late, 1).unwrap();
    assert_eq!(admission, Admission::Placed { placement: Some(to_position((0, 1))), kept: false, evicted: 1 });
    assert_eq!(session.buffer.earliest_position_if_gap(to_position((0, 0))), Some(to_position((0, 2))));
}

#[test]
fn repeated_duplicates_do_not_grow_the_buffer() {
    let mut session = Session::new(1 << 20);
    for arrival in 1..100_000 {
        let event = NewEvent {
            raw: b"{}",
            position: Some(to_position((0, arrival % 2))),
            fingerprint: (arrival % 2).into(),
            arrival,
            outline: Outline::NONE,
        };
        session.buffer.admit(&mut session.pool, &event, 10).unwrap();
    }
    assert!(session.buffer.held_bytes() < 4096);
    session.buffer.check_invariants();
}
