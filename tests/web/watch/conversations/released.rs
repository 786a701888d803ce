//! In conversations that released packages have stored, the page shows the messages that those packages showed.

use std::fs;

use serde_json::{Value, json};

use super::open_on_phone;
use crate::support::*;

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/web/library/test/relay");

/// Lists the stored messages that are not discarded, as [`describe`] does.
const CURRENT_MESSAGES: &str = r"[...document.querySelectorAll('#passages :is(.user, .agent):not(.discarded) .text')]
    .map((text) => [...text.childNodes]
        .map((node) => node.data ?? `[${/^(returned|denied)/.exec(node.lastChild.textContent)?.[0] ?? 'other'}]`).join(''))";

/// Returns the text of a `UIMessage`, with the outcome of each tool call in its place.
fn describe(message: &Value) -> String {
    let parts = message["parts"].as_array().unwrap().iter();
    String::from_iter(parts.map(|part| match (part["type"].as_str().unwrap(), part["state"].as_str()) {
        ("text", _) => part["text"].as_str().unwrap(),
        (_, Some("output-available")) => "[returned]",
        (_, Some("output-denied")) => "[denied]",
        _ if part["toolCallId"].is_string() => "[other]",
        _ => "",
    }))
}

#[test]
#[ignore = "needs Chromium"]
fn released_conversations_have_the_messages_and_outcomes_that_their_users_saw() {
    let relay = Relay::start_default();
    let mut page = open_on_phone(&relay, "");
    for version in ["0.10.0", "0.11.0"] {
        let file = fs::read(format!("{SAMPLES}/conversations-{version}.json")).unwrap();
        let samples: Vec<Value> = serde_json::from_slice(&file).unwrap();
        assert!(!samples.is_empty());

        for (number, sample) in samples.iter().enumerate() {
            let name = format!("{version}-{number}");
            let events = sample["events"].as_array().unwrap();
            // Commands have no `seq`, and the relay does not take them by POST.
            let ordered = events.iter().filter(|event| event["seq"].is_u64());
            relay.publish(&Vec::from_iter(ordered.map(|stored| {
                let members = stored.as_object().unwrap().iter();
                let base = event_without_seq("", &name).capture("full");
                members.fold(base, |event, (member, value)| event.json_field(member, &value.to_string())).build()
            })));

            // The answer of a server that was killed can consist of live events only.
            let is_stored = |message: &&Value| {
                events.iter().any(|event| [&event["subject"], &event["data"]["continues"]].contains(&&message["id"]))
            };
            let messages = sample["messages"].as_array().unwrap().iter().filter(is_stored);
            let expected = json!(Vec::from_iter(messages.map(describe)));
            page.wait_for_new_document(|page| _ = page.evaluate_js(&format!("location.hash = 'session={name}'")));
            let check = format!("JSON.stringify({CURRENT_MESSAGES}) === JSON.stringify({expected})");
            page.wait_until_true(&format!("{expected}, where {}", sample["title"]), &check);
        }
    }
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
