//! Finds the names of the sessions that the catalog has dropped, for an erasure by prefix.
//!
//! A subject shows only a hash of its session's name, so the search reads the records themselves. Each page continues
//! where the previous one stopped, and a whole list reads the stream at most once. A list for a key of which the
//! catalog has dropped no session needs no search.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::PageJob;
use super::catalog::StreamCatalog;
use crate::cluster::ClusterContext;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::ParsedRecord;
use crate::ops::cells::key_of_prefix;
use crate::relay::event::Parser;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::read_progress::ReplayPhase;

/// A page ends after this time, even if it has no names yet. Other loads wait for it.
const PAGE_TIME: Duration = Duration::from_millis(500);

const STREAM_CHANGED: &str = "the NATS stream has changed since the list's first page; list the names again";

impl StreamCatalog {
    /// Offers the indexed sessions to a list, and makes it continue with a search if the catalog may lack one.
    pub(super) fn offer_session_names(&self, listing: &mut NameListing) {
        let numbering = self.stream_numbering();
        _ = self.sessions_by_name_from(&listing.start()).all(|session| {
            listing
                .offer_with_record(session.name(), numbering.sequence_of_arrival(session.last_unique_arrival()).get())
        });

        if listing.last_named_record() > self.last_read_sequence().get() {
            listing.mark_incomplete(STREAM_CHANGED);
        }
        if self.may_have_dropped_key(key_of_prefix(listing.prefix())) {
            listing.continue_in_records(self.sequences_of_dropped_sessions());
        }
    }

    /// Returns whether the stream may still have a session with this key that the catalog has dropped. `None` stands for
    /// any key.
    pub(super) fn may_have_dropped_key(&self, key: Option<&str>) -> bool {
        let floor = self.last_expired_arrival();
        self.has_dropped_sessions() && key.is_none_or(|key| self.dropped_sessions().may_include_key(key, floor))
    }

    /// Returns the most records that a search for names reads.
    pub(in crate::cluster) fn records_to_search(&self) -> u64 {
        let (first, last) = self.sequences_of_dropped_sessions().into_inner();
        if self.has_dropped_sessions() { (last + 1).saturating_sub(first) } else { 0 }
    }
}

/// Returns whether a job asks for a page of names that must be read from the stream.
pub(super) fn is_name_search((_, read): &PageJob) -> bool {
    let ReplayPhase::History(query) = &read.request.progress.phase else { return false };
    matches!(&query.target, HistoryTarget::Names { listing, .. } if listing.records_to_search().is_some())
}

/// Fills and finishes the page of a job for which [`is_name_search`] holds.
pub(super) async fn search_names(context: &ClusterContext, (_, read): &mut PageJob) -> Result<(), String> {
    if let ReplayPhase::History(query) = &mut read.request.progress.phase
        && let HistoryTarget::Names { listing, .. } = &mut query.target
        && let Some(records) = listing.records_to_search()
    {
        search_records(context, listing, records).await?;
        query.found.is_finished = true;
    }
    Ok(())
}

async fn search_records(
    context: &ClusterContext,
    listing: &mut NameListing,
    records: RangeInclusive<u64>,
) -> Result<(), String> {
    if listing.last_named_record() > context.catalog().last_read_sequence().get() {
        listing.mark_incomplete(STREAM_CHANGED);
        return Ok(());
    }

    let last = *records.end();
    let next = read_session_names(context, records, |name, sequence| {
        listing.add(name, sequence);
        !listing.is_full()
    })
    .await?;
    listing.end_search_page(next..=last);
    Ok(())
}

/// Passes the session and the sequence number of each record to `on_session`, until that returns false or the page's
/// time is over. Returns the sequence number at which the next page begins.
pub(super) async fn read_session_names(
    context: &ClusterContext,
    records: RangeInclusive<u64>,
    mut on_session: impl FnMut(&str, u64) -> bool,
) -> Result<u64, String> {
    let (mut next, last) = records.into_inner();
    let mut parser = Parser::lenient(context.shared.fingerprinter.clone());
    let mut reader = context.stream.open_reader(next, String::new()).await?;
    reader.enable_slow_start(context.stream.round_trip_time());

    // Only a record at or after `last` ends the search, so a replica that lags cannot shorten the list. If that record
    // has been purged or has expired, later notes or heartbeats follow it.
    let started = Instant::now();
    loop {
        let stored = reader.next_record().await?;
        next = next.max(stored.sequence + 1);
        let is_erased = context.erasures().is_forgotten(stored.topic, stored.sequence);
        let wants_more = is_erased || report_session(&stored, &mut parser, &mut on_session);

        if next > last || !wants_more || started.elapsed() >= PAGE_TIME {
            break;
        }
        tokio::task::consume_budget().await;
    }
    reader.close().await;

    context.metrics.cluster_cold_reads.increment();
    Ok(next)
}

/// Passes the session of a record's first event to `on_session`, and returns false if that does. All events of a record
/// belong to one session.
fn report_session(stored: &StoredRecord, parser: &mut Parser, on_session: &mut impl FnMut(&str, u64) -> bool) -> bool {
    let Ok(record) = ParsedRecord::parse(&stored.payload) else { return true };
    for (_, line) in record.lines(stored.sequence) {
        if let Some(event) = line.event(parser) {
            return event.session().is_none_or(|name| on_session(name, stored.sequence));
        }
    }
    true
}
