//! Remembers the names of sessions, and finds those of sessions that began before `notify` did. Only `session.started`
//! has a session's name.
//!
//! The relay may remove that event at any time, so the names of the most recent sessions are read at the start. Any
//! other name is read when a message first needs it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::error::Error;
use std::time::Duration;

use super::alert::{Alert, session_name};
use crate::client::concurrent_reads::get_each;
use crate::client::error::LinkError;
use crate::client::event_attributes::{EventAttributes, session_key};
use crate::client::feed::Feed;
use crate::client::feed::message::ServerMessage;
use crate::client::http_client::percent_encode;
use crate::client::print_notice;
use crate::client::relay_link::{FEED_READ_TIMEOUT, RelayLink};
use crate::wire::json::value_at;

/// Maximum number of session names. At the limit, the older half is forgotten, and those sessions appear by id.
const NAMES_MAX: usize = 10_000;
/// The number of sessions whose names are read at the start.
const RECENT_SESSIONS: usize = 100;
/// Maximum names that [`SessionNameCache`] remembers. At the limit, it forgets the one that it read first.
const CACHED_NAMES_MAX: usize = 1000;
/// If the relay is silent for this long, a message is sent without the missing names.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);

/// The names in the `session.started` events that `notify` has received.
#[derive(Default)]
pub(super) struct SessionNames {
    /// Each session's name, and the value of `named` when it was learnt.
    names: HashMap<String, (String, usize)>,
    named: usize,
}

impl SessionNames {
    /// Remembers the name in a `session.started` event.
    pub(super) fn record(&mut self, text: &str) {
        let attrs = EventAttributes::read(text);
        let Some(name) = session_name(&attrs) else { return };
        if self.names.len() >= NAMES_MAX {
            let oldest = self.named - NAMES_MAX / 2;
            self.names.retain(|_, (_, named)| *named > oldest);
        }
        self.named += 1;
        self.names.insert(session_key(&attrs.session).into_owned(), (name, self.named));
    }

    pub(super) fn get(&self, session: &str) -> Option<&str> {
        self.names.get(&*session_key(session)).map(|(name, _)| name.as_str())
    }
}

fn session_started_query() -> String {
    format!("filter={}&capture=redacted", percent_encode(r#"{"type":"session.started"}"#))
}

/// Passes the last `session.started` of each recent session to `on_start`, the oldest first.
pub(super) fn read_recent_session_starts(
    link: &RelayLink,
    mut on_start: impl FnMut(&str),
) -> Result<(), Box<dyn Error>> {
    match link.get(&format!("/history?{}&limit={RECENT_SESSIONS}", session_started_query())) {
        Ok(page) => {
            let sessions = value_at(&page, 0).and_then(|page| page.member("sessions"));
            let sessions = sessions.into_iter().flat_map(|list| list.elements());
            let starts: Vec<_> = sessions.filter_map(|session| session.member("latest")).collect();
            starts.iter().rev().for_each(|start| on_start(start.text));
            Ok(())
        }
        // A proxy may forward the event endpoints but not this one. A replay is then the only source of names.
        Err(LinkError::Refused(refusal)) if !refusal.is_temporary() => {
            let mut feed = Feed::Stream(
                link.open_stream(&format!("/stream?{}&live=0&from=all", session_started_query()), FEED_READ_TIMEOUT)?,
            );
            while feed.wait_for_input()? {
                while let Some((_, parsed)) = feed.try_next_message() {
                    if let ServerMessage::Event(text) = parsed {
                        on_start(&text);
                    }
                }
            }
            Ok(())
        }
        // Without an index for the token's grants, the relay may have to search all of its events.
        Err(LinkError::Timeout(why)) => {
            print_notice(&format!("cannot read the names of recent sessions: {why}"));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// The names that were read from `/history` for earlier messages.
pub(super) struct SessionNameCache<'a> {
    link: &'a RelayLink,
    /// Each session's key and name.
    cache: VecDeque<(String, String)>,
}

impl<'a> SessionNameCache<'a> {
    pub(super) fn new(link: &'a RelayLink) -> Self {
        Self { link, cache: VecDeque::new() }
    }

    /// Names the alerts that show a session's id. After a failed request, it uses only the cached names.
    pub(super) fn fill_in_names(&mut self, alerts: &mut [Alert]) {
        if let Err(error) = self.fetch_uncached_names(alerts) {
            print_notice(&format!("cannot read the name of a session: {error}"));
        }

        for alert in alerts {
            let Some(agent) = alert.agent_name_if_session_unnamed() else { continue };
            if let Some(name) = self.cached_name(&alert.session) {
                alert.origin = format!("{agent} in {name}");
            }
        }
    }

    fn cached_name(&self, session: &str) -> Option<&str> {
        let wanted = session_key(session);
        self.cache.iter().find(|(key, _)| *key == wanted).map(|(_, name)| name.as_str())
    }

    fn fetch_uncached_names(&mut self, alerts: &[Alert]) -> Result<(), LinkError> {
        let unnamed = alerts.iter().filter(|alert| alert.agent_name_if_session_unnamed().is_some());
        let mut sessions: BTreeSet<&str> = unnamed.map(|alert| alert.session.as_str()).collect();
        sessions.retain(|session| self.cached_name(session).is_none());

        let query = session_started_query();
        let targets = sessions.iter().map(|session| format!("/history?{query}&session={}", percent_encode(session)));
        let pages = get_each(self.link, targets.collect(), NAME_TIMEOUT);

        for (session, page) in sessions.into_iter().zip(pages) {
            let Some(name) = last_session_name(&page?) else { continue };
            if self.cache.len() == CACHED_NAMES_MAX {
                self.cache.pop_front();
            }
            self.cache.push_back((session_key(session).into_owned(), name));
        }
        Ok(())
    }
}

fn last_session_name(page: &str) -> Option<String> {
    let events = value_at(page, 0).and_then(|page| page.member("events")).into_iter().flat_map(|list| list.elements());
    events.filter_map(|event| session_name(&EventAttributes::read(event.text))).last()
}
