//! Ensures that a monitor sends a hook's events with the token that the hook would use.
//!
//! A monitor lasts for a whole session. With an outdated token, it would hold events back, or drop those that only the
//! new token's grants allow.

use std::path;
use std::time::Duration;

use super::content_filter::short_hash;
use crate::cli::HookCommand;
use crate::client::installation::read_token;
use crate::client::relay_access::RelayAccess;
use crate::client::relay_link::RelayLink;
use crate::ops::auth::Token;
use crate::ops::config::Config;

/// How long the monitor keeps an idle connection. That covers most pauses between an agent's steps, and is shorter than
/// the relay's default `--idle-time`. TCP keepalives detect a link that dies meanwhile.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Returns a digest of the token and the CAs, which a hook compares with its monitor's. A token file counts by its
/// path, because the monitor reads it again.
pub(super) fn digest(command: &HookCommand, config: &Config) -> String {
    let access = RelayAccess::find(&command.url, config);
    let token = match access.token_file.and_then(|file| path::absolute(file).ok()) {
        Some(file) => file.display().to_string(),
        None => access.token.as_ref().map(Token::authorization).unwrap_or_default(),
    };

    let mut bytes = token.into_bytes();
    for certificate in access.ca.iter().flatten() {
        bytes.extend_from_slice(certificate);
    }
    short_hash(&bytes)
}

/// A link to the relay that is replaced when the token file changes.
#[derive(Default)]
pub(super) struct RenewingLink {
    authorization: Option<String>,
    link: Option<RelayLink>,
}

impl RenewingLink {
    /// Returns a link with the token that a new hook would read.
    pub(super) fn current(&mut self, command: &HookCommand, config: &Config) -> &RelayLink {
        let mut access = RelayAccess::find(&command.url, config);
        if let Some(token) = access.token_file.as_deref().and_then(read_token) {
            access.token = Some(token);
        }

        let authorization = access.token.as_ref().map(Token::authorization);
        if authorization != self.authorization {
            *self = Self { authorization, link: None };
        }
        self.link.get_or_insert_with(|| RelayLink::with_idle_max(access, IDLE_MAX))
    }
}
