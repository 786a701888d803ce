//! Tests which responses, URLs and proxies a download of keys accepts.

use serde_json::json;

use super::fixture::KEY;
use super::mock_provider::MockProvider;
use crate::auth::jwks::{fetch, validate_proxy_url};
use crate::ops::auth_settings::{KeyLocation, RemoteKeys};

#[test]
fn keys_are_accepted_only_with_status_200_and_up_to_one_mebibyte() {
    let provider = MockProvider::start("http", &[]);
    let keys = KEY.jwk().to_string();
    let [large, oversized] = [(1 << 20) - 1, (1 << 20) + 1].map(|bytes| keys.clone() + &" ".repeat(bytes - keys.len()));

    for (status, body, is_accepted) in
        [(200, &keys, true), (203, &keys, false), (500, &keys, false), (200, &large, true), (200, &oversized, false)]
    {
        provider.set_response("/keys", status, body);
        assert_eq!(fetch(&provider.remote_keys()).is_ok(), is_accepted, "{status}, {} bytes", body.len());
    }
}

#[test]
fn discovery_must_name_its_issuer_and_must_not_weaken_the_transport() {
    let [plain, secure] = ["http", "https"].map(|scheme| MockProvider::start(scheme, &[KEY]));
    // A URL with a user name does not count as loopback.
    let not_loopback = plain.url.replace("//", "//user@");

    let bad_port = "https://127.0.0.1:80800".to_owned();

    for (provider, named_issuer, keys_origin, problem) in [
        (&plain, &plain.url, &plain.url, None),
        (&plain, &plain.url, &secure.url, None),
        (&secure, &secure.url, &secure.url, None),
        (&secure, &secure.url, &plain.url, Some("must use https://")),
        (&plain, &plain.url, &not_loopback, Some("must use https://")),
        (&secure, &secure.url, &bad_port, Some("a port of up to 65535")),
        (&plain, &secure.url, &plain.url, Some("calls itself")),
    ] {
        let document = json!({"issuer": named_issuer, "jwks_uri": format!("{keys_origin}/keys")});
        provider.set_response("/.well-known/openid-configuration", 200, &document.to_string());

        let fetched =
            fetch(&RemoteKeys { location: KeyLocation::Discovery(provider.url.clone()), ..provider.remote_keys() });

        match problem {
            None => assert_eq!(fetched.unwrap().len(), 1),
            Some(problem) => assert!(fetched.unwrap_err().contains(problem), "{document}"),
        }
    }
}

#[test]
fn only_https_requests_go_through_the_proxy() {
    let [plain, secure, proxy] = ["http", "https", "http"].map(|scheme| MockProvider::start(scheme, &[KEY]));
    let fetch_from = |from: &MockProvider| fetch(&RemoteKeys { proxy: Some(proxy.url.clone()), ..from.remote_keys() });

    assert!(fetch_from(&plain).is_ok());
    assert!(proxy.take_requests().is_empty());

    assert!(fetch_from(&secure).is_err(), "the mock refuses to open a tunnel");
    assert!(proxy.take_requests()[0][0].starts_with(&secure.url.replace("https://", "CONNECT ")));
}

#[test]
fn a_socks_proxy_is_refused() {
    let proxy = MockProvider::start("http", &[]);

    for (scheme, is_valid) in [("http", true), ("https", true), ("socks5", false)] {
        let remote = RemoteKeys { proxy: Some(proxy.url.replace("http", scheme)), ..proxy.remote_keys() };
        assert_eq!(validate_proxy_url(&remote).is_ok(), is_valid, "{scheme}");
    }
}

#[test]
fn the_bearer_token_file_is_read_for_each_fetch() {
    let provider = MockProvider::start("http", &[KEY]);
    let path = std::env::temp_dir().join(format!("aep-relay-bearer-{}", uuid::Uuid::new_v4()));
    let remote = RemoteKeys { bearer_file: Some(path.clone()), ..provider.remote_keys() };

    for token in ["first", "second"] {
        std::fs::write(&path, format!("{token}\n")).unwrap();
        fetch(&remote).unwrap();
        assert!(provider.take_requests()[0].contains(&format!("authorization: Bearer {token}")));
    }

    std::fs::remove_file(&path).unwrap();
    assert!(fetch(&remote).unwrap_err().contains("cannot read bearer-token-file"));
}
