//! Credentials, TLS, monitoring, the documented quick start, and other clients behind a balancer.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use crate::failures::expect_startup_failure;
use crate::nats::{JETSTREAM, Nats, NatsProxy, ServerSandbox, TOKEN, start_clustered_relay};
use crate::support::program::expect_success;
use crate::support::tool::{self, Program};
use crate::support::{Http, Relay, Sse, request_bytes, require, wait_until};
use crate::{admin_get, events, replay_events_and_notices};

/// Returns the first code block in `language` from the manual's page on clusters.
pub fn manual_code_block(language: &str) -> &'static str {
    first_code_block(include_str!("../../docs/guide/cluster.md"), language)
}

/// Returns the first code block in `language` from a part of the manual.
pub fn first_code_block(text: &'static str, language: &str) -> &'static str {
    let rest = text.split_once(&format!("```{language}\n")).unwrap().1;
    rest.split_once("```").unwrap().0
}

#[test]
#[ignore = "needs nats-server"]
fn documented_three_commands_start_a_cluster() {
    let server = require::program_path("nats-server");
    let site = ServerSandbox::new();
    let start = |line: &str| {
        let line = line.trim_end_matches('&').replace("127.0.0.1", &site.ip.to_string());
        let mut words = line.split_whitespace();
        let is_server = words.next() == Some("nats-server");
        let mut command = Command::new(if is_server { &server } else { Path::new(env!("CARGO_BIN_EXE_aep-relay")) });
        command
            .env_clear()
            .env("AEP_HOST", site.ip.to_string())
            .stderr(fs::File::create(site.directory.join("log")).unwrap());
        Program::start(command.args(words).current_dir(&site.directory))
    };
    let mut programs: Vec<_> = manual_code_block("sh").lines().map(start).collect();
    assert_eq!(programs.len(), 3);
    assert!(programs[1..].iter_mut().all(|relay| relay.expect_line().starts_with("aep-relay on")));
    let [mut publisher, mut consumer] = [8787, 8788].map(|port| Http::connect_to(site.address(port)));
    let sent = events("s", 0..1);
    publisher.send(request_bytes("POST", "/events", &[("Content-Type", "application/json")], sent[0].as_bytes()));
    assert_eq!(publisher.read_response().status, 202);
    consumer.send(request_bytes("GET", "/stream?from=all", &[], b""));
    Sse::from_pending_response(consumer).0.expect_events(&sent);
}

/// Writes a self-signed `cert.pem` and its `key.pem`, and returns their paths.
pub(crate) fn create_certificate(site: &ServerSandbox) -> [String; 2] {
    let openssl = require::program_path("openssl");
    let arguments = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=nats \
         -addext subjectAltName=IP:{} -addext basicConstraints=CA:FALSE",
        site.ip
    );
    expect_success(Command::new(openssl).args(arguments.split(' ')).current_dir(&site.directory));
    ["cert.pem", "key.pem"].map(|name| site.directory.join(name).display().to_string())
}

/// Connects with a client certificate. The account's limit shows that the relay's second connection works too.
fn check_client_certificate(tls_option: &str, handshake_first: &str) {
    let site = ServerSandbox::new();
    let [cert, key] = create_certificate(&site);
    let tls = format!("tls {{ cert_file: cert.pem, key_file: key.pem, ca_file: cert.pem, verify: true {tls_option} }}");
    let account = crate::nats_restrictions::nats_account_config("enabled", "max_payload: 65536");
    let nats = Nats::start_with(site, &format!("{JETSTREAM}\n{tls}\n{account}"));
    let settings = [
        ("AEP_CLUSTER_PUBLISH_TIME", "1"),
        ("AEP_CLUSTER_HANDSHAKE_FIRST", handshake_first),
        ("AEP_CLUSTER_CA", &cert),
        ("AEP_CLUSTER_CERT", &cert),
        ("AEP_CLUSTER_KEY", &key),
    ];

    expect_startup_failure(&nats.url(), &settings[..3], 1, "AEP_CLUSTER_CERT");
    expect_startup_failure(&nats.url(), &settings[..4], 2, "needs both");

    let relay = nats.start_ready_relay(&settings[1..]);
    relay.publish(&events("s", 0..1));
    let refusal = relay.post_event(&crate::large_events("s", 1..2, 70_000)[0]).expect_error(413, "payload-too-large");
    assert!(refusal.to_string().contains("64512 bytes") && !relay.stderr().contains("disconnected"), "{refusal}");
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_presents_its_client_certificate() {
    check_client_certificate("", "off");
}

#[test]
#[ignore = "needs nats-server 2.12"]
fn a_relay_connects_to_a_server_with_handshake_first() {
    check_client_certificate(", handshake_first: true", "on");
}

#[test]
#[ignore = "needs nats-server"]
fn evicting_active_sessions_raises_no_alert_because_nats_has_them() {
    let nats = Nats::start();
    let mut relay = nats.start_ready_relay(&[("AEP_MAX_SESSIONS", "2")]);
    let sent: Vec<_> = (0..10).flat_map(|name| events(&name.to_string(), 0..1)).collect();
    sent.chunks(1).for_each(|event| relay.publish(event));

    assert_eq!(replay_events_and_notices(&relay, "all"), sent);
    assert_eq!(relay.metric_sum("active_sessions_evicted", ""), 0);
    assert!(relay.terminate().success() && !relay.stderr().contains("will miss events"));
}

#[test]
#[ignore = "needs nats-server"]
fn tls_and_credentials_are_verified() {
    let site = ServerSandbox::new();
    let [ca, _] = create_certificate(&site);
    let config = "tls { cert_file: cert.pem, key_file: key.pem }\nauthorization { user: relay, password: hunter2 }";
    let nats = Nats::start_with(site, &format!("{JETSTREAM}\n{config}"));
    let url = format!("tls://{}", nats.address());
    let [ca, user, password] =
        [("AEP_CLUSTER_CA", &*ca), ("AEP_CLUSTER_USER", "relay"), ("AEP_CLUSTER_PASSWORD", "hunter2")];
    expect_startup_failure(&url, &[user, password], 1, "check AEP_CLUSTER_CA");
    expect_startup_failure(&url, &[ca, user, (password.0, "hunter3")], 1, "check the credentials");
    expect_startup_failure(&url, &[ca, ("AEP_CLUSTER_CREDS", ca.1)], 1, "cannot use AEP_CLUSTER_CREDS");
    let secure = start_clustered_relay(&url, &[ca, user, password, ("AEP_LOG", "trace")]);
    secure.publish(&events("s", 0..1));
    assert!(!secure.stderr().contains("cannot ask NATS"));
    assert!(!(secure.stderr() + &admin_get(&secure, "/state").text()).contains("hunter"));
    let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\nauthorization {{ token: hunter2 }}"));
    start_clustered_relay(&nats.url(), &[password]).publish(&events("s", 0..1));
}

#[test]
#[ignore = "needs nats-server"]
fn admin_state_lists_cluster_members_and_drops_one_that_shuts_down() {
    let nats = Nats::start();
    let [a, mut b] = ["a", "b"].map(|id| start_clustered_relay(&nats.url(), &[("AEP_RELAY_ID", id)]));
    let _unrelated = start_clustered_relay(&nats.url(), &[("AEP_CLUSTER_NAME", "other")]);
    let members = || {
        let state = admin_get(&a, "/state").json();
        let all = state["cluster"]["members"].as_array().unwrap().iter().filter(|member| member["lag_ms"].is_u64());
        let mut members: Vec<_> =
            all.map(|member| format!("{} {}", member["id"].as_str().unwrap(), member["local"])).collect();
        members.sort();
        members
    };
    wait_until("both are listed", || members() == ["a true", "b false"]);
    assert_eq!(a.metric_sum("cluster_members", ""), 2);
    assert!(b.terminate().success());
    wait_until("one is left", || members() == ["a true"]);
    assert!(!a.stderr().contains("stopped responding"));
}

#[test]
#[ignore = "needs nats-server"]
fn relay_id_is_refused_while_in_use_and_free_after_a_crash() {
    let nats = Nats::start();
    let id = ("AEP_RELAY_ID", "a");
    let mut first = start_clustered_relay(&nats.url(), &[id]);
    expect_startup_failure(&nats.url(), &[id], 1, "another running relay already has the id a");
    let _unrelated = start_clustered_relay(&nats.url(), &[id, ("AEP_CLUSTER_NAME", "other")]);
    first.kill();
    start_clustered_relay(&nats.url(), &[id]).publish(&events("s", 0..1));
}

#[test]
#[ignore = "needs nats-server"]
fn memory_budget_includes_the_cluster() {
    let nats = Nats::start();
    let memory = ("AEP_MEMORY", "200MiB");
    let fitted = start_clustered_relay(&nats.url(), &[memory, ("AEP_LOG", "info")]);
    wait_until("the defaults are reduced", || fitted.stderr().contains("reduced to fit the memory budget of 200 MiB"));
    let over = start_clustered_relay(&nats.url(), &[memory, ("AEP_CLUSTER_COLD_BYTES", "192MiB")]);
    wait_until("the relay warns", || over.stderr().contains("raise AEP_MEMORY"));
    assert!(over.stderr().contains("history read from NATS 192 MiB"), "{}", over.stderr());
}

#[test]
#[ignore = "needs nats-server"]
fn only_a_clustered_relay_runs_the_cluster_thread() {
    let nats = Nats::start();
    let has_thread = |relay: Relay| {
        let mut threads = fs::read_dir(format!("/proc/{}/task", relay.pid())).unwrap().flatten();
        threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "cluster\n"))
    };
    assert!(has_thread(nats.start_relay()) && !has_thread(Relay::start_default()));
}

/// Starts nginx with the manual's configuration, and returns its address.
fn start_documented_nginx(nginx: &Path, site: &ServerSandbox, relays: &[Relay; 3]) -> (Program, SocketAddr) {
    let upstreams = (1..).zip(relays).map(|(index, relay)| (format!("relay{index}"), relay));
    let (_, section) = include_str!("../../docs/guide/proxies.md").split_once("## Balance a cluster").unwrap();
    crate::nginx::start_nginx(nginx, site, first_code_block(section, "nginx"), upstreams)
}

#[test]
#[ignore = "needs nats-server"]
fn documented_nginx_recipe_routes_around_a_relay_that_is_cut_off_from_nats() {
    let nats = Nats::start();
    let nginx = require::program_path("nginx");
    let link = NatsProxy::start(nats.address());
    let site = ServerSandbox::new();
    let sent = events("s", 0..9);
    let relays = [
        start_clustered_relay(&link.url(), &[("AEP_CLUSTER_PUBLISH_TIME", "2")]),
        nats.start_relay(),
        nats.start_relay(),
    ];
    link.hold_traffic(true, true);
    wait_until("the relay refuses requests", || relays[0].get("/stream?from=all&live=0").status == 503);
    let bearer = format!("Bearer {TOKEN}");
    let fields = [("Authorization", &*bearer), ("Content-Type", "application/json")];
    let posts = sent.iter().map(|event| request_bytes("POST", "/events", &fields, event.as_bytes())).collect();
    let streams = vec![request_bytes("GET", "/stream", &fields[..1], b""); 3];
    for (requests, status) in [(posts, 202), (streams, 200)] {
        // A new nginx has not yet learned to avoid the relay.
        let (_nginx, balancer) = start_documented_nginx(&nginx, &site, &relays);
        for request in requests {
            let mut http = Http::connect_to(balancer);
            http.send(request);
            assert_eq!(http.read_response_head().status, status);
        }
    }
    assert_eq!(replay_events_and_notices(&relays[1], "all"), sent);
}

#[test]
#[ignore = "needs nats-server"]
fn sdk_smoke_suites_pass_through_nginx_round_robin() {
    let nats = Nats::start();
    let nginx = require::program_path("nginx");
    require::reference_relay_directory();
    let python = require::python_with_modules(&["aep_sdk"]);
    let relays = [nats.start_relay(), nats.start_relay(), nats.start_relay()];
    let site = ServerSandbox::new();
    let (_nginx, balancer) = start_documented_nginx(&nginx, &site, &relays);
    let mut suites = tool::command_with_relay_env(python, &relays[0]);
    suites.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/reference/smoke.py"), "--wait-for-streams"]);
    expect_success(suites.env("AEP_RELAY", format!("http://{balancer}")).env("AEP_TOKEN", TOKEN));
    assert!(relays.iter().all(|relay| relay.metric_sum("accepted", "") > 2), "every relay served clients");
}

#[test]
#[ignore = "needs nats-server"]
#[cfg(feature = "load-generator")]
fn load_generator_verifies_consumers_that_move_between_relays() {
    let nats = Nats::start();
    let relays = [nats.start_relay(), nats.start_relay(), nats.start_relay()];
    let targets = relays.each_ref().map(|relay| format!("http://{}", relay.address())).join(",");
    let arguments =
        "resume --consumers 2 --rate 300 --events 300 --duration 2m --cut-every 40 --patience 20s --target".split(' ');
    expect_success(Command::new(env!("CARGO_BIN_EXE_aep-load")).args(arguments).arg(targets).env("AEP_TOKEN", TOKEN));
    assert!(relays.iter().all(|relay| relay.metric_sum("replays", "") > 0), "consumers resumed on every relay");
}
