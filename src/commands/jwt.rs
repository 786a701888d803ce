//! `aep-relay token sign` and `aep-relay token inspect`.

use std::error::Error;
use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use simd_json::OwnedValue;

use super::terminal::printable;
use crate::auth::grants::TokenGrants;
use crate::auth::policy::AccessPolicy;
use crate::auth::usage::ClientUsage;
use crate::auth::{jwks, jwt};
use crate::base::text;
use crate::base::time::whole_ms;
use crate::ops::auth::JWT_BYTES_MAX;
use crate::ops::config::{Config, JwtCommand};
use crate::ops::scoped::{JwtSettings, KeySource};
use crate::wire::json;

#[derive(Serialize)]
struct IssuedClaims<'a> {
    iss: &'a str,
    aud: &'a str,
    sub: &'a str,
    jti: String,
    iat: u64,
    exp: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    aep: Option<OwnedValue>,
}

pub(super) fn run(command: &JwtCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let policy = AccessPolicy::new(config.auth.as_ref(), &ClientUsage::default())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    match command {
        JwtCommand::Sign { subject, grants, lifetime } => {
            let Some(JwtSettings { issuer, audience, keys: KeySource::Secret(secret), .. }) = policy.jwt_settings()
            else {
                return Err(
                    "cannot sign a token without a secret; pass --config with a file that sets secret-file in \
                     [auth.jwt]"
                        .into(),
                );
            };
            grants.as_deref().map(TokenGrants::parse).transpose().map_err(|problem| format!("--grants: {problem}"))?;
            let aep = grants.clone().map(|grants| simd_json::to_owned_value(&mut grants.into_bytes())).transpose()?;
            let (jti, exp) = (uuid::Uuid::new_v4().to_string(), whole_ms(now.saturating_add(*lifetime)).div_ceil(1000));
            let claims = IssuedClaims { iss: issuer, aud: audience, sub: subject, jti, iat: now.as_secs(), exp, aep };
            let token = jwt::sign(&claims, secret)?;
            verify(&policy, token.as_bytes(), now)?;
            Ok(writeln!(out, "{token}")?)
        }
        JwtCommand::Inspect(token) => {
            let token = token.clone().map_or_else(|| text::read(io::stdin(), 4 * JWT_BYTES_MAX as u64), Ok)?;
            inspect(policy, text::trim(&token).as_bytes(), now, out)
        }
    }
}

fn inspect(mut policy: AccessPolicy, token: &[u8], now: Duration, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    for (index, label) in ["header", "claims"].into_iter().enumerate() {
        let part = jwt::part(token, index).unwrap_or_default();
        let object = json::scan(&part).map_err(|_| "the input is not a JWT")?.root;
        writeln!(out, "{label}: {}", printable(object.text))?;
        if let Some(grants) = object.member("aep") {
            TokenGrants::parse(grants.text).map_err(|problem| format!("the JWT's grants are malformed: {problem}"))?;
        }
    }
    if policy.jwt_settings().is_none() {
        return Ok(writeln!(
            out,
            "the token was not verified; to verify it, pass --config with a file that has an [auth.jwt] table"
        )?);
    }
    if let Some(url) = policy.jwks_url() {
        let keys = jwks::fetch(url).map_err(|error| format!("cannot fetch jwks-url: {error}"))?;
        policy = policy.with_keys(url, &keys).unwrap_or(policy);
    }
    Ok(writeln!(out, "valid: expires in {}", humantime::format_duration(verify(&policy, token, now)?))?)
}

/// Checks a token as the relay would. Returns its remaining lifetime.
fn verify(policy: &AccessPolicy, token: &[u8], now: Duration) -> Result<Duration, String> {
    let refusal = |reason| format!("the relay would refuse this token: {reason}");
    if !jwt::is_jwt(token) {
        return Err(refusal("a JWT must have three dot-separated parts and be at most 16 KiB long"));
    }
    let token = policy.verify(token, &ClientUsage::default()).map_err(|fault| refusal(fault.reason()))?;
    policy.check(&token, whole_ms(now)).map_err(|lapse| refusal(lapse.word()))?;
    Ok(Duration::from_secs(token.expires_ms / 1000 - now.as_secs()))
}
