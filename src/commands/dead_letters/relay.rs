//! Accesses dead letters through a running relay's HTTP API.

use std::error::Error;

use ureq::Agent;
use ureq::http::Request;

use super::{DeadLetterSource, LetterFilter, LetterRefused};
use crate::commands::http;
use crate::ops::auth::Token;
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::value_at;

/// The relay that holds the data directory's lock.
pub(super) struct RunningRelay {
    agent: Agent,
    url: RelayUrl,
    authorization: String,
}

impl RunningRelay {
    /// Creates a client for the `address` in the lock file.
    pub(super) fn new(address: &str, token: Option<&Token>) -> Self {
        let secure = address.strip_prefix("https://");
        let url = RelayUrl::of_listener(secure.unwrap_or(address)).with_tls(secure.is_some());
        let tls = secure.map(http::tls_for_lock_holder).unwrap_or_default();
        let agent = http::agent(http::config().tls_config(tls).build(), url.socket());
        Self { agent, url, authorization: token.map(Token::authorization).unwrap_or_default() }
    }

    fn ask(&self, method: &str, target: &str) -> Result<Vec<u8>, Box<dyn Error>> {
        let Self { agent, url, authorization } = self;
        let silent = |error| format!("cannot reach the relay at {url}: {error}");
        let request = Request::builder().method(method).uri(url.join(&format!("/aep/api/dlq{target}")));
        let mut answer = agent.run(request.header("authorization", authorization).body(())?).map_err(silent)?;
        let body = answer.body_mut().with_config().limit(u64::MAX).read_to_vec().map_err(silent)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(body);
        }
        let refusal = String::from_utf8_lossy(&body);
        let message = value_at(&refusal, 0).and_then(|refusal| refusal.member("error")?.member("message")?.string());
        // Errors from the gateway, such as 401, have another format.
        let why = message.unwrap_or_else(|| (&*refusal).into());
        let message = format!("the relay at {url} returned status {status}: {why}");
        Err(if matches!(status.as_u16(), 404 | 409) { LetterRefused(message).into() } else { message.into() })
    }
}

impl DeadLetterSource for RunningRelay {
    fn page(&self, filter: LetterFilter<'_>, after: &str, limit: u64) -> Result<Vec<u8>, Box<dyn Error>> {
        let parameter = |name, value: Option<&str>| value.map(|value| format!("&{name}={}", percent_encode(value)));
        let tenant = parameter("tenant_id", filter.tenant).unwrap_or_default();
        let session = parameter("session_id", filter.session).unwrap_or_default();
        self.ask("GET", &format!("?limit={limit}&after={}{tenant}{session}", percent_encode(after)))
    }

    fn redrive(&self, id: &str, to_all: bool) -> Result<(), Box<dyn Error>> {
        let query = if to_all { "?to=all" } else { "" };
        self.ask("POST", &format!("/{id}/redrive{query}")).map(|_| ())
    }

    fn delete(&mut self, id: &str) -> Result<(), Box<dyn Error>> {
        self.ask("DELETE", &format!("/{id}")).map(|_| ())
    }
}

/// Percent-encodes a query value.
fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
