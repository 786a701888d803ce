//! The errors of requests to a relay.

use std::time::Duration;
use std::{fmt, io};

use super::forward_proxy::is_https_proxy_set;
use crate::ops::relay_url::RelayUrl;
use crate::ops::tls::advice::explain_certificate_error;
use crate::wire::json::value_at;

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum LinkError {
    /// The relay is unreachable, the connection failed or the response is unusable.
    Failed(String),
    /// The link has been silent for too long, which says nothing about the relay.
    Timeout(String),
    Refused(RelayRejection),
}

/// An error response or error frame.
#[derive(Debug, Default)]
pub(crate) struct RelayRejection {
    /// The HTTP status, or 0 for a WebSocket frame.
    pub(crate) status: u16,
    pub(crate) code: String,
    pub(crate) detail: String,
    pub(crate) retry_after: Option<Duration>,
}

impl RelayRejection {
    /// Returns whether repeating the same request may succeed.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.status, 408 | 429 | 500 | 502..=504)
    }

    /// Returns whether a client that waits for its relay should try again. Some proxies answer 404 while the relay is
    /// down. A wrong URL gets the same answer, so a 404 counts only if the caller `trusts_url`.
    pub(crate) fn is_outage(&self, trusts_url: bool) -> bool {
        self.is_temporary() || (trusts_url && self.status == 404)
    }

    /// Parses a response body or an error frame.
    pub(crate) fn parse(status: u16, text: &str) -> Self {
        let object = value_at(text.trim_start(), 0);
        let member = |name| object.and_then(|object| object.member(name));
        let word = |name| member(name).and_then(|value| value.string()).map(|word| word.into_owned());
        let code = word("error").or_else(|| word("code")).unwrap_or_default();
        Self {
            status,
            // Without a code, as from a proxy, the whole text is the detail.
            detail: word("detail")
                .unwrap_or_else(|| if code.is_empty() { text.trim().to_owned() } else { String::new() }),
            code,
            retry_after: None,
        }
    }
}

impl fmt::Display for RelayRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.status, self.code.as_str()) {
            (0, code) => f.write_str(code)?,
            (status, "") => write!(f, "status {status}")?,
            (status, code) => write!(f, "{code} ({status})")?,
        }
        if !self.detail.is_empty() {
            // A proxy may answer with a whole HTML page.
            write!(f, ": {:.500}", self.detail)?;
        }
        f.write_str(match (self.status, self.code.as_str()) {
            (401, _) => "; set the relay's token with AEP_TOKEN or --token-file",
            (_, "control-requires-duplex") => "; use `aep-relay send` for commands",
            (501, _) => "",
            (_, "no-route" | "ambiguous" | "unsupported") => "; run `aep-relay roster` to list the connected agents",
            _ => "",
        })
    }
}

impl LinkError {
    /// Describes a failure to connect to `url` or to read its response.
    pub(crate) fn unreachable(url: &RelayUrl, reason: &dyn fmt::Display) -> Self {
        if let Some(message) = explain_certificate_error(&url.to_string(), &reason.to_string()) {
            return Self::Failed(message);
        }

        let hint = if url.is_secure() && is_https_proxy_set() { " (HTTPS_PROXY is ignored)" } else { "" };
        Self::Failed(format!("{url} does not answer: {reason}; check the URL and that the relay is running{hint}"))
    }

    /// Like [`Self::unreachable`], but a timeout is reported as such.
    pub(super) fn from_io(url: &RelayUrl, error: &io::Error) -> Self {
        if is_timeout(error) { Self::timed_out(url, error) } else { Self::unreachable(url, error) }
    }

    /// Describes a timeout while connecting to `url` or waiting for its response.
    pub(super) fn timed_out(url: &RelayUrl, reason: &dyn fmt::Display) -> Self {
        Self::Timeout(Self::unreachable(url, reason).to_string())
    }
}

/// Returns whether an error is a timeout. A socket's own timeout is reported as `WouldBlock`.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(why) | Self::Timeout(why) => f.write_str(why),
            Self::Refused(refusal) => write!(f, "the relay refused the request: {refusal}"),
        }
    }
}

impl std::error::Error for LinkError {}
