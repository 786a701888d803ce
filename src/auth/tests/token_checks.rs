//! Tests the checks of a JWT's header, signature and registered claims.

use serde_json::{Value, json};

use super::fixture::*;
use crate::auth::jwt::{TokenError, UnverifiedJwt, check_parts_and_size, sign};
use crate::auth::keys::from_jwks;
use crate::ops::auth::JWT_BYTES_MAX;
use crate::ops::metrics::TokenRefusal::{self, Kind, Malformed, NotYetValid, Signature, UnknownKey};

/// Returns why `token` is refused 1000 seconds after 1970, or `None` if it is accepted.
fn refusal(key_set: &Value, token: &str) -> Option<TokenRefusal> {
    let keys = from_jwks(key_set.to_string().as_bytes()).unwrap();
    let verified = UnverifiedJwt::decode(token.as_bytes()).and_then(|jwt| jwt.verify(&keys, 1_000_000));
    verified.err().map(TokenError::metric_label)
}

#[test]
fn a_jwt_has_three_parts_and_a_limited_size() {
    let longest = format!("..{}", "a".repeat(JWT_BYTES_MAX - 2));
    assert_eq!(check_parts_and_size(longest.as_bytes()), Ok(()));

    for token in ["a.b", "a.b.c.d", &format!("{longest}a")] {
        assert!(check_parts_and_size(token.as_bytes()).is_err(), "{} bytes", token.len());
    }
}

#[test]
fn the_header_must_describe_a_signed_bearer_token() {
    for (header, expected) in [
        (json!({"typ": "at+jwt"}), None),
        (json!({"alg": "Ed25519"}), None),
        (json!({"alg": "none"}), Some(Malformed)),
        (json!({"alg": null}), Some(Malformed)),
        (json!({"alg": "ES256"}), Some(Signature)),
        (json!({"crit": ["b64"]}), Some(Malformed)),
        (json!({"typ": "application/Logout+JWT"}), Some(Kind)),
    ] {
        assert_eq!(refusal(&KEY.jwk(), &KEY.sign_with_header(&header, &json!({}))), expected, "{header}");
    }
}

#[test]
fn a_missing_or_misencoded_signature_is_a_wrong_signature() {
    let token = KEY.sign(&json!({}));
    let (message, _) = token.rsplit_once('.').unwrap();

    for token in [format!("{message}."), format!("{message}.!"), format!("{token}==")] {
        assert_eq!(refusal(&KEY.jwk(), &token), Some(Signature), "{token}");
        assert_eq!(refusal(&EdKey(2).jwk(), &token), Some(UnknownKey), "{token}");
    }
}

#[test]
fn the_header_and_the_claims_must_be_json_objects() {
    // Deserializing alone would read this array as the fields of a header.
    let header = json!(["EdDSA", null, null, null]);
    let token = encode_jwt(&header, &json!({}), |message| KEY.pair().sign(message).as_ref().to_vec());
    assert_eq!(refusal(&KEY.jwk(), &token), Some(Malformed));

    for (claims, is_valid) in [("{}", true), ("[]", false), ("{", false)] {
        let token = format!("{}.{}.", base64url(r#"{"alg":"EdDSA"}"#), base64url(claims));
        assert_eq!(UnverifiedJwt::decode(token.as_bytes()).unwrap().claims().is_ok(), is_valid, "{claims}");
    }
}

#[test]
fn registered_claims_must_be_well_formed_and_describe_a_current_bearer_token() {
    for (claims, expected) in [
        (json!({"exp": null}), Some(Malformed)),
        (json!({"exp": "2000"}), Some(Malformed)),
        (json!({"nbf": -1}), Some(Malformed)),
        (json!({"nbf": 1060}), None),
        (json!({"nbf": 1061}), Some(NotYetValid)),
        (json!({"sub": null}), None),
        (json!({"sub": "s".repeat(256)}), None),
        (json!({"sub": "s".repeat(257)}), Some(Malformed)),
        (json!({"sub": ""}), Some(Malformed)),
        (json!({"sub": "a\nb"}), Some(Malformed)),
        (json!({"sub": 7}), Some(Malformed)),
        (json!({"jti": 7}), Some(Malformed)),
        (json!({"cnf": {"jkt": "thumbprint"}}), Some(Kind)),
        (json!({"events": {"http://schemas.openid.net/event/backchannel-logout": {}}}), Some(Kind)),
        (json!({"events": {"other": {}}}), None),
    ] {
        assert_eq!(refusal(&KEY.jwk(), &KEY.sign(&claims)), expected, "{claims}");
    }
}

#[test]
fn a_key_is_tried_unless_both_it_and_the_token_have_ids_that_differ() {
    for (key_id, token_id, signer, expected) in [
        (Some("a"), Some("a"), KEY, None),
        (None, Some("a"), KEY, None),
        (Some(""), Some("a"), KEY, None),
        (Some("a"), None, KEY, None),
        (Some("a"), Some(""), KEY, None),
        (Some("a"), Some("b"), KEY, Some(UnknownKey)),
        (Some("a"), Some("a"), EdKey(2), Some(Signature)),
    ] {
        let jwk = with_members(KEY.jwk(), &json!({"kid": key_id}));
        let token = signer.sign_with_header(&json!({"kid": token_id}), &json!({}));

        assert_eq!(refusal(&jwk, &token), expected, "{key_id:?} {token_id:?}");
    }
}

#[test]
fn at_most_100_keys_are_tried_for_a_token_without_a_key_id() {
    let token = KEY.sign_with_header(&json!({"kid": null}), &json!({}));

    for (others, expected) in [(99, None), (100, Some(Signature))] {
        let keys = [vec![EdKey(2).jwk(); others], vec![KEY.jwk()]].concat();
        assert_eq!(refusal(&keys.into(), &token), expected, "{others}");
    }
}

#[test]
fn a_signed_token_has_the_standard_header_and_compact_claims() {
    let claims = json!({"aep": {"read": true}, "exp": 1_799_082_545, "sub": ('\0'..='é').collect::<String>()});
    let message = format!("eyJ0eXAiOiJKV1QiLCJhbGciOiJIUzI1NiJ9.{}", base64url(claims.to_string()));
    let tag = ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, b"secret"), message.as_bytes());

    assert_eq!(sign(&claims, "secret").unwrap(), format!("{message}.{}", base64url(tag)));
}
