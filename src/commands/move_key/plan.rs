//! Finds what a copy has to publish, and whether it can succeed. This changes neither cell, and is all that `--check`
//! does.
//!
//! The destination may already have a part of the key. The source must then have each session's last copied event,
//! because the copy may otherwise be outdated and bring back erased events. If the source has evicted that event,
//! nothing shows that both have the same session, so only `--accept-loss` continues.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::MoveResult;
use super::capacity::Store;
use super::cell::CellKey;
use super::summary::{EventHashes, EventKey, Losses, ReplayedEvent, Summaries, event_key};
use crate::cli::MoveCommand;
use crate::client::event_attributes::EventAttributes;
use crate::client::print_notice;
use crate::ops::cell_report::StorageCost;

pub(super) const OUTDATED_COPY_REMEDY: &str = "if that copy is outdated, keep the key unmarked in the source's cell \
                                               and run move with --remove-old-copy and the two URLs exchanged";
const MERGE_WARNING: &str = "warning: a merge brings back any session that was erased in only one of the cells; erase \
                             such sessions again once the key is assigned";
/// A copy reads the key three times and publishes it once.
const PASSES_OF_COPY: u32 = 4;

pub(super) struct CopyPlan {
    /// The source's events.
    pub(super) sessions: Summaries,
    /// The source's sessions that have lost events.
    pub(super) evicted: Losses,
    /// Those events of the open questions that the source has evicted.
    pub(super) restored: Vec<String>,
    /// The events that the destination already has.
    pub(super) copied: EventHashes,
    /// The space that the other events need at the destination.
    pub(super) bytes: u64,
    /// How long the cells took to list the sessions, which includes any search of a stream.
    pub(super) list_time: Duration,
    /// About how long the copy takes, including the lists.
    pub(super) copy_time: Duration,
}

/// What one replay of the source shows.
#[derive(Default)]
struct SourceSurvey {
    sessions: Summaries,
    /// The sessions of which the source has the destination's last event.
    continued: BTreeSet<String>,
    /// The events of open questions that are still stored.
    stored_questions: BTreeSet<EventKey>,
    /// The space for the events that the destination lacks.
    bytes: u64,
    /// The size and the session of the largest of them.
    largest: (u64, String),
}

impl SourceSurvey {
    fn add_uncopied(&mut self, event: &ReplayedEvent<'_>, cost: StorageCost) {
        let bytes = event.text.len() as u64;
        self.bytes += cost.of_event(bytes);
        if bytes > self.largest.0 {
            self.largest = (bytes, event.attributes.session.to_string());
        }
    }
}

pub(super) fn plan_copy(
    command: &MoveCommand,
    source: &mut CellKey<'_>,
    destination: &mut CellKey<'_>,
) -> MoveResult<CopyPlan> {
    let cost = Store::fetch_destination(destination)?.capacity.cost;

    let began = Instant::now();
    let evicted = source.list_evicted_sessions()?;
    destination.list_sessions(|_| {})?;
    let list_time = began.elapsed();

    let questions = source.read_open_questions(true)?;
    let open = BTreeSet::from_iter(questions.iter().map(|text| event_key(&EventAttributes::read(text))));
    let is_open = |event: &ReplayedEvent<'_>| !open.is_empty() && open.contains(&event_key(&event.attributes));

    // An earlier run may have restored an open question's event, which says nothing about where that run ended.
    let (hashes, earlier_copy) = destination.fold(|(hashes, sessions): &mut (Vec<u64>, Summaries), event| {
        hashes.push(event.hash);
        if !is_open(&event) {
            event.add_to(sessions);
        }
    })?;
    let copied = EventHashes::new(hashes);

    let survey_began = Instant::now();
    let mut survey = source.fold(|survey: &mut SourceSurvey, event| {
        event.add_to(&mut survey.sessions);
        if is_open(&event) {
            survey.stored_questions.insert(event_key(&event.attributes));
        }
        if !copied.contains(event.hash) {
            survey.add_uncopied(&event, cost);
        } else if earlier_copy.get(&*event.attributes.session).is_some_and(|copy| copy.last_hash == event.hash) {
            survey.continued.insert(event.attributes.session.into_owned());
        }
    })?;
    let copy_time = list_time + survey_began.elapsed() * PASSES_OF_COPY;

    if survey.sessions.is_empty() && questions.is_empty() {
        let key = &command.key;
        let refusal = format!(
            "it has no events of {key}. If the key has some, pass the URL of their cell as --from, and check the key's \
             spelling. A key without events needs no move, so just assign it"
        );
        return Err(source.describe(refusal).into());
    }

    let mut restored = questions;
    restored.retain(|text| !survey.stored_questions.contains(&event_key(&EventAttributes::read(text))));
    for event in restored.iter().map(|text| ReplayedEvent::read(text)).filter(|event| !copied.contains(event.hash)) {
        survey.add_uncopied(&event, cost);
    }
    let new_sessions = source.sessions().filter(|name| !destination.has_session(name));
    let bytes = survey.bytes + new_sessions.map(|name| cost.of_session(name)).sum::<u64>();

    if command.merge {
        print_notice(MERGE_WARNING);
    } else {
        check_earlier_copy(destination, &earlier_copy, &survey, &evicted)?;
    }
    // Other keys' clients have kept publishing during the reads.
    let store = Store::fetch_destination(destination)?;
    store.check_event_size(survey.largest.0, &survey.largest.1).map_err(|error| destination.describe(error))?;
    store.check_room(bytes, destination).map_err(|error| destination.describe(error))?;
    if let Some(source_store) = Store::fetch(source)? {
        store.check_retention(&source_store, destination)?;
    }
    Ok(CopyPlan { sessions: survey.sessions, evicted, restored, copied, bytes, list_time, copy_time })
}

/// Checks that each session of the destination is the beginning of the source's.
fn check_earlier_copy(
    destination: &CellKey<'_>,
    copy: &Summaries,
    source: &SourceSurvey,
    evicted: &Losses,
) -> MoveResult<()> {
    let mut unverifiable = None;
    for (name, copied) in copy.iter().filter(|(name, _)| !source.continued.contains(*name)) {
        let first_position = source.sessions.get(name).and_then(|kept| kept.first_position);
        let has_only_later_events = first_position.is_none() || first_position > copied.last_position;
        if !has_only_later_events || evicted.get(name).is_none_or(|loss| loss.last < copied.last_position) {
            let refusal = format!(
                "it has events of {name} that the source lacks; if clients have published them there, pass --merge; \
                 {OUTDATED_COPY_REMEDY} and --accept-loss"
            );
            return Err(destination.describe(refusal).into());
        }
        unverifiable.get_or_insert(name);
    }

    // An interrupted copy looks the same as an outdated one whose session was erased and then begun again.
    unverifiable.map_or(Ok(()), |name| {
        let loss = format!(
            "it has events of sessions such as {name} that cannot be verified, because the source has evicted their \
             positions; they may have been erased there, and a gap may follow them"
        );
        destination.report_loss(&loss, OUTDATED_COPY_REMEDY)
    })
}
