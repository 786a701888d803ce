//! The `hook_input` fuzz target. One byte chooses the agent and the capture level. The rest is a hook's payload, or
//! else a text to mask. The target puts a secret in the place of each `¤`.

use std::time::Duration;

use super::content_filter::{ContentPolicy, canonical_json_digest};
use super::event_mapping::{self, DraftEvent, HookInput};
use super::redaction::TextKind;
use super::terminal_question::question_from_hook;
use crate::base::text_encoding;
use crate::cli::{CodingAgent, HookAction, HookCommand};
use crate::client::event_builder;
use crate::ops::relay_url::RelayUrl;
use crate::relay::event::{Capture, Fingerprinter, Parser};
use crate::wire::json::{Value, scan};

/// Every secret repeats this text, so that a partial leak shows too.
const CANARY: &str = "Zq7Xv";
/// The relay's token. The dot keeps it from passing for an error code, which is not masked.
const TOKEN: &str = ".Zq7XvZq7XvZq7XvZq7XvZq7XvZq7Xv";
/// Secrets that the hook must recognize by their form or label, whatever surrounds them.
const UNKNOWN_SECRETS: [&str; 4] = [
    "ghp_Zq7XvZq7XvZq7XvZq7Xv",
    "eyJZq7Xv.eyJZq7Xv.Zq7Xv",
    " postgres://app:Zq7XvZq7Xv@db/app ",
    "\nDB_PASSWORD=Zq7XvZq7Xv\n",
];
/// The members of a payload that hold content. The others hold identifiers, which are published as they are.
const CONTENT_MEMBERS: &str = "cwd details error error_details last_assistant_message message prompt prompt_response \
                               reason session_title task_subject todo_content tool_input tool_response";

/// Checks that a hook gives an event that the relay accepts, and that secrets stay masked.
pub fn fuzz_hook_input(input: &[u8]) {
    let Some((&choice, bytes)) = input.split_first() else { return };
    let Some(text) = text_encoding::decode(bytes).ok().filter(|text| !text.contains(&CANARY[..2])) else { return };
    match scan(text.as_bytes()) {
        Ok(document) => check_hook_payload_mapping(&text, document.root, usize::from(choice)),
        Err(_) => check_masking(&text, usize::from(choice)),
    }
}

fn check_masking(text: &str, choice: usize) {
    let kind = [TextKind::Prose, TextKind::Argument, TextKind::Command][choice % 3];
    let bytes_max = if choice < 128 { 32 << 10 } else { choice - 128 };
    let unknown = UNKNOWN_SECRETS[choice % 4];
    for (level, secret) in [(Capture::Full, TOKEN), (Capture::Redacted, TOKEN), (Capture::Redacted, unknown)] {
        let policy = ContentPolicy::with_token(level, TOKEN);
        let text = text.replace('¤', secret);
        let shown =
            policy.event_filter().filter_and_truncate(&text, kind, bytes_max).expect("the level shows text").text;
        assert!(!shown.contains(CANARY), "as {kind:?} at {level:?}, {text:?} became {shown:?}");
        // The note on truncation takes the rest.
        assert!(shown.len() <= bytes_max + 40);
    }
}

fn check_hook_payload_mapping(text: &str, root: Value<'_>, choice: usize) {
    let agent =
        [CodingAgent::ClaudeCode, CodingAgent::Codex, CodingAgent::QwenCode, CodingAgent::GeminiCli][choice % 4];
    let level = [Capture::Redacted, Capture::Full, Capture::Metadata, Capture::None][choice / 4 % 4];

    // Below `redacted`, ordinary content must not appear either.
    let secret = if level < Capture::Redacted { &TOKEN[..=CANARY.len()] } else { TOKEN };
    let members = root.members().map(|member| {
        let is_content = CONTENT_MEMBERS.split(' ').any(|name| name == member.name);
        text[member.range()].replace('¤', if is_content { secret } else { "¤" })
    });
    let payload = format!("{{ {} }}", members.collect::<Vec<_>>().join(" , "));
    let filled = scan(payload.as_bytes()).expect("the payload is still JSON").root;
    let Ok(input) = HookInput::new(&default_hook_command(agent), filled) else { return };

    assert_eq!(
        canonical_json_digest(filled) == canonical_json_digest(root),
        !payload.contains(secret),
        "the digest must depend only on the content"
    );

    // The hook would look for a Git repository in an absolute directory.
    if input.text_member("cwd").is_some_and(|directory| directory.starts_with('/')) {
        return;
    }

    let policy = ContentPolicy::with_token(level, TOKEN);
    let question = question_from_hook(&input, &policy).map(|question| question.event);
    let Some(draft) = question.or_else(|| event_mapping::map_hook_to_event(&input, &policy)) else { return };
    let event = add_event_envelope(&input, &draft);

    assert!(!event.contains(CANARY), "a secret was published: {event}");
    assert!(!event.contains('\n'), "the backlog has one event per line");
    if let Err(error) = Parser::new(Fingerprinter::new()).parse(event.as_bytes()) {
        panic!("the relay refuses {event}: {error:?}");
    }
}

/// Adds the envelope that the hook would take from the session's file.
fn add_event_envelope(input: &HookInput<'_>, draft: &DraftEvent) -> String {
    let mut event =
        event_builder::begin_event_with_id("e1", &draft.kind, event_builder::GENERIC_SOURCE, input.agent.name());
    if !draft.kind.starts_with("agent.") {
        event.string("session", &input.session);
        event.optional("run", input.turn_id().as_deref());
        event.number("seq", 0);
    }
    event.optional("subject", draft.subject.as_deref());
    event.string("capture", &draft.capture);
    if draft.capture != "none" {
        event.raw("data", draft.data.as_bytes());
    }
    event_mapping::finish_json(event)
}

fn default_hook_command(agent: CodingAgent) -> HookCommand {
    HookCommand {
        action: HookAction::Publish,
        agent,
        url: RelayUrl::parse("").expect("the default URL is valid"),
        url_source: None,
        removed_flags: Vec::new(),
        tls_ca: None,
        settings: None,
        capture: None,
        wait: Duration::ZERO,
        shared_wait: Duration::ZERO,
        is_interactive_only: false,
        allows_cancel: false,
        unattended_wait: None,
        waits_while_away: false,
        away_after: Duration::ZERO,
        timeout: Duration::ZERO,
        secret_variables: Vec::new(),
        is_default_timeout: false,
        is_default_unattended_wait: false,
        sends_in_background: false,
        keeps_pii: false,
        shows_tool_output: false,
        session_prefix: String::new(),
        machine: None,
        skips_check: false,
    }
}
