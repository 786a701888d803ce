//! The model of open questions: the rules of `docs/reference/protocol-activity.md`, applied to a list of events.
//!
//! Every query evaluates each session again in the order of its positions, so the result cannot depend on the order of
//! arrival, on eviction or on restarts.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::model::operation::{AttributeRules, ListRequest, Position, Token, rfc3339_time_at_second};
use crate::model::subscription_reader::parse_position;

pub const RUN_ENDS: [&str; 3] = ["run.finished", "run.failed", "run.cancelled"];
pub const NAMING_TYPES: [&str; 3] = ["attention.answered", "attention.resolved", "attention.timeout"];
pub const TERMINAL_AGENTS: [&str; 2] = ["claude-code", "codex"];
/// The types besides `tool.*` which show that an agent has left its prompt.
pub const STEPS: [&str; 3] = ["run.started", "session.started", "delegation.subagent.stopped"];

/// Returns a string member, or "" if it is absent.
pub fn string_member<'a>(object: &'a Value, member: &str) -> &'a str {
    object[member].as_str().unwrap_or_default()
}

#[derive(Clone)]
struct Record {
    event: Value,
    /// The event's position. A dismissal has the highest one that its session had before it.
    place: Option<Position>,
    arrival: usize,
    day: u64,
}

#[derive(Clone, Default)]
pub struct Model {
    sessions: BTreeMap<String, Vec<Record>>,
    arrivals: usize,
}

impl Model {
    pub fn publish(&mut self, batch: &[Value], day: u64) {
        for event in batch.iter().filter(|event| event["seq"].is_u64() || event["relaydismiss"] == true) {
            let records = self.sessions.entry(string_member(event, "session").to_owned()).or_default();
            if records.iter().all(|record| record.event["id"] != event["id"]) {
                self.arrivals += 1;
                let place = parse_position(event).or(records.last().and_then(|last| last.place));
                records.push(Record { event: event.clone(), place, arrival: self.arrivals, day });
                records.sort_by_key(|record| (record.place, record.event["type"] != "attention.requested"));
            }
        }
    }

    pub fn erase_session(&mut self, session: &str) {
        self.sessions.remove(session);
    }

    pub fn expire_events_before_day(&mut self, day: u64) {
        self.sessions.values_mut().for_each(|records| records.retain(|record| record.day >= day));
    }

    /// Returns the open questions that a request selects, newest first.
    pub fn open_questions(&self, listing: &ListRequest, now: SystemTime) -> Vec<Question<'_>> {
        let sessions = self.sessions.iter().filter(|(name, _)| listing.session.as_ref().is_none_or(|one| one == *name));
        let mut open: Vec<_> = sessions.flat_map(|(_, records)| questions_left_open(records)).collect();
        open.retain(|question| !question.has_expired(now) && request_matches_list_query(listing, question.request));
        open.sort_by_key(|question| std::cmp::Reverse(question.arrival));
        open
    }
}

pub struct Question<'a> {
    pub arrival: usize,
    request: &'a Value,
    /// The event that moved the question to the terminal, and then the announcement of the prompt.
    updates: Vec<&'a Value>,
}

impl Question<'_> {
    /// Returns the question as a page lists it while no agent is connected.
    pub fn to_list_item(&self, token: Token, capture: Option<&str>) -> Value {
        let ceiling = if token == Token::Approver && capture != Some("none") { Some("metadata") } else { capture };
        let reason = if !self.updates.is_empty() || is_unanswerable_by_command(self.request) {
            "terminal"
        } else if token.may_answer_questions(string_member(self.request, "session")) {
            "no-route"
        } else {
            "unauthorized"
        };
        let mut item =
            json!({ "event": apply_capture_ceiling(self.request, ceiling), "answerable": false, "reason": reason });
        if !self.updates.is_empty() {
            let readable = self.updates.iter().filter(|event| rules_allow_event(&token.read_grant_rules(), event));
            item["updates"] = readable.map(|event| apply_capture_ceiling(event, ceiling)).collect();
        }
        item
    }

    fn has_expired(&self, now: SystemTime) -> bool {
        let Some(deadline) = self.request["data"]["expires_at"].as_str() else { return false };
        let zone_hours = if deadline.ends_with('Z') { 0 } else { 12 };
        let deadline = humantime::parse_rfc3339_weak(deadline).unwrap() + Duration::from_secs(zone_hours * 3600);
        self.updates.is_empty() && deadline <= now
    }

    fn is_referenced_by_event(&self, event: &Value) -> bool {
        let is_named = |own: &&Value| own["id"] == event["subject"] || own["id"] == event["cause"];
        is_named(&self.request) || self.updates.iter().any(is_named)
    }

    fn is_terminal_prompt_announced_by(&self, request: &Value) -> bool {
        let [moved_by] = self.updates[..] else { return false };
        let next = parse_position(moved_by).map(|(epoch, seq)| (epoch, seq + 1));
        parse_position(request) == next && is_unanswerable_by_command(request) && request["subject"].is_null()
    }

    /// Returns whether a step may end this question, which must have moved without an announcement.
    fn may_be_ended_by(&self, step: &Value) -> bool {
        let differs = |name| !step[name].is_null() && !self.request[name].is_null() && step[name] != self.request[name];
        let continues_call = string_member(step, "type").starts_with("tool.") && step["type"] != "tool.requested";
        let is_other_call = continues_call && differs("cause");
        self.updates.len() == 1 && !is_other_call && !differs("run")
    }
}

/// Returns the questions that a session's events leave open, apart from their deadlines.
fn questions_left_open(records: &[Record]) -> Vec<Question<'_>> {
    let mut open: Vec<Question<'_>> = Vec::new();
    let mut spent_calls = Vec::new();
    for Record { event, arrival, .. } in records {
        if event["seq"].is_null() {
            open.retain(|question| question.arrival > *arrival || !question.is_referenced_by_event(event));
            continue;
        }

        open.retain(|question| question.request["epoch"] == event["epoch"]);
        match string_member(event, "type") {
            "attention.requested" => {
                match open.iter_mut().find(|question| question.is_terminal_prompt_announced_by(event)) {
                    Some(question) => question.updates.push(event),
                    None => open.push(Question { arrival: *arrival, request: event, updates: Vec::new() }),
                }
            }
            _ if moves_question_to_terminal(event) => {
                let named = open.iter_mut().filter(|question| question.is_referenced_by_event(event));
                named.for_each(|question| question.updates.push(event));
            }
            "session.ended" => open.clear(),
            kind if NAMING_TYPES.contains(&kind) => open.retain(|question| !question.is_referenced_by_event(event)),
            kind if RUN_ENDS.contains(&kind) => open.retain(|question| question.request["run"] != event["run"]),
            kind if STEPS.contains(&kind) => open.retain(|question| !question.may_be_ended_by(event)),
            kind if kind.starts_with("tool.") => {
                let is_spent = spent_calls.contains(&&event["cause"]);
                let ended = if is_spent { None } else { question_ended_by_tool_event(&open, event) };
                spent_calls.extend(ended.map(|_| &event["id"]));
                open.retain(|question| {
                    let names_call = !question.request["cause"].is_null();
                    !(Some(question.arrival) == ended || (names_call && question.may_be_ended_by(event)))
                });
            }
            _ => {}
        }
    }
    open
}

/// Chooses the one question that a tool event ends among those that name no call, and returns its arrival.
fn question_ended_by_tool_event(open: &[Question<'_>], call: &Value) -> Option<usize> {
    let command = string_member(&call["data"]["args"], "command");
    let quotations = [format!("— {command}\n"), format!("— {command} ("), command.to_owned()];
    let rank = |question: &&Question<'_>| {
        let prompt = format!("{}\n", string_member(&question.request["data"], "prompt"));
        let quotation = quotations.iter().position(|quotation| !command.is_empty() && prompt.contains(quotation));
        let is_of_other_tool = question.request["subject"] != call["subject"];
        (quotation.unwrap_or(quotations.len()), is_of_other_tool, parse_position(question.updates[0]))
    };
    let unnamed = open.iter().filter(|question| question.may_be_ended_by(call) && question.request["cause"].is_null());
    unnamed.min_by_key(rank).map(|question| question.arrival)
}

fn is_unanswerable_by_command(event: &Value) -> bool {
    event["data"]["respond_via"].as_array().is_some_and(|ways| !ways.contains(&json!("control")))
}

fn moves_question_to_terminal(event: &Value) -> bool {
    match string_member(event, "type") {
        "attention.resolved" => is_unanswerable_by_command(event),
        "attention.timeout" => {
            is_unanswerable_by_command(event) || TERMINAL_AGENTS.contains(&string_member(event, "agent"))
        }
        _ => false,
    }
}

fn rules_allow_event(rules: &AttributeRules, event: &Value) -> bool {
    rules.0.iter().all(|(attribute, _)| rules.allows_value(attribute, string_member(event, attribute)))
}

fn request_matches_list_query(listing: &ListRequest, request: &Value) -> bool {
    let time = string_member(request, "time");
    rules_allow_event(&listing.view.filter, request)
        && rules_allow_event(&listing.view.token.read_grant_rules(), request)
        && listing.since.is_none_or(|since| *rfc3339_time_at_second(since) <= *time)
        && listing.until.is_none_or(|until| *time <= *rfc3339_time_at_second(until))
}

/// Applies a capture ceiling. Only requests are above `metadata`, and only their prompts are sensitive.
fn apply_capture_ceiling(event: &Value, ceiling: Option<&str>) -> Value {
    let mut lowered = event.clone();
    match ceiling {
        Some("none") => {
            lowered.as_object_mut().unwrap().remove("data");
            lowered["capture"] = json!("none");
        }
        Some("metadata" | "redacted") if event["capture"] == "full" => {
            let subject = event["subject"].as_str().map(|subject| format!(": {subject}")).unwrap_or_default();
            lowered["data"]["prompt"] =
                json!(format!("{} requests permission{subject}", string_member(event, "agent")));
            lowered["capture"] = json!("metadata");
        }
        _ => {}
    }
    lowered
}
