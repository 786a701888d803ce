//! Prints a feed's events, reports gaps and saves the positions.
//!
//! Repeats of recent events are skipped. Output is flushed before its positions are saved, and a first signal waits for
//! both.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::time::Duration;

use super::positions::FollowedSessions;
use super::positions_file::PositionsFile;
use crate::client::dedup::RecentEvents;
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, EventPosition, has_session_prefix};
use crate::client::event_output::OutputFormat;
use crate::client::feed::Feed;
use crate::client::feed::message::{ReceivedCursor, ServerMessage, parse_retry_delay};
use crate::client::terminal_escaping::escape_unprintable;
use crate::client::{interrupt, print_notice};

/// Decides whether an event is printed.
type EventSelector<'a> = dyn FnMut(&EventAttributes<'_>) -> bool + 'a;

pub(super) enum FeedEnd {
    /// The requested events have been printed.
    Done,
    /// The relay has sent everything and ended the feed.
    Ended,
    /// The feed ended early, for this reason.
    Broken(String),
}

/// How the current feed uses cursors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorPhase {
    /// It has none.
    Unused,
    /// It is replaying. Unless its first cursor was exact, later ones may still precede events that were printed.
    Replay {
        began_exact: bool,
    },
    Live,
}

/// Prints the events of one feed after another, and tracks where to resume.
pub(super) struct FeedPrinter<'a> {
    out: BufWriter<&'a mut dyn Write>,
    format: OutputFormat,
    is_raw: bool,
    is_terminal: bool,
    /// How many more events to print before exiting (`--count`).
    left: u64,
    /// The sessions that do not begin with this are ignored (`--prefix`).
    prefix: &'a str,
    sessions: FollowedSessions,
    file: Option<PositionsFile>,
    recent: RecentEvents,
    /// The reconnect delay that the relay asked for.
    retry: Option<Duration>,
    cursor: Option<String>,
    phase: CursorPhase,
    /// Whether a resume from `cursor` would repeat no printed event.
    is_cursor_exact: bool,
    /// The first session whose first printed event had a `seq` above 1, and that event's position.
    late_start: Option<(String, EventPosition)>,
}

impl<'a> FeedPrinter<'a> {
    pub(super) fn new(
        out: &'a mut dyn Write,
        format: OutputFormat,
        is_raw: bool,
        count: Option<u64>,
        prefix: &'a str,
        sessions: FollowedSessions,
        file: Option<PositionsFile>,
    ) -> Self {
        let out = BufWriter::with_capacity(64 << 10, out);
        let left = count.unwrap_or(u64::MAX);
        let is_terminal = io::stdout().is_terminal();

        Self {
            out,
            format,
            is_raw,
            is_terminal,
            left,
            prefix,
            cursor: file.as_ref().and_then(PositionsFile::cursor).map(str::to_owned),
            sessions,
            file,
            recent: RecentEvents::default(),
            retry: None,
            phase: CursorPhase::Unused,
            is_cursor_exact: true,
            late_start: None,
        }
    }

    pub(super) fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    /// Sets the cursor to resume from. `is_exact` means that a resume from it would repeat no printed event.
    pub(super) fn set_cursor(&mut self, cursor: Option<String>, is_exact: bool) {
        self.cursor = cursor;
        self.is_cursor_exact = is_exact;
    }

    /// Reads a feed with cursors, which has opened at `cursor`.
    pub(super) fn read_from_cursor(&mut self, feed: &mut Feed, cursor: String) -> io::Result<FeedEnd> {
        self.cursor = Some(cursor);
        self.phase = CursorPhase::Replay { began_exact: self.is_cursor_exact };
        let end = self.read_and_print_feed(feed, &mut |_| true);
        self.phase = CursorPhase::Unused;
        end
    }

    /// Prints events that were read ahead, even if [`Self::mark_replay_as_seen`] has seen them.
    pub(super) fn print_events(&mut self, events: impl IntoIterator<Item = String>) -> io::Result<()> {
        for text in events {
            if self.left > 0 {
                let attrs = EventAttributes::read(&text);
                self.recent.insert(&attrs.source, &attrs.id);
                self.record_printed(&attrs);
                self.format.print_event(&mut self.out, &text, &attrs)?;
            }
        }
        self.out.flush()
    }

    fn record_printed(&mut self, printed: &EventAttributes<'_>) {
        self.left -= 1;
        self.is_cursor_exact = false;
        if let Some(position) = printed.position {
            let is_new = self.sessions.advance_position(&printed.session, position);
            if is_new && position.seq > 1 && self.late_start.is_none() {
                self.late_start = Some((printed.session.to_string(), position));
            }
        }
    }

    /// Returns a session that was not printed from its beginning, and its first printed position.
    pub(super) const fn late_start(&self) -> Option<&(String, EventPosition)> {
        self.late_start.as_ref()
    }

    pub(super) fn followed_sessions(&self) -> &FollowedSessions {
        &self.sessions
    }

    pub(super) fn retry_delay(&self) -> Option<Duration> {
        self.retry
    }

    pub(super) fn remaining_event_count(&self) -> u64 {
        self.left
    }

    /// Flushes the output, then saves the positions.
    pub(super) fn flush_and_save_positions(&mut self) -> io::Result<()> {
        self.out.flush()?;
        let Some(file) = &mut self.file else { return Ok(()) };
        let cursor = if self.is_cursor_exact { self.cursor.as_deref() } else { None };
        file.save(&mut self.sessions, cursor)
    }

    /// Halves the number of positions sent in `from`. Returns false if none was being sent.
    pub(super) fn halve_resume_positions(&mut self) -> bool {
        self.sessions.halve_resume_positions()
    }

    /// Marks the events of a replay as seen without printing them, except in sessions that already have a position.
    /// The positions change only if the replay completes. Passes each event to `observe`, and returns the last cursor.
    pub(super) fn mark_replay_as_seen(
        &mut self,
        mut replay: Feed,
        observe: &mut dyn FnMut(&str, &EventAttributes<'_>),
    ) -> Result<Option<String>, LinkError> {
        let mut skipped = FollowedSessions::default();
        let mut cursor = None;

        loop {
            while let Some((received, parsed)) = replay.try_next_message() {
                if let Some(mark) = ReceivedCursor::from_message(received, &parsed).filter(|mark| mark.ends_replay) {
                    cursor = Some(mark.cursor.into_owned());
                }

                let text = match parsed {
                    ServerMessage::Event(text) => text,
                    ServerMessage::Ending(reason) => return Err(LinkError::Failed(reason.to_owned())),
                    _ => continue,
                };

                let attrs = EventAttributes::read(&text);
                if !has_session_prefix(&attrs.session, self.prefix) {
                    continue;
                }
                observe(&text, &attrs);
                match attrs.position {
                    _ if self.sessions.position(&attrs.session).is_some() => {}
                    Some(position) => _ = skipped.advance_position(&attrs.session, position),
                    None => _ = self.recent.insert(&attrs.source, &attrs.id),
                }
            }

            if !replay.wait_for_input()? {
                self.sessions.advance_all(&skipped.all_positions());
                return Ok(cursor);
            }
        }
    }

    /// Marks the events up to each position as seen.
    pub(super) fn mark_seen_up_to(&mut self, positions: &[(String, EventPosition)]) {
        positions.iter().for_each(|(session, position)| _ = self.sessions.advance_position(session, *position));
    }

    /// Reads a feed to its end and prints the events that `is_wanted` selects.
    pub(super) fn read_and_print_feed(
        &mut self,
        feed: &mut Feed,
        is_wanted: &mut EventSelector<'_>,
    ) -> io::Result<FeedEnd> {
        let mut why = None;
        loop {
            let deferred = interrupt::defer_exit();
            while let Some((received, parsed)) = feed.try_next_message() {
                if let ServerMessage::Ending(reason) = parsed {
                    why = Some(reason);
                }
                self.handle_message(received, &parsed, is_wanted)?;
                self.retry = parse_retry_delay(received).or(self.retry);

                if self.phase != CursorPhase::Unused
                    && let Some(mark) = ReceivedCursor::from_message(received, &parsed)
                {
                    if mark.ends_replay {
                        self.phase = CursorPhase::Live;
                    }
                    let is_exact = self.phase != CursorPhase::Replay { began_exact: false };
                    self.set_cursor(Some(mark.cursor.into_owned()), is_exact);
                }

                if self.left == 0 {
                    break;
                }
            }

            self.flush_and_save_positions()?;
            drop(deferred);
            if self.left == 0 {
                return Ok(FeedEnd::Done);
            }

            match feed.wait_for_input() {
                Ok(true) => {}
                Ok(false) => return Ok(why.map_or(FeedEnd::Ended, |why| FeedEnd::Broken(why.to_owned()))),
                // A reconnect would bring the same oversized event.
                Err(error @ LinkError::Refused(_)) => return Err(io::Error::other(error)),
                Err(error) => return Ok(FeedEnd::Broken(why.map_or_else(|| error.to_string(), str::to_owned))),
            }
        }
    }

    fn handle_message(
        &mut self,
        received: &[u8],
        parsed: &ServerMessage<'_>,
        is_wanted: &mut EventSelector<'_>,
    ) -> io::Result<()> {
        match parsed {
            ServerMessage::Event(text) => {
                let attrs = EventAttributes::read(text);
                if !has_session_prefix(&attrs.session, self.prefix)
                    || !is_wanted(&attrs)
                    || !self.recent.insert(&attrs.source, &attrs.id)
                {
                    return Ok(());
                }
                self.record_printed(&attrs);
                if !self.is_raw {
                    return self.format.print_event(&mut self.out, text, &attrs);
                }
            }
            ServerMessage::Gap { session, .. } if !has_session_prefix(session, self.prefix) => return Ok(()),
            ServerMessage::Gap { session, earliest } => {
                let range = match self.sessions.position(session) {
                    Some(last) if last < *earliest => format!("after {last} and before {earliest}"),
                    Some(last) => format!("after {last}"),
                    None => format!("before {earliest}"),
                };
                self.print_notice(&format!("gap in {session}: events {range} may be missing"))?;
            }
            ServerMessage::Dropped(count) => {
                self.print_notice(&format!(
                    "dropped: {count} debug or info events, because this command read too slowly"
                ))?;
            }
            ServerMessage::CursorGap(reason) => self.print_notice(&format!("gap: {reason}"))?,
            ServerMessage::Ending(_) | ServerMessage::Other => {}
        }

        if self.is_raw && self.is_terminal {
            for line in String::from_utf8_lossy(received).lines() {
                writeln!(self.out, "{}", escape_unprintable(line))?;
            }
        } else if self.is_raw {
            self.out.write_all(received)?;
            if !received.ends_with(b"\n") {
                self.out.write_all(b"\n")?;
            }
        }
        Ok(())
    }

    /// Prints a notice, after flushing the events that precede it.
    fn print_notice(&mut self, text: &str) -> io::Result<()> {
        self.out.flush()?;
        print_notice(text);
        Ok(())
    }
}
