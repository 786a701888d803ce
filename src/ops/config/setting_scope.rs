//! Defines which settings each subcommand reads.
//!
//! A flag outside a command's scope is refused. Variables and file entries outside it are neither read nor validated,
//! because they are meant for the server.

/// The group of settings that a subcommand reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "some commands need the feature"))]
pub(crate) enum SettingScope {
    /// Every setting: the server and `check-config`.
    #[default]
    Server,
    Client,
    /// Like `Client`, but without an address, because the command names two relays.
    Move,
    Operator,
    DeadLetters,
    Accounts,
    Backup,
    CopySessions,
    Migrate,
    Demo,
    Setup,
    Generate,
    Jwt,
}

impl SettingScope {
    /// Whether the command reads the setting with this flag name. Secrets are named likewise: `token`.
    pub(crate) fn includes(self, setting: &str) -> bool {
        let settings: &[&str] = match self {
            Self::Server => return true,
            Self::Client | Self::Move => &["config", "token", "token-file", "tls-ca"],
            Self::Operator => &["config", "admin-token", "admin-token-file", "token", "token-file", "tls-ca"],
            Self::DeadLetters => &[
                "config",
                "sessions",
                "data-dir",
                "token",
                "token-file",
                "tls-ca",
                "session-database-url",
                "session-database-url-file",
                "store-name",
            ],
            Self::Accounts => &["config", "devices", "data-dir", "database-url", "database-url-file"],
            Self::Backup => &[
                "config",
                "data-dir",
                "database-url",
                "database-url-file",
                "session-database-url",
                "session-database-url-file",
            ],
            Self::CopySessions => {
                &["config", "data-dir", "session-database-url", "session-database-url-file", "store-name"]
            }
            Self::Migrate => &[
                "config",
                "sessions",
                "devices",
                "device-failover",
                "data-dir",
                "database-url",
                "database-url-file",
                "session-database-url",
                "session-database-url-file",
            ],
            Self::Demo => &["port", "log", "log-format"],
            Self::Setup => &["port"],
            Self::Generate => &[],
            Self::Jwt => &["config", "auth"],
        };
        settings.contains(&setting)
    }

    /// Returns the server settings that can name the relay to connect to, in place of a URL.
    pub(crate) const fn relay_address_setting_names(self) -> &'static [&'static str] {
        match self {
            Self::Client => &["host", "port", "listen"],
            Self::Operator => &["admin"],
            _ => &[],
        }
    }
}
