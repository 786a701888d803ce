//! A client's byte stream: plain TCP, or TLS if the relay at that address was started with a certificate.
//!
//! Over TLS, an end without `close_notify` is an error.

use std::collections::BTreeMap;
use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, LazyLock, Mutex};

use rustls::{ClientConfig, ClientConnection};

use super::certificate::Certificate;
use super::wait::DEADLINE;

/// The addresses and process ids of the running relays that use TLS.
pub(super) static TLS_RELAYS: Mutex<BTreeMap<SocketAddr, u32>> = Mutex::new(BTreeMap::new());

/// Dereferences to the socket, for its options.
#[derive(Debug)]
pub struct Transport {
    socket: TcpStream,
    /// Never locked while waiting for the socket, so that one thread can write while another reads.
    tls: Option<Arc<Mutex<ClientConnection>>>,
}

impl Transport {
    pub(super) fn new(mut socket: TcpStream) -> Self {
        static CONFIG: LazyLock<Arc<ClientConfig>> =
            LazyLock::new(|| Certificate::client_config(&rustls::version::TLS13));
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.set_write_timeout(Some(DEADLINE)).unwrap();
        socket.set_nodelay(true).unwrap();
        let uses_tls = socket.peer_addr().is_ok_and(|address| TLS_RELAYS.lock().unwrap().contains_key(&address));
        let tls = uses_tls.then(|| {
            let mut tls = ClientConnection::new(CONFIG.clone(), "localhost".try_into().unwrap()).unwrap();
            tls.complete_io(&mut socket).expect("the TLS handshake succeeds");
            Arc::new(Mutex::new(tls))
        });
        Self { socket, tls }
    }

    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { socket: self.socket.try_clone()?, tls: self.tls.clone() })
    }

    pub fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.socket.peek(into) };
        self.read_tls_plaintext(tls, |reader| reader.fill_buf()?.read(into))
    }

    /// Half-closes the connection. Reading remains possible.
    pub(super) fn shutdown_write(&self) -> io::Result<()> {
        if let Some(tls) = &self.tls {
            tls.lock().unwrap().send_close_notify();
            self.flush_tls_records(tls)?;
        }
        self.socket.shutdown(Shutdown::Write)
    }

    fn read_tls_plaintext(
        &self,
        tls: &Mutex<ClientConnection>,
        mut read: impl FnMut(&mut rustls::Reader<'_>) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match read(&mut tls.lock().unwrap().reader()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            self.socket.peek(&mut [0])?;
            let mut tls = tls.lock().unwrap();
            tls.read_tls(&mut &self.socket)?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }

    fn flush_tls_records(&self, tls: &Mutex<ClientConnection>) -> io::Result<()> {
        let mut records = Vec::new();
        while tls.lock().unwrap().write_tls(&mut records)? > 0 {}
        (&self.socket).write_all(&records)
    }
}

impl Read for &Transport {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return (&self.socket).read(into) };
        self.read_tls_plaintext(tls, |reader| reader.read(into))
    }
}

impl Write for &Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return (&self.socket).write(bytes) };
        let taken = tls.lock().unwrap().writer().write(bytes)?;
        self.flush_tls_records(tls).map(|()| taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Transport {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (&*self).read(into)
    }
}

impl Write for Transport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Deref for Transport {
    type Target = TcpStream;

    fn deref(&self) -> &TcpStream {
        &self.socket
    }
}

impl AsFd for Transport {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
