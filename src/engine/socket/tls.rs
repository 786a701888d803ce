//! The TLS state of one connection, on rustls's unbuffered API. It does no I/O.
//!
//! Records are decrypted and encrypted in buffers that belong to the core. A session keeps bytes in only two cases: a
//! record has arrived in part, or the socket has not taken all that was encrypted. It never keeps plaintext.
//!
//! A slow consumer holds up to about 64 KiB of ciphertext, which counts towards `AEP_BACKLOG_BYTES`. TLS 1.2 cannot
//! change keys, and an AES-GCM key is safe for only a limited amount of data, so such a connection is closed after 2^24
//! records.

use std::sync::Arc;
use std::{fmt, io};

use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeError, EncodeTlsData, UnbufferedStatus, WriteTraffic};
use rustls::{HandshakeKind, ServerConfig};

/// The largest record that TLS allows, with its header. A handshake message must fit into this size too.
pub(in crate::engine) const RECORD_BYTES_MAX: usize = 5 + (16 << 10) + 2048;
/// Plaintext that is encrypted for one write. This bounds the ciphertext that a slow consumer holds.
pub(in crate::engine) const PLAINTEXT_BYTES_MAX: usize = 64 << 10;
/// What encrypting [`PLAINTEXT_BYTES_MAX`] can add: headers and tags of four records, key updates and an alert.
pub(in crate::engine) const OVERHEAD_BYTES_MAX: usize = 512;

/// The server's end of a TLS connection.
pub(in crate::engine) struct TlsSession {
    connection: UnbufferedServerConnection,
    /// The start of an incomplete record or handshake message.
    partial: Vec<u8>,
    /// Ciphertext that must be written before anything else is encrypted.
    unsent: Vec<u8>,
    stage: TlsStage,
    /// The peer has sent `close_notify`.
    peer_closed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TlsStage {
    /// Nothing has been received.
    Fresh,
    Handshake,
    Open,
    /// Our `close_notify` has been encrypted.
    Closed,
    /// rustls reported an error and must not be called again.
    Failed,
}

impl TlsSession {
    pub(in crate::engine) fn new(config: Arc<ServerConfig>) -> io::Result<Self> {
        let connection = UnbufferedServerConnection::new(config).map_err(invalid_data_error)?;
        Ok(Self { connection, partial: Vec::new(), unsent: Vec::new(), stage: TlsStage::Fresh, peer_closed: false })
    }

    pub(in crate::engine) const fn is_handshaking(&self) -> bool {
        matches!(self.stage, TlsStage::Fresh | TlsStage::Handshake)
    }

    pub(in crate::engine) fn is_resumed(&self) -> bool {
        self.connection.handshake_kind() == Some(HandshakeKind::Resumed)
    }

    pub(in crate::engine) const fn has_peer_closed(&self) -> bool {
        self.peer_closed
    }

    /// Returns whether `input` is the first input and starts like an HTTP method. No TLS record starts with a letter.
    pub(in crate::engine) fn is_plain_http(&self, input: &[u8]) -> bool {
        self.stage == TlsStage::Fresh && input.first().is_some_and(u8::is_ascii_alphabetic)
    }

    /// Returns the bytes that the next input to [`Self::decrypt`] must start with.
    pub(in crate::engine) fn incomplete_record_bytes(&self) -> &[u8] {
        &self.partial
    }

    /// Returns the ciphertext that waits for the socket.
    pub(in crate::engine) fn unsent_ciphertext(&self) -> &[u8] {
        &self.unsent
    }

    /// Processes every complete record in `input` and appends the application data to `plaintext`. Handshake replies
    /// and alerts are added to [`Self::unsent_ciphertext`].
    pub(in crate::engine) fn decrypt(&mut self, input: &mut [u8], plaintext: &mut Vec<u8>) -> io::Result<()> {
        if self.stage == TlsStage::Failed {
            return Err(invalid_data_error("the TLS session is unusable after an earlier error"));
        }
        let result = self.process_records(input, plaintext);
        if result.is_err() {
            self.stage = TlsStage::Failed;
            // rustls hands out a queued alert before it looks at any input.
            while self.connection.wants_write()
                && let Ok(ConnectionState::EncodeTlsData(alert)) = self.connection.process_tls_records(&mut []).state
            {
                append_record(alert, &mut self.unsent)?;
            }
        } else if self.is_handshaking() {
            self.stage = if self.connection.is_handshaking() { TlsStage::Handshake } else { TlsStage::Open };
        }
        result
    }

    fn process_records(&mut self, mut input: &mut [u8], plaintext: &mut Vec<u8>) -> io::Result<()> {
        let mut needs_input = false;
        while !needs_input {
            let UnbufferedStatus { mut discard, state } = self.connection.process_tls_records(input);
            match state.map_err(invalid_data_error)? {
                ConnectionState::ReadTraffic(mut traffic) => {
                    while let Some(record) = traffic.next_record().transpose().map_err(invalid_data_error)? {
                        discard += record.discard;
                        plaintext.extend_from_slice(record.payload);
                    }
                }
                ConnectionState::EncodeTlsData(record) => append_record(record, &mut self.unsent)?,
                ConnectionState::TransmitTlsData(records) => records.done(),
                ConnectionState::PeerClosed => self.peer_closed = true,
                ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) | ConnectionState::Closed => {
                    needs_input = true;
                }
                _ => return Err(invalid_data_error("TLS early data is not accepted")),
            }
            input = input.get_mut(discard..).unwrap_or_default();
        }

        // Input after `close_notify` is ignored (RFC 8446, section 6.1).
        let rest = if self.peer_closed { &[] } else { &*input };
        if rest.len() > RECORD_BYTES_MAX {
            return Err(invalid_data_error("a TLS handshake message is larger than 18 KiB"));
        }
        self.partial = rest.to_vec();
        Ok(())
    }

    /// Encrypts `plaintext` into `out`, which must be [`OVERHEAD_BYTES_MAX`] longer, and returns the ciphertext's
    /// length. Ciphertext that the socket does not accept must be passed to [`Self::store_unsent`].
    pub(in crate::engine) fn encrypt(&mut self, plaintext: &[u8], out: &mut [u8]) -> io::Result<usize> {
        debug_assert!(self.unsent.is_empty(), "TLS records must be written in order");
        self.traffic_writer()?.encrypt(plaintext, out).map_err(invalid_data_error)
    }

    /// Stores ciphertext that the socket did not take.
    pub(in crate::engine) fn store_unsent(&mut self, ciphertext: &[u8]) {
        self.unsent.extend_from_slice(ciphertext);
    }

    /// Drops the first `taken` bytes of [`Self::unsent_ciphertext`] and frees their memory.
    pub(in crate::engine) fn discard_sent_ciphertext(&mut self, taken: usize) {
        if taken > 0 {
            self.unsent = self.unsent.get(taken..).unwrap_or_default().to_vec();
        }
    }

    /// Adds `close_notify` to [`Self::unsent_ciphertext`] if the session is open.
    pub(in crate::engine) fn close(&mut self) {
        let mut alert = [0; OVERHEAD_BYTES_MAX];
        if let Ok(len) = self
            .traffic_writer()
            .and_then(|mut writer| writer.queue_close_notify(&mut alert).map_err(invalid_data_error))
        {
            self.store_unsent(&alert[..len]);
            self.stage = TlsStage::Closed;
        }
    }

    fn traffic_writer(&mut self) -> io::Result<WriteTraffic<'_, ServerConnectionData>> {
        // rustls holds offsets into a partial handshake message, so it needs these bytes on every call.
        if self.stage == TlsStage::Open
            && let Ok(ConnectionState::WriteTraffic(writer)) =
                self.connection.process_tls_records(&mut self.partial).state
        {
            return Ok(writer);
        }
        Err(io::ErrorKind::NotConnected.into())
    }
}

impl fmt::Debug for TlsSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSession").field("stage", &self.stage).finish_non_exhaustive()
    }
}

/// Appends a record that rustls wants to send.
fn append_record(mut record: EncodeTlsData<'_, ServerConnectionData>, out: &mut Vec<u8>) -> io::Result<()> {
    // An empty buffer is the only way to ask for the size.
    if let Err(EncodeError::InsufficientSize(size)) = record.encode(&mut []) {
        let start = out.len();
        out.resize(start + size.required_size, 0);
        record.encode(&mut out[start..]).map_err(invalid_data_error)?;
    }
    Ok(())
}

fn invalid_data_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
