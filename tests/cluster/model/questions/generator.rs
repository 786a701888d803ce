//! Generates questions, the events that end or move them, and requests for them.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::reference::{NAMING_TYPES, RUN_ENDS, STEPS, TERMINAL_AGENTS, string_member};
use crate::model::operation::{
    AttributeRules, ListRequest, Position, ProcessSettings, Token, View, rfc3339_time_at_second,
};
use crate::support::random::Random;

/// These sessions ask on every day, so that their questions expire at different times.
const LASTING_SESSIONS: [&str; 3] = ["a-0", "b-3", "a-8"];
const DAILY_SESSIONS: u64 = 8;
const AGENTS: [&str; 2] = ["coder", "reviewer"];
const COMMANDS: [&str; 3] = ["make", "make test", "ls"];
const TOOLS: [&str; 2] = ["Bash", "Edit"];
const RUNS: [&str; 2] = ["r1", "r2"];
const HOUR: Duration = Duration::from_secs(3600);

/// A request to `/questions`, which is read to its last page.
#[derive(Debug, Default)]
pub struct Query {
    pub listing: ListRequest,
    pub capture: Option<&'static str>,
    /// Events that are published after the first page.
    pub meanwhile: Vec<Value>,
}

#[derive(Debug)]
pub enum Operation {
    /// Publishes events of one session in one request.
    Publish(Vec<Value>),
    List(Query),
    /// Reads a page while these events of one session are published, and then the stream from its cursor.
    Race(Vec<Value>),
    Erase(String),
    Restart(ProcessSettings),
    Kill(ProcessSettings),
}

#[derive(Default)]
struct Emitter {
    next: Position,
    /// The ids by which an event can name a question.
    names: Vec<Value>,
    /// The ids of today's requests that are before their deadline and have not moved.
    movable: Vec<Value>,
    calls: Vec<Value>,
    /// Today's events that have been published, and those that will arrive late.
    sent: Vec<Value>,
    delayed: Vec<Value>,
}

pub struct OperationGenerator {
    random: Random,
    day: u64,
    now: SystemTime,
    events: u64,
    emitters: BTreeMap<String, Emitter>,
    /// The session for which events are being generated.
    session: String,
}

impl OperationGenerator {
    pub fn new(seed: u64) -> Self {
        let random = Random::new(seed);
        Self { random, day: 0, now: SystemTime::now(), events: 0, emitters: BTreeMap::new(), session: String::new() }
    }

    /// Begins a day. Late and repeated events stay within their day, so that they expire with their neighbours.
    pub fn begin_simulated_day(&mut self, day: u64) {
        self.day = day;
        for emitter in self.emitters.values_mut() {
            emitter.movable.clear();
            emitter.sent.clear();
            emitter.delayed.clear();
        }
    }

    /// Returns the next operation. `now` is the time on the relay's clock.
    pub fn next_operation(&mut self, now: SystemTime) -> Operation {
        self.now = now;
        self.session = self.random_session();
        match self.random.number_below(150) {
            0 => {
                // A snapshot does not remember what has ended in an evicted session, so no late event may follow,
                // and no result of a call that may have closed a question.
                for emitter in self.emitters.values_mut() {
                    emitter.sent.clear();
                    emitter.delayed.clear();
                    emitter.calls.clear();
                }
                Operation::Restart(ProcessSettings::random(&mut self.random))
            }
            1 if self.day % 2 == 1 => {
                self.emitters.values_mut().for_each(|emitter| emitter.sent.clear());
                Operation::Kill(ProcessSettings::random(&mut self.random))
            }
            2 => {
                self.current_emitter().sent.clear();
                Operation::Erase(self.session.clone())
            }
            3..8 => Operation::Race((0..6).flat_map(|_| self.random_new_events()).collect()),
            8..45 => Operation::List(self.random_query()),
            _ => Operation::Publish(self.next_batch()),
        }
    }

    fn random_session(&mut self) -> String {
        if self.random.chance_one_in(5) {
            return self.random.pick(&LASTING_SESSIONS).to_owned();
        }
        let day = self.day.saturating_sub(self.random.pick(&[0, 0, 0, 0, 0, 0, 1, 2]));
        let kind = self.random.pick(&["hooks", "hooks", "late"]);
        let number = self.random.number_below(DAILY_SESSIONS / 2);
        format!("{}-{kind}-{number}-day{day}", if number.is_multiple_of(2) { "a" } else { "b" })
    }

    fn current_emitter(&mut self) -> &mut Emitter {
        self.emitters.entry(self.session.clone()).or_default()
    }

    /// Returns whether the session's questions can move to the terminal. Its events then arrive in order.
    fn is_hook_session(&self) -> bool {
        self.session.contains("hooks")
    }

    fn may_ask_question_today(&self) -> bool {
        !self.session.contains("day") || self.session.ends_with(&format!("day{}", self.day))
    }

    fn next_batch(&mut self) -> Vec<Value> {
        let mut batch = Vec::new();
        for _ in 0..self.random.pick(&[1, 1, 2, 4]) {
            if self.random.chance_one_in(8) {
                batch.extend(self.pick_recent_event(|emitter| &emitter.sent));
            }
            let late = if self.random.chance_one_in(3) { self.current_emitter().delayed.pop() } else { None };
            let mut events = self.random_new_events();
            if !self.is_hook_session() && !events[0]["seq"].is_null() && self.random.chance_one_in(4) {
                self.current_emitter().delayed.append(&mut events);
            }
            events.extend(late);
            self.current_emitter().sent.extend(events.iter().filter(|event| !event["seq"].is_null()).cloned());
            batch.extend(events);
        }
        batch
    }

    /// Picks one of the last few items of a list.
    fn pick_recent_event(&mut self, list: impl Fn(&Emitter) -> &Vec<Value>) -> Option<Value> {
        let items = list(self.emitters.get(&self.session)?);
        let last = &items[items.len().saturating_sub(5)..];
        (!last.is_empty()).then(|| self.random.pick(last))
    }

    fn random_new_events(&mut self) -> Vec<Value> {
        match self.random.number_below(100) {
            0..36 if self.may_ask_question_today() => self.ask_question(),
            36..58 if self.is_hook_session() && !self.current_emitter().movable.is_empty() => {
                self.move_question_to_terminal()
            }
            58..70 => vec![self.question_closing_event()],
            70..73 => vec![self.run_end_event()],
            73 => vec![self.event_at_next_position("session.ended")],
            74 => {
                self.current_emitter().next = (self.current_emitter().next.0 + 1, 0);
                vec![self.event_at_next_position("progress.step")]
            }
            75..78 => {
                let kind = self.random.pick(&STEPS);
                vec![self.event_at_next_position(kind)]
            }
            78..90 => vec![self.tool_call_event()],
            90..96 => vec![self.dismissal_event()],
            _ => vec![self.event_mentioning_question()],
        }
    }

    /// Returns an event at the session's next position.
    fn event_at_next_position(&mut self, kind: &str) -> Value {
        self.events += 1;
        let (epoch, seq) = self.current_emitter().next;
        self.current_emitter().next.1 += 1;
        let mut event = json!({
            "aep": "0.1",
            "id": self.events.to_string(),
            "type": kind,
            "time": rfc3339_time_at_second(if self.random.chance_one_in(10) { self.random_timestamp() } else { self.events }),
            "source": self.random.pick(&["urn:test:agent", "urn:test:agent", "urn:test:hook"]),
            "agent": self.random.pick(&AGENTS),
            "severity": self.random.pick(&["info", "warning"]),
            "session": self.session,
            "epoch": epoch,
            "seq": seq,
            "data": {},
        });
        if !self.random.chance_one_in(3) {
            event["run"] = json!(self.random.pick(&RUNS));
        }
        event
    }

    fn random_timestamp(&mut self) -> u64 {
        (self.events + 20).saturating_sub(self.random.number_below(300))
    }

    fn attention_request_event(&mut self) -> Value {
        let mut request = self.event_at_next_position("attention.requested");
        let command = self.random.pick(&COMMANDS);
        let prompts = [format!("Run — {command}"), format!("Run — {command} (in src)"), format!("May I {command}?")];
        request["capture"] = json!("full");
        request["data"] = json!({ "kind": "permission", "prompt": self.random.pick(&prompts) });
        self.current_emitter().names.push(request["id"].clone());
        request
    }

    fn ask_question(&mut self) -> Vec<Value> {
        let mut request = self.attention_request_event();
        if !self.random.chance_one_in(3) {
            request["subject"] = json!(self.random.pick(&TOOLS));
        }
        if let Some(call) = self.pick_recent_event(|emitter| &emitter.calls)
            && self.random.chance_one_in(2)
        {
            request["cause"] = call;
        }
        if self.random.chance_one_in(4) {
            let ways = [json!(["control"]), json!(["oob", "control"]), json!(["oob"]), json!([])];
            request["data"]["respond_via"] = self.random.pick(&ways);
        }
        let format = |time| humantime::format_rfc3339_seconds(time).to_string();
        let (deadline, has_passed) = match self.random.number_below(20) {
            0 => (Some(format(self.now - 240 * HOUR)), true),
            1 => (Some(format(self.now - 13 * HOUR).replace('Z', "")), true),
            2 => (Some(format(self.now - 11 * HOUR).replace('Z', "")), false),
            3..7 => (Some(format(self.now + HOUR)), false),
            7 if self.is_hook_session() && request["data"]["respond_via"].is_null() => {
                request["data"]["expires_at"] = json!(format(self.now - Duration::from_secs(1)));
                let moved_by = self.move_to_terminal_event(request["id"].clone());
                return vec![request, moved_by];
            }
            _ => (None, false),
        };
        if let Some(deadline) = deadline {
            request["data"]["expires_at"] = json!(deadline);
        }
        // A request that excludes `control` can be the announcement of a question that has just moved.
        let may_be_announcement = request["subject"].is_null() && request["data"]["respond_via"].is_array();
        if !has_passed && !may_be_announcement {
            self.current_emitter().movable.push(request["id"].clone());
        }
        vec![request]
    }

    fn move_to_terminal_event(&mut self, question: Value) -> Value {
        let kind = self.random.pick(&["attention.timeout", "attention.timeout", "attention.resolved"]);
        let mut event = self.event_at_next_position(kind);
        event[self.random.pick(&["subject", "cause"])] = question;
        if kind == "attention.timeout" && self.random.chance_one_in(2) {
            event["agent"] = json!(self.random.pick(&TERMINAL_AGENTS));
        } else {
            event["data"]["respond_via"] = json!(["oob"]);
        }
        self.current_emitter().names.push(event["id"].clone());
        event
    }

    /// Moves a question to the terminal, and sometimes announces the prompt or asks something that resembles that.
    fn move_question_to_terminal(&mut self) -> Vec<Value> {
        let question = self.pick_recent_event(|emitter| &emitter.movable).unwrap();
        self.current_emitter().movable.retain(|other| *other != question);
        let mut events = vec![self.move_to_terminal_event(question)];
        if self.random.chance_one_in(2) {
            if self.random.chance_one_in(6) {
                events.push(self.event_at_next_position("progress.step"));
            }
            let mut announcement = self.attention_request_event();
            announcement["data"]["respond_via"] = json!([self.random.pick(&["oob", "oob", "oob", "oob", "control"])]);
            if self.random.chance_one_in(6) {
                announcement["subject"] = json!("Bash");
            }
            events.push(announcement);
        }
        events
    }

    /// Returns an event that closes the questions that it names.
    fn question_closing_event(&mut self) -> Value {
        let kind = self.random.pick(&NAMING_TYPES);
        let mut event = self.event_at_next_position(kind);
        for attribute in self.random.pick(&[&["subject"][..], &["subject"], &["cause"], &["subject", "cause"]]) {
            event[*attribute] = self.pick_recent_event(|emitter| &emitter.names).unwrap_or(json!("unknown"));
        }
        // None of these makes the event move a question.
        match self.random.number_below(4) {
            0 if kind == "attention.answered" => event["data"]["respond_via"] = json!(["oob"]),
            1 if kind != "attention.timeout" => event["agent"] = json!(self.random.pick(&TERMINAL_AGENTS)),
            2 => event["data"]["respond_via"] = json!(["control"]),
            _ => {}
        }
        event
    }

    /// Returns an event that names a question without closing it.
    fn event_mentioning_question(&mut self) -> Value {
        let kind = self.random.pick(&["progress.step", "attention.escalated", "attention.routed"]);
        let mut event = self.event_at_next_position(kind);
        event["subject"] = self.pick_recent_event(|emitter| &emitter.names).unwrap_or(json!("unknown"));
        if kind == "attention.routed" {
            event.as_object_mut().unwrap().remove("seq");
            event["epoch"] = json!(1000);
        }
        event
    }

    fn dismissal_event(&mut self) -> Value {
        let mut event = self.event_at_next_position("attention.routed");
        event.as_object_mut().unwrap().remove("seq");
        event["subject"] = self.pick_recent_event(|emitter| &emitter.names).unwrap_or(json!("unknown"));
        event["relaydismiss"] = json!(true);
        event
    }

    /// Ends a run, sometimes at the position of the request before.
    fn run_end_event(&mut self) -> Value {
        let kind = self.random.pick(&RUN_ENDS);
        let (epoch, seq) = self.current_emitter().next;
        let is_just_before = |event: &Value| event["epoch"] == epoch && event["seq"].as_u64() == seq.checked_sub(1);
        let previous = self.current_emitter().sent.last().filter(|event| is_just_before(event)).cloned();
        let mut event = self.event_at_next_position(kind);
        if let Some(request) = previous.filter(|event| string_member(event, "type") == "attention.requested") {
            event["seq"] = request["seq"].clone();
        }
        event
    }

    fn tool_call_event(&mut self) -> Value {
        let kind = self.random.pick(&["tool.requested", "tool.requested", "tool.completed", "tool.failed"]);
        let mut event = self.event_at_next_position(kind);
        event["subject"] = json!(self.random.pick(&TOOLS));
        if !self.random.chance_one_in(3) {
            event["data"]["args"] = json!({ "command": self.random.pick(&COMMANDS) });
        }
        if kind == "tool.requested" {
            self.current_emitter().calls.push(event["id"].clone());
        } else if let Some(call) = self.pick_recent_event(|emitter| &emitter.calls) {
            event["cause"] = call;
        }
        event
    }

    fn random_query(&mut self) -> Query {
        let mut filter = AttributeRules::default();
        match self.random.number_below(12) {
            0 => {
                filter = filter.with_allowed_values(
                    "session",
                    &[self.random_session(), self.random_session(), self.random_session()],
                )
            }
            1 => {
                filter = filter.with_allowed_values("type", &[self.random.pick(&["attention.*", "attention.timeout"])])
            }
            2 => filter = filter.with_allowed_values("agent", &[self.random.pick(&["coder", "codex"])]),
            3 => {
                filter = filter
                    .with_allowed_values("run", &[self.random.pick(&RUNS)])
                    .with_allowed_values("severity", &["warning"])
            }
            _ => {}
        }
        let token = if self.random.chance_one_in(2) { self.random.pick(&Token::CONFIGURED) } else { Token::Main };
        let listing = ListRequest {
            view: View { token, filter },
            session: self.random.chance_one_in(5).then(|| self.random_session()),
            limit: self.random.pick(&[0, 3, 7, 7, 1000, 1000]),
            since: self.random.chance_one_in(5).then(|| self.random_timestamp()),
            until: self.random.chance_one_in(5).then(|| self.random_timestamp()),
        };
        let capture = self.random.chance_one_in(3).then(|| self.random.pick(&["none", "metadata", "redacted", "full"]));
        let meanwhile = if self.random.chance_one_in(3) { self.next_batch() } else { Vec::new() };
        Query { listing, capture, meanwhile }
    }
}
