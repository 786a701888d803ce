//! `aep-relay token sign` and `aep-relay token inspect`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use simd_json::OwnedValue;

use crate::auth::claim_rules::{self, Trace};
use crate::auth::client_usage::ClientUsage;
use crate::auth::grants::TokenGrants;
use crate::auth::policy::AccessPolicy;
use crate::auth::{jwks, jwt};
use crate::base::text_encoding;
use crate::base::time::whole_ms;
use crate::cli::JwtCommand;
use crate::client::terminal_escaping::escape_unprintable;
use crate::ops::auth::{JWT_BYTES_MAX, hash_token};
use crate::ops::auth_settings::{KeySource, NamedToken};
use crate::ops::config::Config;
use crate::wire::json;

const NOT_A_JWT: &str = "the input is not a JWT";
const UNKNOWN_TOKEN: &str = "the input is not a JWT, and matches no [[auth.token]] entry in the file of --config";

#[derive(Serialize)]
struct IssuedClaims<'a> {
    iss: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    aud: Option<&'a String>,
    sub: &'a str,
    jti: String,
    iat: u64,
    exp: u64,
    /// The grants claim under its configured name, if there is one.
    #[serde(flatten)]
    grants: BTreeMap<&'a str, OwnedValue>,
}

pub(super) fn run(command: &JwtCommand, config: &Config, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let policy = AccessPolicy::new(config.auth.as_ref(), &ClientUsage::default())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    match command {
        JwtCommand::Sign { subject, grants, lifetime } => {
            Ok(writeln!(out, "{}", sign_token(&policy, subject, grants.as_deref(), now, *lifetime)?)?)
        }
        JwtCommand::Inspect { token } => {
            let token = token
                .clone()
                .filter(|token| token != "-")
                .map_or_else(|| text_encoding::read_and_decode(io::stdin(), 4 * JWT_BYTES_MAX as u64), Ok)?;
            let token = text_encoding::trim_bom_and_whitespace(&token).as_bytes();

            // The relay also tries named tokens first, so one may look like a JWT.
            let hash = hash_token(token);
            match config.auth.iter().flat_map(|auth| &auth.tokens).find(|named| named.hash == hash) {
                Some(named) => Ok(print_named_token(named, out)?),
                None if config.is_explicitly_set("config") => {
                    print_jwt_inspection(policy, token, now, UNKNOWN_TOKEN, out)
                }
                None => print_jwt_inspection(policy, token, now, NOT_A_JWT, out),
            }
        }
    }
}

/// Signs a token as the first issuer that has a secret.
fn sign_token(
    policy: &AccessPolicy,
    sub: &str,
    grants: Option<&str>,
    now: Duration,
    lifetime: Duration,
) -> Result<String, Box<dyn Error>> {
    let signer = policy.issuers().iter().find_map(|issuer| match &issuer.settings.keys {
        KeySource::Secret(secret) => Some((&issuer.settings, secret)),
        _ => None,
    });
    let (settings, secret) = signer
        .ok_or("cannot sign a token without a secret; pass --config with a file that sets secret-file in [auth.jwt]")?;

    let mut claims = IssuedClaims {
        iss: &settings.issuer,
        aud: settings.claims.audiences.first(),
        sub,
        jti: uuid::Uuid::new_v4().to_string(),
        iat: now.as_secs(),
        exp: whole_ms(now.saturating_add(lifetime)).div_ceil(1000),
        grants: BTreeMap::new(),
    };

    if let Some(grants) = grants {
        TokenGrants::parse(grants).map_err(|problem| format!("--grants: {problem}"))?;
        let name = settings.claims.grants_claim.as_deref().ok_or("--grants: the issuer sets grants-claim = false")?;
        claims.grants.insert(name, simd_json::to_owned_value(&mut Vec::from(grants))?);
    }

    let token = jwt::sign(&claims, secret)?;
    verify_and_get_lifetime(policy, token.as_bytes(), now, &mut |_| {})?;
    Ok(token)
}

fn print_named_token(token: &NamedToken, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "principal: token:{}", escape_unprintable(&token.name))?;
    writeln!(out, "grants: {}", escape_unprintable(&token.grants))?;
    writeln!(out, "valid: does not expire")
}

fn print_jwt_inspection(
    mut policy: AccessPolicy,
    token: &[u8],
    now: Duration,
    error_if_malformed: &'static str,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let wrong_form = jwt::check_parts_and_size(token).err().filter(|_| jwt::is_jwt(token));
    let reason_if_malformed = wrong_form.map_or(error_if_malformed, jwt::TokenError::reason);
    for (index, label) in ["header", "claims"].into_iter().enumerate() {
        let part = jwt::decode_unverified_part(token, index).unwrap_or_default();
        let object = json::scan(&part).map_err(|_| reason_if_malformed)?.root;
        writeln!(out, "{label}: {}", escape_unprintable(object.text))?;
        if policy.issuers().is_empty()
            && let Some(grants) = object.member("aep")
        {
            claim_rules::parse_grants_claim(grants)
                .map_err(|problem| format!("the JWT's grants are malformed: {problem}"))?;
        }
    }

    if policy.issuers().is_empty() {
        return Ok(writeln!(
            out,
            "the token was not verified; to verify it, pass --config with a file that has an [auth.jwt] table"
        )?);
    }

    if let Some(remote) = policy.remote_keys_for_token(token).cloned() {
        let keys =
            jwks::fetch(&remote).map_err(|error| format!("cannot fetch the keys: {}", escape_unprintable(&error)))?;
        policy = policy.with_keys(&remote, &keys).unwrap_or(policy);
    }

    let mut steps = Vec::new();
    let lifetime = verify_and_get_lifetime(&policy, token, now, &mut |step| steps.push(step.to_string()));
    for step in steps {
        writeln!(out, "{}", escape_unprintable(&step))?;
    }
    Ok(writeln!(out, "valid: expires in {}", humantime::format_duration(lifetime?))?)
}

/// Checks a token as the relay would. Returns its remaining lifetime.
fn verify_and_get_lifetime(
    policy: &AccessPolicy,
    token: &[u8],
    now: Duration,
    trace: &mut Trace<'_>,
) -> Result<Duration, String> {
    let refusal = |reason| format!("the relay would refuse this token: {reason}");
    jwt::check_parts_and_size(token).map_err(|error| refusal(error.reason()))?;
    let verified = policy.verify_jwt(token, &ClientUsage::default(), whole_ms(now), trace);
    let token = verified.map_err(|error| refusal(error.reason()))?;
    trace(format_args!("principal: {}", token.principal.name));
    policy.check_token_still_valid(&token, whole_ms(now)).map_err(|lapse| refusal(lapse.as_str()))?;
    Ok(Duration::from_secs(token.expires_ms / 1000 - now.as_secs()))
}
