//! Distinguishes source code from its strings and comments, so that a mask can stay clear of identifiers.
//!
//! Only a file's name shows that a text is source code: `token: abc` is an identifier in JavaScript, and a secret in
//! YAML. An edit may lie wholly within a string that it does not show, so the value must also read like code.

use std::ops::Range;

use super::heuristics::is_short_function_name;
use super::masked_parts::{MaskedParts, word_prefix_length};
use super::secret_names::{is_password_name, is_unambiguous_secret_name};
use super::shell::{ShellRole, is_in_word_list, length_before_closing_quote};

/// The extensions of [`SourceLanguage::LikeC`]. Languages with here-documents, such as Ruby and PHP, are left out.
const LIKE_C_EXTENSIONS: &str = "c cc cjs cpp cs cts cxx dart go h hh hpp java js jsx kt mjs mts scala swift ts tsx";
/// The starts of the lines that name a file in a patch of Codex or in a unified diff.
const FILE_HEADERS: [&str; 4] = ["*** Add File: ", "*** Update File: ", "*** Move to: ", "+++ "];
/// Text that shows a line to be code rather than a setting.
const CODE_MARKS: [&str; 9] = ["(", ")", "{", "}", "self.", "this.", "const ", "let ", "var "];
/// Keywords of the statements whose colon starts a block.
const BLOCK_KEYWORDS: &str = "case class def elif except for if while with";
/// The words and operators that may stand between the names in an expression.
const CONNECTIVES: &str = "and as await else if in is not or unless + - * / % ? : ?: ?? || && == != === !==";
/// Types and constants that may end a line such as `password: str`.
const BUILT_INS: &str = "False None True undefined Optional SecretStr String bool boolean bytes str string";

/// How a programming language writes strings and comments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::coding_agents::hook) enum SourceLanguage {
    LikeC,
    Python,
    Rust,
}

impl SourceLanguage {
    pub(super) fn from_path(path: &str) -> Option<Self> {
        match path.rsplit_once('.')?.1 {
            "py" | "pyi" => Some(Self::Python),
            "rs" => Some(Self::Rust),
            extension => is_in_word_list(extension, LIKE_C_EXTENSIONS).then_some(Self::LikeC),
        }
    }

    /// Returns the string or comment that starts at `at`, if one does.
    fn literal_at(self, bytes: &[u8], at: usize) -> Option<LiteralSyntax> {
        let literal = |opener, closer, has_escapes, is_multiline| {
            Some(LiteralSyntax { opener, closer, has_escapes, is_multiline })
        };
        match (self, &bytes[at..]) {
            (Self::Python, [b'#', ..]) => literal(1, "\n", false, false),
            (Self::LikeC | Self::Rust, [b'/', b'/', ..]) => literal(2, "\n", false, false),
            (Self::LikeC | Self::Rust, [b'/', b'*', ..]) => literal(2, "*/", false, true),
            (Self::Rust, [b'r', b'#', b'#', b'#', ..]) => literal(4, "\"###", false, true),
            (Self::Rust, [b'r', b'#', b'#', b'"', ..]) => literal(4, "\"##", false, true),
            (Self::Rust, [b'r', b'#', b'"', ..]) => literal(3, "\"#", false, true),
            (Self::Rust, [b'r', b'"', ..]) => literal(2, "\"", false, true),
            (Self::Rust, [b'"', ..]) => literal(1, "\"", true, true),
            (Self::Rust, [b'\'', b'\\', ..] | [b'\'', _, b'\'', ..]) => literal(1, "'", true, false),
            // Any other apostrophe starts a lifetime.
            (Self::Rust, _) => None,
            (Self::LikeC, [b'R', b'"', b'(', ..]) => literal(3, ")\"", false, true),
            // A raw string of C++ with a custom delimiter counts as one that does not end.
            (Self::LikeC, [b'R', b'"', ..]) => literal(2, "\0", false, true),
            (Self::LikeC, [b'@', b'$', b'"', ..]) => literal(3, "\"", false, true),
            (Self::LikeC, [b'@', b'"', ..]) => literal(2, "\"", false, true),
            (Self::LikeC, [b'`', ..]) => literal(1, "`", true, true),
            (_, [b'"', b'"', b'"', ..]) => literal(3, "\"\"\"", true, true),
            (_, [b'\'', b'\'', b'\'', ..]) => literal(3, "'''", true, true),
            (_, [b'"', ..]) => literal(1, "\"", true, false),
            (_, [b'\'', ..]) => literal(1, "'", true, false),
            _ => None,
        }
    }

    /// Sets `is_code` for the bytes of `text` outside strings and comments. The old and the new side of a hunk are read
    /// separately, because a changed line that opens a string appears twice.
    fn mark_code_bytes(self, text: &str, is_code: &mut [bool]) {
        is_code.fill(true);
        for sign in [b'+', b'-'] {
            let mut side = text.as_bytes().to_vec();
            let other_lines = side.split_mut(|byte| *byte == b'\n').filter(|line| line.first() == Some(&sign));
            other_lines.for_each(|line| line.fill(b' '));
            self.unmark_strings_and_comments(&side, is_code);
        }
    }

    /// Clears `is_code` within strings and comments. If a string does not end, the text may instead have started within
    /// one, so nothing that the string could span counts as code.
    fn unmark_strings_and_comments(self, bytes: &[u8], is_code: &mut [bool]) {
        let mut at = 0;
        let mut line = 0..0;
        while at < bytes.len() {
            let Some(literal) = self.literal_at(bytes, at) else {
                at += 1;
                continue;
            };

            if at >= line.end {
                let start = memchr::memrchr(b'\n', &bytes[..at]).map_or(0, |newline| newline + 1);
                line = start..memchr::memchr(b'\n', &bytes[at..]).map_or(bytes.len(), |length| at + length);
            }

            let start = at + literal.opener;
            let span = if literal.is_multiline { 0..bytes.len() } else { line.clone() };
            let length =
                length_before_closing_quote(&bytes[start..span.end], literal.closer.as_bytes(), literal.has_escapes);
            let (content, next) = match length {
                Some(length) => (start..start + length, start + length + literal.closer.len()),
                None if literal.closer == "\n" => (start..span.end, span.end),
                None => (span.clone(), span.end),
            };

            is_code[content].fill(false);
            at = next;
        }
    }
}

struct LiteralSyntax {
    /// The length of the opening delimiter, in bytes.
    opener: usize,
    closer: &'static str,
    has_escapes: bool,
    is_multiline: bool,
}

/// The bytes of a text that are source code outside strings and comments.
#[derive(Default)]
pub(super) struct SourceCode {
    is_code: Vec<bool>,
    /// Whether the text has a line such as `[database]`. Assignments may then be an INI file within a string.
    has_ini_section: bool,
}

impl SourceCode {
    /// Reads a text that is written in `language`, or else the patches and here-documents in it that name their file.
    pub(super) fn scan(parts: &MaskedParts<'_>, language: Option<SourceLanguage>) -> Self {
        let text = parts.text();
        let sections =
            language.map_or_else(|| find_source_code_sections(parts), |language| vec![(0..text.len(), language)]);
        let mut is_code = vec![false; sections.last().map_or(0, |(section, _)| section.end)];
        for (section, language) in sections {
            language.mark_code_bytes(&text[section.clone()], &mut is_code[section]);
        }
        let has_ini_section = !is_code.is_empty() && text.lines().any(is_ini_section);
        Self { is_code, has_ini_section }
    }

    /// Returns whether the colon at `at` ends a statement such as `if not token:`, so that code follows it.
    pub(super) fn colon_starts_code_block(&self, parts: &MaskedParts<'_>, at: usize) -> bool {
        let statement = parts.line_before(at).trim_start_matches([' ', '\t', '+', '-']);
        self.is_code.get(at) == Some(&true)
            && parts.line_after(at).trim_end() == ":"
            && is_in_word_list(&statement[..word_prefix_length(statement, "_")], BLOCK_KEYWORDS)
    }

    /// Returns the strings and comments within an unquoted `value`, or `None` unless the rest is an expression.
    pub(super) fn literals_in(&self, parts: &MaskedParts<'_>, value: Range<usize>) -> Option<Vec<Range<usize>>> {
        let is_code = self.is_code.get(value.clone()).filter(|is_code| is_code.first() == Some(&true))?;
        let before = parts.line_before(value.start);
        let is_chosen = may_be_human_chosen_password(before)?;

        let is_plain_name =
            word_prefix_length(&parts.text()[value.clone()], "_.") == value.len() && before.ends_with(' ');
        let after = parts.line_after(value.start);
        let may_be_setting = !has_code_syntax(before, after);
        // YAML, headers and environment files do not write ` = `.
        let is_assignment = [" = ", " := ", " += "].iter().any(|operator| before.ends_with(operator));
        let is_statement =
            if is_assignment { !self.has_ini_section && is_expression(after) } else { is_member_access(after) };
        if may_be_setting && !is_statement && (is_chosen || !is_plain_name) {
            return None;
        }

        let mut literals = Vec::new();
        let mut start = value.start;
        for run in is_code.chunk_by(PartialEq::eq) {
            let range = start..start + run.len();
            start = range.end;
            if !run[0] {
                literals.push(range);
            } else if has_secret_like_word(&parts.text()[range], is_chosen || may_be_setting) {
                return None;
            }
        }
        Some(literals)
    }
}

/// Returns the hunks and here-documents that belong to source files.
fn find_source_code_sections(parts: &MaskedParts<'_>) -> Vec<(Range<usize>, SourceLanguage)> {
    let mut sections: Vec<(Range<usize>, SourceLanguage)> = Vec::new();
    let mut language = None;
    let mut is_diff = false;
    let mut end = 0;

    for line in parts.text().split_inclusive('\n') {
        let start = end;
        end += line.len();

        if parts.shell_role_at(start) != ShellRole::Quoted {
            language = redirect_target_file(line).and_then(SourceLanguage::from_path);
            is_diff = false;
        } else if let Some(path) = FILE_HEADERS.iter().find_map(|header| line.strip_prefix(header)) {
            language = path.trim_end().split('\t').next().and_then(SourceLanguage::from_path);
            is_diff = true;
        } else if is_diff && !line.starts_with([' ', '+', '-', '@', '\\', '\r', '\n']) {
            language = None;
        } else if let Some(language) = language
            && !line.starts_with("@@")
        {
            match sections.last_mut().filter(|(section, _)| section.end == start) {
                Some((section, _)) => section.end = end,
                None => sections.push((start..end, language)),
            }
        }
    }

    sections
}

/// Returns the file in a command such as `cat > FILE <<EOF`.
fn redirect_target_file(command: &str) -> Option<&str> {
    let is_copy = command.split_ascii_whitespace().any(|word| word == "cat") && !command.contains('|');
    let (_, target) = command.rsplit_once('>')?;
    if !is_copy || command.matches("<<").count() != 1 {
        return None;
    }
    Some(target.split_ascii_whitespace().next()?.trim_matches(['"', '\'']))
}

/// Returns whether the value after `before` may be a password that a person chose, which can look like an identifier.
/// Returns `None` unless code would have a value there, unlike after `--token`, `TOKEN=` or `ada:`, or
/// after the `*` that continues a comment.
fn may_be_human_chosen_password(before: &str) -> Option<bool> {
    let before = before.trim_start_matches([' ', '\t', '+', '-']);
    if before.is_empty() {
        return Some(true);
    }
    if before.starts_with("* ") {
        return None;
    }
    let label = before.trim_end_matches([':', '=', '>', '?', '+', ' ', '"', '\'', ']']);
    let name = label.rsplit([' ', '(', ',']).next()?;
    let has_operator = if before.ends_with(' ') {
        [":", "=", "=>"].iter().any(|operator| before.trim_end().ends_with(operator))
    } else {
        before.ends_with('=') && name.starts_with(char::is_lowercase) && word_prefix_length(name, "_.") == name.len()
    };
    has_operator.then(|| is_password_name(name))
}

/// Returns whether a line has more than a setting would, before or after the start of its value.
fn has_code_syntax(before: &str, after: &str) -> bool {
    // A remark may follow a setting. In a connection string, `;` and further settings may follow it.
    let (stops, endings): (&[&str], &[char]) =
        if before.ends_with('=') { (&[" "], &[',']) } else { (&[" (", " #", " //"], &[',', ';']) };
    let after = &after[..stops.iter().filter_map(|stop| after.find(stop)).min().unwrap_or(after.len())];
    CODE_MARKS.iter().any(|mark| before.contains(mark) || after.contains(mark))
        || after.trim_end().ends_with(endings)
        || is_in_word_list(&after[..word_prefix_length(after, "_")], BUILT_INS)
}

/// An attribute of C#, such as `[Required]`, counts too. That hides no statement of C#, because those end in `;`.
fn is_ini_section(line: &str) -> bool {
    let parts = line.trim_start_matches([' ', '\t', '+', '-']).strip_prefix('[').and_then(|rest| rest.split_once(']'));
    parts.is_some_and(|(name, rest)| {
        let remark = rest.trim_start_matches([']', ' ', '\t', '\r']);
        !name.is_empty() && !name.contains(',') && (remark.is_empty() || remark.starts_with([';', '#']))
    })
}

/// Returns the words of a line before its comment.
fn words_before_comment(line: &str) -> impl Iterator<Item = &str> {
    line.split_ascii_whitespace().take_while(|word| !word.starts_with('#') && !word.starts_with("//"))
}

/// Returns whether a word is a variable or one of its members, as in `raw` or `form?.fields.raw`.
fn is_variable(word: &str) -> bool {
    let path = word.replace("?.", ".").replace("->", ".").replace("::", ".");
    path.split('.').all(|name| !name.is_empty() && word_prefix_length(name, "_") == name.len())
}

/// Returns whether a line consists of variables and strings joined by operators, unlike a passphrase.
fn is_expression(line: &str) -> bool {
    let mut follows_operand = false;
    words_before_comment(line).all(|word| {
        let is_operand = !is_in_word_list(word, CONNECTIVES);
        let is_second_operand = std::mem::replace(&mut follows_operand, is_operand) && is_operand;
        let is_element = word.ends_with(']') && word.split_once('[').is_some_and(|(name, _)| is_variable(name));
        !is_operand || (!is_second_operand && (is_variable(word) || is_element || word.starts_with(['"', '\''])))
    })
}

/// Returns whether a line reads a secret from an object, as `request.body.password` does.
fn is_member_access(line: &str) -> bool {
    let member = words_before_comment(line).next().and_then(|word| word.rsplit_once('.'));
    member.is_some_and(|(_, name)| is_unambiguous_secret_name(name)) && is_expression(line)
}

/// Returns whether supposed code has a number or a word that is more likely a secret than an identifier. If
/// `is_suspect`, one digit in a word is enough.
fn has_secret_like_word(code: &str, is_suspect: bool) -> bool {
    let joins_words = |bytes: &[u8]| {
        bytes[0].is_ascii_alphanumeric() && b"-@#%^!".contains(&bytes[1]) && bytes[2].is_ascii_alphanumeric()
    };
    if code.as_bytes().windows(3).any(joins_words) {
        return true;
    }
    let ends_word = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    let is_function = |piece: &&str| piece.strip_suffix('(').is_some_and(is_short_function_name);
    code.split_inclusive(ends_word).filter(|piece| !is_function(piece)).any(|piece| {
        let word = piece.trim_end_matches(ends_word);
        let digits = word.bytes().filter(u8::is_ascii_digit).count();
        let is_number = word.starts_with(|first: char| first.is_ascii_digit()) && word.len() > 1;
        let has_inner_digit =
            word.as_bytes().windows(2).any(|pair| pair[0].is_ascii_digit() && pair[1].is_ascii_lowercase());
        let has_odd_digits = word.len() > 3 && (digits > 3 || has_inner_digit || (is_suspect && digits > 0));
        let is_passphrase = word.len() >= 16 && word.bytes().all(|byte| byte.is_ascii_lowercase());
        is_number || has_odd_digits || is_passphrase || has_random_case(word)
    })
}

/// Returns whether a long word has more capitals and digits than an identifier of its length would.
fn has_random_case(word: &str) -> bool {
    let others = word.bytes().filter(|byte| !byte.is_ascii_lowercase()).count();
    let percent_min = if word.len() < 16 { 40 } else { 33 };
    word.len() >= 12 && others < word.len() && !word.contains('_') && others * 100 >= word.len() * percent_min
}
