//! Tests which claims admit a token, which grants they give it, and how `token inspect` explains that.

use serde_json::{Value, json};

use super::fixture::{issuer_settings, with_members};
use crate::auth::claim_rules::grants_for_claims;
use crate::auth::claims::JwtClaims;
use crate::auth::jwt::TokenError;
use crate::ops::auth_settings::{ClaimCondition, ClaimRule, ClaimSettings};
use crate::ops::metrics::TokenRefusal;

/// Returns the refusal, if any, and the steps of the decision.
fn evaluate(settings: &ClaimSettings, claims: &str) -> (Option<TokenError>, Vec<String>) {
    let mut steps = Vec::new();
    let claims = JwtClaims::parse(claims.as_bytes()).unwrap();
    let refusal = grants_for_claims(settings, claims, &mut |step| steps.push(step.to_string())).err();
    (refusal, steps)
}

fn with_audience(claims: &Value) -> String {
    with_members(json!({"aud": "relay"}), claims).to_string()
}

#[test]
fn a_token_must_name_the_audience_or_none_if_that_is_optional() {
    for (claims, if_required, if_optional) in [
        (r#"{"aud":"relay"}"#, true, true),
        (r#"{"aud":["other","relay"]}"#, true, true),
        ("{}", false, true),
        (r#"{"aud":null}"#, false, true),
        (r#"{"aud":[]}"#, false, true),
        (r#"{"aud":"other"}"#, false, false),
        (r#"{"aud":["other"]}"#, false, false),
        (r#"{"aud":"relay","aud":"relay"}"#, false, false),
    ] {
        for (is_optional, is_admitted) in [(false, if_required), (true, if_optional)] {
            let issuer = issuer_settings(|issuer| issuer.claims.is_audience_optional = is_optional);
            assert_eq!(evaluate(&issuer.claims, claims).0.is_none(), is_admitted, "{claims} {is_optional}");
        }
    }
}

#[test]
fn a_refused_audience_is_explained_by_whether_one_is_configured() {
    for (audiences, reason) in [(vec!["relay".to_owned()], "does not include"), (Vec::new(), "tokens without one")] {
        let issuer = issuer_settings(|issuer| issuer.claims.audiences = audiences);
        assert!(evaluate(&issuer.claims, r#"{"aud":"other"}"#).0.unwrap().reason().contains(reason));
    }
}

#[test]
fn an_unmet_requirement_suggests_a_separator_only_if_that_would_meet_it() {
    let condition = ClaimCondition { claim: "groups".into(), values: vec!["ops".into()] };
    let issuer = issuer_settings(|issuer| issuer.claims.require.push(condition));

    for (groups, expected, has_advice) in [
        (json!(["dev", "ops"]), None, false),
        (json!("dev,ops"), Some(TokenRefusal::Require), true),
        (json!("dev,sales"), Some(TokenRefusal::Require), false),
    ] {
        let (refusal, steps) = evaluate(&issuer.claims, &with_audience(&json!({"groups": groups})));

        assert_eq!(refusal.map(TokenError::metric_label), expected, "{groups}");
        assert_eq!(steps[0].contains("add it to separators"), has_advice, "{groups}");
    }
}

#[test]
fn default_grants_apply_only_to_a_token_without_a_grants_claim() {
    const READ: &str = r#"{"read":true}"#;

    for (defaults, claims, steps) in [
        ("{}", json!({}), &["grants: {}"][..]),
        (READ, json!({}), &[r#"default-grants: {"read":true}"#, r#"grants: {"read":true}"#]),
        (READ, json!({"aep": ""}), &["claim aep: {}", "grants: {}"]),
        ("{}", json!({"aep": READ}), &[r#"claim aep: {"read":true}"#, r#"grants: {"read":true}"#]),
    ] {
        let issuer = issuer_settings(|issuer| issuer.claims.default_grants = defaults.into());
        assert_eq!(evaluate(&issuer.claims, &with_audience(&claims)).1, steps);
    }
}

#[test]
fn claims_that_give_ambiguous_invalid_or_too_many_grants_are_refused() {
    let rule = ClaimRule { when: Vec::new(), grants: r#"{"tenant":"{team}"}"#.into() };
    let issuer = issuer_settings(|issuer| issuer.claims.rules.push(rule));

    for (claims, expected) in [
        (with_audience(&json!({"team": vec!["t"; 1024]})), None),
        (with_audience(&json!({"team": vec!["t"; 1025]})), Some(TokenRefusal::Grants)),
        (with_audience(&json!({"team": "t".repeat(257)})), Some(TokenRefusal::Grants)),
        (r#"{"aud":"relay","aep":{},"aep":{}}"#.to_owned(), Some(TokenRefusal::Grants)),
    ] {
        assert_eq!(evaluate(&issuer.claims, &claims).0.map(TokenError::metric_label), expected, "{claims}");
    }
}
