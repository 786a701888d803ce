//! Finds the role of each byte of a POSIX shell command, so that a mask can stay clear of what the command runs.
//!
//! This is not a full parser. Where it mistakes code for quoted text, the mask contains shell syntax and is reported.

use std::collections::HashMap;
use std::ops::Range;

/// Text that is nested more deeply counts as quoted.
const DEPTH_MAX: usize = 32;

/// Words that are followed by a program.
const WRAPPERS: &str =
    "! { builtin command do doas elif else env exec if nice nohup setsid sudo then time until while xargs";
/// Programs that run the argument of `-c`, or their input, as a shell command.
const SHELLS: &str = "ash bash dash fish ksh sh su zsh";
/// Programs that run their operands as a shell command.
const EVALUATORS: &str = "eval ssh trap watch";
/// Other programs that run their input.
const INTERPRETERS: &str = "node perl php python python3 ruby source xargs";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShellRole {
    /// Unquoted white space, an operator, or the delimiter of a substitution.
    Separator,
    /// A quotation mark that the shell removes.
    QuoteMark,
    /// Part of a program's name, or of the file of a redirection.
    Program,
    /// An unquoted part of any other word.
    Unquoted,
    /// Text in quotes, in a here-document or in a comment.
    Quoted,
}

pub(super) struct ShellSyntax<'a> {
    text: &'a str,
    roles: Vec<ShellRole>,
    /// The end of each command substitution, by its start.
    substitutions: HashMap<usize, usize>,
    runs_data: bool,
}

/// What is known about the simple command that is being read.
#[derive(Default)]
struct SimpleCommand<'a> {
    has_program: bool,
    has_wrapper: bool,
    follows_pipe: bool,
    is_redirecting: bool,
    has_shell: bool,
    has_evaluator: bool,
    previous_word: &'a str,
}

struct HereDocument {
    delimiter: String,
    is_expanded: bool,
    is_code: bool,
}

/// Returns whether `word` is one of the space-separated words of `list`.
pub(super) fn is_in_word_list(word: &str, list: &str) -> bool {
    list.split_ascii_whitespace().any(|listed| listed == word)
}

impl<'a> ShellSyntax<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        let roles = vec![ShellRole::Quoted; text.len()];
        let mut syntax = Self { text, roles, substitutions: HashMap::new(), runs_data: false };
        syntax.read_commands(0..text.len(), None, 0);
        syntax
    }

    pub(super) fn role_at(&self, at: usize) -> ShellRole {
        self.roles.get(at).copied().unwrap_or(ShellRole::Separator)
    }

    /// Returns the end of the command substitution that starts at `at`, if one does.
    pub(super) fn substitution_end(&self, at: usize) -> Option<usize> {
        self.substitutions.get(&at).copied()
    }

    /// Returns whether the command turns data into code, as `eval`, `| sh` and `$PROGRAM` do.
    pub(super) fn executes_data_as_code(&self) -> bool {
        self.runs_data
    }

    fn bytes_in_range(&self, range: Range<usize>) -> &'a [u8] {
        self.text.as_bytes().get(range).unwrap_or_default()
    }

    /// Gives a role to `count` bytes, and returns the position after them.
    fn mark_bytes_with_role(&mut self, at: usize, count: usize, role: ShellRole) -> usize {
        let end = (at + count).min(self.roles.len());
        self.roles[at.min(end)..end].fill(role);
        end
    }

    /// Reads commands up to and including `closer`, and returns the position after them.
    fn read_commands(&mut self, Range { start: mut at, end }: Range<usize>, closer: Option<u8>, depth: usize) -> usize {
        if depth > DEPTH_MAX {
            return end;
        }

        let mut command = SimpleCommand::default();
        let mut documents = Vec::new();
        while at < end {
            at = match self.bytes_in_range(at..end) {
                [byte, ..] if Some(*byte) == closer => return self.mark_bytes_with_role(at, 1, ShellRole::Separator),
                [b' ' | b'\t' | b'\r', ..] => self.mark_bytes_with_role(at, 1, ShellRole::Separator),
                [b'\\', b'\n', ..] => self.mark_bytes_with_role(at, 2, ShellRole::Separator),
                [b'\n', ..] => {
                    command = SimpleCommand::default();
                    let next = self.mark_bytes_with_role(at, 1, ShellRole::Separator);
                    documents.drain(..).fold(next, |at, document| self.read_here_document(at..end, &document, depth))
                }
                [byte @ (b';' | b'&' | b'|' | b')'), ..] => {
                    command = SimpleCommand { follows_pipe: *byte == b'|', ..SimpleCommand::default() };
                    self.mark_bytes_with_role(at, 1, ShellRole::Separator)
                }
                [b'(', ..] => {
                    command.is_redirecting = false;
                    let inner = self.mark_bytes_with_role(at, 1, ShellRole::Separator);
                    self.read_commands(inner..end, Some(b')'), depth + 1)
                }
                [b'<', b'<', b'<', ..] => {
                    self.runs_data |= command.has_shell;
                    self.mark_bytes_with_role(at, 3, ShellRole::Separator)
                }
                [b'<', b'<', rest @ ..] => {
                    let padding = rest.iter().take_while(|byte| b"- \t".contains(byte)).count();
                    let start = self.mark_bytes_with_role(at, 2 + padding, ShellRole::Separator);
                    let next = self.read_word(start..end, ShellRole::Unquoted, false, closer, depth);
                    let word = String::from_utf8_lossy(self.bytes_in_range(start..next));
                    let delimiter = word.replace(['\'', '"', '\\'], "");
                    documents.push(HereDocument {
                        is_expanded: delimiter == word,
                        delimiter,
                        is_code: command.has_shell,
                    });
                    self.runs_data |= command.has_evaluator;
                    next
                }
                [b'<' | b'>', ..] => {
                    command.is_redirecting = true;
                    self.mark_bytes_with_role(at, 1, ShellRole::Separator)
                }
                rest @ [b'#', ..] => {
                    let length = rest.iter().take_while(|byte| **byte != b'\n' && Some(**byte) != closer).count();
                    self.mark_bytes_with_role(at, length, ShellRole::Quoted)
                }
                _ => self.read_command_word(at..end, &mut command, closer, depth),
            };
        }

        end
    }

    fn read_command_word(
        &mut self,
        range: Range<usize>,
        command: &mut SimpleCommand<'a>,
        closer: Option<u8>,
        depth: usize,
    ) -> usize {
        let start = range.start;
        let rest = self.bytes_in_range(range.clone());
        let previous = command.previous_word;

        let name_length = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        let is_assignment = name_length > 0 && matches!(rest[name_length..], [b'=', ..] | [b'+', b'=', ..]);
        let is_wrapper_flag = command.has_wrapper && rest.starts_with(b"-");
        let is_program = !command.has_program && !command.is_redirecting && !is_assignment && !is_wrapper_flag;
        let role = if is_program || command.is_redirecting { ShellRole::Program } else { ShellRole::Unquoted };
        let is_code = match previous.strip_prefix('-') {
            Some(flags) => command.has_shell && flags.ends_with('c') && !flags.starts_with('-'),
            None => command.has_evaluator,
        };

        let end = self.read_word(range, role, is_code, closer, depth);
        let word = self.text.get(start..end).unwrap_or_default();
        let name = word.rsplit('/').next().unwrap_or(word);

        if is_program {
            let reads_code = is_in_word_list(name, SHELLS) || is_in_word_list(name, INTERPRETERS);
            self.runs_data |= word.contains(['$', '`']) || name == "eval" || (command.follows_pipe && reads_code);
            command.has_wrapper = is_in_word_list(name, WRAPPERS);
            command.has_program = !command.has_wrapper;
        }

        command.has_shell |= is_in_word_list(name, SHELLS);
        command.has_evaluator |= is_in_word_list(name, EVALUATORS);
        command.is_redirecting = false;
        command.previous_word = word;
        end
    }

    /// Reads a word whose unquoted bytes get `role`. If it `is_code`, a quote at its start contains commands.
    fn read_word(
        &mut self,
        range: Range<usize>,
        role: ShellRole,
        is_code: bool,
        closer: Option<u8>,
        depth: usize,
    ) -> usize {
        let Range { start, end } = range;
        let mut at = start;

        while at < end {
            at = match self.bytes_in_range(at..end) {
                [byte, ..] if b" \t\r\n;&|()<>".contains(byte) || Some(*byte) == closer => break,
                [b'\\', _, ..] => self.mark_bytes_with_role(at, 2, role),
                [b'`', ..] | [b'$', b'(', ..] => self.read_substitution(at..end, depth),
                rest @ ([b'\'' | b'"', ..] | [b'$', b'\'', ..]) => {
                    let inner =
                        self.mark_bytes_with_role(at, if rest[0] == b'$' { 2 } else { 1 }, ShellRole::QuoteMark);
                    let close = if rest[0] == b'"' {
                        self.read_expandable_text(inner..end, Some(b'"'), ShellRole::Quoted, depth)
                    } else {
                        let length =
                            length_before_closing_quote(self.bytes_in_range(inner..end), b"'", rest[0] == b'$');
                        self.mark_bytes_with_role(inner, length.unwrap_or(end - inner), ShellRole::Quoted)
                    };

                    // In double quotes, an escaped quote would be read wrongly as part of a word.
                    let has_escapes = rest[0] != b'\'' && self.bytes_in_range(inner..close).contains(&b'\\');
                    if is_code && at == start && !has_escapes {
                        self.read_commands(inner..close, None, depth + DEPTH_MAX / 4);
                    } else if role == ShellRole::Program
                        && !self.bytes_in_range(inner..close).iter().any(u8::is_ascii_whitespace)
                    {
                        self.roles[inner..close]
                            .iter_mut()
                            .filter(|old| **old == ShellRole::Quoted)
                            .for_each(|old| *old = role);
                    }

                    self.mark_bytes_with_role(close, usize::from(close < end), ShellRole::QuoteMark)
                }
                _ => self.mark_bytes_with_role(at, 1, role),
            };
        }

        at
    }

    /// Reads text in which only substitutions are special, and returns the position of `closer`.
    fn read_expandable_text(
        &mut self,
        range: Range<usize>,
        closer: Option<u8>,
        role: ShellRole,
        depth: usize,
    ) -> usize {
        let Range { start: mut at, end } = range;
        while at < end {
            at = match self.bytes_in_range(at..end) {
                [byte, ..] if Some(*byte) == closer => break,
                [b'\\', _, ..] => self.mark_bytes_with_role(at, 2, role),
                [b'`', ..] | [b'$', b'(', ..] => self.read_substitution(at..end, depth),
                _ => self.mark_bytes_with_role(at, 1, role),
            };
        }
        at
    }

    fn read_substitution(&mut self, range: Range<usize>, depth: usize) -> usize {
        let (length, closer) = if self.bytes_in_range(range.clone()).starts_with(b"`") { (1, b'`') } else { (2, b')') };
        let inner = self.mark_bytes_with_role(range.start, length, ShellRole::Separator);
        let end = self.read_commands(inner..range.end, Some(closer), depth + 1);
        self.substitutions.insert(range.start, end);
        end
    }

    /// Reads the body of a here-document and the line with its delimiter.
    fn read_here_document(&mut self, range: Range<usize>, document: &HereDocument, depth: usize) -> usize {
        let lines = self.bytes_in_range(range.clone()).split_inclusive(|byte| *byte == b'\n');
        let length: usize =
            lines.take_while(|line| line.trim_ascii() != document.delimiter.as_bytes()).map(<[u8]>::len).sum();
        let body = range.start..range.start + length;
        if document.is_code {
            self.read_commands(body.clone(), None, depth + 1);
        } else if document.is_expanded {
            self.read_expandable_text(body.clone(), None, ShellRole::Quoted, depth);
        }
        let delimiter = self.bytes_in_range(body.end..range.end).iter().take_while(|byte| **byte != b'\n').count();
        self.mark_bytes_with_role(body.end, delimiter, ShellRole::Separator)
    }
}

/// Returns the number of bytes before the closing `quote`, if there is one.
pub(super) fn length_before_closing_quote(bytes: &[u8], quote: &[u8], has_escapes: bool) -> Option<usize> {
    let mut at = 0;
    while at < bytes.len() {
        if bytes[at..].starts_with(quote) {
            return Some(at);
        }
        at += if has_escapes && bytes[at] == b'\\' { 2 } else { 1 };
    }
    None
}
