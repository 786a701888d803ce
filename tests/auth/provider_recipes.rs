//! The provider recipes in `docs/guide/security.md`, on tokens and key sets with the members that each provider
//! documents.
//!
//! No provider is contacted: each recipe gets a `jwks-url` on loopback, which turns discovery off.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::mock_issuer::*;

const ZITADEL_ROLES: &str = "urn:zitadel:iam:org:project:roles";

struct Recipe {
    heading: &'static str,
    /// The members of the JWK besides `kty`, `kid`, `n` and `e`.
    jwk: Value,
    header: Value,
    claims: Value,
    /// A session that the token may publish to, and one that it may not.
    sessions: [&'static str; 2],
    /// Changes to the claims, each with the status of publishing to the first session.
    variants: Vec<(Value, u16)>,
}

fn provider_recipe_cases(key: &RsaKey) -> [Recipe; 8] {
    let id = "5f0c3a52-6a0e-4d0b-9b53-0c1f6f1d2a11";
    let tenant = "aaaabbbb-0000-cccc-1111-dddd2222eeee";
    let google = "1234567890-abc.apps.googleusercontent.com";
    [
        Recipe {
            heading: "Keycloak",
            jwk: json!({"alg": "RS256", "use": "sig", "x5c": key.x5c_certificate_chain(), "x5t": "t", "x5t#S256": "t"}),
            header: json!({"typ": "JWT"}),
            claims: json!({
                "iss": "https://keycloak.example.com/realms/main", "aud": ["aep-relay", "account"], "sub": id, "jti": id,
                "typ": "Bearer", "azp": "console", "sid": id, "acr": "1", "scope": "openid email profile",
                "realm_access": {"roles": ["offline_access", "payments"]},
                "resource_access": {"account": {"roles": ["view-profile"]}},
                "email_verified": true, "preferred_username": "user",
            }),
            sessions: ["pay-1", "ops-1"],
            variants: vec![
                (json!({"realm_access": {"roles": ["offline_access"]}}), 403),
                (json!({"aud": "account"}), 401),
                (json!({"typ": "ID", "aud": "aep-relay", "azp": "aep-relay", "scope": null}), 202),
                (json!({"typ": "Refresh"}), 401),
            ],
        },
        // Auth0's ID tokens have no `permissions`, so oauth2-proxy, which forwards them, needs a custom claim.
        Recipe {
            heading: "Auth0",
            jwk: json!({"alg": "RS256", "use": "sig", "x5c": key.x5c_certificate_chain(), "x5t": "t"}),
            header: json!({"typ": "JWT"}),
            claims: json!({
                "iss": "https://example.eu.auth0.com/", "sub": "auth0|123456", "azp": "client",
                "aud": ["https://relay.example.com", "https://example.eu.auth0.com/userinfo"],
                "scope": "openid profile", "permissions": ["run:payments"],
            }),
            sessions: ["pay-1", "ops-1"],
            variants: vec![(json!({"permissions": []}), 403), (json!({"aud": "client"}), 401)],
        },
        // The recipe matches `roles`, because Entra omits `groups` for a user in many groups.
        Recipe {
            heading: "Microsoft Entra ID",
            jwk: json!({
                "use": "sig", "x5t": "k1", "x5c": key.x5c_certificate_chain(), "cloud_instance_name": "microsoftonline.com",
                "issuer": format!("https://login.microsoftonline.com/{tenant}/v2.0"),
            }),
            header: json!({"typ": "JWT"}),
            claims: json!({
                "iss": format!("https://login.microsoftonline.com/{tenant}/v2.0"), "tid": tenant, "ver": "2.0",
                "aud": "00001111-aaaa-2222-bbbb-3333cccc4444", "nbf": unix_time_seconds() as u64, "aio": "AXQAi/8I", "azp": id,
                "azpacr": "0", "oid": id, "sub": "pairwise-subject", "uti": "id", "scp": "access_as_user",
                "roles": ["Payments"],
            }),
            sessions: ["pay-1", "ops-1"],
            variants: vec![
                (json!({"roles": null}), 403),
                (json!({"iss": format!("https://login.microsoftonline.com/{id}/v2.0"), "tid": id}), 401),
            ],
        },
        Recipe {
            heading: "Google",
            jwk: json!({"alg": "RS256", "use": "sig"}),
            header: json!({"typ": "JWT"}),
            claims: json!({
                "iss": "https://accounts.google.com", "azp": google, "aud": google, "sub": "100000000000000000001",
                "hd": "example.com", "email": "user@example.com", "email_verified": true, "at_hash": "h", "nonce": "n",
            }),
            sessions: ["100000000000000000001/1", "user@example.com/1"],
            variants: vec![
                (json!({"iss": "accounts.google.com", "email_verified": "true"}), 202),
                (json!({"hd": null}), 401),
                (json!({"email_verified": false}), 401),
                (json!({"email": "renamed@example.com"}), 202),
                (json!({"sub": "100000000000000000002"}), 403),
            ],
        },
        // An access token has an `aud` only if it was requested for a `resource`, so the recipe accepts both kinds and
        // requires the app client's ID. A user pool has either the original issuer or one that starts with `issuer-`.
        // Discovery uses the first in the list.
        Recipe {
            heading: "Amazon Cognito",
            jwk: json!({"alg": "RS256", "use": "sig", "kid": "a+b/c="}),
            header: json!({"kid": "a+b/c="}),
            claims: json!({
                "iss": "https://cognito-idp.eu-west-1.amazonaws.com/eu-west-1_example", "sub": id, "version": 2,
                "cognito:groups": ["payments"], "client_id": "1example23456789", "origin_jti": id, "event_id": id,
                "token_use": "access", "scope": "openid profile", "auth_time": unix_time_seconds() as u64, "jti": id, "username": "user",
            }),
            sessions: ["pay-1", "ops-1"],
            variants: vec![
                (json!({"cognito:groups": null}), 403),
                (json!({"client_id": "another"}), 401),
                (json!({"aud": "https://relay.example.com"}), 202),
                (json!({"aud": "https://other.example.com"}), 401),
                (json!({"iss": "https://issuer-cognito-idp.eu-west-1.amazonaws.com/eu-west-1_example"}), 202),
                (json!({"token_use": "id", "aud": "1example23456789", "client_id": null}), 401),
            ],
        },
        Recipe {
            heading: "Zitadel",
            jwk: json!({"alg": "RS256", "use": "sig"}),
            header: json!({"typ": "JWT"}),
            claims: json!({
                "iss": "https://example.zitadel.cloud", "aud": ["234567890123456789", "123456789012345678"], "jti": id,
                "sub": "345678901234567890", ZITADEL_ROLES: {"payments": {"456": "example.zitadel.cloud"}},
            }),
            sessions: ["pay-1", "ops-1"],
            variants: vec![
                (json!({ZITADEL_ROLES: [{"payments": {"456": "example.zitadel.cloud"}}]}), 202),
                (json!({ZITADEL_ROLES: {"search": {"payments": "example.zitadel.cloud"}}}), 403),
                (json!({ZITADEL_ROLES: {"payments": false}}), 403),
                (json!({"aud": {"123456789012345678": {}}}), 401),
            ],
        },
        Recipe {
            heading: "SPIFFE",
            jwk: json!({"use": "jwt-svid"}),
            header: json!({"typ": "JWT"}),
            claims: json!({"aud": ["aep-relay"], "sub": "spiffe://example.org/payments/agent"}),
            sessions: ["pay-1", "ops-1"],
            variants: vec![
                (json!({"sub": "spiffe://example.org/search/agent"}), 403),
                (json!({"sub": "spiffe://example.org.test/payments/agent"}), 401),
                (json!({"iss": "https://other.example.org"}), 401),
            ],
        },
        // The recipe requires the organization's ID, because its name can pass to someone else.
        Recipe {
            heading: "GitHub Actions",
            jwk: json!({"alg": "RS256", "use": "sig", "x5c": key.x5c_certificate_chain(), "x5t": "t"}),
            header: json!({"typ": "JWT", "x5t": "t"}),
            claims: json!({
                "iss": "https://token.actions.githubusercontent.com", "aud": "aep-relay", "jti": id, "nbf": unix_time_seconds() as u64,
                "sub": "repo:example/app:ref:refs/heads/main", "ref": "refs/heads/main", "ref_type": "branch",
                "repository": "example/app", "repository_id": "74", "repository_owner": "example",
                "repository_owner_id": "123456", "run_id": "1", "event_name": "push", "head_ref": "", "base_ref": "",
            }),
            sessions: ["ci/example/app/1", "ci/example/app2/1"],
            variants: vec![(json!({"repository_owner_id": "654321"}), 401)],
        },
    ]
}

/// Returns the first TOML block under a heading.
fn documented_config(heading: &str) -> &'static str {
    let (_, section) = include_str!("../../docs/guide/security.md").split_once(&format!("\n### {heading}\n")).unwrap();
    section.split_once("```toml\n").unwrap().1.split_once("```").unwrap().0
}

#[test]
#[ignore = "needs other programs"]
fn each_provider_recipe_admits_its_own_users_only() {
    let key = RsaKey::new();
    for Recipe { heading, jwk, header, claims, sessions, variants } in provider_recipe_cases(&key) {
        let encryption_key = key.jwk(json!({"kid": "k0", "use": "enc", "alg": "RSA-OAEP"}));
        let issuer = Issuer::start(&[encryption_key, key.jwk(jwk)]);
        let recipe = documented_config(heading).strip_prefix("[[auth.jwt]]\n").unwrap();
        assert!(!recipe.contains("[[auth.jwt]]"), "a second issuer would fetch from the real provider");
        let recipe = recipe.replace("jwks-url", "# jwks-url");
        let server = AuthRelay::start(&format!("[[auth.jwt]]\njwks-url = '{}/keys'\n{recipe}", issuer.url));
        let claims = with_json_members_changed(
            claims,
            json!({"iat": unix_time_seconds() as u64, "exp": unix_time_seconds() as u64 + 300}),
        );
        let token = key.sign_jwt(header.clone(), &claims);
        assert_eq!(sessions.map(|session| server.may_publish(&token, session)), [true, false], "{heading}");
        for (changes, status) in variants {
            let token = key.sign_jwt(header.clone(), &with_json_members_changed(claims.clone(), changes.clone()));
            let response = server.request_and_read_response(
                &token,
                "POST /events",
                &crate::support::event(sessions[0], 2).build(),
            );
            assert_eq!(response.status, status, "{heading}: {changes}");
        }
        assert!(!server.relay.stderr().contains("no require"), "{heading}");
    }
}

#[test]
fn a_spiffe_bundles_certificate_authorities_do_not_verify_jwts() {
    // The relay uses only the bundle's `jwt-svid` keys.
    let files = AuthFiles::new();
    let [authority, signer] = [None, Some("k1")].map(EdKey::new);
    let keys = [
        with_json_members_changed(authority.jwk(), json!({"use": "x509-svid"})),
        with_json_members_changed(signer.jwk(), json!({"use": "jwt-svid"})),
    ];
    let bundle = json!({"keys": keys, "spiffe_sequence": 1, "spiffe_refresh_hint": 300});
    std::fs::write(files.0.join("bundle"), bundle.to_string()).unwrap();
    let config = documented_config("SPIFFE").replace("jwks-url", "jwks-file = 'DIR/bundle'\n#");
    let server = AuthRelay::start_with(files, &config, |_| {});
    let claims =
        json!({"aud": "aep-relay", "sub": "spiffe://example.org/payments/agent", "exp": unix_time_seconds() + 300.0});
    assert!(server.may_publish(&signer.sign_jwt(&claims), "pay-1"));
    assert_eq!(server.request_status(&authority.sign_jwt(&claims), "POST /events"), 401);
}
