//! Finds the names of the sessions that the catalog has dropped, for an erasure by prefix.
//!
//! A subject shows only a hash of its session's name, so the search reads the records themselves. Each page continues
//! where the previous one stopped, and a whole list reads the stream at most once.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::PageJob;
use super::numbering::Sequence;
use crate::cluster::ClusterContext;
use crate::cluster::nats::StoredRecord;
use crate::cluster::record::ParsedRecord;
use crate::relay::event::Parser;
use crate::relay::mail::history::HistoryTarget;
use crate::relay::mail::name_listing::NameListing;
use crate::relay::mail::read_progress::ReplayPhase;

/// A page ends after this time, even if it has no names yet. Other loads wait for it.
const PAGE_TIME: Duration = Duration::from_millis(500);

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
    let (mut next, last) = records.into_inner();
    let last_read = context.catalog().last_read_sequence();
    if Sequence::new(last) > last_read {
        listing.mark_incomplete("the NATS stream has changed since the list's first page; list the names again");
        return Ok(());
    }

    let mut parser = Parser::lenient(context.shared.fingerprinter.clone());
    let mut reader = context.stream.open_reader(next, String::new()).await?;
    reader.enable_slow_start(context.stream.round_trip_time());

    // Only a record at or after `last` ends the search, so a replica that lags cannot shorten the list. If that record
    // has been purged or has expired, later notes or heartbeats follow it.
    let started = Instant::now();
    loop {
        let stored = reader.next_record().await?;
        next = next.max(stored.sequence + 1);
        if !context.erasures().is_forgotten(stored.topic, stored.sequence) {
            add_session_name(listing, &stored, &mut parser);
        }

        if next > last || listing.is_full() || started.elapsed() >= PAGE_TIME {
            break;
        }
        tokio::task::consume_budget().await;
    }
    reader.close().await;

    listing.continue_in_records(next..=last);
    context.metrics.cluster_cold_reads.increment();
    Ok(())
}

/// Adds the session of a record's first event. All events of a record belong to one session.
fn add_session_name(listing: &mut NameListing, stored: &StoredRecord, parser: &mut Parser) {
    let Ok(record) = ParsedRecord::parse(&stored.payload) else { return };
    for (_, line) in record.lines(stored.sequence) {
        if let Some(event) = line.event(parser) {
            return event.session().into_iter().for_each(|name| _ = listing.add(name));
        }
    }
}
