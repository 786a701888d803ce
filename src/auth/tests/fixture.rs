//! Builds the keys, tokens and policies that the tests share.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

use crate::auth::client_usage::ClientUsage;
use crate::auth::policy::AccessPolicy;
use crate::ops::auth::hash_token;
use crate::ops::auth_settings::{AuthSettings, ClaimSettings, JwtSettings, KeySource, NamedToken};

/// A 2048-bit RSA key that only these tests use.
pub(super) const RSA_KEY: &str = include_str!("pem/key.pem");
/// The certificate of [`RSA_KEY`] for 127.0.0.1, issued by [`CA`]. Both expire in 2999.
pub(super) const CERTIFICATE: &str = include_str!("pem/certificate.pem");
pub(super) const CA: &str = include_str!("pem/ca.pem");

pub(super) fn base64url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns `object` with the members of `changes`. A `null` removes a member.
pub(super) fn with_members(mut object: Value, changes: &Value) -> Value {
    let members = object.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    object
}

/// Encodes a JWT whose claims [`issuer_settings`] accepts, unless `changes` spoils them.
pub(super) fn encode_jwt(header: &Value, changes: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let claims = with_members(json!({"iss": "issuer", "aud": "relay", "sub": "ann", "exp": 1e11}), changes);
    let message = [header, &claims].map(|part| base64url(part.to_string())).join(".");
    format!("{message}.{}", base64url(sign(message.as_bytes())))
}

/// An Ed25519 key. The number is both its seed and its `kid`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EdKey(pub(crate) u8);

/// The key that [`issuer_settings`] trusts.
pub(crate) const KEY: EdKey = EdKey(1);

impl EdKey {
    pub(super) fn pair(self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[self.0; 32]).unwrap()
    }

    pub(crate) fn jwk(self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.0.to_string(), "x": base64url(self.pair().public_key())})
    }

    pub(crate) fn sign(self, claims: &Value) -> String {
        self.sign_with_header(&json!({}), claims)
    }

    pub(crate) fn sign_with_header(self, header: &Value, claims: &Value) -> String {
        let header = with_members(json!({"alg": "EdDSA", "kid": self.0.to_string()}), header);
        encode_jwt(&header, claims, |message| self.pair().sign(message).as_ref().to_vec())
    }
}

/// Returns an issuer that trusts [`KEY`], after `change` has been applied to it.
pub(crate) fn issuer_settings(change: impl FnOnce(&mut JwtSettings)) -> Arc<JwtSettings> {
    let mut settings = JwtSettings {
        issuer: "issuer".into(),
        aliases: Vec::new(),
        keys: KeySource::KeySet(KEY.jwk().to_string()),
        claims: ClaimSettings {
            audiences: vec!["relay".into()],
            is_audience_optional: false,
            separators: [].into(),
            require: Vec::new(),
            grants_claim: Some("aep".into()),
            default_grants: "{}".into(),
            rules: Vec::new(),
        },
        revoked_subjects: [].into(),
        revoked_ids: [].into(),
        principal_prefix: "jwt:".into(),
        account_prefix: None,
    };
    change(&mut settings);
    Arc::new(settings)
}

/// Builds a policy. Each of `tokens` is a name, a secret and grants.
pub(crate) fn try_policy(tokens: &[(&str, &str, &str)], issuers: &[Arc<JwtSettings>]) -> Result<AccessPolicy, String> {
    let tokens = tokens.iter().map(|&(name, secret, grants)| NamedToken {
        name: name.into(),
        hash: hash_token(secret.as_bytes()),
        grants: grants.into(),
    });
    let settings = AuthSettings {
        tokens: tokens.collect(),
        issuers: issuers.to_vec(),
        anonymous: None,
        limits: [].into(),
        unit_warnings: Vec::new(),
    };
    AccessPolicy::new(Some(&settings), &ClientUsage::default())
}

/// Returns a policy with one issuer, as [`issuer_settings`] builds it.
pub(crate) fn issuer_policy(change: impl FnOnce(&mut JwtSettings)) -> AccessPolicy {
    try_policy(&[], &[issuer_settings(change)]).unwrap()
}
