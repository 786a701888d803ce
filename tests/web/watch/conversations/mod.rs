//! A conversation is the sessions `NAME` and `NAME~live`. The page shows it as one row, which opens to its messages and
//! to the live text that no stored message has replaced.

mod branches;
mod released;
mod rows;
mod stalled;
mod steps;

use std::fs;
use std::ops::Range;

use serde_json::{Value, json};

use super::session_summary::{CANCELS, assert_on_first_screen, open_on_phone};
use super::{listed_events, question_asked_now, wait_for_element_count};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::proxy::Proxy;
use crate::support::*;

/// Builds the events of one turn.
struct Turn {
    name: String,
    epoch: u64,
    stored_seq: u64,
    live_seq: u64,
}

impl Turn {
    fn new(name: &str, epoch: u64) -> Self {
        Self { name: name.to_owned(), epoch, stored_seq: 0, live_seq: 0 }
    }

    fn event(&self, session: &str, seq: u64, kind: &str, data: &Value) -> EventBuilder {
        let event = question_asked_now(session, seq).id(&format!("{session}-{}-{seq}", self.epoch)).epoch(self.epoch);
        event.kind(kind).string_field("run", &format!("r{}", self.epoch)).capture("full").data(&data.to_string())
    }

    fn stored(&mut self, kind: &str, data: &Value) -> EventBuilder {
        self.stored_seq += 1;
        self.event(&self.name, self.stored_seq - 1, kind, data)
    }

    fn live(&mut self, kind: &str, stream: &str, data: &Value) -> String {
        self.live_seq += 1;
        let event = self.event(&format!("{}~live", self.name), self.live_seq - 1, kind, data);
        event.string_field("subject", stream).build()
    }

    fn message(&mut self, kind: &str, text: &str) -> String {
        let id = format!("{kind}-{}", self.epoch);
        self.stored(kind, &json!({"message_id": id, "text": text})).string_field("subject", &id).build()
    }

    fn begin(&mut self, question: &str) -> [String; 2] {
        [self.stored("run.started", &json!({})).build(), self.message("message.user.submitted", question)]
    }

    fn begin_answer(&mut self, text: &str) -> [String; 2] {
        [self.live("stream.started", "answer", &json!({"kind": "message"})), self.delta(text)]
    }

    fn delta(&mut self, text: &str) -> String {
        self.live("stream.delta", "answer", &json!({"text": text}))
    }

    fn numbered_deltas(&mut self, numbers: Range<u64>) -> Vec<String> {
        numbers.map(|number| self.delta(&numbered_text(number..number + 1))).collect()
    }

    fn end(&mut self, answer: &str, kind: &str) -> [String; 2] {
        [self.message("message.agent.replied", answer), self.stored(kind, &json!({})).build()]
    }
}

fn numbered_text(numbers: Range<u64>) -> String {
    numbers.map(|number| format!(" {number}")).collect()
}

/// Waits until the conversation shows exactly these texts.
#[track_caller]
fn wait_for_texts(page: &mut Page, texts: &[&str]) {
    let shown = "JSON.stringify([...document.querySelectorAll('#passages .text')].map((text) => text.textContent))";
    page.wait_until_true("the conversation's texts", &format!("{shown} === JSON.stringify({})", json!(texts)));
}

#[test]
#[ignore = "needs Chromium"]
fn live_text_survives_a_reload_and_a_reconnect_until_the_stored_message_replaces_it() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_BUFFER", 10_000));
    let wire = Proxy::forward_to(relay.address());
    let mut page =
        Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/#token=sesame", wire.address));
    page.resize(1280, 800);
    page.wait_for_text("#first", "Nothing has been published yet");

    // The live session arrives first, with more events than the list holds.
    let mut turn = Turn::new("chat", 1);
    relay.publish(&[event("other", 0).build()]);
    relay.publish(&turn.begin_answer("<b>Counting</b>:"));
    page.wait_for_text("#sessions .name", "chat");
    relay.publish(&turn.numbered_deltas(0..3000));
    relay.publish(&turn.numbered_deltas(3000..6000));
    relay.publish(&turn.begin("Count\nfor me"));
    page.wait_for_text("#loaded", "3 loaded");
    page.wait_for_text("#total", "2");

    page.resize(390, 664);
    let text = |end| format!("<b>Counting</b>:{}", numbered_text(0..end));
    page.click_element_with_text("#sessions button", "chat");
    wait_for_texts(&mut page, &["Count\nfor me", &text(6000)]);
    page.reload();
    relay.publish(&turn.numbered_deltas(6000..6010));
    wait_for_texts(&mut page, &["Count\nfor me", &text(6010)]);
    page.wait_for_text("#link", "live");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
    wire.simulate_outage(|| relay.publish(&turn.numbered_deltas(6010..6020)));
    wait_for_texts(&mut page, &["Count\nfor me", &text(6020)]);
    wait_for_element_count(&mut page, "#passages .caution:not(:empty)", 0);
    wait_for_element_count(&mut page, "#spans li", 1);

    // A delta can arrive after the stored message.
    let late = turn.delta(" late");
    let [answer, end] = turn.end("Counted.", "run.finished");
    relay.publish(&[answer, late]);
    wait_for_texts(&mut page, &["Count\nfor me", "Counted."]);
    relay.publish(&[end]);

    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", CANCELS);
    let mut turn = Turn::new("chat", 2);
    turn.begin("Why is the sky blue?").into_iter().for_each(|event| agent.send_text(event));
    relay.publish(&turn.begin_answer("Air scatters"));
    wait_for_texts(&mut page, &["Count\nfor me", "Counted.", "Why is the sky blue?", "Air scatters"]);
    page.wait_for_text("#commands button", "Cancel run");
    assert_on_first_screen(&mut page, "#passages li:last-child");
    page.screenshot_and_check_accessibility("watch-conversation");

    page.click_element_with_text("#commands button", "Cancel run");
    page.click_element_with_text("#commands button", "Really cancel?");
    let command = agent.read_json();
    assert_eq!([&command["type"], &command["session"], &command["run"]], ["control.cancel", "chat", "r2"]);
    let accepted = turn.stored("control.accepted", &json!({}));
    agent.send_text(accepted.string_field("cause", command["id"].as_str().unwrap()).build());
    turn.end("Air scatters blue", "run.cancelled").into_iter().for_each(|event| agent.send_text(event));
    page.wait_for_text("#told", "✓ The run was cancelled.");
    page.wait_for_text("#passages .agent h3", "cancelled");
    wait_for_texts(&mut page, &["Count\nfor me", "Counted.", "Why is the sky blue?", "Air scatters blue"]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_conversation_is_one_row_in_pages_searches_links_and_downloads() {
    let relay = Relay::start_default();
    let events_of = |number: usize| {
        let mut turn = Turn::new(&format!("chat-{number}."), 1);
        let (begin, live) = (turn.begin("Hello"), turn.begin_answer("Hi"));
        [begin, turn.end("Hi there", "run.finished"), live].concat()
    };
    let events = Vec::from_iter((0..250).map(events_of));
    relay.publish(&events.concat());
    let mut page = open_on_phone(&relay, "");
    page.resize(1280, 800);
    wait_for_element_count(&mut page, "#sessions li", 200);
    page.fill_input("#find", "chat");
    page.wait_until_true("all are counted once", "document.querySelector('#total').textContent === '250'");
    page.fill_input("#find", "chat-7.~live");
    wait_for_element_count(&mut page, "#sessions li", 1);

    page.wait_for_new_document(|page| _ = page.evaluate_js("location.hash = 'session=chat-7.~live'"));
    wait_for_texts(&mut page, &["Hello", "Hi there"]);
    assert_eq!(page.evaluate_js("location.hash"), "#session=chat-7.");

    let directory = scratch_directory("conversation-download");
    let behaviour = json!({"behavior": "allow", "downloadPath": directory});
    page.call_browser_devtools_method("Browser.setDownloadBehavior", behaviour);
    page.click_element_with_text("#download", "Download");
    let file = directory.join("chat-7_.jsonl");
    wait_until("the file is saved", || fs::metadata(&file).is_ok_and(|file| file.len() > 0));
    assert_eq!(fs::read_to_string(file).unwrap(), events[7].join("\n") + "\n");

    // Only a filter lists live events.
    assert_eq!(listed_events(&mut page).len(), 4);
    page.evaluate_js("document.querySelector('#query').focus()");
    page.type_and_submit("type=stream.*");
    wait_for_element_count(&mut page, "#log summary", 2);
    assert_eq!(listed_events(&mut page), ["stream.delta", "stream.started"]);
    page.click_element_with_text("#shut", "✕");
    page.wait_for_text("#log .of", "chat-249.");
    assert_eq!(page.evaluate_js("document.querySelector('#log').textContent.includes('~live')"), false);

    // A question that is sent again does not undo its edit.
    let versions = [("Draft", "first", false), ("Edited", "second", false), ("Draft", "first", true)];
    for (epoch, (text, submission, resent)) in (1..).zip(versions) {
        let data = json!({"text": text, "submission": submission, "resent": resent});
        let question = Turn::new("edits", epoch).stored("message.user.submitted", &data);
        relay.publish(&[question.string_field("subject", "question").build()]);
    }
    page.wait_for_new_document(|page| _ = page.evaluate_js("location.hash = 'session=edits'"));
    wait_for_texts(&mut page, &["Draft", "Edited"]);

    // A session that has runs keeps its own row, whatever its name.
    relay.publish(&Turn::new("plain~live", 1).begin("Not live text"));
    page.wait_for_new_document(|page| _ = page.evaluate_js("location.hash = 'session=plain~live'"));
    wait_for_texts(&mut page, &["Not live text", ""]);
    page.wait_for_text("#sessions .name", "plain~live");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_conversation_says_what_is_evicted_withheld_or_not_readable() {
    let directory = scratch_directory("conversation-tokens");
    let grants = [
        ("stored", "filter = { session = 'chat' }"),
        ("live", "filter = { session = 'chat~live' }"),
        ("metadata", "capture = 'metadata'"),
    ];
    let entries = grants.map(|(name, grant)| {
        let file = directory.join(name);
        fs::write(&file, format!("token-for-{name}")).unwrap();
        format!("[[auth.token]]\nname = '{name}'\nfile = {file:?}\nread = [{{ {grant} }}]\n")
    });
    let config = directory.join("relay.toml");
    fs::write(&config, entries.concat()).unwrap();
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_CONFIG", config.display()).env("AEP_BUFFER", 10);
    });
    let mut turn = Turn::new("chat", 1);
    relay.publish(&[turn.begin("Count"), turn.begin_answer("Counting:")].concat());
    relay.publish(&turn.numbered_deltas(0..20));
    let remaining = format!("[…]{}", numbered_text(10..20));

    let mut page = open_on_phone(&relay, "token=sesame&session=chat");
    wait_for_texts(&mut page, &["Count", &remaining]);
    page.wait_for_text("#passages .live .caution", "Part of the live text is missing");

    page.resize(1280, 800);
    page.fill_input("#search", "no such text");
    wait_for_texts(&mut page, &[&remaining]);
    page.wait_for_text("#passages .live .caution", "Part of the live text is missing");

    let mut expect_for_token = |name: &str, texts: &[&str], notice: &str| {
        page.wait_for_new_document(|page| _ = page.evaluate_js(&format!("location.hash = 'token=token-for-{name}'")));
        page.click_element_with_text("#sessions button", "chat");
        wait_for_texts(&mut page, texts);
        page.wait_for_text("#transcript .caution", notice);
        wait_for_element_count(&mut page, "#sessions li", 1);
    };
    expect_for_token("stored", &["Count", ""], "There is no live text, or your token may not read it");
    expect_for_token("live", &[&remaining], "Only live text is shown");
    expect_for_token("metadata", &["", ""], "The text is not captured, or your token may not read it");
}

#[test]
#[ignore = "needs Chromium"]
fn a_download_has_the_live_session_whatever_is_loaded_or_says_what_it_lacks() {
    let relay = Relay::start(|options| _ = options.env("AEP_BUFFER", 10));
    let mut turn = Turn::new("chat", 1);
    let stored = turn.begin("Count");
    let mut live = turn.begin_answer("Counting:").to_vec();
    relay.publish(&[&stored[..], &live].concat());

    let mut page = open_on_phone(&relay, "");
    page.resize(1280, 800);
    let directory = scratch_directory("live-download");
    let behaviour = json!({"behavior": "allow", "downloadPath": directory});
    page.call_browser_devtools_method("Browser.setDownloadBehavior", behaviour);
    let expect_download = |page: &mut Page, name: &str, events: &[String]| {
        page.click_element_with_text("#download:enabled", "Download");
        let file = directory.join(format!("{name}.jsonl"));
        wait_until("the file is saved", || fs::metadata(&file).is_ok_and(|file| file.len() > 0));
        assert_eq!(fs::read_to_string(&file).unwrap(), events.join("\n") + "\n");
        fs::remove_file(file).unwrap();
    };

    page.navigate_to(&format!("http://{}/?past#session=chat&until=2020-01-01T00:00:00Z", relay.address()));
    page.wait_for_text("#link", "live");
    expect_download(&mut page, "chat", &[&stored[..], &live].concat());
    wait_for_element_count(&mut page, "#withheld:empty", 1);

    // This turn's live session is gone, and only its end tells of it.
    let end = [Turn::new("forgotten", 1).stored("run.finished", &json!({"live_events": 2})).build()];
    relay.publish(&end);
    page.navigate_to(&format!("http://{}/?now#session=forgotten", relay.address()));
    page.wait_for_text("#link", "live");
    expect_download(&mut page, "forgotten", &end);
    page.wait_for_text("#withheld", "lacks live events");

    // The messages never load.
    live = turn.numbered_deltas(0..10);
    relay.publish(&live);
    page.evaluate_js(
        "const load = fetch;
         fetch = (url, init) => (/limit=500/.test(url) ? new Promise(() => {}) : load(url, init)); 0",
    );
    page.click_element_with_text("[data-session=chat]", "chat");
    expect_download(&mut page, "chat", &[&stored[..], &live].concat());
    page.wait_for_text("#withheld", "lacks live events");
    wait_for_texts(&mut page, &[]);
}

#[test]
#[ignore = "needs Chromium"]
fn long_names_show_where_they_differ_and_an_answer_without_text_names_its_parts() {
    let relay = Relay::start_default();
    let prefix = "acme-corporation/customer-support/europe/annabelle.fitzgerald/conversation-";
    for number in 1..=2 {
        let mut turn = Turn::new(&format!("{prefix}{number}"), 1);
        relay.publish(&turn.begin("Will it rain?"));
        let parts = ["step-start", "reasoning", "file"].map(|kind| json!({ "type": kind }));
        let answer = turn.stored("message.agent.replied", &json!({"text": "", "parts": parts})).build();
        relay.publish(&[answer, turn.stored("run.finished", &json!({})).build()]);
    }

    // Each name's last character lies within its element.
    let shows_ends = |page: &mut Page, selector: &str| {
        page.wait_for_text(selector, "conversation-1");
        let is_shown = format!(
            "[...document.querySelectorAll('{selector}')].every((one) => {{
               const range = new Range();
               range.setStart(one.firstChild, one.firstChild.length - 1);
               range.setEnd(one.firstChild, one.firstChild.length);
               const [end, box] = [range.getBoundingClientRect(), one.getBoundingClientRect()];
               return end.left >= box.left && end.right <= box.right + 1 && end.bottom <= box.bottom + 1;
             }})"
        );
        assert_eq!(page.evaluate_js(&is_shown), true, "{selector}");
    };

    let mut page = open_on_phone(&relay, "");
    shows_ends(&mut page, "#sessions .name");
    page.click_element_with_text("#fold", "Filter and events");
    shows_ends(&mut page, "#log .of");
    page.screenshot_and_check_accessibility("watch-long-names");

    page.resize(390, 664);
    page.click_element_with_text("#sessions button", "conversation-1");
    shows_ends(&mut page, "#line-title");
    page.wait_for_text("#passages .agent", "consists of reasoning and a part of the type file");
    page.screenshot_and_check_accessibility("watch-textless-answer");
}
