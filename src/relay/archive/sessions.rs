//! Presents stored sessions in the terms of the replay buffers, so that `/history` reads both with the same code.

use std::cell::RefCell;

use crate::engine::service::CoreId;
use crate::protocol::owners::Owners;
use crate::relay::buffer::{Key, Marks, ScanOrder, Stored};
use crate::relay::event::{Outline, Position};
use crate::relay::owner::history::{RankedSessions, SessionSource, SourceEvent};
use crate::store::history::{
    EventPlace, HistoryDatabase, HistoryError, HistoryResult, NO_PLACEMENT, PlaceOrder, Placement, StoredSession,
    StoredText,
};

/// A scan reads this many places first, and four times as many with each further query, up to [`PLACES_MAX`].
const PLACES_MIN: u32 = 2;
const PLACES_MAX: u32 = 128;

/// Converts a position. One that no event can have, such as [`Asked::before_epoch`], is lowered to fit.
///
/// [`Asked::before_epoch`]: crate::relay::mail::page::Asked::before_epoch
pub(super) fn placement_of(Position { epoch, seq }: Position) -> Placement {
    (i64::try_from(epoch).unwrap_or(i64::MAX), i64::try_from(seq).unwrap_or(i64::MAX))
}

pub(super) fn position_of(placement @ (epoch, seq): Placement) -> Option<Position> {
    (placement != NO_PLACEMENT).then(|| Position { epoch: epoch.cast_unsigned(), seq: seq.cast_unsigned() })
}

pub(super) fn stored(place: EventPlace, raw: &[u8]) -> Stored<'_> {
    let placement = position_of(place.placement);
    let position = placement.filter(|_| place.is_sequenced);
    Stored { position, placement, arrival: place.arrival, outline: Outline::NONE, raw }
}

pub(super) fn marks_of(session: &StoredSession) -> Marks {
    let removed = session.removed.map(|(placement, is_unsequenced)| (position_of(placement), !is_unsequenced));
    Marks::of_stored(position_of(session.lowest), position_of(session.highest), removed, session.agent)
}

pub(super) fn place_key(key: Key) -> (Placement, u64) {
    (key.placement().map_or(NO_PLACEMENT, placement_of), key.arrival())
}

/// Visits a session's places in `order`, until `visit` returns false. Returns whether all were visited.
pub(super) fn scan_places(
    database: &HistoryDatabase,
    session: &StoredSession,
    mut order: PlaceOrder,
    visit: &mut dyn FnMut(EventPlace) -> HistoryResult<bool>,
) -> HistoryResult<bool> {
    let mut count = PLACES_MIN;
    loop {
        let places = database.places(session, order, count)?;
        for place in &places {
            if !visit(*place)? {
                return Ok(false);
            }
        }
        let Some(last) = places.last().filter(|_| places.len() == count as usize) else { return Ok(true) };
        order = match order {
            PlaceOrder::After(_) => PlaceOrder::After(Some(last.key())),
            PlaceOrder::Before(_) => PlaceOrder::Before(Some(last.key())),
        };
        count = PLACES_MAX.min(4 * count);
    }
}

/// One owner's stored sessions. After an error they appear empty, and [`StoredSessions::finish`] returns the error.
pub(super) struct StoredSessions<'a> {
    database: &'a HistoryDatabase,
    owners: &'a Owners,
    owner: CoreId,
    /// The last session that was looked up.
    current: RefCell<Option<StoredSession>>,
    error: RefCell<Option<HistoryError>>,
}

impl<'a> StoredSessions<'a> {
    pub(super) fn new(database: &'a HistoryDatabase, owners: &'a Owners, owner: CoreId) -> Self {
        Self { database, owners, owner, current: RefCell::default(), error: RefCell::default() }
    }

    pub(super) fn finish(self) -> HistoryResult<()> {
        self.error.into_inner().map_or(Ok(()), Err)
    }

    fn checked<T>(&self, result: HistoryResult<T>) -> Option<T> {
        result.map_err(|error| self.error.replace(Some(error))).ok()
    }

    fn find(&self, name: &str) -> Option<StoredSession> {
        let mut current = self.current.borrow_mut();
        if current.as_ref().is_none_or(|current| *current.name != *name) {
            *current = self.checked(self.database.session(name)).flatten();
        }
        current.clone()
    }
}

impl SessionSource for StoredSessions<'_> {
    fn ranked(
        &self,
        before: u64,
        until_ms: Option<i64>,
        count: usize,
        admits: &mut dyn FnMut(&str) -> bool,
    ) -> (RankedSessions, Option<u64>) {
        let mut admits = |name: &str| self.owners.owner_of(name) == self.owner && admits(name);
        let until_ms = until_ms.unwrap_or(i64::MAX);
        self.checked(self.database.latest_sessions(before, until_ms, count, &mut admits)).unwrap_or_default()
    }

    fn marks(&self, name: &str) -> Option<Marks> {
        self.find(name).as_ref().map(marks_of)
    }

    fn has_events(&self, name: &str) -> bool {
        self.find(name).is_some_and(|session| session.events > 0)
    }

    fn count_until(&self, name: &str, arrival: u64) -> Option<u64> {
        let session = self.find(name).filter(|session| session.last_arrival <= arrival || !session.is_disordered)?;
        let mut later = 0;
        if session.last_arrival > arrival {
            self.checked(scan_places(self.database, &session, PlaceOrder::Before(None), &mut |place| {
                later += u64::from(place.arrival > arrival);
                Ok(place.arrival > arrival)
            }))?;
        }
        Some(session.events.saturating_sub(later))
    }

    fn scan(
        &self,
        name: &str,
        order: ScanOrder,
        until_ms: Option<i64>,
        visit: &mut dyn FnMut(SourceEvent<'_>) -> bool,
    ) -> bool {
        let Some(session) = self.find(name) else { return true };
        let order = match order {
            ScanOrder::After(key) => PlaceOrder::After(key.map(place_key)),
            ScanOrder::Before(key) => PlaceOrder::Before(key.map(place_key)),
            ScanOrder::ArrivedAfter(_) | ScanOrder::ArrivedBetween(..) => unreachable!("/history reads by position"),
        };
        let scanned = scan_places(self.database, &session, order, &mut |place| {
            let key = stored(place, &[]).key();
            if until_ms.is_some_and(|until| place.time_ms > until) {
                return Ok(visit(SourceEvent::Skipped(key)));
            }
            self.database.event(&session, place, |text| {
                visit(match text {
                    StoredText::Intact(raw) => SourceEvent::Read(stored(place, raw)),
                    StoredText::Erased => SourceEvent::Skipped(key),
                    StoredText::Damaged => SourceEvent::Damaged(key),
                })
            })
        });
        self.checked(scanned).unwrap_or(true)
    }
}
