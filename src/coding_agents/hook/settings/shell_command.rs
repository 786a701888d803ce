//! Distinguishes the shell commands that we install from the user's own.

use crate::cli::CodingAgent;

/// Ends each installed command. If the program is missing or damaged, the shell's status could block the agent: 2 does
/// so in every agent, and any status above 1 in Gemini CLI. All agents treat 1 as a warning.
pub(in crate::coding_agents::hook) const FAILURE_GUARD: &str = " || exit 1";
/// The endings with the same purpose that a user may have added to the command of an earlier release.
const USERS_GUARDS: [&str; 3] = [" || true", " || exit 0", " || :"];
const OPERATORS: &str = ";&|<>()`\n";

/// What a handler's command is to us.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::coding_agents::hook) enum CommandKind {
    /// It runs our hook and nothing else.
    Ours,
    /// It is the user's own, and runs our hook as one of its parts.
    Wrapper,
    Unrelated,
}

impl CommandKind {
    /// Classifies a command. Our program is `own_program`, or any file named `aep-relay`, because it may have moved.
    pub(in crate::coding_agents::hook) fn classify(line: &str, agent: CodingAgent, own_program: &str) -> Self {
        let is_program = |word: &str| word == own_program || word.rsplit('/').next() == Some("aep-relay");
        let starts_hook = |words: &[String]| matches!(words, [program, verb, name, ..] if is_program(program) && verb == "hook" && name == agent.name());
        let command = command_without_comments_or_guard(line);
        if !has_chaining_or_redirection(&command) && starts_hook(&command_words(line)) {
            return Self::Ours;
        }
        let parts = command.split(|character: char| " \t'\"".contains(character) || OPERATORS.contains(character));
        let words: Vec<String> = parts.filter(|part| !part.is_empty()).map(str::to_owned).collect();
        if words.windows(3).any(starts_hook) { Self::Wrapper } else { Self::Unrelated }
    }
}

/// Returns the program and the arguments of one of our commands.
fn command_words(line: &str) -> Vec<String> {
    shlex::split(&command_without_comments_or_guard(line)).unwrap_or_default()
}

/// Returns the arguments of one of our commands.
pub(in crate::coding_agents::hook) fn command_arguments(line: &str) -> Vec<String> {
    command_words(line).into_iter().skip(1).collect()
}

/// Returns the program and the arguments with which our command, or a part of the user's own, runs the hook of `agent`.
pub(in crate::coding_agents::hook) fn hook_words(line: &str, agent: CodingAgent) -> Option<Vec<String>> {
    let code = without_comments(line);
    let mut rest = code.as_str();

    loop {
        let end = find_unquoted(rest, |character, _| OPERATORS.contains(character)).unwrap_or(rest.len());
        let (part, later) = rest.split_at(end);
        // The number in `2>FILE` is not an argument.
        let part = match part.trim_end_matches(|digit: char| digit.is_ascii_digit()) {
            before if before.ends_with(' ') && later.starts_with(['<', '>']) => before,
            _ => part,
        };

        let mut words = shlex::split(part).unwrap_or_default();
        if let Some(start) = words.windows(3).position(|three| three[1] == "hook" && three[2] == agent.name()) {
            return Some(words.split_off(start));
        }
        rest = later.get(1..)?;
    }
}

/// Returns whether a command ends in our guard or in one of the user's.
pub(in crate::coding_agents) fn has_exit_status_guard(line: &str) -> bool {
    strip_exit_status_guard(&without_comments(line)).is_some()
}

/// Returns a command without its comments and its guard.
pub(in crate::coding_agents::hook) fn command_without_comments_or_guard(line: &str) -> String {
    let code = without_comments(line);
    strip_exit_status_guard(&code).unwrap_or(&code).to_owned()
}

fn strip_exit_status_guard(code: &str) -> Option<&str> {
    USERS_GUARDS.into_iter().chain([FAILURE_GUARD]).find_map(|guard| code.strip_suffix(guard))
}

fn without_comments(line: &str) -> String {
    let mut code = line.to_owned();
    while let Some(start) = find_unquoted(&code, |character, starts_word| character == '#' && starts_word) {
        let end = code[start..].find('\n').map_or(code.len(), |length| start + length);
        code.replace_range(start..end, "");
    }
    code.trim().to_owned()
}

/// Returns whether the shell would run a further command or redirect a stream.
fn has_chaining_or_redirection(line: &str) -> bool {
    find_unquoted(line, |character, _| OPERATORS.contains(character)).is_some()
}

/// Finds the first wanted character that is neither quoted nor escaped. `is_wanted` also learns whether the character
/// starts a word.
fn find_unquoted(line: &str, is_wanted: impl Fn(char, bool) -> bool) -> Option<usize> {
    let mut quote = None;
    let mut starts_word = true;
    let mut characters = line.char_indices();
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some('\''), _) => {}
            (_, '\\') => drop(characters.next()),
            (None, '\'' | '"') => quote = Some(character),
            (None, _) if is_wanted(character, starts_word) => return Some(at),
            _ => {}
        }
        starts_word = " \t\n;&|(".contains(character);
    }
    None
}
