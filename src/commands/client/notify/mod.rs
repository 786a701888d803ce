//! `aep-relay notify`: follows a relay, and posts to ntfy, Slack or a webhook when an agent waits or a run ends.
//!
//! One thread follows the relay's cursor (`follow.rs`) and updates the agenda (`agenda.rs`), which lists what is still
//! to be reported. A second thread sends what is due. It consults the agenda again before each retry, so a question
//! that is answered during an outage of the destination is never sent. A third thread holds questions (`hold.rs`).
//! A fourth clears the ntfy messages of closed questions (`clear.rs`).
//!
//! At a first start and after a gap, the relay's list of open questions corrects the agenda (`open_questions.rs`).
//!
//! With `--filter` there is no agenda. The first thread posts each event before it reads the next, so the backlog stays
//! in the relay.
//!
//! Invariant: no log line or error contains the destination's URL, its response or a signing secret.

mod agenda;
mod alert;
mod clear;
mod destination;
mod follow;
mod hold;
mod message;
mod names;
mod open_questions;
mod state;

use std::error::Error;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::link::RelayLink;
use super::tail::subscription::TailSubscription;
use super::{interrupt, notice};
use crate::ops::clock::now_ms;
use crate::ops::config::{Config, NotifyCommand, NotifyFormat, TailWish};
use agenda::{Agenda, FeedPhase};
use alert::Alert;
use destination::{Destination, PostOutcome, PostRetries};
use follow::EventSink;
use hold::HoldRequest;
use message::HumanMessage;
use open_questions::{ListOutcome, ListUse, QuestionLister};
use state::StateFile;

pub(super) use destination::read_secret;
pub(super) use state::SAVE_INTERVAL;

/// The types that open or close a question, or end a run.
const WATCHED_TYPES: [&str; 5] = ["attention.*", "run.*", "session.*", "tool.*", "delegation.subagent.stopped"];

/// How long a message for people waits for further alerts.
const GATHER_MS: u64 = 1000;
/// The shortest time between two messages for people. A default ntfy server allows this rate without end.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that the sender sleeps, so that it notices a change of the system clock.
const IDLE_WAIT: Duration = Duration::from_secs(5);

/// Runs until it is interrupted, or until the relay or the destination refuses for good.
pub(in crate::commands) fn run(command: &NotifyCommand, config: &Config) -> Result<u8, Box<dyn Error>> {
    interrupt::install()?;
    let link = Arc::new(RelayLink::configured_or_set_up(&command.url, config));
    let wish = subscription_args(command);
    let checked = validate(command).and_then(|()| {
        Ok((Destination::new(command)?, TailSubscription::new(&link, &wish).map_err(|error| error.to_string())?))
    });
    let (destination, subscription) = match checked {
        Ok(checked) => checked,
        Err(why) => {
            notice(&why);
            return Ok(2);
        }
    };
    let settings = format!("{:?} {} {}", command.format, command.capture, subscription.filter);
    let (state, alerts) = StateFile::load(command.state.clone(), settings)?;
    let cursor = state.cursor().map(str::to_owned);
    if command.filter.is_some() {
        follow::run(&subscription, cursor, false, &mut EventForwarder { destination, state })?;
        return Ok(0);
    }

    let progress = NotifyProgress { agenda: Agenda::new(command, alerts), state, is_failing: false };
    let notifier = Arc::new(Notifier { progress: Mutex::new(progress), changed: Condvar::new() });
    let holds = command.link.is_some().then(|| hold::start(Arc::clone(&link))).transpose()?;
    let (report, failure) = mpsc::channel();
    let feed_notifier = Arc::clone(&notifier);
    let report_feed = report.clone();
    let wants_names = command.format != NotifyFormat::Json;
    let feed_link = Arc::clone(&link);
    thread::Builder::new().name("feed".to_owned()).spawn(move || {
        let followed = TailSubscription::new(&feed_link, &wish).and_then(|subscription| {
            let mut sink = AgendaSink { notifier: feed_notifier, holds, lister: QuestionLister::new(&subscription) };
            follow::run(&subscription, cursor, wants_names, &mut sink)
        });
        report_feed.send(followed.map_err(|error| error.to_string()))
    })?;
    let (command, destination) = (command.clone(), Arc::new(destination));
    if command.format == NotifyFormat::Ntfy {
        let (notifier, destination, report) = (Arc::clone(&notifier), Arc::clone(&destination), report.clone());
        let clear = move || report.send(clear::run(&notifier, &destination).map_err(|error| error.to_string()));
        thread::Builder::new().name("clear".to_owned()).spawn(clear)?;
    }
    thread::Builder::new().name("sender".to_owned()).spawn(move || {
        report.send(notifier.send_alerts(&command, &link, &destination).map_err(|error| error.to_string()))
    })?;
    failure.recv()??;
    Ok(0)
}

/// Checks a command's flags and destination, without connecting.
pub(super) fn check_settings(command: &NotifyCommand) -> Result<(), String> {
    validate(command)?;
    if command.format == NotifyFormat::Json {
        return Err("setup sends notifications only to ntfy or Slack; run `notify --format json` yourself".to_owned());
    }
    Destination::new(command).map(drop)
}

/// Sends one test message to the command's ntfy topic or Slack webhook.
pub(super) fn send_test(command: &NotifyCommand) -> Result<(), String> {
    match Destination::new(command)?.post_message(&HumanMessage::test(command.link.as_ref())) {
        PostOutcome::Delivered => Ok(()),
        PostOutcome::Rejected(status) => Err(format!("the destination refused it with status {status}")),
        PostOutcome::Failed { why, .. } => Err(why),
        PostOutcome::Gone => Err("the destination is gone (status 410)".to_owned()),
    }
}

/// Refuses combinations of flags in which one would be ignored.
fn validate(command: &NotifyCommand) -> Result<(), String> {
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

fn subscription_args(command: &NotifyCommand) -> TailWish {
    let mut having = command.having.clone();
    if command.filter.is_none() {
        having.push(("type", WATCHED_TYPES.map(str::to_owned).into()));
    }
    // A session's name needs the level `redacted`. `Alert::read` keeps all other content out of the message.
    let needs_names = command.format != NotifyFormat::Json && command.capture == "metadata";
    let capture = if needs_names { "redacted".to_owned() } else { command.capture.clone() };
    TailWish::selecting(having, command.filter.clone(), Some(capture))
}

/// The state that the threads share.
struct Notifier {
    progress: Mutex<NotifyProgress>,
    changed: Condvar,
}

struct NotifyProgress {
    agenda: Agenda,
    state: StateFile,
    /// Whether the last message was not delivered.
    is_failing: bool,
}

impl Notifier {
    fn lock(&self) -> MutexGuard<'_, NotifyProgress> {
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
        let mut stored_names = names::StoredNames::new(link);
        loop {
            let alerts = if is_json { self.wait_for_due(0, 1) } else { self.wait_for_due(GATHER_MS, usize::MAX) };
            let add_names = |listed: &mut [Alert]| stored_names.add_to(listed);
            let message = (!is_json).then(|| HumanMessage::new(&alerts, command.link.as_ref(), add_names));
            let began = Instant::now();
            // An interrupt between the post and the save would repeat the message after a restart.
            let deferred = interrupt::defer_exit();
            let outcome = match &message {
                Some(message) => destination.post_message(message),
                None => destination.post_event(&alerts[0].key, &alerts[0].event),
            };
            let mut progress = self.lock();
            progress.is_failing = !matches!(outcome, PostOutcome::Delivered);
            if matches!(outcome, PostOutcome::Delivered | PostOutcome::Rejected(_)) {
                let NotifyProgress { agenda, state, .. } = &mut *progress;
                let is_on_phone = command.format == NotifyFormat::Ntfy && matches!(outcome, PostOutcome::Delivered);
                let id = message.as_ref().and_then(HumanMessage::sequence_id).filter(|_| is_on_phone);
                agenda.mark_reported(&alerts, id.unwrap_or_default());
                id.inspect(|id| state.add_uncleared(id));
                state.save(agenda.alerts())?;
                self.changed.notify_all();
            } else if matches!(outcome, PostOutcome::Failed { is_refusal: true, .. }) {
                progress.agenda.postpone(&alerts, now_ms());
            }
            drop((progress, deferred));
            if retries.settle(outcome)? && !is_json {
                thread::sleep(MESSAGE_INTERVAL.saturating_sub(began.elapsed()));
            }
        }
    }

    /// Waits until an alert has been due for `gather_ms`, and returns up to `count` due alerts.
    fn wait_for_due(&self, gather_ms: u64, count: usize) -> Vec<Alert> {
        let mut progress = self.lock();
        loop {
            let now = now_ms();
            progress.agenda.drop_old(now);
            let first = progress.agenda.unreported(now).map(|alert| alert.due_ms + gather_ms).min();
            if first.is_some_and(|first| first <= now) {
                let due = progress.agenda.unreported(now).filter(|alert| alert.due_ms <= now);
                return due.take(count).cloned().collect();
            }
            let wait = first.map_or(IDLE_WAIT, |first| IDLE_WAIT.min(Duration::from_millis(first - now)));
            progress = self.changed.wait_timeout(progress, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// Applies the feed to the agenda.
struct AgendaSink<'a> {
    notifier: Arc<Notifier>,
    /// `None` if messages have no link through which to answer.
    holds: Option<Sender<HoldRequest>>,
    lister: QuestionLister<'a>,
}

impl AgendaSink<'_> {
    /// Applies the relay's list of open questions. Returns its cursor, or `None` if there is no list.
    fn list_questions(&mut self) -> Option<String> {
        let outcome = self.lister.list();
        if matches!(outcome, ListOutcome::TryLater) {
            return None;
        }
        let mut progress = self.notifier.lock();
        let list_use = progress.state.finish_list();
        let ListOutcome::Listed(mut list) = outcome else { return None };
        list.is_incomplete |= list_use == Some(ListUse::AddOnly);
        progress.agenda.apply_list(&list, now_ms());
        Some(list.cursor)
    }
}

impl EventSink for AgendaSink<'_> {
    fn first_cursor(&mut self) -> Option<String> {
        self.list_questions()
    }

    fn gap(&mut self, is_cursor_unknown: bool) {
        let list_use = if is_cursor_unknown { ListUse::AddOnly } else { ListUse::AddAndRemove };
        self.notifier.lock().state.request_list(list_use);
    }

    fn wants_repeat(&mut self, text: &str) -> bool {
        self.notifier.lock().agenda.take_unlisted(text)
    }

    fn event(&mut self, text: &str) -> Result<(), Box<dyn Error>> {
        self.notifier.lock().agenda.apply(text, now_ms());
        Ok(())
    }

    fn checkpoint(&mut self, cursor: &str, phase: FeedPhase) -> Result<(), Box<dyn Error>> {
        // The feed keeps its own cursor, because the list's would skip the runs that have ended in between.
        if phase == FeedPhase::Live && self.notifier.lock().state.needs_list() {
            self.list_questions();
        }
        let mut progress = self.notifier.lock();
        let NotifyProgress { agenda, state, is_failing } = &mut *progress;
        agenda.set_phase(phase);
        for (session, question) in agenda.take_holds(now_ms()) {
            // An agent must not wait for a message that cannot be delivered.
            if let Some(holds) = self.holds.as_ref().filter(|_| !*is_failing) {
                holds.send(HoldRequest { session, question })?;
            }
        }
        state.advance(cursor, agenda.take_changed(), agenda.alerts())?;
        self.notifier.changed.notify_all();
        Ok(())
    }
}

/// Posts every event of the feed, in order.
struct EventForwarder {
    destination: Destination,
    state: StateFile,
}

impl EventSink for EventForwarder {
    fn event(&mut self, text: &str) -> Result<(), Box<dyn Error>> {
        let (key, mut retries) = (alert::event_key(text), PostRetries::default());
        while !retries.settle(self.destination.post_event(&key, text))? {}
        Ok(())
    }

    fn checkpoint(&mut self, cursor: &str, _: FeedPhase) -> Result<(), Box<dyn Error>> {
        Ok(self.state.advance(cursor, true, &[])?)
    }
}
