//! Reads a TLS connection: advances its handshake and passes decrypted bytes on.
//!
//! Every complete record is decrypted and used at once. So no plaintext waits in a session, where no readiness event
//! would announce it, and the length of the ciphertext read shows whether the socket is drained.

use tracing::debug;

use super::{on_eof, process_received_bytes, read_from_socket, record_upload_progress};
use crate::engine::connection::upload_timer::CONNECTION_BYTES_MAX;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Ending, HttpError, Service};
use crate::engine::socket::tls::RECORD_BYTES_MAX;

/// The smallest read. A record is useless until it is complete, however little of the receive budget is left.
const READ_BYTES_MIN: usize = 1 << 10;

/// A core's buffers for TLS input. They are allocated on first use.
#[derive(Debug, Default)]
pub(super) struct TlsReader {
    ciphertext: Vec<u8>,
    plaintext: Vec<u8>,
}

impl TlsReader {
    /// Reads up to `bytes_max` bytes and processes them. Returns their number, or `None` if no more will come.
    pub(super) fn read_once<S: Service>(
        &mut self,
        host: &mut ServiceHost<S>,
        id: ConnId,
        bytes_max: usize,
    ) -> Option<usize> {
        let tls = host.context().connections.get(id)?.socket.tls()?;
        if tls.has_peer_closed() {
            on_eof(host, id);
            return None;
        }

        let held = tls.incomplete_record_bytes().len();
        let was_handshaking = tls.is_handshaking();
        if self.ciphertext.is_empty() {
            self.ciphertext = vec![0; RECORD_BYTES_MAX + CONNECTION_BYTES_MAX];
        }
        self.ciphertext[..held].copy_from_slice(tls.incomplete_record_bytes());

        let bytes_max = bytes_max.clamp(READ_BYTES_MIN, CONNECTION_BYTES_MAX);
        let read = read_from_socket(host, id, &mut self.ciphertext[held..held + bytes_max])?;
        if read == 0 {
            return Some(0);
        }

        let input = &mut self.ciphertext[..held + read];
        let mut conn = host.find_connection(id)?;
        let tls = conn.socket.tls_mut()?;
        if tls.is_plain_http(input) {
            conn.socket.abandon_tls();
            host.context().resources.metrics.tls_handshake_failures.increment();
            host.log_unexpected_proxy_header(id, input);
            host.reject_request(id, HttpError::Malformed("this port requires TLS; use https:// or wss://"));
            return Some(read);
        }

        self.plaintext.clear();
        if let Err(error) = tls.decrypt(input, &mut self.plaintext) {
            debug!(peer = conn.socket.client_address().map(display), %error, "closing a connection after a TLS error");
            conn.close_immediately(Ending::ProtocolError);
            if was_handshaking {
                host.log_unexpected_proxy_header(id, input);
            }
            host.context().resources.metrics.tls_handshake_failures.add(u64::from(was_handshaking));
            return None;
        }

        let is_established = was_handshaking && !tls.is_handshaking();
        let is_resumed = tls.is_resumed();
        if tls.has_peer_closed() {
            // The next read reports the end. No readiness event will announce it.
            conn.flags.readable = true;
        }
        conn.schedule_pending_ciphertext();
        if is_established {
            on_established(host, id, is_resumed);
        }

        if !self.plaintext.is_empty() {
            process_received_bytes(host, id, &mut self.plaintext);
        }
        record_upload_progress(host, id, read);
        Some(read)
    }
}

/// Counts a completed handshake and replaces its timeout with the keep-alive timeout.
fn on_established<S: Service>(host: &mut ServiceHost<S>, id: ConnId, is_resumed: bool) {
    let resources = &host.context().resources;
    resources.metrics.tls_handshakes.increment();
    resources.metrics.tls_resumptions.add(u64::from(is_resumed));
    let until = resources.clock.now().after(resources.limits.keep_alive_time);
    if !resources.draining
        && let Some(mut conn) = host.find_connection(id).filter(|conn| conn.flags.counted && conn.close_state.is_open())
    {
        conn.set_deadline(until);
    }
}
