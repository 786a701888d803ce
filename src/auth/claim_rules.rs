//! Decides whether the claims of an authentic JWT admit it, and which grants they give it.

use std::fmt;

use super::claims::{ClaimLists, JwtClaims};
use super::grant_template;
use super::grants::{self, TokenGrants};
use super::jwt::TokenError;
use crate::ops::auth_settings::{ClaimCondition, ClaimSettings};
use crate::ops::metrics::TokenRefusal;
use crate::wire::json::{Kind, Value};

const WRONG_AUDIENCE: TokenError =
    TokenError::Invalid(TokenRefusal::Audience, "the JWT's audience (aud) does not include the configured audience");
const UNEXPECTED_AUDIENCE: TokenError = TokenError::Invalid(
    TokenRefusal::Audience,
    "the JWT has an audience (aud), but the relay is configured for tokens without one",
);
const UNMET_REQUIREMENT: TokenError =
    TokenError::Invalid(TokenRefusal::Require, "the JWT's claims do not meet this relay's requirements");
const MALFORMED_GRANTS: TokenError =
    TokenError::Invalid(TokenRefusal::Grants, "the permissions in the JWT's grants claim are malformed");
const UNUSABLE_GRANTS: TokenError =
    TokenError::Invalid(TokenRefusal::Grants, "the JWT's claims give too many grants, or an invalid tenant name");

/// Receives one line for each step of a decision. Only `token inspect` shows them.
pub(crate) type Trace<'a> = dyn FnMut(fmt::Arguments<'_>) + 'a;

/// Checks the default grants and the rules.
pub(super) fn validate_claim_settings(settings: &ClaimSettings) -> Result<(), String> {
    TokenGrants::parse(&settings.default_grants).map_err(|problem| format!("default-grants: {problem}"))?;
    for (number, rule) in (1_usize..).zip(&settings.rules) {
        let sample = grant_template::insert_claims_into_grants(&rule.grants, &|_| vec!["x".into()]);
        sample.and_then(|grants| TokenGrants::parse(&grants)).map_err(|problem| format!("rule {number}: {problem}"))?;
    }
    Ok(())
}

/// Returns the union of a token's own or default grants and the grants of its matching rules.
pub(super) fn grants_for_claims(
    settings: &ClaimSettings,
    claims: JwtClaims<'_>,
    trace: &mut Trace<'_>,
) -> Result<TokenGrants, TokenError> {
    check_audience(settings, claims)?;
    let claims = ClaimLists { claims, separators: &settings.separators };
    if let Some(unmet) = claims.first_unmet_condition(&settings.require) {
        trace(format_args!("require: not met: {}", describe_unmet_condition(unmet, claims)));
        return Err(UNMET_REQUIREMENT);
    }

    let mut parts = vec![own_or_default_grants(settings, claims.claims, trace)?];
    for (number, rule) in (1_usize..).zip(&settings.rules) {
        if let Some(unmet) = claims.first_unmet_condition(&rule.when) {
            trace(format_args!("rule {number}: no match: {}", describe_unmet_condition(unmet, claims)));
            continue;
        }
        let expanded = grant_template::insert_claims_into_grants(&rule.grants, &|name| claims.values_of_claim(name));
        let (Ok(text) | Err(text)) = &expanded;
        trace(format_args!("rule {number}: matches: {text}"));
        parts.push(expanded.map_err(|_| UNUSABLE_GRANTS)?);
    }

    let union = grants::merge_grants(&parts);
    let parsed = TokenGrants::parse(&union);
    trace(format_args!("grants: {}", parsed.as_ref().err().unwrap_or(&union)));
    parsed.map_err(|_| UNUSABLE_GRANTS)
}

/// Parses the value of a grants claim: an object, or a string that holds one as JSON. Returns the JSON text.
pub(crate) fn parse_grants_claim(claim: Value<'_>) -> Result<String, String> {
    let text = claim.string().map_or_else(|| claim.text.to_owned(), String::from);
    if text.is_empty() { Ok("{}".to_owned()) } else { TokenGrants::parse(&text).map(|_| text) }
}

fn own_or_default_grants(
    settings: &ClaimSettings,
    claims: JwtClaims<'_>,
    trace: &mut Trace<'_>,
) -> Result<String, TokenError> {
    if let Some(name) = &settings.grants_claim
        && let Some(claim) = claims.find(name).map_err(|_| MALFORMED_GRANTS)?
    {
        let own = parse_grants_claim(claim);
        let (Ok(text) | Err(text)) = &own;
        trace(format_args!("claim {name}: {text}"));
        return own.map_err(|_| MALFORMED_GRANTS);
    }
    if settings.default_grants != "{}" {
        trace(format_args!("default-grants: {}", settings.default_grants));
    }
    Ok(settings.default_grants.clone())
}

/// Checks `aud`. A token that names an audience is meant for that audience only (RFC 7519 §4.1.3).
fn check_audience(settings: &ClaimSettings, claims: JwtClaims<'_>) -> Result<(), TokenError> {
    let is_absent = |claim: Value<'_>| claim.kind == Kind::Array && claim.elements().next().is_none();
    let has_none = claims.find_non_null("aud").is_ok_and(|claim| claim.is_none_or(is_absent));
    let is_included =
        claims.scalar_values("aud").iter().any(|own| settings.audiences.iter().any(|accepted| accepted == own));
    if is_included || (has_none && settings.is_audience_optional) {
        Ok(())
    } else {
        Err(if settings.audiences.is_empty() { UNEXPECTED_AUDIENCE } else { WRONG_AUDIENCE })
    }
}

/// Describes an unmet condition. The text is only built if it is shown.
fn describe_unmet_condition<'a>(condition: &'a ClaimCondition, claims: ClaimLists<'a>) -> impl fmt::Display + 'a {
    let ClaimCondition { claim, values } = condition;
    fmt::from_fn(move |f| {
        let actual = claims.values_of_claim(claim);
        write!(f, "{claim} must have one of {values:?}, but has {actual:?}")?;
        let mut parts = actual.iter().flat_map(|text| text.split([',', ';', ' ', '|']));
        if parts.any(|part| values.iter().any(|wanted| wanted == part)) {
            write!(f, "; if this claim is a list in one string, add it to separators")?;
        }
        Ok(())
    })
}
