//! Sends requests to Gorush and interprets its responses.
//!
//! Status 200 does not mean success. Gorush skips a disabled platform and reports `counts: 0`. In sync mode it lists
//! the tokens that APNs or FCM rejected in `logs`, with the error's text but not its status.
//!
//! Statuses 408, 429 and 5xx except 504 are temporary, as is an unreachable server. Other 4xx statuses and unrecognized
//! errors are permanent. A timeout or 504 is retried only once, because the push may have been delivered.
//!
//! Gorush's own `max_retry` must be 0: it reports a failure even if its retry succeeded, so the relay would send the
//! push again.

use std::time::Duration;

use serde::Deserialize;
use ureq::{Agent, SendBody};

use super::{PushBatch, REQUESTS_MAX, notification};
use crate::ops::https_client_tls;
use crate::store::accounts::rows::PushToken;

/// Lower-case parts of the errors with which APNs and FCM report a token that will never work again.
const DEAD_TOKEN_ERRORS: [&str; 8] = [
    "unregistered",
    "baddevicetoken",
    "expiredtoken",
    "notregistered",
    "registration-token-not-registered",
    "requested entity was not found",
    "invalid registration token",
    "not a valid fcm registration token",
];

/// Lower-case parts of the errors that may not recur. An APNs response without a reason, which has a 5xx status, gives
/// an empty error.
const TEMPORARY_ERRORS: [&str; 17] = [
    // APNs reasons.
    "toomanyrequests",
    "toomanyprovidertokenupdates",
    "expiredprovidertoken",
    "internalservererror",
    "shutdown",
    "idletimeout",
    // APNs's `ServiceUnavailable`, and FCM's "The service is currently unavailable".
    "unavailable",
    // FCM, and its Go library for responses without a message.
    "internal error",
    "deadline",
    "response with status: 5",
    "response with status: 429",
    // Network errors between Gorush and a provider. Go starts them with the method and the URL.
    "post \"http",
    "while making an http call",
    "failed to establish a connection",
    "connection reset",
    "unexpected eof",
    // Gorush's own queue is full.
    "max capacity reached",
];

/// Lower-case parts of the errors with which FCM asks for a longer pause.
const QUOTA_ERRORS: [&str; 3] = ["quota", "rate exceeded", "has been exhausted"];

/// What a failure means for a token. If a token has several failures, the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FailureKind {
    Temporary,
    OverQuota,
    Permanent,
    DeadToken,
}

impl FailureKind {
    fn from_error_message(error: &str) -> Self {
        let error = error.to_ascii_lowercase();
        let is_among = |parts: &[&str]| parts.iter().any(|part| error.contains(part));
        if is_among(&DEAD_TOKEN_ERRORS) {
            Self::DeadToken
        } else if is_among(&QUOTA_ERRORS) {
            Self::OverQuota
        } else if error.is_empty() || is_among(&TEMPORARY_ERRORS) {
            Self::Temporary
        } else {
            Self::Permanent
        }
    }
}

/// The phones of a batch that did not get the push. The other phones got it.
#[derive(Default)]
pub(super) struct PhoneFailures {
    /// The number of phones for which retrying cannot help, including the `dead` ones.
    pub(super) refused: usize,
    pub(super) dead: Vec<PushToken>,
    /// The phones whose error was temporary.
    pub(super) retry: Vec<PushToken>,
    pub(super) is_over_quota: bool,
    /// One reason for each kind of failure.
    pub(super) reasons: Vec<String>,
}

/// A client for one Gorush server.
pub(super) struct Gorush {
    agent: Agent,
    url: String,
    topic: Option<String>,
}

/// Why a push failed. The reasons contain no tokens and no alert text.
pub(super) enum PushError {
    /// The server or the provider rejected the push for some or all phones.
    Failed(PhoneFailures),
    /// The server did not accept the request. Retrying is safe.
    Unavailable(String),
    /// The request went out and no response came. Retrying may deliver the push twice.
    Unanswered(String),
}

#[derive(Deserialize)]
struct GorushResponse {
    counts: Option<u64>,
    logs: Option<Vec<GorushLogEntry>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GorushLogEntry {
    #[serde(rename = "type")]
    kind: String,
    token: String,
    error: String,
}

impl Gorush {
    /// Creates a client for `http(s)://host:port`. `topic` is the iOS app's bundle id.
    pub(super) fn new(server: &str, topic: Option<String>) -> Self {
        // Proxy variables and redirects are ignored, so that pushes go only to the configured server.
        let mut config = Agent::config_builder().proxy(None).max_redirects(0).http_status_as_error(false);
        config = config.max_idle_connections(REQUESTS_MAX).max_idle_connections_per_host(REQUESTS_MAX);
        if server.starts_with("https://") {
            config = config.tls_config(https_client_tls::tls_config_with_system_roots());
        }
        Self { agent: config.build().into(), url: format!("{server}/api/push"), topic }
    }

    /// Sends a batch. `timeout` applies separately to connecting, sending and receiving.
    pub(super) fn send_batch(&self, batch: &PushBatch, timeout: Duration) -> Result<(), PushError> {
        let body = notification::encode(batch, self.topic.as_deref());
        let body = body.map_err(|error| batch_rejected_error(batch, error.to_string()))?;

        let timeout = Some(timeout);
        // An overall timeout would need an extra thread for the DNS lookup.
        let request = self.agent.post(&self.url).config();
        let request = request.timeout_connect(timeout).timeout_send_request(timeout).timeout_send_body(timeout);
        let request = request.timeout_recv_response(timeout).timeout_recv_body(timeout).build();
        let request = request.content_type("application/json").header("content-length", body.len());

        let mut unsent = &body[..];
        let mut response = match request.send(SendBody::from_reader(&mut unsent)) {
            Ok(response) => response,
            Err(error) if unsent.is_empty() => return Err(PushError::Unanswered(error.to_string())),
            Err(error) => return Err(PushError::Unavailable(error.to_string())),
        };

        if response.headers().contains_key("x-amzn-waf-action") {
            return Err(PushError::Unavailable("AWS WAF answered for the push server with a challenge".to_owned()));
        }

        let status = response.status().as_u16();
        let reason = format!("the push server returned status {status}");
        match (status, response.body_mut().read_to_vec()) {
            (200..300, Ok(mut body)) => check_response(batch, &mut body),
            // 504: a proxy has passed the request on and timed out.
            (200..300, Err(_)) | (504, _) => {
                Err(PushError::Unanswered(format!("{reason}, without saying whether the push was delivered")))
            }
            (400..500, _) if ![408, 429].contains(&status) => Err(batch_rejected_error(batch, reason)),
            _ => Err(PushError::Unavailable(reason)),
        }
    }
}

fn batch_rejected_error(batch: &PushBatch, reason: String) -> PushError {
    PushError::Failed(PhoneFailures { refused: batch.to.len(), reasons: vec![reason], ..PhoneFailures::default() })
}

/// Finds the failures in a response with a 2xx status.
fn check_response(batch: &PushBatch, body: &mut [u8]) -> Result<(), PushError> {
    let foreign =
        |_| batch_rejected_error(batch, "the response is not from a Gorush push server; check --push-url".to_owned());
    let response: GorushResponse = simd_json::from_slice(body).map_err(foreign)?;
    if response.counts == Some(0) {
        return Err(batch_rejected_error(
            batch,
            format!(
                "the push server (Gorush) sent no notifications; enable the platform in its configuration ({}.enabled)",
                batch.platform.as_str()
            ),
        ));
    }
    let entries: Vec<_> = response.logs.iter().flatten().filter(|entry| entry.kind == "failed-push").collect();
    if entries.is_empty() { Ok(()) } else { Err(PushError::Failed(classify_failures(&entries, &batch.to))) }
}

/// Groups the phones by the kind of failure in their log entries. Gorush lists a token once for each of its own
/// attempts.
fn classify_failures(entries: &[&GorushLogEntry], tokens: &[PushToken]) -> PhoneFailures {
    let mut failures = PhoneFailures::default();
    let mut kinds = vec![None; tokens.len()];
    let mut explained = Vec::new();
    for entry in entries {
        let kind = FailureKind::from_error_message(&entry.error);
        let candidates = matching_token_indexes(&entry.token, tokens);
        if candidates.len() == 1 || kind < FailureKind::Permanent {
            // If the masked token fits several phones, all are retried. The collapse id makes a repeat harmless.
            candidates.into_iter().for_each(|index| kinds[index] = kinds[index].max(Some(kind)));
        } else {
            failures.refused += 1;
        }

        if !explained.contains(&kind) {
            explained.push(kind);
            let action = if kind < FailureKind::Permanent { "; retrying" } else { "" };
            failures.reasons.push(format!("Gorush reports \"{:.300}\"{action}", redact_tokens(&entry.error, tokens)));
        }
    }

    for (token, kind) in tokens.iter().zip(kinds) {
        match kind {
            None => {}
            Some(FailureKind::Temporary | FailureKind::OverQuota) => failures.retry.push(token.clone()),
            Some(FailureKind::Permanent | FailureKind::DeadToken) => failures.refused += 1,
        }
        failures.dead.extend((kind == Some(FailureKind::DeadToken)).then(|| token.clone()));
        failures.is_over_quota |= kind == Some(FailureKind::OverQuota);
    }

    failures.refused = failures.refused.min(tokens.len() - failures.retry.len());
    failures
}

/// Removes the tokens from an error. A network error quotes the APNs URL, which ends in the token.
fn redact_tokens(error: &str, tokens: &[PushToken]) -> String {
    let is_secret = |word: &str| tokens.iter().any(|to| word.contains(&to.token));
    let words: Vec<&str> = error.split(' ').map(|word| if is_secret(word) { "[token]" } else { word }).collect();
    words.join(" ").escape_debug().to_string()
}

/// Returns the indexes of the tokens that a logged one may stand for. By default Gorush replaces both ends of a token
/// with `*`. If no token fits, any of them may be meant.
fn matching_token_indexes(logged: &str, tokens: &[PushToken]) -> Vec<usize> {
    let fits = |index: &usize| {
        let token = &tokens[*index].token;
        logged.len() == token.len()
            && logged.bytes().zip(token.bytes()).all(|(shown, real)| shown == real || shown == b'*')
    };
    let fitting: Vec<usize> = (0..tokens.len()).filter(fits).collect();
    if fitting.is_empty() { (0..tokens.len()).collect() } else { fitting }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::accounts::rows::Platform;

    /// Returns the refused count and the tokens to retry and to delete.
    fn classify_log_entries(tokens: &[&str], logs: &[(&str, &str)]) -> (usize, String, String) {
        let tokens: Vec<_> =
            tokens.iter().map(|token| PushToken { platform: Platform::Ios, token: (*token).into() }).collect();
        let entry = |(token, error): &(&str, &str)| GorushLogEntry {
            kind: String::new(),
            token: (*token).into(),
            error: (*error).into(),
        };
        let entries: Vec<_> = logs.iter().map(entry).collect();
        let failures = classify_failures(&entries.iter().collect::<Vec<_>>(), &tokens);
        let names = |tokens: Vec<PushToken>| tokens.into_iter().map(|to| to.token).collect::<Vec<_>>().join(" ");
        (failures.refused, names(failures.retry), names(failures.dead))
    }

    #[test]
    fn only_temporary_errors_are_retried() {
        for error in [
            "ServiceUnavailable",
            "TooManyRequests",
            "InternalServerError",
            "",
            "Post \"https://api.push.apple.com/3/device/a\": context deadline exceeded",
            "The service is currently unavailable.",
            "Internal error encountered.",
            "Quota exceeded for quota metric 'Send requests'",
            "unexpected http response with status: 502\n<html>",
            "max capacity reached",
        ] {
            assert_eq!(classify_log_entries(&["a", "b"], &[("a", error)]), (0, "a".into(), String::new()), "{error}");
        }
        for error in ["MissingTopic", "InvalidProviderToken", "PayloadTooLarge", "SenderId mismatch", "BadTopic"] {
            assert_eq!(
                classify_log_entries(&["a", "b"], &[("a", error)]),
                (1, String::new(), String::new()),
                "{error}"
            );
        }
    }

    #[test]
    fn a_final_error_outranks_a_temporary_one_and_an_ambiguous_token_is_never_deleted() {
        let logs = [("a", "Shutdown"), ("a", "Unregistered")];
        assert_eq!(classify_log_entries(&["a", "b"], &logs), (1, String::new(), "a".into()));
        assert_eq!(
            classify_log_entries(&["a", "b", "cc"], &[("*", "Unregistered")]),
            (1, String::new(), String::new())
        );
        assert_eq!(classify_log_entries(&["a", "b", "cc"], &[("*", "Shutdown")]), (0, "a b".into(), String::new()));
    }
}
