//! The part of a command line that concerns settings.

use std::collections::HashMap;

use super::setting_scope::SettingScope;

/// The settings that were given as flags, and which settings the command reads.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flags {
    /// The value of each flag, which is not validated yet.
    pub(crate) values: HashMap<&'static str, String>,
    pub(crate) scope: SettingScope,
    /// Warnings about arguments that probably do not mean what the user intended.
    pub(crate) warnings: Vec<String>,
}

#[cfg(test)]
impl Flags {
    /// Reads the server's flags, each written as `--flag=value`, `--flag value` or `--switch`.
    pub(super) fn from_words<'a>(words: impl IntoIterator<Item = &'a str>) -> Self {
        let mut words = words.into_iter().peekable();
        let mut values = HashMap::new();
        while let Some(word) = words.next() {
            let mut next_value = || words.next_if(|next| !next.starts_with("--")).unwrap_or("on");
            let (flag, value) = word.split_once('=').unwrap_or_else(|| (word, next_value()));
            let row = super::all_setting_rows().find(|row| Some(row.flag) == flag.strip_prefix("--"));
            values.insert(row.expect(flag).flag, value.to_owned());
        }
        Self { values, ..Self::default() }
    }
}
