//! Reads a NATS server's `INFO` on a separate, short-lived connection.

use std::error::Error;
use std::sync::Arc;

use async_nats::ServerAddr;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::tls;
use crate::ops::config::ClusterSettings;

const LINE_BYTES_MAX: u64 = 1 << 20;

pub(super) type ProbeResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The members of `INFO` that the relay needs.
#[derive(Deserialize)]
pub(super) struct ServerGreeting {
    #[serde(default)]
    pub(super) server_name: String,
    #[serde(default)]
    pub(super) version: String,
    pub(super) max_payload: i64,
    #[serde(default)]
    pub(super) nonce: String,
    #[serde(default)]
    pub(super) tls_required: bool,
}

/// Returns a server's greeting, without logging in.
pub(super) async fn fetch_greeting(url: &str, settings: &ClusterSettings) -> ProbeResult<ServerGreeting> {
    let address: ServerAddr = url.parse()?;
    let socket = TcpStream::connect((address.host(), address.port())).await?;

    let line = if settings.is_handshake_first {
        read_line(&mut start_tls(socket, &address, settings).await?).await?
    } else {
        read_line(&mut BufReader::new(socket)).await?
    };
    parse_info(&line)
}

pub(super) async fn start_tls(
    socket: TcpStream,
    address: &ServerAddr,
    settings: &ClusterSettings,
) -> ProbeResult<BufReader<TlsStream<TcpStream>>> {
    let name = ServerName::try_from(address.host().to_owned())?;
    let connector = TlsConnector::from(Arc::new(tls::client_config(settings)));
    Ok(BufReader::new(connector.connect(name, socket).await?))
}

pub(super) async fn read_line<S: AsyncRead + Unpin>(socket: &mut BufReader<S>) -> ProbeResult<String> {
    let mut line = String::new();
    socket.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    if line.ends_with('\n') { Ok(line) } else { Err("NATS closed the connection".into()) }
}

pub(super) fn parse_info(line: &str) -> ProbeResult<ServerGreeting> {
    let mut json = line.strip_prefix("INFO ").ok_or("the server does not speak NATS")?.trim().as_bytes().to_vec();
    Ok(simd_json::from_slice(&mut json)?)
}
