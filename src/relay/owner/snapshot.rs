//! What the relay holds as lines of text, so that another process goes on with it: written when every core has ended,
//! read before any has begun.
//!
//! ```text
//! {"session":"s1","marks":{…}}      a session, the least recently written first; its marks remember evicted events
//! {"aep":"0.1","id":"e1",…}         its events, in the order of arrival
//! {"aep":"0.1","id":"e2",…}
//!                                   an empty line behind the last
//! ```
//!
//! Sessions of which only the marks are left have no event, and come first. Events are read through the code that
//! admits any other, under the bounds of now: what does not fit any more is evicted as it would be, the oldest session
//! first. Claims are not kept: agents claim by emitting.
//!
//! Invariant: a resume is told the same of a session before and after, but for what the new bounds evict.

use std::io::{self, BufRead, Write};

use crate::engine::service::CoreId;
use crate::ops::metrics::EvictionCause;
use crate::relay::buffer::{CatchUpCursor, Marks, Stored};
use crate::relay::event::{Event, Parser};
use crate::relay::owner::directory::Directory;
use crate::relay::owner::{Held, Owner};
use crate::wire::json::{ObjectWriter, Value, scan};

/// Bytes of events that are read from a session at a time.
const PAGE_BYTES: usize = 1 << 20;

/// What was written or read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotCounts {
    /// Sessions with events.
    pub sessions: usize,
    /// Events.
    pub events: usize,
}

/// Writes the sessions of all cores.
///
/// # Errors
/// What the writer says.
pub fn write(directories: &mut [Directory], out: &mut dyn Write) -> io::Result<SnapshotCounts> {
    for directory in &*directories {
        for (name, marks) in directory.remembered() {
            write_head(out, name, marks)?;
            out.write_all(b"\n")?;
        }
    }
    let mut sessions: Vec<_> = directories
        .iter()
        .enumerate()
        .flat_map(|(core, directory)| directory.held().map(move |(tick, id)| (tick, core, id)))
        .collect();
    sessions.sort_unstable_by_key(|(tick, ..)| *tick);
    let mut counts = SnapshotCounts { sessions: sessions.len(), events: 0 };
    for (_, core, id) in sessions {
        let Some(directory) = directories.get_mut(core) else { continue };
        let Some((name, buffer)) = directory.find_held(id) else { continue };
        write_head(out, name, buffer.marks())?;
        let mut cursor = CatchUpCursor::after(0);
        let mut result = Ok(());
        loop {
            let mut take = |stored: Stored<'_>| {
                counts.events += 1;
                if result.is_ok() {
                    result = out.write_all(stored.raw).and_then(|()| out.write_all(b"\n"));
                }
            };
            match directory.page(id, cursor, u64::MAX, PAGE_BYTES, &mut take) {
                Some(page) if !page.finished => cursor = page.next,
                _ => break,
            }
        }
        result?;
        out.write_all(b"\n")?;
    }
    Ok(counts)
}

fn write_head(out: &mut dyn Write, name: &str, marks: &Marks) -> io::Result<()> {
    let mut head = ObjectWriter::with_capacity(128 + name.len());
    head.string("session", name);
    head.raw("marks", &marks.to_json());
    out.write_all(&head.finish())?;
    out.write_all(b"\n")
}

/// Takes in what was written, before any core begins.
///
/// # Errors
/// What the reader says, or a line that is none of ours.
pub fn read(source: &mut dyn BufRead, owners: &mut [&mut Owner]) -> io::Result<SnapshotCounts> {
    let fault = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let Some(shared) = owners.first().map(|owner| owner.shared.clone()) else { return Ok(SnapshotCounts::default()) };
    let mut parser = Parser::lenient(shared.fingerprinter.clone());
    let mut counts = SnapshotCounts::default();
    let mut line = Vec::new();
    while next_line(source, &mut line)? {
        let head = scan(&line).map_err(|_| fault("a session header in the snapshot is not valid JSON"))?.root;
        let session = head
            .member("session")
            .and_then(Value::string)
            .ok_or_else(|| fault("a session header in the snapshot has no session name"))?;
        let session = session.into_owned();
        let owner = usize::from(shared.owners.owner_of(session.as_bytes()).0);
        if let (Some(owner), Some(marks)) = (owners.get_mut(owner), head.member("marks")) {
            owner.directory.remember(&session, Marks::from_json(marks));
        }
        let mut events = 0;
        while next_line(source, &mut line)? && !line.is_empty() {
            let event = parser.parse(&line).map_err(|_| fault("a line in the snapshot is not a valid event"))?;
            let tick = shared.take_ticks(1);
            while let Some(owner) = owners.get_mut(owner)
                && let Err((core, oldest)) = restore(owner, &session, &event, tick)
            {
                evict(owners, core, oldest, EvictionCause::Bytes);
            }
            events += 1;
        }
        counts.events += events;
        counts.sessions += usize::from(events > 0);
        while shared.claim_eviction() {
            match shared.oldest() {
                Some((core, oldest)) => evict(owners, core, oldest, EvictionCause::Sessions),
                None => break,
            }
        }
    }
    Ok(counts)
}

/// Admits an event of an earlier process. If the oldest session of some core has to go first: which, and its tick.
fn restore(owner: &mut Owner, session: &str, event: &Event<'_>, tick: u64) -> Result<(), (CoreId, u64)> {
    // Who is over the cap is found by who restores.
    let mut owed = 0;
    owner.write(session, event, tick, &mut owed).map(|_| ()).map_err(|Held(core, oldest)| (core, oldest))
}

/// The line that begins here, without its end; whether there is one.
fn next_line(source: &mut dyn BufRead, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    source.read_until(b'\n', line)?;
    Ok(line.pop_if(|last| *last == b'\n').is_some())
}

fn evict(owners: &mut [&mut Owner], core: CoreId, tick: u64, cause: EvictionCause) {
    if let Some(owner) = owners.get_mut(usize::from(core.0)) {
        owner.evict_oldest_if(tick, cause);
    }
}
