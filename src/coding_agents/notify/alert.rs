//! One question or ended run that `notify` reports.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::base::time::whole_ms;
use crate::cli::{NotifyCommand, NotifyFormat};
use crate::client::event_attributes::{EventAttributes, string_value_lossy};
use crate::client::terminal_escaping::escape_unprintable;
use crate::relay::event::{Attribute, Event, Position};
use crate::relay::questions::closing_rules::{self, QuestionStage, QuestionView};
use crate::wire::json::{Kind, unescape, value_at};
use crate::wire::timestamp;

/// Maximum bytes of an agent's or a session's name in a message. A longer name is truncated.
const NAME_BYTES_MAX: usize = 80;
/// Maximum bytes of a prompt, error or summary in a message. Longer text is truncated.
const DETAIL_BYTES_MAX: usize = 400;
/// Maximum bytes of a session's task in a message. Longer text is truncated.
const TASK_BYTES_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AlertKind {
    /// A question that can be answered through the relay.
    Question,
    /// A question that can be answered only in the agent's terminal.
    InTerminal,
    /// A question that has moved to the terminal. No event closes it; the agent just continues.
    HandedOver,
    RunFailed,
    RunFinished,
}

impl AlertKind {
    pub(super) const fn is_question(self) -> bool {
        !matches!(self, Self::RunFailed | Self::RunFinished)
    }

    /// Returns the payload key under which a hook publishes the session's task.
    const fn task_key(self) -> &'static str {
        match self {
            Self::Question | Self::InTerminal | Self::HandedOver => "prompt.task",
            Self::RunFailed => "error.message.task",
            Self::RunFinished => "summary.task",
        }
    }
}

/// An entry of the tracker and of the state file. Times are milliseconds since the Unix epoch, on this machine's clock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Alert {
    /// The event's [`hash_event_source_and_id`].
    pub(super) key: String,
    pub(super) kind: AlertKind,
    /// The id of the event that the link opens.
    pub(super) id: String,
    /// The ids of a question's other events: its request, and the one that moved it to the terminal.
    #[serde(default)]
    pub(super) other_ids: Vec<String>,
    pub(super) session: String,
    pub(super) run: String,
    /// The id of the tool call that a question is about.
    pub(super) call: String,
    /// The tool that a question is about.
    #[serde(default)]
    pub(super) tool: String,
    /// The start of the prompt. It is content that `--capture` may not allow, so it is neither sent nor saved.
    #[serde(skip)]
    pub(super) prompt_start: String,
    pub(super) epoch: u64,
    #[serde(default)]
    pub(super) seq: u64,
    /// The `seq` of the event that moved the question to the terminal.
    #[serde(default)]
    pub(super) moved_seq: Option<u64>,
    /// The agent and the session, ready to be shown.
    #[serde(rename = "who")]
    pub(super) origin: String,
    /// The prompt, error or summary, ready to be shown. Empty unless `--capture` allows it.
    pub(super) detail: String,
    /// What the session is working on, ready to be shown. Empty unless the event has it and `--capture` allows it.
    #[serde(default)]
    pub(super) task: String,
    /// The event, for the `json` format only.
    pub(super) event: String,
    /// When the event happened, the user last left the desk, or the relay last listed the question as answerable.
    /// `--max-age` counts from here.
    pub(super) began_ms: u64,
    pub(super) due_ms: u64,
    pub(super) expires_ms: Option<u64>,
    pub(super) needs_hold: bool,
    pub(super) is_reported: bool,
    /// Whether the user has reacted to the question at the desk, and has not left since.
    #[serde(default)]
    pub(super) is_silenced: bool,
    /// The `seq` of the event that last set `is_silenced`.
    #[serde(default)]
    pub(super) presence_seq: u64,
    /// Whether the relay has lost the question, so that its absence from a list means nothing.
    #[serde(default)]
    pub(super) is_lost: bool,
    /// The sequence id of the ntfy message that reported it, if that message is cleared when its questions close.
    #[serde(default)]
    pub(super) message_id: String,
    /// Whether the destination has refused it.
    #[serde(skip)]
    pub(super) is_refused: bool,
}

impl Alert {
    /// Describes an event that happened at `began_ms`. `name` is its session's name, if that is known.
    pub(super) fn from_event(
        event: &Event<'_>,
        kind: AlertKind,
        name: Option<&str>,
        began_ms: u64,
        command: &NotifyCommand,
    ) -> Self {
        let text = event.raw_text();
        let attrs = EventAttributes::read(text);
        let member = |name| attrs.data.and_then(|data| data.member(name));

        let display_content = |content, bytes_max| match content {
            Some(value) if command.capture != "metadata" => display_text(&string_value_lossy(value), bytes_max),
            _ => String::new(),
        };
        let detail = match kind {
            AlertKind::RunFailed => member("error").and_then(|error| error.member("message")).or(member("reason")),
            AlertKind::RunFinished => member("summary"),
            _ => member("prompt"),
        };
        let expires_ms = member("expires_at").and_then(|expiry| expiry_ms(&attrs.time, &expiry.string()?, began_ms));
        let session = name.map_or_else(|| display_name(&attrs.session), str::to_owned);
        let given = |attribute| event.attribute(attribute).unwrap_or_default().to_owned();

        Self {
            key: hash_event_source_and_id(text),
            kind,
            id: given(Attribute::Id),
            other_ids: Vec::new(),
            session: attrs.session.to_string(),
            run: given(Attribute::Run),
            call: given(Attribute::Cause),
            tool: given(Attribute::Subject),
            prompt_start: closing_rules::prompt_prefix(event).into(),
            epoch: event.epoch(),
            seq: event.seq().unwrap_or(0),
            moved_seq: None,
            origin: format!("{} in {session}", display_name(&attrs.agent)),
            detail: display_content(detail, DETAIL_BYTES_MAX),
            task: display_content(member(kind.task_key()), TASK_BYTES_MAX),
            event: if command.format == NotifyFormat::Json { text.to_owned() } else { String::new() },
            began_ms,
            due_ms: began_ms + if kind.is_question() { whole_ms(command.after) } else { 0 },
            expires_ms: if kind.is_question() { expires_ms } else { None },
            needs_hold: kind == AlertKind::Question && member("needs_hold").is_some_and(|hold| hold.kind == Kind::True),
            is_reported: false,
            is_silenced: false,
            presence_seq: 0,
            is_lost: false,
            message_id: String::new(),
            is_refused: false,
        }
    }

    /// Returns the agent's name if `origin` shows the session's id instead of a name.
    pub(super) fn agent_name_if_session_unnamed(&self) -> Option<&str> {
        self.origin.strip_suffix(&display_name(&self.session))?.strip_suffix(" in ")
    }

    /// Returns whether this is the question that a session's event asks, moves or announces.
    pub(super) fn matches_question(&self, session: &str, id: &str) -> bool {
        self.kind.is_question() && self.session == session && self.ids().any(|own| own == id)
    }

    fn ids(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.id).chain(&self.other_ids).map(String::as_str)
    }

    /// Returns whether a message is still owed for it.
    pub(super) const fn is_unsent(&self) -> bool {
        !self.is_reported && !self.is_silenced
    }

    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expiry| expiry <= now_ms)
    }

    /// Describes a question to the closing rules.
    pub(super) fn as_question_view(&self) -> QuestionView<'_> {
        let stage = match self.kind {
            AlertKind::InTerminal => QuestionStage::Terminal,
            AlertKind::HandedOver => QuestionStage::Moved,
            _ => QuestionStage::Asked,
        };
        let mut ids = self.ids();
        // Version 0.4.0 saved no `moved_seq`.
        let moved_seq = self.moved_seq.or((stage == QuestionStage::Moved).then_some(self.seq));
        QuestionView {
            stage,
            ids: std::array::from_fn(|_| ids.next().unwrap_or_default()),
            asked_at: Position { epoch: self.epoch, seq: self.seq },
            moved_at: moved_seq.map(|seq| Position { epoch: self.epoch, seq }),
            // A presence event or a subagent's step before the announcement must not cause a second message.
            announced_within: u64::MAX,
            run: &self.run,
            call: &self.call,
            tool: &self.tool,
            prompt_start: &self.prompt_start,
        }
    }

    /// Returns the bytes of the fields whose length an agent controls.
    pub(super) fn variable_length_field_bytes(&self) -> usize {
        [&self.id, &self.session, &self.run, &self.call, &self.tool, &self.prompt_start, &self.event]
            .into_iter()
            .chain(&self.other_ids)
            .map(String::len)
            .sum()
    }
}

/// Identifies an event by a hash of its source and id. The key is also the `webhook-id`, so it has no agent's text.
pub(super) fn hash_event_source_and_id(text: &str) -> String {
    let EventAttributes { source, id, .. } = EventAttributes::read(text);
    let hash = Sha256::digest(format!("{}:{source}{id}", source.len()));
    hash.iter().take(16).fold("msg_".to_owned(), |key, byte| key + &format!("{byte:02x}"))
}

/// Returns an event's string attribute, or "" if it has none. As in an [`Event`], a lone surrogate stays escaped.
pub(super) fn string_attribute(text: &str, name: &str) -> String {
    let value = value_at(text.trim_start(), 0).and_then(|event| event.member(name));
    let raw = value.and_then(|value| value.raw_string()).unwrap_or_default();
    unescape(raw).unwrap_or(raw.into()).into_owned()
}

fn display_name(name: &str) -> String {
    display_text(name, NAME_BYTES_MAX)
}

/// Returns `text` on one line, with invisible characters escaped, and truncated after `bytes_max` bytes.
fn display_text(text: &str, bytes_max: usize) -> String {
    let start = &text[..text.floor_char_boundary(bytes_max)];
    let line = escape_unprintable(&start.replace('\n', " ↵ ")).into_owned();
    let end = line.floor_char_boundary(bytes_max);
    if start.len() == text.len() && end == line.len() { line } else { format!("{}…", &line[..end]) }
}

/// Parses a time as the relay does. A time before 1970 counts as invalid.
fn parse_time_ms(text: &str) -> Option<u64> {
    u64::try_from(timestamp::parse_unix_ms(text)?).ok()
}

/// Parses a time that has a zone, or a Unix time. A time before 1970 counts as invalid.
pub(super) fn parse_zoned_time_ms(text: &str) -> Option<u64> {
    u64::try_from(timestamp::parse_zoned_unix_ms(text)?).ok()
}

/// Returns when a question that began at `began_ms` expires, on this machine's clock.
fn expiry_ms(time: &str, expires_at: &str, began_ms: u64) -> Option<u64> {
    let (time, expiry) = match (parse_zoned_time_ms(time), parse_zoned_time_ms(expires_at)) {
        (Some(time), Some(expiry)) => (time, expiry),
        // If both are local times, their difference is still right.
        (None, None) => (parse_time_ms(time)?, parse_time_ms(expires_at)?),
        (_, expiry) => return expiry,
    };
    // The time left is taken from the event alone, because the agent's clock may differ from this machine's.
    Some(began_ms.saturating_add(expiry.saturating_sub(time)))
}

/// Returns the label in a `session.started` event, or else the last part of its working directory.
pub(super) fn session_name(attrs: &EventAttributes<'_>) -> Option<String> {
    let member = |name| attrs.data?.member(name).map(string_value_lossy).filter(|text| !text.is_empty());
    let directory = || Some(display_name(member("cwd")?.rsplit('/').find(|part| !part.is_empty())?));
    member("label").map(|label| display_name(&label)).or_else(directory)
}
