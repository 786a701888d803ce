//! Publishes a backlog's events, in order within each session, and decides which refused events to drop.
//!
//! A hook sends only its own session, so no session waits for another. A background process sends what is left.
//!
//! If all of a session's events get 403, they are kept and retried, and other sessions are sent. After other refusals
//! that drop nothing, such as 401 and 429, the session's later events wait behind them. Events keep their times and
//! order, so the first question after a long outage may go to the terminal. A question that ended before it was sent
//! never appears as open. The relay stores a retried event once.

use std::borrow::Cow;
use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use super::HookResult;
use super::backlog::{BacklogLoss, EventBacklog, SendingLock};
use super::content_filter::ContentPolicy;
use super::event_mapping::{finish_json, read_text_member};
use super::installation_record::{RecordedCommand, recorded_commands};
use super::session::SessionFiles;
use super::task_privacy::TaskCheck;
use super::token_probe::{PostEvents, TokenProbe};
use crate::cli::HookCommand;
use crate::client::connection::DEFAULT_TIMEOUT;
use crate::client::error::{LinkError, RelayRejection};
use crate::client::print_notice;
use crate::client::relay_link::RelayLink;
use crate::relay::event::Position;
use crate::wire::json::{ObjectWriter, value_at};

/// The first request is small, so that a hook makes progress over a slow link. Each success doubles the size.
const FIRST_BATCH_BYTES: usize = 16 << 10;
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The longest that the background process waits for a rate limit while it holds a session's lock. For a longer delay,
/// it releases the lock and continues later.
const RATE_DELAY_MAX: Duration = Duration::from_secs(2);

pub(super) struct BacklogDelivery<'a> {
    pub(super) backlog: &'a EventBacklog,
    pub(super) link: &'a RelayLink,
    pub(super) command: &'a HookCommand,
    pub(super) policy: &'a ContentPolicy,
}

impl BacklogDelivery<'_> {
    /// Sends a session's stored events, unless another process has meanwhile sent the caller's `own` last event.
    pub(super) fn send_session_events(&self, session: &str, own: Option<&String>) -> HookResult<()> {
        // The watchdog ends a hook before this timeout.
        let timeout = DEFAULT_TIMEOUT + self.command.timeout;
        let lock = self.backlog.acquire_sending_lock(session)?;
        let events = self.backlog.session_events(session)?;
        if own.is_none_or(|own| events.contains(own)) && self.publish_and_remove_events(&lock, &events, timeout)? {
            self.publish_and_remove_events(&lock, &self.backlog.session_events(session)?, timeout)?;
        }
        Ok(())
    }

    /// Sends the events of all sessions, and waits for the relay if it is down.
    pub(super) fn send_all_sessions(&self) -> HookResult<()> {
        // Unlike another attempt, this request reads no file and leaves no events in a frozen relay's queue. A 404
        // or another server's 2xx does not count, because a proxy may never forward this path.
        let is_down = || match self.link.get("/healthz") {
            Ok(_) => false,
            Err(LinkError::Failed(_) | LinkError::Timeout(_)) => true,
            Err(LinkError::Refused(refusal)) => refusal.is_temporary(),
        };

        let timeout = DEFAULT_TIMEOUT.max(self.command.timeout);
        // Refused events count towards a rate limit too. Starting again after each 429 would never get past one, so a
        // short delay is waited out, and a session keeps its batch size across a long one.
        let mut batch_sizes = HashMap::new();
        let post = |body: &str| match self.post_ndjson(body, timeout) {
            Err(LinkError::Refused(RelayRejection { status: 429, retry_after: Some(delay), .. }))
                if delay <= RATE_DELAY_MAX =>
            {
                thread::sleep(delay);
                self.post_ndjson(body, timeout)
            }
            result => result,
        };

        self.backlog.drain(Instant::now(), is_down, |lock| {
            let bytes_max = batch_sizes.entry(lock.session.clone()).or_insert(FIRST_BATCH_BYTES);
            // A size that had grown may be why the last attempt timed out.
            *bytes_max = FIRST_BATCH_BYTES.min(*bytes_max);
            self.publish_in_batches(lock, &self.backlog.session_events(&lock.session)?, bytes_max, &post).map(drop)
        })
    }

    /// Publishes a session's first `events` and removes them from the backlog. `timeout` limits each wait for a
    /// response. An event that will never be accepted is dropped, so that it cannot block the others. Returns whether
    /// that has added a report to the backlog.
    pub(super) fn publish_and_remove_events(
        &self,
        lock: &SendingLock,
        events: &[String],
        timeout: Duration,
    ) -> HookResult<bool> {
        let mut bytes_max = FIRST_BATCH_BYTES;
        self.publish_in_batches(lock, events, &mut bytes_max, &|body| self.post_ndjson(body, timeout))
    }

    /// Posts lines of events, without the content that a change of the installation has since ruled out.
    fn post_ndjson(&self, body: &str, timeout: Duration) -> Result<String, LinkError> {
        let record = recorded_commands(self.command.agent);
        let unapplied: Vec<_> = record.iter().flat_map(RecordedCommand::unapplied_changes).collect();
        let restriction = self.backlog.restriction(self.command.agent, &unapplied);

        let lines: Vec<_> = body.split('\n').map(|event| restriction.apply(event)).collect();
        self.post_events(&Vec::from_iter(lines.iter().map(|line| &**line)), timeout)
    }

    /// Posts events of one session, with those of their tasks that may be sent.
    pub(super) fn post_events(&self, events: &[&str], timeout: Duration) -> Result<String, LinkError> {
        let on_gone = &|session: &str, origin| self.forget_task(session, origin);
        let check = TaskCheck { link: self.link, timeout, relay_hello: None, retained: None, on_gone };
        let body = check.prepare_events(events)?.join("\n");
        self.link.publish_with_timeout(body.as_bytes(), "application/x-ndjson", timeout)
    }

    /// Removes a task from its session's state. A failure reveals nothing, because each event is checked again.
    pub(super) fn forget_task(&self, session: &str, origin: Position) {
        let forget =
            || HookResult::Ok(SessionFiles::new(self.command, session)?.lock(false)?.forget_task_from(origin)?);
        if let Err(error) = forget() {
            print_notice(&format!("hook: cannot remove the session's task: {error}"));
        }
    }

    fn publish_in_batches(
        &self,
        lock: &SendingLock,
        mut events: &[String],
        bytes_max: &mut usize,
        post: &PostEvents<'_>,
    ) -> HookResult<bool> {
        let mut is_session_allowed = false;
        let mut has_reported = false;

        while let Some(newest) = events.last() {
            let mut bytes = 0;
            let fitting = events.iter().take_while(|event| {
                bytes += event.len() + 1;
                bytes <= *bytes_max
            });
            let (batch, rest) = events.split_at(fitting.count().max(1));
            let lines = batch.iter().enumerate().map(|(index, event)| {
                expire_question_if_closed(event, &events[index + 1..]).map_or(Cow::Borrowed(event.as_str()), Cow::Owned)
            });
            let body = lines.collect::<Vec<_>>().join("\n");

            let refusal = match post(&body) {
                Ok(_) => None,
                Err(LinkError::Refused(refusal)) if matches!(refusal.status, 400 | 403 | 413) => Some(refusal),
                Err(error) => return Err(error.into()),
            };

            if let Some(refusal) = refusal {
                if batch.len() > 1 {
                    *bytes_max = body.len().min(*bytes_max) / 2;
                }

                // A wrong token or a proxy's setting refuses every event, and the user can correct that. A narrow
                // grant or a firewall's rule refuses only some.
                if !is_refusal_caused_by_events(&refusal) && !is_session_allowed {
                    let probe = TokenProbe { post, command: self.command, policy: self.policy };
                    is_session_allowed = probe.may_publish_in_session(&lock.session, newest)?;
                    if !is_session_allowed {
                        return Err(LinkError::Refused(refusal).into());
                    }
                    // The refusal may have ended just before the probe.
                    continue;
                }

                if batch.len() > 1 {
                    continue;
                }
                has_reported |= self.report_dropped_event(&lock.session, &body, &refusal)?;
            } else {
                *bytes_max = (*bytes_max * 2).min(BATCH_BYTES_MAX);
            }

            self.backlog.remove_events(batch)?;
            events = rest;
            // The grants can change during a long backlog, so each drop needs a new probe.
            is_session_allowed = false;
        }

        Ok(has_reported)
    }

    /// Reports that a refused event is dropped. Returns whether it has added an event about that to the backlog. It
    /// does not for a type that the token's grants leave out, because that loss is intended.
    fn report_dropped_event(&self, session: &str, event: &str, refusal: &RelayRejection) -> HookResult<bool> {
        let kind = value_at(event, 0).and_then(|event| read_text_member(event, "type")).unwrap_or_default();
        let cause = if refusal.is_from_relay() { "the relay refused it" } else { "it was refused" };
        print_notice(&format!("hook: dropped one {kind} event, because {cause}: {refusal}"));

        // A report about a report could repeat without end.
        if refusal.code == "unauthorized" || kind == "error.raised" || session.is_empty() {
            return Ok(false);
        }
        let message = format!("one {kind} event was refused with status {}", refusal.status);
        let files = SessionFiles::new(self.command, session)?;
        let mut state = files.lock(false)?;
        state.emit_backlog_loss_event(
            &BacklogLoss { kind: "event_refused", count: Some(1), message },
            self.policy.event_filter(),
        );
        Ok(state.save()?.is_stored)
    }
}

/// Returns whether a refusal is certainly caused by the events in a request, and not by the token or a proxy.
fn is_refusal_caused_by_events(refusal: &RelayRejection) -> bool {
    matches!((refusal.status, refusal.code.as_str()), (413, _) | (400, "invalid-json" | "invalid-event"))
}

/// Returns a question with its own time as `expires_at` if it is over, so that no consumer shows it as open even for a
/// moment. It is over if one of the `later` events closes it, or if it expects an answer through the relay: the
/// listener publishes those itself while they can be answered.
fn expire_question_if_closed(event: &str, later: &[String]) -> Option<String> {
    let root =
        value_at(event, 0).filter(|root| read_text_member(*root, "type").as_deref() == Some("attention.requested"))?;
    let data = root.member("data")?;
    let id = read_text_member(root, "id")?;
    let closes =
        |later: &String| value_at(later, 0).and_then(|later| read_text_member(later, "subject")).as_ref() == Some(&id);
    if data.member("expires_at").is_none() && !later.iter().any(closes) {
        return None;
    }
    let mut expired = ObjectWriter::default();
    for member in data.members().filter(|member| !["expires_at", "needs_hold"].contains(&member.name)) {
        expired.raw(member.name, member.value.text.as_bytes());
    }
    expired.string("expires_at", &read_text_member(root, "time")?);
    let mut event = event.to_owned();
    event.replace_range(data.range(), &finish_json(expired));
    Some(event)
}
