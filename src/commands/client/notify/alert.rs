//! One question or ended run that `notify` reports.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::base::time::whole_ms;
use crate::commands::client::attributes::{EventAttributes, attribute_text, readable_text};
use crate::commands::terminal::printable;
use crate::ops::config::{NotifyCommand, NotifyFormat};
use crate::wire::json::{Kind, Value, value_at};
use crate::wire::timestamp;

/// Maximum bytes of an agent's or a session's name in a message. A longer name is truncated.
const NAME_BYTES_MAX: usize = 80;
/// Maximum bytes of a prompt, error or summary in a message. Longer text is truncated.
const DETAIL_BYTES_MAX: usize = 400;
/// Maximum bytes of a permission request that are compared with a tool call. The rest is ignored.
const REQUEST_BYTES_MAX: usize = 2048;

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
}

/// An entry of the agenda and of the state file. Times are milliseconds since the Unix epoch, on this machine's clock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Alert {
    /// The event's [`event_key`].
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
    /// The start of a hook's permission request, from its command or path on. It is content that `--capture` may not
    /// allow, so it is neither sent nor saved.
    #[serde(skip)]
    pub(super) request: String,
    pub(super) epoch: u64,
    /// The `seq` of the event, or of the one that moved its question to the terminal.
    #[serde(default)]
    pub(super) seq: u64,
    /// The agent and the session, ready to be shown.
    pub(super) who: String,
    /// The prompt, error or summary, ready to be shown. Empty unless `--capture` allows it.
    pub(super) detail: String,
    /// The event, for the `json` format only.
    pub(super) event: String,
    /// When the event happened, or when the user last left the desk. `--max-age` counts from here.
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
    pub(super) fn read(
        text: &str,
        kind: AlertKind,
        name: Option<&str>,
        began_ms: u64,
        command: &NotifyCommand,
    ) -> Self {
        let attrs = EventAttributes::read(text);
        let member = |name| attrs.data.and_then(|data| data.member(name));
        let detail = match kind {
            _ if command.capture == "metadata" => None,
            AlertKind::RunFailed => member("error").and_then(|error| error.member("message")).or(member("reason")),
            AlertKind::RunFinished => member("summary"),
            _ => member("prompt"),
        };
        let expires_ms = member("expires_at").and_then(|expiry| expiry_ms(&attrs.time, &expiry.string()?, began_ms));
        let session = name.map_or_else(|| shown_name(&attrs.session), str::to_owned);
        let prompt = member("prompt").map(readable_text).unwrap_or_default();
        let request = prompt.split_once(" — ").map_or("", |(_, request)| request);
        Self {
            key: event_key(text),
            kind,
            id: attrs.id.to_string(),
            other_ids: Vec::new(),
            session: attrs.session.to_string(),
            run: attribute(text, "run"),
            call: attrs.cause.to_string(),
            tool: attribute(text, "subject"),
            request: request[..request.floor_char_boundary(REQUEST_BYTES_MAX)].to_owned(),
            epoch: attrs.position.map_or(0, |position| position.epoch),
            seq: attrs.position.map_or(0, |position| position.seq),
            who: format!("{} in {session}", shown_name(&attrs.agent)),
            detail: detail.map(|detail| shown(&readable_text(detail), DETAIL_BYTES_MAX)).unwrap_or_default(),
            event: if command.format == NotifyFormat::Json { text.to_owned() } else { String::new() },
            began_ms,
            due_ms: began_ms + if kind.is_question() { whole_ms(command.after) } else { 0 },
            expires_ms: expires_ms.filter(|_| kind.is_question()),
            needs_hold: kind == AlertKind::Question && member("needs_hold").is_some_and(|hold| hold.kind == Kind::True),
            is_reported: false,
            is_silenced: false,
            presence_seq: 0,
            is_lost: false,
            message_id: String::new(),
            is_refused: false,
        }
    }

    /// Returns the agent's name if `who` shows the session's id instead of a name.
    pub(super) fn agent_before_session_id(&self) -> Option<&str> {
        self.who.strip_suffix(&shown_name(&self.session))?.strip_suffix(" in ")
    }

    /// Returns whether this is the question that a session's event asks, moves or announces.
    pub(super) fn is_question_of(&self, session: &str, id: &str) -> bool {
        self.kind.is_question() && self.session == session && self.has_event(id)
    }

    fn has_event(&self, id: &str) -> bool {
        self.id == id || self.other_ids.iter().any(|other| other == id)
    }

    /// Returns whether a message is still owed for it.
    pub(super) const fn is_unsent(&self) -> bool {
        !self.is_reported && !self.is_silenced
    }

    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expiry| expiry <= now_ms)
    }

    /// Rates how well a tool event fits this question: by its tool, and then by its command or path.
    pub(super) fn likeness(&self, tool: &str, data: Option<Value<'_>>) -> (bool, bool) {
        let arguments = data.and_then(|data| data.member("args").or_else(|| data.member("args_redacted")));
        let main =
            arguments.and_then(|arguments| arguments.member("command").or_else(|| arguments.member("file_path")));
        let is_quoted = main.map(readable_text).is_some_and(|main| {
            let rest = self.request.strip_prefix(&main[..main.floor_char_boundary(REQUEST_BYTES_MAX)]);
            // A description in parentheses or further lines may follow.
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('\n') || rest.starts_with(" ("))
        });
        (self.tool == tool, is_quoted)
    }

    /// Returns the bytes of the fields whose length an agent controls.
    pub(super) fn bytes(&self) -> usize {
        [&self.id, &self.session, &self.run, &self.call, &self.tool, &self.request, &self.event]
            .into_iter()
            .chain(&self.other_ids)
            .map(String::len)
            .sum()
    }
}

/// Identifies an event by a hash of its source and id. The key is also the `webhook-id`, so it has no agent's text.
pub(super) fn event_key(text: &str) -> String {
    let EventAttributes { source, id, .. } = EventAttributes::read(text);
    let hash = Sha256::digest(format!("{}:{source}{id}", source.len()));
    hash.iter().take(16).fold("msg_".to_owned(), |key, byte| key + &format!("{byte:02x}"))
}

/// Returns an event's string attribute, or "" if it has none.
pub(super) fn attribute(text: &str, name: &str) -> String {
    let value = value_at(text.trim_start(), 0).and_then(|event| event.member(name));
    value.map(attribute_text).unwrap_or_default().into_owned()
}

/// Returns whether a payload says that the question cannot be answered through the relay.
pub(super) fn excludes_relay(data: Option<Value<'_>>) -> bool {
    let channels = data.and_then(|data| data.member("respond_via")).filter(|channels| channels.kind == Kind::Array);
    channels.is_some_and(|channels| !channels.elements().any(|channel| attribute_text(channel) == "control"))
}

fn shown_name(name: &str) -> String {
    shown(name, NAME_BYTES_MAX)
}

/// Returns `text` on one line, with invisible characters escaped, and truncated after `bytes_max` bytes.
fn shown(text: &str, bytes_max: usize) -> String {
    let start = &text[..text.floor_char_boundary(bytes_max)];
    let line = printable(&start.replace('\n', " ↵ ")).into_owned();
    let end = line.floor_char_boundary(bytes_max);
    if start.len() == text.len() && end == line.len() { line } else { format!("{}…", &line[..end]) }
}

/// Parses a time as the relay does. A time before 1970 counts as invalid.
fn parse_time_ms(text: &str) -> Option<u64> {
    u64::try_from(timestamp::unix_ms(text)?).ok()
}

/// Parses a time that has a zone, or a Unix time. A time before 1970 counts as invalid.
pub(super) fn parse_zoned_time_ms(text: &str) -> Option<u64> {
    u64::try_from(timestamp::zoned_unix_ms(text)?).ok()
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
    let member = |name| attrs.data?.member(name).map(readable_text).filter(|text| !text.is_empty());
    let directory = || Some(shown_name(member("cwd")?.rsplit('/').find(|part| !part.is_empty())?));
    member("label").map(|label| shown_name(&label)).or_else(directory)
}
