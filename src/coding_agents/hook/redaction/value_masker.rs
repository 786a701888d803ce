//! Finds where a secret value ends, and masks it.
//!
//! In a command, a value is at most the literal text of one shell word. Separators and substitutions stay visible.
//! In source code, only the strings of an expression are masked.

use std::ops::Range;

use super::heuristics::is_lowercase_words_and_numbers;
use super::masked_parts::{MaskedParts, find_mask_at, has_shell_syntax, word_prefix_length};
use super::secret_names::{is_secret_name, is_setting_name};
use super::shell::{ShellRole, is_in_word_list, length_before_closing_quote};
use super::source_code::SourceCode;
use super::visible_settings::{is_version_of_image_or_scoped_package, is_visible_setting};

/// A longer path or expression is masked. Otherwise each label within it would start another search for its end.
const VISIBLE_BYTES_MAX: usize = 1024;
/// Extensions of the files that hold secrets.
const EXTENSIONS: &str = "crt env json key p12 pem pfx txt yaml yml";
/// Values that are visible after any label, as in `password: required`. Their case does not matter.
const SETTING_WORDS: &str = "disabled enabled false none null optional required true";

/// Where an unquoted value ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueExtent {
    Word,
    /// At the next `NAME=` after this separator, which also precedes the value's own name.
    ListItem(u8),
    /// At the next parameter of a URL.
    Parameter,
    /// At the end of the line, as a passphrase in a settings file or a list of cookies does.
    Line,
}

/// Masks values in one text.
pub(super) struct ValueMasker<'a, 'b> {
    parts: &'b mut MaskedParts<'a>,
    /// The masks of the earlier rules, which have already been judged.
    earlier: Vec<(Range<usize>, &'static str)>,
    /// Whether each byte of the text belongs to a masked value.
    masked: Vec<bool>,
    source: SourceCode,
}

impl<'a, 'b> ValueMasker<'a, 'b> {
    pub(super) fn new(parts: &'b mut MaskedParts<'a>, source: SourceCode) -> Self {
        Self { earlier: parts.merged_masks(), masked: vec![false; parts.text().len()], parts, source }
    }

    /// Returns whether a byte belongs to a masked value. A substitution within a value does not.
    pub(super) fn is_byte_masked(&self, at: usize) -> bool {
        self.masked[at]
    }

    pub(super) fn masked_parts(&self) -> &MaskedParts<'a> {
        self.parts
    }

    pub(super) fn source_code(&self) -> &SourceCode {
        &self.source
    }

    /// Masks the value at `start`, and returns the end of the mask if there is one. If `is_doubtful`, the value may
    /// instead be a program or a target.
    pub(super) fn mask(&mut self, start: usize, extent: ValueExtent, is_doubtful: bool) -> Option<usize> {
        self.mask_unless(start, extent, is_doubtful, |_| false)
    }

    /// Masks the value of `name` as [`Self::mask`] does, unless the two form a setting such as `SKIP_AUTH=1`.
    pub(super) fn mask_named(
        &mut self,
        name: &str,
        start: usize,
        extent: ValueExtent,
        is_doubtful: bool,
    ) -> Option<usize> {
        // In a requirement such as `django-otp==1.5`, the operator belongs to the version.
        let (before, rest) = self.parts.text().split_at(start);
        let may_be_pinned = before.ends_with("==") && rest.starts_with(|first: char| first.is_ascii_digit());

        self.mask_unless(start, extent, is_doubtful, |value| {
            let is_pinned = may_be_pinned && value.contains('.');
            is_visible_setting(name, value)
                || is_version_of_image_or_scoped_package(before, name, value)
                || (is_pinned && is_visible_setting(name, &format!("=={value}")))
        })
    }

    fn mask_unless(
        &mut self,
        start: usize,
        extent: ValueExtent,
        is_doubtful: bool,
        is_setting: impl Fn(&str) -> bool,
    ) -> Option<usize> {
        let text = self.parts.text();
        let is_detached = text[..start].ends_with([' ', '\t', '\n']);
        let pieces = match self.parts.shell_role_at(start) {
            ShellRole::Quoted => Vec::from_iter(self.text_value_range(start, extent)),
            ShellRole::Program if is_detached => return None,
            _ => self.shell_value_ranges(start, extent),
        };

        let may_show = |value| is_setting(value) || is_reference_or_visible_argument(value, is_detached);
        let is_visible = matches!(pieces.as_slice(), [only] if may_show(&text[only.clone()]));
        if is_visible && pieces[0].len() <= VISIBLE_BYTES_MAX {
            return None;
        }

        let pieces = match pieces.as_slice() {
            [unquoted] if unquoted.start == start && unquoted.len() <= VISIBLE_BYTES_MAX => {
                self.source.literals_in(self.parts, unquoted.clone()).unwrap_or(pieces)
            }
            _ => pieces,
        };

        for piece in &pieces {
            let value = text[piece.clone()].trim_end().trim_end_matches("\\n");
            let first = piece.start + value.len() - value.trim_start().len();
            let is_judged =
                find_mask_at(&self.earlier, first).is_some_and(|mask| mask.end >= piece.start + value.len());
            let may_hide_setting = value.split_once(',').is_some_and(|(_, rest)| name_in_assignment(rest).is_some());
            self.parts.set_may_hide_command_if(
                is_doubtful || is_visible || (!is_judged && (has_shell_syntax(value) || may_hide_setting)),
            );

            self.parts.mask(piece.clone());
            self.masked[piece.clone()].fill(true);
        }

        pieces.last().map(|piece| piece.end)
    }

    /// Returns the literal pieces of the rest of a shell word.
    fn shell_value_ranges(&mut self, start: usize, extent: ValueExtent) -> Vec<Range<usize>> {
        let mut pieces = Vec::<Range<usize>>::new();
        let mut at = start;
        let mut is_new_piece = true;

        loop {
            match self.parts.shell_role_at(at) {
                ShellRole::Separator => match self.parts.shell_syntax().and_then(|shell| shell.substitution_end(at)) {
                    Some(end) => (at, is_new_piece) = (end - 1, true),
                    None if !pieces.is_empty() && self.is_ampersand_inside_password(at, extent) => {
                        self.parts.set_may_hide_command_if(true);
                        is_new_piece = true;
                    }
                    None => return pieces,
                },
                ShellRole::QuoteMark => {}
                ShellRole::Unquoted if at > start && self.starts_next_setting(at, extent) => return pieces,
                _ => match pieces.last_mut() {
                    Some(piece) if !is_new_piece => piece.end = at + 1,
                    _ => {
                        pieces.push(at..at + 1);
                        is_new_piece = false;
                    }
                },
            }

            at += 1;
        }
    }

    /// Returns whether the separator at `at` is an `&` in an unquoted password, and no program follows it.
    fn is_ampersand_inside_password(&self, at: usize, extent: ValueExtent) -> bool {
        self.parts.text().as_bytes().get(at) == Some(&b'&')
            && self.parts.shell_role_at(at + 1) == ShellRole::Unquoted
            && !self.starts_next_setting(at, extent)
    }

    /// Returns a value in a settings file, in source code or in prose. Within a command, it ends with the quotes or the
    /// here-document that contain it.
    fn text_value_range(&self, start: usize, extent: ValueExtent) -> Option<Range<usize>> {
        let rest = &self.parts.text()[start..];
        let prefix = usize::from(matches!(rest.as_bytes(), [b'b' | b'f' | b'r' | b'u' | b'@', b'"' | b'\'', ..]));
        let quotes = ["\"\"\"", "'''", "\\\"", "\"", "'", "`"];
        let value = match quotes.into_iter().find(|quote| rest[prefix..].starts_with(quote)) {
            Some(quote) => self.quoted_value_range(start + prefix, quote)?,
            None => start..self.unquoted_value_end(start, extent),
        };
        let end = value.clone().find(|at| self.parts.shell_role_at(*at) != ShellRole::Quoted).unwrap_or(value.end);
        // The text may be a script, in which a substitution runs unless it is in single quotes.
        let substitution = (value.start..end).find(|at| self.starts_substitution(value.start, *at));
        let end = if rest.starts_with('\'') { end } else { substitution.unwrap_or(end) };
        Some(value.start..end).filter(|value| !value.is_empty())
    }

    /// Returns whether a substitution starts at `at`, in the value at `start`. A generated password may contain `$(`
    /// too, but then neither a space nor `)` follows on its line.
    fn starts_substitution(&self, start: usize, at: usize) -> bool {
        self.parts.text().as_bytes()[at..].starts_with(b"$(")
            && (at == start || self.parts.line_after(at).contains([' ', ')']))
    }

    fn quoted_value_range(&self, opening: usize, quote: &str) -> Option<Range<usize>> {
        let start = opening + quote.len();
        let rest = &self.parts.text()[start..];
        // In `ask("Password: ")`, the quote closes a string.
        let is_in_string = self.parts.line_before(opening).matches(quote).count() % 2 == 1;
        if is_in_string && (rest.is_empty() || rest.starts_with([' ', '\r', '\n', ')', ',', ';'])) {
            return None;
        }
        let closed = |has_escapes| {
            let length = length_before_closing_quote(rest.as_bytes(), quote.as_bytes(), has_escapes)?;
            // Further lines belong to the value if they look like wrapped data, and not like code.
            let has_code = rest[..length].lines().skip(1).any(|line| line.trim().contains(' '));
            (quote.len() == 3 || !has_code).then_some(length)
        };
        // A shell joins the quoted text and the word directly after it.
        let with_suffix = |length: usize| match word_prefix_length(&rest[length + quote.len()..], "") {
            suffix if suffix > 0 && !is_in_string => length + quote.len() + suffix,
            _ => length,
        };
        let length = closed(true).or_else(|| closed(false)).map(with_suffix).or_else(|| rest.find(['\r', '\n']));
        Some(start..start + length.unwrap_or(rest.len()))
    }

    fn unquoted_value_end(&self, start: usize, extent: ValueExtent) -> usize {
        let rest = &self.parts.text()[start..];
        let ends_at = |(index, byte): &(usize, u8)| match byte {
            _ if self.parts.shell_role_at(start + index) != ShellRole::Quoted => true,
            b'\r' | b'\n' => true,
            b' ' | b'\t' => extent != ValueExtent::Line || rest[index + 1..].starts_with(['#', '&', '|']),
            // This quote closes the string that contains the setting.
            b'"' | b'\'' | b'`' if self.parts.line_before(start).contains(char::from(*byte)) => {
                word_prefix_length(&rest[index + 1..], "") == 0
            }
            b'$' => self.starts_substitution(start, start + index),
            b'<' => rest[*index..].starts_with("</"),
            _ => extent != ValueExtent::Line && self.starts_next_setting(start + index, extent),
        };
        let length = rest.bytes().enumerate().find(ends_at).map_or(rest.len(), |(index, _)| index);
        start + rest[..length].trim_end_matches([' ', ',', ';', '\\']).len()
    }

    /// Returns whether another setting starts at `at`, as `;Server=` does in a connection string.
    fn starts_next_setting(&self, at: usize, extent: ValueExtent) -> bool {
        let (length, is_list) = match self.parts.text().as_bytes()[at..] {
            [b'&', ..] if extent == ValueExtent::Parameter => return true,
            [separator @ (b'&' | b';' | b','), ..] => (1, extent == ValueExtent::ListItem(separator)),
            [b'\\', b'n', ..] => (2, true),
            _ => return false,
        };
        name_in_assignment(self.parts.line_after(at + length)).is_some_and(|name| is_list || is_setting_name(name))
    }
}

/// Returns the name in a text that starts with `NAME=VALUE`.
fn name_in_assignment(text: &str) -> Option<&str> {
    let (name, rest) = text.split_at(word_prefix_length(text, "_.-"));
    (name.len() > 1 && word_prefix_length(rest.strip_prefix('=')?, "/_$") > 0).then_some(name)
}

/// Returns whether a value is `Bearer` and a placeholder, as in `Bearer ${user.token}`.
fn is_header_template(value: &str) -> bool {
    let name = value
        .strip_prefix("Bearer ")
        .and_then(|rest| rest.trim_start_matches('$').strip_prefix('{')?.strip_suffix('}'));
    name.is_some_and(|name| name.is_empty() || (word_prefix_length(name, "_.") == name.len() && is_secret_name(name)))
}

/// Returns whether a value only refers to a secret, or is a path or another argument that the approver must see.
pub(super) fn is_reference_or_visible_argument(value: &str, is_detached: bool) -> bool {
    let is_variable = |name: &str| {
        let is_name =
            word_prefix_length(name, "_") == name.len() && !name.starts_with(|first: char| first.is_ascii_digit());
        is_name && !name.is_empty() && (!name.contains(char::is_lowercase) || is_secret_name(name))
    };
    // `$ECRET123` is more likely a password.
    let is_password = |name: &str| name.contains(char::is_numeric) && !name.contains(['_', '{']);
    let is_reference =
        value.strip_prefix('$').is_some_and(|name| is_variable(name.trim_matches(['{', '}'])) && !is_password(name));

    let is_url = is_detached && value[word_prefix_length(value, "+")..].starts_with("://");

    is_reference
        || is_header_template(value)
        || is_path_or_file_name(value, is_detached)
        || is_url
        || is_setting_word(value)
        || is_in_word_list(value, "{ [ ${{ {{ * . .. ~")
}

pub(super) fn is_setting_word(value: &str) -> bool {
    SETTING_WORDS.split(' ').any(|word| value.eq_ignore_ascii_case(word))
}

/// Returns whether a value has the form of a path, or of the name of a file that holds secrets.
pub(super) fn is_path_or_file_name(value: &str, is_detached: bool) -> bool {
    // Base64 can start with a slash too, but then it has capitals.
    let is_absolute = value.strip_prefix('/').is_some_and(|path| {
        let is_lowercase = !path.contains(|character: char| character.is_ascii_uppercase());
        path.starts_with("Users/") || path.starts_with("home/") || (is_lowercase && (is_detached || path.contains('/')))
    });
    let is_path = is_absolute || ["./", "../", "~/"].iter().any(|start| value.starts_with(start));

    let is_file = is_lowercase_words_and_numbers(value)
        && value.rsplit_once('.').is_some_and(|(_, end)| is_in_word_list(end, EXTENSIONS));
    // `my.secret.key` is more likely the secret itself.
    let is_file = is_file && !(value.ends_with(".key") && value.matches('.').count() > 1 && !value.contains('/'));

    is_path || is_file
}
