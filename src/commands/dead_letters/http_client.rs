//! Accesses dead letters through a running relay's HTTP API.

use std::error::Error;

use super::{ActionResult, BulkAction, DeadLetterError, DeadLetterFilter, DeadLetterSource};
use crate::client::http_client::{
    HttpClient, HttpSendError, RelayRequest, percent_encode, tls_config_for_local_store_owner,
};
use crate::client::http_pipeline::{BufferedResponse, HttpPipeline};
use crate::client::relay_access::RelayAccess;
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;
#[cfg(feature = "client")]
use crate::ops::tls::advice::explain_certificate_error;
use crate::wire::json::value_at;

const API_PATH: &str = "/aep/api/dlq";

/// A client of the dead letter API.
pub(super) struct DeadLetterClient {
    http: HttpClient,
    /// `None` for a relay on this machine whose certificate is not checked.
    pipeline: Option<HttpPipeline>,
    authorization: Option<String>,
}

impl DeadLetterClient {
    /// Creates a client for the `address` in the data directory's lock file or in a store's lease.
    pub(super) fn new(address: &str, config: &Config) -> Self {
        let secure = address.strip_prefix("https://");
        let url = RelayUrl::from_listen_address(secure.unwrap_or(address)).with_tls(secure.is_some());
        let client = Self::from_url(&url, config);

        match secure.and_then(tls_config_for_local_store_owner) {
            Some(tls) => Self { http: HttpClient::new(url, tls), pipeline: None, ..client },
            None => client,
        }
    }

    pub(super) fn from_url(url: &RelayUrl, config: &Config) -> Self {
        let access = RelayAccess::find(url, config);
        let roots = access.load_roots();
        let authorization = access.token.as_ref().map(Token::authorization);

        Self {
            http: HttpClient::new(access.url.clone(), https_client_tls::tls_config_with_roots(&roots)),
            pipeline: Some(HttpPipeline::new(access.url, roots, authorization.clone())),
            authorization,
        }
    }

    /// Sends a request for `target` below `/aep/api/dlq`, and returns the response body.
    fn send(&self, method: &str, target: &str) -> Result<Vec<u8>, Box<dyn Error>> {
        let url = self.http.url();
        let target = format!("{API_PATH}{target}");
        let unreachable = |error| describe_transport_error(url, &error);
        let sent = self.http.send(RelayRequest::new(method, &target), self.authorization.as_deref());
        let mut response = sent.map_err(|error| match error {
            HttpSendError::Invalid(error) => error.to_string(),
            HttpSendError::Transport(error) => unreachable(error),
        })?;
        let body = response.body_mut().with_config().limit(u64::MAX).read_to_vec().map_err(unreachable)?;
        self.accepted_body(response.map(|_| body))
    }

    /// Returns the body of a successful response, or else the relay's error.
    fn accepted_body(&self, response: BufferedResponse) -> Result<Vec<u8>, Box<dyn Error>> {
        let url = self.http.url();
        let status = response.status();
        let body = response.into_body();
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
        self.send("POST", &format!("/{id}{}", redrive_suffix(to_all))).map(|_| ())
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        self.send("DELETE", &format!("/{id}")).map(|_| ())
    }

    fn apply_to_batch(&mut self, action: BulkAction, ids: &[String]) -> Vec<ActionResult> {
        let Some(pipeline) = &mut self.pipeline else { return Vec::new() };
        let (method, suffix) = match action {
            BulkAction::Redrive { to_all } => ("POST", redrive_suffix(to_all)),
            BulkAction::Drop => ("DELETE", ""),
        };

        // Both actions remove the dead letter, so a repeated request has no effect.
        let responses = pipeline.send_some(method, ids.iter().map(|id| format!("{API_PATH}/{id}{suffix}")));
        responses.into_iter().map(|response| self.accepted_body(response).map(drop)).collect()
    }

    fn lost_results(&self) -> usize {
        self.pipeline.as_ref().map_or(0, HttpPipeline::unanswered)
    }
}

const fn redrive_suffix(to_all: bool) -> &'static str {
    if to_all { "/redrive?to=all" } else { "/redrive" }
}
