//! Typed UUIDs for accounts, devices and credentials.

use std::fmt;

use uuid::Uuid;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub(crate) struct $name(pub Uuid);

        impl $name {
            /// The nil UUID, which identifies nothing.
            pub(crate) const NIL: Self = Self(Uuid::nil());
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id! {
    /// An account's id.
    UserId
}
id! {
    /// A device's id, chosen by the client.
    DeviceId
}
id! {
    /// The id of a user token or API key. It is not secret.
    CredentialId
}

impl DeviceId {
    /// Parses a hyphenated UUID, ignoring case.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        parse_hyphenated(text).map(Self)
    }
}

impl CredentialId {
    /// Parses a hyphenated UUID, ignoring case.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        parse_hyphenated(text).map(Self)
    }
}

fn parse_hyphenated(text: &str) -> Option<Uuid> {
    // `Uuid` also accepts other forms, which have other lengths.
    (text.len() == 36).then(|| Uuid::try_parse(text).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_must_be_hyphenated_and_ignore_case() {
        let text = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
        let id = DeviceId::parse(&text.to_uppercase()).unwrap();
        assert_eq!((id.to_string(), DeviceId::parse(text)), (text.to_owned(), Some(id)));
        for other in ["", "6ba7b8109dad11d180b400c04fd430c8", "{6ba7b810-9dad-11d1-80b4-00c04fd430c8}", "x"] {
            assert_eq!(DeviceId::parse(other), None, "{other}");
        }
    }
}
