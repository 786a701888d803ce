//! One configured issuer of JWTs: its settings and its current keys.

use std::sync::Arc;

use super::jwt::VerifiedJwt;
use super::keys::{self, JwtKey};
use super::{claim_rules, jwks};
use crate::base::invisible_characters::with_invisible_character;
use crate::ops::auth::hash_token;
use crate::ops::auth_settings::{JwtSettings, KeySource, RemoteKeys};

#[derive(Debug, Clone)]
pub(crate) struct IssuerPolicy {
    pub(crate) settings: Arc<JwtSettings>,
    pub(super) keys: Vec<JwtKey>,
    /// A hash of the settings that map claims to grants. A token's grants are computed again only if it changes.
    pub(super) mapping_id: u64,
}

impl IssuerPolicy {
    pub(super) fn new(settings: &Arc<JwtSettings>) -> Result<Self, String> {
        let keys = match &settings.keys {
            KeySource::Remote(remote) => jwks::validate_proxy_url(remote).map(|()| Vec::new())?,
            KeySource::KeySet(text) => keys::from_jwks_file(text).map_err(|problem| format!("jwks-file: {problem}"))?,
            KeySource::PublicKeys(pem) => keys::from_pem(pem)
                .map_err(|problem| format!("public-key-file: {}", with_invisible_character(problem, pem, None)))?,
            KeySource::Secret(secret) => keys::from_secret(secret)?,
        };
        claim_rules::validate_claim_settings(&settings.claims)?;
        let digest = hash_token(format!("{:?}", settings.claims).as_bytes());
        let mapping_id = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
        Ok(Self { settings: Arc::clone(settings), keys, mapping_id })
    }

    /// Returns how the keys are fetched, unless they come from a file.
    pub(crate) fn remote_keys(&self) -> Option<&Arc<RemoteKeys>> {
        match &self.settings.keys {
            KeySource::Remote(remote) => Some(remote),
            KeySource::KeySet(_) | KeySource::PublicKeys(_) | KeySource::Secret(_) => None,
        }
    }

    /// Returns whether the token's key is still listed, and the token has not been revoked.
    pub(super) fn still_trusts_jwt(&self, jwt: &VerifiedJwt) -> bool {
        self.keys.iter().any(|key| key.fingerprint == jwt.key)
            && jwt.subject.as_ref().is_none_or(|subject| !self.settings.revoked_subjects.contains(subject))
            && jwt.id.as_ref().is_none_or(|id| !self.settings.revoked_ids.contains(id))
    }
}

/// Returns a warning if the issuer's `public-key-file` has a block that may hold a key, but is not used.
pub(crate) fn skipped_key_warning(settings: &JwtSettings) -> Option<String> {
    let KeySource::PublicKeys(pem) = &settings.keys else { return None };
    let (_, has_skipped_block) = keys::read_pem(pem).ok()?;
    has_skipped_block.then(|| {
        format!(
            "the public-key-file of auth.jwt {:?} has blocks that verify no JWT, such as a CERTIFICATE beside a PUBLIC \
             KEY, an RSA PUBLIC KEY, or one whose line does not start with -----BEGIN; repair or remove those blocks",
            settings.issuer
        )
    })
}
