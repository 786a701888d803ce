//! Accesses dead letters through a running relay's HTTP API.

use std::error::Error;

use super::{DeadLetterError, DeadLetterFilter, DeadLetterSource};
use crate::client::http_client::{
    HttpClient, HttpSendError, RelayRequest, percent_encode, tls_config_for_local_store_owner,
};
use crate::client::relay_access::RelayAccess;
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;
#[cfg(feature = "client")]
use crate::ops::tls::advice::explain_certificate_error;
use crate::wire::json::value_at;

/// A client of the dead letter API.
pub(super) struct DeadLetterClient {
    http: HttpClient,
    authorization: Option<String>,
}

impl DeadLetterClient {
    /// Creates a client for the `address` in the data directory's lock file or in a store's lease.
    pub(super) fn new(address: &str, config: &Config) -> Self {
        let secure = address.strip_prefix("https://");
        let url = RelayUrl::from_listen_address(secure.unwrap_or(address)).with_tls(secure.is_some());
        let client = Self::from_url(&url, config);

        match secure.and_then(tls_config_for_local_store_owner) {
            Some(tls) => Self { http: HttpClient::new(url, tls), ..client },
            None => client,
        }
    }

    pub(super) fn from_url(url: &RelayUrl, config: &Config) -> Self {
        let access = RelayAccess::find(url, config);
        let tls = https_client_tls::tls_config_with_roots(&access.load_roots());
        Self { http: HttpClient::new(access.url, tls), authorization: access.token.as_ref().map(Token::authorization) }
    }

    /// Sends a request for `target` below `/aep/api/dlq`, and returns the response body.
    fn send(&self, method: &str, target: &str) -> Result<Vec<u8>, Box<dyn Error>> {
        let url = self.http.url();
        let target = format!("/aep/api/dlq{target}");
        let unreachable = |error| describe_transport_error(url, &error);
        let sent = self.http.send(RelayRequest::new(method, &target), self.authorization.as_deref());
        let mut response = sent.map_err(|error| match error {
            HttpSendError::Invalid(error) => error.to_string(),
            HttpSendError::Transport(error) => unreachable(error),
        })?;
        let body = response.body_mut().with_config().limit(u64::MAX).read_to_vec().map_err(unreachable)?;
        let status = response.status();
        if status.is_success() {
            return Ok(body);
        }
        let refusal = String::from_utf8_lossy(&body);
        let message = value_at(&refusal, 0).and_then(|refusal| refusal.member("error")?.member("message")?.string());
        // Errors from the gateway, such as 401, have another format.
        let why = message.unwrap_or_else(|| (&*refusal).into());
        let message = format!("the relay at {url} returned status {status}: {why}");
        Err(if matches!(status.as_u16(), 404 | 409) { DeadLetterError(message).into() } else { message.into() })
    }
}

fn describe_transport_error(url: &RelayUrl, error: &impl Error) -> String {
    #[cfg(feature = "client")]
    if let Some(advice) = explain_certificate_error(&url.to_string(), &error.to_string()) {
        return advice;
    }
    format!("cannot reach the relay at {url}: {error}")
}

impl DeadLetterSource for DeadLetterClient {
    fn read_page(&self, filter: DeadLetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
        let parameter = |name, value: Option<&str>| value.map(|value| format!("&{name}={}", percent_encode(value)));
        let tenant = parameter("tenant_id", filter.tenant).unwrap_or_default();
        let session = parameter("session_id", filter.session).unwrap_or_default();
        self.send("GET", &format!("?limit={limit}&after={}{tenant}{session}", percent_encode(after)))
    }

    fn redrive(&self, id: &str, to_all: bool) -> Result<(), Box<dyn Error>> {
        let query = if to_all { "?to=all" } else { "" };
        self.send("POST", &format!("/{id}/redrive{query}")).map(|_| ())
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        self.send("DELETE", &format!("/{id}")).map(|_| ())
    }
}
