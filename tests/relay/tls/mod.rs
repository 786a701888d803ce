//! What is particular to TLS. `TEST_TLS=1` runs the other suites over TLS.

mod certificate_files;
mod send_modes;

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, NamedGroup, StreamOwned};

use crate::support::*;

type Client = StreamOwned<ClientConnection, TcpStream>;

const HEALTH: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// Starts a relay with TLS and these settings.
fn start_tls_relay(settings: &[(&str, &str)]) -> Relay {
    start_tls_relay_with_certificate(Certificate::shared_for_all_tests(), settings)
}

fn start_tls_relay_with_certificate(certificate: &Certificate, settings: &[(&str, &str)]) -> Relay {
    Relay::start(|options| {
        settings.iter().fold(options.tls(certificate), |options, (name, value)| options.env(name, value));
    })
}

fn connect_tcp(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

fn tls_client(address: SocketAddr, config: Arc<ClientConfig>) -> Client {
    StreamOwned::new(ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap(), connect_tcp(address))
}

fn connect_with_handshake(relay: &Relay) -> Client {
    let mut client = tls_client(relay.address(), Certificate::client_config(&TLS13));
    client.conn.complete_io(&mut client.sock).unwrap();
    client
}

/// Takes the records that the client wants to send.
fn take_outgoing_records(client: &mut Client) -> Vec<u8> {
    let mut records = Vec::new();
    while client.conn.write_tls(&mut records).unwrap() > 0 {}
    records
}

/// Reads to the end. Over TLS that fails without `close_notify`.
#[track_caller]
fn read_remaining_text(stream: impl Read) -> String {
    std::io::read_to_string(stream).unwrap()
}

#[track_caller]
fn expect_healthz_200(client: &mut Client) {
    client.write_all(HEALTH).unwrap();
    assert!(read_remaining_text(client).starts_with("HTTP/1.1 200 "));
}

#[track_caller]
fn read_until_text(client: &mut Client, text: &str) {
    let mut read = Vec::new();
    // Heartbeats keep the socket's read timeout from firing.
    let deadline = Instant::now() + DEADLINE;
    while !read.ends_with(text.as_bytes()) {
        assert!(Instant::now() < deadline, "no {text:?} in {}", read.escape_ascii());
        let mut byte = [0];
        client.read_exact(&mut byte).unwrap();
        read.extend(byte);
    }
}

#[test]
#[ignore = "needs other programs"]
fn tls_1_2_and_1_3_negotiate_alpn_resume_and_end_with_close_notify() {
    let relay = start_tls_relay(&[]);
    assert!(relay.startup_message().starts_with("aep-relay on https://127.0.0.1:"));
    for version in [&TLS12, &TLS13] {
        let config = Certificate::client_config(version);
        for kind in [HandshakeKind::Full, HandshakeKind::Resumed, HandshakeKind::Resumed] {
            let mut client = tls_client(relay.address(), config.clone());
            expect_healthz_200(&mut client);
            assert_eq!(client.conn.handshake_kind(), Some(kind));
            if kind == HandshakeKind::Full {
                assert_eq!(client.conn.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
            }
            assert_eq!(client.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
        }
    }
    assert_eq!(relay.metric_sum("tls_resumptions", ""), 4);
    assert_eq!(relay.metric_sum("tls_handshakes", ""), 6 + 2, "each scrape adds one");
}

#[test]
#[ignore = "needs other programs"]
fn plain_http_is_refused_with_the_reason_and_publishes_nothing() {
    let relay = start_tls_relay(&[]);
    let mut plain = connect_tcp(relay.address());
    let post =
        request_bytes("POST", "/events", &[("Content-Type", "application/json")], event("s", 1).build().as_bytes());
    plain.write_all(&post).unwrap();
    let response = read_remaining_text(&plain);
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("use https://"), "{response}");
    plain.write_all(&post).unwrap();
    drop(plain);
    wait_until("the connection is closed", || relay.metric_sum("endings", "protocol") == 1);
    assert_eq!([relay.metric_sum("events_in", ""), relay.metric_sum("tls_handshake_failures", "")], [0, 1]);
}

#[test]
#[ignore = "needs other programs"]
fn an_unfinished_handshake_times_out_and_a_finished_one_does_not() {
    let relay = start_tls_relay(&[("AEP_HEAD_TIME", "1")]);
    let mut finished = connect_with_handshake(&relay);
    let stalled = [0, 1, 2].map(|halves| {
        let mut client = tls_client(relay.address(), Certificate::client_config(&TLS13));
        let hello = take_outgoing_records(&mut client);
        client.sock.write_all(&hello[..hello.len() * halves / 2]).unwrap();
        client.sock
    });
    for mut socket in stalled {
        socket.read_to_end(&mut Vec::new()).expect("the relay closes the connection");
    }
    expect_healthz_200(&mut finished);
    assert_eq!(relay.metric_sum("tls_handshake_failures", ""), 3);
}

#[test]
#[ignore = "needs other programs"]
fn a_backlog_of_handshakes_is_spread_over_many_iterations() {
    const HANDSHAKES: usize = 400;
    let relay = start_tls_relay(&[("AEP_CORES", "1")]);
    let mut newcomers: Vec<_> =
        (0..HANDSHAKES).map(|_| tls_client(relay.address(), Certificate::client_config(&TLS13))).collect();
    let turns_before = relay.metric_sum("turns", "");
    relay.signal("STOP");
    for newcomer in &mut newcomers {
        newcomer.conn.write_tls(&mut newcomer.sock).unwrap();
    }
    relay.signal("CONT");
    for newcomer in &newcomers {
        assert_eq!(retry_on_interrupt(|| newcomer.sock.peek(&mut [0])).unwrap(), 1);
    }
    let turns = relay.metric_sum("turns", "") - turns_before;
    assert!(turns >= 20, "{HANDSHAKES} handshakes took only {turns} iterations");
}

#[test]
#[ignore = "needs other programs"]
fn the_memory_budget_includes_handshakes() {
    let relay = start_tls_relay(&[("AEP_MAX_CONNECTIONS", "128"), ("AEP_LOG", "debug")]);
    wait_until("the budget is logged", || relay.stderr().contains("TLS handshakes and sessions 3 MiB"));
}

#[test]
#[ignore = "needs other programs"]
fn records_and_handshake_messages_may_be_split_anywhere() {
    let relay = start_tls_relay(&[]);
    for version in [&TLS12, &TLS13] {
        let mut config = Arc::unwrap_or_clone(Certificate::client_config(version));
        config.max_fragment_size = Some(32);
        let mut client = tls_client(relay.address(), Arc::new(config));
        client.conn.writer().write_all(HEALTH).unwrap();
        loop {
            for piece in take_outgoing_records(&mut client).chunks(3) {
                client.sock.write_all(piece).unwrap();
                // Lets the relay read most pieces separately.
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            if !client.conn.is_handshaking() {
                break;
            }
            assert_ne!(retry_on_interrupt(|| client.conn.read_tls(&mut client.sock)).unwrap(), 0);
            client.conn.process_new_packets().unwrap();
        }
        assert!(read_remaining_text(client).starts_with("HTTP/1.1 200 "));
    }
}

#[test]
#[ignore = "needs other programs"]
fn events_flow_while_a_key_update_has_arrived_in_part_and_after_it() {
    let relay = start_tls_relay(&[]);
    let mut client = connect_with_handshake(&relay);
    client.write_all(&request_bytes("GET", "/stream", &[], b"")).unwrap();
    read_until_text(&mut client, ": open");
    client.conn.refresh_traffic_keys().unwrap();
    for (seq, piece) in (1..).zip(take_outgoing_records(&mut client).chunks(10)) {
        client.sock.write_all(piece).unwrap();
        let event = event("s", seq).build();
        relay.publish(&[&event]);
        read_until_text(&mut client, &event);
    }
}

#[test]
#[ignore = "needs other programs"]
fn a_request_that_arrives_with_close_notify_is_answered_and_then_closed() {
    let relay = start_tls_relay(&[]);
    let mut client = connect_with_handshake(&relay);
    client.conn.writer().write_all(&request_bytes("GET", "/healthz", &[], b"")).unwrap();
    client.conn.send_close_notify();
    assert!(read_remaining_text(client).starts_with("HTTP/1.1 200 "));
}

#[test]
#[ignore = "needs other programs"]
fn mass_disconnect_closes_every_socket_cleanly_and_frees_its_slot() {
    const CLIENTS: usize = 200;
    let relay = start_tls_relay(&[("AEP_CORES", "1"), ("AEP_MAX_CONNECTIONS", &CLIENTS.to_string())]);
    let connect = |_| {
        let mut client = connect_with_handshake(&relay);
        client.write_all(&request_bytes("GET", "/healthz", &[], b"")).unwrap();
        read_until_text(&mut client, "HTTP/1.1 200 ");
        client
    };
    for _ in 0..2 {
        let clients: Vec<Client> = (0..CLIENTS).map(connect).collect();
        // The relay sees all disconnects in one iteration.
        relay.signal("STOP");
        clients.iter().for_each(|client| client.sock.shutdown(Shutdown::Write).unwrap());
        relay.signal("CONT");
        for client in clients {
            assert!(read_remaining_text(client).trim_end().ends_with('}'));
        }
    }
}

#[test]
#[ignore = "needs other programs"]
fn damaged_input_ends_only_its_own_connection() {
    let relay = start_tls_relay(&[]);
    let mut damaged = connect_with_handshake(&relay);
    damaged.conn.writer().write_all(HEALTH).unwrap();
    let mut record = take_outgoing_records(&mut damaged);
    record[10] ^= 1;
    damaged.sock.write_all(&record).unwrap();
    assert!(damaged.read(&mut [0]).unwrap_err().to_string().contains("BadRecordMac"));

    let expect_end = |mut socket: TcpStream| {
        let end = socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "{end:?}");
    };
    let mut config = Arc::unwrap_or_clone(Certificate::client_config(&TLS13));
    config.max_fragment_size = Some(64);
    let hello = take_outgoing_records(&mut tls_client(relay.address(), Arc::new(config)));
    for at in 0..hello.len() {
        let mut socket = connect_tcp(relay.address());
        let mut input = hello.repeat(2);
        input[at] ^= 0x81;
        socket.write_all(&input).unwrap();
        let _already_reset = socket.shutdown(Shutdown::Write);
        expect_end(socket);
    }
    // Two full records of a hello that announces 60,000 bytes.
    let mut oversized = connect_tcp(relay.address());
    let _refused_early = oversized.write_all(&[&[22, 3, 1, 64, 0, 1, 0, 234, 96][..], &[0; 16380]].concat().repeat(2));
    expect_end(oversized);
    assert_eq!(relay.metric_sum("endings", "timeout"), 0);
    assert!(relay.metric_sum("backlog_bytes", "") < 512, "only the scrape's own session tickets may be waiting");
}

#[test]
#[ignore = "needs other programs"]
fn a_client_over_the_connection_limit_gets_its_refusal_over_tls() {
    let relay = start_tls_relay(&[("AEP_MAX_CONNECTIONS", "1")]);
    let _only = Sse::open(&relay, "/stream");
    assert_eq!(relay.get("/stream").status, 503);
    assert_eq!(read_remaining_text(connect_tcp(relay.address())), "", "nothing is sent before a handshake");
}

#[test]
#[ignore = "needs other programs"]
fn a_relay_that_is_out_of_descriptors_still_answers_over_tls() {
    let relay = Relay::start(|options| {
        options.tls(Certificate::shared_for_all_tests()).descriptor_limit(40).env("AEP_CORES", 1);
        options.env("AEP_MAX_CONNECTIONS", 10_000).env("AEP_HEAD_TIME", 600);
    });
    let _crowd: Vec<TcpStream> = (0..60).map(|_| connect_tcp(relay.address())).collect();
    wait_until("the descriptors run out", || relay.stderr().contains("out of file descriptors"));
    assert_eq!(relay.get("/healthz").status, 200);
    assert_eq!(relay.get("/stream").status, 503);
}

#[test]
#[ignore = "needs other programs"]
fn reload_replaces_the_certificate_keeps_connections_and_refuses_a_bad_pair() {
    let [files, expired, renewed] = [2, 0, 20].map(|days| Certificate::issue(Certificate::P256, days));
    let relay = start_tls_relay_with_certificate(&files, &[]);
    let first = files.to_der();
    let mut consumer = Sse::open(&relay, "/stream");
    let returning = Certificate::client_config(&TLS13);
    expect_healthz_200(&mut tls_client(relay.address(), returning.clone()));
    for (cert, key, logged, served, days) in [
        (&renewed, &expired, "does not match the key", &first, 2),
        (&expired, &expired, "expired at", &first, 2),
        (&renewed, &renewed, "reloaded: tls-cert", &renewed.to_der(), 20),
    ] {
        fs::copy(&cert.cert, &files.cert).unwrap();
        fs::copy(&key.key, &files.key).unwrap();
        relay.signal("HUP");
        wait_until(logged, || relay.stderr().contains(logged));
        assert_eq!(&connect_with_handshake(&relay).conn.peer_certificates().unwrap()[0], served);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        assert_eq!((relay.metric_sum("tls_certificate_expiry_seconds", "") - now).div_ceil(86_400), days);
        assert_eq!(relay.metric_sum("tls_certificate_lifetime_seconds", "") / 86_400, days);
    }
    let events = [event("s", 1).build()];
    relay.publish(&events);
    consumer.expect_events(&events);
    let mut client = tls_client(relay.address(), returning);
    expect_healthz_200(&mut client);
    assert_eq!(client.conn.handshake_kind(), Some(HandshakeKind::Resumed));
}

#[test]
#[ignore = "needs other programs"]
fn usual_key_types_and_file_layouts_are_accepted() {
    for (key_type, form) in [
        ("rsa:2048", "pkey -traditional"),
        ("ec -pkeyopt ec_paramgen_curve:secp384r1", "pkey -traditional"),
        ("ed25519", "pkey -text"),
    ] {
        let issued = Certificate::issue(key_type, 2);
        let [cert, ca] = [&issued.cert, &Certificate::ca_path()].map(|path| fs::read_to_string(path).unwrap());
        let bundle = format!("\u{feff}{}\n{cert}\n# issuer\n{}", issued.run_openssl_on_key(form), ca.trim_end());
        fs::write(&issued.cert, bundle.replace('\n', "\r\n")).unwrap();
        let relay = start_tls_relay_with_certificate(&Certificate { key: issued.cert.clone(), ..issued }, &[]);
        assert_eq!(connect_with_handshake(&relay).conn.peer_certificates().unwrap().len(), 2, "{key_type}");
    }
}

#[test]
#[ignore = "needs other programs"]
fn unusable_files_are_refused_with_the_cause_and_without_the_key() {
    let good = Certificate::shared_for_all_tests();
    let bad = Certificate::issue(Certificate::P256, 2);
    fs::write(&bad.key, good.run_openssl_on_key("pkey -aes128 -passout pass:secret")).unwrap();
    fs::write(&bad.cert, &fs::read(&good.cert).unwrap()[..200]).unwrap();
    let [cert, key, cut, encrypted] = [&good.cert, &good.key, &bad.cert, &bad.key].map(|path| path.to_str().unwrap());
    let key_text = fs::read_to_string(key).unwrap();
    for (cert, key, cause) in [
        (cert, "", "also needs AEP_TLS_KEY"),
        ("", key, "also needs AEP_TLS_CERT"),
        (key, cert, "no certificate"),
        (cert, cert, "no private key"),
        (cut, key, "truncated"),
        (cert, encrypted, "passphrase"),
        (cert, "/nonexistent", "No such file"),
        (cert, &key_text, "the path of a PEM file"),
    ] {
        let mut command = Options::default().env("AEP_TLS_CERT", cert).env("AEP_TLS_KEY", key).build_command();
        let output = command.arg("check-config").output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(cause) && !error.contains(key_text.lines().nth(1).unwrap()), "{error}");
        assert_eq!(output.status.code(), Some(2));
    }
}

#[cfg(feature = "client")]
#[test]
#[ignore = "needs other programs"]
fn commands_and_the_admin_listener_work_with_a_private_ca() {
    let ca = Certificate::ca_path();
    let data = Certificate::ca_path().with_file_name("data");
    let ca = ca.to_str().unwrap();
    let data = data.to_str().unwrap();
    let settings = [("AEP_ADMIN", "0"), ("AEP_ADMIN_TLS", "on"), ("AEP_SESSIONS", "on"), ("AEP_DATA_DIR", data)];
    let relay = start_tls_relay_with_certificate(
        Certificate::shared_for_all_tests(),
        &[&settings[..], &[("AEP_TOKEN", "sesame")]].concat(),
    );
    wait_until("the admin listener is announced", || relay.stdout().ends_with('\n'));
    let admin: SocketAddr = relay.stdout().trim().strip_prefix("admin on https://").unwrap().parse().unwrap();
    let run = |arguments: &[&str]| Options::default().token("sesame").build_command().args(arguments).output().unwrap();
    let url = format!("https://{}", relay.address());
    let admin_url = format!("https://{admin}");
    for arguments in [["check", "--url", &url], ["roster", "--url", &url], ["connections", "--admin-url", &admin_url]] {
        let untrusted = run(&arguments);
        assert!(!untrusted.status.success() && format!("{untrusted:?}").contains("--tls-ca"), "{untrusted:?}");
        let trusted = run(&[&arguments[..], &["--tls-ca", ca]].concat());
        assert!(trusted.status.success(), "{trusted:?}");
    }
    let dead_letters = run(&["dlq", "list", "--data-dir", data]);
    assert!(dead_letters.status.success(), "{dead_letters:?}");

    let mut viewer = tls_client(admin, Certificate::client_config(&TLS13));
    viewer.write_all(b"GET /tail HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer sesame\r\n\r\n").unwrap();
    // The second comment confirms the subscription.
    read_until_text(&mut viewer, ": open");
    read_until_text(&mut viewer, ": open");
    let fields = [("Authorization", "Bearer sesame"), ("Content-Type", "application/json")];
    assert_eq!(relay.request("POST", "/events", &fields, event("watched", 1).build().as_bytes()).status, 202);
    read_until_text(&mut viewer, "watched");
}
