//! Generates an example configuration file from the table of settings.

use std::fmt::Write;

use super::{SettingKind, SettingRow, ValueType, all_setting_rows, format_size};
use crate::limits::Limits;

const HEAD: &str = "\
# aep-relay configuration. Uncomment a setting to change it. Each shows its default, or an example
# if there is no fixed default. Flags (--max-body) and variables (AEP_MAX_BODY) override this file.
# Plain numbers are bytes or seconds. Put quotes around values with units: \"16MiB\", \"5m\".
# Keep secrets in separate files. Check this file with: aep-relay check-config FILE
";
/// The width of a comment, excluding its `# `.
const COLUMNS: usize = 98;

/// Returns a configuration file with every setting described and commented out.
#[must_use]
pub(crate) fn example_file() -> String {
    let mut file = HEAD.to_owned();
    let mut heading = "";
    for row in setting_rows_for_example_file() {
        if row.heading != heading {
            heading = row.heading;
            let _infallible = write!(file, "\n\n## {heading}\n");
        }
        let _infallible = write!(file, "\n{}#{} = {}\n", row.toml_comment(), row.flag, row.example_value());
    }
    file
}

/// Returns every row except `config`.
fn setting_rows_for_example_file() -> impl Iterator<Item = &'static SettingRow> {
    all_setting_rows().filter(|row| row.flag != "config")
}

impl SettingRow {
    /// Formats the help and the default as a TOML comment.
    fn toml_comment(&self) -> String {
        let mut lines = vec![String::new()];
        for word in format!("{} [{}]", self.help, self.default_text()).split(' ') {
            match lines.last_mut() {
                Some(line) if line.is_empty() => line.push_str(word),
                Some(line) if line.len() + 1 + word.len() <= COLUMNS => {
                    line.push(' ');
                    line.push_str(word);
                }
                _ => lines.push(word.to_owned()),
            }
        }
        lines.iter().map(|line| format!("# {line}\n")).collect()
    }

    /// Returns the default in TOML, or a valid example if there is none.
    fn example_value(&self) -> String {
        let mut limits = Limits::default();
        let default = self.default.and_then(|text| text.strip_prefix("default "));
        let text = match self.kind {
            SettingKind::Count { field, .. } | SettingKind::CountLike { field, .. } => {
                return field(&mut limits).to_string();
            }
            SettingKind::Seconds { field, .. } => return field(&mut limits).as_secs_f64().to_string(),
            SettingKind::Bytes { field, .. } | SettingKind::Memory { field, .. } => format_size(*field(&mut limits)),
            SettingKind::Switch { .. } => self.format_limit_value(&mut limits).unwrap_or_default(),
            SettingKind::Custom(ValueType::Port | ValueType::Count) => return default.unwrap_or("2").to_owned(),
            SettingKind::Custom(_) if default.is_some() => default.unwrap_or_default().to_owned(),
            SettingKind::Custom(ValueType::Path) => format!("/etc/aep-relay/{}", self.flag.trim_end_matches("-file")),
            SettingKind::Custom(ValueType::UnixSocket) => "unix:/run/aep-relay/relay.sock".to_owned(),
            SettingKind::Custom(ValueType::Address) => "127.0.0.1:8788".to_owned(),
            SettingKind::Custom(ValueType::BytesPerSecond) => "1MiB".to_owned(),
            SettingKind::Custom(ValueType::Bytes) => "4GiB".to_owned(),
            SettingKind::Custom(ValueType::NetworkList) => "10.0.0.0/8".to_owned(),
            SettingKind::Custom(ValueType::Switch) => "on".to_owned(),
            SettingKind::Custom(ValueType::OriginList) => "https://dashboard.example".to_owned(),
            SettingKind::Custom(ValueType::HostList) => "relay.example".to_owned(),
            SettingKind::Custom(ValueType::UrlList) => "nats://127.0.0.1:4222".to_owned(),
            SettingKind::Custom(ValueType::Url) => "http://127.0.0.1:8088".to_owned(),
            SettingKind::Custom(other) => other.placeholder().to_owned(),
        };
        format!("\"{text}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::config::{Config, Flags};
    use crate::ops::machine_resources::Machine;

    #[test]
    fn every_setting_is_in_the_file_with_a_value_that_is_accepted() {
        let machine = Machine { cores: 2, descriptors: 200_000, memory: 64 << 30 };
        let file = example_file();
        let mut lines = file.lines().filter(|line| line.starts_with('#') && !line.starts_with("# "));
        for row in setting_rows_for_example_file() {
            let line = lines.find(|line| !line.starts_with("##")).unwrap();
            let (flag, value) = line[1..].split_once(" = ").unwrap();
            assert_eq!(flag, row.flag);
            // The example paths do not exist.
            if !flag.ends_with("-file")
                && !flag.starts_with("tls-")
                && !flag.starts_with("cell")
                && (cfg!(feature = "cluster") || flag != "cluster-url")
            {
                let flag = format!("--{flag}={}", value.trim_matches('"'));
                let written = Flags::from_words([flag.as_str()]);
                let token = |name: &str| (name == "AEP_TOKEN").then(|| "sesame".into());
                Config::resolve(&written, &token, machine).unwrap_or_else(|error| panic!("{error}"));
            }
        }
        assert!(file.lines().all(|line| line.chars().count() <= COLUMNS + 10), "{file}");
    }
}
