//! Decides how much of a hook's content an event carries: capture levels, truncation and digests (AEP-0003, section 9).
//!
//! A digest confirms a guess of its text, so a value that masking would change has none at any level. Patterns cannot
//! find every secret in a tool's output, so `redacted` omits it without `--tool-output`. Each omission is marked in the
//! text, and a payload with truncated arguments or results has `"truncated":true`. At `metadata`, a question names only
//! its tool.

use std::collections::BTreeSet;
use std::env;

use sha2::{Digest, Sha256};

use super::redaction::{self, RedactedText, Redactor, SECRET, TextKind};
use crate::cli::HookCommand;
use crate::client::event_attributes::string_value_lossy;
use crate::client::installation::read_token;
use crate::client::relay_access::RelayAccess;
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::relay::event::Capture;
use crate::wire::json::{Kind, ObjectWriter, Value, quoted, unescape};

/// Longer text is truncated. The same budget applies to a tool's arguments and to its result as a whole.
pub(super) const CONTENT_BYTES_MAX: usize = 32 << 10;
/// A string within a tool's arguments or result gets at most this much, which leaves space for the other members.
const STRING_BYTES_MAX: usize = CONTENT_BYTES_MAX / 2;
/// A shorter token is not masked, because it would match ordinary words.
const TOKEN_BYTES_MIN: usize = 8;
/// A larger value has no digest, because a hook lacks the time to search all of it for secrets.
const DIGESTED_BYTES_MAX: usize = 512 << 10;
/// What precedes a tool's output in a prompt that an agent has written or extended: the report of a background task,
/// a shell command of the user, or what an `@` in the prompt refers to.
const OUTPUT_MARKERS: [&str; 5] = [
    "<task-notification>",
    "<background_output>",
    "<bash-stdout>",
    "--- Content from referenced files ---",
    "--- Content from MCP resource",
];

/// The capture settings of a hook.
pub(super) struct ContentPolicy {
    events: Capture,
    questions: Capture,
    shows_tool_output: bool,
    redactor: Redactor,
    /// The values of `--secret-env`, other than the tokens.
    named_secrets: BTreeSet<String>,
    /// The relay's tokens. They are masked even at `full`, so that they never reach the backlog's file.
    tokens: Vec<String>,
}

impl ContentPolicy {
    pub(super) fn new(command: &HookCommand, config: &Config) -> Self {
        Self::with_further_tokens(command, config, Vec::new())
    }

    /// Returns a policy that masks these `tokens` besides the command's own.
    pub(super) fn with_further_tokens(command: &HookCommand, config: &Config, mut tokens: Vec<Token>) -> Self {
        let access = RelayAccess::find(&command.url, config);
        // The file may have changed since a background process started.
        tokens.extend(access.token_file.as_deref().and_then(read_token).into_iter().chain(access.token));
        let tokens = tokens.iter().filter_map(|token| Some(token.authorization().split_once(' ')?.1.to_owned()));
        let mut tokens: Vec<String> = tokens.filter(|token| token.len() >= TOKEN_BYTES_MIN).collect();
        tokens.dedup();

        let named = command.secret_variables.iter().filter_map(|name| env::var(name).ok());
        let named_secrets: BTreeSet<_> = named.filter(|value| !value.is_empty() && !tokens.contains(value)).collect();
        let secrets = named_secrets.iter().chain(&tokens).cloned().collect();
        let mut environment_values = redaction::secret_values(env::vars_os()).collect();
        // `PWD` still names the directory after a background process has left it.
        for directory in env::current_dir().into_iter().chain(env::var_os("PWD").map(Into::into)) {
            redaction::remove_words_of(&directory.to_string_lossy(), &mut environment_values);
        }
        let home = env::home_dir().unwrap_or_default().to_string_lossy().trim_end_matches('/').to_owned();

        let level = command.capture.as_deref().and_then(|level| level.parse::<Capture>().ok());
        Self {
            events: level.unwrap_or(Capture::Metadata),
            questions: level.unwrap_or(Capture::Redacted),
            shows_tool_output: command.shows_tool_output && level >= Some(Capture::Redacted),
            redactor: Redactor { secrets, environment_values, home, keeps_pii: command.keeps_pii },
            named_secrets,
            tokens,
        }
    }

    /// Returns a policy that does not depend on the environment.
    #[cfg(any(test, fuzzing))]
    pub(super) fn with_token(level: Capture, token: &str) -> Self {
        let redactor = Redactor { secrets: vec![token.into()], home: "/home/user".into(), ..Redactor::default() };
        let (named_secrets, tokens) = (BTreeSet::new(), vec![token.into()]);
        Self {
            events: level,
            questions: level,
            shows_tool_output: level >= Capture::Redacted,
            redactor,
            named_secrets,
            tokens,
        }
    }

    /// Stops masking the values of environment variables that are words of the agent's working `directory`.
    pub(super) fn show_words_of_directory(&mut self, directory: &str) {
        redaction::remove_words_of(directory, &mut self.redactor.environment_values);
    }

    /// Returns a digest of what `--secret-env`, `--keep-pii` and `--tool-output` do.
    pub(super) fn masks_digest(&self) -> String {
        let output = if self.shows_tool_output && self.events == Capture::Redacted { " output" } else { "" };
        short_hash(format!("{:?} {}{output}", self.named_secrets, self.redactor.keeps_pii).as_bytes())
    }

    /// Returns a digest of what the flags let events reveal.
    pub(super) fn digest(&self) -> String {
        format!("{} {}", self.events.as_str(), self.masks_digest())
    }

    /// Returns the filter for events other than questions and their answers.
    pub(super) fn event_filter(&self) -> ContentFilter<'_> {
        ContentFilter { level: self.events, policy: self }
    }

    pub(super) fn question_filter(&self) -> ContentFilter<'_> {
        ContentFilter { level: self.questions, policy: self }
    }
}

/// Prepares content for events of one capture level.
#[derive(Clone, Copy)]
pub(super) struct ContentFilter<'a> {
    pub(super) level: Capture,
    policy: &'a ContentPolicy,
}

impl ContentFilter<'_> {
    /// Returns free text as this level allows it, or `None` below `redacted`.
    pub(super) fn filter_text(self, text: &str) -> Option<String> {
        Some(self.filter_and_truncate(text, TextKind::Prose, CONTENT_BYTES_MAX)?.text)
    }

    /// Returns a tool's output like [`Self::filter_text`], or `None` if the policy omits it.
    pub(super) fn filter_tool_output(self, text: &str) -> Option<String> {
        self.policy.shows_tool_output.then(|| self.filter_text(text))?
    }

    /// Returns a prompt like [`Self::filter_text`]. If the policy omits tools' output, the prompt ends where the first
    /// output begins, because that output may itself contain the marker for its end.
    pub(super) fn filter_prompt(self, prompt: &str) -> Option<String> {
        let output_start = OUTPUT_MARKERS.iter().filter_map(|marker| Some(prompt.find(marker)? + marker.len())).min();
        match output_start.filter(|_| !self.policy.shows_tool_output) {
            Some(start) => Some(self.filter_text(&prompt[..start])? + " [output omitted]"),
            None => self.filter_text(prompt),
        }
    }

    /// Returns free text like [`Self::filter_text`], truncated to about `bytes_max`.
    pub(super) fn filter_and_truncate(self, text: &str, kind: TextKind, bytes_max: usize) -> Option<RedactedText> {
        // Redaction sees more than is kept, so that it recognizes a secret that crosses the limit.
        let read = &text[..text.floor_char_boundary(bytes_max + STRING_BYTES_MAX)];
        let mut shown = match self.level {
            Capture::None | Capture::Metadata => return None,
            Capture::Redacted => self.policy.redactor.redact(read, kind, bytes_max),
            Capture::Full => mask_tokens(read, &self.policy.tokens, bytes_max),
        };
        if text.len().max(shown.text.len()) > bytes_max {
            shown.text.truncate(shown.text.floor_char_boundary(bytes_max));
            shown.text.push_str(&format!("… [truncated from {} bytes]", text.len()));
        }
        Some(shown)
    }

    /// Returns whether masking at `redacted` changes a text. No level may then use it as an id or confirm a guess.
    pub(super) fn is_changed_by_masking(self, text: &str) -> bool {
        self.policy.redactor.changes_text(text, TextKind::Prose)
    }

    /// Returns whether this level masks some of a JSON number's digits, which makes the number a text.
    pub(super) fn masks_number(self, number: &str) -> bool {
        match self.level {
            Capture::Full => self.policy.tokens.iter().any(|token| number.contains(token)),
            _ => self.policy.redactor.changes_number(number),
        }
    }

    /// Returns the mask if this level hides the value of a JSON member with this name.
    pub(super) fn mask_for_member_name(self, name: &str) -> Option<&'static str> {
        (self.level == Capture::Redacted && redaction::is_secret_name(name)).then_some(SECRET)
    }

    /// Returns the kind of a part of a JSON value, or `None` if that part is a secret and this level hides secrets.
    pub(super) fn text_kind_unless_masked(self, kind: Option<TextKind>) -> Option<TextKind> {
        kind.or((self.level != Capture::Redacted).then_some(TextKind::Prose))
    }

    /// Writes a tool's arguments and their digest, as far as the level allows.
    pub(super) fn write_arguments(self, data: &mut ObjectWriter, arguments: Value<'_>) {
        self.write_digest(data, "args_digest", arguments, TextKind::Argument);
        if self.level >= Capture::Redacted {
            self.write_value(data, "args", arguments, TextKind::Argument);
        }
    }

    /// Writes a tool's result and its digest, as far as the policy allows.
    pub(super) fn write_result(self, data: &mut ObjectWriter, result: Value<'_>) {
        self.write_digest(data, "result_digest", result, TextKind::Prose);
        if self.policy.shows_tool_output {
            self.write_value(data, "result", result, TextKind::Prose);
        }
    }

    /// Writes a value's digest, unless masking would change the value. This holds at `full` too, because a relay keeps
    /// the digest when it lowers an event.
    fn write_digest(self, data: &mut ObjectWriter, name: &str, value: Value<'_>, kind: TextKind) {
        if self.level > Capture::None
            && value.text.len() <= DIGESTED_BYTES_MAX
            && !self.policy.redactor.changes_json(value, Some(kind))
        {
            data.string(name, &canonical_json_digest(value));
        }
    }

    /// Writes `NAME` at `full`, and otherwise `NAME_redacted`. The schemas allow only objects, and strings in a result,
    /// so any other value is wrapped in an object.
    fn write_value(self, data: &mut ObjectWriter, name: &str, value: Value<'_>, kind: TextKind) {
        let mut copy = FilteredJsonCopy { filter: self, json: Vec::new(), is_truncated: false };
        copy.write(value, Some(kind));
        let is_allowed = value.kind == Kind::Object || (kind == TextKind::Prose && value.kind == Kind::String);
        let json = if is_allowed {
            copy.json
        } else {
            let mut wrapper = ObjectWriter::default();
            wrapper.raw("value", &copy.json);
            wrapper.finish()
        };
        data.raw(&format!("{name}{}", if self.level == Capture::Full { "" } else { "_redacted" }), &json);
        if copy.is_truncated {
            data.raw("truncated", b"true");
        }
    }
}

/// Returns the first `length` bytes of `text` with the tokens masked, including a token that crosses that limit.
fn mask_tokens(text: &str, tokens: &[String], length: usize) -> RedactedText {
    let length = text.floor_char_boundary(length);
    let found =
        tokens.iter().flat_map(|token| text.match_indices(token.as_str()).take_while(|(start, _)| *start < length));
    let end = found.clone().map(|(start, token)| start + token.len()).fold(length, usize::max);

    let masked = tokens.iter().fold(text[..end].to_owned(), |text, token| text.replace(token, SECRET));
    RedactedText { text: masked, hidden: found.map(|(_, token)| token.to_owned()).collect(), is_doubtful: false }
}

/// A filtered copy of a JSON value that stops growing at [`CONTENT_BYTES_MAX`].
struct FilteredJsonCopy<'a> {
    filter: ContentFilter<'a>,
    json: Vec<u8>,
    is_truncated: bool,
}

impl FilteredJsonCopy<'_> {
    /// Writes a value of this `kind`. Without a kind, the value is a secret.
    fn write(&mut self, value: Value<'_>, kind: Option<TextKind>) {
        let Some(kind) = self.filter.text_kind_unless_masked(kind) else { return self.json.extend(quoted(SECRET)) };

        match value.kind {
            Kind::Object => {
                self.json.push(b'{');
                for (index, member) in value.members().enumerate() {
                    if !self.begin_item_or_write_truncation(index, r#""…":"[truncated]""#) {
                        break;
                    }
                    let name = unescape(member.name).unwrap_or(member.name.into());
                    self.write_string(&name, TextKind::Prose);
                    self.json.push(b':');
                    self.write(member.value, kind.for_object_member(value, &name, member.value));
                }
                self.json.push(b'}');
            }
            Kind::Array => {
                self.json.push(b'[');
                let mut previous = None;
                for (index, element) in value.elements().enumerate() {
                    if !self.begin_item_or_write_truncation(index, r#""… [truncated]""#) {
                        break;
                    }
                    self.write(element, kind.for_array_element(previous.replace(element), element));
                }
                self.json.push(b']');
            }
            Kind::String => self.write_string(&string_value_lossy(value), kind),
            Kind::Number if value.text.len() > STRING_BYTES_MAX || self.filter.masks_number(value.text) => {
                self.write_string(value.text, kind);
            }
            _ => self.json.extend(value.text.as_bytes()),
        }
    }

    /// Starts an item of a container. If the budget is spent, writes `marker` instead and returns false.
    fn begin_item_or_write_truncation(&mut self, index: usize, marker: &str) -> bool {
        self.json.extend((index > 0).then_some(b','));
        let is_full = self.json.len() >= CONTENT_BYTES_MAX;
        if is_full {
            self.json.extend(marker.as_bytes());
            self.is_truncated = true;
        }
        !is_full
    }

    fn write_string(&mut self, text: &str, kind: TextKind) {
        let shown = self.filter.filter_and_truncate(text, kind, STRING_BYTES_MAX).unwrap_or_default().text;
        self.is_truncated |= shown.ends_with(&format!("[truncated from {} bytes]", text.len()));
        self.json.extend(quoted(&shown));
    }
}

/// Returns the first 16 bytes of a SHA-256 hash in hex.
pub(super) fn short_hash(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the digest of a value's canonical JSON: sorted keys, no whitespace, and JavaScript's escapes and numbers.
pub(super) fn canonical_json_digest(value: Value<'_>) -> String {
    let mut json = String::with_capacity(value.text.len());
    write_canonical_json(value, &mut json);
    short_hash(json.as_bytes())
}

fn write_canonical_json(value: Value<'_>, out: &mut String) {
    match value.kind {
        Kind::Object => {
            let mut members: Vec<_> = value.members().collect();
            members.sort_by_cached_key(|member| {
                unescape(member.name).unwrap_or(member.name.into()).encode_utf16().collect::<Vec<_>>()
            });

            out.push('{');
            for (index, member) in members.into_iter().enumerate() {
                out.extend((index > 0).then_some(','));
                write_canonical_string(member.name, out);
                out.push(':');
                write_canonical_json(member.value, out);
            }
            out.push('}');
        }
        Kind::Array => {
            out.push('[');
            for (index, element) in value.elements().enumerate() {
                out.extend((index > 0).then_some(','));
                write_canonical_json(element, out);
            }
            out.push(']');
        }
        Kind::String => write_canonical_string(value.raw_string().unwrap_or_default(), out),
        Kind::Number => out.push_str(&canonical_number(value.text.parse().unwrap_or(0.0))),
        _ => out.push_str(value.text),
    }
}

fn write_canonical_string(raw: &str, out: &mut String) {
    // Only `\u` and `\/` have a shorter form. A string with a lone surrogate keeps its escapes.
    let may_differ = raw.contains("\\u") || raw.contains("\\/");
    match may_differ.then(|| simd_json::to_string(&unescape(raw).ok()?).ok()).flatten() {
        Some(json) => out.push_str(&json),
        None => out.extend(["\"", raw, "\""]),
    }
}

fn canonical_number(number: f64) -> String {
    match number.abs() {
        0.0 => "0".to_owned(),
        f64::INFINITY => "null".to_owned(),
        1e21.. => format!("{number:e}").replace('e', "e+"),
        ..1e-6 => format!("{number:e}"),
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::json::scan;

    #[test]
    fn truncating_a_text_that_repeats_the_token_leaves_no_part_of_it() {
        let token = format!(".{}", "Z".repeat(999));
        for level in [Capture::Redacted, Capture::Full] {
            let shown = ContentPolicy::with_token(level, &token).event_filter().filter_text(&token.repeat(60)).unwrap();
            assert!(shown.starts_with(SECRET) && !shown.contains('Z'), "{shown}");
        }
    }

    #[test]
    fn canonical_json_does_not_depend_on_how_a_value_is_written() {
        let written =
            r#"{ "b": [1.0, -0, 1e21, 0.0000001, 12.50], "\u0061": "\u00e9\/\u0008\u001B\n", "c": "\ud800" }"#;
        let mut json = String::new();
        write_canonical_json(scan(written.as_bytes()).unwrap().root, &mut json);
        assert_eq!(json, r#"{"a":"é/\b\u001b\n","b":[1,0,1e+21,1e-7,12.5],"c":"\ud800"}"#);
    }
}
