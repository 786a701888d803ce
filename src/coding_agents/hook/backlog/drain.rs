//! Decides when a background process sends the events that hooks have left, and for how long it retries.

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

use super::{EventBacklog, SendingLock};
use crate::client::error::LinkError;
use crate::coding_agents::hook::content_filter::short_hash;
use crate::coding_agents::hook::event_mapping::read_text_member;
use crate::coding_agents::hook::{HookResult, private_files};
use crate::wire::json::value_at;

/// How long a background process waits for the relay to return, counted from its start or from the backlog's last
/// change, whichever is later. After that, the events wait for a later hook.
const RETRY_TIME: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A longer `Retry-After` is shortened to this.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// How long hooks wait before they start another background process for the same events.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(60);

impl EventBacklog {
    /// Returns whether a hook of `own_session` should start a background process for other sessions' events, and
    /// records that it does. Hooks that the relay has accepted and hooks that it has refused keep separate records, so
    /// the first hook with a corrected token does not wait for [`HANDOVER_INTERVAL`].
    pub(in crate::coding_agents::hook) fn try_claim_background_drain(
        &self,
        own_session: &str,
        was_accepted: bool,
    ) -> io::Result<bool> {
        let mut oldest_events = String::new();
        let mut is_needed = false;
        for (session, event) in self.oldest_event_per_session()? {
            // The hook's own session counts here, so that the hooks of all refused sessions share one record.
            // A background process that is sending a session may have an outdated token.
            if self.try_acquire_sending_lock(&session)?.is_some() || (was_accepted && self.is_being_drained()?) {
                oldest_events += &event;
                is_needed |= session != own_session;
            }
        }
        if !is_needed {
            return Ok(false);
        }

        let record = self.path.with_extension(if was_accepted { "after-success" } else { "after-refusal" });
        let fingerprint = short_hash(oldest_events.as_bytes());
        if file_age(&record).is_some_and(|age| age < HANDOVER_INTERVAL) && fs::read(&record)? == fingerprint.as_bytes()
        {
            return Ok(false);
        }

        let _repeated_sooner =
            private_files::open_or_create_private(&record).and_then(|mut file| file.write_all(fingerprint.as_bytes()));
        Ok(true)
    }

    /// Returns whether a background process has been trying to send one of the session's events for longer than `time`.
    /// An old event alone does not show that, because nothing may have tried since the relay returned.
    pub(in crate::coding_agents::hook) fn is_stalled(&self, session: &str, time: Duration) -> bool {
        let oldest_event_age = || event_age(self.session_events(session).ok()?.first()?);

        self.is_being_drained().unwrap_or(false)
            && file_age(&self.path.with_extension("drain")) > Some(time)
            && oldest_event_age() > Some(time)
    }

    fn is_being_drained(&self) -> io::Result<bool> {
        let path = self.path.with_extension("drain");
        Ok(path.exists() && private_files::try_lock(&path)?.is_none())
    }

    /// Calls `send` for one session after another, until only sessions that the relay refuses are left. After an
    /// outage, it tries again once `is_down` returns false. `started` is when this process began to wait.
    pub(in crate::coding_agents::hook) fn drain(
        &self,
        started: Instant,
        is_down: impl Fn() -> bool,
        mut send: impl FnMut(&SendingLock) -> HookResult<()>,
    ) -> HookResult<()> {
        // One process drains and one more waits, because the first may be about to exit or have an outdated token.
        let Some(standby) = private_files::try_lock(&self.path.with_extension("standby"))? else { return Ok(()) };
        let only_one = private_files::lock(&self.path.with_extension("drain"))?;
        // `is_stalled` reads this time.
        let _only_a_hint = only_one.set_modified(SystemTime::now());
        drop(standby);

        let mut refused = HashSet::new();
        let mut failures = HashMap::<String, u32>::new();
        loop {
            let mut sessions: Vec<String> =
                self.oldest_event_per_session()?.into_iter().map(|(session, _)| session).collect();
            sessions.retain(|session| !refused.contains(session));
            if sessions.is_empty() {
                return Ok(());
            }

            // A session whose requests always fail must not keep the others waiting.
            sessions.sort_by_key(|session| failures.get(session));
            let mut pause = RETRY_INTERVAL;
            // A session that a hook is sending is checked again later, because that hook may time out.
            if let Some(lock) =
                sessions.iter().find_map(|session| self.try_acquire_sending_lock(session).transpose()).transpose()?
            {
                let Err(error) = send(&lock) else { continue };
                match error.downcast_ref() {
                    Some(LinkError::Failed(_) | LinkError::Timeout(_)) => {}
                    Some(LinkError::Refused(refusal)) if refusal.is_outage(true) => {
                        pause = refusal.retry_after.unwrap_or_default().clamp(RETRY_INTERVAL, RETRY_AFTER_MAX);
                    }
                    Some(LinkError::Refused(refusal)) if refusal.status != 401 => {
                        refused.insert(lock.session.clone());
                        continue;
                    }
                    _ => return Err(error),
                }
                *failures.entry(lock.session.clone()).or_default() += 1;
            }

            loop {
                if started.elapsed() > RETRY_TIME && file_age(&self.path).is_none_or(|age| age > RETRY_TIME) {
                    return Err("the relay has not returned, so the events wait for a later hook".into());
                }
                thread::sleep(pause);
                if !self.path.exists() || !is_down() {
                    break;
                }
                pause = RETRY_INTERVAL;
            }
        }
    }
}

/// Returns the time since a file was last changed.
fn file_age(path: &Path) -> Option<Duration> {
    path.metadata().ok()?.modified().ok()?.elapsed().ok()
}

/// Returns the time since an event was created.
fn event_age(event: &str) -> Option<Duration> {
    let time = read_text_member(value_at(event, 0)?, "time")?;
    humantime::parse_rfc3339(&time).ok()?.elapsed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::error::RelayRejection;

    /// A backlog in a temporary directory, with one event in each of the sessions `a` and `b`.
    struct TemporaryBacklog(EventBacklog);

    impl TemporaryBacklog {
        fn new() -> Self {
            let directory = std::env::temp_dir().join(format!("aep-backlog-{}", uuid::Uuid::new_v4()));
            fs::create_dir(&directory).unwrap();
            let backlog = EventBacklog { path: directory.join("test.events") };
            backlog.append(&["a", "b"].map(|session| format!(r#"{{"session":"{session}"}}"#))).unwrap();
            Self(backlog)
        }

        /// Drains the backlog while the first `count` requests get `status`. Returns the session of each request.
        fn drain(&self, started: Instant, status: u16, count: usize) -> String {
            let mut requests = String::new();
            let send = |lock: &SendingLock| -> HookResult<()> {
                requests += &lock.session;
                if requests.len() <= count {
                    return Err(LinkError::Refused(RelayRejection::parse(status, "")).into());
                }
                Ok(self.0.remove_events(&self.0.session_events(&lock.session)?)?)
            };
            let _seen_in_requests = self.0.drain(started, || false, send);
            requests
        }
    }

    impl Drop for TemporaryBacklog {
        fn drop(&mut self) {
            fs::remove_dir_all(self.0.path.parent().unwrap()).unwrap();
        }
    }

    fn set_file_age(path: &Path, seconds: u64) {
        private_files::open_or_create_private(path)
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(seconds))
            .unwrap();
    }

    #[test]
    fn an_outage_is_retried_and_a_refusal_is_not() {
        thread::scope(|scope| {
            for (status, requests) in [(404, "aba"), (429, "aba"), (500, "aba"), (503, "aba"), (403, "ab"), (401, "a")]
            {
                scope.spawn(move || {
                    assert_eq!(TemporaryBacklog::new().drain(Instant::now(), status, 1), requests, "{status}");
                });
            }
        });
    }

    #[test]
    fn a_long_retry_after_is_obeyed_without_holding_the_session_lock() {
        let TemporaryBacklog(backlog) = &TemporaryBacklog::new();
        let delay = Duration::from_secs(3);
        let mut limited_until = None;
        let send = |lock: &SendingLock| -> HookResult<()> {
            let Some(until) = limited_until else {
                limited_until = Some(Instant::now() + delay);
                let refusal = RelayRejection { retry_after: Some(delay), ..RelayRejection::parse(429, "") };
                return Err(LinkError::Refused(refusal).into());
            };
            assert!(Instant::now() >= until, "the request came before the rate limit ended");
            Ok(backlog.remove_events(&backlog.session_events(&lock.session)?)?)
        };
        let is_down = || {
            assert!(backlog.try_acquire_sending_lock("a").unwrap().is_some(), "the session's hooks cannot send");
            false
        };
        backlog.drain(Instant::now(), is_down, send).unwrap();
        assert!(!backlog.path.exists());
    }

    #[test]
    fn retries_end_ten_minutes_after_both_the_start_and_the_newest_event() {
        for (running, unchanged, requests) in [(601, 601, "a"), (570, 601, "aba"), (601, 570, "aba")] {
            let backlog = TemporaryBacklog::new();
            set_file_age(&backlog.0.path, unchanged);
            let started = Instant::now().checked_sub(Duration::from_secs(running)).unwrap();
            assert_eq!(backlog.drain(started, 404, 1), requests, "{running} {unchanged}");
            assert_eq!(backlog.0.path.exists(), requests == "a", "the events are kept");
        }
    }

    #[test]
    fn successful_hook_starts_a_drain_even_while_a_background_process_is_sending() {
        let backlog = TemporaryBacklog::new();
        let _sending = backlog.0.try_acquire_sending_lock("a").unwrap().unwrap();
        assert!(!backlog.0.try_claim_background_drain("b", true).unwrap(), "another hook sends its own events");
        let _draining = private_files::lock(&backlog.0.path.with_extension("drain")).unwrap();
        assert!(!backlog.0.try_claim_background_drain("b", false).unwrap());
        assert!(backlog.0.try_claim_background_drain("b", true).unwrap());
    }

    #[test]
    fn background_drain_starts_once_a_minute_and_after_the_first_success() {
        let TemporaryBacklog(backlog) = &TemporaryBacklog::new();
        let claim = |was_accepted| backlog.try_claim_background_drain("a", was_accepted).unwrap();
        let sending = backlog.acquire_sending_lock("b").unwrap();
        assert!(!claim(true), "the session's own hook is sending");
        drop(sending);
        assert_eq!([false, false, true, true].map(claim), [true, false, true, false]);
        assert!(!backlog.try_claim_background_drain("b", false).unwrap(), "another refused session changes nothing");
        set_file_age(&backlog.path.with_extension("after-success"), 61);
        assert_eq!([true, true].map(claim), [true, false]);
        backlog.append(&[r#"{"session":"c"}"#.to_owned()]).unwrap();
        assert!(claim(true));
    }
}
