//! Sends requests to Gorush and interprets its responses.
//!
//! Status 200 does not mean success. Gorush skips a disabled platform and reports `counts: 0`. In sync mode it lists
//! the tokens that APNs or FCM rejected in `logs`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use ureq::{Agent, SendBody};

use super::{PushBatch, notification};
use crate::ops::https;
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

/// A client for one Gorush server.
pub(super) struct Gorush {
    agent: Agent,
    url: String,
    topic: Option<String>,
}

/// Why a push failed. The reasons contain no tokens and no alert text.
pub(super) enum PushFault {
    /// The push was rejected for `phones` phones, and retrying cannot help. It was sent to the other phones.
    Refused { phones: usize, dead: Vec<PushToken>, reason: String },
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
        // Proxy variables and redirects are ignored: pushes go only where the operator said.
        let mut config = Agent::config_builder().proxy(None).max_redirects(0).http_status_as_error(false);
        if server.starts_with("https://") {
            config = config.tls_config(https::trusting_system());
        }
        Self { agent: config.build().into(), url: format!("{server}/api/push"), topic }
    }

    /// Sends a batch. `timeout` applies separately to connecting, sending and receiving.
    pub(super) fn push(&self, batch: &PushBatch, timeout: Duration) -> Result<(), PushFault> {
        let body = notification::encode(batch, self.topic.as_deref());
        let body = body.map_err(|error| refused(batch, error.to_string()))?;
        let timeout = Some(timeout);
        // An overall timeout would need an extra thread for the DNS lookup.
        let request = self.agent.post(&self.url).config();
        let request = request.timeout_connect(timeout).timeout_send_request(timeout).timeout_send_body(timeout);
        let request = request.timeout_recv_response(timeout).timeout_recv_body(timeout).build();
        let request = request.content_type("application/json").header("content-length", body.len());
        let mut unsent = &body[..];
        let mut response = match request.send(SendBody::from_reader(&mut unsent)) {
            Ok(response) => response,
            Err(error) if unsent.is_empty() => return Err(PushFault::Unanswered(error.to_string())),
            Err(error) => return Err(PushFault::Unavailable(error.to_string())),
        };
        let status = response.status().as_u16();
        let reason = format!("the push server returned status {status}");
        match (status, response.body_mut().read_to_vec()) {
            (200..300, Ok(mut body)) => interpret(batch, &mut body),
            // 504: a proxy has passed the request on and timed out.
            (200..300, Err(_)) | (504, _) => {
                Err(PushFault::Unanswered(format!("{reason}, without saying whether the push was delivered")))
            }
            (400..500, _) if ![408, 429].contains(&status) => Err(refused(batch, reason)),
            _ => Err(PushFault::Unavailable(reason)),
        }
    }
}

fn refused(batch: &PushBatch, reason: String) -> PushFault {
    PushFault::Refused { phones: batch.to.len(), dead: Vec::new(), reason }
}

/// Finds the failures in a response with status 200.
fn interpret(batch: &PushBatch, body: &mut [u8]) -> Result<(), PushFault> {
    let foreign = |_| refused(batch, "the response is not from a Gorush push server; check --push-url".to_owned());
    let response: GorushResponse = simd_json::from_slice(body).map_err(foreign)?;
    if response.counts == Some(0) {
        return Err(refused(
            batch,
            format!(
                "the push server (Gorush) sent no notifications; enable the platform in its configuration ({}.enabled)",
                batch.platform.word()
            ),
        ));
    }
    let failures: Vec<_> = response.logs.iter().flatten().filter(|entry| entry.kind == "failed-push").collect();
    let Some(first) = failures.first() else { return Ok(()) };
    // Gorush lists a token once for each of its own attempts.
    let (mut failed, mut unidentified, mut dead) = (BTreeSet::new(), 0, Vec::new());
    for entry in &failures {
        let Some(token) = identify(&entry.token, &batch.to) else {
            unidentified += 1;
            continue;
        };
        failed.insert(&token.token);
        let error = entry.error.to_ascii_lowercase();
        if DEAD_TOKEN_ERRORS.iter().any(|known| error.contains(known)) {
            dead.push(token.clone());
        }
    }
    // A network error quotes the APNs URL, which ends in the token.
    let is_secret = |word: &str| batch.to.iter().any(|to| word.contains(&to.token));
    let words = first.error.split(' ').map(|word| if is_secret(word) { "[token]" } else { word });
    let reason = format!("Gorush reports \"{:.300}\"", words.collect::<Vec<_>>().join(" ").escape_debug().to_string());
    Err(PushFault::Refused { phones: (failed.len() + unidentified).min(batch.to.len()), dead, reason })
}

/// Returns the only token that matches a logged one. By default Gorush replaces both ends of a token with `*`.
fn identify<'a>(logged: &str, tokens: &'a [PushToken]) -> Option<&'a PushToken> {
    let mut matches = tokens.iter().filter(|to| {
        let mut pairs = logged.bytes().zip(to.token.bytes());
        logged.is_empty()
            || (logged.len() == to.token.len() && pairs.all(|(shown, real)| shown == real || shown == b'*'))
    });
    matches.next().filter(|_| matches.next().is_none())
}
