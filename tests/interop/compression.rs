//! Compression with third-party clients, directly and through nginx. Each client must decode a replay, then each live
//! event before the next one is published, across a heartbeat, a reset for a second consumer and a long event.
//!
//! Browsers, Node's `fetch` and `WebSocket`, and Python's `requests`, `httpx` and `websockets` offer compression by
//! default, and curl needs `--compressed`.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::tool::{self, Program};
use crate::support::*;

/// How a client reaches the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Direct,
    /// Through nginx, which uses this HTTP version for streams.
    Nginx(&'static str),
}

/// A relay with compression, and possibly nginx in front of it.
struct Deployment {
    relay: Relay,
    url: String,
    nginx: Option<(Program, PathBuf)>,
    replayed: Vec<String>,
}

impl Deployment {
    /// Returns a site for each route.
    fn start_direct_and_behind_nginx() -> impl Iterator<Item = Self> {
        require::program_path("nginx");
        [Route::Direct, Route::Nginx("1.1"), Route::Nginx("1.0")].into_iter().map(Self::start)
    }

    fn start(route: Route) -> Self {
        let relay = Relay::start(|options| {
            options.env("AEP_COMPRESSION", "on").env("AEP_HEARTBEAT", 1).env("AEP_CORES", 1);
        });
        let replayed: Vec<String> = (0..50).map(|seq| sample_event(seq, 3)).collect();
        relay.publish(&replayed);
        let mut site = Self { url: format!("http://{}", relay.address()), relay, nginx: None, replayed };
        if let Route::Nginx(version) = route {
            let address = free_address();
            site.nginx = Some(start_nginx(address, site.relay.address(), version));
            site.url = format!("http://{address}");
        }
        site
    }

    /// Checks a client that subscribes with `from=all`. `next` returns the next event that the client has decoded.
    fn assert_client_decodes_events(&self, mut next: impl FnMut() -> String, join: impl FnOnce() -> Option<Program>) {
        for event in &self.replayed {
            assert_eq!(&next(), event, "{}", self.url);
        }
        let mut join = Some(join);
        let mut second = None;
        for seq in 50..90 {
            if seq == 60 {
                // Any SSE client has had a heartbeat by the time that a newer stream has had two.
                let mut stream = Sse::open(&self.relay, "/stream");
                (0..2).for_each(|_| assert_eq!(stream.next_message_or_end(), Some(Message::Comment("ping".into()))));
            } else if seq == 70
                && let Some(join) = join.take()
            {
                second = join();
                second.iter_mut().for_each(|client| (0..seq).for_each(|_| drop(client.expect_line())));
            }
            let event = sample_event(seq, if seq == 85 { 3000 } else { 3 });
            self.relay.publish(&[&event]);
            assert!(next() == event, "event {seq} from {}", self.url);
            assert!(
                second.as_mut().is_none_or(|client| client.expect_line() == event),
                "event {seq} of the second client"
            );
        }
        let [input, output] =
            ["input", "output"].map(|side| self.relay.metric_sum(&format!("compression_{side}_bytes"), ""));
        assert!(input > 100_000 && 3 * output < input, "{input} bytes were compressed to {output}");
    }

    /// Checks a program that prints events, and that it ends without an error when the relay shuts down.
    fn assert_program_prints_events(mut self, command: impl Fn(&Self) -> Command) {
        let mut client = Program::start(&mut command(&self));
        self.assert_client_decodes_events(|| client.expect_line(), || Some(Program::start(&mut command(&self))));
        assert!(self.relay.terminate().success());
        assert_eq!(client.read_remaining_lines(), [""; 0]);
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if let Some((mut nginx, directory)) = self.nginx.take() {
            nginx.kill();
            let _ = fs::remove_dir_all(directory);
        }
    }
}

fn sample_event(seq: u64, lines: u64) -> String {
    let text: String = (0..lines).map(|line| format!("línea {} of the tool's output; ", line * seq)).collect();
    event("s", seq).data(&format!(r#"{{"text":"{text}"}}"#)).build()
}

/// Starts nginx with its own gzip enabled, as many sites have it.
fn start_nginx(address: SocketAddr, relay: SocketAddr, version: &str) -> (Program, PathBuf) {
    let directory = crate::support::scratch_directory("compression-nginx");
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|of| format!("{of}_temp_path {of};")).concat();
    let pass = format!("proxy_pass http://{relay}; proxy_set_header Host $http_host;");
    let configuration = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ {paths} access_log off; gzip on; gzip_types text/event-stream; server {{ listen {address};
             location / {{ {pass} proxy_http_version {version}; }}
             location /socket {{ {pass} proxy_http_version 1.1;
                 proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade; }} }} }}"
    );
    fs::write(directory.join("nginx.conf"), configuration).unwrap();
    let mut command = Command::new("nginx");
    command.arg("-p").arg(&directory).arg("-c").arg(directory.join("nginx.conf")).args(["-e", "stderr"]);
    let program = Program::start(&mut command);
    wait_until("nginx listens", || TcpStream::connect(address).is_ok());
    (program, directory)
}

fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop").join(name)
}

#[test]
#[ignore = "needs other programs"]
fn curl_decodes_each_event_at_once() {
    require::program_path("curl");
    for site in Deployment::start_direct_and_behind_nginx() {
        site.assert_program_prints_events(|site| {
            let pipeline = r#"set -o pipefail; curl -sSN --compressed "$0/stream?from=all" | sed -un 's/^data: //p'"#;
            let mut command = tool::command_with_relay_env("bash", &site.relay);
            command.args(["-c", pipeline, &site.url]);
            command
        });
    }
}

fn assert_node_client_decodes_events(client: &str) {
    require::program_path("node");
    for site in Deployment::start_direct_and_behind_nginx() {
        site.assert_program_prints_events(|site| {
            let mut command = tool::command_with_relay_env("node", &site.relay);
            command.args(["--no-warnings", "--experimental-websocket"]).arg(script_path("compressed.mjs"));
            command.args([client, &site.url]);
            command
        });
    }
}

#[test]
#[ignore = "needs Node.js"]
fn node_fetch_decodes_each_event_at_once() {
    assert_node_client_decodes_events("fetch");
}

#[test]
#[ignore = "needs Node.js"]
fn node_websocket_decodes_each_event_at_once() {
    assert_node_client_decodes_events("websocket");
}

fn assert_python_client_decodes_events(client: &str) {
    let python = require::python_with_modules(&["httpx", "requests", "websockets"]);
    for site in Deployment::start_direct_and_behind_nginx() {
        site.assert_program_prints_events(|site| {
            let mut command = tool::command_with_relay_env(&python, &site.relay);
            command.args(["-B", "-X", "utf8"]).arg(script_path("compressed.py")).args([client, &site.url]);
            command
        });
    }
}

#[test]
#[ignore = "needs Python"]
fn python_requests_decodes_each_event_at_once() {
    assert_python_client_decodes_events("requests");
}

#[test]
#[ignore = "needs Python"]
fn python_httpx_decodes_each_event_at_once() {
    assert_python_client_decodes_events("httpx");
}

#[test]
#[ignore = "needs Python"]
fn python_websockets_decodes_each_event_at_once() {
    assert_python_client_decodes_events("websockets");
}

/// Opens an `EventSource` and a WebSocket. `next()` resolves to the next event once both have received it.
const BROWSER_CLIENTS: &str = r#"
    const received = [[], []];
    let wake = () => {};
    const add = (list, text) => { received[list].push(text); wake(); };
    const source = new EventSource('/stream?from=all');
    source.addEventListener(KIND, (message) => add(0, message.data));
    const socket = new WebSocket(`ws://${location.host}/socket`);
    socket.onmessage = (message) => { if ('session' in JSON.parse(message.data)) add(1, message.data); };
    socket.onopen = () => {
        const identity = { agent: 'browser', instance: 'browser-1' };
        socket.send(JSON.stringify({ type: 'hello', versions: ['0.1'], role: 'consumer', identity }));
        socket.send(JSON.stringify({ type: 'subscribe', id: 's', from: 'all' }));
    };
    source.onerror = socket.onerror = () => [0, 1].forEach((list) => add(list, 'a connection failed'));
    async function next() {
        while (received.some((list) => list.length === 0)) await new Promise((resolve) => { wake = resolve; });
        const [streamed, message] = received.map((list) => list.shift());
        return streamed === message ? message : `${streamed} differs from ${message}`;
    }
"#;

#[test]
#[ignore = "needs Chromium"]
fn chromium_decodes_each_event_at_once() {
    let program = Chromium::find_executable();
    let mut page: Option<Page> = None;
    for site in Deployment::start_direct_and_behind_nginx() {
        let url = format!("{}/healthz", site.url);
        let page = page.get_or_insert_with(|| Page::open(&program, &site.relay, "about:blank"));
        page.navigate_to(&url);
        page.wait_until_true(
            "the page has loaded",
            &format!("location.href === {url:?} && document.readyState === 'complete'"),
        );
        let kind = serde_json::from_str::<serde_json::Value>(&site.replayed[0]).unwrap()["type"].to_string();
        page.evaluate_js(&BROWSER_CLIENTS.replace("KIND", &kind));
        site.assert_client_decodes_events(|| page.evaluate_js("next()").as_str().unwrap().to_owned(), || None);
        assert_eq!(page.evaluate_js("socket.extensions"), "permessage-deflate; client_no_context_takeover");
        assert_eq!(site.relay.metric_sum("compressors", ""), 2, "both connections are compressed");
    }
}
