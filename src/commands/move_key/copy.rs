//! Copies a key from its source to its destination, and compares the two.
//!
//! A repeated copy skips the events that the destination has, so it does not depend on the relay's search for
//! duplicates. The source may evict events at any time. The destination may therefore have events of an evicted session
//! that precede all of the source's, but no other difference passes without `--merge`.

use std::collections::{BTreeSet, HashMap};

use super::MoveResult;
use super::batches::CopyBatches;
use super::cell::CellKey;
use super::plan::{CopyPlan, OUTDATED_COPY_REMEDY};
use super::summary::{
    EventHashes, EventKey, LossEnd, Losses, ReplayedEvent, SessionHashes, SessionSummary, Summaries, event_key,
    position_after_losses,
};
use crate::cli::MoveCommand;
use crate::client::event_attributes::EventAttributes;

/// The agent of a session whose events are all gone.
const UNKNOWN_AGENT: &str = "aep-relay";

/// Returns the source's sessions with events, which both cells then have.
pub(super) fn copy_and_verify(
    command: &MoveCommand,
    source: &mut CellKey<'_>,
    destination: &mut CellKey<'_>,
    plan: CopyPlan,
) -> MoveResult<Summaries> {
    let mut batches = CopyBatches::new(destination, source.sessions().len());
    for text in &plan.restored {
        batches.push(text, &EventAttributes::read(text))?;
    }
    let (mut expected, marked) = copy_events(source, plan.copied, &plan.evicted, &mut batches)?;

    // The list follows the replay, so that it covers every event that the replay lacks.
    let evicted = source.list_evicted_sessions()?;
    for (name, loss) in &evicted {
        let end = loss.end(&expected.get(name).copied().unwrap_or_default());
        if marked.get(name) != Some(&end) {
            batches.push_eviction_mark(name, UNKNOWN_AGENT, end)?;
        }
    }
    batches.flush()?;
    // The plan's replay is independent of the copy's, so it shows if that one has missed events.
    expected.extend(plan.sessions.into_iter().filter(|(name, _)| !evicted.contains_key(name)));

    let found_evicted = destination.list_evicted_sessions()?;
    if command.merge {
        destination.check_has_events_of(source, "try again")?;
    } else {
        compare_sessions(source, destination, &expected, &evicted, &event_keys(&plan.restored))?;
    }
    if let Some(name) = evicted.keys().find(|name| !found_evicted.contains_key(*name)) {
        let loss = format!("it cannot remember that sessions such as {name} have lost events");
        destination.report_loss(&loss, "raise its history-bytes or cluster-bytes")?;
    }
    compare_open_questions(source, destination, command.merge)?;
    Ok(expected)
}

/// Publishes the events that are not `copied` yet. Returns all events that it read, and the losses that it marked.
fn copy_events(
    source: &CellKey<'_>,
    mut copied: EventHashes,
    evicted: &Losses,
    batches: &mut CopyBatches<'_>,
) -> MoveResult<(Summaries, HashMap<String, LossEnd>)> {
    let (mut sessions, mut marked) = (Summaries::new(), HashMap::new());
    source.replay(|event| {
        event.add_to(&mut sessions);
        let ReplayedEvent { text, attributes, hash } = event;
        let session = &*attributes.session;

        // The mark precedes the events, so that the loss follows every earlier cursor of the destination.
        if let Some(loss) = evicted.get(session)
            && let first_position @ Some(_) = position_after_losses(&attributes)
            && !marked.contains_key(session)
        {
            let end = loss.end(&SessionSummary { first_position, ..SessionSummary::default() });
            marked.insert(session.to_owned(), end);
            batches.push_eviction_mark(session, &attributes.agent, end)?;
        }
        if copied.take(hash) { Ok(()) } else { batches.push(text, &attributes) }
    })?;
    Ok((sessions, marked))
}

/// Checks that the destination has the `expected` events, in order. It may also have the `restored` ones.
fn compare_sessions(
    source: &CellKey<'_>,
    destination: &mut CellKey<'_>,
    expected: &Summaries,
    evicted: &Losses,
    restored: &BTreeSet<EventKey>,
) -> MoveResult<()> {
    let starts_of = |expected: &Summaries| {
        let trimmed = expected.iter().filter(|(name, _)| evicted.contains_key(*name));
        SessionHashes::from_iter(trimmed.map(|(name, kept)| (name.clone(), kept.first_hash)))
    };
    let add = |found: &mut Summaries, starts: &SessionHashes, event: ReplayedEvent<'_>| {
        let session = &*event.attributes.session;
        if starts.get(session) == Some(&event.hash) {
            found.remove(session);
        }
        if restored.is_empty() || !restored.contains(&event_key(&event.attributes)) {
            event.add_to(found);
        }
    };
    let differs = |name: &str, expected: &Summaries, found: &Summaries| {
        expected.get(name).is_some_and(|kept| found.get(name).is_none_or(|found| found.digest != kept.digest))
    };

    let starts = starts_of(expected);
    let found = destination.fold(|found, event| add(found, &starts, event))?;

    // A cluster with a full index replays late and repeated events as they arrived, unless a filter names the session.
    for name in expected.keys().filter(|name| differs(name, expected, &found)) {
        let (mut expected, mut found) = (Summaries::new(), Summaries::new());
        source.replay_session(name, |event| event.add_to(&mut expected))?;
        let starts = starts_of(&expected);
        destination.replay_session(name, |event| add(&mut found, &starts, event))?;

        if differs(name, &expected, &found) {
            let refusal = format!("its copy of {name} differs; try again, and {OUTDATED_COPY_REMEDY}");
            return Err(destination.describe(refusal).into());
        }
    }
    Ok(())
}

/// Checks that both cells have the same open questions. After a merge, the destination may have more.
fn compare_open_questions(source: &CellKey<'_>, destination: &CellKey<'_>, is_merge: bool) -> MoveResult<()> {
    // Another key's questions can make the destination's list incomplete, and a missing one shows here anyway.
    let found = event_keys(&destination.read_open_questions(false)?);
    let expected = event_keys(&source.read_open_questions(false)?);

    let mut differing = expected.symmetric_difference(&found).filter(|key| !is_merge || expected.contains(*key));
    differing.next().map_or(Ok(()), |(session, id)| {
        destination.report_loss(
            &format!("the question {id} of {session} is open in only one cell"),
            "try again; if the key's questions do not fit, raise buffer-bytes, remove the copy and begin again",
        )
    })
}

/// Checks that the owner has each question that is open in the old copy, which may have evicted the question's events.
pub(super) fn check_owner_has_questions(old: &CellKey<'_>, owner: &mut CellKey<'_>, remedy: &str) -> MoveResult<()> {
    let open = event_keys(&owner.read_open_questions(false)?);
    let mut missing = event_keys(&old.read_open_questions(false)?);
    missing.retain(|key| !open.contains(key));
    if missing.is_empty() {
        return Ok(());
    }

    // A question that has been answered since the move is among the owner's events.
    let stored = owner.fold(|stored: &mut BTreeSet<EventKey>, event| {
        let key = event_key(&event.attributes);
        if missing.contains(&key) {
            stored.insert(key);
        }
    })?;
    let Some((session, id)) = missing.iter().find(|key| !stored.contains(*key)) else { return Ok(()) };
    owner.report_loss(&format!("it lacks open questions of the old copy, such as {id} of {session}"), remedy)
}

fn event_keys(events: &[String]) -> BTreeSet<EventKey> {
    events.iter().map(|text| event_key(&EventAttributes::read(text))).collect()
}
