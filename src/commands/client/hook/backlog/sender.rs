//! Publishes a backlog's events in order. One process sends at a time, while the others can still add events.

use std::borrow::Cow;
use std::fs::File;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use super::EventBacklog;
use crate::commands::client::error::{LinkError, RelayRefusal};
use crate::commands::client::hook::mapping::{json, text_of};
use crate::commands::client::hook::{HookResult, files};
use crate::commands::client::link::RelayLink;
use crate::commands::client::notice;
use crate::commands::http::DEFAULT_TIMEOUT;
use crate::wire::json::{ObjectWriter, value_at};

/// The first request is small, so that a hook makes progress over a slow link. Each success doubles the size.
const FIRST_BATCH_BYTES: usize = 16 << 10;
const BATCH_BYTES_MAX: usize = 512 << 10;
/// How long a background process waits for the relay to return, counted from the backlog's last change. After that,
/// the events wait for a later hook.
const RETRY_TIME: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The right to publish a backlog's events. It ends when this value is dropped or the process exits.
pub(in crate::commands::client::hook) struct BacklogSender<'a> {
    backlog: &'a EventBacklog,
    _lock: File,
}

impl EventBacklog {
    /// Waits until no other process is sending.
    pub(in crate::commands::client::hook) fn sender(&self) -> io::Result<BacklogSender<'_>> {
        Ok(BacklogSender { backlog: self, _lock: files::lock(&self.path.with_extension("sender"))? })
    }

    /// Waits like [`Self::sender`], but fails after `timeout`.
    pub(in crate::commands::client::hook) fn sender_within(&self, timeout: Duration) -> io::Result<BacklogSender<'_>> {
        // A thread waits in the lock's queue, where polling would lose to every hook that does.
        let (path, (sender, locked)) = (self.path.with_extension("sender"), mpsc::channel());
        thread::Builder::new().name("lock".to_owned()).spawn(move || drop(sender.send(files::lock(&path))))?;
        let late = |_| io::Error::other("earlier events are still being sent; see --timeout");
        Ok(BacklogSender { backlog: self, _lock: locked.recv_timeout(timeout).map_err(late)?? })
    }

    /// Sends the events that are stored now, unless another process has meanwhile sent the caller's `own` last event.
    /// `timeout` limits each wait for a response.
    pub(in crate::commands::client::hook) fn send(
        &self,
        link: &RelayLink,
        timeout: Duration,
        own: Option<&String>,
    ) -> HookResult<()> {
        let sender = self.sender()?;
        let events = self.events()?;
        if own.is_some_and(|own| !events.contains(own)) { Ok(()) } else { sender.send(link, &events, timeout) }
    }

    /// Sends until the backlog is empty, unless another process is already doing that. Retries after a temporary
    /// failure.
    pub(in crate::commands::client::hook) fn drain(&self, link: &RelayLink, timeout: Duration) -> HookResult<()> {
        let Some(_only_one) = files::try_lock(&self.path.with_extension("drain"))? else { return Ok(()) };
        let started = Instant::now();
        while !self.events()?.is_empty() {
            let Err(error) = self.send(link, DEFAULT_TIMEOUT.max(timeout), None) else { continue };
            let is_outage =
                matches!(error.downcast_ref(), Some(LinkError::Refused(refusal)) if refusal.is_outage(true));
            if !is_outage && !error.downcast_ref().is_some_and(is_temporary) {
                return Err(error);
            }
            // Unlike another attempt, this request reads no file and leaves no events in a frozen relay's queue.
            loop {
                let unchanged_for = self.path.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
                if started.elapsed() > RETRY_TIME && unchanged_for.is_none_or(|time| time > RETRY_TIME) {
                    return Err(error);
                }
                thread::sleep(RETRY_INTERVAL);
                if !self.path.exists() || !link.get("/healthz").is_err_and(|error| is_temporary(&error)) {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl BacklogSender<'_> {
    /// Publishes the backlog's first `events` and removes them from it. An event that the relay will never accept is
    /// reported and dropped, so that it cannot block the others.
    pub(in crate::commands::client::hook) fn send(
        &self,
        link: &RelayLink,
        mut events: &[String],
        timeout: Duration,
    ) -> HookResult<()> {
        let mut bytes_max = FIRST_BATCH_BYTES;
        while !events.is_empty() {
            let mut bytes = 0;
            let fitting = events.iter().take_while(|event| {
                bytes += event.len() + 1;
                bytes <= bytes_max
            });
            let (batch, rest) = events.split_at(fitting.count().max(1));
            let lines = batch.iter().enumerate().map(|(index, event)| {
                with_past_deadline(event, &events[index + 1..]).map_or(Cow::Borrowed(event.as_str()), Cow::Owned)
            });
            let body = lines.collect::<Vec<_>>().join("\n");
            match link.publish_within(body.as_bytes(), "application/x-ndjson", timeout) {
                Ok(_) => bytes_max = (bytes_max * 2).min(BATCH_BYTES_MAX),
                Err(LinkError::Refused(refusal)) if is_about_events(&refusal) => {
                    if batch.len() > 1 {
                        bytes_max = body.len().min(bytes_max) / 2;
                        continue;
                    }
                    let kind = value_at(&body, 0).and_then(|event| text_of(event, "type")).unwrap_or_default();
                    notice(&format!("hook: dropped one {kind} event, because the relay refused it: {refusal}"));
                }
                Err(error) => return Err(error.into()),
            }
            self.backlog.remove(batch)?;
            events = rest;
        }
        Ok(())
    }
}

fn is_temporary(error: &LinkError) -> bool {
    match error {
        LinkError::Failed(_) => true,
        LinkError::Refused(refusal) => refusal.is_temporary(),
    }
}

/// Returns whether a refusal is caused by the events in a request, and not by the token, a proxy or the relay's state.
fn is_about_events(refusal: &RelayRefusal) -> bool {
    matches!(
        (refusal.status, refusal.code.as_str()),
        (413, _) | (400, "invalid-json" | "invalid-event") | (403, "unauthorized")
    )
}

/// Returns a question with its own time as `expires_at` if it is over, so that no consumer shows it as open even for a
/// moment. It is over if one of the `later` events closes it, or if it expects an answer through the relay: the
/// listener publishes those itself while they can be answered.
fn with_past_deadline(event: &str, later: &[String]) -> Option<String> {
    let root = value_at(event, 0).filter(|root| text_of(*root, "type").as_deref() == Some("attention.requested"))?;
    let (data, id) = (root.member("data")?, text_of(root, "id")?);
    let closes = |later: &String| value_at(later, 0).and_then(|later| text_of(later, "subject")).as_ref() == Some(&id);
    if data.member("expires_at").is_none() && !later.iter().any(closes) {
        return None;
    }
    let mut expired = ObjectWriter::default();
    for member in data.members().filter(|member| !["expires_at", "needs_hold"].contains(&member.name)) {
        expired.raw(member.name, member.value.text.as_bytes());
    }
    expired.string("expires_at", &text_of(root, "time")?);
    let mut event = event.to_owned();
    event.replace_range(data.range(), &json(expired));
    Some(event)
}
