//! The settings for scoped tokens and per-client limits, as plain data. The `auth` module interprets them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use super::auth::TokenHash;
use super::proxies::TrustedProxies;

/// The `[auth]` table of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AuthSettings {
    pub(crate) tokens: Vec<NamedToken>,
    pub(crate) jwt: Option<Arc<JwtSettings>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedToken {
    pub(crate) name: String,
    pub(crate) hash: TokenHash,
    /// JSON text.
    pub(crate) grants: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JwtSettings {
    pub(crate) issuer: String,
    pub(crate) audience: String,
    pub(crate) keys: KeySource,
    /// JSON text.
    pub(crate) default_grants: String,
    pub(crate) revoked_subjects: BTreeSet<String>,
    pub(crate) revoked_ids: BTreeSet<String>,
    /// Whether a JWT signs in to the device relay.
    pub(crate) devices: bool,
}

/// A JWKS URL, or the content of a key file.
#[derive(PartialEq, Eq)]
pub(crate) enum KeySource {
    Jwks(String),
    PublicKeys(String),
    Secret(String),
}

impl fmt::Debug for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeySource(..)")
    }
}

/// Limits for each client. `None` means unlimited.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientLimits {
    pub(crate) principal_connections: Option<usize>,
    pub(crate) address_connections: Option<usize>,
    /// Events per second.
    pub(crate) principal_rate: Option<usize>,
    pub(crate) proxies: TrustedProxies,
}
