//! The manual's recipe for one cluster per group of teams, with two relays in each group behind nginx.

use std::fs;
use std::net::SocketAddr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::json;

use crate::deployment::first_code_block;
use crate::nats::{Nats, ServerSandbox};
use crate::support::command_routing::{expect_refused, expect_routed, fetch_roster};
use crate::support::{Http, KEY, Relay, Sse, Ws, event, request_bytes, require};
use crate::tool::Program;
use crate::{admin_get, events, nginx};

const GROUPS: [&str; 2] = ["payments", "search"];
/// The key of the issuer that both groups trust.
const JWT_SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Returns the recipe's code block in `language`.
fn recipe_code_block(language: &str) -> &'static str {
    let section =
        include_str!("../../docs/guide/cluster.md").split_once("## One cluster per group of teams").unwrap().1;
    first_code_block(section, language)
}

fn agents_token(group: &str) -> String {
    format!("secret-of-{group}")
}

/// Signs a JWT for `audience`. Its holder is a member of both groups.
fn sign_jwt(audience: &str) -> String {
    let claims = json!({
        "iss": "https://login.example.com",
        "aud": format!("https://{audience}.relay.example"),
        "sub": "ann",
        "groups": GROUPS,
        "exp": u32::MAX,
    });
    let parts = [json!({"alg": "HS256"}), claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, JWT_SECRET.as_bytes()), parts.as_bytes());
    format!("{parts}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
}

fn start_group(nats: &Nats, site: &ServerSandbox, group: &str) -> [Relay; 2] {
    let file = |name: &str, content: &str| {
        fs::write(site.directory.join(name), content).unwrap();
        site.directory.join(name).display().to_string()
    };
    file(&format!("{group}-agents.token"), &agents_token(group));
    let config = recipe_code_block("toml")
        .replace("payments", group)
        .replace("0.0.0.0", "127.0.0.1")
        .replace("nats://nats:4222", &nats.url())
        .replace("/etc/aep-relay", site.directory.to_str().unwrap());
    // The recipe ends with the issuer's table. A key file takes the place of OpenID discovery.
    let config = file(&format!("{group}.toml"), &format!("{config}secret-file = {:?}", file("jwt", JWT_SECRET)));
    [(); 2].map(|()| {
        Relay::start(|options| {
            options.token("operator");
            options.env("AEP_CONFIG", &config).env("AEP_CLUSTER_BYTES", "256MiB").env("AEP_ADMIN", "127.0.0.1:0");
        })
    })
}

/// Returns how many connections of this kind a relay has.
fn connection_count(relay: &Relay, kind: &str) -> usize {
    admin_get(relay, &format!("/connections?kind={kind}")).json()["connections"].as_array().unwrap().len()
}

fn has_served_a_stream(relay: &Relay) -> bool {
    admin_get(relay, "/metrics").text().contains(r#"aep_relay_requests_total{endpoint="stream",status="2xx"} 1"#)
}

/// Returns the values of an SSE body's lines that start with `prefix`.
fn sse_field_values<'a>(body: &'a str, prefix: &str) -> Vec<&'a str> {
    body.lines().filter_map(|line| line.strip_prefix(prefix)).collect()
}

/// Returns the activity events in an SSE body, without the notices.
fn activity_events(body: &str) -> Vec<&str> {
    sse_field_values(body, "data: ").into_iter().filter(|data| data.starts_with(r#"{"aep""#)).collect()
}

/// Sends a request with a group's host name.
fn send_with_group_host(address: SocketAddr, group: &str, request: Vec<u8>) -> Http {
    let mut http = Http::connect_to(address);
    http.send(String::from_utf8(request).unwrap().replacen("relay.internal", &format!("{group}.relay.example"), 1));
    http
}

struct Groups {
    proxy: SocketAddr,
    _nginx: Program,
    /// The relays, in the order of [`GROUPS`].
    relays: [[Relay; 2]; 2],
    _site: ServerSandbox,
    _nats: Nats,
}

impl Groups {
    fn start() -> Self {
        let nats = Nats::start();
        let program = require::program_path("nginx");
        let site = ServerSandbox::new();
        let relays = GROUPS.map(|group| start_group(&nats, &site, group));
        let names = GROUPS.iter().flat_map(|group| [format!("{group}1"), format!("{group}2")]);
        let (nginx, proxy) =
            nginx::start_nginx(&program, &site, recipe_code_block("nginx"), names.zip(relays.iter().flatten()));
        Self { proxy, _nginx: nginx, relays, _site: site, _nats: nats }
    }

    fn get(&self, group: &str, token: &str, target: &str, headers: &[(&str, &str)]) -> Http {
        let bearer = format!("Bearer {token}");
        send_with_group_host(
            self.proxy,
            group,
            request_bytes("GET", target, &[&[("Authorization", &*bearer)], headers].concat(), b""),
        )
    }

    /// Posts events, and returns the response's status.
    fn post_events_for_status(&self, group: &str, token: &str, events: &[String]) -> u16 {
        let headers = [("Authorization", &*format!("Bearer {token}")), ("Content-Type", "application/x-ndjson")];
        send_with_group_host(
            self.proxy,
            group,
            request_bytes("POST", "/events", &headers, events.join("\n").as_bytes()),
        )
        .read_response()
        .status
    }

    #[track_caller]
    fn publish(&self, group: &str, events: &[String]) {
        assert_eq!(self.post_events_for_status(group, &agents_token(group), events), 202);
    }

    #[track_caller]
    fn open_stream(&self, group: &str) -> Sse {
        Sse::from_pending_response(self.get(group, &sign_jwt(group), "/stream", &[])).0
    }

    /// Returns the body of a replay from a cursor. The body is read whole, because nginx merges its chunks.
    #[track_caller]
    fn replay(&self, group: &str, cursor: &str) -> String {
        let mut http = self.get(group, &sign_jwt(group), &format!("/stream?cursor={cursor}&live=0"), &[]);
        assert_eq!(http.read_response_head().status, 200);
        String::from_utf8(std::iter::from_fn(|| http.read_chunk()).flatten().collect()).unwrap()
    }

    #[track_caller]
    fn open_socket(&self, group: &str, token: &str, role: &str) -> Ws {
        let upgrade = [
            ("Connection", "Upgrade"),
            ("Upgrade", "websocket"),
            ("Sec-WebSocket-Version", "13"),
            ("Sec-WebSocket-Key", KEY),
        ];
        let mut socket = Ws::from_pending_upgrade(self.get(group, token, "/socket", &upgrade));
        socket.exchange_hello(role, group, "{}");
        socket
    }
}

#[test]
#[ignore = "needs nats-server and nginx"]
fn events_reach_both_relays_of_their_group_and_no_other() {
    // Every relay reads every event of its stream, so only groups raise the publishing rate. Below the rate that one
    // stream can carry, they save little CPU time. Shared NATS servers reserve `AEP_CLUSTER_BYTES` for each group's
    // stream.
    let groups = Groups::start();
    let streams = GROUPS.map(|group| [(); 2].map(|()| groups.open_stream(group)));
    assert!(groups.relays.iter().flatten().all(|relay| connection_count(relay, "sse") == 1));
    // Both groups use the same session name and positions. Each group also publishes after the other.
    let sent = GROUPS.map(|_| events("s", 0..4));
    for seq in 0..4 {
        GROUPS.iter().zip(&sent).for_each(|(group, sent)| groups.publish(group, &sent[seq..=seq]));
    }
    for (streams, sent) in streams.into_iter().zip(&sent) {
        streams.into_iter().for_each(|mut stream| stream.expect_events(sent));
    }
}

#[test]
#[ignore = "needs nats-server and nginx"]
fn commands_cross_the_relays_of_a_group_but_not_groups() {
    let groups = Groups::start();
    let mut agent = groups.open_socket("payments", &agents_token("payments"), "emitter");
    let [mut teammate, mut outsider] = GROUPS.map(|group| groups.open_socket(group, &sign_jwt(group), "consumer"));
    assert!(groups.relays[0].iter().all(|relay| connection_count(relay, "websocket") == 1));
    agent.send_text(event("s", 0).build());
    agent.sync_with_ping();
    expect_routed(&mut teammate, "s", &mut agent);
    expect_refused(&mut outsider, "s", "no-route");
    assert!(fetch_roster(&mut outsider).is_empty());

    // A claim on the same name in another group makes no command ambiguous.
    let mut namesake = groups.open_socket("search", &agents_token("search"), "emitter");
    namesake.send_text(event("s", 0).build());
    namesake.sync_with_ping();
    expect_routed(&mut outsider, "s", &mut namesake);
    expect_routed(&mut teammate, "s", &mut agent);
}

#[test]
#[ignore = "needs nats-server and nginx"]
fn a_cursor_resumes_in_its_group_after_a_relay_stops_and_gets_a_gap_in_another() {
    let mut groups = Groups::start();
    let sent = events("s", 0..4);
    groups.publish("payments", &sent[..1]);
    let first = groups.replay("payments", "start");
    let cursor = *sse_field_values(&first, "id: ").last().unwrap();
    assert_eq!(activity_events(&first), sent[..1]);
    let serving = groups.relays[0].iter_mut().find(|relay| has_served_a_stream(relay)).unwrap();
    assert!(serving.terminate().success());
    // nginx offers one of these requests to the stopped relay.
    groups.publish("payments", &sent[1..2]);
    groups.publish("payments", &sent[2..]);

    let resumed = groups.replay("payments", cursor);
    assert_eq!(activity_events(&resumed), sent[1..]);
    assert!(!sse_field_values(&resumed, "event: ").contains(&"gap"), "{resumed}");
    let elsewhere = groups.replay("search", cursor);
    assert!(
        sse_field_values(&elsewhere, "event: ").contains(&"gap") && activity_events(&elsewhere).is_empty(),
        "{elsewhere}"
    );
}

#[test]
#[ignore = "needs nats-server and nginx"]
fn a_group_refuses_the_tokens_and_the_host_name_of_another() {
    // With `hosts`, a relay answers 421 to a request for another group.
    let groups = Groups::start();
    let sent = events("s", 0..1);
    for (group, other) in [("payments", "search"), ("search", "payments")] {
        let history = |token: &str| groups.get(group, token, "/history", &[]).read_response().status;
        assert_eq!([history(&sign_jwt(group)), history(&sign_jwt(other))], [200, 401]);
        assert_eq!(
            [group, other].map(|owner| groups.post_events_for_status(group, &agents_token(owner), &sent)),
            [202, 401]
        );
    }
    assert_eq!(groups.post_events_for_status("unknown", &agents_token("payments"), &sent), 421);
    let misrouted = |group| {
        send_with_group_host(groups.relays[0][0].address(), group, request_bytes("GET", "/healthz", &[], b""))
            .read_response()
    };
    assert_eq!(GROUPS.map(|group| misrouted(group).status), [200, 421]);
}
