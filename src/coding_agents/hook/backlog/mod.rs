//! The file that keeps events until the relay has accepted them.
//!
//! All sessions of one agent, relay and session prefix share a backlog, so any later hook finds the last events of
//! a session that has ended. An event is stored before it is sent, because its hook can be ended at any moment.
//!
//! The first line names the format's version. Every other line holds an event's CRC-32 in hex, a space and the event.
//! The file is only appended to, replaced by a rename or removed, always under a lock that is never held during a
//! request. `backlog_delivery.rs` publishes the events, and `restrictions.rs` lowers those that precede a change.
//!
//! A damaged line is dropped, and a file of an unknown version is renamed to end in `.unreadable`. The file is not
//! synced.

mod drain;
mod erasure;
mod lock;
mod restrictions;

use std::borrow::Cow;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::content_filter::short_hash;
use super::{HookResult, private_files};
use crate::base::text_encoding;
use crate::cli::{CodingAgent, HookCommand};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::event_attributes::attribute_text;
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::value_at;
pub(super) use erasure::{erase_events, sessions_with_unsent_events};
pub(super) use lock::SendingLock;
pub(super) use restrictions::{CommandChange, lower_event, restrict_backlogs};

const FORMAT: &str = "aep-relay hook backlog ";
const VERSION: u32 = 1;
/// When the file has reached this size, its oldest events are dropped until three quarters remain.
const BYTES_MAX: usize = 8 << 20;
/// Hooks exceed [`BYTES_MAX`] by a few events at most. A file of this size is not theirs, and is not read.
const READ_BYTES_MAX: u64 = 4 * BYTES_MAX as u64;
/// The length of a line's checksum and space.
const PREFIX_BYTES: usize = 9;

pub(super) struct EventBacklog {
    path: PathBuf,
}

/// Events that were removed from a backlog without being sent.
pub(super) struct BacklogLoss {
    /// The `error.type` of the event that reports it.
    pub(super) kind: &'static str,
    /// The number of events or damaged lines, if it is known.
    pub(super) count: Option<usize>,
    /// A description that contains no path.
    pub(super) message: String,
}

impl EventBacklog {
    pub(super) fn new(command: &HookCommand) -> HookResult<Self> {
        Ok(Self { path: private_files::state_directory("backlog")?.join(backlog_name(command) + ".events") })
    }

    /// Returns the file's path for a message.
    pub(super) fn display_path(&self) -> String {
        self.path.display().to_string()
    }

    fn lock(&self) -> io::Result<File> {
        private_files::lock(&self.path.with_extension("lock"))
    }

    /// Returns the file's bytes, or none if there is no file. The caller holds the lock.
    fn read_bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            opened => _ = opened?.take(READ_BYTES_MAX).read_to_end(&mut bytes)?,
        }
        Ok(bytes)
    }

    /// Adds events at the end.
    pub(super) fn append(&self, events: &[String]) -> io::Result<()> {
        let _lock = self.lock()?;
        let file = private_files::open_or_create_private(&self.path)?;
        let length = file.metadata()?.len();
        let mut last = [b'\n'];
        let mut text = String::new();
        match length.checked_sub(1) {
            Some(end) => file.read_exact_at(&mut last, end)?,
            None => text = file_header(),
        }
        // A truncated line must not damage the next one.
        text.extend((last != [b'\n']).then_some('\n'));
        for event in events {
            text += &encode_line(event);
        }
        let undo = || if length == 0 { fs::remove_file(&self.path) } else { file.set_len(length) };
        file.write_all_at(text.as_bytes(), length).inspect_err(|_| drop(undo()))
    }

    /// Passes the intact events to `select`, oldest first, and collects what it returns.
    fn filter_map_events<T>(&self, mut select: impl FnMut(&str) -> Option<T>) -> io::Result<Vec<T>> {
        let bytes = self.lock().and_then(|_lock| self.read_bytes())?;
        let Ok(lines) = BacklogLine::parse_all(&bytes) else { return Ok(Vec::new()) };
        Ok(lines.iter().filter_map(|line| select(line.event?.1)).collect())
    }

    /// Returns a session's events, oldest first.
    pub(super) fn session_events(&self, session: &str) -> io::Result<Vec<String>> {
        self.filter_map_events(|event| (event_session(event) == session).then(|| event.to_owned()))
    }

    /// Returns each session with its oldest event.
    fn oldest_event_per_session(&self) -> io::Result<Vec<(String, String)>> {
        let mut seen = HashSet::new();
        self.filter_map_events(|event| {
            let session = event_session(event);
            seen.insert(session.clone()).then(|| (session, event.to_owned()))
        })
    }

    /// Removes events. Damaged lines stay, so that [`Self::repair`] reports them.
    pub(super) fn remove_events(&self, events: &[String]) -> io::Result<()> {
        let checksums: HashSet<u32> = events.iter().map(|event| crc32fast::hash(event.as_bytes())).collect();
        let is_listed =
            |(checksum, event): (u32, &str)| checksums.contains(&checksum) && events.iter().any(|sent| sent == event);
        let _lock = self.lock()?;
        let bytes = self.read_bytes()?;
        let Ok(mut lines) = BacklogLine::parse_all(&bytes) else { return Ok(()) };
        lines.retain(|line| !line.event.is_some_and(is_listed));
        self.rewrite(&lines, &[])
    }

    /// Replaces each event with what `change` returns for it. Damaged lines stay.
    fn map_events(&self, change: impl Fn(&str) -> Cow<'_, str>) -> io::Result<()> {
        let _lock = self.lock()?;
        let bytes = self.read_bytes()?;
        let Ok(mut lines) = BacklogLine::parse_all(&bytes) else { return Ok(()) };

        let changed: Vec<_> = lines.iter().map(|line| Some(encode_line(&change(line.event?.1)))).collect();
        let mut is_changed = false;
        for (line, text) in lines.iter_mut().zip(&changed) {
            let new = text.as_ref().map_or(line.bytes, |text| text.trim_ascii_end().as_bytes());
            is_changed |= new != line.bytes;
            line.bytes = new;
        }
        if is_changed { self.rewrite(&lines, &[]) } else { Ok(()) }
    }

    /// Returns whether the file is full or lacks this version's header. It reads only the header, so that a large
    /// backlog does not delay the hooks that wait to store their events.
    pub(super) fn needs_repair_before_append(&self) -> bool {
        let Ok((_lock, file)) = self.lock().and_then(|lock| Ok((lock, File::open(&self.path)?))) else { return false };
        let mut start = vec![0; file_header().len()];
        let has_header = file.read_exact_at(&mut start, 0).is_ok() && start == file_header().as_bytes();
        !has_header
            || file.metadata().is_ok_and(|file| file.len() >= BYTES_MAX as u64 || file.len() == start.len() as u64)
    }

    pub(super) fn has_damaged_lines(&self) -> bool {
        let bytes = self.lock().and_then(|_lock| self.read_bytes()).unwrap_or_default();
        BacklogLine::parse_all(&bytes).is_ok_and(|lines| lines.iter().any(|line| line.event.is_none()))
    }

    /// Drops damaged lines, and the oldest events of a full file. Moves a file aside that this version cannot read.
    /// `report` returns the event for each loss, which enters the file in the same step as the loss.
    pub(super) fn repair(&self, mut report: impl FnMut(&BacklogLoss) -> io::Result<String>) -> io::Result<()> {
        let _lock = self.lock()?;
        let bytes = self.read_bytes()?;
        let mut lines = match BacklogLine::parse_all(&bytes) {
            Ok(lines) => lines,
            Err(reason) => {
                let message = format!("the backlog {reason}, so it was not sent but renamed to end in .unreadable");
                let event = report(&BacklogLoss { kind: "backlog_unreadable", count: None, message })?;
                fs::rename(&self.path, self.path.with_extension("unreadable"))?;
                return self.rewrite(&[], &[event]);
            }
        };

        let mut losses = Vec::new();
        // The file is removed with its last event, so an empty one has lost its content, as after a power failure.
        if lines.is_empty() && self.path.exists() {
            let message = "the backlog was damaged; the file was empty".to_owned();
            losses.push(BacklogLoss { kind: "backlog_damaged", count: None, message });
        }

        let damaged = lines.extract_if(.., |line| line.event.is_none()).count();
        if damaged > 0 {
            let message = format!("the backlog was damaged; unreadable lines dropped: {damaged}");
            losses.push(BacklogLoss { kind: "backlog_damaged", count: Some(damaged), message });
        }

        let mut size: usize = lines.iter().map(|line| line.bytes.len() + 1).sum();
        if size >= BYTES_MAX {
            let is_excess = |line: &&BacklogLine<'_>| {
                let is_excess = size > BYTES_MAX / 4 * 3;
                size -= line.bytes.len() + 1;
                is_excess
            };
            let dropped = lines.iter().take_while(is_excess).count();
            lines.drain(..dropped);
            let message = format!("the backlog reached {} MiB; oldest events dropped: {dropped}", BYTES_MAX >> 20);
            losses.push(BacklogLoss { kind: "backlog_full", count: Some(dropped), message });
        }

        let events = losses.iter().map(report).collect::<io::Result<Vec<String>>>()?;
        if events.is_empty() { Ok(()) } else { self.rewrite(&lines, &events) }
    }

    /// Replaces the file atomically with `lines` and new `events`, or removes it if there are none. The caller holds
    /// the lock.
    fn rewrite(&self, lines: &[BacklogLine<'_>], events: &[String]) -> io::Result<()> {
        if lines.is_empty() && events.is_empty() {
            return fs::remove_file(&self.path)
                .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) });
        }
        let mut bytes = file_header().into_bytes();
        for line in lines {
            bytes.extend_from_slice(line.bytes);
            bytes.push(b'\n');
        }
        bytes.extend(events.iter().flat_map(|event| encode_line(event).into_bytes()));
        replace_atomically(&self.path, bytes, FileKind::PrivateProgress)
            .map_err(|error| io::Error::other(format!("cannot write {}: {error}", self.display_path())))
    }
}

/// Returns the name of a command's backlog file, without its extension.
fn backlog_name(command: &HookCommand) -> String {
    backlog_name_for(command.agent, &command.url, &command.session_prefix)
}

fn backlog_name_for(agent: CodingAgent, url: &RelayUrl, session_prefix: &str) -> String {
    format!("{}-{}", agent.name(), short_hash(format!("{url} {session_prefix}").as_bytes()))
}

/// Returns an event's session, or "" if it has none. Every hook calls this for the whole file, so it parses only that
/// value. Hooks write the attribute before the payload, and their only event without it has an empty payload.
pub(super) fn event_session(event: &str) -> String {
    const NAME: &str = r#""session":"#;
    let value = event.find(NAME).and_then(|start| value_at(event, start + NAME.len()));
    value.map(|value| attribute_text(value).into_owned()).unwrap_or_default()
}

fn encode_line(event: &str) -> String {
    format!("{:08x} {event}\n", crc32fast::hash(event.as_bytes()))
}

fn file_header() -> String {
    format!("{FORMAT}{VERSION}\n")
}

struct BacklogLine<'a> {
    bytes: &'a [u8],
    /// The checksum and the event, unless the line is damaged.
    event: Option<(u32, &'a str)>,
}

impl<'a> BacklogLine<'a> {
    /// Splits a file into its lines after the header. A damaged header is a damaged line like any other. The error
    /// completes a sentence about the file.
    fn parse_all(file: &'a [u8]) -> Result<Vec<Self>, String> {
        if file.len() as u64 >= READ_BYTES_MAX {
            return Err(format!("is larger than {} MiB", READ_BYTES_MAX >> 20));
        }
        let mut start = 0;
        let lines = memchr::memchr_iter(b'\n', file).chain([file.len()]).map(|end| {
            let line = file[start..end].trim_ascii();
            start = end + 1;
            line
        });
        let mut lines = lines.filter(|line| !line.is_empty()).peekable();
        let version = lines
            .peek()
            .and_then(|line| text_encoding::decode_verbatim(line).ok()?.strip_prefix(FORMAT)?.parse::<u32>().ok());
        match version {
            Some(VERSION) => _ = lines.next(),
            Some(version) => return Err(format!("has format version {version}, which this release cannot read")),
            None => {}
        }
        Ok(lines.map(|bytes| Self { bytes, event: Self::verify(bytes) }).collect())
    }

    fn verify(line: &[u8]) -> Option<(u32, &str)> {
        let (prefix, event) = str::from_utf8(line).ok()?.split_at_checked(PREFIX_BYTES)?;
        let checksum = u32::from_str_radix(prefix.strip_suffix(' ')?, 16).ok()?;
        (crc32fast::hash(event.as_bytes()) == checksum).then_some((checksum, event))
    }
}
