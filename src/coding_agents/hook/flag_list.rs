//! Compares and edits the flags of installed hooks and of the notifier, given as the words of a command line.
//!
//! An added value replaces the old one, unless the flag is repeatable. A flag's name is enough to remove it.

/// The only flag whose value may be a comma-separated list.
const SECRET_ENV: &str = "--secret-env";
/// The flags whose values add up.
const REPEATABLE: [&str; 3] = [SECRET_ENV, "--session", "--agent"];
/// The flags that hide something or decide who receives it, besides those that limit the content.
const RESTRICTING: [&str; 3] = ["--machine", "--session-prefix", "--tls-ca"];

/// A flag with at most one value.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::coding_agents) struct InstalledFlag {
    /// The name, with its dashes.
    pub(in crate::coding_agents) name: String,
    value: Option<String>,
}

impl InstalledFlag {
    /// Groups words into flags. A word that belongs to no flag is kept as a name, for the command's parser to refuse.
    pub(in crate::coding_agents) fn parse_all(words: &[String]) -> Vec<Self> {
        let mut flags = Vec::new();
        let mut words = words.iter().map(String::as_str).peekable();

        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, words.next_if(|next| !next.starts_with("--"))),
            };
            let flag = |value: Option<&str>| Self { name: name.to_owned(), value: value.map(str::to_owned) };

            match value {
                Some(list) if name == SECRET_ENV && list.contains(',') => {
                    let variables = list.split(',').map(str::trim).filter(|variable| !variable.is_empty());
                    flags.extend(variables.map(Some).map(flag));
                }
                _ => flags.push(flag(value)),
            }
        }

        flags
    }

    pub(super) fn value(&self) -> Option<&str> {
        self.value.as_deref()
    }

    /// Returns whether a hook with this flag publishes less content than one without it.
    pub(super) fn limits_content(&self) -> bool {
        self.name == SECRET_ENV || (self.name == "--capture" && matches!(self.value(), Some("none" | "metadata")))
    }

    /// Returns whether this flag is `pattern`. A pattern without a value matches every value.
    pub(in crate::coding_agents) fn matches(&self, pattern: &Self) -> bool {
        self.name == pattern.name && (pattern.value.is_none() || self.value == pattern.value)
    }

    pub(in crate::coding_agents) fn to_words(&self) -> Vec<String> {
        match &self.value {
            None => vec![self.name.clone()],
            // As a separate word, this value would be read as a flag.
            Some(value) if value.starts_with('-') => vec![format!("{}={value}", self.name)],
            Some(value) => vec![self.name.clone(), value.clone()],
        }
    }
}

/// Returns a hook's `given` flags, followed by the `installed` ones that restrict it and were not given again.
pub(in crate::coding_agents) fn replace_flags(installed: &[String], given: &[String]) -> Vec<String> {
    let given_flags = InstalledFlag::parse_all(given);
    let is_given = |old: &InstalledFlag| {
        given_flags.iter().any(|new| new == old || (new.name == old.name && old.name != SECRET_ENV))
    };

    let mut kept = InstalledFlag::parse_all(installed);
    kept.retain(|flag| (flag.limits_content() || RESTRICTING.contains(&flag.name.as_str())) && !is_given(flag));
    given.iter().cloned().chain(kept.iter().flat_map(InstalledFlag::to_words)).collect()
}

/// Returns `words` without the `removed` flags and with the `added` ones.
pub(in crate::coding_agents) fn edit_flags(words: &[String], removed: &[String], added: &[String]) -> Vec<String> {
    let original = InstalledFlag::parse_all(words);
    let mut flags = original.clone();

    for unwanted in InstalledFlag::parse_all(removed) {
        flags.retain(|flag| !flag.matches(&unwanted));
    }

    for new in InstalledFlag::parse_all(added) {
        flags.retain(|flag| *flag == new || flag.name != new.name || REPEATABLE.contains(&flag.name.as_str()));
        if !flags.contains(&new) {
            flags.push(new);
        }
    }

    // Codex stops trusting a command whose spelling changes.
    if flags == original { words.to_vec() } else { flags.iter().flat_map(InstalledFlag::to_words).collect() }
}
