//! A proxy between hooks and their relay that refuses or delays chosen requests.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender};

use super::HookFixture;
use crate::support::proxy::{self, Client, read_http_request};

pub(super) struct Proxy {
    /// The `--url` flag for a hook.
    pub(super) flag: String,
}

impl Proxy {
    /// Starts a proxy that passes each request's text to `rule`, which returns a status to refuse it with. While the
    /// relay is down, the proxy answers 404.
    pub(super) fn start(setup: &HookFixture, rule: impl Fn(&str) -> Option<u16> + Send + Sync + 'static) -> Self {
        let relay = setup.relay.address();
        let address = proxy::Proxy::with_handler(move |client| forward_or_refuse_request(client, relay, &rule))
            .keep_running_until_exit();
        Self { flag: format!("--url=http://{address}") }
    }

    /// Starts a proxy that stalls the requests that contain `text`. For each, the receiver gets a value, and the
    /// request continues when that is dropped.
    pub(super) fn start_stalling(setup: &HookFixture, text: &'static str) -> (Self, Receiver<Sender<()>>) {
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
fn forward_or_refuse_request(
    mut client: Client,
    relay: SocketAddr,
    rule: &dyn Fn(&str) -> Option<u16>,
) -> io::Result<()> {
    let mut request = read_http_request(&mut client.reader)?;
    if let Some(status) = rule(&request) {
        return send_error_status(client, status);
    }
    let Ok(server) = TcpStream::connect(relay) else { return send_error_status(client, 404) };
    if !request.to_lowercase().contains("\r\nupgrade: websocket") {
        request = request.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    }
    client.forward_over_open_connection(server, request.as_bytes())
}

fn send_error_status(client: Client, status: u16) -> io::Result<()> {
    let retry = if status == 429 { "Retry-After: 3\r\n" } else { "" };
    client.respond_and_close(&format!("HTTP/1.1 {status} No\r\n{retry}Content-Length: 0\r\nConnection: close\r\n\r\n"))
}
