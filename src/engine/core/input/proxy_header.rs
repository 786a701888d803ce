//! Reads the PROXY protocol header at the start of a connection.
//!
//! The header stays in the socket until it is complete, so a connection needs no buffer for it.

use std::io::ErrorKind;

use super::on_eof;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::service::{ConnId, Ending, Service};
use crate::engine::socket::Received;
use crate::engine::socket::proxy_protocol::{HEADER_BYTES_MAX, ProxyHeader};

/// Consumes the header if all of it has arrived. Returns the number of bytes read, or `None` if no more will come.
#[cold]
pub(super) fn read_header<S: Service>(host: &mut ServiceHost<S>, id: ConnId, buffer: &mut [u8]) -> Option<usize> {
    let buffer = buffer.get_mut(..HEADER_BYTES_MAX)?;
    let now = host.now();
    let mut conn = host.find_connection(id)?;
    let (header, has_ended) = match conn.socket.peek(buffer) {
        Ok(bytes) => (ProxyHeader::parse(&buffer[..bytes]), bytes == 0 || conn.flags.peer_ended),
        Err(error) => (ProxyHeader::Partial, error.kind() != ErrorKind::WouldBlock),
    };

    match header {
        ProxyHeader::Partial if has_ended => on_eof(host, id),
        ProxyHeader::Partial => {
            conn.flags.readable = false;
            return Some(0);
        }
        ProxyHeader::Invalid => {
            let peer = conn.socket.client_address();
            conn.close_immediately(Ending::ProtocolError);
            host.context().resources.process.proxy.warn_of_refused_header(
                "it is malformed or longer than 16 KiB",
                peer,
                now,
            );
        }
        ProxyHeader::Complete { bytes, client } => {
            if bytes > 0 && conn.socket.read(&mut buffer[..bytes]).ok() != Some(Received::Bytes(bytes)) {
                conn.close_immediately(Ending::SocketError);
                return None;
            }

            conn.socket.set_proxied_client(client);
            // Restarting the record gives the log and the admin API the client's address.
            let context = host.context_mut();
            context.resources.log.start_record(id, &context.connections.get(id)?.socket, now);
            return Some(bytes);
        }
    }
    None
}
