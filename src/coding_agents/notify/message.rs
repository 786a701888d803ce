//! Words a notification for people, and encodes it for ntfy and Slack.
//!
//! Agents' text appears only in the body. It stays out of the title, because ntfy treats a title as a header and
//! decodes RFC 2047 words in it.
//! Agents' text is escaped, so it cannot format a message or mention anyone. On ntfy, questions have high priority.

use serde::Serialize;

use super::alert::{Alert, AlertKind};
use crate::client::http_client::percent_encode;
use crate::ops::relay_url::RelayUrl;

/// Maximum alerts that a summary lists. It counts the others. The body then fits ntfy's limit of 4,096 bytes.
const LINES_MAX: usize = 10;
/// Maximum bytes of a task in a summary. A longer one is truncated, so that all lines fit Slack's limit.
const SUMMARY_TASK_BYTES_MAX: usize = 80;
/// Maximum bytes of a link. A longer one is replaced by the page's address.
const LINK_BYTES_MAX: usize = 2000;
/// Maximum bytes of escaped text for Slack, which refuses a section of more than 3,000 characters.
const SLACK_BYTES_MAX: usize = 2900;

#[derive(Default)]
pub(super) struct NotificationMessage {
    title: String,
    body: String,
    link: Option<String>,
    has_question: bool,
    /// The id by which ntfy clears the message. A message that also reports a run has none, and stays.
    sequence_id: Option<String>,
}

impl NotificationMessage {
    /// Describes one alert, or summarizes several with the questions first. `page` is the watch page's address.
    /// `add_names` receives the alerts that the message lists.
    pub(super) fn new(alerts: &[Alert], page: Option<&RelayUrl>, add_names: impl FnOnce(&mut [Alert])) -> Self {
        let (questions, runs): (Vec<_>, Vec<_>) = alerts.iter().partition(|alert| alert.kind.is_question());
        let failed = runs.iter().filter(|alert| alert.kind == AlertKind::RunFailed).count();
        let counts = [
            (questions.len(), "question is waiting", "questions are waiting"),
            (failed, "run failed", "runs failed"),
            (runs.len() - failed, "run finished", "runs finished"),
        ];
        let parts = counts.into_iter().filter(|(count, ..)| *count > 0);
        let parts = parts.map(|(count, one, many)| format!("{count} {}", if count == 1 { one } else { many }));

        let mut listed: Vec<Alert> = questions.iter().chain(&runs).take(LINES_MAX).copied().cloned().collect();
        add_names(&mut listed);
        let mut lines = match listed.as_slice() {
            [only] => single_alert_lines(only),
            several => several.iter().map(summary_line).collect(),
        };
        if alerts.len() > LINES_MAX {
            lines.push(format!("and {} more", alerts.len() - LINES_MAX));
        }

        let target = match (&questions[..], &runs[..]) {
            ([question], _) => {
                format!("/#session={}&question={}", percent_encode(&question.session), percent_encode(&question.id))
            }
            ([], [run]) => format!("/#session={}", percent_encode(&run.session)),
            _ => "/".to_owned(),
        };

        Self {
            title: parts.collect::<Vec<_>>().join(", "),
            body: lines.join("\n"),
            link: page.map(|page| page.join(if target.len() <= LINK_BYTES_MAX { &target } else { "/" })),
            has_question: !questions.is_empty(),
            sequence_id: if runs.is_empty() { questions.first().map(|first| first.key.clone()) } else { None },
        }
    }

    pub(super) fn ntfy_sequence_id(&self) -> Option<&str> {
        self.sequence_id.as_deref()
    }

    /// Encodes the message for ntfy's JSON API.
    pub(super) fn to_ntfy_json(&self, topic: &str) -> simd_json::Result<String> {
        #[derive(Serialize)]
        struct NtfyPublication<'a> {
            topic: &'a str,
            title: &'a str,
            message: &'a str,
            /// 3 is the default, and 4 is high.
            priority: u8,
            #[serde(skip_serializing_if = "Option::is_none")]
            click: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            sequence_id: Option<&'a str>,
        }
        let priority = if self.has_question { 4 } else { 3 };
        let click = self.link.as_deref();
        let title = &self.title;
        let message = &self.body;
        let sequence_id = self.ntfy_sequence_id();
        simd_json::to_string(&NtfyPublication { topic, title, message, priority, click, sequence_id })
    }

    /// Returns the message with which `setup` and `doctor` test a destination.
    pub(super) fn test_message(page: Option<&RelayUrl>) -> Self {
        Self {
            title: "Test notification".to_owned(),
            body: "aep-relay will tell you here when an agent waits or fails.".to_owned(),
            link: page.map(|page| page.join("/")),
            ..Self::default()
        }
    }

    /// Encodes the message for a Slack incoming webhook. Slack parses neither markup nor mentions in `plain_text`.
    pub(super) fn to_slack_json(&self) -> simd_json::Result<String> {
        #[derive(Serialize)]
        struct SlackPayload<'a> {
            /// The text of the push notification. Slack would parse it, so it is only the title.
            text: &'a str,
            unfurl_links: bool,
            unfurl_media: bool,
            blocks: Vec<SlackSection>,
        }

        #[derive(Serialize)]
        #[serde(tag = "type", rename = "section")]
        struct SlackSection {
            text: SlackText,
        }

        #[derive(Serialize)]
        #[serde(tag = "type", rename_all = "snake_case")]
        enum SlackText {
            PlainText { text: String, emoji: bool },
            Mrkdwn { text: String, verbatim: bool },
        }

        let heading = match &self.link {
            Some(link) => format!("*<{}|{}>*", slack_escape(link), self.title),
            None => format!("*{}*", self.title),
        };
        let texts = [
            SlackText::Mrkdwn { text: heading, verbatim: true },
            SlackText::PlainText { text: slack_escape(&self.body), emoji: false },
        ];

        let blocks = texts.map(|text| SlackSection { text }).into();
        simd_json::to_string(&SlackPayload { text: &self.title, unfurl_links: false, unfurl_media: false, blocks })
    }
}

fn single_alert_lines(alert: &Alert) -> Vec<String> {
    let mut lines = vec![alert_line(alert)];
    if !alert.detail.is_empty() {
        lines.push(alert.detail.clone());
    }

    // The task comes last, because a lock screen shows only the first lines.
    if !alert.task.is_empty() {
        lines.push(format!("Task: {}", alert.task));
    }
    lines
}

fn summary_line(alert: &Alert) -> String {
    let line = alert_line(alert);
    if alert.task.is_empty() {
        return line;
    }

    let (start, rest) = alert.task.split_at(alert.task.floor_char_boundary(SUMMARY_TASK_BYTES_MAX));
    let ellipsis = if rest.is_empty() { "" } else { "…" };
    format!("{line} ({start}{ellipsis})")
}

fn alert_line(alert: &Alert) -> String {
    let what = match alert.kind {
        AlertKind::Question => "is waiting for an answer",
        AlertKind::InTerminal | AlertKind::HandedOver => "is waiting in the terminal",
        AlertKind::RunFailed => "failed",
        AlertKind::RunFinished => "finished",
    };
    format!("{} {what}", alert.origin)
}

/// Escapes Slack's three control characters, and truncates the result to fit a section.
fn slack_escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            _ if escaped.len() >= SLACK_BYTES_MAX => return escaped + "…",
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            _ => escaped.push(character),
        }
    }
    escaped
}
