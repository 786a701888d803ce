//! A proxy whose test decides, for each request, whether to forward it or to answer in place of the relay.

use std::io::Read;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::support::proxy::{self, Proxy};

pub const LOGIN_PAGE: &str = "<!doctype html><title>Login</title><form><input type=password></form>";
pub const HTML: &str = "Content-Type: text/html\r\n";
pub const JSON: &str = "Content-Type: application/json\r\n";

/// A request's method, its target, and its header lines with the empty line after them.
#[derive(Debug, Clone)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub headers: String,
}

pub enum Step {
    Forward(SocketAddr, Request),
    Respond(String),
}

impl Request {
    pub fn forward_to(self, server: SocketAddr) -> Step {
        Step::Forward(server, self)
    }

    /// Removes a prefix from the target, as Caddy's `handle_path` and Traefik's `stripPrefix` do.
    pub fn without_prefix(&self, prefix: &str) -> Option<Self> {
        let rest = self.target.strip_prefix(prefix)?;
        Some(Self { target: format!("/{}", rest.trim_start_matches('/')), ..self.clone() })
    }

    pub fn with_token(self, token: &str) -> Self {
        Self { headers: format!("Authorization: Bearer {token}\r\n{}", self.headers), ..self }
    }

    /// Returns the head to forward. The server closes the connection afterwards, so the script sees every request.
    fn head(&self) -> String {
        let headers = self.headers.replace("Connection: keep-alive", "Connection: close");
        let headers = headers.replace("connection: keep-alive", "Connection: close");
        format!("{} {} HTTP/1.1\r\n{headers}", self.method, self.target)
    }
}

/// Returns a response. Each line of `headers` ends with CRLF.
pub fn respond(status: u16, headers: &str, body: &str) -> Step {
    let length = body.len();
    Step::Respond(format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
    ))
}

pub fn redirect(location: &str) -> Step {
    respond(302, &format!("Location: {location}\r\n"), "")
}

type Script = Box<dyn Fn(Request) -> Step + Send>;

pub struct ScriptedProxy {
    pub wire: Proxy,
    script: Arc<Mutex<Script>>,
}

impl ScriptedProxy {
    pub fn start(script: impl Fn(Request) -> Step + Send + 'static) -> Self {
        let script = Arc::new(Mutex::new(Box::new(script) as Script));
        let current = Arc::clone(&script);
        let wire = Proxy::with_handler(move |mut client| {
            let head = proxy::read_http_head(&mut client.reader)?;
            let (line, headers) = head.split_once("\r\n").unwrap();
            let mut words = line.split(' ').map(str::to_owned);
            let request =
                Request { method: words.next().unwrap(), target: words.next().unwrap(), headers: headers.to_owned() };

            let step = current.lock().unwrap()(request);
            match step {
                Step::Forward(server, request) => client.forward_to_server(server, request.head().as_bytes()),
                Step::Respond(response) => {
                    // Closing with an unread body would reset the connection.
                    let length = head
                        .to_lowercase()
                        .lines()
                        .find_map(|line| line.strip_prefix("content-length: ").and_then(|length| length.parse().ok()));
                    client.reader.read_exact(&mut vec![0; length.unwrap_or(0)])?;
                    client.respond_and_close(&response)
                }
            }
        });
        Self { wire, script }
    }

    /// Replaces the script. Open WebSockets and streams continue.
    pub fn set_script(&self, script: impl Fn(Request) -> Step + Send + 'static) {
        *self.script.lock().unwrap() = Box::new(script);
    }

    pub fn url(&self, rest: &str) -> String {
        format!("http://{}{rest}", self.wire.address)
    }
}
