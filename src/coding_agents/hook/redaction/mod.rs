//! Masks secrets, the home directory and personal data in text (AEP-0003, section 9.4).
//!
//! Each rule searches the original text, and the union of their findings is masked. `secret_formats.rs` and `pem.rs`
//! know secrets by their form, and `labelled_secrets.rs` by the name or flag before them. `environment.rs` finds the
//! values of variables that are masked wherever they appear.
//!
//! The text may be a command that a person is about to approve, written to deceive that person. `shell.rs` therefore
//! keeps masks off its separators, substitutions and programs. Where a text could be either a secret or something that
//! runs, it is masked and the result is marked as doubtful. `source_code.rs` keeps masks off the identifiers in an
//! edit.
//!
//! For example, `TOKEN=$(reboot)` stays as it is, while `TOKEN=reboot; $TOKEN` and `rm -r token: src` are masked and
//! doubtful. Masks also stop at separators within `sh -c` and `ssh`.
//!
//! These stay visible: a path, a reference to a variable, a command's evident target (`curl auth:8080`,
//! `ssh deploy@files.example.net`), and the host of a URL after a name such as `secret: ` in a settings file.

mod change_check;
mod environment;
mod heuristics;
mod labelled_secrets;
mod masked_parts;
mod pem;
mod personal_data;
mod secret_formats;
mod secret_names;
mod shell;
mod source_code;
#[cfg(test)]
mod tests;
mod value_masker;
mod visible_settings;

pub(super) use environment::{remove_words_of, secret_values};
use masked_parts::MaskedParts;
pub(super) use masked_parts::SECRET;
pub(super) use secret_names::is_secret_name;
use source_code::{SourceCode, SourceLanguage};

use crate::client::event_attributes::attribute_text;
use crate::wire::json::{Kind, Value};

/// The arguments in which editing tools pass a file's text.
const FILE_TEXT_ARGUMENTS: &str = "content edits file_text new_str new_string old_str old_string";

/// What a text is, which decides how much of it must stay visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TextKind {
    /// A prompt, a message or a tool's output.
    Prose,
    /// An argument of a tool.
    Argument,
    /// A shell command.
    Command,
    /// An argument that holds all or part of a source file.
    Source(SourceLanguage),
}

impl TextKind {
    /// Returns the kind of a member of an object of this kind, or `None` if the whole member is a secret.
    pub(super) fn for_object_member(self, object: Value<'_>, name: &str, value: Value<'_>) -> Option<Self> {
        // A list of variables often has the form `[{"name": NAME, "value": VALUE}]`.
        let label = (name == "value").then(|| object.member("name").or_else(|| object.member("key"))).flatten();
        let label = label.map_or(name.into(), attribute_text);
        if is_secret_name(&label) && !is_non_secret_json_value(&label, value) {
            return None;
        }
        Some(match self {
            Self::Prose => self,
            _ if matches!(name, "command" | "cmd") => Self::Command,
            Self::Source(_) => self,
            _ if shell::is_in_word_list(name, FILE_TEXT_ARGUMENTS) => {
                let path = object.member("file_path").or_else(|| object.member("path"));
                path.and_then(|path| SourceLanguage::from_path(&attribute_text(path)))
                    .map_or(Self::Argument, Self::Source)
            }
            _ => Self::Argument,
        })
    }

    /// Returns the kind of an element of an array of this kind, or `None` if the whole element is a secret.
    pub(super) fn for_array_element(self, previous: Option<Value<'_>>, value: Value<'_>) -> Option<Self> {
        let Some(previous) = previous.map(attribute_text) else { return Some(self) };
        if secret_names::is_secret_flag(&previous)
            && !is_non_secret_json_value(&previous, value)
            && !attribute_text(value).starts_with('-')
        {
            return None;
        }
        // In a list of a program's arguments, only the script after `-c` is read by a shell.
        let is_script = previous.starts_with('-') && !previous.starts_with("--") && previous.ends_with('c');
        Some(if self == Self::Command && !is_script { Self::Argument } else { self })
    }
}

/// Returns whether a `command` is a patch, which Codex passes to its editing tool under that name.
pub(super) fn is_patch(command: &str) -> bool {
    command.starts_with("*** Begin Patch")
}

/// Returns whether a text that has passed through masking contains a mask.
pub(super) fn has_mask(text: &str) -> bool {
    text.contains(SECRET) || text.contains(personal_data::PII)
}

fn is_non_secret_json_value(name: &str, value: Value<'_>) -> bool {
    match value.kind {
        Kind::True | Kind::False | Kind::Null => true,
        Kind::Number => visible_settings::is_switch_state(name, value.text),
        Kind::String => {
            let text = attribute_text(value);
            visible_settings::is_visible_setting(name, &text)
                || value_masker::is_reference_or_visible_argument(&text, false)
        }
        Kind::Object | Kind::Array => false,
    }
}

/// A text after redaction.
#[derive(Debug, Default)]
pub(super) struct RedactedText {
    pub(super) text: String,
    /// The original text under each mask. It must never be published.
    pub(super) hidden: Vec<String>,
    /// Whether a mask may cover a program or its target.
    pub(super) is_doubtful: bool,
}

/// The redaction settings of a hook.
#[derive(Default)]
pub(super) struct Redactor {
    /// Values that are masked wherever they appear.
    pub(super) secrets: Vec<String>,
    /// The values of the environment variables that have a secret's name.
    pub(super) environment_values: Vec<String>,
    /// The home directory, without a final slash.
    pub(super) home: String,
    pub(super) keeps_pii: bool,
}

impl Redactor {
    /// Redacts the first `length` bytes of `text`. The rest only helps to recognize a secret that crosses that limit.
    pub(super) fn redact(&self, text: &str, kind: TextKind, length: usize) -> RedactedText {
        let mut parts = MaskedParts::new(text, kind == TextKind::Command && !is_patch(text));
        for (start, secret) in self.secrets.iter().flat_map(|secret| text.match_indices(secret.as_str())) {
            parts.mask(start..start + secret.len());
        }
        pem::mask_pem_blocks(&mut parts);
        secret_formats::mask_known_formats(&mut parts);
        let source = match kind {
            TextKind::Prose => SourceCode::default(),
            TextKind::Argument | TextKind::Command => SourceCode::scan(&parts, None),
            TextKind::Source(language) => SourceCode::scan(&parts, Some(language)),
        };
        labelled_secrets::mask_labelled_secrets(&mut parts, source);
        environment::mask_values(&mut parts, &self.environment_values);
        if !self.keeps_pii {
            personal_data::mask_personal_data(&mut parts, kind != TextKind::Prose);
        }
        let (masked, hidden) = parts.apply_masks(length);
        RedactedText { text: self.shorten_home(&masked), hidden, is_doubtful: parts.may_hide_command() }
    }

    /// Replaces the home directory with `~` where it starts a path.
    fn shorten_home(&self, text: &str) -> String {
        if self.home.is_empty() {
            return text.to_owned();
        }
        let is_in_name = |character: char| character.is_alphanumeric() || "_-".contains(character);
        let mut shortened = String::new();
        let mut copied = 0;
        for (start, home) in text.match_indices(&self.home) {
            let end = start + home.len();
            let after = &text[end..];
            let is_longer = after.strip_prefix('.').unwrap_or(after).starts_with(is_in_name);
            if !is_longer && !text[..start].ends_with(char::is_alphanumeric) {
                shortened.extend([&text[copied..start], "~"]);
                copied = end;
            }
        }
        shortened + &text[copied..]
    }
}
