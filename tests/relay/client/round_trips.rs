//! The round trips that the client commands need on a long link.

use std::net::TcpListener;
use std::time::SystemTime;

use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::support::proxy::{DistantLink, Proxy, read_http_head, read_http_request};

const TOKEN: Option<&str> = Some("sesame");
const ITEMS: u64 = 120;

fn start_relay() -> Relay {
    Relay::start(|options| _ = options.token("sesame"))
}

fn run_over_tls(address: SocketAddr, arguments: &[&str]) -> Output {
    let mut command = client_command(address, TOKEN, arguments);
    command.env("AEP_URL", format!("https://{address}")).env("AEP_TLS_CA", Certificate::ca_path()).output().unwrap()
}

#[track_caller]
fn assert_items_share_round_trips(link: &DistantLink) {
    assert!(link.round_trips() < ITEMS as usize / 2, "{} round trips", link.round_trips());
}

/// Runs a command that handles [`ITEMS`] items over a long link, and returns its lines.
#[track_caller]
fn run_with_shared_round_trips(relay: &Relay, arguments: &[&str]) -> Vec<String> {
    let link = DistantLink::to(relay.address(), 100);
    let printed = expect_stdout(&client_command(link.address, TOKEN, arguments).output().unwrap(), 0);

    assert_items_share_round_trips(&link);
    printed.lines().map(str::to_owned).collect()
}

fn question(session: &str, seq: u64) -> String {
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let data = r#"{"kind":"permission","prompt":"Push?"}"#;
    event(session, seq).kind("attention.requested").string_field("time", &now).data(data).build()
}

/// Returns one event for each of [`ITEMS`] sessions, the oldest first.
fn one_event_per_session() -> Vec<String> {
    let time = |index| format!("2026-01-01T12:00:00.{index:03}Z");
    (0..ITEMS).map(|index| event(&format!("s{index}"), 0).string_field("time", &time(index)).build()).collect()
}

#[test]
#[ignore = "needs other programs"]
fn the_first_response_over_tls_takes_three_round_trips() {
    let relay = Relay::start(|options| _ = options.token("other").tls(Certificate::shared_for_all_tests()));
    let address = relay.address();

    // The relay refuses the token, which ends an HTTP and a WebSocket command at the first response.
    thread::scope(|scope| {
        for command in ["questions", "roster"] {
            scope.spawn(move || {
                // No pause of a busy machine is long enough to count as a round trip.
                let link = DistantLink::to(address, 2500);
                let output = run_over_tls(link.address, &[command]);

                assert!(String::from_utf8_lossy(&output.stderr).contains("(401)"), "{output:?}");
                assert_eq!(link.round_trips(), 3, "{command}");
            });
        }
    });
}

#[test]
#[ignore = "needs other programs"]
fn commands_connect_to_a_server_without_x25519() {
    let certificate = Certificate::shared_for_all_tests();

    for (group, command) in [kx_group::SECP256R1, kx_group::SECP384R1]
        .into_iter()
        .flat_map(|group| [(group, "questions"), (group, "roster")])
    {
        #[expect(deprecated, reason = "selects ring, the only provider that is built")]
        let mut provider = ring::default_provider();
        provider.kx_groups = vec![group];
        let key = PrivateKeyDer::from_pem_file(&certificate.key).unwrap();
        let builder =
            ServerConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
        let config = builder.with_no_client_auth().with_single_cert(vec![certificate.to_der()], key).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            let mut stream =
                StreamOwned::new(ServerConnection::new(config.into()).unwrap(), listener.accept().unwrap().0);
            read_http_head(&mut BufReader::new(&mut stream)).unwrap();
            stream.write_all(b"HTTP/1.1 418 Teapot\r\nContent-Length: 0\r\n\r\n").unwrap();
        });

        let output = run_over_tls(address, &[command]);
        assert!(String::from_utf8_lossy(&output.stderr).contains("status 418"), "{group:?}: {output:?}");
    }
}

#[test]
fn dismiss_sends_batches_that_fit_the_relays_limit() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_MAX_BATCH", 50));
    (0..ITEMS).for_each(|seq| relay.publish(&[question("s", seq)]));

    assert_eq!(run_with_shared_round_trips(&relay, &["questions"]).len() as u64, ITEMS);
    assert_eq!(run_with_shared_round_trips(&relay, &["dismiss", "s"]).len() as u64, ITEMS);
    assert_eq!(expect_stdout(&run_client_command(&relay, &["questions"]), 0), "");
}

#[test]
fn tail_reads_the_last_events_of_many_sessions_together() {
    let relay = start_relay();
    let events = one_event_per_session();
    relay.publish(&events);

    assert_eq!(run_with_shared_round_trips(&relay, &["tail", "--no-follow", &format!("--last={ITEMS}")]), events);
}

#[test]
fn tail_reads_sessions_singly_if_a_proxy_allows_only_one_connection() {
    let relay = start_relay();
    let events = &one_event_per_session()[..3];
    relay.publish(events);

    // Each session's first attempt is on a new connection, and is refused.
    let address = relay.address();
    let refused = Mutex::new(std::collections::HashSet::new());
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        if head.contains("&session=") && refused.lock().unwrap().insert(head.clone()) {
            return client.respond_and_close("HTTP/1.1 503 Busy\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        }
        client.forward_to_server(address, head.as_bytes())
    });

    let output = client_command(proxy.address, TOKEN, &["tail", "--no-follow", "--last=3"]).output().unwrap();
    assert_eq!(expect_stdout(&output, 0).lines().collect::<Vec<_>>(), events);
}

/// Starts a proxy that refuses the first `refusals` attempts at each read of a session, and at each later list.
fn start_throttling_proxy(relay: &Relay, refusal: &'static str, refusals: usize) -> Proxy {
    let address = relay.address();
    let attempts = Mutex::new(BTreeMap::<String, usize>::new());

    Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        let (line, headers) = head.split_once("\r\n").unwrap();

        let mut attempts = attempts.lock().unwrap();
        let attempt = attempts.entry(line.to_owned()).or_default();
        *attempt += 1;
        let is_refused = *attempt <= refusals && (line.contains("&session=") || line.contains("&since="));
        drop(attempts);

        if is_refused {
            return client.respond_and_close(&format!("HTTP/1.1 {refusal}\r\nConnection: close\r\n\r\n"));
        }
        client.forward_to_server(address, format!("{line}\r\nConnection: close\r\n{headers}").as_bytes())
    })
}

#[test]
fn tail_repeats_the_reads_that_a_proxy_throttles() {
    let relay = start_relay();
    let events = &one_event_per_session()[..8];
    relay.publish(events);

    for refusal in ["503 Busy", "429 Slow down"] {
        let proxy = start_throttling_proxy(&relay, refusal, 3);
        let output = client_command(proxy.address, TOKEN, &["tail", "--no-follow", "--last=3"]).output().unwrap();
        assert_eq!(expect_stdout(&output, 0).lines().collect::<Vec<_>>(), events[5..]);
    }
}

#[test]
fn tail_fails_at_a_permanent_refusal_or_a_long_retry_delay() {
    let relay = start_relay();
    relay.publish(&one_event_per_session()[..3]);

    for refusal in ["403 Forbidden", "429 Slow down\r\nRetry-After: 18446744073709551615"] {
        let proxy = start_throttling_proxy(&relay, refusal, 2);
        let output = client_command(proxy.address, TOKEN, &["tail", "--no-follow", "--last=3"]).output().unwrap();
        assert_eq!(expect_stdout(&output, 1), "");
        assert!(String::from_utf8_lossy(&output.stderr).contains(&refusal[..3]), "{output:?}");
    }
}

/// Pipes 5 MB of events and an invalid line into `pub` over a long link, and returns the number of round trips.
fn count_round_trips_of_piped_events(relay: &Relay) -> usize {
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(5000));
    let events: Vec<String> = (0..1000).map(|seq| event("s", seq).data(&data).build()).collect();

    let link = DistantLink::to(relay.address(), 150);
    let mut command = client_command(link.address, TOKEN, &["pub"]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(format!("{}\noops\n", events.join("\n")).as_bytes()).unwrap();

    let error = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert!(error.starts_with("aep-relay: line 1001: ") && error.contains("before this error: 1000"), "{error}");
    assert!(Sse::replay(relay, &[]).iter().map(|message| message.data()).eq(&events));
    link.round_trips()
}

#[test]
fn pub_sends_more_than_a_pipe_holds_in_each_round_trip() {
    let round_trips = count_round_trips_of_piped_events(&start_relay());

    // One request for each 64 KiB would take 80. Fewer than 20 would have batches above 256 KiB.
    assert!((20..40).contains(&round_trips), "{round_trips} round trips");
}

#[test]
#[ignore = "slow"]
fn pub_remembers_which_batches_are_too_large() {
    let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_MAX_BODY", 100_000));
    let round_trips = count_round_trips_of_piped_events(&relay);

    assert!(round_trips < 130, "{round_trips} round trips");
}

#[test]
fn pub_with_a_rate_sends_the_events_of_a_round_trip_together() {
    let relay = start_relay();
    let mut stream = Sse::open(&relay, "/stream");
    let events = numbered_events("s", 0..40);
    let path = scratch_path("paced");
    fs::write(&path, events.join("\n")).unwrap();

    let link = DistantLink::to(relay.address(), 300);
    expect_stdout(&client_command(link.address, TOKEN, &["pub", "--rate=19"]).arg(&path).output().unwrap(), 0);

    stream.expect_events(&events);
    assert!(link.round_trips() < 30, "{} round trips", link.round_trips());
}

#[test]
fn notify_reads_the_details_of_open_questions_together() {
    let relay = start_relay();
    relay.publish(&(0..32).map(|index| question(&format!("s{index}"), 0)).collect::<Vec<_>>());

    let link = DistantLink::to(relay.address(), 300);
    let to = format!("--to=http://{}/topic", free_address());
    let mut command = client_command(link.address, TOKEN, &["notify", "--format=ntfy", "--after=30m", &to]);
    command.arg("--state").arg(scratch_path("notify-state"));
    let notify = RunningCommand::start(command);

    notify.wait_for_stderr_text("watching the relay");

    // A time limit caps the round trips of serial reads too, but those would share a connection.
    assert!(link.connections() > 8, "{} connections", link.connections());
}

#[test]
fn notify_keeps_its_connection_to_a_distant_webhook() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = DistantLink::to(listener.local_addr().unwrap(), 50);
    let (sender, posts) = std::sync::mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            while let Ok(request) = read_http_request(&mut stream) {
                stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").unwrap();
                sender.send(request).unwrap();
            }
        }
    });

    let relay = start_relay();
    let to = format!("--to=http://{}/", link.address);
    let mut command = client_command(relay.address(), TOKEN, &["notify", "--format=json", "--filter={}", &to]);
    command.env("AEP_NOTIFY_SECRET", "A".repeat(32));
    let notify = RunningCommand::start(command);
    notify.wait_for_stderr_text("watching the relay");

    relay.publish(&numbered_events("s", 0..10));
    for seq in 0..10 {
        assert!(posts.recv_timeout(DEADLINE).unwrap().contains(&format!("\"seq\":{seq}")));
    }
    assert!(link.connections() < 5, "{} connections", link.connections());
}
