//! `aep-relay tail`: follows events, and resumes after a reconnect.
//!
//! If the relay offers cursors, one cursor resumes every session. Other relays replay only the sessions named in
//! `from`. With those relays, sessions that began while `tail` was disconnected are read from a second stream
//! (`catch_up.rs`), provided that an unknown session is certain to be new. That holds with `--from all` or `--last`,
//! after the relay was restarted or replaced, and with `--positions`, whose first run records the sessions that already
//! exist. An event that arrives twice is printed once (`client/dedup.rs`).
//!
//! A 404 is an error before the first connection, and an outage afterwards, because some proxies answer 404 while their
//! relay is down. If `tail` starts before its relay, it prints everything that the relay holds once it is up. It works
//! without `/.well-known/aep`.
//!
//! If a relay with cursors replaces one without them, or the reverse, `tail` reports a `gap`. It resumes the sessions
//! that it knows, and prints all events of the others. That also happens if a proxy begins or ceases to forward
//! `/.well-known/aep`. If an agent restarts `seq` meanwhile without increasing its `epoch`, that gap includes its
//! events up to the known position.

mod catch_up;
mod feed_printer;
mod history;
mod latest_events;
mod older_events;
mod positions;
mod positions_file;
mod positions_journal;
mod sessions_from_replay;

use std::error::Error;
use std::io::Write;
use std::time::{Duration, Instant};

use crate::cli::{TailCommand, TailFrom};
use crate::client::backoff::{Backoff, WrongCellTimeout};
use crate::client::error::LinkError;
use crate::client::event_attributes::EventPosition;
use crate::client::event_output::{OutputFormat, format_duration};
use crate::client::feed::Feed;
use crate::client::feed::message::GapReason;
use crate::client::http_client::percent_encode;
use crate::client::relay_link::RelayLink;
use crate::client::subscription::{FROM_BYTES_MAX, TailSubscription};
use crate::client::{interrupt, print_notice};
use crate::wire::json::{integer, value_at};
use catch_up::CatchUp;
use feed_printer::{FeedEnd, FeedPrinter};
use history::HistoryClient;
use latest_events::LatestEvents;
use positions::SavedPosition;
use positions_file::PositionsFile;

/// A feed that lasted this long, or brought an event, resets the delay between reconnects.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// How a feed ended, or why it could not be opened ([`LinkError`]) or printed.
type FeedResult = Result<FeedEnd, Box<dyn Error>>;

/// Follows events until `--count` is reached or the output is closed.
pub(super) fn run(
    link: &RelayLink,
    args: &TailCommand,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<u8, Box<dyn Error>> {
    interrupt::exit_when_output_closes()?;
    let selection = args.selection();
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let subscription = TailSubscription::new(link, &selection)?.with_websocket(args.ws).with_prefix(prefix);

    // A saved cursor is valid only for the same filter and prefix.
    let selected = format!("{}{prefix}", subscription.filter);
    let mut file = args.positions.as_ref().map(|path| PositionsFile::new(path, &selected));
    let saved = file.as_mut().map(PositionsFile::load).transpose()?.flatten();
    let _merge = file.as_ref().map(PositionsFile::start_merging).transpose()?;

    let is_first_run = saved.is_none();
    let mut sessions = saved.unwrap_or_default();
    if sessions.count() == 0 {
        for (session, epoch, seq) in args.start_positions() {
            sessions.advance_position(session, EventPosition { epoch, seq });
        }
    }

    let from_all = *args.start() == TailFrom::All || (args.no_follow && *args.start() == TailFrom::Latest);
    let mut tail = TailRun {
        subscription,
        is_raw: args.raw,
        follows: !args.no_follow,
        last: args.last,
        wants_everything: from_all || args.positions.is_some() || args.last.is_some(),
        skips_history: args.positions.is_some() && !from_all && is_first_run,
        follower: FeedPrinter::new(out, format, args.raw, args.count, prefix, sessions, file),
        lost: None,
        connected: None,
        was_connected: false,
        is_relay_replaced: false,
        reported_cell: None,
    };
    let follower = &tail.follower;
    let has_starting_point =
        args.last.is_some() || follower.cursor().is_some() || follower.followed_sessions().count() > 0;
    tail.follow_with_reconnects()?;
    // A run that does not follow may have opened no live feed.
    tail.report_cell();
    if args.no_follow && !has_starting_point {
        older_events::report_if_missing(&tail.subscription, &tail.follower);
    }
    Ok(0)
}

/// The state of one run of `tail`.
struct TailRun<'a, 'out> {
    subscription: TailSubscription<'a>,
    follower: FeedPrinter<'out>,
    is_raw: bool,
    follows: bool,
    /// The count of `--last`, until those events have been printed.
    last: Option<u64>,
    /// Whether a session without a position is printed from its first retained event.
    wants_everything: bool,
    /// Whether the positions of the existing sessions are still to be recorded.
    skips_history: bool,
    /// When the current outage began.
    lost: Option<Instant>,
    /// When the current attempt connected.
    connected: Option<Instant>,
    was_connected: bool,
    /// Whether a relay with cursors has replaced one without, or the reverse, and `tail` has not caught up with it.
    is_relay_replaced: bool,
    reported_cell: Option<String>,
}

impl TailRun<'_, '_> {
    fn follow_with_reconnects(&mut self) -> Result<(), Box<dyn Error>> {
        let mut backoff = Backoff::default();
        let mut wrong_cell = WrongCellTimeout::default();
        loop {
            let left = self.follower.remaining_event_count();
            let attempt = wrong_cell.check(self.connect_and_print());
            let (why, retry) = match attempt.map_err(|error| error.downcast::<LinkError>().map(|error| *error)) {
                Ok(FeedEnd::Done) => return Ok(()),
                Ok(FeedEnd::Ended) if !self.follows => return Ok(()),
                Ok(FeedEnd::Ended) => ("the relay ended the stream".to_owned(), self.follower.retry_delay()),
                Ok(FeedEnd::Broken(why)) => (why, self.follower.retry_delay()),
                Err(Ok(LinkError::Refused(refusal)))
                    if refusal.code == "limit-exceeded" && self.follower.halve_resume_positions() =>
                {
                    continue;
                }
                Err(Ok(LinkError::Refused(refusal))) if refusal.is_outage(self.was_connected) => {
                    let retry = refusal.retry_after;
                    (LinkError::Refused(refusal).to_string(), retry)
                }
                Err(Ok(LinkError::Failed(why) | LinkError::Timeout(why))) => (why, None),
                Err(Ok(error)) => return Err(error.into()),
                Err(Err(error)) => return Err(error),
            };

            if !self.follows {
                return Err(format!("{why}; the output is incomplete").into());
            }

            if self.connected.take().is_some_and(|since| since.elapsed() >= STABLE_TIME)
                || self.follower.remaining_event_count() < left
            {
                backoff.reset();
            }

            if self.lost.is_none() {
                self.lost = Some(Instant::now());
                print_notice(&format!("{}{why}; trying again", if self.was_connected { "disconnected: " } else { "" }));
            }
            backoff.sleep(retry);
        }
    }

    /// Connects, and prints events until the feed ends.
    fn connect_and_print(&mut self) -> FeedResult {
        // `--raw` shows the stream that the protocol defines.
        let has_cursors = !self.is_raw && self.relay_offers_cursors()?;
        let had_cursors = self.follower.cursor().is_some();
        if self.was_connected && has_cursors != had_cursors && !self.is_relay_replaced {
            self.is_relay_replaced = true;
            print_notice(&format!("gap: {}", GapReason::UnknownCursor));
        }

        if !has_cursors {
            self.follower.set_cursor(None, false);
        }

        if let Some(count) = self.last {
            self.print_latest_events(count, has_cursors)?;
            self.last = None;
            if !self.follows || self.follower.remaining_event_count() == 0 {
                return Ok(FeedEnd::Done);
            }
        }

        if self.skips_history {
            self.skip_history(has_cursors)?;
            self.skips_history = false;
            // Subscribing can take long, and the starting point must survive an interrupt during that time.
            let _deferred = interrupt::defer_exit();
            self.follower.flush_and_save_positions()?;
        }

        match (has_cursors, self.follows, self.follower.followed_sessions().count()) {
            (true, ..) => self.follow_cursor(),
            (false, true, _) => self.follow_without_cursors(),
            (false, false, 0) => {
                Ok(self.follower.read_and_print_feed(&mut self.subscription.open_replay()?, &mut |_| true)?)
            }
            (false, false, _) => self.print_replay_after_positions(),
        }
    }

    /// Returns whether the relay offers cursors. A proxy's 404 during an outage looks like a relay without them, so a
    /// cursor is given up only if the answer is the same after the relay has accepted a subscription.
    fn relay_offers_cursors(&self) -> Result<bool, LinkError> {
        let subscription = &self.subscription;
        let has_cursors = subscription.relay_offers_cursors()?;
        if has_cursors || self.follower.cursor().is_none() {
            return Ok(has_cursors);
        }

        // The reference relay would not confirm a live stream until it has something to send.
        drop(if subscription.ws { subscription.open_websocket(None) } else { subscription.open_stream("&live=0") }?);
        subscription.relay_offers_cursors()
    }

    fn print_latest_events(&mut self, count: u64, has_cursors: bool) -> Result<(), Box<dyn Error>> {
        let mut latest = LatestEvents::new(count);
        let cursor = if has_cursors {
            let notes = latest.read_history(&self.subscription)?;
            if notes.is_damaged {
                print_notice("gap: the relay left out events that are damaged in its history, or may have lost some");
            }
            notes.cursor
        } else {
            self.follower.mark_replay_as_seen(self.subscription.open_replay()?, &mut |text, attrs| {
                latest.add_candidate(text, attrs)
            })?
        };
        self.follower.print_events(latest.into_events())?;
        self.follower.set_cursor(cursor, false);
        Ok(())
    }

    /// Records the positions of the existing sessions. A relay that started while `tail` was waiting for it has only
    /// new events, so nothing is skipped.
    fn skip_history(&mut self, has_cursors: bool) -> Result<(), LinkError> {
        let has_positions = self.follower.followed_sessions().count() > 0;
        if has_cursors && !has_positions && self.subscription.has_session_index()? {
            return self.skip_history_via_session_list();
        }
        let history = if has_cursors {
            self.subscription.open_at_cursor("start", false)?.0
        } else {
            self.subscription.open_replay()?
        };
        if self.is_relay_new() {
            return Ok(());
        }
        let cursor = self.follower.mark_replay_as_seen(history, &mut |_, _| {})?;
        // Positions from `--from` are still to be replayed.
        let cursor = if has_positions { None } else { cursor };
        self.follower.set_cursor(cursor, true);
        Ok(())
    }

    /// Does the work of [`Self::skip_history`] without a replay.
    fn skip_history_via_session_list(&mut self) -> Result<(), LinkError> {
        let mut history = HistoryClient::new(&self.subscription);
        let positions = history.fetch_last_session_positions()?;
        if !self.is_relay_new() {
            self.follower.mark_seen_up_to(&positions);
            self.follower.set_cursor(history.into_page_info().cursor, true);
        }
        Ok(())
    }

    fn follow_cursor(&mut self) -> FeedResult {
        let start = match self.follower.cursor() {
            Some(cursor) => cursor.to_owned(),
            None if self.follower.followed_sessions().count() > 0 => {
                // The cursor is taken first, so that it covers whatever is published during the replay.
                let (_, cursor) = self.subscription.open_at_cursor("now", false)?;
                match self.print_replay_after_positions()? {
                    FeedEnd::Ended => self.follower.set_cursor(Some(cursor.clone()), false),
                    end => return Ok(end),
                }
                cursor
            }
            None if self.wants_everything || self.is_relay_new() => "start".to_owned(),
            None => "now".to_owned(),
        };
        let (mut feed, opening) = self.subscription.open_at_cursor(&start, self.follows)?;
        self.report_reconnect(true);
        self.end_outage();
        Ok(self.follower.read_from_cursor(&mut feed, opening)?)
    }

    /// Prints the retained events after the known positions, and then those of the other sessions if they are wanted.
    fn print_replay_after_positions(&mut self) -> FeedResult {
        let plan = self.plan_catch_up(self.wants_everything || self.is_relay_new());
        let mut resumed = self.follower.followed_sessions().resume_positions();
        // If its filter names one session, `live=0` replays all of that session unless `from` has a position for it.
        if let Some(named) = self.subscription.sessions_named_in_filter() {
            resumed.retain(|known| named.contains(&known.session));
        }

        let mut rest = resumed.as_slice();
        while !rest.is_empty() {
            let mut count = rest.len();
            while count > 1 && percent_encode(&positions_json(&rest[..count])?).len() > FROM_BYTES_MAX {
                count /= 2;
            }

            let mut feed = self
                .subscription
                .open_stream(&format!("&live=0&from={}", percent_encode(&positions_json(&rest[..count])?)))?;
            match self.follower.read_and_print_feed(&mut feed, &mut |_| true)? {
                FeedEnd::Ended => rest = &rest[count..],
                end => return Ok(end),
            }
        }

        let Some(mut plan) = plan else { return Ok(FeedEnd::Ended) };
        Ok(self
            .follower
            .read_and_print_feed(&mut self.subscription.open_replay()?, &mut |event| plan.was_event_missed(event))?)
    }

    /// Follows a relay without cursors. Opens the live feed, catches up on the sessions that it does not resume, and
    /// then reads it.
    fn follow_without_cursors(&mut self) -> FeedResult {
        let is_first = self.follower.followed_sessions().count() == 0;
        let resumed = self.follower.followed_sessions().resume_positions();
        let from = match (resumed.is_empty(), is_first && self.wants_everything) {
            (true, true) => Some("\"all\"".to_owned()),
            (true, false) => None,
            (false, _) => Some(positions_json(&resumed)?),
        };
        let parameter =
            from.as_ref().map(|from| format!("&from={}", percent_encode(from.trim_matches('"')))).unwrap_or_default();

        // A WebSocket has no limit on the size of `from`.
        let mut feed: Feed = if self.subscription.ws || parameter.len() > FROM_BYTES_MAX {
            self.subscription.open_websocket(from.as_deref().map(|from| ("from", from)))?
        } else {
            self.subscription.open_stream(&parameter)?
        };

        let is_behind = if self.wants_everything { !is_first } else { self.is_relay_new() };
        let missed = self
            .plan_catch_up(is_behind)
            .map(|plan| self.subscription.open_replay().map(|feed| (feed, plan)))
            .transpose()?;
        self.report_reconnect(self.wants_everything || is_behind);

        if let Some((mut missed, mut plan)) = missed {
            match self.follower.read_and_print_feed(&mut missed, &mut |event| plan.was_event_missed(event))? {
                FeedEnd::Ended => {}
                end => return Ok(end),
            }
        }

        self.end_outage();
        Ok(self.follower.read_and_print_feed(&mut feed, &mut |_| true)?)
    }

    fn plan_catch_up(&self, includes_new_sessions: bool) -> Option<CatchUp> {
        let sessions = self.follower.followed_sessions();
        let count = sessions.count() - sessions.resume_positions().len();
        if count > 0 {
            print_notice(&format!(
                "cannot resume {count} of the sessions, so tail is rereading all retained events; older events may be \
                 missing"
            ));
        }
        CatchUp::plan_if_needed(sessions, includes_new_sessions)
    }

    /// Reports which cell the output covers, at first and after each change. With a key, the relay refuses instead of
    /// leaving events out.
    fn report_cell(&mut self) {
        if !self.subscription.names_key()
            && let Some(cell) = self.subscription.link.cell()
            && self.reported_cell.as_ref() != Some(&cell)
        {
            print_notice(&format!("showing only the cell {cell}; for another, end the URL in /cell/NAME"));
            self.reported_cell = Some(cell);
        }
    }

    /// Reports the end of an outage. `is_whole` is true if sessions that began during it are read from their start.
    fn report_reconnect(&mut self, is_whole: bool) {
        if let Some(lost) = self.lost {
            let after = format_duration(lost.elapsed().as_secs_f64() * 1000.0);
            print_notice(&match (self.was_connected, is_whole) {
                (false, _) => format!("connected after {after}"),
                (true, true) => format!("reconnected after {after}"),
                (true, false) => format!(
                    "reconnected after {after}; for sessions that began while tail was disconnected, only new events \
                     are shown"
                ),
            });
        }
        self.report_cell();
        self.was_connected = true;
        self.connected = Some(Instant::now());
    }

    /// Records that `tail` has caught up.
    fn end_outage(&mut self) {
        self.lost = None;
        self.is_relay_replaced = false;
    }

    /// Returns whether the relay has started, or has replaced another, while `tail` had no connection.
    fn is_relay_new(&self) -> bool {
        self.is_relay_replaced || self.relay_started_while_disconnected()
    }

    fn relay_started_while_disconnected(&self) -> bool {
        let Some(since) = self.lost else { return false };
        let health = self.subscription.link.get("/healthz").unwrap_or_default();
        let uptime = value_at(&health, 0).and_then(|health| integer(health.member("uptime_s")?.text));

        // The reference relay rounds its uptime to the nearest second.
        let outage = (since.elapsed() + Duration::from_millis(500)).as_secs();
        uptime.and_then(|seconds| u64::try_from(seconds).ok()).is_some_and(|uptime| uptime <= outage)
    }
}

fn positions_json(positions: &[SavedPosition]) -> Result<String, Box<dyn Error>> {
    Ok(simd_json::to_string(positions)?)
}
