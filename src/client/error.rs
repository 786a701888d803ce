//! The errors of requests to a relay.

use std::time::Duration;
use std::{fmt, io};

use ureq::http::Response;

use super::forward_proxy::is_https_proxy_set;
use super::relay_response::{PROXY_ADVICE, describe_foreign_error, relay_error_code, token_refusal_reason};
use super::sse_reader::MESSAGE_BYTES_MAX;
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

/// An error response or error frame, from a relay or from a server in front of it.
///
/// It also holds a 2xx response to a `GET` that is not a relay's. Like a 404, that may mean that a proxy does not
/// forward this one route, and the caller may be able to do without it. It also holds a message that is too large to
/// send or read, because a retry would fail in the same way.
#[derive(Debug, Default)]
pub(crate) struct RelayRejection {
    /// The HTTP status, or 0 for a WebSocket frame.
    pub(crate) status: u16,
    /// The relay's error code. Empty if the response may come from another server.
    pub(crate) code: String,
    pub(crate) detail: String,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) kind: RejectionKind,
}

/// What a [`RelayRejection`] stands for. Except for `Error`, its `detail` is the whole message.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RejectionKind {
    /// An error response or error frame.
    #[default]
    Error,
    /// Another server's 2xx response, or a firewall's challenge.
    ForeignSuccess,
    /// A message above a size limit of the relay or of this program.
    TooLarge,
}

impl RelayRejection {
    /// Returns whether the response is recognizably a relay's, so that a message may blame the relay or the token.
    pub(crate) fn is_from_relay(&self) -> bool {
        self.status == 0 || !self.code.is_empty()
    }

    /// Returns whether a server that is not the relay has responded with 2xx or a challenge.
    pub(crate) fn is_foreign_success(&self) -> bool {
        self.kind == RejectionKind::ForeignSuccess
    }

    /// Returns whether another cell owns the session or key. Other errors have the status 421 too.
    pub(crate) fn is_wrong_cell(&self) -> bool {
        self.code == "wrong-cell"
    }

    /// Returns whether repeating the same request may succeed. That includes `wrong-cell`, because a proxy and its
    /// relays do not reload their cell map at the same moment.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.status, 408 | 429 | 500 | 502..=504) || self.is_wrong_cell()
    }

    /// Returns whether a client that waits for its relay should try again. Some proxies answer 404 while the relay is
    /// down. A wrong URL gets the same answer, so a 404 counts only if the caller `trusts_url`.
    pub(crate) fn is_outage(&self, trusts_url: bool) -> bool {
        self.is_temporary() || self.is_foreign_success() || (trusts_url && self.status == 404)
    }

    /// Parses a response body or an error frame.
    pub(crate) fn parse(status: u16, text: &str) -> Self {
        let object = value_at(text.trim_start(), 0);
        let word = |name| Some(object?.member(name)?.string()?.into_owned());

        // Only a relay sends frames.
        let code = if status == 0 { word("error").or_else(|| word("code")) } else { object.and_then(relay_error_code) };
        let detail = word("detail").or_else(|| code.is_none().then(|| text.trim().to_owned()));

        Self { status, code: code.unwrap_or_default(), detail: detail.unwrap_or_default(), ..Self::default() }
    }

    /// Parses the JSON of a `closing` notice. Returns `None` unless its reason stands for an HTTP refusal.
    pub(super) fn from_closing(notice: &str) -> Option<Self> {
        let word = |name| Some(value_at(notice, 0)?.member(name)?.string()?.into_owned());
        let code = word("reason")?;
        let (status, detail) = match code.as_str() {
            "wrong-cell" => (421, format!("the key belongs to the cell {}; use a URL with /k/KEY/", word("cell")?)),
            "busy" => (503, word("detail").unwrap_or_default()),
            _ => return None,
        };
        Some(Self { status, code, detail, ..Self::default() })
    }

    /// Parses an HTTP response whose status is not 2xx.
    pub(super) fn from_response<T>(response: &Response<T>, body: &[u8]) -> Self {
        let body = String::from_utf8_lossy(body);
        let mut refusal = Self::parse(response.status().as_u16(), &body);
        if !refusal.is_from_relay() {
            refusal.detail = describe_foreign_error(response, &body);
        } else if let Some(reason) = token_refusal_reason(response.headers()) {
            reason.clone_into(&mut refusal.detail);
        }
        refusal
    }
}

impl fmt::Display for RelayRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.status, self.code.as_str()) {
            _ if self.kind != RejectionKind::Error => return f.write_str(&self.detail),
            (0, code) => f.write_str(code)?,
            (status, "") => write!(f, "status {status}")?,
            (status, code) => write!(f, "{code} ({status})")?,
        }
        if !self.detail.is_empty() {
            write!(f, ": {:.500}", self.detail)?;
        }

        let advice = match (self.status, self.code.as_str()) {
            // The reference relay's 401 has no body.
            (401, "") if self.detail.is_empty() => {
                "check whether a proxy requires a sign-in, or else set the relay's token with AEP_TOKEN or --token-file"
            }
            _ if !self.is_from_relay() => PROXY_ADVICE,
            (401, _) => "set the relay's token with AEP_TOKEN or --token-file",
            (_, "control-requires-duplex") => {
                "use `aep-relay send` for commands, or `pub --skip-commands` for an export"
            }
            _ if self.is_wrong_cell() => "if that fails too, give the proxy and the relays the same cell map",
            (501, _) => return Ok(()),
            (_, "no-route" | "ambiguous" | "unsupported") => "run `aep-relay roster` to list the connected agents",
            _ => return Ok(()),
        };
        write!(f, "; {advice}")
    }
}

impl LinkError {
    /// Reports a message above a size limit, which `detail` names.
    pub(super) fn too_large(detail: String) -> Self {
        let code = "limit-exceeded".to_owned();
        Self::Refused(RelayRejection { code, detail, kind: RejectionKind::TooLarge, ..RelayRejection::default() })
    }

    /// Reports a response or an event above [`MESSAGE_BYTES_MAX`].
    pub(super) fn received_too_much() -> Self {
        let limit = MESSAGE_BYTES_MAX >> 20;
        Self::too_large(format!("the server sent an event or a response above this command's limit of {limit} MiB"))
    }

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
            Self::Refused(refusal) if refusal.kind != RejectionKind::Error => write!(f, "{refusal}"),
            Self::Refused(refusal) if refusal.is_from_relay() => write!(f, "the relay refused the request: {refusal}"),
            Self::Refused(refusal) => write!(f, "the request got {refusal}"),
        }
    }
}

impl std::error::Error for LinkError {}
