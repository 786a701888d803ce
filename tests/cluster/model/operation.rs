//! The events, requests and faults that the test is made of.

use serde_json::{Value, json};

use crate::support::random::{Random, incompressible_text};
use crate::support::{Http, Relay, event_without_seq, path_with_query, request_bytes};

/// An epoch and a sequence number.
pub type Position = (u64, u64);

#[derive(Debug, Clone)]
pub struct Event {
    pub id: u64,
    pub session: String,
    pub position: Option<Position>,
    pub kind: &'static str,
    pub agent: &'static str,
    pub severity: &'static str,
    /// The `time` attribute, as an argument of [`rfc3339_time_at_second`].
    pub second: u64,
    pub padding: usize,
}

impl Event {
    pub fn to_json_text(&self) -> String {
        let event = event_without_seq(self.kind, &self.session)
            .id(&self.id.to_string())
            .agent(self.agent)
            .severity(self.severity)
            .string_field("time", &rfc3339_time_at_second(self.second))
            .data(&format!(r#"{{"text":"{}"}}"#, incompressible_text(self.padding as u64, self.padding)));
        match self.position {
            Some((epoch, seq)) => event.epoch(epoch).json_field("seq", &seq.to_string()).build(),
            None => event.build(),
        }
    }
}

pub fn rfc3339_time_at_second(second: u64) -> String {
    humantime::format_rfc3339(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_770_000_000 + second))
        .to_string()
}

/// A filter or a read grant: the allowed values of some attributes. A value that ends in `*` is a prefix.
#[derive(Debug, Clone, Default)]
pub struct AttributeRules(pub Vec<(&'static str, Vec<String>)>);

impl AttributeRules {
    pub fn with_allowed_values(mut self, attribute: &'static str, values: &[impl ToString]) -> Self {
        self.0.push((attribute, values.iter().map(ToString::to_string).collect()));
        self
    }

    pub fn allowed_values(&self, attribute: &str) -> Option<&[String]> {
        self.0.iter().find(|(name, _)| *name == attribute).map(|(_, values)| &values[..])
    }

    pub fn allows_value(&self, attribute: &str, value: &str) -> bool {
        let fits = |rule: &String| rule.strip_suffix('*').map_or(rule == value, |prefix| value.starts_with(prefix));
        self.allowed_values(attribute).is_none_or(|rules| rules.iter().any(fits))
    }

    fn matches_event(&self, event: &Event) -> bool {
        [("session", &*event.session), ("type", event.kind), ("agent", event.agent), ("severity", event.severity)]
            .iter()
            .all(|(attribute, value)| self.allows_value(attribute, value))
    }

    pub fn to_json(&self) -> Value {
        self.0.iter().map(|(name, values)| (*name, json!(values))).collect()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Token {
    #[default]
    Main,
    Prefix,
    Named,
    Agent,
    Kind,
    /// Reads only the metadata of requests, and may answer in some sessions.
    Approver,
}

impl Token {
    pub const SCOPED: [Self; 4] = [Self::Prefix, Self::Named, Self::Agent, Self::Kind];
    pub const CONFIGURED: [Self; 5] = [Self::Prefix, Self::Named, Self::Agent, Self::Kind, Self::Approver];

    pub fn read_grant_rules(self) -> AttributeRules {
        let rules = AttributeRules::default();
        match self {
            Self::Main => rules,
            Self::Prefix => rules.with_allowed_values("session", &["a-*"]),
            Self::Named => rules.with_allowed_values("session", &["a-0", "b-3", "a-8"]),
            Self::Agent => rules.with_allowed_values("agent", &["coder"]),
            Self::Kind => rules.with_allowed_values("type", &["run.*"]),
            Self::Approver => rules.with_allowed_values("type", &["attention.requested"]),
        }
    }

    /// Returns all grants of a scoped token, as the configuration states them.
    pub fn grants_json(self) -> Value {
        let filter = self.read_grant_rules().to_json();
        if self != Self::Approver {
            return json!({ "read": [{ "filter": filter }] });
        }
        json!({
            "read": [{ "filter": filter, "capture": "metadata" }],
            "command": [{ "session": "a-*", "type": "control.attention.respond" }, { "type": "control.cancel" }],
        })
    }

    pub fn may_answer_questions(self, session: &str) -> bool {
        self == Self::Main || (self == Self::Approver && session.starts_with("a-"))
    }

    pub fn secret(self) -> String {
        if self == Self::Main { crate::nats::TOKEN.to_owned() } else { format!("secret-{self:?}") }
    }
}

/// The events that a client asks for and may read.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub token: Token,
    pub filter: AttributeRules,
}

impl View {
    pub fn matches_filter_and_grant(&self, event: &Event) -> bool {
        self.filter.matches_event(event) && self.token.read_grant_rules().matches_event(event)
    }

    pub fn allows_session(&self, session: &str) -> bool {
        self.filter.allows_value("session", session) && self.token.read_grant_rules().allows_value("session", session)
    }
}

/// Where a replay begins.
#[derive(Debug, Clone)]
pub enum ReplayStart {
    /// `live=0` alone.
    Unspecified,
    FromAll,
    Positions(Vec<(String, Position)>),
    CursorAtBeginning,
    /// A cursor from an earlier answer. 0 is the latest.
    Cursor(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Sse,
    Gzip,
    Socket,
}

#[derive(Debug, Clone)]
pub struct Subscription {
    pub view: View,
    pub start: ReplayStart,
    pub transport: Transport,
}

/// A request to `/history` or `/questions`, which is read to its last page.
#[derive(Debug, Clone, Default)]
pub struct ListRequest {
    pub view: View,
    pub session: Option<String>,
    pub limit: usize,
    pub since: Option<u64>,
    pub until: Option<u64>,
}

impl ListRequest {
    pub fn matches_event(&self, event: &Event) -> bool {
        self.view.matches_filter_and_grant(event)
            && (self.since.unwrap_or(0)..=self.until.unwrap_or(u64::MAX)).contains(&event.second)
    }

    /// Requests one page from `path`, with some more parameters.
    pub fn fetch_page(&self, relay: &Relay, path: &str, more: &[(&str, Option<&str>)]) -> Value {
        let values = [
            ("filter", Some(self.view.filter.to_json().to_string())),
            ("session", self.session.clone()),
            ("limit", Some(self.limit.to_string())),
            ("since", self.since.map(rfc3339_time_at_second)),
            ("until", self.until.map(rfc3339_time_at_second)),
            ("access_token", Some(self.view.token.secret())),
        ];
        let all = values.iter().map(|(name, value)| (*name, value.as_deref())).chain(more.iter().copied());
        let parameters: Vec<_> = all.filter_map(|(name, value)| Some((name, value?))).collect();
        let target = path_with_query(path, &parameters);
        let (_, response) = Http::send_on_new_connection(relay, request_bytes("GET", &target, &[], b""));
        assert_eq!(response.status, 200, "{target}: {}", response.text());
        response.json()
    }
}

/// The settings of a relay process that must not affect its answers.
#[derive(Debug, Clone, Copy)]
pub struct ProcessSettings {
    pub cores: usize,
    pub cached_events: usize,
    pub cached_sessions: usize,
    pub has_few_bytes: bool,
}

impl ProcessSettings {
    pub fn random(random: &mut Random) -> Self {
        Self {
            cores: random.pick(&[1, 1, 2, 3, 7]),
            cached_events: random.pick(&[1, 5, 10_000]),
            cached_sessions: random.pick(&[1, 4, 500]),
            has_few_bytes: random.chance_one_in(2),
        }
    }
}

#[derive(Debug, Clone)]
pub enum Operation {
    Publish(Vec<Event>),
    /// Reads a stream with `live=0`.
    Replay(Subscription),
    /// Disconnects from a cursor's replay after this many events, and resumes it.
    Interrupt(Subscription, usize),
    /// Reads the replay of a live stream, and then publishes an event that the stream must deliver.
    Follow(Subscription, Event),
    List(ListRequest),
    Restart(ProcessSettings),
    Kill(ProcessSettings),
    /// Begins a new day. The events of the day before yesterday expire.
    NextDay,
}
