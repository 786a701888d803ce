//! Tells the shell commands that we install from the user's own.

use crate::ops::config::CodingAgent;

/// Ends each installed command. If the program is missing or damaged, the shell's status could block the agent: 2 does
/// so in every agent, and any status above 1 in Gemini CLI. All agents treat 1 as a warning.
pub(in crate::commands::client::hook) const FAILURE_GUARD: &str = " || exit 1";
/// The endings with the same purpose that a user may have added to the command of an earlier release.
const USERS_GUARDS: [&str; 3] = [" || true", " || exit 0", " || :"];
const OPERATORS: &str = ";&|<>()`\n";

/// What a handler's command is to us.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::commands::client::hook) enum CommandKind {
    /// It runs our hook and nothing else.
    Ours,
    /// It is the user's own, and runs our hook as one of its parts.
    Wrapper,
    Unrelated,
}

impl CommandKind {
    /// Classifies a command. Our program is `own_program`, or any file named `aep-relay`, because it may have moved.
    pub(in crate::commands::client::hook) fn of(line: &str, agent: CodingAgent, own_program: &str) -> Self {
        let is_program = |word: &str| word == own_program || word.rsplit('/').next() == Some("aep-relay");
        let starts_hook = |words: &[String]| matches!(words, [program, verb, name, ..] if is_program(program) && verb == "hook" && name == agent.name());
        if !has_operator(without_guard(line)) && starts_hook(&command_words(line)) {
            return Self::Ours;
        }
        let parts = line.split(|character: char| " \t'\"".contains(character) || OPERATORS.contains(character));
        let words: Vec<String> = parts.filter(|part| !part.is_empty()).map(str::to_owned).collect();
        if words.windows(3).any(starts_hook) { Self::Wrapper } else { Self::Unrelated }
    }
}

/// Returns the program and the arguments of one of our commands.
pub(in crate::commands::client) fn command_words(line: &str) -> Vec<String> {
    shlex::split(without_guard(line)).unwrap_or_default()
}

fn without_guard(line: &str) -> &str {
    let mut guards = USERS_GUARDS.into_iter().chain([FAILURE_GUARD]);
    guards.find_map(|guard| line.strip_suffix(guard)).unwrap_or(line)
}

/// Returns whether the shell would run a further command or redirect a stream.
fn has_operator(line: &str) -> bool {
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some('\''), _) => {}
            (_, '\\') => drop(characters.next()),
            (None, '\'' | '"') => quote = Some(character),
            (None, _) if OPERATORS.contains(character) => return true,
            _ => {}
        }
    }
    false
}
