//! A connection to the server under test, with or without TLS.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use mio::net::TcpStream;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use aep_relay::internals::{client_provider, parse_certificates, read_limited};

const CA_FILE_BYTES_MAX: u64 = 16 << 20;

/// The CAs that a run trusts. All clones share one reading of them, because the CA file may be a pipe.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrustedCas(Arc<OnceLock<Result<Arc<RootCertStore>, String>>>);

impl TrustedCas {
    /// Returns the CAs in `ca_file`, or else the system's. Only the first call reads them.
    pub(crate) fn get_or_read(&self, ca_file: Option<&Path>) -> Result<Arc<RootCertStore>, String> {
        let read = || {
            let certificates = match ca_file {
                Some(path) => read_certificates(path)
                    .map_err(|error| format!("cannot use the CA file (--tls-ca or AEP_TLS_CA): {error}"))?,
                None => rustls_native_certs::load_native_certs().certs,
            };
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(certificates);
            Ok(Arc::new(roots))
        };
        self.0.get_or_init(read).clone()
    }
}

/// The TLS configuration and server name for connections to one server.
#[derive(Debug, Clone)]
pub(crate) struct TlsClient {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
}

impl TlsClient {
    /// Creates a client that trusts the CAs in `roots`.
    pub(crate) fn new(host: &str, roots: Arc<RootCertStore>) -> Result<Self, String> {
        let mut config = ClientConfig::builder_with_provider(Arc::new(client_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("cannot set up TLS: {error}"))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        // Each connection stands for a different client, so each makes a full handshake.
        config.resumption = Resumption::disabled();
        let name = host.to_owned().try_into().map_err(|error| format!("{host}: {error}"))?;
        Ok(Self { config: Arc::new(config), name })
    }
}

/// Checks that a file holds a CA certificate, and can be read again when the connections open.
pub(crate) fn check_ca_file(path: &Path) -> Result<(), String> {
    if !path.metadata().map_err(|error| error.to_string())?.is_file() {
        return Err("it is not a regular file".into());
    }
    let (valid, _) = RootCertStore::empty().add_parsable_certificates(read_certificates(path)?);
    if valid == 0 { Err("the file contains no valid certificate".into()) } else { Ok(()) }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let file =
        File::open(path).and_then(|file| read_limited(file, CA_FILE_BYTES_MAX)).map_err(|error| error.to_string())?;
    parse_certificates(&file).or_else(|problem| {
        // Unlike the relay, aep-load accepts a bundle in which only some sections are usable.
        let usable: Vec<_> = CertificateDer::pem_slice_iter(&file).map_while(Result::ok).collect();
        if usable.is_empty() { Err(problem.to_owned()) } else { Ok(usable) }
    })
}

/// A socket with optional TLS. As on a plain socket, a short read means that nothing more has arrived. Reading also
/// advances the handshake and writes pending records, so read after every readiness event.
#[derive(Debug)]
pub(crate) struct Transport<S = TcpStream> {
    socket: S,
    tls: Option<Box<ClientConnection>>,
    /// Bytes read from the socket since the last call of [`take_received_bytes`](Self::take_received_bytes).
    received: u64,
}

impl<S> Transport<S> {
    pub(crate) fn new(socket: S, tls: Option<&TlsClient>) -> io::Result<Self> {
        let tls = tls.map(|tls| ClientConnection::new(Arc::clone(&tls.config), tls.name.clone()).map(Box::new));
        Ok(Self { socket, tls: tls.transpose().map_err(io::Error::other)?, received: 0 })
    }

    /// Returns the bytes read from the socket since the last call, including TLS framing.
    pub(crate) fn take_received_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.received)
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    pub(crate) const fn socket(&self) -> &S {
        &self.socket
    }
}

impl<S: Read + Write> Transport<S> {
    /// Completes the TLS handshake, if there is one, on a blocking socket.
    pub(crate) fn handshake(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| tls.complete_io(&mut self.socket).map(drop))
    }
}

impl<S: Read + Write> Read for Transport<S> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.read(into).inspect(|count| self.received += *count as u64);
        };

        let mut filled = 0;
        while filled < into.len() {
            match tls.reader().read(&mut into[filled..]) {
                Ok(count @ 1..) => filled += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    write_tls_records(tls, &mut self.socket)?;
                    match tls.read_tls(&mut self.socket) {
                        Ok(count) => {
                            self.received += count as u64;
                            tls.process_new_packets().map_err(io::Error::other)?;
                        }
                        Err(_) if filled > 0 => break,
                        Err(error) => return Err(error),
                    }
                }
                // The stream has ended, with or without `close_notify`. The delivery check notices missing events.
                Ok(_) | Err(_) => break,
            }
        }
        Ok(filled)
    }
}

impl<S: Write> Write for Transport<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.write(bytes) };
        write_tls_records(tls, &mut self.socket)?;
        if tls.wants_write() && !tls.is_handshaking() {
            return Err(ErrorKind::WouldBlock.into());
        }
        tls.set_buffer_limit(None);
        tls.writer().write_all(bytes)?;
        write_tls_records(tls, &mut self.socket).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| write_tls_records(tls, &mut self.socket))
    }
}

/// Writes pending records until the socket is full.
fn write_tls_records(tls: &mut ClientConnection, socket: &mut impl Write) -> io::Result<()> {
    while tls.wants_write() {
        match tls.write_tls(socket) {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => break,
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
