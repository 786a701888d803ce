//! Tracks which connections claim which sessions, for routing commands and for the roster.
//!
//! Each relay limits its own connections' claims (`AEP_SUBSCRIPTION_BYTES`), which limits this table.
//!
//! The table is outside the memory budget.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::record::ConnKey;
use crate::base::aged_map::AgedMap;
use crate::limits::LISTED_NAME_BYTES_MAX;
use crate::relay::error::ErrorCode;
use crate::relay::filter::grants::{GrantList, RevealedName};
use crate::relay::frames::message;
use crate::relay::lapsed_claims::ClientTag;
use crate::relay::mail::claim::ControlCapabilities;
use crate::relay::mail::cluster::{ClaimDetails, RosterQuery};
use crate::relay::mail::list_size_limit::SizeHistogram;
use crate::relay::owner::commands::sole_accepting_claimant;
use crate::wire::json::{self, Value};

/// A relay's instance and one of its connections.
pub(super) type ClaimHolder = (u64, ConnKey);

const ENTRY_START: &[u8] = b",{\"session\":";

#[derive(Default)]
struct HeldClaims {
    details: ClaimDetails,
    agent: Option<Arc<str>>,
    /// For each session, whether its claim is a restored one.
    sessions: AgedMap<bool>,
}

impl HeldClaims {
    /// Returns the text of a roster entry after the session's name.
    fn roster_json_after_session_name(&self) -> String {
        let members = self.details.members.strip_prefix('{').filter(|members| members.trim_start() != "}");
        members.map_or_else(|| "}".to_owned(), |members| format!(",{members}"))
    }
}

/// Holders by a name. No set is empty.
type HolderIndex = BTreeMap<Arc<str>, BTreeSet<ClaimHolder>>;

fn remove_from_index(index: &mut HolderIndex, name: &str, holder: ClaimHolder) {
    if index.get_mut(name).is_some_and(|holders| holders.remove(&holder) && holders.is_empty()) {
        index.remove(name);
    }
}

/// One connection's claim on one session.
pub(super) struct ListedClaim<'a> {
    pub(super) conn: ConnKey,
    pub(super) session: &'a str,
    pub(super) details: &'a ClaimDetails,
    pub(super) restored: bool,
}

#[derive(Default)]
pub(super) struct ClaimTable {
    by_holder: BTreeMap<ClaimHolder, HeldClaims>,
    by_session: HolderIndex,
    /// The holders that have a client tag, by its key.
    by_client: HolderIndex,
    by_agent: HolderIndex,
}

impl ClaimTable {
    /// Adds a claim. Repeating one changes nothing, except that publishing turns a restored claim into a regular one.
    /// Returns whether anything changed.
    pub(super) fn add_claim(
        &mut self,
        holder: ClaimHolder,
        session: &str,
        (members, client): (&[u8], Option<ClientTag>),
        restored: bool,
    ) -> bool {
        let held = self.by_holder.entry(holder).or_default();
        if held.details.members.len() < members.len()
            && let Ok(document) = json::scan(members)
        {
            held.details.members = document.root.text.into();
            held.agent.iter().for_each(|agent| remove_from_index(&mut self.by_agent, agent, holder));
            held.agent = document.root.member("agent").and_then(Value::string).map(Into::into);
            if let Some(agent) = &held.agent {
                self.by_agent.entry(Arc::clone(agent)).or_default().insert(holder);
            }
        }

        if let (Some(client), None) = (client, &held.details.client) {
            self.by_client.entry(client.key().into()).or_default().insert(holder);
            held.details.client = Some(client);
        }

        let session: Arc<str> = session.into();
        let is_new = self.by_session.entry(Arc::clone(&session)).or_default().insert(holder);
        let is_changed = is_new || (!restored && held.sessions.get(&session) == Some(&true));
        if is_changed {
            held.sessions.remove(&session);
            held.sessions.insert(session, restored);
        }
        is_changed
    }

    /// Ends a claim. If it existed and can be restored, returns its client.
    pub(super) fn end_claim(&mut self, holder: ClaimHolder, session: &str) -> Option<ClientTag> {
        remove_from_index(&mut self.by_session, session, holder);
        let held = self.by_holder.get_mut(&holder)?;
        held.sessions.remove(session)?;
        let client = held.details.client.clone();
        if held.sessions.is_empty() {
            held.agent.iter().for_each(|agent| remove_from_index(&mut self.by_agent, agent, holder));
            self.by_holder.remove(&holder);
            client.iter().for_each(|client| remove_from_index(&mut self.by_client, client.key(), holder));
        }
        client
    }

    /// Ends every claim on one relay. Calls `lapse` for each connection whose claims can be restored.
    pub(super) fn end_relay_claims(&mut self, instance: u64, mut lapse: impl FnMut(&ClientTag, &[&str])) {
        self.by_holder.retain(|holder, held| {
            if holder.0 == instance
                && let Some(client) = &held.details.client
            {
                lapse(client, &held.sessions.iter_by_age_from(0).map(|(_, session)| session).collect::<Vec<_>>());
            }
            holder.0 != instance
        });
        for index in [&mut self.by_session, &mut self.by_client, &mut self.by_agent] {
            index.retain(|_, holders| {
                holders.retain(|holder| holder.0 != instance);
                !holders.is_empty()
            });
        }
    }

    /// Returns the connections of one relay that claim a session.
    pub(super) fn holders_on_relay(&self, instance: u64, session: &str) -> impl Iterator<Item = ClaimHolder> {
        let from = self.by_session.get(session).into_iter().flat_map(move |all| all.range((instance, ConnKey::MIN)..));
        from.copied().take_while(move |holder| holder.0 == instance)
    }

    /// Returns whether `holder` and another connection both have a regular claim on `session`, or on any session.
    pub(super) fn is_contested(&self, holder: ClaimHolder, session: Option<&str>) -> bool {
        let has_rival = |session: &str| {
            let mut others = self.by_session.get(session).into_iter().flatten().filter(|other| **other != holder);
            self.has_non_restored_claim(holder, session)
                && others.any(|other| self.has_non_restored_claim(*other, session))
        };
        let Some(held) = self.by_holder.get(&holder) else { return false };
        match session {
            Some(session) => has_rival(session),
            None => held.sessions.iter_by_age_from(0).any(|(_, session)| has_rival(session)),
        }
    }

    fn has_non_restored_claim(&self, holder: ClaimHolder, session: &str) -> bool {
        self.by_holder.get(&holder).is_some_and(|held| held.sessions.get(session) == Some(&false))
    }

    /// Returns the connections of a client that have claims.
    pub(super) fn holders_for_client(&self, client: &ClientTag) -> impl Iterator<Item = ClaimHolder> {
        self.by_client.get(client.key()).into_iter().flatten().copied()
    }

    /// Returns the session's claimants, or else the restored claimant that connected last.
    pub(super) fn holders(&self, session: &str) -> impl Iterator<Item = ClaimHolder> {
        let all = move || {
            let holders = self.by_session.get(session).into_iter().flatten();
            holders.filter_map(|holder| Some((*holder, self.by_holder.get(holder)?)))
        };
        let mut regular = all().filter(move |(_, held)| held.sessions.get(session) == Some(&false)).peekable();
        let newest = || all().max_by_key(|(_, held)| held.details.client.as_ref().map(ClientTag::connected_at_ms));
        let restored = if regular.peek().is_none() { newest() } else { None };
        regular.chain(restored).map(|(holder, _)| holder)
    }

    /// Returns the client of a session's first claimant, if its claim can be restored.
    pub(super) fn claiming_client(&self, session: &str) -> Option<&ClientTag> {
        self.by_holder.get(&self.holders(session).next()?)?.details.client.as_ref()
    }

    /// Returns the error that a command of the type `kind` would get in a session.
    pub(super) fn command_routing_error(&self, session: &str, kind: &str) -> Option<ErrorCode> {
        let accepts = |held: &&HeldClaims| {
            let declared =
                json::value_at(&held.details.members, 0).and_then(|members| members.non_null_member("control"));
            ControlCapabilities::new(declared.map(|control| control.text)).accepts_command_type(kind)
        };
        let claimants = self.holders(session).filter_map(|holder| self.by_holder.get(&holder));
        sole_accepting_claimant(claimants, accepts).err().map(|(code, _)| code)
    }

    pub(super) fn all_claims(&self) -> impl Iterator<Item = ListedClaim<'_>> {
        self.by_holder.iter().flat_map(|(holder, held)| {
            let sessions = held.sessions.iter_by_age_from(0).map(|(_, session)| session);
            sessions.map(|session| ListedClaim {
                conn: holder.1,
                session,
                details: &held.details,
                restored: held.sessions.get(session) == Some(&true),
            })
        })
    }

    /// Returns each connection's claims, oldest first. If `grants` name sessions or agents, returns only their claims.
    fn claims_named_by(&self, grants: Option<&GrantList>) -> Vec<(&HeldClaims, Vec<&str>)> {
        let Some(names) = grants.and_then(GrantList::revealed_names) else {
            let all = self.by_holder.values();
            return all.map(|held| (held, held.sessions.iter_by_age_from(0).map(|(_, name)| name).collect())).collect();
        };

        let mut named: BTreeMap<ClaimHolder, BTreeMap<u64, &str>> = BTreeMap::new();
        for name in RevealedName::without_overlaps(names) {
            let index = if name.is_agent() { &self.by_agent } else { &self.by_session };
            let following = index.range::<str, _>((Bound::Included(name.text()), Bound::Unbounded));
            for (key, holders) in following.take_while(|(key, _)| name.matches(key)) {
                for (holder, held) in holders.iter().filter_map(|holder| self.by_holder.get_key_value(holder)) {
                    let claims = named.entry(*holder).or_default();
                    match name {
                        RevealedName::Agent(_) => claims.extend(held.sessions.iter_by_age_from(0)),
                        _ => claims.extend(held.sessions.age_of(key).map(|age| (age, &**key))),
                    }
                }
            }
        }
        named.into_iter().map(|(holder, claims)| (&self.by_holder[&holder], claims.into_values().collect())).collect()
    }

    /// Builds the `roster` frame. If it would be too large, each connection gets an equal share, as on a lone relay.
    pub(super) fn roster(&self, query: &RosterQuery) -> Vec<u8> {
        let grants = query.grants.as_ref();
        let mut visible = self.claims_named_by(grants);
        let mut sizes = SizeHistogram::default();
        for (held, names) in &mut visible {
            names.retain(|name| grants.is_none_or(|grants| grants.may_reveal_session(name, held.agent.as_deref())));
            let fixed = ENTRY_START.len() + held.details.members.len().max(1);
            let listed = names.iter().filter(|name| name.len() <= LISTED_NAME_BYTES_MAX);
            sizes.add(listed.map(|name| fixed + json::quoted(name).len()).sum());
        }
        let share = sizes.per_connection_limit(query.bytes_max);

        let mut entries = Vec::new();
        let mut truncated = false;
        for (held, names) in visible {
            let limit = entries.len() + share;
            let end = held.roster_json_after_session_name();
            for name in names {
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

        message::encode_roster(&query.id, entries.get(1..).unwrap_or_default(), truncated)
    }
}
