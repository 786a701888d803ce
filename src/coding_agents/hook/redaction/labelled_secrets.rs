//! Finds the secrets that a label announces: assignments, settings, headers and flags.

use std::collections::HashSet;

use super::heuristics::{
    find_second_string_of_pair, find_string_in_conversion_call, find_url_path, first_word,
    is_lowercase_words_and_numbers, is_port_mapping, looks_like_password, looks_random, starts_with_call_or_index,
    starts_with_setting_assignment,
};
use super::masked_parts::{MaskedParts, word_prefix_length};
use super::secret_names::{
    FlagForm, PROGRAM_FLAGS, is_access_check_name, is_possible_secret_key_name, is_program_with_secret_flags,
    is_secret_flag, is_secret_name, is_unambiguous_secret_name,
};
use super::shell::{ShellRole, is_in_word_list, length_before_closing_quote};
use super::source_code::SourceCode;
use super::value_masker::{ValueExtent, ValueMasker};

/// Authentication schemes, which precede the secret in a header and stay visible.
const SCHEMES: &str =
    "apikey api-key aws4-hmac-sha256 basic bearer bot digest dpop key negotiate ntlm oauth ssws token";
/// Words that follow a capitalized "Bearer" in prose.
const AFTER_BEARER: &str =
    "and auth authentication bonds credentials for header in is of or prefix scheme support to token tokens";
/// The words that precede the subcommands in [`PROGRAM_FLAGS`].
const PARENT_COMMANDS: &str = "acr az buildah cf docker gh keyvault nerdctl oc podman registry skopeo ssm";
/// Flags whose value may be a secret in the form `NAME:VALUE`.
const PAIR_FLAGS: &str = "-H --header -e --env -pass -passin -passout -password";
/// Programs whose operands often have the form `NAME:NAME`: branches, images, volumes, tasks and remote files.
const PAIR_PROGRAMS: &str = "artisan bun composer docker git gradle gradlew kubectl make mvn nerdctl npm nx pnpm podman \
    rails rake rclone rsync scp sftp task yarn";
/// A masked label this far from the end of a value cannot extend the mask. Skipping it avoids a quadratic search.
const OVERLAP_BYTES_MAX: usize = 512;

pub(super) fn mask_labelled_secrets(parts: &mut MaskedParts<'_>, source: SourceCode) {
    let text = parts.text();
    let mut search = SecretLabelScanner {
        text,
        expanded: variables_used_by_command(parts),
        values: ValueMasker::new(parts, source),
        programs: Vec::new(),
        is_program_doubtful: false,
        takes_pairs: false,
        previous: "",
        block_end: 0,
    };

    let mut at = 0;
    let mut masked_end = 0;
    while let Some(byte) = text.as_bytes().get(at) {
        let length = if byte.is_ascii() { word_prefix_length(&text[at..], "_.-") } else { 0 };
        if length == 0 {
            search.reset_at_command_end(at);
        } else if at + OVERLAP_BYTES_MAX >= masked_end || !search.values.is_byte_masked(at) {
            let word = LabelWord { name: &text[at..at + length], start: at, end: at + length };
            masked_end = masked_end.max(search.mask_labelled_value(word).unwrap_or(0));
        }
        at += length.max(1);
    }
}

#[derive(Clone, Copy)]
struct LabelWord<'a> {
    name: &'a str,
    start: usize,
    end: usize,
}

struct SecretLabelScanner<'a, 'b> {
    text: &'a str,
    /// The result of [`variables_used_by_command`].
    expanded: HashSet<&'a str>,
    values: ValueMasker<'a, 'b>,
    /// The words of the current command that have entries in [`PROGRAM_FLAGS`].
    programs: Vec<&'a str>,
    /// Whether the last of those words may be an argument of another program.
    is_program_doubtful: bool,
    /// Whether the current command has one of the [`PAIR_PROGRAMS`].
    takes_pairs: bool,
    previous: &'a str,
    /// Where the last scan of indented lines stopped.
    block_end: usize,
}

impl<'a> SecretLabelScanner<'a, '_> {
    /// Handles a byte between words.
    fn reset_at_command_end(&mut self, at: usize) {
        let bytes = self.text.as_bytes();
        let ends_command = match self.values.masked_parts().shell_role_at(at) {
            ShellRole::Separator => b";|&\n".contains(&bytes[at]),
            _ if self.values.masked_parts().shell_syntax().is_some() => bytes[at] == b'\n',
            _ => bytes[at] == b'\n' || (b";|&".contains(&bytes[at]) && bytes.get(at + 1) == Some(&b' ')),
        };
        if ends_command && !bytes[..at].ends_with(b"\\") {
            self.programs.clear();
            self.takes_pairs = false;
        }
    }

    /// Masks the value that a word announces, and returns the end of the mask.
    fn mask_labelled_value(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let rules = [
            Self::mask_assignment,
            Self::mask_flag_value,
            Self::mask_program_flag_value,
            Self::mask_space_separated_value,
            Self::mask_name_value_pair,
            Self::mask_value_in_expression,
            Self::mask_c_declaration,
            Self::mask_piped_value,
        ];
        let end = rules.into_iter().filter_map(|rule| rule(self, word)).max();

        let is_subcommand = is_in_word_list(word.name, "login secret put-parameter");
        let is_listed = is_program_with_secret_flags(word.name)
            && (!is_subcommand || is_in_word_list(self.previous, PARENT_COMMANDS));
        if is_listed && !self.programs.contains(&word.name) && !self.text[word.end..].starts_with([':', '/']) {
            self.programs.push(word.name);
            self.is_program_doubtful =
                !is_subcommand && self.values.masked_parts().shell_role_at(word.start) == ShellRole::Unquoted;
        }
        if word.name == "mkdir" {
            // In `docker exec mongo mkdir -p data`, the flag is not one of `mongo`.
            self.programs.clear();
        }

        self.takes_pairs |= self.values.masked_parts().shell_role_at(word.start) != ShellRole::Quoted
            && is_in_word_list(word.name, PAIR_PROGRAMS);
        self.previous = word.name;
        end
    }

    /// Returns the position after the spaces and line continuations at `at`.
    fn skip_spaces(&self, mut at: usize) -> usize {
        loop {
            match self.text.as_bytes()[at..] {
                [b' ' | b'\t', ..] => at += 1,
                [b'\\', b'\n', ..] => at += 2,
                _ => return at,
            }
        }
    }

    /// Returns the start of the word that follows `at` after spaces, unless it is a flag.
    fn next_word(&self, at: usize) -> Option<usize> {
        let next = self.skip_spaces(at);
        let rest = &self.text[next..];
        // A token in base64url may start with a dash.
        let is_token = || {
            let word = &rest[..word_prefix_length(rest, "_-")];
            self.values.masked_parts().shell_role_at(next) == ShellRole::Quoted
                && word.contains(char::is_uppercase)
                && looks_like_password(word)
        };
        (next > at && (!rest.starts_with(['-', '=']) || is_token())).then_some(next)
    }

    /// Returns whether a shell would split the text between two positions into separate words.
    fn is_split_by_shell(&self, start: usize, end: usize) -> bool {
        self.values.masked_parts().range_has_shell_role(start..end, ShellRole::Separator)
    }

    /// Returns the position after the quotes and brackets that close a name.
    fn skip_closing_delimiters(&self, at: usize) -> usize {
        at + self.text[at..].bytes().take(3).take_while(|byte| b"\\\"']".contains(byte)).count()
    }

    /// Returns the position after the spaces at `at`, or of an operator that starts the next line before a string.
    fn skip_to_operator(&self, at: usize) -> usize {
        let at = self.skip_spaces(at);
        let next = self.text[at..].trim_ascii_start();
        let has_string =
            next.strip_prefix([':', '=']).is_some_and(|rest| rest.trim_ascii_start().starts_with(['"', '\'']));
        if has_string && self.values.masked_parts().shell_role_at(at) == ShellRole::Quoted {
            self.text.len() - next.len()
        } else {
            at
        }
    }

    /// Handles `NAME=VALUE`, `NAME: VALUE` and their variants.
    fn mask_assignment(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let text = self.text;
        let parts = self.values.masked_parts();
        let closed = self.skip_closing_delimiters(word.end);
        let at = self.skip_to_operator(closed);
        let operators = ["===", "==", "=>", ":=", "::", "?=", "+=", "=", ":"];
        let mut operator = operators.into_iter().find(|operator| text[at..].starts_with(operator))?;
        let is_in_word = parts.shell_role_at(at) != ShellRole::Quoted && at == closed;
        if is_in_word && operator.starts_with('=') {
            operator = "=";
        }

        let is_parameter = text[..word.start].ends_with(['?', '&']) && operator == "=";
        let is_secret = is_secret_name(word.name)
            || (word.name == "PASS" && operator == "=")
            || (is_parameter
                && is_in_word_list(word.name, "key sig signature Signature X-Amz-Signature X-Goog-Signature"));
        let value = parts.line_after(at + operator.len()).trim_start_matches([' ', '"', '\'']);
        let is_secret = is_secret || (looks_random(value) && is_possible_secret_key_name(word.name));
        let is_in_path = text[..word.start].ends_with('/') && parts.shell_role_at(word.start) == ShellRole::Program;
        if !is_secret || operator == "::" || is_in_path || (operator == ":" && text[..word.start].ends_with("://")) {
            return None;
        }

        if self.values.source_code().colon_starts_code_block(parts, at) {
            return None;
        }

        let after = at + operator.len();
        let mut start = self.skip_spaces(after);
        let line = parts.line_after(start);
        let is_spaced = start > after;
        let is_quoted = line.starts_with(['"', '\'']);
        let starts_line = parts.line_before(word.start).trim_start_matches([' ', '\t', '-', '+']).is_empty();

        // `NAME= PROGRAM` runs a program with an empty variable.
        let may_be_program = operator == "=" && at == closed && is_spaced;
        if may_be_program && !line.is_empty() {
            let is_last = is_quoted || !line.trim_end().contains(' ');
            let is_setting = word.name.contains(char::is_lowercase) || !is_lowercase_words_and_numbers(line.trim_end());
            // Few programs have a capital and a digit, and few variables are lowercase.
            let value = first_word(line);
            let is_password = looks_like_password(value)
                && (value.contains(char::is_uppercase) || word.name.contains(char::is_lowercase));
            if (is_in_word || !is_last || !is_setting) && !is_password {
                return None;
            }
        }

        let is_unlabelled = match word.name {
            "auth" if is_spaced && first_word(line).split([',', '/']).next().is_some_and(is_access_check_name) => true,
            _ if !is_lowercase_words_and_numbers(first_word(line)) || is_in_word_list(self.previous, PAIR_FLAGS) => {
                false
            }
            _ if is_in_word && operator == ":" && !is_spaced => {
                self.is_non_secret_colon_operand(word, first_word(line))
            }
            "auth" => !is_user_password_pair(first_word(line)) && first_word(line) != "bearer" && !is_parameter,
            "pass" => operator == ":" && is_spaced && !starts_line && line[first_word(line).len()..].starts_with(' '),
            _ => false,
        };
        if is_unlabelled {
            return None;
        }

        if parts.shell_role_at(at) == ShellRole::Quoted {
            if is_in_word_list(line.trim_end(), "| |- |+ > >- >+ ( [") {
                return self.mask_indented_lines(word, start + line.len());
            }
            if line.is_empty() {
                let is_variable = operator != ":" && at == closed;
                let indented = if is_variable { None } else { self.mask_indented_lines(word, start) };
                return indented.or_else(|| self.mask_value_on_next_line(word, start, is_variable));
            }

            if let Some(offset) = find_url_path(line)
                && is_spaced
                && is_unambiguous_secret_name(word.name)
            {
                return self.values.mask(start + offset, ValueExtent::Word, true);
            }
            if let Some(offset) = find_string_in_conversion_call(line) {
                return self.values.mask(start + offset, ValueExtent::Word, false);
            }
            let takes_login = word.name.to_ascii_lowercase().ends_with("auth");
            if takes_login && let Some(offset) = find_second_string_of_pair(line) {
                return self.values.mask(start + offset, ValueExtent::Word, false);
            }

            // In YAML, `summer(2024)` is a password.
            let is_scalar =
                operator == ":" && looks_like_password(line) && !line.contains('_') && !line.ends_with([',', ';']);
            if is_spaced
                && ((starts_with_call_or_index(line) && !is_scalar) || (operator.starts_with("==") && !is_quoted))
            {
                return None;
            }

            // A type may precede the value, as in `token: &str = "…"`.
            let declared = line
                .split_once(" = ")
                .filter(|(kind, _)| operator == ":" && !kind.replace(" | ", "").contains([' ', '"']));
            // With a digit before `=` and no string after it, the whole text is more likely a passphrase.
            let declared = declared.filter(|(kind, value)| {
                value.contains(['"', '\'']) || !kind.contains(|character: char| character.is_ascii_digit())
            });
            if let Some((kind, _)) = declared {
                return self.values.mask_named(word.name, start + kind.len() + 3, ValueExtent::Word, false);
            }

            // In YAML, an anchor or a tag may precede the value.
            let is_marked = operator == ":" && is_spaced && (line.starts_with('&') || line.starts_with("!!"));
            if is_marked {
                return self.values.mask(start, ValueExtent::Line, false);
            }
        }

        let name = word.name.to_ascii_lowercase();
        // In `export "NAME=TWO WORDS"`, the value ends with the quotes. After `echo -e` or `perl -e`, it may not.
        let is_variable = is_in_word_list(self.previous, "-e --env env export") && !line.contains([';', '\\']);
        let fills_quotes = is_variable && text[..word.start].ends_with(['"', '\'']);
        let mut extent = match () {
            () if is_parameter => ValueExtent::Parameter,
            () if fills_quotes => ValueExtent::Line,
            () if is_spaced
                && (name.ends_with("cookie") || (starts_line && !may_be_program && name.contains("pass"))) =>
            {
                ValueExtent::Line
            }
            () => preceding_settings_separator(parts.line_before(word.start))
                .map_or(ValueExtent::Word, ValueExtent::ListItem),
        };

        let scheme = line[..word_prefix_length(line, "-")].to_ascii_lowercase();
        let is_header = name.ends_with("authorization") || scheme == "bearer";
        if is_header && let Some(next) = self.next_word(start + scheme.len()) {
            if is_in_word_list(&scheme, SCHEMES) && (is_spaced || !self.is_split_by_shell(start, next)) {
                start = next;
                extent =
                    if is_in_word_list(&scheme, "aws4-hmac-sha256 digest oauth") { ValueExtent::Line } else { extent };
            } else if is_spaced {
                extent = ValueExtent::Line;
            }
        }

        // An unquoted `NAME:VALUE` can also be a host and a path, or an image and its tag.
        let is_doubtful = self.is_split_by_shell(word.end, start)
            || (is_in_word && operator == ":")
            || (is_in_word && text[..word.start].ends_with('/'))
            || (may_be_program
                && (!word.name.contains(char::is_lowercase) || (!is_quoted && line.trim_end().contains(' '))))
            || self.is_variable_expanded(word)
            || may_be_name_of_stored_secret(word);
        self.values.mask_named(word.name, start, extent, is_doubtful)
    }

    /// Returns whether an unquoted `NAME:VALUE` is a host and its port, an image and its tag, two branches or a task.
    fn is_non_secret_colon_operand(&self, word: LabelWord<'_>, value: &str) -> bool {
        let before = self.values.masked_parts().line_before(word.start);
        let is_in_path = before.strip_suffix('/').is_some_and(|parent| !parent.ends_with(' '));
        let is_port = value.split('/').next().is_some_and(|port| port.parse::<u16>().is_ok());
        let is_url = value.starts_with('/') || (is_port && (value.contains('/') || !self.programs.is_empty()));
        let is_operand = self.takes_pairs && !word.name.starts_with('-') && !before.ends_with('=');
        is_lowercase_words_and_numbers(word.name)
            && !word.name.contains("passw")
            && (!is_unambiguous_secret_name(word.name) || is_in_path || is_url || is_operand)
    }

    /// Returns whether a command uses a variable other than as a labelled secret, as in `rm -r $TOKEN`.
    fn is_variable_expanded(&self, variable: LabelWord<'_>) -> bool {
        self.values.masked_parts().shell_role_at(variable.start) == ShellRole::Unquoted
            && self.expanded.contains(variable.name)
    }

    /// Masks a value on the lines after its name, which are indented further, unless they are settings themselves.
    fn mask_indented_lines(&mut self, word: LabelWord<'_>, line_end: usize) -> Option<usize> {
        let indentation = |line: &str| line.len() - line.trim_start_matches([' ', '\t', '+']).len();
        let outer = indentation(self.values.masked_parts().line_before(word.start));
        // A label within the last block continues its scan. Starting again would take quadratic time.
        let mut at = line_end.max(self.block_end);
        let mut end = None;
        for line in self.text[at..].split_inclusive('\n') {
            let start = at + indentation(line);
            let value = line[indentation(line)..].trim_end();
            if at > line_end && !value.is_empty() {
                let is_setting = value.ends_with(':') || value.contains(": ") || value.contains(" = ");
                let is_data = self.values.masked_parts().shell_role_at(start) == ShellRole::Quoted;
                if indentation(line) <= outer || is_setting || starts_with_call_or_index(value) || !is_data {
                    break;
                }
                end = self.values.mask(start, ValueExtent::Line, false).or(end);
            }
            at += line.len();
        }
        self.block_end = at;
        end
    }

    /// Masks a string or a word that starts the line after its name. After `NAME=`, a script may run a program there.
    fn mask_value_on_next_line(&mut self, word: LabelWord<'_>, line_end: usize, is_variable: bool) -> Option<usize> {
        let parts = self.values.masked_parts();
        let start = self.text.len() - self.text[line_end..].trim_ascii_start().len();
        let line = parts.line_after(start);
        let (value, rest) = line.split_once([' ', '\t']).unwrap_or((line, ""));
        let is_value = if let [quote @ (b'"' | b'\''), inner @ ..] = line.as_bytes() {
            let after = length_before_closing_quote(inner, &[*quote], true).map_or("", |length| &line[length + 2..]);
            !after.trim_start().starts_with([':', '='])
        } else {
            let is_word = value.contains(char::is_alphanumeric) && !value.starts_with(['#', '[', '<', '`']);
            let is_code = starts_with_setting_assignment(value)
                || rest.starts_with(['=', ':'])
                || starts_with_call_or_index(line);
            let is_alone = rest.trim().is_empty() && !(is_variable && is_lowercase_words_and_numbers(value));
            let is_mixed = value.contains(char::is_alphabetic) && value.contains(char::is_numeric);
            is_word && !is_code && (is_alone || (is_mixed && !is_variable))
        };
        let is_data = (line_end..=start).all(|at| parts.shell_role_at(at) == ShellRole::Quoted);
        let is_doubtful = !line.starts_with(['"', '\'']);
        (is_value && is_data && is_unambiguous_secret_name(word.name))
            .then(|| self.values.mask(start, ValueExtent::Word, is_doubtful))?
    }

    /// Handles `--password VALUE`.
    fn mask_flag_value(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let start = self.next_word(self.skip_closing_delimiters(word.end))?;
        if !is_secret_flag(word.name) {
            return None;
        }

        let value = first_word(self.values.masked_parts().line_after(start));
        // `--auth` is often a switch, or takes the name of a method.
        if word.name == "--auth" && is_lowercase_words_and_numbers(value) && !is_user_password_pair(value) {
            return None;
        }
        // The next word is an operand after `--`, and for programs whose `--password` takes no value.
        let before = self.values.masked_parts().line_before(word.start);
        let is_operand = [" -- ", "psql ", "pg_dump ", "dropdb ", "mysql "].iter().any(|text| before.contains(text));
        self.values.mask_named(word.name, start, ValueExtent::Word, is_operand || may_be_name_of_stored_secret(word))
    }

    /// Handles the flags in [`PROGRAM_FLAGS`].
    fn mask_program_flag_value(&mut self, word: LabelWord<'a>) -> Option<usize> {
        if !word.name.starts_with('-') {
            return None;
        }

        let (programs, flag, form) = PROGRAM_FLAGS.iter().find_map(|(programs, flags, form)| {
            self.programs.iter().find(|program| is_in_word_list(program, programs))?;
            // Switches of curl may precede the flag, as in `-sSu`.
            let switches = word.name[1..].bytes().take_while(|byte| *programs == "curl" && b"fiksvLS".contains(byte));
            let skipped = switches.count();
            let name = &word.name[1 + skipped..];
            let matches = |flag: &&str| name == &flag[1..] || (flag.len() == 2 && name.starts_with(&flag[1..]));
            Some((*programs, &word.name[..skipped + flags.split(' ').find(matches)?.len()], *form))
        })?;
        // A longer option of OpenSSL, such as `-keyout`, is not `-k` with a value.
        if programs == "openssl" && word.name != flag {
            return None;
        }

        let after = word.start + flag.len();
        let mut start = match self.text[after..].chars().next()? {
            '=' => after + 1,
            ' ' | '\t' if form == FlagForm::Attached => return None,
            ' ' | '\t' => self.next_word(after)?,
            _ => after,
        };

        let login = self.values.masked_parts().line_after(start);
        let value = first_word(login.trim_start_matches(['"', '\'']));
        // Without `=`, curl takes the value of `-b` for a file.
        let is_file = programs == "curl" && form == FlagForm::Either && !value.contains('=');
        if is_file || (flag == "-p" && is_port_mapping(value)) {
            return None;
        }

        if let FlagForm::AfterUser(separator) = form {
            let user = login.find([separator, ' ']).filter(|length| login[*length..].starts_with(separator))?;
            // Some services take a key as the user's name, and no password.
            let has_password =
                !login[user + 1..].trim_start_matches(['"', '\'']).chars().next().is_none_or(char::is_whitespace);
            if has_password && !self.is_split_by_shell(start, start + user) {
                let is_in_quotes = login.starts_with(['"', '\''])
                    && self.values.masked_parts().shell_role_at(start + user) == ShellRole::Quoted;
                let extent = if is_in_quotes { ValueExtent::Line } else { ValueExtent::Word };
                return self.values.mask(start + user + 1, extent, false);
            }
        } else if programs.starts_with("sshpass") {
            // A later `-p` belongs to the command that `sshpass` runs.
            self.programs.retain(|program| *program != "sshpass");
        }

        start = self.skip_spaces(start);
        self.values.mask(start, ValueExtent::Word, self.is_program_doubtful && start > after)
    }

    /// Handles a name and a value with only a space between them, where the context rules out prose.
    fn mask_space_separated_value(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let start = self.next_word(word.end)?;
        let parts = self.values.masked_parts();
        let line = parts.line_after(start);
        let value = &line[..line.find([' ', '\t']).unwrap_or(line.len())];
        let is_quoted = value.starts_with(['"', '\'']) || value.starts_with("\\\"");

        let is_secret = if word.name.eq_ignore_ascii_case("bearer") {
            let token = value[..word_prefix_length(value, "._~+/=-")].trim_end_matches('.');
            let is_word =
                token.bytes().skip(1).all(|byte| byte.is_ascii_lowercase() || byte == b'-') && token.len() < 16;
            let fills_quotes =
                self.text[..word.start].ends_with(['"', '\'']) && value[token.len()..].starts_with(['"', '\'']);
            let is_prose = (word.name == "bearer" && !fills_quotes)
                || token.is_empty()
                || is_in_word_list(&token.to_lowercase(), AFTER_BEARER);
            !(is_word && is_prose)
        } else if word.name == "login" {
            is_in_word_list(self.previous, "cargo vault") && !value.contains('=')
        } else if word.name.eq_ignore_ascii_case("by") {
            (self.previous.eq_ignore_ascii_case("identified") || self.previous.ends_with("_password")) && is_quoted
        } else {
            let before = parts.line_before(word.start);
            let is_alone = before.trim().is_empty() && line.trim_end() == value;
            let is_setting = is_in_word_list(word.name, "_authToken add-authtoken")
                || (word.name.contains('.') && before.contains("git config "))
                || (is_in_word_list(self.previous, "-x -gx -Ux") && before.contains("set -"))
                || (is_in_word_list(self.previous, "define set setenv setx ENV")
                    && !is_in_word_list(word.name, "secret token"));
            let is_netrc = word.name == "password" && (before.contains("login ") || before.contains("machine "));
            let is_directive =
                is_alone && (word.name.contains('_') || is_in_word_list(word.name, "password requirepass"));
            let is_sql = is_quoted
                && word.name.eq_ignore_ascii_case("password")
                && parts.shell_role_at(word.start) == ShellRole::Quoted;
            (is_setting || is_netrc || is_directive || is_sql) && !value.starts_with(':') && is_secret_name(word.name)
        };

        is_secret.then(|| {
            self.values.mask_named(word.name, start, ValueExtent::Word, self.is_split_by_shell(word.end, start))
        })?
    }

    /// Handles `<NAME>VALUE</NAME>`, `("NAME", "VALUE")`, `NAME("VALUE")`, and a `name` followed by its `value`.
    fn mask_name_value_pair(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let text = self.text;
        let closed = self.skip_closing_delimiters(word.end);
        let rest = &text[closed..];
        let next = rest.trim_start_matches([',', ' ', '\t', '\r', '\n', '+']);
        let field = next.trim_start_matches(['"', '\\']).strip_prefix("value");
        let start = if text[..word.start].ends_with('<') && rest.starts_with('>') && !rest[1..].starts_with('<') {
            self.values.masked_parts().line_after(closed).contains("</").then_some(closed + 1)?
        } else if rest.starts_with("(\"") || rest.starts_with("('") {
            word.name.rsplit('.').next()?.starts_with("set").then_some(closed + 1)?
        } else if let Some(field) = field
            && is_in_word_list(self.previous, "name key")
        {
            text.len() - field.trim_start_matches(['"', '\\']).strip_prefix([':', '='])?.trim_start_matches(' ').len()
        } else if closed > word.end && rest.starts_with(',') && next.starts_with(['"', '\'']) {
            let is_first_argument = text[..word.start].trim_end_matches(['"', '\'']).ends_with('(');
            (is_first_argument || is_secret_flag(word.name)).then_some(text.len() - next.len())?
        } else {
            return None;
        };
        let extent = if rest.starts_with('>') { ValueExtent::Line } else { ValueExtent::Word };
        let is_secret = is_secret_name(word.name) && !self.is_split_by_shell(word.end, start);
        is_secret.then(|| self.values.mask_named(word.name, start, extent, false))?
    }

    /// Handles `NAME[SIZE] = "VALUE"`, `NAME{"VALUE"}` and `string NAME("VALUE")` in C and C++.
    fn mask_c_declaration(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let line = self.values.masked_parts().line_after(word.end);
        let rest = line.trim_start_matches(' ');
        let value = match rest.strip_prefix('[') {
            Some(size) => size[word_prefix_length(size, "_ +")..].strip_prefix(']')?.trim_start().strip_prefix('=')?,
            None if self.previous == "string" && rest.starts_with('(') => &rest[1..],
            None => rest.strip_prefix('{')?,
        };
        let value = value.trim_start_matches([' ', '{']);
        let value =
            ["u8", "u", "U", "L"].into_iter().find_map(|encoding| value.strip_prefix(encoding)).unwrap_or(value);
        let start = word.end + line.len() - value.len();
        let content = value.strip_prefix('"')?;
        let length = length_before_closing_quote(content.as_bytes(), b"\"", true);
        // In `auth {"user": "ada"}`, the string is a key.
        let is_in_braces = self.text[word.end..start].contains('{');
        let is_key = is_in_braces && length.is_some_and(|length| content[length + 1..].trim_start().starts_with(':'));
        if is_key || !is_secret_name(word.name) || self.is_split_by_shell(word.end, start) {
            return None;
        }
        self.values.mask(start, ValueExtent::Word, false)
    }

    /// Handles `NAME || "VALUE"`, `NAME string = "VALUE"` and `BasicAuth("USER", "VALUE")` in source code.
    fn mask_value_in_expression(&mut self, word: LabelWord<'a>) -> Option<usize> {
        let parts = self.values.masked_parts();
        let line = parts.line_after(word.end);
        let rest = line.trim_start_matches(['"', '\'', ']', ')']);
        let value = [" || ", " ?? ", " or ", " string = "].into_iter().find_map(|operator| rest.strip_prefix(operator));
        let offset = match value {
            Some(value) => value.starts_with(['"', '\'']).then_some(line.len() - value.len())?,
            None if word.name.ends_with("BasicAuth") => find_second_string_of_pair(line)?,
            None => return None,
        };
        // In prose, `"password" or "token"` only names secrets.
        let is_name = is_secret_name(first_word(&line[offset + 1..])) && rest.starts_with(" or ");
        let is_secret = is_secret_name(word.name) && !is_name && !self.is_split_by_shell(word.end, word.end + offset);
        is_secret.then(|| self.values.mask_named(word.name, word.end + offset, ValueExtent::Word, false))?
    }

    /// Handles `echo VALUE | PROGRAM` and `PROGRAM <<< VALUE`, where the program reads a secret from its input.
    fn mask_piped_value(&mut self, word: LabelWord<'a>) -> Option<usize> {
        if is_in_word_list(word.name, "--password-stdin --with-token") {
            let (arguments, _) = self.values.masked_parts().line_after(word.end).split_once("<<<")?;
            let start = self.skip_spaces(word.end + arguments.len() + 3);
            return (!arguments.contains([';', '|', '&']))
                .then(|| self.values.mask(start, ValueExtent::Word, false))?;
        }
        if !is_in_word_list(word.name, "echo printf") {
            return None;
        }
        let (arguments, reader) = self.values.masked_parts().line_after(word.end).split_once(" | ")?;
        let readers = ["--password-stdin", "--with-token", "sudo -S", "chpasswd", "secret set", "secret put"];
        let reader = reader.split([';', '|', '&']).next()?;
        let options = ["-n ", "'%s' ", "\"%s\" ", "%s "];
        let value =
            options.iter().fold(arguments.trim_start(), |rest, option| rest.strip_prefix(option).unwrap_or(rest));
        // A header for Basic authentication is often built with `echo USER:PASSWORD | base64`.
        let is_encoded_login = reader.starts_with("base64") && value.contains(':') && !value.contains([' ', '{', '$']);
        let is_secret = is_encoded_login || readers.iter().any(|known| reader.contains(known));
        is_secret.then(|| self.values.mask(word.end + arguments.len() - value.len(), ValueExtent::Word, false))?
    }
}

/// Returns the separator if `before` ends with an earlier item of a list of settings, such as `Server=db;`.
fn preceding_settings_separator(before: &str) -> Option<u8> {
    let separator = before.bytes().last().filter(|byte| b";,".contains(byte))?;
    before.rsplit([' ', '"', '\'']).next()?.contains('=').then_some(separator)
}

/// Returns whether a word has the form `USER:PASSWORD`.
fn is_user_password_pair(word: &str) -> bool {
    word.contains(':') && !word.contains('/')
}

/// Returns whether the value may be the name of a stored secret that the command acts on.
fn may_be_name_of_stored_secret(label: LabelWord<'_>) -> bool {
    label.name == "--secret"
}

/// Returns the variables that a command uses other than as a labelled secret.
fn variables_used_by_command<'a>(parts: &MaskedParts<'a>) -> HashSet<&'a str> {
    let text = parts.shell_syntax().map_or("", |_| parts.text());
    let variables = text.match_indices('$').filter_map(|(at, _)| {
        let name = text[at + 1..].trim_start_matches('{');
        let name = Some(&name[..word_prefix_length(name, "_")]).filter(|name| !name.is_empty())?;
        let label = parts.line_before(at).trim_end_matches([' ', '"', '=', ':']);
        let label = label.rsplit([' ', '"', '\'', '?', '&']).next().unwrap_or_default();
        (!is_secret_name(label)).then_some(name)
    });
    variables.collect()
}
