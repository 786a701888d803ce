//! One open question, and the rules by which a later event of its session ends it or moves it to the terminal
//! (`docs/reference/protocol-activity.md` §12). `notify` applies the same rules to its own questions.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::relay::event::{Attribute, Batch, Event, Position};
use crate::wire::json::{self, Kind, Value};
use crate::wire::timestamp;

/// The type of the event that asks a question.
pub(crate) const REQUEST: &str = "attention.requested";
/// The type of the command that answers a question.
pub(crate) const RESPONSE: &str = "control.attention.respond";

/// A filter for the events that can affect any question, apart from those that begin an epoch.
pub(crate) const CLOSING_FILTER: &str =
    r#"{"type":["attention.*","run.finished","run.failed","run.cancelled","session.ended"]}"#;
/// Like [`CLOSING_FILTER`], but also for a question at the stage [`QuestionStage::Moved`].
pub(crate) const STEP_FILTER: &str = r#"{"type":["attention.*","run.*","session.*","tool.*","delegation.*"]}"#;

/// The longest time for which a list is reported as incomplete.
pub(crate) const LOSS_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// These agents ask in their terminal after a timeout, even if the event does not say so.
const TERMINAL_AGENTS: [&str; 2] = ["claude-code", "codex"];
/// The arguments by which a prompt quotes a tool call, the most specific first.
const MAIN_ARGUMENTS: [&str; 9] =
    ["command", "cmd", "file_path", "notebook_path", "pattern", "path", "url", "query", "description"];
/// Only this much of a prompt is searched for the call that it quotes, and only for half as much of the argument.
const SEARCHED_BYTES: usize = 512;

/// The part that an event plays for questions, according to its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventRole {
    Request,
    /// Ends the question that it names.
    Outcome,
    /// Ends the question in its `subject` on behalf of a user. It has no position.
    Dismissal,
    RunEnd,
    SessionEnd,
    Other,
}

impl EventRole {
    #[inline]
    pub(crate) fn from_event(event: &Event<'_>) -> Self {
        // Matching bytes rejects most types after one or two of them.
        match event.kind().as_bytes() {
            b"attention.requested" => Self::Request,
            b"attention.answered" | b"attention.resolved" | b"attention.timeout" => Self::Outcome,
            b"run.finished" | b"run.failed" | b"run.cancelled" => Self::RunEnd,
            b"session.ended" => Self::SessionEnd,
            b"attention.routed" if event.is_dismissal() => Self::Dismissal,
            _ => Self::Other,
        }
    }
}

/// Where a question waits. Snapshots store these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QuestionStage {
    /// A command can answer it.
    Asked,
    /// The agent asks in its terminal, and will report the outcome.
    Terminal,
    /// It has moved to the terminal, and only the agent's next step shows that it is over.
    Moved,
}

/// What an event does to a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventEffect {
    None,
    Closes,
    /// The event is a tool call that closes one of the questions that name no call.
    MayClose,
    /// The question keeps the event as an update, and continues at this stage.
    Updates(QuestionStage),
}

/// A question that waits for an answer, or that has expired recently.
#[derive(Debug)]
pub(crate) struct Question {
    /// The request, and then its updates.
    pub(super) events: Batch,
    pub(super) stage: QuestionStage,
    /// Identifies the principal that asked.
    pub(super) publisher: u64,
    /// The request's `time`.
    pub(super) asked_ms: i64,
    pub(super) deadline_ms: Option<u64>,
    /// When the table first found the deadline passed.
    pub(super) expired_ms: Option<u64>,
    /// When the store's age limit ends the question. Set once the store's size limit has removed the request.
    pub(super) aged_out_ms: Option<u64>,
    /// The start of the prompt and a line break, once the question has moved.
    pub(super) prompt_start: Box<str>,
    /// Whether the request's payload was left out because of its size.
    pub(super) is_truncated: bool,
}

impl Question {
    /// Creates the question that `request` asks. The caller must add the event itself.
    pub(super) fn from_request(request: &Event<'_>, publisher: u64) -> Self {
        let expiry = data_member(request, "expires_at").map(|value| value.string().unwrap_or(value.text.into()));
        Self {
            events: Batch::default(),
            stage: if is_unanswerable_by_command(request) { QuestionStage::Terminal } else { QuestionStage::Asked },
            publisher,
            asked_ms: request.time_ms(),
            deadline_ms: expiry
                .and_then(|text| timestamp::parse_deadline_unix_ms(&text))
                .map(|ms| ms.max(0).unsigned_abs()),
            expired_ms: None,
            aged_out_ms: None,
            prompt_start: Box::default(),
            is_truncated: false,
        }
    }

    pub(crate) fn request_event(&self) -> Event<'_> {
        self.events.event(0)
    }

    /// Returns the request and then its updates.
    pub(crate) fn all_events(&self) -> impl Iterator<Item = Event<'_>> {
        self.events.events()
    }

    /// Returns the events that have moved the question to the terminal and announced it there.
    pub(crate) fn update_events(&self) -> impl Iterator<Item = Event<'_>> {
        self.events.events().skip(1)
    }

    pub(crate) fn publisher_key(&self) -> u64 {
        self.publisher
    }

    pub(crate) fn asked_at_ms(&self) -> i64 {
        self.asked_ms
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    pub(crate) fn has_moved_to_terminal(&self) -> bool {
        self.stage != QuestionStage::Asked
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms)
    }

    /// Returns until when a list is incomplete if it loses the question at `now_ms`.
    pub(super) fn loss_warning_deadline_ms(&self, now_ms: Option<u64>) -> u64 {
        self.deadline_ms.into_iter().chain(now_ms.map(|now_ms| now_ms + LOSS_MS)).min().unwrap_or(u64::MAX)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.request_event().epoch()
    }

    /// Returns whether the request or one of its updates has this id.
    pub(super) fn has_event_with_id(&self, id: &str) -> bool {
        self.events.events().any(|event| event.id() == id)
    }

    pub(super) fn effect_of_event(&self, event: &Event<'_>, role: EventRole, is_for_terminal: bool) -> EventEffect {
        self.as_view().effect_of_event(event, role, is_for_terminal)
    }

    pub(super) fn tool_call_match_score(&self, call: &Event<'_>, quotations: &[String]) -> impl Ord + use<> {
        self.as_view().tool_call_match_score(call, quotations)
    }

    #[inline]
    fn as_view(&self) -> QuestionView<'_> {
        let request = self.request_event();
        let mut ids = self.events.events().map(|event| event.id());
        QuestionView {
            stage: self.stage,
            ids: std::array::from_fn(|_| ids.next().unwrap_or_default()),
            asked_at: Position { epoch: request.epoch(), seq: request.seq().unwrap_or(0) },
            moved_at: self.update_events().next().and_then(|update| update.position()),
            announced_within: 1,
            run: event_run_id(&request),
            call: non_empty_attribute(&request, Attribute::Cause).unwrap_or_default(),
            tool: non_empty_attribute(&request, Attribute::Subject).unwrap_or_default(),
            prompt_start: &self.prompt_start,
        }
    }
}

/// What the rules need to know about an open question. An absent string is empty.
pub(crate) struct QuestionView<'a> {
    pub(crate) stage: QuestionStage,
    /// The ids of the request and of its updates.
    pub(crate) ids: [&'a str; 3],
    pub(crate) asked_at: Position,
    pub(crate) moved_at: Option<Position>,
    /// How far the `seq` of an announcement may exceed that of the move. A later request is a new question.
    pub(crate) announced_within: u64,
    pub(crate) run: &'a str,
    pub(crate) call: &'a str,
    pub(crate) tool: &'a str,
    /// The result of [`prompt_prefix`].
    pub(crate) prompt_start: &'a str,
}

impl QuestionView<'_> {
    /// Returns what an event of the question's session does to it. `is_for_terminal` is the result of that function.
    #[inline]
    pub(crate) fn effect_of_event(&self, event: &Event<'_>, role: EventRole, is_for_terminal: bool) -> EventEffect {
        if role == EventRole::Dismissal {
            let is_named = non_empty_attribute(event, Attribute::Subject).is_some_and(|id| self.ids.contains(&id));
            return if is_named { EventEffect::Closes } else { EventEffect::None };
        }

        if event.epoch() > self.asked_at.epoch {
            return EventEffect::Closes;
        }
        let follows = event.position().is_none_or(|at| at >= self.asked_at);
        match role {
            EventRole::SessionEnd if follows => EventEffect::Closes,
            EventRole::RunEnd if follows && event_run_id(event) == self.run => EventEffect::Closes,
            EventRole::Outcome if !referenced_question_ids(event).any(|id| self.ids.contains(&id)) => EventEffect::None,
            EventRole::Outcome if !is_for_terminal => EventEffect::Closes,
            EventRole::Outcome if self.moved_at.is_none() => EventEffect::Updates(QuestionStage::Moved),
            _ if self.stage != QuestionStage::Moved => EventEffect::None,
            _ if event.position().is_some_and(|at| Some(at) <= self.moved_at) => EventEffect::None,
            EventRole::Request if is_for_terminal && self.is_terminal_prompt_announcement(event) => {
                EventEffect::Updates(QuestionStage::Terminal)
            }
            EventRole::Other => self.effect_of_agent_activity(event),
            _ => EventEffect::None,
        }
    }

    /// Returns whether a request after the move only announces the prompt in the terminal, as Claude Code's does.
    fn is_terminal_prompt_announcement(&self, request: &Event<'_>) -> bool {
        let distance = request.seq().zip(self.moved_at).map_or(0, |(seq, moved)| seq.saturating_sub(moved.seq));
        distance <= self.announced_within && non_empty_attribute(request, Attribute::Subject).is_none()
    }

    /// Returns whether an event after the move shows that the agent no longer waits at its prompt.
    fn effect_of_agent_activity(&self, event: &Event<'_>) -> EventEffect {
        let kind = event.kind();
        let is_tool = kind.starts_with("tool.");
        let is_step = is_tool || matches!(kind, "run.started" | "session.started" | "delegation.subagent.stopped");
        let differs = |attribute, own: &str| {
            !own.is_empty() && non_empty_attribute(event, attribute).is_some_and(|text| text != own)
        };
        // Subagents and parallel calls continue while one call waits.
        let is_other_call = is_tool && kind != "tool.requested" && differs(Attribute::Cause, self.call);
        if !is_step || is_other_call || differs(Attribute::Run, self.run) {
            return EventEffect::None;
        }
        // Qwen Code 0.24 asks before it reports a call, so its questions name none.
        if is_tool && self.call.is_empty() { EventEffect::MayClose } else { EventEffect::Closes }
    }

    /// Ranks how well the request fits a tool call: first by which of its [`texts_that_quote_tool_call`] the prompt has, then by the
    /// tool's name, and then by how early it moved.
    pub(crate) fn tool_call_match_score(&self, call: &Event<'_>, quotations: &[String]) -> impl Ord + use<> {
        let quoting = quotations.iter().rposition(|quotation| self.prompt_start.contains(quotation));
        let is_same_tool = self.tool == non_empty_attribute(call, Attribute::Subject).unwrap_or_default();
        (quoting, is_same_tool, Reverse(self.moved_at))
    }
}

/// Returns the value of [`Question::prompt_start`] for a request.
pub(crate) fn prompt_prefix(request: &Event<'_>) -> Box<str> {
    let prompt = data_member(request, "prompt").and_then(Value::string).unwrap_or_default();
    format!("{}\n", &prompt[..prompt.floor_char_boundary(SEARCHED_BYTES)]).into()
}

/// Returns the texts by which a prompt may quote a tool call, the most certain last.
pub(crate) fn texts_that_quote_tool_call(call: &Event<'_>) -> Vec<String> {
    let Some(argument) = main_tool_argument(call).filter(|argument| !argument.is_empty()) else { return Vec::new() };
    let start = &argument[..argument.floor_char_boundary(SEARCHED_BYTES / 2)];
    vec![start.to_owned(), format!("— {start} ("), format!("— {start}\n")]
}

fn main_tool_argument(call: &Event<'_>) -> Option<String> {
    let arguments = data_member(call, "args").or_else(|| data_member(call, "args_redacted"))?;
    let main = MAIN_ARGUMENTS.iter().find_map(|name| arguments.non_null_member(name)).unwrap_or(arguments);
    let words = || main.elements().map(Value::string).collect::<Option<Vec<_>>>().map(|words| words.join(" "));
    if main.kind == Kind::Array { words() } else { main.string().map(String::from) }
}

/// Returns whether an event says that the agent asks in its terminal from now on.
pub(crate) fn moves_question_to_terminal(event: &Event<'_>) -> bool {
    match event.kind() {
        "attention.timeout" if TERMINAL_AGENTS.contains(&event.agent()) => true,
        "attention.timeout" | "attention.resolved" | REQUEST => is_unanswerable_by_command(event),
        _ => false,
    }
}

/// Returns the ids by which an outcome can name its question.
pub(super) fn referenced_question_ids<'a>(outcome: &Event<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    non_empty_attribute(outcome, Attribute::Subject).into_iter().chain(non_empty_attribute(outcome, Attribute::Cause))
}

/// Returns an event's run, or "" if it has none.
pub(super) fn event_run_id<'a>(event: &Event<'a>) -> &'a str {
    event.attribute(Attribute::Run).unwrap_or_default()
}

/// Returns an attribute unless it is absent or empty.
pub(crate) fn non_empty_attribute<'a>(event: &Event<'a>, attribute: Attribute) -> Option<&'a str> {
    event.attribute(attribute).filter(|text| !text.is_empty())
}

/// Returns whether an event says that no command can answer.
fn is_unanswerable_by_command(event: &Event<'_>) -> bool {
    let channels = data_member(event, "respond_via").filter(|channels| channels.kind == Kind::Array);
    channels.is_some_and(|channels| !channels.elements().any(|channel| channel.string().as_deref() == Some("control")))
}

pub(crate) fn data_member<'a>(event: &Event<'a>, name: &str) -> Option<Value<'a>> {
    json::value_at(event.raw_text(), 0)?.member("data")?.non_null_member(name)
}
