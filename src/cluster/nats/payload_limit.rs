//! Finds the size of the largest message that NATS accepts from this relay.
//!
//! The server, the account, the user and the stream can each limit it. NATS closes the connection of a client that
//! exceeds one of the first three. It announces the limit of the account and the user in a second `INFO`, which
//! async-nats discards, so this module reads it on a separate, short-lived connection.
//!
//! If `max_connections` allows no second connection, the relay halves its event size limit until NATS stops refusing
//! records as too large. The limit applies to single events, so a batch may be larger.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use async_nats::jetstream::stream;
use async_nats::{Event, ServerAddr};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;
use super::greeting::{ProbeResult, ServerGreeting, parse_info, read_line, start_tls};
use super::login::NatsLogin;
use crate::ops::config::ClusterSettings;

/// Guessing never lowers the limit below this size.
const GUESS_BYTES_MIN: usize = 4096;
/// A stream must be able to hold this many of the largest records.
pub(super) const RECORDS_PER_STREAM_MIN: usize = 4;

/// The limits that the NATS client does not track.
pub(super) struct PayloadLimits {
    login: AtomicUsize,
    stream: AtomicUsize,
    connections: AtomicUsize,
    /// The value of `connections` for which `login` was measured.
    probed: AtomicUsize,
    /// Whether NATS has closed a connection for an oversized message since the last probe.
    was_exceeded: AtomicBool,
    /// Whether the limit was lowered after the last rejection. The next rejection then proves nothing about the new
    /// limit, because its message may have been sent under the previous one.
    was_lowered: AtomicBool,
    /// Notified when a limit may have changed.
    pub(super) stale: Notify,
}

impl PayloadLimits {
    /// Asks NATS for the limit. If that fails, the caller's own attempt to connect reports why.
    pub(super) async fn probe_from_server(settings: &ClusterSettings, login: &NatsLogin) -> Self {
        Self::new(probe_any_server(settings, login).await.unwrap_or(usize::MAX))
    }

    fn new(login_bytes_max: usize) -> Self {
        Self {
            login: AtomicUsize::new(login_bytes_max),
            stream: AtomicUsize::new(usize::MAX),
            connections: AtomicUsize::new(0),
            probed: AtomicUsize::new(1),
            was_exceeded: AtomicBool::new(false),
            was_lowered: AtomicBool::new(false),
            stale: Notify::new(),
        }
    }

    pub(super) fn bytes_max(&self) -> usize {
        self.login.load(Relaxed).min(self.stream.load(Relaxed))
    }

    pub(super) fn apply_stream_config(&self, config: &stream::Config) {
        let limit = |value: i64| usize::try_from(value).ok().filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
        let bytes = limit(config.max_message_size.into()).min(limit(config.max_bytes) / RECORDS_PER_STREAM_MIN);
        self.stream.store(bytes, Relaxed);
    }

    pub(super) fn on_connection_event(&self, event: &Event) {
        match event {
            Event::Connected => {
                self.connections.fetch_add(1, Relaxed);
                self.stale.notify_one();
            }
            Event::ServerError(error) if error.to_string().to_lowercase().contains("maximum payload") => {
                self.was_exceeded.store(true, Relaxed);
            }
            _ => {}
        }
    }

    /// Asks NATS again if the relay has reconnected. `current` is the limit in effect.
    pub(super) async fn probe_again_if_reconnected(
        &self,
        settings: &ClusterSettings,
        login: &NatsLogin,
        current: usize,
    ) {
        let connections = self.connections.load(Relaxed);
        if self.probed.fetch_max(connections, Relaxed) >= connections {
            return;
        }
        let was_exceeded = self.was_exceeded.swap(false, Relaxed);
        self.apply_probe_result(probe_any_server(settings, login).await, was_exceeded, current);
    }

    /// Applies the result of a probe, which is `None` if NATS did not answer.
    fn apply_probe_result(&self, probed_bytes: Option<usize>, was_exceeded: bool, current: usize) {
        let may_be_outdated = was_exceeded && self.was_lowered.swap(false, Relaxed);
        let bytes = match probed_bytes {
            Some(bytes) => bytes,
            // The account may allow no further connection. Halving reaches a size that NATS accepts.
            None if was_exceeded && !may_be_outdated => (current / 2).max(GUESS_BYTES_MIN),
            None => return,
        };
        self.login.store(bytes, Relaxed);
        self.was_lowered.fetch_or(bytes < current, Relaxed);
    }
}

#[derive(Serialize)]
struct ConnectRequest {
    verbose: bool,
    /// Version 1 accepts further `INFO` messages.
    protocol: u8,
    name: &'static str,
    user: Option<String>,
    pass: Option<String>,
    auth_token: Option<String>,
    jwt: Option<String>,
    nkey: Option<String>,
    sig: Option<String>,
}

/// Returns the limit from the first server that answers, or `usize::MAX` if only the server's own limit applies.
async fn probe_any_server(settings: &ClusterSettings, login: &NatsLogin) -> Option<usize> {
    for url in &settings.urls {
        match timeout(REQUEST_TIMEOUT, probe_server(url, settings, login)).await.unwrap_or_else(|late| Err(late.into()))
        {
            Ok(bytes) => return Some(bytes),
            Err(error) => tracing::debug!(%url, %error, "cannot ask NATS for the account's max_payload"),
        }
    }
    None
}

async fn probe_server(url: &str, settings: &ClusterSettings, login: &NatsLogin) -> ProbeResult<usize> {
    let address: ServerAddr = url.parse()?;
    let mut socket = BufReader::new(TcpStream::connect((address.host(), address.port())).await?);
    let greeting = if settings.is_handshake_first { None } else { Some(parse_info(&read_line(&mut socket).await?)?) };
    if let Some(greeting) = greeting.as_ref().filter(|greeting| !greeting.tls_required && !settings.requires_tls()) {
        return log_in(socket, greeting, login).await;
    }

    let mut socket = start_tls(socket.into_inner(), &address, settings).await?;
    let greeting = match greeting {
        Some(greeting) => greeting,
        None => parse_info(&read_line(&mut socket).await?)?,
    };
    log_in(socket, &greeting, login).await
}

async fn log_in<S: AsyncRead + AsyncWrite + Unpin>(
    mut socket: BufReader<S>,
    greeting: &ServerGreeting,
    login: &NatsLogin,
) -> ProbeResult<usize> {
    let auth = login.auth_for_nonce(greeting.nonce.as_bytes())?;
    let request = simd_json::to_string(&ConnectRequest {
        verbose: false,
        protocol: 1,
        name: "aep-relay limit check",
        user: auth.username,
        pass: auth.password,
        auth_token: auth.token,
        jwt: auth.jwt,
        nkey: auth.nkey,
        sig: auth.signature.map(|signature| URL_SAFE_NO_PAD.encode(signature)),
    })?;

    // The server sends the second INFO between its two PONGs.
    socket.write_all(format!("CONNECT {request}\r\nPING\r\nPING\r\n").as_bytes()).await?;
    socket.flush().await?;

    let mut bytes_max = greeting.max_payload;
    let mut pongs = 0;
    while pongs < 2 {
        let line = read_line(&mut socket).await?;
        match line.split_whitespace().next() {
            Some("PONG") => pongs += 1,
            Some("INFO") => bytes_max = parse_info(&line)?.max_payload,
            Some("-ERR") => return Err(line.trim_end().into()),
            _ => {}
        }
    }

    // Wait for the server to close, so that this connection no longer counts towards the account's limit.
    socket.shutdown().await?;
    while read_line(&mut socket).await.is_ok() {}

    if bytes_max == greeting.max_payload {
        return Ok(usize::MAX);
    }
    Ok(usize::try_from(bytes_max).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_halves_the_payload_limit_unless_it_is_the_first_since_the_limit_was_lowered() {
        let limits = PayloadLimits::new(1 << 20);
        limits.apply_probe_result(Some(1 << 19), false, limits.bytes_max());
        for expected in [1 << 19, 1 << 18, 1 << 18, 1 << 17] {
            limits.apply_probe_result(None, true, limits.bytes_max());
            assert_eq!(limits.bytes_max(), expected);
        }
    }

    #[test]
    fn a_record_sent_before_a_halving_does_not_halve_the_limit_again() {
        let limits = PayloadLimits::new(1 << 20);
        // The second reconnect has another cause, and the third is due to the record's last attempt.
        for was_exceeded in [true, false, true] {
            limits.apply_probe_result(None, was_exceeded, limits.bytes_max());
            assert_eq!(limits.bytes_max(), 1 << 19);
        }
    }
}
