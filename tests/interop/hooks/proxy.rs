//! A proxy between hooks and their relay that refuses or delays chosen requests.

use std::io::{self, BufRead, BufReader, Read};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use super::*;

pub(super) struct Proxy {
    /// The `--url` flag for a hook.
    pub(super) flag: String,
}

impl Proxy {
    /// Starts a proxy that passes each request's text to `rule`, which returns a status to refuse it with. While the
    /// relay is down, the proxy answers 404.
    pub(super) fn start(setup: &Setup, rule: impl Fn(&str) -> Option<u16> + Send + Sync + 'static) -> Self {
        let (listener, relay, rule) =
            (TcpListener::bind("127.0.0.1:0").unwrap(), setup.relay.address(), Arc::new(rule));
        let flag = format!("--url=http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let rule = Arc::clone(&rule);
                thread::spawn(move || serve(client, relay, &*rule));
            }
        });
        Self { flag }
    }

    /// Starts a proxy that stalls the requests that contain `text`. For each, the receiver gets a value, and the
    /// request continues when that is dropped.
    pub(super) fn stalling(setup: &Setup, text: &'static str) -> (Self, Receiver<Sender<()>>) {
        let (report, stalled) = mpsc::channel();
        let proxy = Self::start(setup, move |request| {
            let (release, released) = mpsc::channel();
            if request.contains(text) && report.send(release).is_ok() {
                let _dropped = released.recv();
            }
            None
        });
        (proxy, stalled)
    }
}

/// Serves one request, or one WebSocket.
fn serve(mut client: TcpStream, relay: SocketAddr, rule: &dyn Fn(&str) -> Option<u16>) -> io::Result<()> {
    let (mut reader, mut request) = (BufReader::new(client.try_clone()?), String::new());
    while reader.read_line(&mut request)? > 2 {}
    let head = request.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request)?;
    let mut server = match rule(&request).map_or_else(|| TcpStream::connect(relay).map_err(|_| 404), Err) {
        Ok(server) => server,
        Err(status) => {
            let retry = if status == 429 { "Retry-After: 3\r\n" } else { "" };
            return write!(client, "HTTP/1.1 {status} No\r\n{retry}Content-Length: 0\r\nConnection: close\r\n\r\n");
        }
    };
    if !head.contains("upgrade: websocket") {
        request = request.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    }
    server.write_all(request.as_bytes())?;
    let mut upstream = server.try_clone()?;
    thread::spawn(move || (io::copy(&mut reader, &mut upstream), upstream.shutdown(Shutdown::Write)));
    let _reset = io::copy(&mut server, &mut client);
    client.shutdown(Shutdown::Both)
}
