//! Accesses dead letters through a running relay's HTTP API.

use std::cell::Cell;
use std::error::Error;
use std::io::Read;

use super::{ActionResult, BulkAction, DeadLetterError, DeadLetterFilter, DeadLetterSource};
use crate::client::http_client::{
    HttpClient, HttpSendError, RelayRequest, percent_encode, tls_config_for_local_store_owner,
};
use crate::client::http_pipeline::{BufferedResponse, HttpPipeline, RESPONSE_TIMEOUT};
use crate::client::relay_access::RelayAccess;
use crate::client::relay_response::{
    PROXY_ADVICE, describe_foreign_error, describe_foreign_success, is_challenge_or_page, is_relay_success,
    relay_error_code,
};
use crate::ops::auth::Token;
use crate::ops::config::Config;
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;
#[cfg(feature = "client")]
use crate::ops::tls::advice::explain_certificate_error;
use crate::sessions::admin::lists::LIST_BYTES_MAX;
use crate::wire::json::value_at;

const API_PATH: &str = "/aep/api/dlq";
/// The largest event that a response may hold, unless `AEP_MAX_BODY` is higher. The relay's setting may differ.
const EVENT_BYTES_MAX: usize = 64 << 20;

/// A client of the dead letter API.
pub(super) struct DeadLetterClient {
    http: HttpClient,
    /// `None` for a relay on this machine whose certificate is not checked.
    pipeline: Option<HttpPipeline>,
    authorization: Option<String>,
    response_bytes_max: usize,
    /// Whether the server has returned a list of dead letters, which shows that it is a relay.
    has_listed: Cell<bool>,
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
            response_bytes_max: config.limits.body_bytes_max.max(EVENT_BYTES_MAX).saturating_add(LIST_BYTES_MAX),
            has_listed: Cell::new(false),
        }
    }

    /// Sends a request. Returns the response, whatever its status.
    fn send(&self, request: RelayRequest<'_>) -> Result<BufferedResponse, Box<dyn Error>> {
        let request = RelayRequest { read_timeout: RESPONSE_TIMEOUT, ..request };
        let url = self.http.url();
        let mut response = self.http.send(request, self.authorization.as_deref()).map_err(|error| match error {
            HttpSendError::Invalid(error) => error.to_string(),
            HttpSendError::Transport(error) => describe_transport_error(url, &error),
        })?;

        let most = self.response_bytes_max;
        let mut body = Vec::new();
        let mut reader = response.body_mut().as_reader().take((most as u64).saturating_add(1));
        reader.read_to_end(&mut body).map_err(|error| describe_transport_error(url, &error))?;
        drop(reader);
        if body.len() > most {
            let advice = "if the relay accepts larger events, set its AEP_MAX_BODY for this command too";
            return Err(format!("the response from {url} exceeds the limit of {most} bytes; {advice}").into());
        }
        Ok(response.map(|_| body))
    }

    /// Redrives or deletes one dead letter. `target` is below `/aep/api/dlq`.
    fn change_dead_letter(&self, method: &str, target: &str) -> ActionResult {
        let target = format!("{API_PATH}{target}");
        let request = RelayRequest::new(method, &target);
        self.check_response(&request, &self.send(request)?)?;

        // Any server can send a bare 202 or 204, but only a relay has a list. A token may lack the right to read it.
        let target = format!("{API_PATH}?limit=1");
        let request = RelayRequest::new("GET", &target);
        if !self.has_listed.get()
            && let Ok(response) = self.send(request)
            && response.status().is_success()
        {
            self.check_response(&request, &response)?;
        }
        Ok(())
    }

    /// Fails unless `response` is the relay's successful response to `request`.
    fn check_response(&self, request: &RelayRequest<'_>, response: &BufferedResponse) -> ActionResult {
        let url = self.http.url();
        let status = response.status();
        let body = String::from_utf8_lossy(response.body());

        let is_confirmed = match request.method {
            "POST" => status == 202 && !is_challenge_or_page(response.headers(), &body),
            "DELETE" => status == 204,
            _ => is_relay_success(request, status.as_u16(), &body),
        };
        if status.is_success() && is_confirmed {
            return Ok(());
        }
        if status.is_success() {
            return Err(describe_foreign_success(url, request, response, Some(&body)).into());
        }

        let message = match relay_error_message(&body) {
            Some(why) => format!("the relay at {url} returned status {status}: {why}"),
            None => {
                let content = describe_foreign_error(response, &body);
                let separator = if content.is_empty() { "" } else { ": " };
                format!("{url} returned status {status}{separator}{content:.500}; {PROXY_ADVICE}")
            }
        };
        Err(if matches!(status.as_u16(), 404 | 409) { DeadLetterError(message).into() } else { message.into() })
    }
}

/// Returns the message in the body of a relay's error response, or `None` for any other body.
fn relay_error_message(body: &str) -> Option<String> {
    let root = value_at(body, 0)?;
    match root.member("error").filter(|error| error.member("retryable").is_some()) {
        Some(error) => Some(error.member("message")?.string()?.into_owned()),
        // Errors from the gateway, such as 401, have another format.
        None => relay_error_code(root).map(|_| body.to_owned()),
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
        let target = format!("{API_PATH}?limit={limit}&after={}{tenant}{session}", percent_encode(after));

        let request = RelayRequest::new("GET", &target);
        let response = self.send(request)?;
        self.check_response(&request, &response)?;

        self.has_listed.set(true);
        Ok(response.into_body())
    }

    fn redrive(&self, id: &str, to_all: bool) -> Result<(), Box<dyn Error>> {
        self.change_dead_letter("POST", &format!("/{id}{}", redrive_suffix(to_all)))
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        self.change_dead_letter("DELETE", &format!("/{id}"))
    }

    fn apply_to_batch(&mut self, action: BulkAction, ids: &[String]) -> Vec<ActionResult> {
        let Some(pipeline) = &mut self.pipeline else { return Vec::new() };
        let (method, suffix) = match action {
            BulkAction::Redrive { to_all } => ("POST", redrive_suffix(to_all)),
            BulkAction::Drop => ("DELETE", ""),
        };

        // Both actions remove the dead letter, so a repeated request has no effect.
        let targets = ids.iter().map(|id| format!("{API_PATH}/{id}{suffix}"));
        let responses = pipeline.send_some(method, targets.clone());

        let check =
            |(response, target): (_, String)| self.check_response(&RelayRequest::new(method, &target), response);
        responses.iter().zip(targets).map(check).collect()
    }

    fn lost_results(&self) -> usize {
        self.pipeline.as_ref().map_or(0, HttpPipeline::unanswered)
    }
}

const fn redrive_suffix(to_all: bool) -> &'static str {
    if to_all { "/redrive?to=all" } else { "/redrive" }
}
