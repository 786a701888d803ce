//! nginx and HAProxy in front of the relay with the configuration that `aep-relay generate` prints, and Caddy with the
//! manual's recipe. The tests change only addresses, paths and times. Each proxy also gets a listener without TLS.

#[cfg(feature = "cluster")]
mod cells;
mod client_addresses;
mod long_connections;
mod proxy_protocol;
mod public_page;
mod watch_page;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::support::caddy::{CADDY_OFFLINE, caddy_command};
use crate::support::*;

const TOKEN: &str = "hunter2";
/// The proxies' idle timeout in these tests. The relay sends a heartbeat every second.
const SILENCE: &str = "5s";

/// A running proxy. Dropping it kills the process and removes its directory.
pub struct Proxy {
    child: Child,
    pub address: SocketAddr,
    pub tls_address: SocketAddr,
    directory: PathBuf,
}

impl Proxy {
    /// Starts a proxy with the generated configuration. `command` receives the proxy's directory and that
    /// configuration.
    #[track_caller]
    fn start(relay: &Relay, name: &str, lines: &[(&str, &str)], command: impl FnOnce(&Path, &str) -> Command) -> Self {
        Self::start_with_config(relay, name, generated_config(name), &[&[("120s", SILENCE)], lines].concat(), command)
    }

    /// Replaces the relay's address and `lines` in the configuration `site`, and starts the proxy.
    #[track_caller]
    fn start_with_config(
        relay: &Relay,
        name: &str,
        mut site: String,
        lines: &[(&str, &str)],
        command: impl FnOnce(&Path, &str) -> Command,
    ) -> Self {
        let address = free_address();
        let tls_address = free_address();
        let directory = crate::support::scratch_directory(name);
        let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=relay.example \
                         -addext subjectAltName=IP:127.0.0.1 -keyout tls.pem.key -out tls.pem";
        let openssl = Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output().unwrap();
        assert!(openssl.status.success(), "{openssl:?}");
        let relay = relay.address().to_string();
        for (line, instead) in [("127.0.0.1:8787", relay.as_str())].iter().chain(lines) {
            assert!(site.contains(line), "{line} is in\n{site}");
            let instead = instead.replace("ADDRESS", &address.to_string()).replace("TLS", &tls_address.to_string());
            site = site.replace(line, &instead.replace("DIRECTORY", directory.to_str().unwrap()));
        }
        let log = File::create(directory.join("output.log")).unwrap();
        let mut command = command(&directory, &site);
        let child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let proxy = Self { child, address, tls_address, directory };
        wait_until("the proxy listens", || {
            [address, tls_address].iter().all(|address| TcpStream::connect(address).is_ok())
        });
        proxy
    }

    /// Sends a request over HTTP/2 with curl. Returns the response body, then the HTTP version and the status.
    fn request_over_http2(&self, relay: &Relay, target: &str, arguments: &[&str]) -> String {
        let mut curl = tool::command_with_relay_env("curl", relay);
        curl.args(["-s", "--http2", "--cacert", "tls.pem", "-m", "20", "-w", "HTTP/%{http_version} %{http_code}"]);
        curl.args(arguments).arg(format!("https://{}{target}", self.tls_address)).current_dir(&self.directory);
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    }

    fn read_logs(&self) -> String {
        let files = fs::read_dir(&self.directory).unwrap().map(|entry| entry.unwrap().path());
        let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
        logs.map(|path| fs::read_to_string(path).unwrap()).collect()
    }

    #[track_caller]
    fn send_request(&self, request: &[u8]) -> Http {
        let mut http = Http::connect_to(self.address);
        http.send(request);
        http
    }

    /// Returns a response's status. Parses leniently, because the response may come from the proxy itself.
    #[track_caller]
    fn response_status(&self, request: &[u8]) -> String {
        let line = self.send_request(request).read_until_inclusive(b"\r\n").expect("an answer");
        String::from_utf8(line).unwrap().split(' ').nth(1).expect("a status").to_owned()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn generated_config(name: &str) -> String {
    let generated = Command::new(env!("CARGO_BIN_EXE_aep-relay")).args(["generate", name]).output().unwrap();
    String::from_utf8(generated.stdout).unwrap()
}

fn start_relay() -> Relay {
    Relay::start(|options| {
        options.token(TOKEN).env("AEP_HEARTBEAT", "1");
        options.env("AEP_TRUSTED_PROXIES", "127.0.0.1").env("AEP_ADDRESS_CONNECTIONS", 32);
    })
}

/// Checks the requirements that the manual lists for a proxy.
#[track_caller]
fn check_proxy_requirements(mut relay: Relay, proxy: &Proxy) {
    // The watch page, the browser client, commands to agents and devices need WebSocket upgrades. Buffering delays
    // events, so the relay sends `X-Accel-Buffering: no`. A proxy need not compress: the relay does, and shares that
    // work among consumers.

    // A batch of 2 MiB passes.
    let padding = format!("{{\"text\":{:?}}}", "x".repeat(2000));
    let batch: Vec<String> = (1..=1000).map(|seq| event("s", seq).json_field("data", &padding).build()).collect();
    let batch = batch.join("\n");
    assert!(batch.len() > 2 << 20);
    let bearer = format!("Bearer {TOKEN}");
    let fields = [("Content-Type", "application/x-ndjson"), ("Authorization", &bearer)];
    proxy
        .send_request(&request_bytes("POST", "/events", &fields, batch.as_bytes()))
        .read_response()
        .expect_status_and_body(202, r#"{"accepted":1000}"#);

    // The proxy reports the client's address, so a forged header does not get around the limit per address.
    let streams: Vec<_> = (0..33)
        .map(|index| {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
            socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
            socket.connect(&proxy.address.into()).unwrap();
            socket.set_read_timeout(Some(DEADLINE)).unwrap();
            let forged = format!("192.0.2.{index}");
            let mut status = [0; 12];
            (&socket)
                .write_all(&request_bytes("GET", "/stream", &[fields[1], ("X-Forwarded-For", &forged)], b""))
                .unwrap();
            (&socket).read_exact(&mut status).unwrap();
            assert_eq!(&status[9..], if index < 32 { b"200" } else { b"429" });
            socket
        })
        .collect();
    drop(streams);
    wait_until("the streams have ended", || relay.healthz_counter("subscribers") == 0);

    // The proxy does not expose the metrics.
    for target in ["/metrics", "/metrics?x=1"] {
        assert_eq!(proxy.response_status(&request_bytes("GET", target, &fields[1..], b"")), "404");
    }
    assert_eq!(relay.get("/metrics").status, 200);

    // A single event arrives, so the proxy does not buffer the stream.
    let target = path_with_query("/stream", &[("access_token", TOKEN)]);
    let mut stream = Sse::from_pending_response(proxy.send_request(&request_bytes("GET", &target, &[], b""))).0;
    let live = event("live", 1).build();
    relay.publish(&[&live]);
    stream.expect_events(&[&live]);

    // WebSocket messages pass unbuffered in both directions.
    let upgrade = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13")];
    let target = path_with_query("/socket", &[("access_token", TOKEN)]);
    let fields = [&upgrade[..], &[("Sec-WebSocket-Key", KEY)]].concat();
    let mut ws = Ws::from_pending_upgrade(proxy.send_request(&request_bytes("GET", &target, &fields, b"")));
    ws.send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"a","instance":"a-1"}}"#);
    assert_eq!(ws.read_json()["type"], "hello");
    ws.sync_with_ping();

    // Heartbeats keep a quiet stream open beyond the proxy's idle timeout.
    for _ in 0..7 {
        assert_eq!(stream.next_message_or_end(), Some(Message::Comment("ping".to_owned())));
    }

    // Some proxies log headers, and these two carry secrets.
    let referer = format!("https://relay.example/dashboard?access_token={TOKEN}");
    let fields = [("Authorization", bearer.as_str()), ("Referer", &referer)];
    let health = proxy.send_request(&request_bytes("GET", "/healthz", &fields, b"")).read_response();
    let page_key = health.header("aep-page-key").expect("a page key");

    // No request, not even a failed one, leaves a secret in a log.
    drop((stream, ws));
    assert_eq!(
        proxy.response_status(&request_bytes("GET", &format!("/history&access_token={TOKEN}"), &[], b"")),
        "404"
    );
    wait_until("the requests are logged", || {
        ["/stream", "/socket", "/healthz", "/history"].iter().all(|path| proxy.read_logs().contains(path))
    });
    relay.kill();
    let target = path_with_query("/healthz", &[("access_token", TOKEN)]);
    let status = proxy.response_status(&request_bytes("GET", &target, &[], b""));
    assert!(["502", "503"].contains(&status.as_str()), "{status}");
    wait_until("the failure is logged", || {
        [format!(" {status} "), format!(r#""status":{status}"#)].iter().any(|entry| proxy.read_logs().contains(entry))
    });
    let log = proxy.read_logs();
    assert!([TOKEN, "access_token", page_key].iter().all(|secret| !log.contains(secret)), "{log}");
}

/// Checks that both proxies and the programs that test them are installed.
pub fn require_tools() {
    require::installed_programs(&["nginx", "haproxy", "openssl", "curl"]);
}

/// The changes that make the generated nginx configuration use the test's addresses and files.
const NGINX_CHANGES: &[(&str, &str)] = &[
    ("listen 443", "listen TLS"),
    ("listen [::]:443 ssl http2;", "listen ADDRESS;"),
    ("/etc/ssl/certs/relay.example.pem", "DIRECTORY/tls.pem"),
    ("/etc/ssl/private/relay.example.key", "DIRECTORY/tls.pem.key"),
    ("/var/log/nginx", "DIRECTORY"),
];

/// The changes that make the generated HAProxy configuration use the test's addresses and files.
const HAPROXY_CHANGES: &[(&str, &str)] =
    &[("bind :443", "bind ADDRESS\n    bind TLS"), ("/etc/haproxy/relay.example.pem", "DIRECTORY/tls.pem")];

pub fn start_nginx(relay: &Relay, changes: &[(&str, &str)]) -> Proxy {
    Proxy::start(relay, "nginx", &[NGINX_CHANGES, changes].concat(), nginx_command)
}

fn nginx_command(directory: &Path, site: &str) -> Command {
    let own = "daemon off; master_process off; pid nginx.pid; events { worker_connections 1000; }";
    let bodies = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|of| format!("{of}_temp_path {of}; "));
    fs::write(directory.join("nginx.conf"), format!("{own} http {{ {}{site} }}", bodies.concat())).unwrap();
    let mut command = Command::new("nginx");
    command.arg("-p").arg(directory).arg("-c").arg(directory.join("nginx.conf")).args(["-e", "stderr"]);
    command
}

pub fn start_haproxy(relay: &Relay, changes: &[(&str, &str)]) -> Proxy {
    Proxy::start(relay, "haproxy", &[HAPROXY_CHANGES, changes].concat(), haproxy_command)
}

fn haproxy_command(directory: &Path, site: &str) -> Command {
    let path = directory.join("haproxy.cfg");
    fs::write(&path, format!("global\n    log stdout format raw local0\n\n{site}")).unwrap();
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(path);
    command
}

fn start_caddy(relay: &Relay) -> Proxy {
    // Caddy logs each failed request with its URL, so the recipe's filter removes tokens and the page key. By default,
    // Caddy and Traefik request gzip for a client that did not, and spend CPU time inflating it. `compression off`
    // prevents that, and clients that accept gzip still get it.
    let lines = [(
        "relay.example {",
        "http://ADDRESS {\n import site\n}\nhttps://TLS {\n import site\n tls tls.pem tls.pem.key\n}\nSITE",
    )];
    Proxy::start_with_config(
        relay,
        "caddy",
        tool::manual_code_block("guide/proxies.md", "caddyfile"),
        &lines,
        |directory, recipe| {
            let (caddyfile, site) = recipe.split_once("SITE").unwrap();
            fs::write(directory.join("site"), site.trim_end().strip_suffix('}').unwrap()).unwrap();
            // The tests' requests name another host than the listener's address.
            let caddyfile =
                caddyfile.replace("http://127.0.0.1", "http://").replacen("{\n", &format!("{{\n{CADDY_OFFLINE}"), 1);
            caddy_command(relay, directory, &caddyfile)
        },
    )
}

#[test]
#[ignore = "needs other programs"]
fn caddy_lets_everything_through_but_metrics_and_logs_no_token() {
    require_tools();
    require::program_path("caddy");
    let relay = start_relay();
    let proxy = start_caddy(&relay);
    check_proxy_requirements(relay, &proxy);
}

#[test]
#[ignore = "needs other programs"]
fn nginx_lets_everything_through_but_metrics_and_logs_no_token() {
    require_tools();
    let relay = start_relay();
    let proxy = start_nginx(&relay, &[]);
    check_proxy_requirements(relay, &proxy);
}

#[test]
#[ignore = "needs other programs"]
fn haproxy_lets_everything_through_but_metrics_and_logs_no_token() {
    require_tools();
    let relay = start_relay();
    let proxy = start_haproxy(&relay, &[]);
    check_proxy_requirements(relay, &proxy);
}

#[test]
#[ignore = "needs other programs"]
fn a_refused_http2_upload_does_not_affect_the_next_client() {
    require_tools();
    let relay = Relay::start(|options| {
        options.token(TOKEN).env("AEP_MAX_BODY", "1MiB");
    });
    let json = "application/json";
    let refusals = [("wrong", json, 900_000, 401), (TOKEN, json, 2_000_000, 413), (TOKEN, "image/png", 900_000, 415)];
    for proxy in [start_nginx(&relay, &[]), start_haproxy(&relay, &[])] {
        let post = |token: &str, kind: &str, body: &str| {
            let kind = format!("Content-Type: {kind}");
            // A request that hangs can still succeed once the stuck connection times out, so give up before that.
            proxy.request_over_http2(
                &relay,
                "/events",
                &["-m", "4", "--oauth2-bearer", token, "-H", &kind, "--data-binary", body],
            )
        };
        for (token, kind, size, status) in refusals.repeat(3) {
            fs::write(proxy.directory.join("upload"), " ".repeat(size)).unwrap();
            let refusal = post(token, kind, "@upload");
            assert!(refusal.ends_with(&format!("HTTP/2 {status}")), "{refusal}\n{}", proxy.read_logs());
            assert_eq!(
                post(TOKEN, json, &event("s", 1).build()),
                r#"{"accepted":1}HTTP/2 202"#,
                "{}",
                proxy.read_logs()
            );
        }
    }
}

fn numbered_uuid(number: u32) -> String {
    format!("3f2b8c1e-7a4d-4e9b-b6c5-{number:012x}")
}

#[test]
#[ignore = "needs other programs"]
fn all_500_sessions_can_be_resumed_through_each_proxy() {
    require_tools();
    require::program_path("caddy");
    let relay = Relay::start_default();
    let events: Vec<String> = (0..500).map(|number| event(&numbered_uuid(number), 10_001).build()).collect();
    relay.publish(&events);
    let from: Vec<String> =
        (0..500).map(|n| format!(r#"{{"session":"{}","epoch":0,"seq":10000}}"#, numbered_uuid(n))).collect();
    let target = path_with_query("/stream", &[("live", "0"), ("from", &format!("[{}]", from.join(",")))]);
    for proxy in [start_nginx(&relay, &[]), start_haproxy(&relay, &[]), start_caddy(&relay)] {
        assert_eq!(proxy.response_status(&request_bytes("GET", &target, &[], b"")), "200");
        let replay = proxy.request_over_http2(&relay, &target, &[]);
        assert!(replay.ends_with("HTTP/2 200") && replay.matches("data: ").count() == 500, "{replay:.300}");
    }
}
