//! Streams and WebSockets behind the generated configurations: how they are balanced, and when a proxy ends them.
//!
//! The tests with several relays run in a network namespace, where each relay has a loopback address and the default
//! ports.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::thread;

use super::client_addresses::complete_recipe;
use super::{HAPROXY_CHANGES, NGINX_CHANGES, Proxy, generated_config, haproxy_command, nginx_command, require_tools};
use crate::support::program::expect_success;
use crate::support::tool::Program;
use crate::support::wait::wait_with_timeout;
use crate::support::*;

const GUIDE: &str = include_str!("../../../docs/guide/proxies.md");
const ADMIN_TOKEN: &str = "the-token-of-the-admin";
const TWO_RELAYS: &str = "east=127.0.0.1:8787,127.0.0.2:8787";

/// Opens 300 streams or WebSockets on one HTTP/2 connection, as a browser does, and prints how many were accepted.
const HTTP2_CLIENT: &str = r#"
const [url, path] = process.argv.slice(1);
const session = require("node:http2").connect(url, { ca: require("node:fs").readFileSync("tls.pem") });
const upgrade = { ":method": "CONNECT", ":protocol": "websocket", "sec-websocket-version": "13" };
session.once("remoteSettings", async () => {
  const open = () => new Promise((resolve) => {
    session.request({ ":path": path, ...(path === "/socket" && upgrade) }).on("response", resolve);
  });
  const responses = await Promise.all(Array.from({ length: 300 }, open));
  console.log(responses.filter((headers) => headers[":status"] === 200).length);
});
"#;

fn start_relay(host: &str, settings: &[(&str, &str)]) -> Relay {
    network_namespace::assert_isolated();
    let relay = Relay::start(|options| {
        options.env("AEP_HOST", host).env("AEP_PORT", 8787).env("AEP_HEARTBEAT", 1);
        options.env("AEP_ADMIN", format!("{host}:8788")).env("AEP_ADMIN_TOKEN", ADMIN_TOKEN);
        options.env("AEP_ADMIN_HOSTS", "relay.internal");
        for (name, value) in settings {
            options.env(name, value);
        }
    });
    wait_until("the relay is ready", || admin_request(&relay, "GET", "/readyz", "") == 200);
    relay
}

fn start_two_relays(settings: &[(&str, &str)]) -> [Relay; 2] {
    ["127.0.0.1", "127.0.0.2"].map(|host| start_relay(host, settings))
}

fn admin_request(relay: &Relay, method: &str, target: &str, body: &str) -> u16 {
    let bearer = format!("Bearer {ADMIN_TOKEN}");
    let fields = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
    let mut http = Http::connect_to(relay.admin_address());
    http.send(request_bytes(method, target, &fields, body.as_bytes()));
    http.read_response().status
}

/// Starts HAProxy without shortening its timeouts, and makes it log the result of each health check.
fn start_haproxy_with(relay: &Relay, site: String, changes: &[(&str, &str)]) -> Proxy {
    let site = format!("defaults\n    option log-health-checks\n{site}");
    Proxy::start_with_config(relay, "haproxy", site, &[HAPROXY_CHANGES, changes].concat(), haproxy_command)
}

/// Starts HAProxy with the generated configuration for `cells`. The default cell is `east`.
fn start_haproxy_for_cells(relay: &Relay, cells: &[&str], changes: &[(&str, &str)]) -> Proxy {
    let map = scratch_path("cells.map");
    fs::write(&map, "/ east\n").unwrap();
    let mut generate = Command::new(Relay::binary_path());
    generate.args(["generate", "haproxy", "--map"]).arg(&map).args(cells.iter().flat_map(|cell| ["--relays", cell]));
    start_haproxy_with(relay, expect_success(&mut generate), changes)
}

/// Starts HAProxy with the guide's recipe for a cluster.
fn start_haproxy_for_cluster(relay: &Relay, changes: &[(&str, &str)]) -> Proxy {
    let section = GUIDE.split_once("### A cluster behind HAProxy").unwrap().1;
    let recipe = section.split_once("```haproxy\n").unwrap().1.split_once("```").unwrap().0;
    let site = complete_recipe(recipe, &generated_config("haproxy")).replace("10.0.0.", "127.0.0.");
    start_haproxy_with(relay, site, changes)
}

/// Starts both configurations that balance two relays.
fn start_balancers(relay: &Relay, changes: &[(&str, &str)]) -> [Proxy; 2] {
    [start_haproxy_for_cells(relay, &[TWO_RELAYS], changes), start_haproxy_for_cluster(relay, changes)]
}

impl Proxy {
    fn open_stream(&self) -> Sse {
        Sse::from_pending_response(self.send_request(&request_bytes("GET", "/stream", &[], b""))).0
    }

    fn open_socket(&self, relay: &Relay) -> Ws {
        let mut socket = Ws::from_pending_upgrade(self.send_request(&upgrade_request(relay, &[])));
        socket.exchange_hello("consumer", "test", "{}");
        socket
    }

    /// Opens a stream whose end may be abrupt.
    fn open_raw_stream(&self) -> Http {
        let mut http = self.send_request(&request_bytes("GET", "/stream", &[], b""));
        assert_eq!(http.read_response_head().status, 200);
        http
    }

    fn status_of(&self, target: &str) -> String {
        self.response_status(&request_bytes("GET", target, &[], b""))
    }

    #[track_caller]
    fn await_log(&self, text: &str, count: usize) {
        wait_with_timeout(DEADLINE * 2, text, || self.read_logs().matches(text).count() >= count);
    }

    /// Starts a second HAProxy process, as a reload does, and waits until only that one accepts connections.
    fn reload(&self) -> Program {
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f", "haproxy.cfg", "-sf", &self.child.id().to_string()]).current_dir(&self.directory);
        let process = Program::start(command.stderr(fs::File::create(self.directory.join("reloaded.log")).unwrap()));
        self.await_log("aep_clients stopped", 1);
        process
    }
}

fn count_subscribers(relays: &[Relay; 2]) -> [u64; 2] {
    relays.each_ref().map(|relay| relay.healthz_counter("subscribers"))
}

#[test]
#[ignore = "needs root"]
fn long_connections_are_spread_evenly_when_short_requests_come_between_them() {
    require_tools();
    network_namespace::run_isolated(|| {
        let relays = start_two_relays(&[]);
        for proxy in start_balancers(&relays[0], &[]) {
            wait_until("no subscriber is left", || count_subscribers(&relays) == [0, 0]);
            let mut connections = Vec::new();
            for _ in 0..20 {
                assert_eq!(proxy.status_of("/healthz"), "200");
                let mut socket = proxy.open_socket(&relays[0]);
                socket.subscribe("all", r#""filter":{}"#);
                connections.push((socket, proxy.open_stream()));
            }
            let counts = count_subscribers(&relays);
            assert!(counts.iter().all(|count| (18..=22).contains(count)), "{counts:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_hung_relay_loses_its_connections_and_one_that_only_pauses_keeps_them() {
    require_tools();
    network_namespace::run_isolated(|| {
        let relays = start_two_relays(&[]);
        let proxies = start_balancers(&relays[0], &[("timeout check 5s", "timeout check 3s")]);
        let await_logs = |text, count| proxies.iter().for_each(|proxy| proxy.await_log(text, count));
        await_logs("succeeded", 2);
        // Of each pair, the first connection reaches the first relay.
        let mut sockets = proxies.each_ref().map(|proxy| [0, 1].map(|_| proxy.open_socket(&relays[0])));
        let streams = proxies.each_ref().map(|proxy| [0, 1].map(|_| proxy.open_raw_stream()));

        relays[0].signal("STOP");
        await_logs("relay1 failed", 1);
        relays[0].signal("CONT");
        await_logs("relay1 succeeded", 2);
        sockets.iter_mut().flatten().for_each(Ws::sync_with_ping);

        relays[0].signal("STOP");
        await_logs("relay1 is DOWN", 2);
        relays[1].publish(&[event("still-served", 1).build()]);
        for ([hung, mut healthy], [mut hung_stream, mut healthy_stream]) in sockets.into_iter().zip(streams) {
            hung.into_http().expect_close_or_reset();
            hung_stream.read_to_end();
            healthy.sync_with_ping();
            assert!(healthy_stream.read_until_inclusive(b"still-served").is_some());
        }
    });
}

#[test]
#[ignore = "needs root"]
fn an_unready_or_draining_relay_keeps_its_connections_and_gets_no_new_ones_even_after_a_reload() {
    require_tools();
    network_namespace::run_isolated(|| {
        let relays = start_two_relays(&[("AEP_DRAIN_DELAY", "60")]);
        let proxy = start_haproxy_for_cells(&relays[0], &[TWO_RELAYS], &[]);
        let mut sockets = [0, 1].map(|_| proxy.open_socket(&relays[0]));
        let mut streams = vec![proxy.open_stream(), proxy.open_stream()];
        let mut expect_only_second_relay_is_used = || {
            let [first, second] = count_subscribers(&relays);
            streams.extend([proxy.open_stream(), proxy.open_stream()]);
            assert_eq!([first, count_subscribers(&relays)[1]], [1, second + 2]);
            // Five heartbeats outlast three health checks.
            for _ in 0..5 {
                assert_eq!(streams.last_mut().unwrap().next_message_or_end(), Some(Message::Comment("ping".into())));
            }
            assert_eq!(count_subscribers(&relays)[0], 1);
            sockets.iter_mut().for_each(Ws::sync_with_ping);
        };

        assert_eq!(admin_request(&relays[0], "POST", "/ready", r#"{"ready":false}"#), 200);
        proxy.await_log("aep_streams_east/relay1 is stopping", 1);
        expect_only_second_relay_is_used();
        assert_eq!(admin_request(&relays[0], "POST", "/ready", r#"{"ready":true}"#), 200);
        proxy.await_log("aep_streams_east/relay1 is UP", 1);

        relays[0].signal("TERM");
        proxy.await_log("aep_streams_east/relay1 is stopping", 2);
        expect_only_second_relay_is_used();

        let _reloaded = proxy.reload();
        proxy.await_log("aep_streams_east/relay1 is stopping", 3);
        expect_only_second_relay_is_used();
    });
}

#[cfg(feature = "cluster")]
#[test]
#[ignore = "needs nats-server"]
fn relays_that_are_cut_off_from_nats_keep_their_connections() {
    require_tools();
    network_namespace::run_isolated(|| {
        let store = scratch_directory("nats");
        let mut nats = Command::new(require::program_path("nats-server"));
        let mut nats =
            Program::start(nats.args(["-js", "-a", "127.0.0.1", "-l", "log", "-sd", "."]).current_dir(&store));
        wait_until("NATS listens", || std::net::TcpStream::connect("127.0.0.1:4222").is_ok());
        let relays = start_two_relays(&[("AEP_CLUSTER_URL", "nats://127.0.0.1:4222"), ("AEP_CLUSTER_BYTES", "64MiB")]);
        let proxy = start_haproxy_for_cells(&relays[0], &[TWO_RELAYS], &[]);
        let mut socket = proxy.open_socket(&relays[0]);

        nats.kill();
        proxy.await_log("is stopping", 4);
        assert_eq!(proxy.status_of("/healthz"), "503");
        socket.sync_with_ping();
        assert!(!proxy.read_logs().contains("is DOWN"), "{}", proxy.read_logs());
        fs::remove_dir_all(store).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn after_a_reload_a_stream_of_the_previous_process_still_ends_if_its_relay_hangs() {
    require_tools();
    network_namespace::run_isolated(|| {
        let relays = start_two_relays(&[]);
        let proxy = start_haproxy_for_cells(&relays[0], &[TWO_RELAYS], &[("server 50s", "server 5s")]);
        let [mut hung, mut healthy] = [0, 1].map(|_| proxy.open_raw_stream());
        let _reloaded = proxy.reload();

        relays[0].signal("STOP");
        hung.read_to_end();
        relays[1].publish(&[event("still-served", 1).build()]);
        assert!(healthy.read_until_inclusive(b"still-served").is_some());
    });
}

/// Answers queries for the IPv4 address of `north.test` with 127.0.0.1, and knows no other name.
fn serve_dns(socket: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        let name_end = 12 + query[12..length].iter().position(|byte| *byte == 0).unwrap();
        let question = &query[12..name_end + 5];
        let is_known = question == b"\x05north\x04test\0\0\x01\0\x01";
        let header = [0x81, if is_known { 0x80 } else { 0x83 }, 0, 1, 0, u8::from(is_known), 0, 0, 0, 0];
        let answer: &[u8] = if is_known { &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1] } else { &[] };
        socket.send_to(&[&query[..2], &header, question, answer].concat(), client).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_name_that_does_not_resolve_stops_only_its_cell_and_only_until_it_resolves() {
    require_tools();
    network_namespace::run_isolated(|| {
        let relay = start_relay("127.0.0.1", &[]);
        let dns = UdpSocket::bind("127.0.0.1:5353").unwrap();
        // Only /etc/hosts knows `localhost`.
        let cells = [
            "east=127.0.0.1:8787",
            "hosts=localhost:8787",
            "single=north.test:8787",
            "cluster=north.test:8787,south.test:8787",
        ];
        let changes = [("parse-resolv-conf", "nameserver test 127.0.0.1:5353"), ("24h", "1s")];
        let proxy = start_haproxy_for_cells(&relay, &cells, &changes);
        let statuses = |path: &str| {
            ["east", "hosts", "single", "cluster"].map(|cell| proxy.status_of(&format!("/cell/{cell}{path}")))
        };
        assert_eq!(statuses("/healthz"), ["200", "200", "503", "503"]);
        let _reloaded = proxy.reload();
        assert_eq!(statuses("/stream"), ["200", "200", "503", "503"]);

        thread::spawn(move || serve_dns(&dns));
        for path in ["/healthz", "/stream"] {
            wait_until("every cell is reached", || statuses(path) == ["200"; 4]);
        }
    });
}

#[test]
#[ignore = "needs Node.js"]
fn one_http2_connection_carries_300_streams_or_websockets() {
    require_tools();
    let relay = Relay::start_default();
    // The timeouts are not shortened, or a waiting connection would take the place of an idle one.
    let haproxy = start_haproxy_with(&relay, generated_config("haproxy"), &[]);
    let nginx = Proxy::start_with_config(&relay, "nginx", generated_config("nginx"), NGINX_CHANGES, nginx_command);

    // nginx does not offer WebSockets over HTTP/2.
    for (proxy, path) in [(&haproxy, "/socket"), (&haproxy, "/stream"), (&nginx, "/stream")] {
        let mut node = Command::new(require::program_path("node"));
        node.args(["-e", HTTP2_CLIENT, &format!("https://{}", proxy.tls_address), path]).current_dir(&proxy.directory);
        assert_eq!(Program::start(&mut node).expect_line(), "300", "{path}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_closed_stream_ends_before_the_next_heartbeat_and_a_publisher_may_half_close() {
    require_tools();
    // Without a heartbeat or a timeout within the test's deadline, only the client's close can end a stream.
    let relay = Relay::start(|options| {
        options.env("AEP_HEARTBEAT", 25);
    });
    let plain = start_haproxy_with(&relay, generated_config("haproxy"), &[]);
    let cells = start_haproxy_for_cells(&relay, &["east=127.0.0.1:8787"], &[]);

    for proxy in [plain, cells] {
        let await_subscribers =
            |count| wait_until("the relay counts the streams", || relay.healthz_counter("subscribers") == count);
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--http2", "--cacert", "tls.pem", &format!("https://{}/stream", proxy.tls_address)]);
        let streams = (proxy.open_stream(), Program::start(curl.current_dir(&proxy.directory)));
        await_subscribers(2);
        drop(streams);
        await_subscribers(0);

        for padding in [0, 200_000] {
            let body = event("s", 1).build() + &" ".repeat(padding);
            let fields = [("Content-Type", "application/json")];
            let mut http = proxy.send_request(&request_bytes("POST", "/events", &fields, body.as_bytes()));
            http.shutdown_write();
            assert_eq!(http.read_response().status, 202);
        }
    }
}
