//! Writes a TLS connection's queue. Plaintext is encrypted at flush time, into a buffer that belongs to the core.
//!
//! Encrypted bytes cannot be taken back, so their plaintext leaves the queue at once and counts as handed to the
//! consumer: a `closing` frame can only follow it. Ciphertext that the socket has not taken stays in the session, and
//! the queue counts it as backlog. An empty queue therefore still means that the socket has taken everything.

use std::io;

use crate::engine::delivery_blocks::DeliveryBlocks;
use crate::engine::socket::Socket;
use crate::engine::socket::tls::{OVERHEAD_BYTES_MAX, PLAINTEXT_BYTES_MAX};
use crate::engine::write_queue::WriteQueue;

/// A core's buffers for TLS output. They are allocated on first use.
#[derive(Debug, Default)]
pub(super) struct TlsWriter {
    /// Joins the parts of a queue, so that they share records.
    plaintext: Vec<u8>,
    ciphertext: Vec<u8>,
}

impl TlsWriter {
    /// Makes one write call and advances the queue by at most `bytes_max`. Returns the bytes of ciphertext taken and
    /// offered.
    pub(super) fn write(
        &mut self,
        socket: &mut Socket,
        queue: &mut WriteQueue,
        blocks: &mut DeliveryBlocks,
        bytes_max: usize,
    ) -> io::Result<(usize, usize)> {
        let unsent = socket.unsent_bytes();
        if unsent > 0 {
            let taken = socket.write_unsent()?;
            queue.set_encrypted_or_compressed_bytes(unsent - taken);
            return Ok((taken, unsent));
        }

        self.ciphertext.resize(PLAINTEXT_BYTES_MAX + OVERHEAD_BYTES_MAX, 0);
        let plaintext = queue.contiguous_prefix(blocks, bytes_max.min(PLAINTEXT_BYTES_MAX), &mut self.plaintext);
        let len = socket.tls_mut().ok_or(io::ErrorKind::NotConnected)?.encrypt(plaintext, &mut self.ciphertext)?;
        let encrypted = plaintext.len();

        let taken = socket.write(&self.ciphertext[..len])?;
        queue.discard_sent_bytes(blocks, encrypted);
        if taken < len
            && let Some(tls) = socket.tls_mut()
        {
            tls.store_unsent(&self.ciphertext[taken..len]);
            queue.set_encrypted_or_compressed_bytes(len - taken);
        }
        Ok((taken, len))
    }
}
