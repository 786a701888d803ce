//! What is kept of accounts: who bears a secret, and what is known of a device.

use std::fmt;

use super::ids::{CredentialId, DeviceId, UserId};

/// Whether a text can be kept: it has no more bytes than that, and no NUL, which not every database takes.
#[must_use]
pub fn is_keepable(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.contains('\0')
}

/// What an API key may be used for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scopes {
    /// To call desktops.
    pub rpc: bool,
    /// To read.
    pub read: bool,
    /// To change something.
    pub write: bool,
}

impl Scopes {
    /// Everything.
    pub const ALL: Self = Self { rpc: true, read: true, write: true };

    /// Parses scope names. Returns `None` if there are none or one is unknown.
    pub(crate) fn of_words(words: &[String]) -> Option<Self> {
        let has = |scope| words.iter().any(|word| word == scope);
        let scopes = Self { rpc: has("rpc"), read: has("read"), write: has("write") };
        (!words.is_empty() && words.iter().all(|word| scopes.words().contains(&word.as_str()))).then_some(scopes)
    }

    /// Returns the names of the granted scopes.
    pub(crate) fn words(self) -> Vec<&'static str> {
        let all = [("read", self.read), ("rpc", self.rpc), ("write", self.write)];
        all.into_iter().filter_map(|(word, is_granted)| is_granted.then_some(word)).collect()
    }
}

/// Who bears a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bearer {
    /// Whose it is.
    pub user: UserId,
    /// The token or key.
    pub credential: CredentialId,
    /// What it may be used for; a user's own token for everything.
    pub scopes: Scopes,
    /// It is a user's own token, and no key.
    pub is_signed_in: bool,
}

impl Bearer {
    /// Somebody whom the database could not tell.
    pub const UNKNOWN: Self =
        Self { user: UserId::NIL, credential: CredentialId::NIL, scopes: Scopes::ALL, is_signed_in: false };
}

/// What a device is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DeviceKind {
    /// Runs agents.
    Desktop,
    /// Watches and steers them.
    Phone,
}

impl DeviceKind {
    /// Its word on the wire, and in the database.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Desktop => "desktop",
            Self::Phone => "mobile",
        }
    }

    /// The kind of that word.
    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        [Self::Desktop, Self::Phone].into_iter().find(|kind| kind.word() == word)
    }
}

/// Whether a device is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It is registered.
    Connected,
    /// A desktop whose connection has ended not long ago.
    Reconnecting,
    /// It is not.
    Offline,
}

impl Presence {
    /// Its word on the wire, and in the database.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Reconnecting => "reconnecting",
            Self::Offline => "offline",
        }
    }

    /// The presence of that word.
    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        [Self::Connected, Self::Reconnecting, Self::Offline].into_iter().find(|presence| presence.word() == word)
    }
}

/// A device, as its account's database has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRow {
    /// Its name, which no other device of any account has.
    pub id: DeviceId,
    /// Whose it is.
    pub user: UserId,
    /// What it is; this never changes.
    pub kind: DeviceKind,
    /// What people call it.
    pub name: String,
    /// Whether it may register with the relay.
    pub relay_enabled: bool,
    /// It was forgotten, and not entered again since.
    pub forgotten: bool,
    /// Whether it wants to be seen.
    pub visible: bool,
    /// Where a desktop works, as it last said.
    pub project_directory: Option<String>,
    /// Whether it is there.
    pub presence: Presence,
    /// When that last changed, milliseconds since 1970; none: it was never there.
    pub last_seen_at_ms: Option<u64>,
}

/// What a device says of itself, or the relay of it, while it goes on: the newest counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceNote {
    /// Whether it wants to be seen.
    Visible(bool),
    /// Where it works; none: nowhere.
    ProjectDirectory(Option<String>),
    /// Whether it is there, since that many milliseconds after 1970. It is one more row of its history.
    Presence(Presence, u64),
}

/// By whom a push travels to a phone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Platform {
    /// Apple's service.
    Ios,
    /// Google's service.
    Android,
}

impl Platform {
    /// Its word on the wire, and in the database.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ios => "ios",
            Self::Android => "android",
        }
    }

    /// The platform of that word.
    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        [Self::Ios, Self::Android].into_iter().find(|platform| platform.word() == word)
    }
}

/// Where a phone gets its pushes.
#[derive(Clone, PartialEq, Eq)]
pub struct PushToken {
    /// By whom.
    pub platform: Platform,
    /// Its address there, which is a secret.
    pub token: String,
}

impl fmt::Debug for PushToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.platform.word())
    }
}
