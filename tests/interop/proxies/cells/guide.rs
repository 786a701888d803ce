//! Follows the guide from one relay with data to two cells behind HAProxy, and moves a key between them.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use super::require_tools;
use super::site::{EAST, MAP, PROXY, Site, TOKEN, WEST, session_filter};
use crate::support::tool::Program;
use crate::support::*;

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
        command.stdin(Stdio::piped()).stderr(File::create(site.path(PROXY, &format!("{key}-pub.log"))).unwrap());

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
    require_tools();
    network_namespace::run_isolated(follow_the_guide);
}

fn follow_the_guide() {
    let mut site = Site::start();
    let old = ["plain", "initech/old", "globex/old"].map(|session| (session, numbered_events(session, 0..3)));
    let asks = r#"{"kind":"permission","prompt":"May I?","options":[{"id":"allow","label":"Allow"}]}"#;
    let question = event("globex/asks", 0).kind("attention.requested").id("q").data(asks).build();
    let events: Vec<String> = old.iter().flat_map(|(_, events)| events.clone()).chain([question]).collect();
    site.write(PROXY, "old.ndjson", &events.join("\n"));
    site.run(&format!("aep-relay pub old.ndjson --url http://{WEST}:8787 --token-file etc/aep-relay/token"));

    site.set_up_cells();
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
    site.run(&format!("printf '{lines}' >>{MAP}; sh etc/aep-relay/apply-map.sh"));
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
    site.run(&stale);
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
    site.run(&format!("mv current.map {MAP}; systemctl reload haproxy"));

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

    site.follow("Check the move");
    moving.expect_progress();
    site.follow("Mark the key");
    site.follow("Copy it");
    assert_eq!(site.request("POST", "/k/globex/events", &numbered_events("globex/old", 9..10)).0, 503);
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
    site.kill_relay(EAST[1]);
    assert_eq!([0, 1].map(|seq| publish(site, "acme", seq)), [202, 202]);

    site.kill_relay(WEST);
    assert_eq!(["initech", "acme"].map(|key| publish(site, key, 2)), [503, 202]);

    site.start_relay(WEST);
    site.kill_relay(EAST[0]);
    assert_eq!(["initech", "acme"].map(|key| publish(site, key, 3)), [202, 503]);
}
