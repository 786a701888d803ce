//! Device protocol versions, and the policy file with the minimum version, which may change at any time.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::wire::json::{Value, scan};

/// A device protocol version, ordered numerically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProtocolVersion {
    major: u32,
    minor: u32,
}

impl ProtocolVersion {
    /// The default minimum version.
    pub(crate) const DEFAULT_MINIMUM: Self = Self { major: 1, minor: 0 };

    /// Parses `MAJOR.MINOR`.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| {
            let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
            is_number.then(|| text.parse().ok()).flatten()
        };
        let (major, minor) = text.split_once('.')?;
        Some(Self { major: number(major)?, minor: number(minor)? })
    }
}

/// Why the version policy cannot be loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyError {
    /// The file cannot be read.
    Unavailable,
    /// The file's content is invalid.
    Invalid,
}

/// The policy file's path. Without a file, the minimum is [`ProtocolVersion::DEFAULT_MINIMUM`].
#[derive(Debug, Clone, Default)]
pub(super) struct VersionPolicy(pub(super) Option<PathBuf>);

impl VersionPolicy {
    /// Reads the current minimum version.
    pub(super) fn minimum_version(&self) -> Result<ProtocolVersion, PolicyError> {
        let Some(file) = &self.0 else { return Ok(ProtocolVersion::DEFAULT_MINIMUM) };
        read_policy_file(file).map_err(|error| match error.kind() {
            ErrorKind::InvalidData => PolicyError::Invalid,
            _ => PolicyError::Unavailable,
        })
    }
}

/// Reads the minimum version from a policy file.
pub(super) fn read_policy_file(file: &Path) -> io::Result<ProtocolVersion> {
    let text = text_encoding::read_and_decode(File::open(file)?, 64 << 10)?;
    let rule = r#"the policy file must be a JSON object with one member, such as {"minimumVersion":"1.0"}"#;
    parse_policy(text.as_bytes())
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, with_invisible_character(rule, &text, None)))
}

/// Parses `{"minimumVersion":"M.m"}`. Other members are not allowed.
fn parse_policy(text: &[u8]) -> Option<ProtocolVersion> {
    let policy = scan(text).ok()?.root;
    let version = policy.member("minimumVersion").and_then(Value::string)?;
    (policy.members().count() == 1).then(|| ProtocolVersion::parse(&version)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_parse_as_major_minor_and_compare_numerically() {
        let version = |text| ProtocolVersion::parse(text);
        assert!(version("1.10") > version("1.9") && version("2.0") > version("1.10"));
        assert_eq!(version("01.0"), Some(ProtocolVersion::DEFAULT_MINIMUM));
        for text in ["", "1", "1.", ".1", "1.0.0", "v1.0", "+1.0", "1.-1", "1.0 ", "99999999999.0", "١.٠"] {
            assert_eq!(version(text), None, "{text}");
        }
    }

    #[test]
    fn a_policy_must_contain_only_a_minimum_version() {
        assert_eq!(parse_policy(b" {\"minimumVersion\" : \"2.1\"}\n"), ProtocolVersion::parse("2.1"));
        for text in [
            "",
            "2.1",
            "{}",
            r#"{"minimumVersion":2.1}"#,
            r#"{"minimumVersion":"2"}"#,
            r#"{"minimumVersion":"2.1","minimumVersion":"2.1"}"#,
            r#"{"minimumVersion":"2.1","maximumVersion":"3.0"}"#,
        ] {
            assert_eq!(parse_policy(text.as_bytes()), None, "{text}");
        }
    }
}
