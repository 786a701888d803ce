//! Which connections claim which sessions, for routing commands and for the roster.
//!
//! Each relay limits its own connections' claims (`AEP_SUBSCRIPTION_BYTES`), which bounds this table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::record::ConnKey;
use crate::base::aged_map::AgedMap;
use crate::limits::LISTED_NAME_BYTES_MAX;
use crate::relay::frames::message;
use crate::relay::mail::cluster::RosterQuery;
use crate::relay::mail::share::Sizes;
use crate::wire::json::{self, Value};

/// A relay's instance and one of its connections.
pub(super) type ClaimHolder = (u64, ConnKey);

const ENTRY_START: &[u8] = b",{\"session\":";

#[derive(Default)]
struct HeldClaims {
    /// A JSON object with the connection's members of a roster entry, or empty.
    details: Arc<str>,
    agent: Option<String>,
    sessions: AgedMap<()>,
}

impl HeldClaims {
    /// Returns the sessions that the client may see, oldest claim first.
    fn visible<'a>(&'a self, query: &'a RosterQuery) -> impl Iterator<Item = &'a str> {
        self.sessions.ages_from(0).map(|(_, name)| name).filter(|name| (query.filter)(name, self.agent.as_deref()))
    }

    /// Returns the text of a roster entry after the session's name.
    fn entry_end(&self) -> String {
        let members = self.details.strip_prefix('{').filter(|members| members.trim_start() != "}");
        members.map_or_else(|| "}".to_owned(), |members| format!(",{members}"))
    }
}

#[derive(Default)]
pub(super) struct ClaimTable {
    by_holder: BTreeMap<ClaimHolder, HeldClaims>,
    by_session: BTreeMap<Arc<str>, BTreeSet<ClaimHolder>>,
}

impl ClaimTable {
    /// Adds a claim. Repeating one changes nothing.
    pub(super) fn begin(&mut self, holder: ClaimHolder, session: &str, details: &[u8]) {
        let held = self.by_holder.entry(holder).or_default();
        if held.details.len() < details.len()
            && let Ok(document) = json::scan(details)
        {
            held.details = document.root.text.into();
            held.agent = document.root.member("agent").and_then(Value::string).map(Into::into);
        }
        let session: Arc<str> = session.into();
        if self.by_session.entry(Arc::clone(&session)).or_default().insert(holder) {
            held.sessions.insert(session, ());
        }
    }

    pub(super) fn end(&mut self, holder: ClaimHolder, session: &str) {
        if self.by_session.get_mut(session).is_some_and(|holders| holders.remove(&holder) && holders.is_empty()) {
            self.by_session.remove(session);
        }
        let held = self.by_holder.get_mut(&holder);
        if held.is_some_and(|held| held.sessions.remove(session).is_some() && held.sessions.is_empty()) {
            self.by_holder.remove(&holder);
        }
    }

    /// Ends every claim on one relay.
    pub(super) fn end_relay(&mut self, instance: u64) {
        self.by_holder.retain(|holder, _| holder.0 != instance);
        self.by_session.retain(|_, holders| {
            holders.retain(|holder| holder.0 != instance);
            !holders.is_empty()
        });
    }

    pub(super) fn holders(&self, session: &str) -> impl Iterator<Item = ClaimHolder> {
        self.by_session.get(session).into_iter().flatten().copied()
    }

    /// Returns each claim's connection, session and roster members.
    pub(super) fn all(&self) -> impl Iterator<Item = (ConnKey, &str, &Arc<str>)> {
        self.by_holder.iter().flat_map(|(holder, held)| {
            held.sessions.ages_from(0).map(|(_, session)| (holder.1, session, &held.details))
        })
    }

    /// Builds the `roster` frame. If it would be too large, each connection gets an equal share, as on a lone relay.
    pub(super) fn roster(&self, query: &RosterQuery) -> Vec<u8> {
        let mut sizes = Sizes::default();
        for held in self.by_holder.values() {
            let fixed = ENTRY_START.len() + held.details.len().max(1);
            let listed = held.visible(query).filter(|name| name.len() <= LISTED_NAME_BYTES_MAX);
            sizes.add(listed.map(|name| fixed + json::quoted(name).len()).sum());
        }
        let share = sizes.share(query.bytes_max);
        let (mut entries, mut truncated) = (Vec::new(), false);
        for held in self.by_holder.values() {
            let (limit, end) = (entries.len() + share, held.entry_end());
            for name in held.visible(query) {
                if name.len() > LISTED_NAME_BYTES_MAX {
                    truncated = true;
                    continue;
                }
                let start = entries.len();
                entries.extend_from_slice(ENTRY_START);
                json::write_string(&mut entries, name);
                entries.extend_from_slice(end.as_bytes());
                if entries.len() > limit {
                    entries.truncate(start);
                    truncated = true;
                    break;
                }
            }
        }
        message::roster(&query.id, entries.get(1..).unwrap_or_default(), truncated)
    }
}
