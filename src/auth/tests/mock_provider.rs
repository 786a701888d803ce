//! An identity provider on loopback, which records the requests that it receives.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use super::fixture::{CA, CERTIFICATE, EdKey, RSA_KEY};
use crate::ops::auth_settings::{KeyLocation, RemoteKeys};

pub(in crate::auth) struct MockProvider {
    pub(super) url: String,
    state: Arc<Mutex<ProviderState>>,
}

#[derive(Default)]
struct ProviderState {
    /// The status and body for each path. Other paths get 404.
    responses: BTreeMap<String, (u16, String)>,
    requests: Vec<Vec<String>>,
}

impl MockProvider {
    /// Starts a provider that lists `keys` at `/keys`. `scheme` is `http` or `https`.
    pub(in crate::auth) fn start(scheme: &'static str, keys: &[EdKey]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let provider = Self { url: format!("{scheme}://{}", listener.local_addr().unwrap()), state: Arc::default() };
        provider.publish_keys(keys);

        let state = Arc::clone(&provider.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().map(Result::unwrap) {
                match scheme {
                    "https" => serve(StreamOwned::new(tls_connection(), stream), &state),
                    _ => serve(stream, &state),
                }
            }
        });
        provider
    }

    pub(in crate::auth) fn publish_keys(&self, keys: &[EdKey]) {
        self.set_response("/keys", 200, &Value::from_iter(keys.iter().map(|key| key.jwk())).to_string());
    }

    pub(in crate::auth) fn set_response(&self, path: &str, status: u16, body: &str) {
        self.state.lock().unwrap().responses.insert(path.into(), (status, body.into()));
    }

    /// Returns the lines of each request head that has arrived since the last call.
    pub(in crate::auth) fn take_requests(&self) -> Vec<Vec<String>> {
        std::mem::take(&mut self.state.lock().unwrap().requests)
    }

    /// Returns the settings that fetch `/keys` and trust this provider's CA.
    pub(in crate::auth) fn remote_keys(&self) -> RemoteKeys {
        RemoteKeys {
            location: KeyLocation::Url(format!("{}/keys", self.url)),
            roots: Some(vec![CertificateDer::from_pem_slice(CA.as_bytes()).unwrap()]),
            proxy: None,
            bearer_file: None,
        }
    }
}

#[allow(deprecated, reason = "a mock on loopback needs no post-quantum key exchange")]
fn tls_connection() -> ServerConnection {
    let chain = vec![CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(RSA_KEY.as_bytes()).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    ServerConnection::new(Arc::new(builder.with_single_cert(chain, key).unwrap())).unwrap()
}

fn serve(mut stream: impl Read + Write, state: &Mutex<ProviderState>) {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { return };

    let mut state = state.lock().unwrap();
    let (status, body) = state.responses.get(path).cloned().unwrap_or((404, String::new()));
    state.requests.push(head);

    let response = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    // The client may close the connection as soon as it has read the status.
    let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.flush());
}
