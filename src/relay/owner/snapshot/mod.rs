//! The snapshot format, which carries replay buffers across a restart. It is written after all cores have stopped, and
//! read before any starts.
//!
//! ```text
//! {"arrival":9,"forgotten":0,"processes":[…]}   the cursor timeline and the open questions (not in version 1)
//! {"session":"s1","marks":{…},"arrivals":[4,1]} a session, the least recently written first
//! {"aep":"0.1","id":"e1",…}                     its events, in the order of arrival
//! {"aep":"0.1","id":"e2",…}
//!                                               an empty line after the last
//! ```
//!
//! A session's marks summarize its evicted events. `arrivals` has each event's arrival number minus that of the event
//! before it. Restored events keep their numbers and new events get higher ones, so that cursors stay valid.
//!
//! The header of a scoped principal's session also has that `principal`'s name.
//!
//! A header's `blocks` are the indices of the events that began a block in the writer's buffer. The reader keeps those
//! boundaries, because others could separate similar events and need twice the memory. Versions up to 0.11.0 omit and
//! ignore them.
//!
//! Tombstones come first, as sessions without events. Events are restored through the normal write path under the
//! current limits, so the oldest sessions are evicted if the snapshot no longer fits (`capacity.rs`).
//!
//! Invariant: a resume has the same result before and after a restart, except for events that the new limits evict.

pub(crate) mod capacity;

use std::io::{self, BufRead, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::engine::service::CoreId;
use crate::limits::CORES_MAX;
use crate::ops::metrics::EvictionCause;
use crate::ops::principals::PrincipalUsage;
use crate::protocol::core_ownership::Owners;
use crate::relay::buffer::{Marks, ScanOrder};
use crate::relay::cursor::ArchivedProcess;
use crate::relay::directory::Directory;
use crate::relay::directory::forgotten_events::ForgottenEvents;
use crate::relay::event::{Event, Parser};
use crate::relay::owner::{Owner, RemoteEviction};
use crate::relay::questions::snapshot::SavedQuestions;
use crate::relay::shared::owner_status::OwnerProgress;
use crate::wire::json::{ObjectWriter, Value, array, scan};
use capacity::SnapshotSize;

/// Arrival numbers above this are refused, so that counting on from them cannot overflow.
const ARRIVAL_MAX: u64 = 1 << 62;
const INVALID_ARRIVALS: &str = "a session header in the snapshot has invalid arrival numbers";
const INVALID_BLOCKS: &str = "a session header in the snapshot has invalid block indices";

/// The line that lets the next process resume the cursors of this one and its predecessors.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedTimeline {
    /// The highest arrival number of any core.
    arrival: u64,
    /// The highest arrival number that may belong to an evicted event of which no marks are left.
    forgotten: u64,
    /// The details of `forgotten`. Versions up to 0.4.0 omit and ignore them.
    forgotten_by_owner: Option<ForgottenEvents>,
    /// Oldest first.
    processes: Vec<SavedProcess>,
    /// Versions up to 0.4.0 omit and ignore them. The questions are then those that the saved events leave open.
    questions: Option<SavedQuestions>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedProcess {
    id: u64,
    cores: usize,
    /// The keys of the hash that assigned sessions to cores.
    keys: (u64, u64),
    /// The last arrival number, unless this process wrote the snapshot or the number is unknown.
    end: Option<u64>,
}

impl SavedTimeline {
    fn from_directories(directories: &[Directory]) -> Self {
        let endings = directories.iter().filter_map(Directory::timeline_at_shutdown);
        // If a core left no directory, its events are lost. Omitting the processes gives every cursor a gap notice.
        let timeline = endings.clone().next().map(|(timeline, _)| timeline);
        let processes: Vec<_> = timeline.into_iter().flat_map(|timeline| timeline.process_ids_and_owners()).collect();
        let is_whole = processes.last().is_some_and(|(_, owners)| owners.cores() == directories.len());
        let saved = |(id, owners): (u64, Owners)| SavedProcess {
            id,
            cores: owners.cores(),
            keys: owners.hash_keys(),
            end: timeline.and_then(|timeline| timeline.last_arrival_of_process(id)),
        };
        let mut forgotten = ForgottenEvents::default();
        directories.iter().for_each(|directory| forgotten.merge(directory.forgotten_events()));
        let mut questions = SavedQuestions::default();
        directories.iter().for_each(|directory| questions.merge(directory.questions()));
        Self {
            questions: Some(questions),
            arrival: endings.map(|(_, arrival)| *arrival).max().unwrap_or(0),
            forgotten: forgotten.highest_arrival(),
            forgotten_by_owner: Some(forgotten),
            processes: if is_whole { processes.into_iter().map(saved).collect() } else { Vec::new() },
        }
    }

    fn parse(line: &mut [u8]) -> Option<Self> {
        scan(line).ok()?;
        let saved: Self = simd_json::from_slice(line).ok()?;
        let has_valid_cores = saved.processes.iter().all(|process| (1..=CORES_MAX).contains(&process.cores));
        let has_valid_details =
            saved.forgotten_by_owner.iter().all(|details| !details.may_include_unread_event(saved.forgotten, &|_| 0));
        (has_valid_cores && has_valid_details && saved.arrival.max(saved.forgotten) <= ARRIVAL_MAX).then_some(saved)
    }

    /// Makes the owners continue the saved numbering.
    fn restore(&self, owners: &mut [&mut Owner]) {
        let Some(first) = owners.first() else { return };
        let last = self.processes.last().map(|last| last.id);
        let processes = self.processes.iter().map(|saved| ArchivedProcess {
            id: saved.id,
            owners: Owners::with_keys(saved.cores, saved.keys),
            end: if Some(saved.id) == last { self.arrival } else { saved.end.unwrap_or(0) },
            is_imported: false,
        });
        let timeline = Arc::new(first.timeline.with_predecessors(processes.collect()));
        first.shared.take_ticks(usize::try_from(self.arrival).unwrap_or(0));
        for owner in owners {
            owner.arrival = self.arrival;
            owner.timeline = Arc::clone(&timeline);
            match &self.forgotten_by_owner {
                Some(forgotten) => owner.directory.restore_forgotten_events(forgotten),
                None => owner.directory.raise_forgotten_arrival(self.forgotten),
            }
            let progress = OwnerProgress { arrival: self.arrival, newest_event: owner.directory.newest_arrival() };
            owner.shared.owner_status(owner.core).publish_progress(progress);
        }
    }

    fn restore_questions(&self, owners: &mut [&mut Owner]) {
        let Some(questions) = &self.questions else { return };
        let Some(shared) = owners.first().map(|owner| Arc::clone(&owner.shared)) else { return };
        let mut tables: Vec<_> = owners.iter_mut().map(|owner| &mut owner.questions).collect();
        let mut parser = Parser::lenient(shared.fingerprinter.clone());
        questions.restore(&mut tables, &mut parser, |session| usize::from(shared.owners.owner_of(session).0));
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SnapshotCounts {
    /// Sessions with events.
    pub(crate) sessions: usize,
    pub(crate) events: usize,
}

/// Writes the sessions of all cores.
///
/// # Errors
/// Writing to `out` failed.
pub(crate) fn write(directories: &[Directory], out: &mut dyn Write) -> io::Result<SnapshotCounts> {
    out.write_all(&simd_json::to_vec(&SavedTimeline::from_directories(directories)).map_err(io::Error::other)?)?;
    out.write_all(b"\n")?;

    for directory in directories {
        for (name, marks) in directory.all_tombstones() {
            write_session_header(out, name, None, marks, &[], &[])?;
            out.write_all(b"\n")?;
        }
    }

    let mut sessions: Vec<_> = directories
        .iter()
        .enumerate()
        .flat_map(|(core, directory)| directory.session_ids_oldest_first().map(move |(tick, id)| (tick, core, id)))
        .collect();
    sessions.sort_unstable_by_key(|(tick, ..)| *tick);

    let mut counts = SnapshotCounts { sessions: sessions.len(), events: 0 };
    for (_, core, id) in sessions {
        let Some(directory) = directories.get(core) else { continue };
        let Some((name, buffer)) = directory.name_and_buffer(id) else { continue };

        let mut previous = 0;
        let step_to = |arrival| arrival - std::mem::replace(&mut previous, arrival);
        let steps: Vec<u64> = buffer.arrival_numbers().map(step_to).collect();

        let principal = directory.session_principal(id).filter(|principal| principal.name_hash() != 0);
        let principal = principal.map(|principal| principal.name());
        write_session_header(out, name, principal, buffer.marks(), &steps, &Vec::from_iter(buffer.block_starts()))?;
        counts.events += steps.len();

        let mut result = Ok(());
        _ = directory.scan_session_events(id, ScanOrder::ArrivedAfter(0), &mut |stored| {
            result = out.write_all(stored.raw).and_then(|()| out.write_all(b"\n"));
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        result?;
        out.write_all(b"\n")?;
    }

    Ok(counts)
}

fn write_session_header(
    out: &mut dyn Write,
    name: &str,
    principal: Option<&str>,
    marks: &Marks,
    steps: &[u64],
    block_starts: &[usize],
) -> io::Result<()> {
    let mut head = ObjectWriter::with_capacity(128 + name.len());
    head.string("session", name);
    if let Some(principal) = principal {
        head.string("principal", principal);
    }
    head.raw("marks", &marks.to_json());
    head.raw("arrivals", &array(steps.iter().map(u64::to_string)));
    head.raw("blocks", &array(block_starts.iter().map(usize::to_string)));
    out.write_all(&head.finish())?;
    out.write_all(b"\n")
}

/// Restores a snapshot before any core starts. `has_timeline` is false for version 1. Returns the size of the whole
/// snapshot, including what did not fit.
///
/// # Errors
/// Reading from `source` failed, or a line is malformed.
pub(crate) fn read(
    source: &mut dyn BufRead,
    owners: &mut [&mut Owner],
    has_timeline: bool,
) -> io::Result<SnapshotSize> {
    let mut line = Vec::new();
    let mut saved = SavedTimeline::default();
    if has_timeline {
        next_line(source, &mut line)?;
        saved = SavedTimeline::parse(&mut line).ok_or_else(|| invalid_data("the snapshot's timeline is invalid"))?;
    }
    // Evictions in a version 1 snapshot have the arrival number 1, so its events must get higher numbers.
    saved.arrival = saved.arrival.max(1);
    // If reading fails halfway, new events still get higher numbers, and old cursors get a gap notice.
    let restored = read_sessions(source, owners, &mut saved.arrival);
    if restored.is_err() {
        saved.processes.clear();
    }
    saved.restore(owners);
    saved.restore_questions(owners);
    restored
}

/// Restores all sessions. Events without a saved arrival number get the next one after `newest`.
fn read_sessions(source: &mut dyn BufRead, owners: &mut [&mut Owner], newest: &mut u64) -> io::Result<SnapshotSize> {
    let Some(shared) = owners.first().map(|owner| owner.shared.clone()) else { return Ok(SnapshotSize::default()) };
    let mut parser = Parser::lenient(shared.fingerprinter.clone());
    let mut size = SnapshotSize::default();
    let mut line = Vec::new();

    while next_line(source, &mut line)? {
        let head = scan(&line).map_err(|_| invalid_data("a session header in the snapshot is not valid JSON"))?.root;
        let session = head
            .member("session")
            .and_then(Value::string)
            .ok_or_else(|| invalid_data("a session header in the snapshot has no session name"))?;
        let session = session.into_owned();

        let owner = usize::from(shared.owners.owner_of(session.as_bytes()).0);
        // A second list of events could have lower arrival numbers, which a buffer cannot take.
        if owners.get(owner).is_some_and(|owner| owner.directory.session(&session).is_some()) {
            return Err(invalid_data("the snapshot lists a session twice"));
        }

        if let (Some(owner), Some(marks)) = (owners.get_mut(owner), head.member("marks").map(Marks::from_json)) {
            if marks.evicted_arrival() > ARRIVAL_MAX {
                return Err(invalid_data(INVALID_ARRIVALS));
            }
            owner.directory.add_tombstone(&session, marks);
        }

        let principal =
            head.member("principal").and_then(Value::string).map(|name| shared.principals().usage_for_principal(&name));
        let steps = head.member("arrivals").into_iter().flat_map(|steps| steps.elements());
        let steps: Option<Vec<u64>> = steps.map(|step| step.text.parse().ok().filter(|step| *step > 0)).collect();
        let steps = steps.ok_or_else(|| invalid_data(INVALID_ARRIVALS))?;
        let block_starts = head.member("blocks").into_iter().flat_map(|starts| starts.elements());
        let block_starts: Option<Vec<usize>> = block_starts.map(|start| start.text.parse().ok()).collect();
        let block_starts = block_starts.filter(|starts| starts.is_sorted_by(|a, b| a < b));
        let block_starts = block_starts.ok_or_else(|| invalid_data(INVALID_BLOCKS))?;

        let mut events = 0;
        let mut text_bytes = 0;
        let mut arrival = 0_u64;
        while next_line(source, &mut line)? && !line.is_empty() {
            let event = parser.parse(&line).map_err(|_| invalid_data("a line in the snapshot is not a valid event"))?;
            let tick = shared.take_ticks(1);
            arrival = steps.get(events).map_or(*newest + 1, |step| arrival.saturating_add(*step));
            if arrival > ARRIVAL_MAX {
                return Err(invalid_data(INVALID_ARRIVALS));
            }
            *newest = arrival.max(*newest);

            if let Some(owner) = owners.get_mut(owner) {
                owner.directory.prepare_restored_event(&session, block_starts.binary_search(&events).is_ok());
            }
            while let Some(owner) = owners.get_mut(owner)
                && let Err((core, oldest)) = restore_event(owner, &session, &event, principal.as_ref(), tick, arrival)
            {
                evict_oldest_on_core(owners, core, oldest, EvictionCause::Bytes);
            }
            events += 1;
            text_bytes += line.len();
        }

        if let Some(owner) = owners.get(owner) {
            size.add_session(&owner.directory, &session, events, text_bytes);
        }

        // After the first live session, no owner may refuse an eviction because it has yet to record its sessions.
        owners.iter_mut().for_each(|owner| owner.track_principals());
        while shared.claim_eviction() {
            match shared.next_session_to_evict() {
                Some((core, oldest)) => evict_oldest_on_core(owners, core, oldest, EvictionCause::Sessions),
                None => break,
            }
        }
    }

    Ok(size)
}

/// Buffers a saved event. If another core must first evict its oldest session, returns that core and the session's
/// tick.
fn restore_event(
    owner: &mut Owner,
    session: &str,
    event: &Event<'_>,
    principal: Option<&Arc<PrincipalUsage>>,
    tick: u64,
    arrival: u64,
) -> Result<(), (CoreId, u64)> {
    owner.arrival = arrival - 1;
    if owner.directory.tracks_principals() {
        // A snapshot does not record when an event arrived.
        owner.directory.set_clock(u64::try_from(event.time_ms()).unwrap_or(0));
    }
    // The caller enforces the session limit.
    let mut owed = 0;
    owner
        .write_event(session, event, principal, tick, &mut owed)
        .map_err(|RemoteEviction(core, oldest)| (core, oldest))?;
    if owner.questions.may_be_affected_by(session, event) {
        owner.track_question(session, event, principal.map_or(0, |principal| principal.name_hash()));
    }
    Ok(())
}

fn invalid_data(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

/// Reads the next line without its newline. Returns false if no complete line is left.
fn next_line(source: &mut dyn BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    source.read_until(b'\n', line)?;
    Ok(line.pop_if(|last| *last == b'\n').is_some())
}

fn evict_oldest_on_core(owners: &mut [&mut Owner], core: CoreId, tick: u64, cause: EvictionCause) {
    if let Some(owner) = owners.get_mut(usize::from(core.0)) {
        owner.evict_session_if_still_oldest(tick, cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::relay::shared::Shared;

    fn read_error_message(text: &str) -> String {
        let mut owner = Owner::new(CoreId(0), Arc::new(Shared::new(Limits::default(), 1, false)), Arc::default());
        read(&mut text.as_bytes(), &mut [&mut owner], false).unwrap_err().to_string()
    }

    #[test]
    fn a_session_that_is_listed_twice_is_refused() {
        let event = r#"{"aep":"0.1","id":"e","type":"run.started","time":"2026-01-01T00:00:00Z","source":"s","agent":"a","session":"s","seq":1}"#;
        let session = format!("{{\"session\":\"s\",\"arrivals\":[4]}}\n{event}\n\n");
        assert_eq!(read_error_message(&session.repeat(2)), "the snapshot lists a session twice");
    }

    #[test]
    fn a_snapshot_with_an_out_of_range_evicted_arrival_is_refused() {
        let session = format!("{{\"session\":\"s\",\"marks\":{{\"evicted_arrival\":{}}}}}\n\n", ARRIVAL_MAX + 1);
        assert_eq!(read_error_message(&session), INVALID_ARRIVALS);
    }

    #[test]
    fn a_snapshot_with_malformed_block_indices_is_refused() {
        for blocks in [r#"[0,"8"]"#, "[-1]", "[0.5]", "[null]", "[8,0]", "[0,8,8]"] {
            let session = format!("{{\"session\":\"s\",\"blocks\":{blocks}}}\n\n");
            assert_eq!(read_error_message(&session), INVALID_BLOCKS, "{blocks}");
        }
    }
}
