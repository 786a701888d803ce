//! Copies a key from its source to its destination, and compares the two.
//!
//! A repeated copy continues each session after the destination's last event, so it does not depend on the relay's
//! search for duplicates. The source may evict events at any time. The destination may therefore have events of an
//! evicted session that precede all of the source's, but no other difference passes. If the source has evicted the
//! destination's last event too, nothing shows that both have the same session, so only `--accept-loss` continues.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use simd_json::json;
use simd_json::prelude::Writable;

use super::MoveResult;
use super::batches::CopyBatches;
use super::cell::{
    ALL, CellKey, CopyEnds, LossEnd, ReplayedEvent, SessionHashes, SessionLoss, SessionSummary, position_after_losses,
};
use crate::client::event_attributes::EventAttributes;

const REMEDY: &str = "if it lacks space or has an outdated copy, take the mark out of the map, remove its copy with \
                      --remove-old-copy and the two URLs exchanged, and begin again";
/// The agent of a session whose events are all gone.
const UNKNOWN_AGENT: &str = "aep-relay";

/// An event's session and id. The list of questions may have left out its payload.
type EventKey = (String, String);

type Summaries = BTreeMap<String, SessionSummary>;
type Losses = BTreeMap<String, SessionLoss>;

/// Returns the number of sessions with events, and of events, that both cells have.
pub(super) fn copy_and_verify(source: &CellKey<'_>, destination: &CellKey<'_>) -> MoveResult<(usize, u64)> {
    let (sessions, evicted) = source.list_evicted_sessions()?;
    // This checks the token before anything is published.
    destination.list_names(|_| {})?;

    let mut batches = CopyBatches::new(destination, sessions);
    let restored = restore_evicted_questions(source, &mut batches)?;
    let is_from_replay = |event: &EventAttributes<'_>| restored.is_empty() || !restored.contains(&event_key(event));
    let summarize =
        |cell: &CellKey<'_>, filter: &str, starts: &SessionHashes| cell.summarize(filter, starts, is_from_replay);

    let copied = summarize(destination, ALL, &SessionHashes::new())?;
    let CopyEnds { kept, missing } = source.find_ends_of(&copied)?;
    if let Some(name) = missing.first() {
        return Err(destination.describe(format!("it has events of {name} that the source lacks; {REMEDY}")).into());
    }
    // An interrupted copy looks the same as an outdated one whose session was erased and then begun again.
    if let Some(name) = copied.keys().find(|name| !kept.contains_key(*name)) {
        destination.report_loss(&format!(
            "it has events of sessions such as {name} that cannot be verified, because the source has evicted their \
             positions; they may have been erased there, and a gap may follow them; {REMEDY}"
        ))?;
    }
    let marked = copy_events(source, kept, &evicted, &mut batches)?;

    // The list follows the replay, so that it covers every event that the replay lacks.
    let expected = summarize(source, ALL, &SessionHashes::new())?;
    let (_, evicted) = source.list_evicted_sessions()?;
    for (name, loss) in &evicted {
        let end = loss.end(&expected.get(name).copied().unwrap_or_default());
        if marked.get(name) != Some(&end) {
            batches.push_eviction_mark(name, UNKNOWN_AGENT, end)?;
        }
    }
    batches.flush()?;

    compare_sessions(source, destination, &expected, &evicted, summarize)?;
    compare_open_questions(source, destination)?;
    Ok((expected.len(), expected.values().map(|summary| summary.events).sum()))
}

/// Publishes each session's events, after the one in `copied_until` if there is one. Returns the losses that it marked.
fn copy_events(
    source: &CellKey<'_>,
    mut copied_until: SessionHashes,
    evicted: &Losses,
    batches: &mut CopyBatches<'_>,
) -> MoveResult<HashMap<String, LossEnd>> {
    let mut marked = HashMap::new();
    source.replay(ALL, |ReplayedEvent { text, attributes, hash }| {
        let session = &*attributes.session;
        if let Some(last_copied) = copied_until.get(session) {
            if *last_copied == hash {
                copied_until.remove(session);
            }
            return Ok(());
        }

        // The mark precedes the events, so that the loss follows every earlier cursor of the destination.
        if let Some(loss) = evicted.get(session)
            && let first_position @ Some(_) = position_after_losses(&attributes)
            && !marked.contains_key(session)
        {
            let end = loss.end(&SessionSummary { first_position, ..SessionSummary::default() });
            marked.insert(session.to_owned(), end);
            batches.push_eviction_mark(session, &attributes.agent, end)?;
        }
        batches.push(text, &attributes)
    })?;
    Ok(marked)
}

/// Checks that the destination has the `expected` events, and knows of the sessions' losses.
fn compare_sessions(
    source: &CellKey<'_>,
    destination: &CellKey<'_>,
    expected: &Summaries,
    evicted: &Losses,
    summarize: impl Fn(&CellKey<'_>, &str, &SessionHashes) -> MoveResult<Summaries>,
) -> MoveResult<()> {
    let differing_sessions = |filter: &str, expected: &Summaries| -> MoveResult<Vec<String>> {
        let trimmed = expected.iter().filter(|(name, _)| evicted.contains_key(*name));
        let starts = trimmed.map(|(name, kept)| (name.clone(), kept.first_hash)).collect();
        let found = summarize(destination, filter, &starts)?;
        let differs = |name: &&String| found.get(*name).is_none_or(|found| found.digest != expected[*name].digest);
        Ok(expected.keys().filter(differs).cloned().collect())
    };

    // A cluster with a full index replays late and repeated events as they arrived, unless a filter names the session.
    for name in differing_sessions(ALL, expected)? {
        let filter = json!({"session": &*name}).encode();
        if !differing_sessions(&filter, &summarize(source, &filter, &SessionHashes::new())?)?.is_empty() {
            return Err(destination.describe(format!("its copy of {name} differs; try again, and {REMEDY}")).into());
        }
    }

    let (_, found_evicted) = destination.list_evicted_sessions()?;
    evicted.keys().find(|name| !found_evicted.contains_key(*name)).map_or(Ok(()), |name| {
        destination.report_loss(&format!("it cannot remember that sessions such as {name} have lost events"))
    })
}

/// Publishes those events of the open questions that the source has evicted, and returns their keys.
fn restore_evicted_questions(source: &CellKey<'_>, batches: &mut CopyBatches<'_>) -> MoveResult<BTreeSet<EventKey>> {
    let events = source.read_open_questions(true)?;
    let mut evicted = event_keys(&events);
    if !evicted.is_empty() {
        source.replay(r#"{"type":"attention.*"}"#, |stored| {
            evicted.remove(&event_key(&stored.attributes));
            Ok(())
        })?;
    }

    for text in &events {
        let attributes = EventAttributes::read(text);
        if evicted.contains(&event_key(&attributes)) {
            batches.push(text, &attributes)?;
        }
    }
    Ok(evicted)
}

fn compare_open_questions(source: &CellKey<'_>, destination: &CellKey<'_>) -> MoveResult<()> {
    // Another key's questions can make the destination's list incomplete, and a missing one shows here anyway.
    let found = event_keys(&destination.read_open_questions(false)?);
    let expected = event_keys(&source.read_open_questions(false)?);

    expected.symmetric_difference(&found).next().map_or(Ok(()), |(session, id)| {
        destination.report_loss(&format!("the question {id} of {session} is open in only one cell, so try again"))
    })
}

fn event_key(event: &EventAttributes<'_>) -> EventKey {
    (event.session.to_string(), event.id.to_string())
}

fn event_keys(events: &[String]) -> BTreeSet<EventKey> {
    events.iter().map(|text| event_key(&EventAttributes::read(text))).collect()
}
