//! `aep-relay notify`: follows a relay, and posts to ntfy, Slack or a webhook when an agent waits or a run ends.
//!
//! One thread follows the relay's cursor (`cursor_follower.rs`) and updates the tracker (`alert_tracker.rs`), which
//! lists what is still to be reported. A second thread sends what is due. It consults the tracker again before each
//! retry, so a question that is answered during an outage of the destination is never sent. A third thread holds
//! questions (`question_hold.rs`). A fourth clears the ntfy messages of closed questions (`ntfy_clear.rs`).
//!
//! The relay's list of open questions corrects the tracker at every start and after a gap (`open_questions.rs`).
//!
//! With `--filter` there is no tracker. The first thread posts each event before it reads the next, so the backlog
//! stays in the relay.
//!
//! Invariant: no log line or error contains the destination's URL, its response, the proxy's URL or a signing secret.
//!
//! A crash can repeat a message. The command exits with status 1 if the relay refuses its token or filter, or if
//! `--state` is unusable.

mod alert;
mod alert_tracker;
mod cursor_follower;
pub(super) mod delivery_test;
mod destination;
mod message;
mod ntfy_clear;
mod open_questions;
mod presence_event;
mod question_hold;
mod session_names;
mod state_file;

use std::error::Error;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::cli::{NotifyCommand, NotifyFormat, SecretSource};
use crate::client::dedup::RecentEvents;
use crate::client::event_attributes::{EventAttributes, PRESENCE};
use crate::client::feed::message::GapReason;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::client::subscription::{EventSelection, TailSubscription};
use crate::client::{interrupt, print_notice};
use crate::ops::clock::now_ms;
use crate::ops::config::Config;
use alert::Alert;
use alert_tracker::{AlertTracker, FeedPhase};
use cursor_follower::EventSink;
use delivery_test::DeliveryTestFile;
use destination::{Destination, PostOutcome, PostRetries};
use message::NotificationMessage;
use open_questions::{ListOutcome, QuestionLister};
use question_hold::HoldRequest;
use state_file::StateFile;

pub(super) use destination::read_secret;

/// The types that open, silence or close a question, or end a run.
const WATCHED_TYPES: [&str; 6] =
    ["attention.*", "run.*", "session.*", "tool.*", "delegation.subagent.stopped", PRESENCE];

/// How long a message for people waits for further alerts.
const GATHER_MS: u64 = 1000;
/// The shortest time between two messages for people. A default ntfy server allows this rate without end.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that the sender sleeps, so that it notices a change of the system clock.
const IDLE_WAIT: Duration = Duration::from_secs(5);

/// Runs until it is interrupted, or until the relay or the destination refuses for good.
pub(crate) fn run(command: &NotifyCommand, config: &Config) -> Result<u8, Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = Arc::new(RelayLink::new(RelayAccess::find_with_localhost_alias(&command.url, config)));
    let selection = event_selection(command);
    let checked = reject_ignored_flags(command).and_then(|()| {
        Ok((Destination::new(command)?, TailSubscription::new(&link, &selection).map_err(|error| error.to_string())?))
    });
    let (destination, subscription) = match checked {
        Ok(checked) => checked,
        Err(why) => {
            print_notice(&why);
            return Ok(2);
        }
    };
    // Version 0.4.0 saved the filter without this type, and any other text would discard its unsent messages.
    let saved_filter = subscription.filter.replace(&format!(r#","{PRESENCE}""#), "");
    let settings = format!("{:?} {} {saved_filter}", command.format, command.capture);
    let (state, alerts) = StateFile::load(command.state.clone(), settings)?;
    let cursor = state.cursor().map(str::to_owned);
    if command.filter.is_some() {
        cursor_follower::run(
            &subscription,
            cursor,
            &mut EventForwarder { destination, state, recent: RecentEvents::default() },
        )?;
        return Ok(0);
    }

    let progress =
        NotifyProgress { tracker: AlertTracker::new(command, alerts), state, is_failing: false, has_test: false };
    let test = DeliveryTestFile::for_command(command);
    let notifier = Arc::new(Notifier { progress: Mutex::new(progress), changed: Condvar::new(), test });
    let holds =
        command.link.is_some().then(|| question_hold::start_hold_sender_thread(Arc::clone(&link))).transpose()?;
    let (report, failure) = mpsc::channel();
    let feed_notifier = Arc::clone(&notifier);
    let report_feed = report.clone();
    let wants_names = command.format != NotifyFormat::Json;
    let feed_link = Arc::clone(&link);
    thread::Builder::new().name("feed".to_owned()).spawn(move || {
        let followed = TailSubscription::new(&feed_link, &selection).and_then(|subscription| {
            let mut sink = AlertSink {
                notifier: feed_notifier,
                holds,
                lister: QuestionLister::new(&subscription, selection.capture.as_deref().unwrap_or_default()),
                needs_list: true,
                names_from: wants_names.then_some(&*feed_link),
                recent: RecentEvents::default(),
            };
            cursor_follower::run(&subscription, cursor, &mut sink)
        });
        report_feed.send(followed.map_err(|error| error.to_string()))
    })?;
    let command = command.clone();
    let destination = Arc::new(destination);
    if command.format == NotifyFormat::Ntfy {
        let notifier = Arc::clone(&notifier);
        let destination = Arc::clone(&destination);
        let report = report.clone();
        let clear = move || report.send(ntfy_clear::run(&notifier, &destination).map_err(|error| error.to_string()));
        thread::Builder::new().name("clear".to_owned()).spawn(clear)?;
    }
    thread::Builder::new().name("sender".to_owned()).spawn(move || {
        report.send(notifier.send_alerts(&command, &link, &destination).map_err(|error| error.to_string()))
    })?;
    failure.recv()??;
    Ok(0)
}

/// Checks a command's flags and destination, without connecting.
pub(super) fn check_flags_and_destination(command: &NotifyCommand) -> Result<(), String> {
    reject_ignored_flags(command)?;
    if command.format == NotifyFormat::Json {
        return Err("setup sends notifications only to ntfy or Slack; run `notify --format json` yourself".to_owned());
    }

    match &command.proxy {
        Some(SecretSource::Value(url)) if url.contains('@') => {
            Err("setup prints and stores the flags of notify, so put a proxy with a password in --proxy-file"
                .to_owned())
        }
        Some(SecretSource::File(path)) if path.is_relative() => {
            Err("--proxy-file needs an absolute path, because the service runs in a different directory".to_owned())
        }
        _ => Destination::new(command).map(drop),
    }
}

/// Refuses combinations of flags in which one would be ignored.
fn reject_ignored_flags(command: &NotifyCommand) -> Result<(), String> {
    let is_json = command.format == NotifyFormat::Json;
    let conflict = if command.filter.is_some() && !is_json {
        "--filter needs --format json; use --session or --agent to narrow the messages of other formats"
    } else if command.link.is_some() && is_json {
        "--link does not apply to --format json, which posts events unchanged"
    } else if command.filter.is_none() && command.capture == "none" {
        "--capture none needs --filter, because a question without its payload has no expiry"
    } else if command.after >= command.max_age {
        "--after must be shorter than --max-age, or no question would be reported"
    } else {
        return Ok(());
    };
    Err(conflict.to_owned())
}

fn event_selection(command: &NotifyCommand) -> EventSelection {
    let mut having = command.having.clone();
    if command.filter.is_none() {
        having.push(("type", WATCHED_TYPES.map(str::to_owned).into()));
    }
    // A session's name needs the level `redacted`. `Alert::from_event` keeps all other content out of the message.
    let needs_names = command.format != NotifyFormat::Json && command.capture == "metadata";
    let capture = if needs_names { "redacted".to_owned() } else { command.capture.clone() };
    EventSelection { having, severity: None, filter: command.filter.clone(), capture: Some(capture) }
}

/// The state that the threads share.
struct Notifier {
    progress: Mutex<NotifyProgress>,
    changed: Condvar,
    test: Option<DeliveryTestFile>,
}

struct NotifyProgress {
    tracker: AlertTracker,
    state: StateFile,
    /// Whether the last message was not delivered.
    is_failing: bool,
    /// Whether a test of `doctor` waits for the sender.
    has_test: bool,
}

impl Notifier {
    fn lock_progress(&self) -> MutexGuard<'_, NotifyProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends alerts as they become due. Returns only on a permanent failure.
    fn send_alerts(
        &self,
        command: &NotifyCommand,
        link: &RelayLink,
        destination: &Destination,
    ) -> Result<(), Box<dyn Error>> {
        let is_json = command.format == NotifyFormat::Json;
        let mut retries = PostRetries::default();
        let mut stored_names = session_names::SessionNameCache::new(link);

        loop {
            let alerts =
                if is_json { self.wait_for_due_alerts(0, 1) } else { self.wait_for_due_alerts(GATHER_MS, usize::MAX) };
            if alerts.is_empty() {
                let is_delivered =
                    self.test.as_ref().is_some_and(|test| test.deliver_test_message(command, destination));
                self.lock_progress().is_failing &= !is_delivered;
                continue;
            }

            let add_names = |listed: &mut [Alert]| stored_names.fill_in_names(listed);
            let message = (!is_json).then(|| NotificationMessage::new(&alerts, command.link.as_ref(), add_names));

            let began = Instant::now();
            // An interrupt between the post and the save would repeat the message after a restart.
            let deferred = interrupt::defer_exit();
            let outcome = match &message {
                Some(message) => destination.post_message(message),
                None => destination.post_event(&alerts[0].key, &alerts[0].event),
            };

            let mut progress = self.lock_progress();
            progress.is_failing = !matches!(outcome, PostOutcome::Delivered);
            if matches!(outcome, PostOutcome::Delivered | PostOutcome::Rejected(_)) {
                let NotifyProgress { tracker, state, .. } = &mut *progress;
                let is_on_phone = command.format == NotifyFormat::Ntfy && matches!(outcome, PostOutcome::Delivered);
                let id = match &message {
                    Some(message) if is_on_phone => message.ntfy_sequence_id(),
                    _ => None,
                };
                tracker.mark_reported(&alerts, id.unwrap_or_default());
                if let Some(id) = id {
                    state.add_uncleared_message(id);
                }
                state.save(tracker.alerts())?;
                self.changed.notify_all();
            } else if matches!(outcome, PostOutcome::Failed { is_refusal: true, .. }) {
                progress.tracker.postpone_refused_alerts(&alerts, now_ms());
            }
            drop((progress, deferred));

            if retries.handle_outcome(outcome)? && !is_json {
                thread::sleep(MESSAGE_INTERVAL.saturating_sub(began.elapsed()));
            }
        }
    }

    /// Waits until an alert has been due for `gather_ms`, and returns up to `count` due alerts. Returns none if a
    /// test is waiting.
    fn wait_for_due_alerts(&self, gather_ms: u64, count: usize) -> Vec<Alert> {
        let mut progress = self.lock_progress();
        loop {
            if std::mem::take(&mut progress.has_test) {
                return Vec::new();
            }
            let now = now_ms();
            progress.tracker.drop_old_alerts(now);
            let first = progress.tracker.unreported_alerts(now).map(|alert| alert.due_ms + gather_ms).min();
            if first.is_some_and(|first| first <= now) {
                let due = progress.tracker.unreported_alerts(now).filter(|alert| alert.due_ms <= now);
                return due.take(count).cloned().collect();
            }
            let wait = first.map_or(IDLE_WAIT, |first| IDLE_WAIT.min(Duration::from_millis(first - now)));
            progress = self.changed.wait_timeout(progress, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Applies the feed to the tracker.
struct AlertSink<'a> {
    notifier: Arc<Notifier>,
    /// `None` if messages have no link through which to answer.
    holds: Option<Sender<HoldRequest>>,
    lister: QuestionLister<'a>,
    /// Whether the tracker may lack open questions, so that they must be listed.
    needs_list: bool,
    /// The relay, until the names of its recent sessions have been read. `None` if messages show no names.
    names_from: Option<&'a RelayLink>,
    /// Identifies events by their [`alert::hash_event_source_and_id`] alone.
    recent: RecentEvents,
}

impl AlertSink<'_> {
    /// Applies the relay's list of open questions if one is needed. Returns the cursor of a list that it has read.
    fn list_questions(&mut self) -> Option<String> {
        self.needs_list |= self.notifier.lock_progress().tracker.take_needs_question_list_flag();
        if !self.needs_list {
            return None;
        }
        let outcome = self.lister.list_open_questions();
        if matches!(outcome, ListOutcome::TryLater) {
            return None;
        }
        let mut progress = self.notifier.lock_progress();
        self.needs_list = false;
        let ListOutcome::Listed(list, presence) = outcome else { return None };
        // An agent may publish a question again that the relay has lost.
        progress.tracker.remove_unlisted_questions(&list).iter().for_each(|key| self.recent.remove(key, ""));
        progress.tracker.add_listed_questions(&list, &presence, now_ms());
        Some(list.cursor)
    }
}

impl EventSink for AlertSink<'_> {
    fn initial_cursor(&mut self) -> Option<String> {
        self.list_questions()
    }

    fn before_subscribe(&mut self) -> Result<(), Box<dyn Error>> {
        if let Some(link) = self.names_from {
            session_names::read_recent_session_starts(link, |start| {
                self.notifier.lock_progress().tracker.record_session_name(start)
            })?;
            self.names_from = None;
        }
        Ok(())
    }

    fn on_gap(&mut self, reason: GapReason) {
        self.needs_list = true;
        if reason == GapReason::UnknownCursor {
            self.notifier.lock_progress().tracker.record_relay_event_loss();
        }
    }

    fn on_event(&mut self, text: &str) -> Result<(), Box<dyn Error>> {
        if self.notifier.test.as_ref().is_some_and(|test| test.accept_test_event(text)) {
            self.notifier.lock_progress().has_test = true;
        }
        let key = alert::hash_event_source_and_id(text);
        let tracker = &mut self.notifier.lock_progress().tracker;
        tracker.mark_event_received(&key);
        if self.recent.insert(&key, "") {
            tracker.apply_event(text, now_ms());
        }
        Ok(())
    }

    fn on_cursor_checkpoint(&mut self, cursor: &str, phase: FeedPhase) -> Result<(), Box<dyn Error>> {
        // The feed keeps its own cursor, because the list's would skip the runs that have ended in between.
        if phase == FeedPhase::Live {
            self.list_questions();
        }
        let mut progress = self.notifier.lock_progress();
        let NotifyProgress { tracker, state, is_failing, .. } = &mut *progress;
        tracker.set_feed_phase(phase);
        for (session, question) in tracker.take_question_hold_requests(now_ms()) {
            // An agent must not wait for a message that cannot be delivered.
            if !*is_failing && let Some(holds) = &self.holds {
                holds.send(HoldRequest { session, question })?;
            }
        }
        state.advance_cursor(cursor, tracker.take_changed_flag(), tracker.alerts())?;
        self.notifier.changed.notify_all();
        Ok(())
    }
}

/// Posts every event of the feed, in order.
struct EventForwarder {
    destination: Destination,
    state: StateFile,
    recent: RecentEvents,
}

impl EventSink for EventForwarder {
    fn on_event(&mut self, text: &str) -> Result<(), Box<dyn Error>> {
        let attrs = EventAttributes::read(text);
        if !self.recent.insert(&attrs.source, &attrs.id) {
            return Ok(());
        }
        let key = alert::hash_event_source_and_id(text);
        let mut retries = PostRetries::default();
        while !retries.handle_outcome(self.destination.post_event(&key, text))? {}
        Ok(())
    }

    fn on_cursor_checkpoint(&mut self, cursor: &str, _: FeedPhase) -> Result<(), Box<dyn Error>> {
        Ok(self.state.advance_cursor(cursor, true, &[])?)
    }
}
