//! Publishes the turns of the conversation `chat`, and checks the rows that the page shows for them.

use serde_json::{Value, json};

use super::{Turn, open_on_phone};
use crate::support::devtools::Page;
use crate::support::*;

pub(super) const USER: &str = "message.user.submitted";
pub(super) const AGENT: &str = "message.agent.replied";

/// Describes each row as `SPEAKER: TEXT`, followed by its remarks without the time, its fate and its notices. A tool
/// call is in brackets.
const ROWS: &str = r"[...document.querySelectorAll('#passages li')].map((row) => {
    const [speaker, remarks, fate, notices] =
        ['span', 'small', 'em', '.caution'].map((part) => row.querySelector(part).textContent);
    const text = [...row.querySelector('.text').childNodes].map((node) => node.data ?? `[${node.textContent}]`).join('');
    const marks = [...remarks.split(' · ').filter((remark) => !/\d:\d\d/.test(remark)), fate, notices];
    return [`${speaker}: ${text}`.trim(), ...marks.filter(Boolean)].join(' | ');
})";

/// A stored event's type, subject and payload.
pub(super) type Stored = (&'static str, &'static str, Value);

pub(super) fn question(id: &'static str, text: &str) -> Stored {
    (USER, id, json!({"text": text}))
}

pub(super) fn answer(id: &'static str, text: &str) -> Stored {
    (AGENT, id, json!({"text": text}))
}

pub(super) fn regeneration(follows: &str) -> Stored {
    ("x.aisdk.ui.regeneration", "", json!({"follows": follows}))
}

pub(super) fn finished() -> Stored {
    ("run.finished", "", json!({}))
}

/// Publishes a turn's start and these events, and returns the turn for further ones.
pub(super) fn publish_turn(relay: &Relay, epoch: u64, events: &[Stored]) -> Turn {
    let mut turn = Turn::new("chat", epoch);
    relay.publish(&[turn.stored("run.started", &json!({})).build()]);
    publish_more(relay, &mut turn, events);
    turn
}

pub(super) fn publish_more(relay: &Relay, turn: &mut Turn, events: &[Stored]) {
    let events = events.iter().map(|(kind, id, data)| turn.stored(kind, data).string_field("subject", id).build());
    relay.publish(&Vec::from_iter(events));
}

#[track_caller]
pub(super) fn wait_for_rows(page: &mut Page, rows: &[&str]) {
    let expected = json!(rows);
    let check = format!("((rows) => JSON.stringify(rows) === JSON.stringify({expected}))({ROWS})");
    page.wait_until_true(&format!("the rows {expected}"), &check);
}

/// Checks the rows as the events have arrived, and again after a reload.
#[track_caller]
pub(super) fn expect_rows_live_and_reloaded(page: &mut Page, rows: &[&str]) {
    wait_for_rows(page, rows);
    page.reload();
    wait_for_rows(page, rows);
    page.wait_for_text("#link", "live");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

/// Starts a relay, and a page that follows the conversation `chat` from its first event.
pub(super) fn watch_chat() -> (Relay, Page) {
    let relay = Relay::start(|options| _ = options.env("AEP_BUFFER", 10_000));
    let mut page = open_on_phone(&relay, "session=chat");
    page.wait_for_text("#link", "live");
    (relay, page)
}
