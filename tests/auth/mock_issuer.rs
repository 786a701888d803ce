//! A stand-in identity provider on loopback, whose keys and responses a test can change.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{self, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair, RsaPublicKeyComponents};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::Certificate;

/// Serves OpenID discovery, and a key set at `/keys`.
pub struct Issuer {
    pub url: String,
    state: Arc<Mutex<IssuerState>>,
}

#[derive(Default)]
struct IssuerState {
    status: u16,
    body: String,
    fetches: usize,
}

impl Issuer {
    pub fn start(keys: &[Value]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let issuer = Self { url: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        issuer.publish_keys(keys);
        let discovery = json!({"issuer": issuer.url, "jwks_uri": format!("{}/keys", issuer.url)}).to_string();
        let state = Arc::clone(&issuer.state);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let mut state = state.lock().unwrap();
                let (status, body) = match head.first().and_then(|line| line.split(' ').nth(1)) {
                    Some("/keys") => {
                        state.fetches += 1;
                        (state.status, &*state.body)
                    }
                    Some(path) if path.ends_with("/.well-known/openid-configuration") => (200, &*discovery),
                    _ => (404, ""),
                };
                let length = body.len();
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
                );
            }
        });
        issuer
    }

    pub fn publish_keys(&self, keys: &[Value]) {
        self.set_jwks_response(200, &json!({"keys": keys}).to_string());
    }

    pub fn set_jwks_response(&self, status: u16, body: &str) {
        let mut state = self.state.lock().unwrap();
        state.status = status;
        state.body = body.to_owned();
    }

    pub fn key_fetch_count(&self) -> usize {
        self.state.lock().unwrap().fetches
    }

    /// Returns the entry that makes a relay find this issuer's keys through discovery.
    pub fn relay_auth_config(&self) -> String {
        format!("[[auth.jwt]]\nissuer = '{}'\naudience = 'relay'\n", self.url)
    }

    /// Returns the claims of a token that may read everything.
    pub fn read_all_claims(&self) -> Value {
        json!({"iss": self.url, "aud": "relay", "sub": "ann", "iat": unix_time_seconds(), "exp": unix_time_seconds() + 600.0, "aep": {"read": true}})
    }
}

fn encode_jwt(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(sign(message.as_bytes())))
}

/// Returns `object` with the members of `changes`. A `null` removes a member.
pub fn with_json_members_changed(mut object: Value, changes: Value) -> Value {
    let members = object.as_object_mut().unwrap();
    for (name, value) in changes.as_object().unwrap() {
        if value.is_null() {
            members.remove(name)
        } else {
            members.insert(name.clone(), value.clone())
        };
    }
    object
}

/// An Ed25519 key, with its `kid` if it has one.
pub struct EdKey(Ed25519KeyPair, Option<&'static str>);

impl EdKey {
    pub fn new(id: Option<&'static str>) -> Self {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).unwrap();
        Self(Ed25519KeyPair::from_seed_unchecked(&seed).unwrap(), id)
    }

    pub fn jwk(&self) -> Value {
        let key = json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(self.0.public_key())});
        with_json_members_changed(key, json!({"kid": self.1}))
    }

    pub fn sign_jwt(&self, claims: &Value) -> String {
        self.sign_jwt_with_header(json!({}), claims)
    }

    pub fn sign_jwt_with_header(&self, header: Value, claims: &Value) -> String {
        let header = with_json_members_changed(
            with_json_members_changed(json!({"alg": "EdDSA"}), json!({"kid": self.1})),
            header,
        );
        encode_jwt(&header, claims, |message| self.0.sign(message).as_ref().to_vec())
    }
}

/// An RSA key with a certificate. It needs `openssl`.
pub struct RsaKey {
    pair: RsaKeyPair,
    pub certificate: Certificate,
}

impl RsaKey {
    pub fn new() -> Self {
        let certificate = Certificate::issue("rsa:2048", 2);
        let der = PrivatePkcs8KeyDer::from_pem_file(&certificate.key).unwrap();
        Self { pair: RsaKeyPair::from_pkcs8(der.secret_pkcs8_der()).unwrap(), certificate }
    }

    pub fn modulus(&self) -> Vec<u8> {
        RsaPublicKeyComponents::<Vec<u8>>::from(self.pair.public()).n
    }

    pub fn jwk(&self, members: Value) -> Value {
        with_json_members_changed(
            json!({"kty": "RSA", "kid": "k1", "n": URL_SAFE_NO_PAD.encode(self.modulus()), "e": "AQAB"}),
            members,
        )
    }

    pub fn x5c_certificate_chain(&self) -> Value {
        json!([STANDARD.encode(self.certificate.to_der())])
    }

    /// Signs with RS256, or with PS256 if the header says so.
    pub fn sign_jwt(&self, header: Value, claims: &Value) -> String {
        let header = with_json_members_changed(json!({"alg": "RS256", "kid": "k1"}), header);
        let padding: &dyn RsaEncoding =
            if header["alg"] == "PS256" { &signature::RSA_PSS_SHA256 } else { &signature::RSA_PKCS1_SHA256 };
        encode_jwt(&header, claims, |message| {
            let mut tag = vec![0; self.pair.public().modulus_len()];
            self.pair.sign(padding, &SystemRandom::new(), message, &mut tag).unwrap();
            tag
        })
    }
}
