//! The `claim_rules` fuzz target. The first line is the grants of a rule, as JSON. The rest is the payload of a JWT
//! whose signature counts as verified.

use serde::Deserialize;

use super::claim_rules::{grants_for_claims, validate_claim_settings};
use super::claims::JwtClaims;
use super::grants::TokenGrants;
use crate::ops::auth_settings::{ClaimCondition, ClaimRule, ClaimSettings};
use crate::relay::filter::grants::ActivityGrants;
use crate::wire::json::{ObjectWriter, scan};

/// The claims of a simple token, as an independent JSON parser reads them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReferenceClaims {
    aud: String,
    hd: String,
    groups: Vec<String>,
    aep: Option<serde::de::IgnoredAny>,
}

/// Checks that claims give only the grants that the rules promise, in any order, and that a rule never removes a grant.
pub fn fuzz_claim_rules(input: &[u8]) {
    let Some((rule, payload)) = str::from_utf8(input).ok().and_then(|text| text.split_once('\n')) else { return };
    let mut settings = base_claim_settings();
    assert_subject_is_inserted_literally(&settings, rule);
    let Ok(document) = scan(payload.as_bytes()) else { return };
    let granted = evaluate_grants(&settings, payload.as_bytes());
    if let Some(granted) = &granted
        && let Ok(claims) = simd_json::from_slice::<ReferenceClaims>(&mut payload.as_bytes().to_vec())
    {
        assert_eq!((&*claims.aud, &*claims.hd), ("aep-relay", "example.com"));
        let is_member = claims.groups.iter().flat_map(|list| list.split(',')).any(|name| name.trim() == "payments");
        assert!(claims.aep.is_some() || granted.to_principal(Default::default()).inspect == is_member);
    }

    settings.rules.push(ClaimRule { when: Vec::new(), grants: rule.to_owned() });
    if validate_claim_settings(&settings).is_err() {
        return;
    }
    let mut members: Vec<&str> = document.root.members().map(|member| &payload[member.range()]).collect();
    members.reverse();
    let reordered = format!("{{{}}}", members.join(","));
    match (evaluate_grants(&settings, payload.as_bytes()), evaluate_grants(&settings, reordered.as_bytes())) {
        (Some(wider), Some(same)) => {
            assert!(
                wider.is_superset_of(&same) && same.is_superset_of(&wider),
                "the order of claims changed the grants"
            );
            assert!(granted.is_none_or(|granted| wider.is_superset_of(&granted)), "a rule removed a grant");
        }
        (None, None) => {}
        _ => panic!("the order of claims decided whether the token is admitted"),
    }
}

/// Checks that no character of a `sub` acts as JSON, a wildcard or a placeholder.
fn assert_subject_is_inserted_literally(settings: &ClaimSettings, subject: &str) {
    let mut claims = ObjectWriter::default();
    for (name, value) in [("aud", "aep-relay"), ("hd", "example.com"), ("sub", subject)] {
        claims.string(name, value);
    }
    let principal =
        evaluate_grants(settings, &claims.finish()).expect("the token is admitted").to_principal(Default::default());
    let grants = ActivityGrants::for_principal(&principal);
    let prefix = format!("{subject}/");
    assert!(!principal.inspect && grants.read.is_empty() && grants.command.is_empty() && grants.erase.is_empty());
    let is_usable = !subject.is_empty() && !subject.contains(char::is_control);
    for session in [&format!("{prefix}s1"), &prefix.replace('*', "x"), subject, "other/s1"] {
        assert_eq!(
            grants.publish.may_reveal_session(session, None),
            is_usable && session.starts_with(&prefix),
            "{session}"
        );
    }
}

fn evaluate_grants(settings: &ClaimSettings, payload: &[u8]) -> Option<TokenGrants> {
    grants_for_claims(settings, JwtClaims::parse(payload)?, &mut |step| drop(step.to_string())).ok()
}

fn base_claim_settings() -> ClaimSettings {
    let condition = |claim: &str, value: &str| vec![ClaimCondition { claim: claim.into(), values: vec![value.into()] }];
    ClaimSettings {
        audiences: vec!["aep-relay".into()],
        is_audience_optional: false,
        separators: [("groups".into(), ",".into())].into(),
        require: condition("hd", "example.com"),
        grants_claim: Some("aep".into()),
        default_grants: "{}".into(),
        rules: vec![
            ClaimRule { when: condition("groups", "payments"), grants: r#"{"inspect":true}"#.into() },
            ClaimRule { when: Vec::new(), grants: r#"{"publish":[{"session":"{sub}/*"}]}"#.into() },
        ],
    }
}
