//! Finds the sessions that match a filter which the catalog cannot decide, by reading the stream itself.
//!
//! Loading a session takes a NATS consumer, so a list with a rare match must not try each session in turn. Whenever a
//! list has read several sessions in vain, the filter's search grows by one slice of the stream, the newest first.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::catalog::StreamCatalog;
use super::catalog_session::CatalogSession;
use super::chunk_reader::update_catalog_expiry;
use super::numbering::Sequence;
use crate::cluster::ClusterContext;
use crate::cluster::record::ParsedRecord;
use crate::relay::event::Parser;
use crate::relay::filter::Filter;

/// The consecutive sessions without a match after which a list reads a slice.
///
/// A filter on only `agent`, `severity`, `capture`, `since` or `until` needs no search: the list loads only the
/// sessions that have both matching and other events. Other filters search the stream at most once.
pub(super) const MISSES_PER_SLICE: usize = 8;
/// The approximate size of a slice. Other loads wait for it.
const SLICE_BYTES: u64 = 32 << 20;
/// Above this many searches, the one that was extended longest ago is dropped.
const SEARCHES_MAX: usize = 8;

/// The earliest and the latest time of some matching events.
type MatchTimes = (i64, i64);

pub(super) struct FilterSearch {
    filter: Arc<Filter>,
    /// The catalog's version, as of which the search is valid.
    version: u64,
    /// The records above the sequence number `after` and up to `until` have been read.
    after: Sequence,
    until: Sequence,
    /// Whether one of them is missing. Only loading a session shows whether it is affected.
    has_loss: bool,
    /// By the hash of the session's name. A collision only causes a needless load.
    times: Box<[MatchTimes]>,
}

impl FilterSearch {
    fn session_hash_slot(&self, session: &str) -> usize {
        crc32fast::hash(session.as_bytes()) as usize % self.times.len()
    }

    /// Returns whether a session certainly has no match within `times`, up to the arrival number `until`.
    pub(super) fn excludes_session(
        &self,
        catalog: &StreamCatalog,
        session: &CatalogSession,
        times: &RangeInclusive<i64>,
        until: u64,
    ) -> bool {
        let numbering = catalog.stream_numbering();
        let has_beginning = self.after <= numbering.sequence_of_arrival(catalog.last_expired_arrival())
            || (session.is_fully_indexed()
                && self.after < numbering.sequence_of_arrival(session.first_known_arrival()));
        let has_end = numbering.sequence_of_arrival(session.last_arrival().min(until)) <= self.until;
        let (earliest, latest) = self.times[self.session_hash_slot(session.name())];
        let may_match = earliest.max(*times.start()) <= latest.min(*times.end());
        has_beginning && has_end && !self.has_loss && !may_match
    }

    /// Returns the sequence numbers to read next, for a list that ends at the arrival number `until`.
    pub(super) fn next_sequence_range(&self, catalog: &StreamCatalog, until: u64) -> Option<RangeInclusive<Sequence>> {
        let numbering = catalog.stream_numbering();
        let records = (SLICE_BYTES / catalog.mean_record_bytes().max(1)).max(1);
        let slice = if self.until < numbering.sequence_of_arrival(until.min(catalog.last_read_arrival())) {
            self.until + 1..=numbering.sequence_of_arrival(catalog.last_read_arrival()).min(self.until + records)
        } else {
            self.after.saturating_sub(records).max(numbering.sequence_of_arrival(catalog.last_expired_arrival())) + 1
                ..=self.after
        };
        (!slice.is_empty() && !self.has_loss).then_some(slice)
    }

    /// Reads the slice that [`FilterSearch::next_sequence_range`] has returned.
    pub(super) async fn search_sequence_range(
        &mut self,
        context: &ClusterContext,
        slice: RangeInclusive<Sequence>,
    ) -> Result<(), String> {
        let (first, last) = slice.into_inner();
        let numbering = context.catalog().stream_numbering();
        let mut parser = Parser::lenient(context.shared.fingerprinter.clone());

        let mut reader = context.stream.open_reader(first.get(), String::new()).await?;
        let mut next = first;
        let mut last_missing = 0;
        while next <= last {
            let stored = reader.next_record().await?;
            let sequence = Sequence::new(stored.sequence);
            if sequence > next && !context.erasures().covers(next.get()..sequence.get()) {
                last_missing = numbering.arrival_before_sequence(sequence.previous());
            }
            next = next.max(sequence + 1);

            if let Ok(record) = ParsedRecord::parse(&stored.payload) {
                self.add_matches(&record, sequence, &mut parser);
            }
            tokio::task::consume_budget().await;
        }
        reader.close().await;

        update_catalog_expiry(context).await?;
        let horizon = context.catalog().loss_watermarks();
        self.has_loss |= last_missing > horizon.removed.max(horizon.unattributed);

        self.after = self.after.min(first.previous());
        self.until = self.until.max(last);
        context.metrics.cluster_cold_reads.increment();
        Ok(())
    }

    fn add_matches(&mut self, record: &ParsedRecord<'_>, sequence: Sequence, parser: &mut Parser) {
        for (_, line) in record.lines(sequence.get()) {
            if let Some(event) = line.event(parser).filter(|event| self.filter.matches(event))
                && let Some(session) = event.session()
            {
                let slot = self.session_hash_slot(session);
                let time_ms = event.time_ms();
                let (earliest, latest) = self.times[slot];
                self.times[slot] = (earliest.min(time_ms), latest.max(time_ms));
            }
        }
    }
}

/// The recent searches, which all lists with the same filter and grants share.
pub(super) struct SearchTable {
    searches: VecDeque<FilterSearch>,
    slots_per_search: usize,
}

impl SearchTable {
    pub(super) fn new(bytes_max: usize) -> Self {
        let slots_per_search = (bytes_max / SEARCHES_MAX / size_of::<MatchTimes>()).max(1);
        Self { searches: VecDeque::new(), slots_per_search }
    }

    pub(super) fn get(&self, catalog: &StreamCatalog, filter: &Filter) -> Option<&FilterSearch> {
        self.searches.iter().find(|search| search.version == catalog.chunk_cache_version() && *search.filter == *filter)
    }

    /// Removes and returns a filter's search, or begins one at the end of the stream.
    pub(super) fn take_or_begin_search(&mut self, catalog: &StreamCatalog, filter: &Arc<Filter>) -> FilterSearch {
        let numbering = catalog.stream_numbering();
        let version = catalog.chunk_cache_version();
        let discarded = numbering.sequence_of_arrival(catalog.last_expired_arrival());
        self.searches.retain(|search| search.version == version && search.until >= discarded);
        let known = self.searches.iter().position(|search| search.filter == *filter);
        known.and_then(|index| self.searches.remove(index)).unwrap_or_else(|| {
            self.searches.truncate(SEARCHES_MAX - 1);
            let end = numbering.sequence_of_arrival(catalog.last_read_arrival());
            let times = vec![(i64::MAX, i64::MIN); self.slots_per_search].into();
            FilterSearch { filter: Arc::clone(filter), version, after: end, until: end, has_loss: false, times }
        })
    }

    pub(super) fn put_back(&mut self, search: FilterSearch) {
        self.searches.push_front(search);
    }
}
