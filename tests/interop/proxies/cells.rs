//! Follows `docs/guide/cells.md` from one relay with data to two cells behind HAProxy, and moves a key between them.
//!
//! Each of the page's machines is a directory, and a loopback address in a network namespace that has nothing else.
//! Scripts take the place of `ssh` and `systemctl`.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use crate::support::http::percent_encode;
use crate::support::program::expect_success;
use crate::support::tool::Program;
use crate::support::*;

const PAGE: &str = include_str!("../../../docs/guide/cells.md");
const TOKEN: &str = "the-token-of-every-client";
const PROXY: &str = "127.0.0.1";
const WEST: &str = "127.0.0.2";
const EAST: [&str; 2] = ["127.0.1.1", "127.0.1.2"];
const RELAYS: [&str; 3] = [WEST, EAST[0], EAST[1]];
const CONFIG: &str = "etc/aep-relay/config.toml";
const MAP: &str = "etc/aep-relay/cells.map";

const SSH: &str = r#"cd "../$1" && exec sh -c "$2""#;
/// Reloads as the units do.
const SYSTEMCTL: &str = r#"case "$*" in
    "reload aep-relay") exec aep-relay reload --socket reload.sock ;;
    "reload haproxy") haproxy -c -q -f etc/haproxy/haproxy.cfg && kill -USR2 "$(cat haproxy.pid)" ;;
    *) exit 1 ;;
esac"#;
/// The configuration before the page's first step. Its listener without TLS lets the test open WebSockets.
const HAPROXY_CONFIG: &str = "\
global
    log stdout format raw local0
    nbthread 1
    maxconn 200
defaults
    timeout client 1m
    timeout connect 1m
    timeout server 1m
listen without_tls
    bind 127.0.0.1:80
    server tls 127.0.0.1:443 ssl verify none
";

/// The reader's machines.
struct Site {
    root: PathBuf,
    /// The relays, in the order of [`RELAYS`].
    relays: Vec<Program>,
    haproxy: Option<Program>,
}

impl Site {
    fn new() -> Self {
        let site = Self { root: scratch_directory("cells"), relays: Vec::new(), haproxy: None };
        for machine in [PROXY, WEST, EAST[0], EAST[1]] {
            site.write(machine, "etc/aep-relay/token", TOKEN);
            site.write(machine, "etc/aep-relay/mover.token", "the-token-of-the-mover");
            site.write(machine, CONFIG, "");
        }
        site.write(WEST, CONFIG, &format!("host = \"{WEST}\"\nhistory = true\ndata-dir = \"data\"\n"));
        site.write(PROXY, "etc/haproxy/haproxy.cfg", HAPROXY_CONFIG);
        for (name, script) in [("ssh", SSH), ("systemctl", SYSTEMCTL)] {
            site.write("bin", name, &format!("#!/bin/sh\n{script}\n"));
            fs::set_permissions(site.root.join("bin").join(name), Permissions::from_mode(0o755)).unwrap();
        }
        site.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=relay.example \
             -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout key.pem -out cert.pem
             cat cert.pem key.pem >etc/haproxy/relay.example.pem",
        );
        site
    }

    fn read(&self, machine: &str, path: &str) -> String {
        fs::read_to_string(self.root.join(machine).join(path)).unwrap()
    }

    fn write(&self, machine: &str, path: &str, text: &str) {
        let path = self.root.join(machine).join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn shell(&self, machine: &str, script: &str) -> Command {
        let programs = [self.root.join("bin"), Relay::binary_path().with_file_name("")];
        let [stand_ins, relay] = programs.map(|directory| directory.display().to_string());
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", format!("{stand_ins}:{relay}:{}:/usr/sbin", std::env::var("PATH").unwrap()));
        shell.env("SSL_CERT_FILE", "cert.pem").current_dir(self.root.join(machine)).args(["-ec", script]);
        shell
    }

    /// Runs commands on the proxy's machine.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        expect_success(self.shell(PROXY, r#"timeout 60 sh -ec "$0""#).arg(script))
    }

    /// Saves a section's files, whose first lines name their paths and machines, and runs its commands.
    fn follow(&self, heading: &str) {
        let section = PAGE.split_once(&format!("# {heading}\n")).unwrap().1.split("\n##").next().unwrap();
        for block in section.split("```").skip(1).step_by(2) {
            let text = for_this_site(block.split_once('\n').unwrap().1);
            let Some(place) = text.lines().next().unwrap().strip_prefix("# ") else {
                self.run_and_await_reloads(&text);
                continue;
            };
            match place.split_once(" on ") {
                None => [PROXY, WEST, EAST[0], EAST[1]].iter().for_each(|machine| self.write(machine, place, &text)),
                Some((path, "every relay")) => {
                    RELAYS.iter().for_each(|relay| self.write(relay, path, &(self.read(relay, path) + &text)));
                }
                Some((path, relays)) => {
                    for relay in relays.split(" and ") {
                        self.write(relay, path, &(text.replace("0.0.0.0", relay) + &self.read(relay, path)));
                    }
                }
            }
        }
    }

    /// Runs commands, and waits until the reloads that they have started are complete.
    #[track_caller]
    fn run_and_await_reloads(&self, script: &str) {
        let maps_in_force = |relay| self.read(relay, "relay.log").matches("the cell map is in force").count();
        let (maps, starts) = (RELAYS.map(maps_in_force), self.proxy_log().matches("Loading success").count());
        self.run(&script.replace(">>etc/haproxy/", "| sed 's#crt /etc/#crt etc/#' >>etc/haproxy/"));

        let applies_map = script.contains("apply-map.sh");
        if applies_map {
            for (relay, before) in RELAYS.into_iter().zip(maps) {
                wait_until("the relay has applied the map", || maps_in_force(relay) > before);
            }
        }
        if applies_map || script.contains("reload haproxy") {
            wait_until("only HAProxy's new process listens", || {
                let log = self.proxy_log();
                log.matches("Loading success").count() > starts && log.matches("without_tls stopped").count() >= starts
            });
        }
    }

    fn proxy_log(&self) -> String {
        fs::read_to_string(self.root.join(PROXY).join("haproxy.log")).unwrap_or_default()
    }

    fn start_relay(&mut self, machine: &str) {
        let mut shell = self.shell(machine, "exec aep-relay --cores 2 --token-file etc/aep-relay/token 2>>relay.log");
        shell.env("AEP_CONFIG", CONFIG).env("AEP_RELOAD_SOCKET", "reload.sock");
        if machine != WEST {
            shell.env("AEP_CLUSTER_BYTES", "64MiB");
        }
        let mut relay = Program::start(&mut shell);
        assert!(relay.next_line().is_some(), "{}", self.read(machine, "relay.log"));
        self.relays.push(relay);
        if machine != WEST {
            wait_until("the relay is ready", || self.curl(&format!("http://{machine}:8788/readyz")).0 == 200);
        }
    }

    fn start_haproxy(&mut self) {
        let start = "exec haproxy -W -db -p haproxy.pid -f etc/haproxy/haproxy.cfg >haproxy.log 2>&1";
        self.haproxy = Some(Program::start(&mut self.shell(PROXY, start)));
        wait_until("HAProxy has started", || self.proxy_log().contains("Loading success"));

        // The generated frontend must not inherit a default backend.
        let config = format!("{HAPROXY_CONFIG}defaults\n    default_backend aep_cell_west\n");
        self.write(PROXY, "etc/haproxy/haproxy.cfg", &config);
    }

    /// Returns the status and the output of a request with the clients' token.
    #[track_caller]
    fn curl(&self, arguments: &str) -> (u16, String) {
        let curl = "curl -s -m 20 --cacert cert.pem -H 'content-type: application/x-ndjson' -w '%{http_code}'";
        let mut output = self.run(&format!("{curl} --oauth2-bearer {TOKEN} {arguments}"));
        (output.split_off(output.len() - 3).parse().unwrap(), output)
    }

    /// Sends a request to the proxy over HTTP/2.
    #[track_caller]
    fn request(&self, method: &str, target: &str, body: &[String]) -> (u16, String) {
        self.write(PROXY, "body", &body.join("\n"));
        let body = if body.is_empty() { "" } else { "--data-binary @body" };
        self.curl(&format!("--http2 -X {method} {body} 'https://{PROXY}{target}'"))
    }

    #[track_caller]
    fn get_json(&self, target: &str) -> Value {
        let (status, body) = self.request("GET", target, &[]);
        assert_eq!(status, 200, "{target}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    #[track_caller]
    fn stored_events(&self, prefix: &str, session: &str) -> Vec<String> {
        let (status, body) =
            self.request("GET", &format!("{prefix}/stream?live=0&filter={}", session_filter(session)), &[]);
        assert_eq!(status, 200, "{body}");
        body.lines().filter_map(|line| line.strip_prefix("data: ")).map(str::to_owned).collect()
    }
}

impl Drop for Site {
    #[allow(clippy::print_stderr, reason = "the logs explain a failed test")]
    fn drop(&mut self) {
        // HAProxy's workers end with their master.
        self.haproxy = None;
        self.relays.clear();
        // A failed test keeps the logs.
        if thread::panicking() {
            eprintln!("the logs are in {}", self.root.display());
        } else {
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

/// Replaces the page's addresses with loopback addresses, and makes its paths relative to a machine's directory.
fn for_this_site(text: &str) -> String {
    let text = text.replace("10.0.2.1", PROXY).replace("10.0.0.1", WEST).replace("10.0.1.", "127.0.1.");
    text.replace("//relay.example", &format!("//{PROXY}")).replace("/etc/", "etc/")
}

fn session_filter(session: &str) -> String {
    percent_encode(&serde_json::json!({ "session": session }).to_string())
}

/// Opens a WebSocket through the proxy, and sends no hello.
fn connect_socket(prefix: &str) -> Ws {
    let bearer = format!("Bearer {TOKEN}");
    let upgrade = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13")];
    let fields = [&upgrade[..], &[("Sec-WebSocket-Key", KEY), ("Authorization", &bearer)]].concat();
    let mut http = Http::connect_to(SocketAddr::new(PROXY.parse().unwrap(), 80));
    http.send(request_bytes("GET", &format!("{prefix}/socket"), &fields, b""));
    Ws::from_pending_upgrade(http)
}

fn open_socket(prefix: &str, role: &str) -> Ws {
    let mut socket = connect_socket(prefix);
    socket.exchange_hello(role, role, "{}");
    socket
}

/// A `pub` that publishes to a key's session until it is stopped, and a `tail` that follows the session.
struct Traffic {
    key: &'static str,
    stop: mpsc::Sender<()>,
    publisher: JoinHandle<Vec<String>>,
    consumer: Program,
    received: Vec<String>,
}

impl Traffic {
    fn start(site: &Site, key: &'static str) -> Self {
        let relay = format!("--url https://{PROXY}/k/{key}/ --token-file etc/aep-relay/token");
        let tail = format!("exec aep-relay tail {relay} --session {key}/busy --from all 2>{key}-tail.log");
        let consumer = Program::start(&mut site.shell(PROXY, &tail));
        let mut command = site.shell(PROXY, &format!("exec aep-relay pub {relay}"));
        command
            .stdin(Stdio::piped())
            .stderr(File::create(site.root.join(PROXY).join(format!("{key}-pub.log"))).unwrap());

        let (stop, stopped) = mpsc::channel();
        let publisher = thread::spawn(move || {
            let mut child = command.spawn().unwrap();
            let mut sent = Vec::new();
            while stopped.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                sent.push(event(&format!("{key}/busy"), sent.len() as u64).build());
                writeln!(child.stdin.as_ref().unwrap(), "{}", sent.last().unwrap()).unwrap();
            }
            assert!(child.wait().unwrap().success());
            sent
        });
        Self { key, stop, publisher, consumer, received: Vec::new() }
    }

    /// Waits for an event that the consumer has not printed yet.
    fn expect_progress(&mut self) {
        self.received.extend(self.consumer.lines_printed_so_far());
        self.received.push(self.consumer.expect_line());
    }

    /// Stops the publisher, and checks that each event was received and stored once, in order.
    fn finish(mut self, site: &Site) {
        drop(self.stop);
        let sent = self.publisher.join().unwrap();
        while self.received.last() != sent.last() {
            self.received.push(self.consumer.expect_line());
        }
        assert_eq!(self.received, sent);
        assert_eq!(site.stored_events(&format!("/k/{}", self.key), &format!("{}/busy", self.key)), sent);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn the_cells_guide_works_as_written() {
    require::installed_programs(&["haproxy", "nats-server", "openssl", "curl", "jq"]);
    network_namespace::run_isolated(follow_the_guide);
}

fn follow_the_guide() {
    network_namespace::assert_isolated();
    let mut site = Site::new();
    let _nats = Program::start(&mut site.shell(PROXY, "exec nats-server -js -a 127.0.1.9 -sd nats -l nats.log"));

    site.start_relay(WEST);
    let old = ["plain", "initech/old", "globex/old"].map(|session| (session, numbered_events(session, 0..3)));
    let asks = r#"{"kind":"permission","prompt":"May I?","options":[{"id":"allow","label":"Allow"}]}"#;
    let question = event("globex/asks", 0).kind("attention.requested").id("q").data(asks).build();
    let events: Vec<String> = old.iter().flat_map(|(_, events)| events.clone()).chain([question]).collect();
    site.write(PROXY, "old.ndjson", &events.join("\n"));
    site.run(&format!("aep-relay pub old.ndjson --url http://{WEST}:8787 --token-file etc/aep-relay/token"));

    site.follow("2. Make your relay the default cell");
    let first = site.relays.remove(0);
    first.terminate();
    first.read_remaining_lines();
    site.start_relay(WEST);

    site.follow("3. Start a second cell");
    wait_until("NATS listens", || TcpStream::connect("127.0.1.9:4222").is_ok());
    EAST.iter().for_each(|relay| site.start_relay(relay));

    site.start_haproxy();
    site.follow("4. Route with HAProxy");
    for (prefix, (session, events)) in ["", "/k/initech", "/cell/west"].iter().zip(&old) {
        assert_eq!(&site.stored_events(prefix, session), events);
    }

    site.follow("5. Give new keys to the new cell");
    check_routes(&site);
    check_wrong_routes_are_refused(&site);

    move_a_key_under_load(&site);
    assert_eq!(site.stored_events("/k/globex", "globex/old"), old[2].1);
    assert_eq!(site.get_json("/k/globex/questions?prefix=globex/")["questions"][0]["event"]["id"], "q");

    check_dead_cells_stop_only_their_keys(&mut site);
    let log = site.proxy_log();
    assert!(log.contains(" aep_cell_east/relay2 acme\n") && !log.contains(TOKEN), "{log}");
}

fn check_routes(site: &Site) {
    let lines = "a+b east\\nmüller\\teast\\n50%%?\\teast\\tmoving-to west by token:nobody\\nlost north\\n";
    site.run_and_await_reloads(&format!("printf '{lines}' >>{MAP}; sh etc/aep-relay/apply-map.sh"));
    for (prefix, session, cell) in [
        ("/k/acme", "acme/s", "east"),
        ("/k/%61cme", "acme/encoded", "east"),
        ("/k/a+b", "a+b/s", "east"),
        ("/k/a%2Bb", "a+b/encoded", "east"),
        ("/k/m%C3%BCller", "müller/s", "east"),
        ("/cell/east", "acme/by-cell", "east"),
        ("/k/a%20b", "a b/s", "west"),
        ("/k/ACME", "ACME/s", "west"),
        ("/k/east", "east/s", "west"),
        ("", "acme", "west"),
    ] {
        let events = numbered_events(session, 0..1);
        assert_eq!(site.request("POST", &format!("{prefix}/events"), &events).0, 202, "{prefix}");
        assert_eq!(site.stored_events(&format!("/cell/{cell}"), session), events);
    }
    assert_eq!(site.get_json("/k/50%25%3F/cells?key=50%25%3F")["cell"], "east");

    for (target, status) in [
        ("/k/lost/healthz", 503),
        ("/cell/north/healthz", 503),
        ("/cell//healthz", 503),
        ("/metrics", 404),
        ("/k/acme/metrics", 404),
        ("/cell/east/metrics?x=1", 404),
    ] {
        assert_eq!(site.request("GET", target, &[]).0, status, "{target}");
    }
    for page in ["/k/acme", "/k/acme/", "/k/acme?from=mail", "/cell/east"] {
        let (status, body) = site.curl(&format!("-H 'accept: text/html' 'https://{PROXY}{page}'"));
        assert!(status == 200 && body.contains("<html"), "{page}: {body}");
    }
    // The proxy removes a client's header, which `west` would refuse.
    assert_eq!(site.curl(&format!("-H 'aep-key: acme' https://{PROXY}/history")).0, 200);
    // The test's last check looks for these tokens in the log.
    for target in ["/k/acme/history?", "/k/acme/history&", "/k/acme&", "/k/acme%3F"] {
        site.request("HEAD -I", &format!("{target}access_token={TOKEN}"), &[]);
    }

    // Consecutive connections reach different relays of the cluster.
    let [mut agent, mut user] = ["emitter", "consumer"].map(|role| open_socket("/k/acme", role));
    agent.send_text(event("acme/s", 1).build());
    agent.sync_with_ping();
    command_routing::expect_routed(&mut user, "acme/s", &mut agent);
}

fn check_wrong_routes_are_refused(site: &Site) {
    let before = site.stored_events("/k/acme", "acme/s");
    for prefix in ["", "/k/initech", "/cell/west"] {
        expect_requests_refused(site, prefix, "acme/s", "east");
        expect_frames_refused(prefix, "acme/s", "east");
    }
    expect_requests_refused(site, "/k/acme", "initech/old", "west");
    expect_frames_refused("/k/acme", "initech/old", "west");
    // An encoded slash is part of the key, which the map then does not list.
    assert!([400, 421].contains(&site.request("POST", "/k/acme%2Fs/events", &numbered_events("acme/s", 9..10)).0));

    // The proxy's map is outdated.
    let stale = format!("mv {MAP} current.map; echo '/ west' >{MAP}; systemctl reload haproxy");
    site.run_and_await_reloads(&stale);
    expect_requests_refused(site, "/k/acme", "acme/s", "east");
    assert_eq!(site.request("GET", "/k/acme/history", &[]).0, 421);
    let mut socket = connect_socket("/k/acme");
    socket
        .send_text(r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"a","instance":"1"}}"#);
    expect_closing(socket, "east");
    // A page of another origin can read the refusal.
    let origin = format!("-i -H 'origin: https://app.example' https://{PROXY}/k/acme/history");
    for (method, expected) in [("OPTIONS -H 'access-control-request-method: GET'", 204), ("GET", 421)] {
        let (status, response) = site.curl(&format!("-X {method} {origin}"));
        assert!(status == expected && response.contains("access-control-allow-origin: *"), "{response}");
    }
    site.run_and_await_reloads(&format!("mv current.map {MAP}; systemctl reload haproxy"));

    assert_eq!(site.stored_events("/k/acme", "acme/s"), before);
}

#[track_caller]
fn expect_requests_refused(site: &Site, prefix: &str, session: &str, owner: &str) {
    let key = session.split('/').next().unwrap();
    for (method, target, body) in [
        ("POST", "/events".to_owned(), numbered_events(session, 9..10)),
        ("DELETE", format!("/history?session={session}"), vec![]),
        ("GET", format!("/history?session={session}"), vec![]),
        ("GET", format!("/history?prefix={key}/"), vec![]),
        ("GET", format!("/stream?filter={}", session_filter(session)), vec![]),
    ] {
        let (status, body) = site.request(method, &format!("{prefix}{target}"), &body);
        assert_eq!(status, 421, "{method} {prefix}{target}: {body}");
        let error: Value = serde_json::from_str(&body).unwrap();
        assert_eq!([&error["error"], &error["cell"]], ["wrong-cell", owner]);
    }
}

#[track_caller]
fn expect_frames_refused(prefix: &str, session: &str, owner: &str) {
    for (role, frame) in [
        ("emitter", event(session, 9).build()),
        ("consumer", command_event("control.cancel", session).build()),
        ("consumer", format!(r#"{{"type":"subscribe","id":"s","filter":{{"session":"{session}"}}}}"#)),
    ] {
        let mut socket = open_socket(prefix, role);
        socket.send_text(&frame);
        expect_closing(socket, owner);
    }
}

#[track_caller]
fn expect_closing(mut socket: Ws, owner: &str) {
    let closing = socket.read_json();
    assert_eq!([&closing["type"], &closing["reason"], &closing["cell"]], ["closing", "wrong-cell", owner]);
    socket.expect_close(1013);
}

fn move_a_key_under_load(site: &Site) {
    site.follow("Move a key");
    let [mut moving, mut staying] = ["globex", "initech"].map(|key| Traffic::start(site, key));
    let mut bystanders = ["/k/initech", "/k/acme"].map(|prefix| open_socket(prefix, "consumer"));
    moving.expect_progress();
    staying.expect_progress();

    site.follow("Mark the key");
    assert_eq!(site.request("POST", "/k/globex/events", &numbered_events("globex/old", 9..10)).0, 503);
    site.follow("Copy it");
    staying.expect_progress();
    site.follow("Assign it");
    moving.expect_progress();

    let old_copy = || site.get_json("/cell/west/history?erasable=1&old_copy=1&prefix=globex/")["names"].take();
    assert_eq!(old_copy(), serde_json::json!(["globex/asks", "globex/busy", "globex/old"]));
    site.follow("Remove the old copy");
    assert_eq!(old_copy(), serde_json::json!([]));

    moving.finish(site);
    staying.finish(site);
    assert_eq!(site.get_json("/k/globex/healthz")["cell"], "east");
    // The reloads of HAProxy and of the relays have closed no other key's connection.
    bystanders.iter_mut().for_each(Ws::sync_with_ping);
}

fn check_dead_cells_stop_only_their_keys(site: &mut Site) {
    let publish = |site: &Site, key: &str, seq: u64| {
        site.request("POST", &format!("/k/{key}/events"), &numbered_events(&format!("{key}/late"), seq..seq + 1)).0
    };
    // One of these requests is offered to the dead relay, unless a health check has already noticed.
    site.relays[2].kill();
    assert_eq!([0, 1].map(|seq| publish(site, "acme", seq)), [202, 202]);

    site.relays[0].kill();
    assert_eq!(["initech", "acme"].map(|key| publish(site, key, 2)), [503, 202]);

    site.start_relay(WEST);
    site.relays[1].kill();
    assert_eq!(["initech", "acme"].map(|key| publish(site, key, 3)), [202, 503]);
}
