//! Our clients against servers that answer in a relay's place: proxies, firewalls and sign-in pages.

mod commands;
mod examples;
mod hooks;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use crate::support::proxy::{Proxy, read_http_request};
use crate::support::temp_home::{PATIENT, TOKEN, TempHome};
use crate::support::*;

/// A response that is not a relay's.
#[derive(Debug, Clone, Copy)]
struct Impostor {
    status: u16,
    header: &'static str,
    body: &'static str,
    /// What a message must say about the response. A WebSocket handshake may end before the body arrives.
    cause: &'static str,
}

const HTML: &str = "Content-Type: text/html; charset=utf-8";
const JSON: &str = "Content-Type: application/json";
const PAGE: &str = "<html><head><title>Sign in</title></head></html>";

/// What Caddy answers for a host without a site.
const EMPTY_200: Impostor = Impostor { status: 200, header: "Server: Caddy", body: "", cause: "an empty body" };
const FIREWALL_403: Impostor = Impostor { status: 403, header: HTML, body: PAGE, cause: "an HTML page" };

const CHALLENGE: Impostor =
    Impostor { status: 202, header: "x-amzn-waf-action: challenge", body: "", cause: "AWS WAF" };
const CAPTCHA: Impostor = Impostor { status: 405, header: "x-amzn-waf-action: captcha", ..CHALLENGE };

/// The responses that count as an outage.
const SUCCESSES: [Impostor; 11] = [
    EMPTY_200,
    Impostor { status: 200, header: HTML, body: PAGE, cause: "an HTML page" },
    Impostor { status: 200, header: "Content-Type: text/plain", body: "OK\n\n", cause: "text/plain" },
    Impostor { status: 200, header: JSON, body: r#"{"status":"ok"}"#, cause: "application/json" },
    Impostor { status: 200, header: JSON, body: r#"{"accepted":false}"#, cause: "application/json" },
    Impostor { status: 201, header: "Server: x", body: r#"["accepted"]"#, cause: "without a content type" },
    CHALLENGE,
    CAPTCHA,
    Impostor { status: 202, ..FIREWALL_403 },
    Impostor { status: 202, body: "", ..FIREWALL_403 },
    Impostor { status: 204, header: "Server: x", body: "", cause: "an empty body" },
];

const REFUSALS: [Impostor; 7] = [
    FIREWALL_403,
    Impostor { status: 302, header: "Location: /login?state=hidden", body: "", cause: "a redirect to /login," },
    Impostor { status: 401, header: HTML, body: PAGE, cause: "an HTML page" },
    Impostor { status: 401, header: "WWW-Authenticate: Basic realm=\"x\"", body: "", cause: "Basic authentication" },
    Impostor { status: 401, header: JSON, body: r#"{"error":"invalid_token"}"#, cause: "invalid_token" },
    Impostor { status: 403, header: JSON, body: r#"{"error":"Forbidden","detail":"rule 7"}"#, cause: "rule 7" },
    Impostor { status: 413, header: HTML, body: PAGE, cause: "an HTML page" },
];

impl Impostor {
    fn response(&self) -> String {
        let Self { status, header, body, .. } = self;
        format!("HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
    }

    /// Checks that `message` describes this response, and blames neither the relay nor the token.
    #[track_caller]
    fn assert_is_named_in(&self, message: &str) {
        let is_named = message.contains(&format!("status {}", self.status)) && message.contains(self.cause);
        let wrong = ["relay refused", "relay at", "the token", "_TOKEN", "after version", "hidden", "<html>"];

        assert!(is_named && !wrong.iter().any(|words| message.contains(words)), "{self:?}: {message}");
    }
}

/// Returns whether an impostor answers the request with this text.
type RequestFilter = fn(&str) -> bool;
type Interception = (Impostor, RequestFilter);

/// A relay behind a proxy that can answer in its place, and a user's machine.
struct Scene {
    relay: Relay,
    proxy: Proxy,
    interception: Arc<Mutex<Option<Interception>>>,
    home: TempHome,
}

impl Scene {
    fn new() -> Self {
        Self::with_relay(|_| {})
    }

    fn with_relay(configure: impl FnOnce(&mut Options)) -> Self {
        let home = TempHome::new();
        let relay =
            Relay::start(|options| configure(options.token(TOKEN).env("AEP_DATA_DIR", home.0.join("data").display())));
        let interception = Arc::new(Mutex::new(None::<Interception>));

        let (address, shared) = (relay.address(), Arc::clone(&interception));
        let proxy = Proxy::with_handler(move |mut client| {
            let mut request = read_http_request(&mut client.reader)?;
            let interception = *shared.lock().unwrap();
            if let Some((impostor, _)) = interception.filter(|(_, applies)| applies(&request)) {
                return client.respond_and_close(&impostor.response());
            }

            if !request.starts_with("GET /socket") {
                request = request.replacen("\r\n", "\r\nConnection: close\r\n", 1);
            }
            client.forward_to_server(address, request.as_bytes())
        });

        Self { relay, proxy, interception, home }
    }

    fn intercept(&self, impostor: Impostor, applies: RequestFilter) {
        *self.interception.lock().unwrap() = Some((impostor, applies));
    }

    fn intercept_all(&self, impostor: Impostor) {
        self.intercept(impostor, |_| true);
    }

    fn forward_all(&self) {
        *self.interception.lock().unwrap() = None;
    }

    /// Starts `aep-relay` against the proxy.
    fn start(&self, line: &str, input: &str) -> Run {
        self.start_against(self.proxy.address, line, input)
    }

    /// Starts `aep-relay` with the arguments in `line`, in which `URL` stands for `address`.
    fn start_against(&self, address: SocketAddr, line: &str, input: &str) -> Run {
        let url = format!("http://{address}");
        let mut command = self.home.command_in_home(Relay::binary_path());
        command.args(line.replace("URL", &url).split(' '));
        command.env("AEP_URL", &url).env("AEP_ADMIN_URL", &url).env("AEP_TOKEN", TOKEN);
        Run::start(command, input)
    }

    fn published_events(&self) -> Vec<serde_json::Value> {
        Sse::replay(&self.relay, &[("from", "all")]).iter().map(Message::json).collect()
    }
}

/// A program whose standard output and standard error go to one file. It is killed when dropped.
struct Run {
    child: Child,
    directory: PathBuf,
}

impl Run {
    fn start(mut command: Command, input: &str) -> Self {
        let directory = scratch_directory("impostor");
        fs::write(directory.join("input"), input).unwrap();
        let output = File::create(directory.join("output")).unwrap();

        command.stdin(File::open(directory.join("input")).unwrap()).stdout(output.try_clone().unwrap()).stderr(output);
        Self { child: command.spawn().unwrap(), directory }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.directory.join("output")).unwrap()
    }

    #[track_caller]
    fn wait_for_output(&self, text: &str) -> String {
        wait_until(&format!("{text:?} is printed"), || self.output().contains(text));
        self.output()
    }

    /// Waits until the program exits with `status`, and returns its output.
    #[track_caller]
    fn expect_exit(mut self, status: i32) -> String {
        wait_until("the program exits", || self.child.try_wait().unwrap().is_some());
        assert_eq!(self.child.wait().unwrap().code(), Some(status), "{}", self.output());
        self.output()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}
