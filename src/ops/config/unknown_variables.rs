//! Finds `AEP_` variables that are not settings.
//!
//! A name that is close to a setting's is probably misspelt and gets a warning. Others may belong to another AEP tool
//! and get only a notice. Values are never read here.

use super::table::{SettingRow, all_setting_rows};

/// The largest edit distance that counts as a misspelling.
const EDITS_MAX: usize = 2;

/// The names of unrecognized `AEP_` variables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct UnknownVariables {
    /// Each name with the setting that was probably meant.
    misspelt: Vec<(String, String)>,
    foreign: Vec<String>,
}

impl UnknownVariables {
    pub(super) fn from_names(names: impl IntoIterator<Item = String>) -> Self {
        let mut settings: Vec<String> = all_setting_rows().map(SettingRow::variable_name).collect();
        // These are not in the table. `cargo run` passes on the last two from the build script.
        let others = [
            "AEP_TOKEN",
            "AEP_ADMIN_TOKEN",
            "AEP_METRICS_TOKEN",
            "AEP_CLUSTER_PASSWORD",
            "AEP_DATABASE_URL",
            "AEP_SESSION_DATABASE_URL",
            "AEP_URL",
            "AEP_ADMIN_URL",
            "AEP_NOTIFY_TO",
            "AEP_NOTIFY_SECRET",
        ];
        settings.extend(others.into_iter().chain(["AEP_BUILD", "AEP_COMMIT"]).map(str::to_owned));

        let mut unknown = Self::default();
        let mut names: Vec<String> = names.into_iter().filter(|name| name.starts_with("AEP_")).collect();
        names.sort_unstable();
        for name in names.into_iter().filter(|name| !settings.contains(name)) {
            let meant = closest_setting_name(&name, settings.iter().map(String::as_str)).map(str::to_owned);
            // Keep the message on one line.
            let name = name.escape_debug().to_string();
            match meant {
                Some(setting) => unknown.misspelt.push((name, setting)),
                None => unknown.foreign.push(name),
            }
        }
        unknown
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.misspelt.iter().map(|(name, setting)| format!("ignoring unknown variable {name}; did you mean {setting}?"))
    }

    pub(super) fn notice(&self) -> Option<String> {
        (!self.foreign.is_empty())
            .then(|| format!("ignoring variables that are not relay settings: {}", self.foreign.join(", ")))
    }
}

/// Returns the closest setting within [`EDITS_MAX`] edits of `name`.
pub(super) fn closest_setting_name<'a>(name: &str, settings: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, setting) = settings.map(|setting| (strsim::levenshtein(name, setting), setting)).min()?;
    (distance <= EDITS_MAX).then_some(setting)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_and_notice(names: &[&str]) -> (Vec<String>, Option<String>) {
        let unknown = UnknownVariables::from_names(names.iter().map(|name| (*name).to_owned()));
        (unknown.warnings().collect(), unknown.notice())
    }

    #[test]
    fn a_misspelt_setting_is_warned_of() {
        for (name, setting) in [
            ("AEP_TOEKN", "AEP_TOKEN"),
            ("AEP_TOKENS", "AEP_TOKEN"),
            ("AEP_TOKN", "AEP_TOKEN"),
            ("AEP_TOKENFILE", "AEP_TOKEN_FILE"),
            ("AEP_MAX_SESSION", "AEP_MAX_SESSIONS"),
            ("AEP_CORE", "AEP_CORES"),
        ] {
            let warning = format!("ignoring unknown variable {name}; did you mean {setting}?");
            assert_eq!(warnings_and_notice(&[name, "AEP_PORT", "PATH"]), (vec![warning], None));
        }
    }

    #[test]
    fn settings_and_names_without_the_prefix_are_not_mentioned() {
        assert_eq!(
            warnings_and_notice(&[
                "AEP_TOKEN",
                "AEP_TOKEN_FILE",
                "AEP_BUFFER",
                "AEP_URL",
                "AEP_ADMIN_URL",
                "AEP",
                "PATH",
                "XAEP_PORTS"
            ]),
            (vec![], None)
        );
    }

    #[test]
    fn unrelated_variables_get_one_notice_and_no_warning() {
        let notice = "ignoring variables that are not relay settings: AEP_SDK_QUEUE, AEP_SOURCE".to_owned();
        assert_eq!(warnings_and_notice(&["AEP_SOURCE", "AEP_SDK_QUEUE"]), (vec![], Some(notice)));
    }
}
