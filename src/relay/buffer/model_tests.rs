//! Compares a session buffer with a naive model: a sorted `Vec`, and readers that record everything they receive.

use std::ops::ControlFlow;

use proptest::prelude::*;

use super::compression_tests::noise;
use super::*;
use crate::base::segment_pool::{CHUNK_BYTES, PoolBudget};

#[derive(Debug, Clone)]
enum Step {
    /// Admits an event with this position, if any, this fingerprint and this content.
    Admit(Option<(u64, u64)>, u8, Content),
    AdmitWithoutMemory(Option<(u64, u64)>, u8),
    Trim(usize),
    CloseAndRecreate,
    /// Prepares for an event from a snapshot, which begins a block or not.
    PrepareRestored(bool),
    /// Starts a reader after this position, or from the beginning.
    Read(Option<(u64, u64)>),
    /// Reads a page of at most this many events.
    Page(usize),
    /// Scans in every order, from the key and the arrival number of this admitted event.
    Scan(prop::sample::Index),
}

/// An event's length in bytes, and the percentage of them that cannot be compressed.
type Content = (usize, usize);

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
    fn key(&self) -> EventSortKey {
        EventSortKey::new(self.placement, self.arrival)
    }

    fn scanned_as(&self, arrival: u64) -> Scanned {
        Scanned { key: self.key().with_arrival(arrival), position: self.position(), raw: self.raw.clone() }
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
    progress: Progress,
    /// The arrival numbers that the replay must serve, in order.
    expected: Vec<u64>,
    given: Vec<u64>,
    caught_up: Vec<u64>,
    gap_reported: bool,
}

/// Where a reader's next page begins.
#[derive(Debug, Clone, Copy)]
enum Progress {
    /// The replay has read up to this key.
    Replay(Option<EventSortKey>),
    /// The replay has ended, and the catch-up has read up to this arrival number.
    CatchUp(u64),
}

/// An event as a scan returns it.
#[derive(Debug, PartialEq)]
struct Scanned {
    /// The key, with the duplicate's arrival number if the scan visited the event for its duplicate.
    key: EventSortKey,
    position: Option<Position>,
    raw: Vec<u8>,
}

struct BufferModel {
    pool: SegmentPool,
    buffer: SessionBuffer,
    events_max: usize,
    cache: BlockCache,
    /// The number of buffers that have been closed.
    generation: u64,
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
    fn new(capacity: usize, events_max: usize) -> Self {
        Self {
            events_max,
            cache: BlockCache::new(0),
            generation: 0,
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
            Step::Admit(position, fingerprint, content) => {
                self.admit_event(position.map(to_position), fingerprint, content)
            }
            Step::AdmitWithoutMemory(position, fingerprint) => {
                self.arrival += 1;
                let event = self.make_event(position.map(to_position), fingerprint, (3, 0));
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
                self.generation += 1;
                self.evicted.append(&mut self.held);
            }
            Step::PrepareRestored(begins_block) => self.buffer.prepare_restored_event(&mut self.pool, begins_block),
            Step::Read(from) => self.subscribe(from.map(to_position)),
            Step::Page(events_max) => self.read_page(events_max),
            Step::Scan(index) => self.scan_in_every_order(index),
        }

        self.assert_buffer_matches_model();
    }

    fn make_event(&self, position: Option<Position>, fingerprint: u8, (bytes, random): Content) -> Event {
        // The pattern repeats after 256 bytes, and copying is much faster than computing in an unoptimised build.
        let period: Vec<u8> = (0..256).map(|at| (at * 31 + self.arrival) as u8).collect();
        let mut raw = period.repeat(bytes.div_ceil(period.len()));
        raw.truncate(bytes);
        raw[..bytes * random / 100].copy_from_slice(noise(self.arrival, bytes * random / 100));
        Event {
            placement: position.or_else(|| self.held.iter().chain(&self.evicted).filter_map(Event::position).max()),
            arrival: self.arrival,
            duplicate_arrival: 0,
            sequenced: position.is_some(),
            fingerprint: u128::from(fingerprint % 5) | u128::from(fingerprint) << 64,
            raw,
        }
    }

    fn admit_event(&mut self, position: Option<Position>, fingerprint: u8, content: Content) {
        self.arrival += 1;
        let event = self.make_event(position, fingerprint, content);
        let before = (*self.buffer.marks(), self.buffer.last_arrival());
        let admission = self.buffer.admit(&mut self.pool, &new_event(&event, position), self.events_max);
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
        let Event { placement, arrival, .. } = event;
        self.admitted.push(event.clone());
        self.held.push(event);
        self.held.sort_by_key(Event::key);
        let evicted: Vec<Event> = self.held.drain(..self.held.len().saturating_sub(self.events_max)).collect();
        let kept = evicted.iter().all(|gone| gone.arrival != arrival);
        assert_eq!(admission, Admission::Placed { placement, kept, evicted: evicted.len() });
        self.evicted.extend(evicted);
    }

    fn subscribe(&mut self, from: Option<Position>) {
        let expected = self.held.iter().filter(|event| event.is_after(from)).map(|event| event.arrival).collect();
        self.reader = Some(Reader {
            from,
            arrived_until: self.arrival,
            progress: Progress::Replay(None),
            expected,
            given: Vec::new(),
            caught_up: Vec::new(),
            gap_reported: false,
        });
    }

    /// Returns what a whole scan must visit.
    fn expected_scan(&self, order: ScanOrder) -> Vec<Scanned> {
        let by_key = self.held.iter().map(|event| event.scanned_as(event.arrival));
        let by_arrival = |after: u64, until: u64, with_duplicates: bool| {
            let duplicates = self.held.iter().filter(|_| with_duplicates);
            let duplicates = duplicates.map(|event| event.scanned_as(event.duplicate_arrival));
            let mut events: Vec<Scanned> = by_key.clone().chain(duplicates).collect();
            events.retain(|event| after < event.key.arrival() && event.key.arrival() <= until);
            events.sort_by_key(|event| event.key.arrival());
            events
        };

        match order {
            ScanOrder::ArrivedAfter(after) => by_arrival(after, u64::MAX, false),
            ScanOrder::ArrivedBetween { after, until, with_duplicates } => by_arrival(after, until, with_duplicates),
            ScanOrder::After(start) => by_key.filter(|event| start.is_none_or(|start| event.key > start)).collect(),
            ScanOrder::Before(end) => by_key.rev().filter(|event| end.is_none_or(|end| event.key < end)).collect(),
        }
    }

    /// Scans at most `events_max` events, and compares them with the model. Also returns whether the scan ended.
    fn checked_scan(&self, order: ScanOrder, events_max: usize) -> (Vec<Scanned>, bool) {
        let mut scanned = Vec::new();
        let reader = self.cache.reader(self.generation);
        let flow = self.buffer.scan_events(&self.pool, reader, order, u64::MAX, &mut |stored| {
            scanned.push(Scanned { key: stored.sort_key(), position: stored.position, raw: stored.raw.to_vec() });
            if scanned.len() == events_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });

        let mut expected = self.expected_scan(order);
        assert_eq!(flow.is_continue(), expected.len() < events_max, "{order:?}");
        expected.truncate(events_max);
        assert!(scanned == expected, "the scan {order:?} differs from the model");

        (scanned, flow.is_continue())
    }

    fn scan_in_every_order(&self, index: prop::sample::Index) {
        let key = (!self.admitted.is_empty()).then(|| index.get(&self.admitted).key());
        let arrival = key.map_or(0, EventSortKey::arrival);

        for order in [
            ScanOrder::After(key),
            ScanOrder::Before(key),
            ScanOrder::Before(None),
            ScanOrder::ArrivedAfter(arrival),
            ScanOrder::ArrivedBetween { after: arrival / 2, until: arrival, with_duplicates: false },
            ScanOrder::ArrivedBetween { after: arrival / 2, until: arrival, with_duplicates: true },
        ] {
            self.checked_scan(order, usize::MAX);
        }
    }

    /// Reads a page as `relay/replay/` does: checks the marks for a loss, and then scans from where the last page ended.
    fn read_page(&mut self, events_max: usize) {
        let Some(mut reader) = self.reader.take() else {
            return;
        };
        let marks = self.buffer.marks();

        match reader.progress {
            Progress::Replay(last) => {
                reader.gap_reported |= reader.from.is_some_and(|from| marks.has_evicted_unserved_event(from, last));

                let start = last.or(reader.from.map(|from| EventSortKey::new(Some(from), 0)));
                let (page, finished) = self.checked_scan(ScanOrder::After(start), events_max);
                let unseen = page.iter().filter(|event| event.position.is_none() || event.position > reader.from);
                let arrivals = unseen.map(|event| event.key.arrival());
                reader.given.extend(arrivals.filter(|arrival| *arrival <= reader.arrived_until));

                reader.progress = Progress::Replay(page.last().map(|event| event.key));
                if finished {
                    self.assert_reader_missed_nothing(&reader, false);
                    reader.progress = Progress::CatchUp(reader.arrived_until);
                }
            }
            Progress::CatchUp(after) => {
                reader.gap_reported |= marks.evicted_arrival() > after;

                let order = ScanOrder::ArrivedBetween { after, until: self.arrival, with_duplicates: true };
                let (page, finished) = self.checked_scan(order, events_max);
                reader.caught_up.extend(page.iter().map(|event| event.key.arrival()));

                reader.progress = Progress::CatchUp(page.last().map_or(after, |event| event.key.arrival()));
                if finished {
                    self.assert_reader_missed_nothing(&reader, true);
                }
            }
        }

        self.reader = Some(reader);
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
        self.checked_scan(ScanOrder::After(None), usize::MAX);

        assert_eq!(self.buffer.earliest(), self.expected_earliest_position());
        for epoch in 0..3 {
            for seq in 0..12 {
                let from = Position { epoch, seq };
                assert_eq!(self.buffer.marks().may_have_gap_after(from), self.expects_gap_after(from), "from {from}");
            }
        }
    }

    fn expects_gap_after(&self, from: Position) -> bool {
        let lowest = self.admitted.iter().filter_map(Event::position).min();
        let adjacent = |lowest: Position| lowest.epoch == from.epoch && lowest.seq == from.seq + 1;
        let below = lowest.is_some_and(|lowest| from < lowest && !adjacent(lowest));
        below || self.evicted.iter().any(|event| event.is_after(Some(from)))
    }

    /// Returns the position that a gap notice must report.
    fn expected_earliest_position(&self) -> Option<Position> {
        let highest = self.admitted.iter().filter_map(Event::position).max();
        let next = highest.map(|highest| Position { seq: highest.seq + 1, ..highest });
        self.held.iter().find_map(Event::position).or(next)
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

/// Generates steps whose events have up to `seqs` sequence numbers and `fingerprints` ids, and lengths from `bytes`.
/// `admissions` is the weight of admitting an event, and the other steps have 14 together.
fn arbitrary_steps(
    (seqs, fingerprints): (u64, u8),
    bytes: impl Strategy<Value = usize> + 'static,
    admissions: u32,
    steps_max: usize,
) -> impl Strategy<Value = Vec<Step>> {
    let position = || prop::option::weighted(0.8, (0u64..3, 0..seqs));
    let content = (bytes, prop_oneof![3 => Just(0), 5 => 0usize..60, 3 => Just(100)]);
    let admit = (position(), 0..fingerprints, content);
    let step = prop_oneof![
        admissions => admit.prop_map(|(position, id, content)| Step::Admit(position, id, content)),
        1 => (position(), 0..fingerprints).prop_map(|(position, id)| Step::AdmitWithoutMemory(position, id)),
        1 => (0usize..100_000).prop_map(Step::Trim),
        1 => Just(Step::CloseAndRecreate),
        1 => any::<bool>().prop_map(Step::PrepareRestored),
        3 => position().prop_map(Step::Read),
        6 => (1usize..6).prop_map(Step::Page),
        1 => any::<prop::sample::Index>().prop_map(Step::Scan),
    ];
    prop::collection::vec(step, 1..steps_max)
}

fn short_session_steps() -> impl Strategy<Value = Vec<Step>> {
    let bytes = prop_oneof![6 => 1usize..600, 3 => 2000usize..20_000, 1 => 30_000usize..150_000];
    arbitrary_steps((12, 40), bytes, 12, 120)
}

/// Generates sessions of many compressed blocks, whose events are evicted in random order.
fn long_session_steps() -> impl Strategy<Value = Vec<Step>> {
    arbitrary_steps((1000, u8::MAX), prop_oneof![20 => 0usize..1500, 1 => 1500usize..17_000], 300, 600)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn session_buffer_matches_a_naive_model(chunks in 1usize..12, steps in short_session_steps()) {
        let mut model = BufferModel::new(chunks * CHUNK_BYTES + 3000, 12);
        steps.into_iter().for_each(|step| model.apply_step(step));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn compressed_blocks_match_a_naive_model(
        chunks in 1usize..4,
        events_max in 20usize..150,
        steps in long_session_steps(),
    ) {
        let mut model = BufferModel::new(chunks * CHUNK_BYTES + 20_000, events_max);
        steps.into_iter().for_each(|step| model.apply_step(step));
    }
}

/// A session whose events cannot be compressed, so that their memory is easy to predict.
struct Session {
    pool: SegmentPool,
    buffer: SessionBuffer,
    arrival: u64,
}

fn incompressible_event(arrival: u64, bytes: usize) -> Vec<u8> {
    let mut raw = noise(arrival, bytes.min(CHUNK_BYTES)).repeat(bytes.div_ceil(CHUNK_BYTES));
    raw.truncate(bytes);
    raw
}

impl Session {
    fn new(capacity: usize) -> Self {
        let pool = SegmentPool::new(PoolBudget::new(capacity));
        Self { pool, buffer: SessionBuffer::default(), arrival: 0 }
    }

    fn admit_event(&mut self, position: (u64, u64), bytes: usize, events_max: usize) -> Result<Admission, PoolFull> {
        self.arrival += 1;
        let raw = incompressible_event(self.arrival, bytes);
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
        let mut count = 0;
        _ = self.buffer.scan_events(
            &self.pool,
            BlockCache::new(0).reader(0),
            ScanOrder::After(None),
            u64::MAX,
            &mut |stored| {
                assert!(stored.raw == incompressible_event(stored.arrival, stored.raw.len()));
                count += 1;
                ControlFlow::Continue(())
            },
        );
        assert_eq!(count, self.buffer.len());
    }

    /// Scans to the end in pages of two events, and returns each page's arrival numbers. `order_after` selects the
    /// events that follow the last one read.
    fn read_pages(&self, order_after: impl Fn(Option<EventSortKey>) -> ScanOrder) -> Vec<Vec<u64>> {
        let mut pages = Vec::new();
        let mut last = None;
        loop {
            let mut page = Vec::new();
            let cache = BlockCache::new(0);
            let flow =
                self.buffer.scan_events(&self.pool, cache.reader(0), order_after(last), u64::MAX, &mut |stored| {
                    if page.len() == 2 {
                        return ControlFlow::Break(());
                    }
                    page.push(stored.arrival);
                    last = Some(stored.sort_key());
                    ControlFlow::Continue(())
                });

            pages.push(page);
            if flow.is_continue() {
                return pages;
            }
        }
    }
}

#[test]
fn scans_continue_by_position_and_by_arrival_and_marks_report_unread_evictions() {
    let mut session = Session::new(1 << 20);
    // The arrival numbers are 1 to 6.
    for seq in [3, 1, 2, 5, 4, 6] {
        session.admit_event((0, seq), 100, 10).unwrap();
    }
    let seen = to_position((0, 1));
    let seen_key = EventSortKey::new(Some(seen), 2);

    assert_eq!(session.read_pages(ScanOrder::After), [[2, 3], [1, 5], [4, 6]]);
    assert_eq!(session.read_pages(|last| ScanOrder::After(last.or(Some(seen_key)))), [vec![3, 1], vec![5, 4], vec![6]]);
    let catch_up = |last: Option<EventSortKey>| ScanOrder::ArrivedBetween {
        after: last.unwrap_or(seen_key).arrival(),
        until: 5,
        with_duplicates: true,
    };
    assert_eq!(session.read_pages(catch_up), [vec![3, 4], vec![5]]);

    // The readers have seen `seq` 1, but not `seq` 2.
    for (has_gap, earliest) in [(false, 2), (true, 3)] {
        session.buffer.evict_lowest_event(&mut session.pool);
        let marks = session.buffer.marks();
        assert_eq!(marks.may_have_gap_after(seen), has_gap);
        assert_eq!(marks.has_evicted_unserved_event(seen, Some(seen_key)), has_gap);
        assert_eq!(marks.evicted_arrival() > seen_key.arrival(), has_gap);
        assert_eq!(session.buffer.earliest(), Some(to_position((0, earliest))));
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
        let live = session.buffer.len() * 306;
        assert!(session.buffer.log.held_bytes() <= live * 5 / 2 + CHUNK_BYTES, "after {number} events");
    }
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
    assert!(session.buffer.marks().may_have_gap_after(to_position((0, 0))));
    assert_eq!(session.buffer.earliest(), Some(to_position((0, 2))));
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
