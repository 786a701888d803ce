//! Parses and compares device protocol versions.

/// A device protocol version, ordered numerically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProtocolVersion {
    major: u32,
    minor: u32,
}

impl ProtocolVersion {
    /// The default minimum version.
    pub const FLOOR: Self = Self { major: 1, minor: 0 };

    /// Parses `MAJOR.MINOR`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| {
            let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
            is_number.then(|| text.parse().ok()).flatten()
        };
        let (major, minor) = text.split_once('.')?;
        Some(Self { major: number(major)?, minor: number(minor)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_parse_as_major_minor_and_compare_numerically() {
        let version = |text| ProtocolVersion::parse(text);
        assert!(version("1.10") > version("1.9") && version("2.0") > version("1.10"));
        assert_eq!(version("01.0"), Some(ProtocolVersion::FLOOR));
        for text in ["", "1", "1.", ".1", "1.0.0", "v1.0", "+1.0", "1.-1", "1.0 ", "99999999999.0", "١.٠"] {
            assert_eq!(version(text), None, "{text}");
        }
    }
}
