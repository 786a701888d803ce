//! Follows a relay's cursor for `notify`, and reconnects after a failure.

use std::error::Error;
use std::time::{Duration, Instant};

use super::alert_tracker::FeedPhase;
use crate::client::backoff::{Backoff, WrongCellTimeout};
use crate::client::error::LinkError;
use crate::client::feed::message::{GapReason, ReceivedCursor, ServerMessage, parse_retry_delay};
use crate::client::print_notice;
use crate::client::subscription::TailSubscription;

/// A feed that lasted this long resets the delay between reconnects.
const STABLE_TIME: Duration = Duration::from_secs(1);

/// Receives a feed's events.
pub(super) trait EventSink {
    /// Receives an event, which may be a repetition.
    fn on_event(&mut self, text: &str) -> Result<(), Box<dyn Error>>;

    /// Receives a cursor that covers only events which [`Self::on_event`] has received, and the feed's phase.
    fn on_cursor_checkpoint(&mut self, cursor: &str, phase: FeedPhase) -> Result<(), Box<dyn Error>>;

    /// Returns the cursor at which a first run begins, or `None` to begin with the new events.
    fn initial_cursor(&mut self) -> Option<String> {
        None
    }

    /// Runs before each subscription, once its cursor is known.
    fn before_subscribe(&mut self) -> Result<(), Box<dyn Error>> {
        Ok(())
    }

    /// Notes that events may be missing.
    fn on_gap(&mut self, _reason: GapReason) {}
}

/// Passes the events after `cursor`, or else the new events, to `sink`. Returns only on a permanent failure.
pub(super) fn run(
    subscription: &TailSubscription<'_>,
    cursor: Option<String>,
    sink: &mut dyn EventSink,
) -> Result<(), Box<dyn Error>> {
    let mut follower = CursorFollower { subscription, sink, cursor, is_checked: false, is_lost: false, retry: None };
    let mut backoff = Backoff::default();
    let mut wrong_cell = WrongCellTimeout::default();

    loop {
        let began = Instant::now();
        let attempt = wrong_cell.check(follower.connect_and_read());
        let (why, retry) = match attempt.map_err(|error| error.downcast::<LinkError>().map(|error| *error)) {
            Ok(why) => (why.to_owned(), follower.retry.take()),
            Err(Ok(LinkError::Failed(why) | LinkError::Timeout(why))) => (why, follower.retry.take()),
            Err(Ok(LinkError::Refused(refusal))) if refusal.is_outage(follower.is_checked) => {
                let retry = refusal.retry_after;
                (LinkError::Refused(refusal).to_string(), retry)
            }
            Err(Ok(error)) => return Err(error.into()),
            Err(Err(error)) => return Err(error),
        };

        if let Some(cursor) = &follower.cursor {
            follower.sink.on_cursor_checkpoint(cursor, FeedPhase::Disconnected)?;
        }

        if !follower.is_lost {
            follower.is_lost = true;
            print_notice(&format!("{why}; trying again"));
            if began.elapsed() >= STABLE_TIME {
                backoff.reset();
            }
        }

        backoff.sleep(retry);
    }
}

struct CursorFollower<'a, 'link> {
    subscription: &'a TailSubscription<'link>,
    sink: &'a mut dyn EventSink,
    cursor: Option<String>,
    /// Whether the relay has been found to offer cursors.
    is_checked: bool,
    /// Whether the current outage has been reported.
    is_lost: bool,
    /// The reconnect delay that the relay asked for.
    retry: Option<Duration>,
}

impl CursorFollower<'_, '_> {
    /// Fails if the relay offers no cursors, or with the cause if its discovery document does not arrive.
    fn require_cursors(&self) -> Result<(), Box<dyn Error>> {
        if self.subscription.relay_offers_cursors()? {
            return Ok(());
        }

        match self.subscription.link.get("/.well-known/aep") {
            Err(LinkError::Refused(refusal)) if refusal.status == 404 => {}
            Err(error) => return Err(error.into()),
            // The relay may have just returned.
            Ok(_) if self.subscription.relay_offers_cursors()? => return Ok(()),
            Ok(_) => {}
        }

        Err("notify needs a relay that offers cursors; check --url, and that a proxy in front of the relay forwards \
             /.well-known/aep"
            .into())
    }

    /// Connects, and reads until the relay ends the feed. Returns the reason.
    fn connect_and_read(&mut self) -> Result<&'static str, Box<dyn Error>> {
        if !self.is_checked {
            self.require_cursors()?;
        }
        self.is_checked = true;

        let start = match self.cursor.take().or_else(|| self.sink.initial_cursor()) {
            Some(cursor) => cursor,
            None => self.subscription.open_at_cursor("now", false)?.1,
        };
        self.cursor = Some(start.clone());
        self.sink.before_subscribe()?;

        let (mut feed, mut cursor) = self.subscription.open_at_cursor(&start, true)?;
        let mut phase = FeedPhase::Replaying;
        let mut why = "the relay ended the stream";
        self.sink.on_cursor_checkpoint(&cursor, phase)?;

        loop {
            while let Some((received, parsed)) = feed.try_next_message() {
                match &parsed {
                    ServerMessage::Event(text) => self.sink.on_event(text)?,
                    ServerMessage::CursorGap(reason) => {
                        print_notice(&format!("gap: {reason}"));
                        self.sink.on_gap(*reason);
                    }
                    ServerMessage::Dropped(count) => {
                        print_notice(&format!("dropped: {count} events without a session"))
                    }
                    ServerMessage::Ending(reason) => why = reason,
                    ServerMessage::Gap { .. } | ServerMessage::Other => {}
                }
                self.retry = parse_retry_delay(received).or(self.retry);

                let Some(mark) = ReceivedCursor::from_message(received, &parsed) else { continue };
                let is_ending = matches!(parsed, ServerMessage::Ending(_));
                let goes_live = mark.ends_replay && !is_ending && phase != FeedPhase::Live;
                if goes_live {
                    phase = FeedPhase::Live;
                    self.is_lost = false;
                }

                cursor = mark.cursor.into_owned();
                self.sink.on_cursor_checkpoint(self.cursor.insert(cursor), phase)?;
                if goes_live {
                    print_notice("watching the relay");
                }
            }

            if !feed.wait_for_input()? {
                return Ok(why);
            }
        }
    }
}
