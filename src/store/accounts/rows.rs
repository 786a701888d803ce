//! The stored data of credentials and devices.

use std::fmt;

use super::ids::{CredentialId, DeviceId, UserId};

/// Returns whether a text can be stored: it has at most `bytes_max` bytes and no NUL, which PostgreSQL rejects.
#[must_use]
pub(crate) fn is_storable_text(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.contains('\0')
}

/// The permissions of an API key. Sending frames requires all three.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Scopes {
    /// The `rpc` scope.
    pub(crate) rpc: bool,
    /// Allows listing devices and registering.
    pub read: bool,
    /// Allows adding, changing and deleting devices.
    pub write: bool,
}

impl Scopes {
    /// All scopes.
    pub(crate) const ALL: Self = Self { rpc: true, read: true, write: true };

    /// Parses scope names. Returns `None` if there are none or one is unknown.
    pub(crate) fn from_names(words: &[String]) -> Option<Self> {
        let has = |scope| words.iter().any(|word| word == scope);
        let scopes = Self { rpc: has("rpc"), read: has("read"), write: has("write") };
        (!words.is_empty() && words.iter().all(|word| scopes.names().contains(&word.as_str()))).then_some(scopes)
    }

    /// Returns the names of the granted scopes.
    pub(crate) fn names(self) -> Vec<&'static str> {
        let all = [("read", self.read), ("rpc", self.rpc), ("write", self.write)];
        all.into_iter().filter_map(|(word, is_granted)| is_granted.then_some(word)).collect()
    }
}

/// An authenticated caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The account.
    pub user: UserId,
    /// The token or key.
    pub(crate) credential: CredentialId,
    /// The permissions. A user token has all scopes.
    pub(crate) scopes: Scopes,
    /// Whether the credential is a user token rather than an API key.
    pub(crate) is_signed_in: bool,
}

impl Caller {
    /// A placeholder for a caller that could not be looked up.
    pub(crate) const UNKNOWN: Self =
        Self { user: UserId::NIL, credential: CredentialId::NIL, scopes: Scopes::ALL, is_signed_in: false };
}

/// A device's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum DeviceKind {
    /// Runs agents.
    Desktop,
    /// Watches and controls agents.
    Phone,
}

impl DeviceKind {
    /// Returns the name used on the wire and in the database.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Desktop => "desktop",
            Self::Phone => "mobile",
        }
    }

    /// Parses a type's name.
    #[must_use]
    pub(crate) fn from_name(word: &str) -> Option<Self> {
        [Self::Desktop, Self::Phone].into_iter().find(|kind| kind.as_str() == word)
    }
}

/// A device's connection status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// Registered on an open connection.
    Connected,
    /// A disconnected desktop within its grace period.
    Reconnecting,
    /// Disconnected.
    Offline,
}

impl Presence {
    /// Returns the name used on the wire and in the database.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Reconnecting => "reconnecting",
            Self::Offline => "offline",
        }
    }

    /// Parses a status name.
    #[must_use]
    pub(crate) fn from_name(word: &str) -> Option<Self> {
        [Self::Connected, Self::Reconnecting, Self::Offline].into_iter().find(|presence| presence.as_str() == word)
    }
}

/// A stored device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeviceRow {
    /// The id, which is unique across accounts.
    pub id: DeviceId,
    /// The account.
    pub user: UserId,
    /// The type, which never changes.
    pub kind: DeviceKind,
    /// The display name.
    pub name: String,
    /// Whether it may register with the relay.
    pub(crate) relay_enabled: bool,
    /// Whether it is deleted.
    pub(crate) forgotten: bool,
    /// The visibility that was last reported.
    pub(crate) visible: bool,
    /// The project directory that was last reported.
    pub(crate) project_directory: Option<String>,
    /// The connection status.
    pub(crate) presence: Presence,
    /// The time of the last presence change, in milliseconds since 1970. `None` if it never connected.
    pub(crate) last_seen_at_ms: Option<u64>,
}

/// A change of a device's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeviceStateChange {
    /// Sets the visibility.
    Visible(bool),
    /// Sets or clears the project directory.
    ProjectDirectory(Option<String>),
    /// Sets the presence, and adds it to the history with this time in milliseconds since 1970.
    Presence(Presence, u64),
}

/// A phone's push notification service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Platform {
    /// Apple's APNs.
    Ios,
    /// Google's FCM.
    Android,
}

impl Platform {
    /// Returns the name used on the wire and in the database.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Ios => "ios",
            Self::Android => "android",
        }
    }

    /// Parses a platform's name.
    #[must_use]
    pub(crate) fn from_name(word: &str) -> Option<Self> {
        [Self::Ios, Self::Android].into_iter().find(|platform| platform.as_str() == word)
    }
}

/// A phone's address for push notifications.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PushToken {
    /// The push service.
    pub platform: Platform,
    /// The token, which is secret.
    pub token: String,
}

impl fmt::Debug for PushToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.platform.as_str())
    }
}

/// A deleted device and its account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeletedDevice {
    pub(crate) user: UserId,
    pub(crate) device: DeviceId,
}

/// What a deletion did to the account's user tokens.
#[derive(Debug)]
pub(crate) struct DeletionOutcome {
    pub(crate) deleted: DeletedDevice,
    pub(crate) revoked: Vec<CredentialId>,
    /// The device's tokens that stay valid, because another device or the caller uses them.
    pub(crate) shared: Vec<CredentialId>,
}
