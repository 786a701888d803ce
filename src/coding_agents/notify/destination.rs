//! Posts to the destination of `notify`, signs webhooks, and decides when to retry.
//!
//! The URL is a secret, and a response or a transport error may quote it. Errors therefore have fixed wording.
//!
//! `USER:PASSWORD@` in the URL becomes basic authentication. Only the destination is reached through `--proxy`, and the
//! log has the status of a proxy's refusal. Without `Retry-After`, a retry follows after [`RETRY_MIN`] plus the delay
//! of [`Backoff`].

use std::fs::File;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use ureq::http::Uri;

use super::message::NotificationMessage;
use crate::base::invisible_characters::with_invisible_character;
use crate::base::text_encoding;
use crate::cli::{NotifyCommand, NotifyFormat, SecretSource};
use crate::client::backoff::Backoff;
use crate::client::forward_proxy::{describe_tunnel_failure, is_https_proxy_set, parse_proxy};
use crate::client::http_client::{HttpClient, HttpSendError, RelayRequest};
use crate::client::print_notice;
use crate::client::relay_response::{is_firewall_challenge, is_html};
use crate::ops::clock::now_ms;
use crate::ops::https_client_tls;
use crate::ops::relay_url::RelayUrl;

/// The timeout of a whole request.
const POST_TIMEOUT: Duration = Duration::from_secs(20);
/// After a faster post, a new connection costs less than the response's body, which may wait for a delayed ACK.
const DISTANT_POST_TIME: Duration = Duration::from_millis(20);
/// Maximum bytes that are read of a response. After a longer one, the connection is closed.
const RESPONSE_BYTES_MAX: u64 = 16 << 10;
/// The shortest delay before a retry. The backoff is added to it.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// A longer `Retry-After` is shortened to this.
const RETRY_MAX: Duration = Duration::from_secs(86_400);
const SECRET_FILE_BYTES_MAX: u64 = 64 << 10;

const CHALLENGED: &str = "AWS WAF answered for the destination with a challenge that only a browser can pass";
const INVALID_URL: &str = "the destination is not a valid URL; expected https://[USER:PASSWORD@]HOST[:PORT]/PATH";

pub(super) struct Destination {
    http: HttpClient,
    has_proxy: bool,
    /// The path and query.
    target: String,
    /// The `Authorization` header, if the URL has credentials.
    authorization: Option<String>,
    /// The topic, for ntfy only.
    topic: Option<String>,
    /// The signing keys, for `json` only.
    keys: Vec<hmac::Key>,
}

pub(super) enum PostOutcome {
    Delivered,
    /// The destination will never accept this message, and answered with this status.
    Rejected(u16),
    /// A retry may succeed.
    Failed {
        why: String,
        retry_after: Option<Duration>,
        /// Whether the destination has objected to the request itself, so that an early retry is unlikely to succeed.
        /// That is a 3xx or 4xx response without `Retry-After`, except 408.
        is_refusal: bool,
    },
    /// The destination wants no further requests.
    Gone,
}

impl PostOutcome {
    const fn failed_without_response(why: String) -> Self {
        Self::Failed { why, retry_after: None, is_refusal: false }
    }
}

impl Destination {
    pub(super) fn new(command: &NotifyCommand) -> Result<Self, String> {
        let url = command.to.as_ref().ok_or("the destination is missing; set --to, --to-file or AEP_NOTIFY_TO")?;
        let text = read_secret(url, "--to-file")?;
        let invalid = |problem: &str| with_invisible_character(problem, &text, None);
        let url: Uri = text.parse().map_err(|_| invalid(INVALID_URL))?;
        let (scheme, authority) = url.scheme_str().zip(url.authority()).ok_or_else(|| invalid(INVALID_URL))?;
        let (credentials, host) = authority.as_str().rsplit_once('@').unwrap_or(("", authority.as_str()));
        let origin = RelayUrl::parse(&format!("{scheme}://{host}")).ok().filter(|origin| origin.socket().is_none());
        let origin = origin.ok_or_else(|| invalid(INVALID_URL))?;

        let mut path = url.path();
        let mut topic = None;
        if command.format == NotifyFormat::Ntfy {
            // ntfy takes JSON at its root, with the topic in the body.
            let (root, name) = path.trim_end_matches('/').rsplit_once('/').unwrap_or_default();
            let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
            if !is_valid || !(1..=64).contains(&name.len()) {
                return Err(invalid("an ntfy URL must end in a topic of up to 64 letters, digits, - and _"));
            }
            path = &path[..=root.len()];
            topic = Some(name.to_owned());
        }

        let proxy = command.proxy.as_ref().map(|source| read_secret(source, "--proxy-file")).transpose()?;
        let parse = |url: &str| parse_proxy(url).map_err(|problem| with_invisible_character(problem, url, None));
        let proxy = proxy.as_deref().map(parse).transpose()?;
        let has_proxy = proxy.is_some();

        // The proxy itself may use TLS.
        let tls = if origin.is_secure() || has_proxy {
            https_client_tls::tls_config_with_system_roots()
        } else {
            https_client_tls::tls_config_with_roots(&[])
        };

        Ok(Self {
            http: HttpClient::with_proxy(origin, tls, proxy),
            has_proxy,
            target: url.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}")),
            authorization: (!credentials.is_empty()).then(|| basic_authorization(credentials)),
            topic,
            keys: if command.format == NotifyFormat::Json { signing_keys(command)? } else { Vec::new() },
        })
    }

    pub(super) fn post_message(&self, message: &NotificationMessage) -> PostOutcome {
        match self.topic.as_ref().map_or_else(|| message.to_slack_json(), |topic| message.to_ntfy_json(topic)) {
            Ok(body) => self.post(Vec::new(), &body),
            Err(error) => PostOutcome::failed_without_response(format!("cannot encode the message: {error}")),
        }
    }

    /// Asks ntfy to dismiss the message with this sequence id, and returns the response's status.
    pub(super) fn clear_ntfy_message(&self, sequence_id: &str) -> Result<u16, String> {
        let (root, query) = self.target.split_at(self.target.find('?').unwrap_or(self.target.len()));
        let target = format!("{root}{}/{sequence_id}/clear{query}", self.topic.as_deref().unwrap_or_default());
        // Some proxies refuse a PUT without `Content-Length`.
        let request = RelayRequest { body: Some(("text/plain", b"")), ..RelayRequest::new("PUT", &target) };
        let response = self.http.send(request, self.authorization.as_deref());
        let response = response.map_err(|error| describe_send_error(&error, self.has_proxy))?;
        if is_firewall_challenge(response.headers()) {
            Err(CHALLENGED.to_owned())
        } else {
            Ok(response.status().as_u16())
        }
    }

    /// Posts an event with the headers of Standard Webhooks.
    pub(super) fn post_event(&self, id: &str, event: &str) -> PostOutcome {
        let timestamp = (now_ms() / 1000).to_string();
        let signed = format!("{id}.{timestamp}.{event}");
        let signature = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, signed.as_bytes())));
        let signatures = self.keys.iter().map(signature).collect::<Vec<_>>().join(" ");
        self.post(
            vec![("webhook-id", id), ("webhook-timestamp", &timestamp), ("webhook-signature", &signatures)],
            event,
        )
    }

    fn post<'a>(&'a self, mut headers: Vec<(&'a str, &'a str)>, body: &str) -> PostOutcome {
        headers.extend(self.authorization.as_deref().map(|value| ("authorization", value)));
        let began = Instant::now();
        let mut response = match self.http.post_json(&self.target, &headers, body, POST_TIMEOUT) {
            Ok(response) => response,
            Err(error) => return PostOutcome::failed_without_response(describe_send_error(&error, self.has_proxy)),
        };

        if began.elapsed() >= DISTANT_POST_TIME {
            // The next post can reuse the connection only if this response has been read.
            let _unused = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        }

        let status = response.status().as_u16();
        let advice = match status {
            _ if is_firewall_challenge(response.headers()) => {
                return PostOutcome::failed_without_response(CHALLENGED.to_owned());
            }
            // Slack and many webhooks label their own confirmation as HTML.
            200..=299 if self.topic.is_some() && is_html(response.headers(), "") => " and an HTML page, unlike ntfy",
            200..=299 => return PostOutcome::Delivered,
            410 => return PostOutcome::Gone,
            413 => return PostOutcome::Rejected(status),
            // A webhook may also answer 400 to a wrong signature, and skipping would then lose every event.
            400 if self.keys.is_empty() => return PostOutcome::Rejected(status),
            300..=399 => " (redirects are not followed)",
            400..=404 => " (check its URL and the secrets)",
            _ => "",
        };
        let retry_after =
            response.headers().get("retry-after").and_then(|value| parse_retry_after(value.to_str().ok()?));
        let why = format!("the destination answered with status {status}{advice}");
        PostOutcome::Failed { why, retry_after, is_refusal: status < 500 && status != 408 && retry_after.is_none() }
    }
}

/// The backoff between failed posts.
#[derive(Default)]
pub(super) struct PostRetries {
    backoff: Backoff,
    /// The last failure that was logged, until a post succeeds.
    logged: Option<String>,
}

impl PostRetries {
    /// Logs an outcome, and returns whether the message is finished. If it is not, sleeps until the next attempt.
    pub(super) fn handle_outcome(&mut self, outcome: PostOutcome) -> Result<bool, &'static str> {
        match outcome {
            PostOutcome::Delivered if self.logged.is_some() => print_notice("the destination accepts messages again"),
            PostOutcome::Delivered => {}
            PostOutcome::Rejected(status) => {
                print_notice(&format!("dropped a message, because the destination refused it with status {status}"));
            }
            PostOutcome::Gone => return Err("the destination is gone (status 410); use a new URL"),
            PostOutcome::Failed { why, retry_after, .. } => {
                if self.logged.as_ref() != Some(&why) {
                    print_notice(&format!("{why}; trying again"));
                    self.logged = Some(why);
                }
                self.backoff.sleep(Some(retry_after.unwrap_or_default().clamp(RETRY_MIN, RETRY_MAX)));
                return Ok(false);
            }
        }
        *self = Self::default();
        Ok(true)
    }
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn parse_retry_after(value: &str) -> Option<Duration> {
    let until = || httpdate::parse_http_date(value.trim()).ok()?.duration_since(SystemTime::now()).ok();
    value.trim().parse().ok().map(Duration::from_secs).or_else(until)
}

fn describe_send_error(error: &HttpSendError, has_proxy: bool) -> String {
    let why = match error {
        HttpSendError::Transport(error) if error.to_string().contains("certificate") => {
            "its TLS certificate is not trusted; name its CA in SSL_CERT_FILE".to_owned()
        }
        HttpSendError::Transport(ureq::Error::Timeout(_)) => "the request timed out".to_owned(),
        HttpSendError::Transport(error)
            if matches!(error, ureq::Error::HostNotFound) || error.to_string().contains("lookup address") =>
        {
            format!("{} host name does not resolve", if has_proxy { "the proxy's" } else { "its" })
        }
        HttpSendError::Transport(ureq::Error::Io(error)) => error.kind().to_string(),
        HttpSendError::Transport(ureq::Error::ConnectProxyFailed(reason)) => describe_tunnel_failure(reason),
        _ => "the request failed".to_owned(),
    };

    if has_proxy {
        return format!("cannot reach the destination through the proxy: {why}");
    }

    let hint =
        if is_https_proxy_set() { " (HTTPS_PROXY is ignored; to use a proxy, pass --proxy to notify)" } else { "" };
    format!("cannot reach the destination: {why}{hint}")
}

pub(in crate::coding_agents) fn read_secret(source: &SecretSource, flag: &str) -> Result<String, String> {
    let content = match source {
        SecretSource::Value(value) => value.clone(),
        // The path is not shown, in case the secret itself was passed by mistake.
        SecretSource::File(path) => File::open(path)
            .and_then(|file| text_encoding::read_and_decode(file, SECRET_FILE_BYTES_MAX))
            .map_err(|error| format!("cannot read the file of {flag}: {error}"))?,
    };
    Ok(text_encoding::trim_bom_and_whitespace(&content).to_owned())
}

/// Decodes the signing secrets. There are several, separated by whitespace, while a secret is being rotated.
fn signing_keys(command: &NotifyCommand) -> Result<Vec<hmac::Key>, String> {
    let advice = "create one with `echo whsec_$(openssl rand -base64 32)`";
    let missing = || format!("--format json needs a signing secret in AEP_NOTIFY_SECRET or --secret-file; {advice}");
    let secrets = read_secret(command.secret.as_ref().ok_or_else(missing)?, "--secret-file")?;
    let key = |secret: &str| {
        let bytes = STANDARD.decode(secret.strip_prefix("whsec_").unwrap_or(secret)).ok()?;
        (24..=64).contains(&bytes.len()).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
    };
    let keys: Option<Vec<_>> = secrets.split_whitespace().map(key).collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
        let rule = "the signing secret must be whsec_ followed by 24 to 64 bytes in base64";
        format!("{}; {advice}", with_invisible_character(rule, &secrets, None))
    })
}

/// Returns the `Authorization` header for a URL's percent-encoded `USER:PASSWORD`.
fn basic_authorization(credentials: &str) -> String {
    // These characters are literal in a URL's credentials, but not in the form encoding that decodes them here.
    let literal = credentials.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    let decoded: String = form_urlencoded::parse(literal.as_bytes()).map(|(text, _)| text).collect();
    let separator = if credentials.contains(':') { "" } else { ":" };
    format!("Basic {}", STANDARD.encode(decoded + separator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        assert_eq!(parse_retry_after("120"), Some(Duration::from_secs(120)));
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(3600));
        assert!(parse_retry_after(&date).is_some_and(|delay| (3000..=3600).contains(&delay.as_secs())));
        assert_eq!((parse_retry_after("Sun, 06 Nov 1994 08:49:37 GMT"), parse_retry_after("soon")), (None, None));
    }
}
