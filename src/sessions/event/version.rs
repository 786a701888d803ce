//! The envelope's versions, and the conversion between them (protocol §1).

use crate::wire::json::{self, value_at};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum EnvelopeVersion {
    #[default]
    V01,
    V02,
}

impl EnvelopeVersion {
    const ALL: [Self; 2] = [Self::V01, Self::V02];

    pub(crate) fn parse(number: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|version| version.version_string() == number)
    }

    /// Returns the name of the member that holds the version number.
    pub(crate) const fn version_member_name(self) -> &'static str {
        match self {
            Self::V01 => "aep_version",
            Self::V02 => "spec_version",
        }
    }

    pub(crate) const fn version_string(self) -> &'static str {
        match self {
            Self::V01 => "0.1",
            Self::V02 => "0.2",
        }
    }

    /// Converts the valid envelope at `out[start..]` to this version.
    #[cold]
    pub(crate) fn convert_envelope_in_place(self, out: &mut Vec<u8>, start: usize) {
        let envelope = String::from_utf8(out.split_off(start)).unwrap_or_default();
        out.push(b'{');
        json::write_string(out, self.version_member_name());
        out.push(b':');
        json::write_string(out, self.version_string());
        for member in value_at(&envelope, 0).into_iter().flat_map(|root| root.members()) {
            if !json::unescape(member.name)
                .is_ok_and(|name| Self::ALL.iter().any(|version| version.version_member_name() == name))
            {
                out.push(b',');
                out.extend_from_slice(&envelope.as_bytes()[member.range()]);
            }
        }
        out.push(b'}');
    }
}
