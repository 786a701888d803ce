//! A program that embeds a relay keeps control of its process-wide cryptography providers. Each test runs in a child
//! process, because a provider can be installed only once.

use std::sync::atomic::{AtomicBool, Ordering};

use aep_relay::Server;
use jsonwebtoken::crypto::{CryptoProvider, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use serde_json::json;

use crate::fixture::*;
use crate::support::*;

static WAS_CALLED: AtomicBool = AtomicBool::new(false);

static HOST_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(record_call()),
    verifier_factory: |_, _| Err(record_call()),
    key_utils: KeyUtils::new_unimplemented(),
};

fn record_call() -> Error {
    WAS_CALLED.store(true, Ordering::SeqCst);
    ErrorKind::InvalidAlgorithm.into()
}

fn start_embedded_relay(files: &AuthFiles) -> Server {
    let config = files.write_config(HS256);
    Server::builder().set("port", "0").set("cores", "1").set("config", config.to_str().unwrap()).start().unwrap()
}

/// Publishes with a valid and a forged JWT. Each call needs a new `subject`, because the relay caches its results.
#[track_caller]
fn assert_verifies_jwts(relay: &Server, subject: &str) {
    let valid = signed_token(json!({"sub": subject, "aep": {"publish": true}}));
    let forged = format!("{}.{}", valid.rsplit_once('.').unwrap().0, "A".repeat(43));

    for (token, status) in [(valid, 202), (forged, 401)] {
        let headers = [("Content-Type", "application/json"), ("Authorization", &format!("Bearer {token}"))];
        let mut http = Http::connect_to(relay.address().socket_addr().unwrap());
        http.send(request_bytes("POST", "/events", &headers, event(subject, 1).build().as_bytes()));

        assert_eq!(http.read_response().status, status);
    }
}

#[test]
fn the_relay_does_not_call_a_jwt_provider_that_the_host_installed_first() {
    subprocess::run_in_child_process(&[], || {
        HOST_PROVIDER.install_default().unwrap();

        assert_verifies_jwts(&start_embedded_relay(&AuthFiles::new()), "ann");
        assert!(!WAS_CALLED.load(Ordering::SeqCst));
    });
}

#[test]
fn the_host_can_install_its_providers_after_the_relay_has_verified_a_jwt() {
    subprocess::run_in_child_process(&[], || {
        let files = AuthFiles::new();
        let relay = start_embedded_relay(&files);
        assert_verifies_jwts(&relay, "ann");

        assert!(rustls::crypto::CryptoProvider::get_default().is_none());
        assert!(HOST_PROVIDER.install_default().is_ok());

        assert_verifies_jwts(&relay, "bob");
        assert!(!WAS_CALLED.load(Ordering::SeqCst));
    });
}
