//! Reads the minimum device protocol version from a file, which may change at any time.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::query::PolicyError;
use super::version::ProtocolVersion;
use crate::base::text_encoding;
use crate::wire::json::{Value, scan};

/// The policy file's path. Without a file, the minimum is [`ProtocolVersion::FLOOR`].
#[derive(Debug, Clone, Default)]
pub(super) struct VersionPolicy(pub(super) Option<PathBuf>);

impl VersionPolicy {
    /// Reads the current minimum version.
    pub(super) fn minimum_version(&self) -> Result<ProtocolVersion, PolicyError> {
        let Some(file) = &self.0 else { return Ok(ProtocolVersion::FLOOR) };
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
    parse_policy(text.as_bytes()).ok_or_else(|| io::Error::new(ErrorKind::InvalidData, rule))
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
