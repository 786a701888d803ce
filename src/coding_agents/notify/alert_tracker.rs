//! Tracks the open questions and the ended runs that are still to be reported.
//!
//! A question closes by the relay's rules (`src/relay/questions/closing_rules.rs`). A reported question stays listed
//! while it is open, so that its move to the terminal is not reported as a new question.
//!
//! An alert's age follows the event's `time` if that is a Unix time or has a zone. Any other event counts as new when
//! it arrives. Without an explicit `--max-age`, a question is never too old while it is answerable or has yet to expire.
//!
//! Finding which of Qwen Code 0.24's questions a call answers needs `--capture redacted` on the hooks, and with
//! `--format json` also on `notify`.

use std::collections::HashSet;

use super::alert::{Alert, AlertKind, hash_event_source_and_id, parse_zoned_time_ms, string_attribute};
use super::presence_event::Presence;
use super::session_names::SessionNames;
use crate::base::time::whole_ms;
use crate::cli::NotifyCommand;
use crate::client::dedup::RecentEvents;
use crate::client::event_attributes::{EventAttributes, PRESENCE};
use crate::client::print_notice;
use crate::client::question_pages::{ListedQuestion, QuestionPage};
use crate::relay::event::{Attribute, Event, Fingerprinter, Parser};
use crate::relay::questions::closing_rules::{self, EventEffect, EventRole, QuestionStage};

/// Maximum number of alerts. Above it, the oldest is dropped: of the reported or silenced questions, else of the
/// ended runs. An unsent question is dropped last.
pub(super) const ALERTS_MAX: usize = 1000;
/// Maximum bytes of all alerts, with the same effect.
pub(super) const ALERT_BYTES_MAX: usize = 16 << 20;
/// The longest time in milliseconds that an alert is put off after the destination has refused it.
const POSTPONE_MS_MAX: u64 = 300_000;
/// How long a reported or silenced question stays listed after it began or expired, in milliseconds, unless `--max-age`
/// is longer. A hook may hold a question for hours, and its message must still be cleared or sent afterwards.
const REPORTED_MS: u64 = 86_400_000;

/// How current the tracker is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FeedPhase {
    /// Any question may have been answered, so only ended runs are reported.
    Disconnected,
    /// Missed events are arriving, and nothing is reported until the last one.
    Replaying,
    Live,
}

pub(super) struct AlertTracker {
    command: NotifyCommand,
    /// In order of arrival, except that refused alerts come last.
    alerts: Vec<Alert>,
    names: SessionNames,
    phase: FeedPhase,
    is_changed: bool,
    /// How many unreported alerts were dropped at the limit since the last notice.
    dropped: u64,
    /// How many live events were already older than `--max-age` since the last notice.
    late: usize,
    /// The tool calls that have ended a wait in the terminal whose own call was unknown.
    closing_calls: RecentEvents,
    /// Whether a question that the tracker lacks may have to be reported.
    needs_list: bool,
}

impl AlertTracker {
    pub(super) fn new(command: &NotifyCommand, alerts: Vec<Alert>) -> Self {
        Self {
            command: command.clone(),
            alerts,
            names: SessionNames::default(),
            phase: FeedPhase::Replaying,
            is_changed: false,
            dropped: 0,
            late: 0,
            closing_calls: RecentEvents::default(),
            needs_list: false,
        }
    }

    pub(super) fn alerts(&self) -> &[Alert] {
        &self.alerts
    }

    pub(super) fn set_feed_phase(&mut self, phase: FeedPhase) {
        self.phase = phase;
    }

    /// Returns whether the alerts have changed since the last call.
    pub(super) fn take_changed_flag(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Returns whether the open questions must be listed, and resets that.
    pub(super) fn take_needs_question_list_flag(&mut self) -> bool {
        std::mem::take(&mut self.needs_list)
    }

    /// Applies an event of the feed.
    pub(super) fn apply_event(&mut self, text: &str, now_ms: u64) {
        let Some(alert) = self.update_or_create_alert(text, now_ms) else { return };
        if !self.is_too_old(&alert, now_ms) {
            return self.add(alert);
        }
        self.late += usize::from(self.phase == FeedPhase::Live);
        // Only the relay knows whether a question is answerable.
        self.needs_list |= self.command.reports_old_questions && alert.kind == AlertKind::Question;
    }

    /// Applies an event to the known alerts. Returns the new alert that it describes, if any.
    fn update_or_create_alert(&mut self, text: &str, now_ms: u64) -> Option<Alert> {
        let attrs = EventAttributes::read(text);
        let mut parser = Parser::lenient(Fingerprinter::new());
        let event =
            parser.parse(text.as_bytes()).inspect_err(|error| print_notice(&format!("invalid event: {error}"))).ok()?;
        if self.apply_event_to_questions(&event, &attrs.session) {
            return None;
        }

        let kind = match &*attrs.kind {
            "attention.requested" if closing_rules::moves_question_to_terminal(&event) => AlertKind::InTerminal,
            "attention.requested" => AlertKind::Question,
            "run.failed" => AlertKind::RunFailed,
            "run.finished" if self.command.reports_finished || has_unread_message(&event) => AlertKind::RunFinished,
            "session.started" => {
                self.record_session_name(text);
                return None;
            }
            PRESENCE => {
                let presence = Presence::parse_event(text)?;
                // The question may have been too old to add.
                self.needs_list |= !self.apply_presence(&presence, now_ms) && !presence.is_at_desk;
                return None;
            }
            _ => return None,
        };

        let key = hash_event_source_and_id(text);
        if self.alerts.iter().any(|known| known.key == key) {
            return None;
        }

        let stated_ms = parse_zoned_time_ms(&attrs.time);
        let began_ms = self.local_event_time_ms(stated_ms, now_ms);
        let name = self.names.get(&attrs.session);
        Some(Alert::from_event(&event, kind, name, began_ms, &self.command))
    }

    /// Returns when an event happened. A live one is new unless it is too old, because the agent's clock may differ.
    fn local_event_time_ms(&self, stated_ms: Option<u64>, now_ms: u64) -> u64 {
        let is_trusted = |time: &u64| self.phase != FeedPhase::Live || self.exceeds_max_age(*time, now_ms);
        stated_ms.filter(is_trusted).map_or(now_ms, |time| time.min(now_ms))
    }

    /// Silences a question or lets it be reported again. Returns whether the question is known.
    fn apply_presence(&mut self, presence: &Presence, now_ms: u64) -> bool {
        let time_ms = self.local_event_time_ms(presence.time_ms, now_ms);
        let is_named = |alert: &&mut Alert| alert.matches_question(&presence.session, &presence.question);
        let Some(alert) = self.alerts.iter_mut().find(is_named) else { return false };
        set_presence(alert, presence, time_ms);
        self.is_changed = true;
        true
    }

    /// Notes that the relay has lost its events. The questions may still be open.
    pub(super) fn record_relay_event_loss(&mut self) {
        self.alerts.iter_mut().for_each(|alert| alert.is_lost = true);
        self.is_changed = true;
    }

    /// Notes that the relay has delivered the event with this key.
    pub(super) fn mark_event_received(&mut self, key: &str) {
        for alert in self.alerts.iter_mut().filter(|alert| alert.is_lost && alert.key == key) {
            alert.is_lost = false;
            self.is_changed = true;
        }
    }

    /// Removes the questions that a list shows to be closed, and returns their keys.
    pub(super) fn remove_unlisted_questions(&mut self, list: &QuestionPage) -> Vec<String> {
        let listed: HashSet<_> = list.questions.iter().flat_map(ListedQuestion::events).map(session_and_id).collect();
        let removed = self.alerts.extract_if(.., |alert| {
            let is_listed = listed.contains(&(alert.session.clone(), alert.id.clone()));
            alert.is_lost &= !is_listed;
            // An agent may publish its question again after the relay's crash. That needs no second message, unless
            // the first one is cleared.
            let prevents_repeat =
                alert.is_reported && alert.message_id.is_empty() && alert.kind != AlertKind::HandedOver;
            // The relay lists no question without a session.
            let may_be_open = is_listed || list.incompleteness.is_some() || alert.is_lost || alert.session.is_empty();
            alert.kind.is_question() && !may_be_open && !prevents_repeat
        });
        removed.map(|alert| alert.key).collect()
    }

    /// Adds the questions that the relay lists. `presence` has the presence events of their sessions.
    ///
    /// The feed may be behind the list. Its older events then change nothing, because they precede the questions.
    pub(super) fn add_listed_questions(&mut self, list: &QuestionPage, presence: &[Presence], now_ms: u64) {
        // As in a replay, a question's age follows its `time`.
        let phase = std::mem::replace(&mut self.phase, FeedPhase::Replaying);
        list.questions.iter().rev().for_each(|question| self.apply_listed_question(question, presence, now_ms));
        self.phase = phase;
        self.is_changed = true;
    }

    fn apply_listed_question(&mut self, question: &ListedQuestion, presence: &[Presence], now_ms: u64) {
        let events: Vec<_> = question.events().map(session_and_id).collect();
        let is_same = |alert: &Alert| events.iter().any(|(session, id)| alert.matches_question(session, id));
        let is_own = |presence: &&Presence| {
            events.iter().any(|(session, id)| *session == presence.session && *id == presence.question)
        };
        let presence = presence.iter().filter(is_own).max_by_key(|presence| presence.position);

        let is_current = self.command.reports_old_questions && question.reason.is_none();
        let is_known = self.alerts.iter().any(is_same);
        for text in question.events().skip(usize::from(is_known)) {
            let Some(mut alert) = self.update_or_create_alert(text, now_ms) else { continue };
            if let Some(presence) = presence {
                set_presence(&mut alert, presence, self.local_event_time_ms(presence.time_ms, now_ms));
            }
            if alert.is_silenced || is_current || !self.is_too_old(&alert, now_ms) {
                self.add(alert);
            }
        }

        if is_current && let Some(alert) = self.alerts.iter_mut().find(|alert| is_same(alert)) {
            alert.began_ms = now_ms;
        }

        if let Some(presence) = presence {
            self.apply_presence(presence, now_ms);
        }

        // The payload or the update that says so may be missing from the list.
        if question.reason.as_deref() == Some("terminal")
            && let Some(alert) = self.alerts.iter_mut().find(|alert| is_same(alert))
            && alert.kind == AlertKind::Question
        {
            let seq = alert.seq;
            move_to_terminal(alert, seq);
        }
    }

    fn add(&mut self, alert: Alert) {
        self.alerts.insert(self.alerts.partition_point(|known| !known.is_refused), alert);
        self.is_changed = true;
        while self.alerts.len() > ALERTS_MAX
            || self.alerts.iter().map(Alert::variable_length_field_bytes).sum::<usize>() > ALERT_BYTES_MAX
        {
            let worth = |alert: &Alert| (alert.is_unsent(), alert.kind.is_question(), alert.began_ms);
            let index = (0..self.alerts.len()).min_by_key(|index| worth(&self.alerts[*index]));
            self.dropped += u64::from(self.alerts.remove(index.unwrap_or(0)).is_unsent());
        }
    }

    /// Closes, moves or announces a session's questions. Returns whether the event belongs to an open question.
    fn apply_event_to_questions(&mut self, event: &Event<'_>, session: &str) -> bool {
        let role = EventRole::from_event(event);
        let is_for_terminal = closing_rules::moves_question_to_terminal(event);
        // A hook publishes its open question again after a reconnect.
        let is_repeated = |alert: &Alert| alert.matches_question(session, event.id()) && alert.epoch >= event.epoch();
        let mut is_known = role == EventRole::Request && self.alerts.iter().any(is_repeated);

        let mut candidates = Vec::new();
        for index in (0..self.alerts.len()).rev() {
            let alert = &mut self.alerts[index];
            if !alert.kind.is_question() || alert.session != session {
                continue;
            }
            match alert.as_question_view().effect_of_event(event, role, is_for_terminal) {
                EventEffect::None => continue,
                EventEffect::Updates(QuestionStage::Terminal) if is_known => continue,
                EventEffect::Closes => drop(self.alerts.remove(index)),
                EventEffect::MayClose => candidates.push(alert.key.clone()),
                EventEffect::Updates(QuestionStage::Terminal) => {
                    alert.kind = AlertKind::InTerminal;
                    alert.other_ids.push(std::mem::replace(&mut alert.id, event.id().to_owned()));
                    is_known = true;
                }
                EventEffect::Updates(_) => {
                    alert.other_ids.push(event.id().to_owned());
                    move_to_terminal(alert, event.seq().unwrap_or(0));
                }
            }
            self.is_changed = true;
        }

        let call = match event.kind() {
            "tool.requested" => None,
            _ => closing_rules::non_empty_attribute(event, Attribute::Cause),
        };
        if !candidates.is_empty() && self.closing_calls.insert(session, call.unwrap_or(event.id())) {
            let quotations = closing_rules::texts_that_quote_tool_call(event);
            let fitting = self.alerts.iter().enumerate().rev().filter(|(_, alert)| candidates.contains(&alert.key));
            if let Some((index, _)) =
                fitting.max_by_key(|(_, alert)| alert.as_question_view().tool_call_match_score(event, &quotations))
            {
                self.alerts.remove(index);
            }
        }

        is_known
    }

    /// Remembers the name in a `session.started` event.
    pub(super) fn record_session_name(&mut self, text: &str) {
        self.names.record(text);
    }

    fn exceeds_max_age(&self, began_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(began_ms) > whole_ms(self.command.max_age)
    }

    fn is_too_old(&self, alert: &Alert, now_ms: u64) -> bool {
        let has_yet_to_expire = alert.expires_ms.is_some_and(|expiry| expiry > now_ms);
        self.exceeds_max_age(alert.began_ms, now_ms) && !(self.command.reports_old_questions && has_yet_to_expire)
    }

    /// Drops the alerts that are too old, and logs every alert that was dropped unreported.
    pub(super) fn drop_old_alerts(&mut self, now_ms: u64) {
        let mut alerts = std::mem::take(&mut self.alerts);
        let is_kept = |alert: &Alert| {
            !alert.is_unsent() && now_ms.saturating_sub(alert.expires_ms.unwrap_or(alert.began_ms)) <= REPORTED_MS
        };
        let old = alerts.extract_if(.., |alert| self.is_too_old(alert, now_ms) && !is_kept(alert));
        let unsent: Vec<_> = old.filter(|alert| alert.is_unsent() && !alert.is_expired(now_ms)).collect();
        // A question may still be answerable after a long outage of the destination.
        self.needs_list |=
            self.command.reports_old_questions && unsent.iter().any(|alert| alert.kind == AlertKind::Question);
        let unsent = unsent.len() + std::mem::take(&mut self.late);
        self.alerts = alerts;
        if unsent > 0 {
            print_notice(&format!("dropped {unsent} unsent notifications that are older than --max-age"));
        }
        if self.dropped > 0 {
            let count = std::mem::take(&mut self.dropped);
            print_notice(&format!("dropped {count} unsent notifications, because too many were waiting"));
        }
    }

    /// Returns the alerts that may be reported once they are due.
    pub(super) fn unreported_alerts(&self, now_ms: u64) -> impl Iterator<Item = &Alert> {
        self.alerts.iter().filter(move |alert| {
            let is_current = match self.phase {
                FeedPhase::Disconnected => !alert.kind.is_question(),
                FeedPhase::Replaying => false,
                FeedPhase::Live => true,
            };
            is_current && alert.is_unsent() && !alert.is_expired(now_ms)
        })
    }

    /// Notes that a message has reported these alerts. `message_id` is empty unless that message will be cleared.
    pub(super) fn mark_reported(&mut self, reported: &[Alert], message_id: &str) {
        for alert in &mut self.alerts {
            if reported.iter().any(|sent| sent.key == alert.key) {
                alert.is_reported = true;
                alert.event = String::new();
                alert.message_id = message_id.to_owned();
            }
        }
        self.alerts.retain(|alert| alert.kind.is_question() || !alert.is_reported);
    }

    /// Puts off the alerts of a refused message by the age of its newest one, and lets all others go first.
    pub(super) fn postpone_refused_alerts(&mut self, refused: &[Alert], now_ms: u64) {
        let age_ms = refused.iter().map(|alert| now_ms.saturating_sub(alert.began_ms)).min().unwrap_or(0);
        for alert in self.alerts.iter_mut().filter(|alert| refused.iter().any(|sent| sent.key == alert.key)) {
            alert.due_ms = now_ms + age_ms.min(POSTPONE_MS_MAX);
            alert.is_refused = true;
        }
        self.alerts.sort_by_key(|alert| alert.is_refused);
    }

    /// Returns the session and id of each new question that asks for a hold and will be reported before it expires.
    pub(super) fn take_question_hold_requests(&mut self, now_ms: u64) -> Vec<(String, String)> {
        let mut holds = Vec::new();
        for alert in self.alerts.iter_mut().filter(|alert| self.phase == FeedPhase::Live && !alert.is_silenced) {
            if std::mem::take(&mut alert.needs_hold) && !alert.is_expired(alert.due_ms.max(now_ms)) {
                holds.push((alert.session.clone(), alert.id.clone()));
            }
        }
        holds
    }
}

fn session_and_id(text: &str) -> (String, String) {
    (EventAttributes::read(text).session.into_owned(), string_attribute(text, "id"))
}

/// Applies a presence event that happened at `time_ms` to its question, unless a later one has been applied.
fn set_presence(alert: &mut Alert, presence: &Presence, time_ms: u64) {
    if presence.position.epoch == alert.epoch && presence.position.seq > alert.presence_seq {
        alert.presence_seq = presence.position.seq;
        alert.is_silenced = presence.is_at_desk;
        if !presence.is_at_desk {
            alert.began_ms = alert.began_ms.max(time_ms);
        }
    }
}

/// Notes that the event at `seq` has moved a question to the terminal, where it does not expire.
const fn move_to_terminal(alert: &mut Alert, seq: u64) {
    alert.kind = AlertKind::HandedOver;
    alert.moved_seq = Some(seq);
    alert.expires_ms = None;
    alert.needs_hold = false;
}

/// Returns whether a hook says that a run has ended with a message which the user has not reacted to.
fn has_unread_message(event: &Event<'_>) -> bool {
    closing_rules::data_member(event, "unread_message").is_some_and(|value| value.text == "true")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::cli::NotifyFormat;
    use crate::ops::relay_url::RelayUrl;

    /// 2026-01-01T00:00:00Z.
    const NOW: u64 = 1_767_225_600_000;
    const ASK: &str = r#""type":"attention.requested","id":"q","run":"r","cause":"call""#;
    const TIMEOUT: &str = r#""type":"attention.timeout","id":"t","subject":"q","data":{"respond_via":["oob"]}"#;

    /// Returns an event with these members, and with defaults for the others. The default `seq` rises.
    fn event_json_with_defaults(members: &str) -> String {
        static SEQ: AtomicU64 = AtomicU64::new(1);
        let seq = format!(r#""seq":{}"#, SEQ.fetch_add(1, Ordering::Relaxed));
        let defaults = [r#""aep":"0.1""#, r#""id":"e""#, r#""time":"?""#, r#""source":"x""#, r#""agent":"a""#, &seq];
        let missing = defaults.into_iter().filter(|member| !members.contains(member.split(':').next().unwrap()));
        format!(r#"{{"session":"s",{members},{}}}"#, missing.collect::<Vec<_>>().join(","))
    }

    fn tracker_with_events(phase: FeedPhase, events: &[&str]) -> AlertTracker {
        let command = NotifyCommand {
            url: RelayUrl::parse("").unwrap(),
            to: None,
            secret: None,
            proxy: None,
            format: NotifyFormat::Ntfy,
            link: None,
            after: Duration::from_secs(5),
            max_age: Duration::from_secs(3600),
            reports_old_questions: true,
            reports_finished: false,
            having: Vec::new(),
            filter: None,
            capture: "metadata".to_owned(),
            state: None,
        };
        let mut tracker = AlertTracker::new(&command, Vec::new());
        tracker.set_feed_phase(phase);
        events.iter().for_each(|members| tracker.apply_event(&event_json_with_defaults(members), NOW));
        tracker
    }

    fn due_alert_kinds(tracker: &AlertTracker) -> Vec<AlertKind> {
        tracker.unreported_alerts(NOW + 5000).map(|alert| alert.kind).collect()
    }

    #[test]
    fn a_question_is_reported_only_while_its_agent_waits() {
        use AlertKind::{HandedOver, InTerminal, Question};
        let announced = r#""type":"attention.requested","id":"n","data":{"respond_via":["oob"]}"#;
        let cases: [(&[&str], &[AlertKind]); 15] = [
            (&[ASK, ASK], &[Question]),
            (&[ASK, r#""type":"attention.answered","subject":"q""#], &[]),
            (&[ASK, r#""type":"attention.resolved","subject":"other""#], &[Question]),
            (&[ASK, r#""type":"attention.timeout","cause":"q""#], &[]),
            (&[ASK, r#""type":"run.finished","run":"r""#], &[]),
            (&[ASK, r#""type":"run.cancelled","run":"other""#], &[Question]),
            (&[ASK, r#""type":"session.ended""#], &[]),
            (&[ASK, r#""type":"tool.requested","epoch":1"#], &[]),
            (&[ASK, TIMEOUT, r#""type":"tool.completed","cause":"other""#], &[HandedOver]),
            (&[ASK, TIMEOUT, r#""type":"tool.completed","cause":"call""#], &[]),
            (&[ASK, TIMEOUT, r#""type":"session.started""#], &[]),
            (&[ASK, TIMEOUT, announced], &[InTerminal]),
            (&[ASK, TIMEOUT, r#""type":"tool.completed","cause":"other""#, announced], &[InTerminal]),
            (&[ASK, TIMEOUT, announced, r#""type":"attention.resolved","subject":"q""#], &[]),
            (&[&ASK.replace(r#""q""#, r#""\ud83d""#), r#""type":"attention.answered","subject":"\ud83d""#], &[]),
        ];
        for (events, expected) in cases {
            assert_eq!(due_alert_kinds(&tracker_with_events(FeedPhase::Live, events)), expected, "{events:?}");
        }
    }

    #[test]
    fn old_events_are_dropped_and_recent_live_events_are_timed_from_receipt() {
        let old = r#""type":"run.failed","id":"a","time":"2026-01-01T00:30:00+02:00""#;
        let recent = r#""type":"run.failed","id":"b","time":"2025-12-31T22:30:00-01:00""#;
        let expired = format!(r#"{ASK},"time":"2025-12-31T23:50:00Z","data":{{"expires_at":"2025-12-31T23:51:00Z"}}"#);
        let mut replayed = tracker_with_events(FeedPhase::Replaying, &[old, recent, &expired]);
        assert!(due_alert_kinds(&replayed).is_empty());
        replayed.set_feed_phase(FeedPhase::Live);
        assert_eq!(due_alert_kinds(&replayed), [AlertKind::RunFailed]);
        let live = tracker_with_events(FeedPhase::Live, &[old, recent, &expired]);
        assert_eq!((due_alert_kinds(&live), live.late), (vec![AlertKind::RunFailed, AlertKind::Question], 1));
    }

    #[test]
    fn an_old_event_is_dropped_in_every_time_format_with_a_time_zone() {
        for time in ["1767196800", "1767196800000", "2025-12-31 16:00+0100", "2025-12-31 16:00:00 UTC"] {
            let failure = format!(r#""type":"run.failed","id":"a","time":"{time}""#);
            for phase in [FeedPhase::Replaying, FeedPhase::Live] {
                let mut tracker = tracker_with_events(phase, &[&failure]);
                tracker.set_feed_phase(FeedPhase::Live);
                assert_eq!(due_alert_kinds(&tracker), [], "{time}");
            }
        }
    }

    fn question_page(request: &str, updates: &[&str], reason: Option<&str>) -> QuestionPage {
        let question = ListedQuestion {
            json: String::new(),
            request: event_json_with_defaults(request),
            updates: updates.iter().copied().map(event_json_with_defaults).collect(),
            reason: reason.map(str::to_owned),
            is_truncated: false,
        };
        QuestionPage { questions: vec![question], next: None, cursor: String::new(), incompleteness: None }
    }

    #[test]
    fn a_lagging_feed_neither_closes_nor_repeats_a_listed_question() {
        let events = [
            r#""seq":1,"type":"run.finished","run":"r""#,
            r#""seq":2,"type":"session.ended""#,
            &format!(r#""seq":3,{ASK}"#),
            r#""seq":4,"type":"tool.requested""#,
            &format!(r#""seq":5,{TIMEOUT}"#),
            r#""seq":6,"type":"attention.requested","id":"n","data":{"respond_via":["oob"]}"#,
        ];
        for updates in [&[][..], &events[4..5], &events[4..]] {
            let mut tracker = tracker_with_events(FeedPhase::Live, &[]);
            tracker.add_listed_questions(&question_page(events[2], updates, None), &[], NOW);
            tracker.mark_reported(&tracker.alerts.clone(), "message");
            for members in events {
                tracker.apply_event(&event_json_with_defaults(members), NOW);
                let reported: Vec<bool> = tracker.alerts.iter().map(|alert| alert.is_reported).collect();
                assert_eq!(reported, [true], "{members} after {updates:?}");
            }
            tracker.apply_event(&event_json_with_defaults(r#""seq":7,"type":"run.finished","run":"r""#), NOW);
            assert!(tracker.alerts.is_empty());
        }
    }

    #[test]
    fn a_question_listed_as_terminal_only_is_marked_so_without_an_update_event() {
        let mut tracker = tracker_with_events(FeedPhase::Live, &[ASK]);
        tracker.add_listed_questions(&question_page(ASK, &[], Some("terminal")), &[], NOW);
        assert_eq!(due_alert_kinds(&tracker), [AlertKind::HandedOver]);
    }

    #[test]
    fn an_old_question_is_reported_if_it_is_answerable_or_has_yet_to_expire_unless_max_age_is_given() {
        let (old, recent) = ("2025-12-31T22:00:00Z", "2025-12-31T23:30:00Z");
        let (ahead, past) = (r#"{"expires_at":"2026-01-01T01:00:00Z"}"#, r#"{"expires_at":"2025-12-31T23:00:00Z"}"#);
        for (time, data, reason, by_default, with_max_age) in [
            (old, "{}", None, true, false),
            (old, ahead, Some("unauthorized"), true, false),
            (old, past, Some("no-route"), false, false),
            (old, "{}", Some("no-route"), false, false),
            (recent, "{}", Some("no-route"), true, true),
        ] {
            for (is_default, expected) in [(true, by_default), (false, with_max_age)] {
                let ask = format!(r#"{ASK},"time":"{time}","data":{data}"#);
                let mut tracker = tracker_with_events(FeedPhase::Replaying, &[]);
                tracker.command.reports_old_questions = is_default;

                tracker.apply_event(&event_json_with_defaults(&ask), NOW);
                if tracker.take_needs_question_list_flag() || !is_default {
                    tracker.add_listed_questions(&question_page(&ask, &[], reason), &[], NOW);
                }
                tracker.set_feed_phase(FeedPhase::Live);
                tracker.drop_old_alerts(NOW + 5000);
                assert_eq!(due_alert_kinds(&tracker).len(), usize::from(expected), "{ask} {reason:?} {is_default}");
            }
        }
    }

    #[test]
    fn a_question_that_grows_old_unsent_is_reported_if_it_is_still_answerable() {
        let later = NOW + 7_200_000;
        let mut tracker = tracker_with_events(FeedPhase::Live, &[ASK]);

        tracker.drop_old_alerts(later);
        assert!(tracker.take_needs_question_list_flag());

        tracker.add_listed_questions(&question_page(ASK, &[], None), &[], later);
        tracker.drop_old_alerts(later);
        assert_eq!(tracker.unreported_alerts(later).count(), 1);
    }

    fn presence_event(seq: u64, at_desk: &str) -> String {
        format!(r#""type":"{PRESENCE}","seq":{seq},"subject":"q","data":{{"at_desk":{at_desk}}}"#)
    }

    #[test]
    fn a_question_is_not_reported_while_the_user_is_present() {
        use AlertKind::{HandedOver, InTerminal, Question};
        let [present, absent, back] =
            [presence_event(2, "true"), presence_event(3, "false"), presence_event(4, "true")];
        let announced = r#""type":"attention.requested","id":"n","data":{"respond_via":["oob"]}"#;
        let both = format!(r#"{ASK},"data":{{"respond_via":["control","oob"]}}"#);

        let cases: [(&[&str], &[AlertKind]); 13] = [
            (&[&both], &[Question]),
            (&[&both, &present], &[]),
            (&[ASK, &present, ASK], &[]),
            (&[ASK, &present, &absent], &[Question]),
            (&[ASK, &absent, &present], &[Question]),
            (&[ASK, &present, &absent, &back], &[]),
            (&[ASK, &present, &presence_event(3, "0")], &[]),
            (&[ASK, &present.replace(r#""q""#, r#""other""#)], &[Question]),
            (&[ASK, &present, TIMEOUT], &[]),
            (&[ASK, TIMEOUT, &present, announced], &[]),
            (&[ASK, TIMEOUT, announced, &present], &[]),
            (&[ASK, &present, TIMEOUT, &absent], &[HandedOver]),
            (&[ASK, &present, TIMEOUT, announced, &absent], &[InTerminal]),
        ];

        for (events, expected) in cases {
            assert_eq!(due_alert_kinds(&tracker_with_events(FeedPhase::Live, events)), expected, "{events:?}");
        }
    }

    #[test]
    fn a_question_that_is_silenced_beyond_the_age_limit_is_due_once_the_user_leaves() {
        let later = NOW + 7_200_000;
        let mut tracker = tracker_with_events(FeedPhase::Live, &[ASK, &presence_event(2, "true")]);
        tracker.drop_old_alerts(later);
        tracker.apply_event(&event_json_with_defaults(&presence_event(3, "false")), later);
        tracker.drop_old_alerts(later);
        assert_eq!(tracker.unreported_alerts(later).map(|alert| alert.due_ms).collect::<Vec<_>>(), [NOW + 5000]);
    }

    #[test]
    fn a_timestamp_without_a_zone_does_not_make_an_event_too_old() {
        let failure = r#""type":"run.failed","id":"a","time":"2025-12-31 16:00:00""#;
        for phase in [FeedPhase::Replaying, FeedPhase::Live] {
            assert_eq!(tracker_with_events(phase, &[failure]).alerts.len(), 1);
        }
    }

    #[test]
    fn a_timestamp_without_a_zone_does_not_make_a_question_expire_early() {
        for (time, expiry, expected) in [
            ("2025-12-31T16:00:00", "2025-12-31T16:01:00", Some(NOW + 60_000)),
            ("2026-01-01T02:00:00", "2026-01-01T00:01:00Z", Some(NOW + 60_000)),
            ("2026-01-01T00:00:00Z", "2025-12-31T16:01:00", None),
        ] {
            let ask = format!(r#"{ASK},"time":"{time}","data":{{"expires_at":"{expiry}"}}"#);
            assert_eq!(
                tracker_with_events(FeedPhase::Live, &[&ask]).alerts[0].expires_ms,
                expected,
                "{time}, {expiry}"
            );
        }
    }

    #[test]
    fn a_prompt_and_a_label_that_are_truncated_inside_an_emoji_are_unescaped() {
        let started = r#""type":"session.started","data":{"label":"\u00e9\ud83d"}"#;
        let mut tracker = tracker_with_events(FeedPhase::Live, &[started]);
        tracker.command.capture = "redacted".to_owned();
        tracker.apply_event(&event_json_with_defaults(&format!(r#"{ASK},"data":{{"prompt":"a\nb \ud83d"}}"#)), NOW);
        let Alert { origin, detail, .. } = &tracker.alerts[0];
        assert_eq!((&**origin, &**detail), ("a in é\u{fffd}", "a ↵ b \u{fffd}"));
    }

    #[test]
    fn a_question_that_is_held_for_hours_is_reported_once_and_listed_until_it_closes() {
        const HOUR: u64 = 3_600_000;
        let data = r#"{"expires_at":"2026-01-01T12:00:00Z","needs_hold":true}"#;
        let ask = format!(r#"{ASK},"time":"2026-01-01T00:00:00Z","data":{data}"#);
        let announced = r#""type":"attention.requested","id":"n","data":{"respond_via":["oob"]}"#;
        let mut tracker = tracker_with_events(FeedPhase::Live, &[&ask]);
        assert_eq!(
            (tracker.take_question_hold_requests(NOW).len(), due_alert_kinds(&tracker)),
            (1, vec![AlertKind::Question])
        );
        tracker.mark_reported(&tracker.alerts.clone(), "message");
        for (hours, members) in [(2, ask.as_str()), (11, TIMEOUT), (11, announced)] {
            tracker.drop_old_alerts(NOW + hours * HOUR);
            tracker.apply_event(&event_json_with_defaults(members), NOW + hours * HOUR);
            let listed: Vec<_> = tracker.alerts.iter().map(|alert| (alert.is_reported, &*alert.message_id)).collect();
            assert_eq!((listed, tracker.late), (vec![(true, "message")], 0), "{members}");
        }
        tracker.drop_old_alerts(NOW + 25 * HOUR);
        assert!(tracker.alerts.is_empty());
    }

    #[test]
    fn each_tool_call_closes_only_one_of_the_questions_without_a_call_id() {
        let handed_over = |id: &str| {
            [format!(r#""type":"attention.requested","id":"{id}""#), TIMEOUT.replace(r#""q""#, &format!(r#""{id}""#))]
        };
        let [first, second] = ["q1", "q2"].map(handed_over);
        let mut events: Vec<&str> = first.iter().chain(&second).map(String::as_str).collect();
        events.extend([r#""type":"tool.requested","id":"c1""#, r#""type":"tool.completed","id":"d","cause":"c1""#]);
        assert_eq!(due_alert_kinds(&tracker_with_events(FeedPhase::Live, &events)), [AlertKind::HandedOver]);
        events.push(r#""type":"tool.requested","id":"c2""#);
        assert!(due_alert_kinds(&tracker_with_events(FeedPhase::Live, &events)).is_empty());
    }

    #[test]
    fn a_tool_call_closes_the_question_that_names_its_tool_and_command() {
        let waits = [("shell", "ls -l\\nWorking directory: ~"), ("shell", "ls (List files)"), ("edit", "a.txt")];
        let asked = waits.iter().enumerate().flat_map(|(id, (tool, request))| {
            let data = format!(r#"{{"prompt":"Permission requested: {tool} — {request}"}}"#);
            let ask = format!(r#""type":"attention.requested","id":"{id}","subject":"{tool}","data":{data}"#);
            [ask, TIMEOUT.replace(r#""q""#, &format!(r#""{id}""#))]
        });
        let asked: Vec<String> = asked.collect();
        for (tool, data, waiting) in [
            ("shell", r#"{"args_redacted":{"command":"ls"}}"#, ["0", "2"]),
            ("shell", r#"{"args":{"command":"ls -l"}}"#, ["1", "2"]),
            ("other", r#"{"args":{"cmd":["ls"]}}"#, ["0", "2"]),
            ("edit", "{}", ["0", "1"]),
            ("shell", "{}", ["1", "2"]),
        ] {
            let call = format!(r#""type":"tool.requested","id":"c","subject":"{tool}","data":{data}"#);
            let events: Vec<&str> = asked.iter().chain([&call]).map(String::as_str).collect();
            let tracker = tracker_with_events(FeedPhase::Live, &events);
            assert_eq!(tracker.alerts.iter().map(|alert| &alert.id).collect::<Vec<_>>(), waiting, "{call}");
        }
    }

    #[test]
    fn a_rejected_alert_backs_off_and_lets_other_alerts_go_first() {
        let mut tracker = tracker_with_events(FeedPhase::Live, &[r#""type":"run.failed","id":"refused""#, ASK]);
        let refused = tracker.alerts[..1].to_vec();
        for (age, delay) in [(2000, 2000), (60_000, 60_000), (1_000_000, POSTPONE_MS_MAX)] {
            tracker.postpone_refused_alerts(&refused, NOW + age);
            assert_eq!((&*tracker.alerts[1].id, tracker.alerts[1].due_ms), ("refused", NOW + age + delay));
        }
        tracker.apply_event(&event_json_with_defaults(r#""type":"run.failed","id":"later""#), NOW + 500);
        assert_eq!(tracker.alerts.iter().map(|alert| &alert.id).collect::<Vec<_>>(), ["q", "later", "refused"]);
        tracker.postpone_refused_alerts(&tracker.alerts.clone(), NOW + 2000);
        assert!(tracker.alerts.iter().all(|alert| alert.due_ms == NOW + 3500), "a summary stays together");
    }

    #[test]
    fn a_flood_of_failures_does_not_evict_a_question() {
        let failures: Vec<String> = (0..ALERTS_MAX).map(|id| format!(r#""type":"run.failed","id":"{id}""#)).collect();
        let events: Vec<&str> = [ASK].into_iter().chain(failures.iter().map(String::as_str)).collect();
        let mut tracker = tracker_with_events(FeedPhase::Live, &events);
        assert_eq!(
            (tracker.alerts.len(), tracker.dropped, tracker.alerts[0].kind),
            (ALERTS_MAX, 1, AlertKind::Question)
        );
        tracker.postpone_refused_alerts(&tracker.alerts.clone(), NOW);
        tracker.apply_event(&event_json_with_defaults(r#""type":"run.failed","id":"newest""#), NOW + 1);
        assert_eq!((tracker.alerts.len(), &*tracker.alerts[0].id), (ALERTS_MAX, "newest"));
    }
}
