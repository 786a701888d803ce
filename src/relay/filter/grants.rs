//! The `publish`, `read`, `command` and `erase` grants of a scoped token (`docs/reference/access-control.md`).
//!
//! Read grants become part of a subscription's [`Filter`]. Live delivery and replay therefore enforce them wherever
//! they match events, and consumers with equal filters and grants share a delivery class. A request's `prefix` narrows
//! those grants, so it needs no check of its own.

use std::sync::{Arc, LazyLock};

use super::{Filter, NamePatterns, Scalars, contains_text, parse};
use crate::ops::cells::{key_of_prefix, key_of_session};
use crate::protocol::principal::Principal;
use crate::relay::capture::trusts_labels;
use crate::relay::event::{Attribute, Capture, DISMISSAL_EXTENSION, Event, Severity};
use crate::wire::json::{Kind, Value};

pub(crate) const NO_READ: &str = "the token has no read permission";

/// The type of a question's answer. A dismissal needs the grant for it.
pub(super) const ANSWER_TYPE: &str = "control.attention.respond";

/// Maximum entries in one list. An event may be checked against each of them.
const ENTRIES_MAX: usize = 256;
/// Maximum scalars in one entry's filter.
const SCALARS_MAX: usize = 4096;

/// What a token may do on the activity relay. The default is nothing.
#[derive(Debug, Default)]
pub(crate) struct ActivityGrants {
    pub(crate) publish: GrantList,
    pub(crate) read: GrantList,
    pub(crate) command: GrantList,
    /// Its entries have only session rules.
    pub(crate) erase: GrantList,
}

impl ActivityGrants {
    pub(crate) fn for_principal(principal: &Principal) -> &Self {
        static NOTHING: LazyLock<ActivityGrants> = LazyLock::new(ActivityGrants::default);
        principal.activity.downcast_ref::<Self>().unwrap_or_else(|| &NOTHING)
    }

    /// Returns whether the token may publish an event. A refusal fails a whole POST with 403 and the event's `line`. On
    /// a WebSocket, the refused event claims no session.
    pub(crate) fn may_publish(&self, event: &Event<'_>) -> bool {
        if event.is_dismissal() {
            return self.may_dismiss(event);
        }

        // An agent could treat any other `control.*` type as a command, whatever scope validation gives it.
        let kind = event.kind();
        let category = kind.split('.').nth(if kind.starts_with("x.") { 2 } else { 0 });
        let is_control = category == Some("control") && !matches!(kind, "control.accepted" | "control.rejected");
        self.publish.allows_event(event) && (!is_control || self.command.allows_event(event))
    }

    /// Returns whether the token may send an answer that has a dismissal's attributes.
    ///
    /// The relay then stores the dismissal with any payload, even if no such question or session exists.
    #[cold]
    fn may_dismiss(&self, event: &Event<'_>) -> bool {
        // A grant can require an attribute that limits an answer's effect, such as `hold`. It would not limit a dismissal.
        if event.extensions().any(|(name, _)| name != DISMISSAL_EXTENSION) {
            return false;
        }

        self.command
            .0
            .iter()
            .any(|entry| entry.matches_session_and_epoch(event) && entry.filter.matches_as_type(event, || ANSWER_TYPE))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.publish.is_empty() && self.read.is_empty() && self.command.is_empty()
    }

    /// Returns the list that decides, through [`GrantList::may_reveal_session`], which sessions the roster shows: those that
    /// the token may read or command.
    ///
    /// A `command` entry without `session` adds all sessions, or those of the agents that it names. It adds none if it
    /// also tests an attribute such as `source` or a custom one.
    pub(crate) fn grants_for_roster_visibility(&self) -> GrantList {
        let commanded = self.command.0.iter().map(|entry| {
            // Rules on a command's type or levels do not limit which sessions it can target. If the entry has a session
            // rule, all its other rules are ignored too.
            let Filter {
                texts,
                extensions,
                severities: _,
                captures: _,
                epochs: _,
                kinds: _,
                grants: _,
                uniform_grant: _,
            } = &entry.filter;
            let mut filter = Filter::everything();
            if entry.sessions.is_none() {
                filter.texts = texts.clone();
                filter.extensions = extensions.clone();
            }
            GrantEntry { filter, ..entry.clone() }
        });
        GrantList(self.read.0.iter().cloned().chain(commanded).collect())
    }

    /// Returns whether these grants certainly allow everything that `other` does.
    pub(crate) fn is_superset_of(&self, other: &Self) -> bool {
        self.publish.is_superset_of(&other.publish)
            && self.read.is_superset_of(&other.read)
            && self.command.is_superset_of(&other.command)
            && self.erase.is_superset_of(&other.erase)
    }
}

/// A union of filters, each with a capture ceiling.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct GrantList(Arc<[GrantEntry]>);

/// One alternative of a grant. An event must match both `sessions` and `filter`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct GrantEntry {
    /// The allowed session names and prefixes. They are kept out of [`Filter`], so that subscriptions without prefixes
    /// do not pay for checking them.
    pub(super) sessions: Option<NamePatterns>,
    /// The rules for all other attributes.
    pub(super) filter: Filter,
    ceiling: Capture,
    /// Whether `sessions` is only a request's `prefix`, in an entry that does not allow every event. The client may not
    /// know which sessions have that prefix, so nothing but its events may depend on it.
    is_prefix_a_guess: bool,
}

/// A name by which an index finds sessions that grants may reveal.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RevealedName<'a> {
    Session(&'a Arc<str>),
    Prefix(&'a Arc<str>),
    Agent(&'a str),
}

#[cfg(feature = "cluster")]
impl<'a> RevealedName<'a> {
    /// Leaves out each name that another covers, so that no session or agent matches two names of the result.
    pub(crate) fn without_overlaps(names: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut names = Vec::from_iter(names);
        // After sorting, the names that a prefix covers follow it directly.
        names.sort_by_key(|name| (name.is_agent(), name.text(), !matches!(name, Self::Prefix(_))));
        names.dedup_by(|later, earlier| later.is_agent() == earlier.is_agent() && earlier.matches(later.text()));
        names
    }

    pub(crate) const fn is_agent(self) -> bool {
        matches!(self, Self::Agent(_))
    }

    pub(crate) fn text(self) -> &'a str {
        match self {
            Self::Session(text) | Self::Prefix(text) => text,
            Self::Agent(text) => text,
        }
    }
}

impl RevealedName<'_> {
    /// Returns whether `name` is this session or agent, or begins with this prefix.
    pub(crate) fn matches(self, name: &str) -> bool {
        match self {
            Self::Session(session) => name == &**session,
            Self::Prefix(prefix) => name.starts_with(&**prefix),
            Self::Agent(agent) => name == agent,
        }
    }
}

impl GrantList {
    /// Parses a `publish` or `command` member.
    pub(crate) fn parse_publish_or_command_grants(value: Value<'_>) -> Result<Self, String> {
        Self::parse(value, GrantEntry::parse_filter)
    }

    /// Parses an `erase` member. A session is erased whole, so an entry can select only by its name.
    pub(crate) fn parse_erase_grants(value: Value<'_>) -> Result<Self, String> {
        let list = Self::parse_publish_or_command_grants(value)?;
        if !list.filters().all(Filter::is_everything) {
            return Err("each entry of this grant may have only the key session".to_owned());
        }
        Ok(list)
    }

    pub(crate) fn parse_read_grants(value: Value<'_>) -> Result<Self, String> {
        Self::parse_read_grants_with_default_ceiling(value, Capture::Full)
    }

    /// Parses a `read` member in which an entry without `capture` has the ceiling `default`. `true` allows everything.
    pub(crate) fn parse_read_grants_with_default_ceiling(value: Value<'_>, default: Capture) -> Result<Self, String> {
        Self::parse(value, |entry| GrantEntry::parse_read_grant(entry, default))
    }

    fn parse(value: Value<'_>, entry: impl Fn(Value<'_>) -> Result<GrantEntry, String>) -> Result<Self, String> {
        match value.kind {
            Kind::True => Ok(Self(Arc::new([GrantEntry::unrestricted()]))),
            Kind::False => Ok(Self::default()),
            Kind::Array if value.elements().count() <= ENTRIES_MAX => {
                value.elements().map(entry).collect::<Result<_, _>>().map(Self)
            }
            _ => Err(format!(
                "this grant must be true (allow all), false (allow none) or a list of at most {ENTRIES_MAX} entries"
            )),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether every entry is limited to sessions or prefixes, which is also true of an empty list. The prefix
    /// `*` matches every session, so it is not a limit.
    pub(crate) fn is_limited_to_sessions(&self) -> bool {
        self.0.iter().all(|entry| entry.sessions.as_ref().is_some_and(|any| !any.has_prefix_of("")))
    }

    /// Returns whether an entry covers all publishers, because it selects events at most by their type or levels.
    pub(crate) fn spans_all_publishers(&self) -> bool {
        self.0.iter().any(|GrantEntry { sessions, filter, .. }| {
            sessions.as_ref().is_none_or(|any| any.has_prefix_of(""))
                && filter.texts.is_empty()
                && filter.extensions.is_empty()
        })
    }

    pub(crate) fn allows_event(&self, event: &Event<'_>) -> bool {
        self.capture_ceiling(event).is_some()
    }

    /// Returns the highest ceiling among the entries that match the event.
    #[inline(never)]
    pub(crate) fn capture_ceiling(&self, event: &Event<'_>) -> Option<Capture> {
        self.0.iter().filter(|entry| entry.matches(event)).map(|entry| entry.ceiling).max()
    }

    /// Returns whether an event of this session could match an entry.
    pub(super) fn may_match_session(&self, session: &str) -> bool {
        self.0.iter().any(|entry| entry.sessions.as_ref().is_none_or(|any| any.contains(session)))
    }

    /// Returns whether an event of some session whose name begins with `prefix` could match an entry.
    pub(crate) fn may_match_session_prefix(&self, prefix: &str) -> bool {
        self.0.iter().any(|entry| entry.is_prefix_a_guess)
            || self.may_match_session(prefix)
            || (self.0.iter().filter_map(|entry| entry.sessions.as_ref()))
                .any(|any| any.exact().iter().chain(any.prefixes()).any(|name| name.starts_with(prefix)))
    }

    /// Returns the key of each session and prefix in these grants, and `None` for a rule that may span cells.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Option<&str>> {
        let unrestricted = self.0.iter().filter(|entry| entry.sessions.is_none()).map(|_| None);
        unrestricted.chain(self.0.iter().flat_map(|entry| &entry.sessions).flat_map(|any| {
            let exact = any.exact().iter().map(|name| Some(key_of_session(name)));
            exact.chain(any.prefixes().iter().map(|prefix| key_of_prefix(prefix)))
        }))
    }

    /// Returns whether an erase grant covers every session whose name begins with `prefix`.
    pub(crate) fn covers_session_prefix(&self, prefix: &str) -> bool {
        self.0.iter().any(|entry| entry.sessions.as_ref().is_none_or(|any| any.has_prefix_of(prefix)))
    }

    /// Returns whether a read grant allows every event of every session that begins with `prefix`, with all its content.
    pub(crate) fn covers_all_content_with_prefix(&self, prefix: &str) -> bool {
        let mut whole = self.0.iter().filter(|entry| entry.filter.is_everything() && entry.ceiling == Capture::Full);
        whole.any(|entry| entry.sessions.as_ref().is_none_or(|any| any.has_prefix_of(prefix)))
    }

    /// Returns whether the client may learn of a session without having received one of its events. An entry must
    /// match the session by name or prefix, or allow all of its events. `agent` is the session's agent, if known.
    pub(crate) fn may_reveal_session(&self, session: &str, agent: Option<&str>) -> bool {
        self.0.iter().any(|GrantEntry { sessions, filter, is_prefix_a_guess, .. }| {
            let agents = filter.texts(Attribute::Agent);
            let is_agent = agents.is_none_or(|any| agent.is_some_and(|agent| contains_text(any, agent)));
            is_agent
                && sessions.as_ref().is_none_or(|any| any.contains(session))
                && ((sessions.is_some() && !is_prefix_a_guess)
                    || (filter.texts.len() == usize::from(agents.is_some())
                        && is_superset_ignoring_text_rules(filter, &Filter::everything())))
        })
    }

    /// Returns names of which one matches each session that [`Self::may_reveal_session`] accepts, or its agent. Returns
    /// `None` if the grants reveal every session.
    pub(crate) fn revealed_names(&self) -> Option<impl Iterator<Item = RevealedName<'_>>> {
        // An entry that names neither sessions nor agents reveals either every session, including this one, or none.
        let reveals_all = self.may_reveal_session("", None);
        let names = self.0.iter().flat_map(|entry| {
            let sessions = entry.sessions.iter().flat_map(|any| {
                any.exact().iter().map(RevealedName::Session).chain(any.prefixes().iter().map(RevealedName::Prefix))
            });
            let agents = entry.filter.texts(Attribute::Agent).filter(|_| entry.sessions.is_none());
            sessions.chain(agents.into_iter().flatten().map(|agent| RevealedName::Agent(agent)))
        });
        (!reveals_all).then_some(names)
    }

    /// Returns what a request may read: the token's read grants, intersected with the sessions that begin with
    /// `prefix`. Without a principal, the client may read everything. Returns `None` if nothing limits the request.
    pub(crate) fn for_read_request(principal: Option<&Principal>, prefix: Option<&str>) -> Option<Self> {
        let granted = principal.map(|principal| &ActivityGrants::for_principal(principal).read);
        let Some(prefix) = prefix.filter(|prefix| !prefix.is_empty()).map(Arc::from) else { return granted.cloned() };

        let everything = [GrantEntry::unrestricted()];
        let entries = granted.map_or(&everything[..], Self::entries);
        Some(Self(entries.iter().filter_map(|entry| entry.within_prefix(&prefix)).collect()))
    }

    /// Returns these grants without the prefixes that a gap notice would confirm as a guess.
    pub(crate) fn without_guessed_prefixes(&self) -> Self {
        if !self.0.iter().any(|entry| entry.is_prefix_a_guess) {
            return self.clone();
        }

        let original = |entry: &GrantEntry| {
            let sessions = entry.sessions.clone().filter(|_| !entry.is_prefix_a_guess);
            GrantEntry { sessions, is_prefix_a_guess: false, ..entry.clone() }
        };
        Self(self.0.iter().map(original).collect())
    }

    /// Limits a subscription's filter and ceiling to these grants.
    pub(crate) fn restrict_filter_and_ceiling(&self, filter: &mut Filter, ceiling: &mut Capture) {
        let highest = self.0.iter().map(|entry| entry.ceiling).max().unwrap_or(Capture::None);
        *ceiling = highest.min(*ceiling);

        // Events need no check against the entries if one of them matches every event, and no other adds content.
        let unrestricted = self.0.iter().filter(|entry| entry.sessions.is_none() && entry.filter.is_everything());
        match unrestricted.map(|entry| entry.ceiling).max() {
            Some(level) if trusts_labels(level) && level >= *ceiling => {}
            Some(level) if level == highest => filter.uniform_grant = level,
            _ => filter.grants = Some(self.clone()),
        }
    }

    /// Returns each entry's rules for attributes other than `session`. They alone do not decide what is allowed.
    pub(crate) fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.0.iter().map(|entry| &entry.filter)
    }

    pub(super) fn entries(&self) -> &[GrantEntry] {
        &self.0
    }

    pub(super) fn footprint(&self) -> usize {
        let sessions = |any: &Option<NamePatterns>| size_of_val(any) + any.as_ref().map_or(0, NamePatterns::footprint);
        self.filters().map(Filter::footprint).chain(self.0.iter().map(|entry| sessions(&entry.sessions))).sum()
    }

    fn is_superset_of(&self, other: &Self) -> bool {
        self == other || other.0.iter().all(|narrow| self.0.iter().any(|wide| wide.is_superset_of(narrow)))
    }
}

impl GrantEntry {
    fn unrestricted() -> Self {
        Self { sessions: None, filter: Filter::everything(), ceiling: Capture::Full, is_prefix_a_guess: false }
    }

    /// Returns this entry for only the sessions that begin with `prefix`, or `None` if it matches none of them.
    fn within_prefix(&self, prefix: &Arc<str>) -> Option<Self> {
        let within = |names: &[Arc<str>]| names.iter().filter(|name| name.starts_with(&**prefix)).cloned().collect();
        let sessions = match &self.sessions {
            Some(any) if !any.has_prefix_of(prefix) => NamePatterns::new(within(any.exact()), within(any.prefixes())),
            _ => NamePatterns::new(Vec::new(), vec![Arc::clone(prefix)]),
        };
        let is_prefix_a_guess = self.sessions.is_none() && !self.filter.is_everything();

        (!sessions.is_empty()).then(|| Self {
            sessions: Some(sessions),
            filter: self.filter.clone(),
            ceiling: self.ceiling,
            is_prefix_a_guess,
        })
    }

    fn parse_read_grant(value: Value<'_>, default_ceiling: Capture) -> Result<Self, String> {
        const RULE: &str =
            "each entry of this grant must be an object with only the keys filter and capture, each at most once";
        let mut entry = None;
        let mut ceiling = None;
        if value.kind != Kind::Object {
            return Err(RULE.to_owned());
        }
        for member in value.members() {
            match member.name {
                "filter" if entry.is_none() => entry = Some(Self::parse_filter(member.value)?),
                "capture" if ceiling.is_none() => {
                    let level = member.value.string().and_then(|level| level.parse().ok());
                    ceiling = Some(level.ok_or("capture must be none, metadata, redacted or full")?);
                }
                _ => return Err(RULE.to_owned()),
            }
        }
        Ok(Self { ceiling: ceiling.unwrap_or(default_ceiling), ..entry.unwrap_or_else(Self::unrestricted) })
    }

    /// Parses a filter, and refuses the mistakes that a subscription's filter tolerates.
    ///
    /// Unlike in a subscription, `session` may end in `*`, or be an `exact` or `prefix` object.
    fn parse_filter(value: Value<'_>) -> Result<Self, String> {
        let (sessions, filter) = parse::parse_grant_filter(value, SCALARS_MAX).map_err(|error| error.to_string())?;
        let has_unknown = |name, is_level: fn(&str) -> bool| {
            let list = value.member(name).filter(|list| list.kind == Kind::Array);
            list.is_some_and(|list| list.elements().any(|level| !level.string().is_some_and(|level| is_level(&level))))
        };
        if filter.is_unsatisfiable()
            || has_unknown("capture", |level| level.parse::<Capture>().is_ok())
            || has_unknown("severity", |level| level.parse::<Severity>().is_ok())
        {
            return Err(
                "a filter in this grant has an invalid value, such as an unknown severity or capture level".to_owned()
            );
        }
        Ok(Self { sessions, filter, ..Self::unrestricted() })
    }

    fn matches(&self, event: &Event<'_>) -> bool {
        self.matches_session_and_epoch(event) && self.filter.matches(event)
    }

    /// Checks the rules that `filter` lacks.
    #[inline]
    fn matches_session_and_epoch(&self, event: &Event<'_>) -> bool {
        self.sessions.as_ref().is_none_or(|any| event.session().is_some_and(|session| any.contains(session)))
            // Lenient validation reads an invalid epoch as a number, which must not satisfy a grant.
            && (self.filter.epochs.is_none() || event.is_strictly_valid())
    }

    fn is_superset_of(&self, narrow: &Self) -> bool {
        self.ceiling >= narrow.ceiling
            && self
                .sessions
                .as_ref()
                .is_none_or(|any| narrow.sessions.as_ref().is_some_and(|some| any.is_superset_of(some)))
            && is_filter_superset(&self.filter, &narrow.filter)
    }
}

/// Returns whether every event that matches `narrow` also matches `wide`.
fn is_filter_superset(wide: &Filter, narrow: &Filter) -> bool {
    is_superset_ignoring_text_rules(wide, narrow)
        && wide
            .texts
            .iter()
            .all(|(attribute, any)| narrow.texts(*attribute).is_some_and(|some| contains_all(any, some)))
}

fn is_superset_ignoring_text_rules(wide: &Filter, narrow: &Filter) -> bool {
    // This pattern has no `..`, because an ignored member would widen a grant. A grant's own filter has no `grants`.
    let Filter { severities, captures, epochs, kinds, extensions, texts: _, grants: _, uniform_grant: _ } = wide;

    let scalars = |any: &Scalars, some: &Scalars| {
        contains_all(&any.texts, &some.texts)
            && contains_all(&any.integers, &some.integers)
            && contains_all(&any.booleans, &some.booleans)
    };

    narrow.severities & !severities == 0
        && narrow.captures & !captures == 0
        && epochs.as_ref().is_none_or(|any| narrow.epochs.as_ref().is_some_and(|some| contains_all(any, some)))
        && kinds.as_ref().is_none_or(|any| narrow.kinds().is_some_and(|some| any.is_superset_of(some)))
        && extensions
            .iter()
            .all(|(name, any)| narrow.extensions.iter().any(|(own, some)| own == name && scalars(any, some)))
}

fn contains_all<T: Ord>(ascending: &[T], values: &[T]) -> bool {
    values.iter().all(|value| ascending.binary_search(value).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_grant_list(filter: &str) -> GrantList {
        GrantList::parse_publish_or_command_grants(
            crate::wire::json::scan(format!("[{filter}]").as_bytes()).unwrap().root,
        )
        .unwrap()
    }

    #[test]
    #[cfg(feature = "cluster")]
    fn overlapping_grants_name_each_session_and_agent_once() {
        let entries = r#"{"session":["a","ab*","b","c"]},{"session":["a*","ba*"]},{"agent":["c","cd"]}"#;
        let grants = parse_grant_list(&[entries; 80].join(","));
        let names = RevealedName::without_overlaps(grants.revealed_names().unwrap());
        let expected = r#"[Prefix("a"), Session("b"), Prefix("ba"), Session("c"), Agent("c"), Agent("cd")]"#;
        assert_eq!(format!("{names:?}"), expected);
    }

    #[test]
    fn a_wider_grant_covers_a_narrower_one_but_not_the_reverse_for_every_rule() {
        for (wide, narrow) in [
            (r#"{"session":["a","b"]}"#, r#"{"session":"a"}"#),
            (r#"{"session":"a*"}"#, r#"{"session":["a","ab*"]}"#),
            (r#"{"session":"*"}"#, r#"{"session":"a*"}"#),
            (r#"{"session":"a*"}"#, r#"{"session":{"exact":"a*"}}"#),
            (r#"{"session":"a"},{"agent":"b"}"#, r#"{"agent":"b"}"#),
            (r#"{"agent":["a","b"]}"#, r#"{"agent":"a","run":"r"}"#),
            (r#"{"agent":["a","b"]}"#, r#"{"agent":"a"}"#),
            (r#"{"type":"tool.*"}"#, r#"{"type":["tool.x.*","tool.y"]}"#),
            (r#"{"severity":{"gte":"info"}}"#, r#"{"severity":"error"}"#),
            (r#"{"capture":["none","full"]}"#, r#"{"capture":"none"}"#),
            (r#"{"epoch":[1,2]}"#, r#"{"epoch":1}"#),
            (r#"{"team":["a",1]}"#, r#"{"team":"a"}"#),
            (r#"{"team":["a",1]}"#, r#"{"team":1}"#),
            (r#"{"team":[true,false]}"#, r#"{"team":true}"#),
        ] {
            for (wide, narrow) in [(wide, narrow), ("{}", wide)] {
                assert!(
                    parse_grant_list(wide).is_superset_of(&parse_grant_list(narrow))
                        && !parse_grant_list(narrow).is_superset_of(&parse_grant_list(wide)),
                    "{wide} {narrow}"
                );
            }
        }
    }

    #[test]
    fn grants_are_limited_to_sessions_only_if_every_entry_excludes_some() {
        for (entries, expected) in [
            ("", true),
            (r#"{"session":["a","b/*"]},{"session":{"exact":"*"},"agent":"a"}"#, true),
            (r#"{"session":"a"},{"agent":"a"}"#, false),
            (r#"{"session":["a","*"]}"#, false),
            ("{}", false),
        ] {
            assert_eq!(parse_grant_list(entries).is_limited_to_sessions(), expected, "{entries}");
        }
    }

    #[test]
    fn the_roster_shows_the_sessions_that_may_be_commanded() {
        for (filter, expected) in [
            (r#"{"type":"control.cancel"}"#, [true; 2]),
            (r#"{"session":"s*","agent":"a","type":"control.cancel"}"#, [true; 2]),
            (r#"{"agent":"a","type":"control.cancel"}"#, [true, false]),
            (r#"{"session":"t*"}"#, [false; 2]),
            (r#"{"team":"x"}"#, [false; 2]),
        ] {
            let roster = ActivityGrants { command: parse_grant_list(filter), ..ActivityGrants::default() }
                .grants_for_roster_visibility();
            assert_eq!(["a", "b"].map(|agent| roster.may_reveal_session("s", Some(agent))), expected, "{filter}");
        }
    }

    #[test]
    fn a_session_is_revealed_only_if_an_entry_names_it_or_allows_all_of_it() {
        for (filter, expected) in [
            ("{}", [true; 3]),
            (r#"{"session":"s","type":"attention.*"}"#, [true; 3]),
            (r#"{"agent":"a"}"#, [true, false, false]),
            (r#"{"agent":"a","session":"s"}"#, [true, false, false]),
            (r#"{"session":"s*","type":"attention.*"}"#, [true; 3]),
            (r#"{"session":["t","st*",{"exact":"s*"}]}"#, [false; 3]),
            (r#"{"agent":"a","team":"x"}"#, [false; 3]),
            (r#"{"source":"x"}"#, [false; 3]),
            (r#"{"type":"agent.*"}"#, [false; 3]),
        ] {
            assert_eq!(
                [Some("a"), Some("b"), None].map(|agent| parse_grant_list(filter).may_reveal_session("s", agent)),
                expected,
                "{filter}"
            );
        }
    }
}
