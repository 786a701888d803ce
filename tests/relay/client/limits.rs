//! Input above a limit gets a refusal that names the limit, and is not retried as an outage.

use std::io;
use std::net::TcpListener;

use super::*;

const NOT_FOUND: &[u8] = b"HTTP/1.1 404 X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// Starts a server that passes each request's header lines to `respond`, and then closes the connection.
fn start_server(respond: impl Fn(&[String], &mut TcpStream) -> io::Result<()> + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let _client_has_left = respond(&head, &mut client);
        }
    });
    address
}

/// Checks that a command fails without a retry, and that its message has `limit`.
#[track_caller]
fn expect_refusal(address: SocketAddr, arguments: &[&str], limit: &str) {
    let mut command = RunningCommand::start(client_command(address, None, arguments));
    assert_eq!(command.wait_for_exit_code(), Some(1), "{:?}", command.notices);
    command.wait_for_stderr_text(limit);

    let notices = command.notices.lock().unwrap();
    assert!(notices.len() == 1 && !notices[0].contains("may still act"), "{notices:?}");
}

fn expect_event_to_be_refused(address: SocketAddr, bytes: usize, limit: &str) {
    let path = scratch_path("large");
    fs::write(&path, event("s", 0).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes))).build()).unwrap();
    expect_refusal(address, &["pub", path.to_str().unwrap()], limit);
    fs::remove_file(path).unwrap();
}

#[test]
#[ignore = "slow"]
fn pub_names_the_limit_for_an_event_that_the_relay_does_not_read_to_its_end() {
    let relay = Relay::start_default();
    expect_event_to_be_refused(relay.address(), 70 << 20, "line 1: payload-too-large (413): AEP_MAX_BODY");
}

#[test]
fn pub_reads_a_refusal_that_arrives_during_its_upload() {
    let server =
        start_server(|_, client| client.write_all(b"HTTP/1.1 413 X\r\nContent-Length: 13\r\n\r\nat most 1 MiB"));
    expect_event_to_be_refused(server, 8 << 20, "line 1: status 413: at most 1 MiB");
}

#[test]
fn an_oversized_subscription_or_command_is_refused_once() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_BODY", 4096);
    });
    let session = |bytes| format!("--session={}", "x".repeat(bytes));
    let data = format!(r#"--data={{"reason":"{}"}}"#, "x".repeat(5000));

    expect_refusal(relay.address(), &["tail", "--ws", &session(5000)], "AEP_MAX_BODY");
    expect_refusal(relay.address(), &["send", "s", "cancel", &data], "AEP_MAX_BODY");
    expect_refusal(relay.address(), &["tail", &session(70_000)], "limit of 65534 bytes");
}

#[test]
fn tail_refuses_a_websocket_frame_by_its_stated_length() {
    let server = start_server(|head, client| {
        let Some(key) = head.iter().find_map(|line| line.strip_prefix("Sec-WebSocket-Key: ")) else {
            return client.write_all(NOT_FOUND);
        };
        let accept = tungstenite::handshake::derive_accept_key(key.as_bytes());
        let headers = format!("Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {accept}");
        write!(client, "HTTP/1.1 101 X\r\n{headers}\r\n\r\n")?;

        let frame = |text: &str| [&[0x81, text.len() as u8], text.as_bytes()].concat();
        let huge = [&[0x81, 127][..], &(1_u64 << 50).to_be_bytes()].concat();
        client.write_all(&[frame(r#"{"type":"hello"}"#), frame(r#"{"type":"subscribed"}"#), huge].concat())?;
        io::copy(client, &mut io::sink()).map(drop)
    });
    expect_refusal(server, &["tail", "--ws"], "limit of 256 MiB");
}

#[test]
#[ignore = "slow"]
fn an_oversized_event_or_response_ends_a_command_that_reconnects() {
    for oversized in ["GET /stream", "GET /.well-known"] {
        let server = start_server(move |head, client| {
            if !head[0].starts_with(oversized) {
                return client.write_all(NOT_FOUND);
            }
            client.write_all(b"HTTP/1.1 200 X\r\nContent-Type: text/event-stream\r\n\r\n")?;
            let block = vec![b'x'; 1 << 20];
            (0..260).try_for_each(|_| client.write_all(&block))
        });
        let notify = ["notify", "--format=ntfy", &format!("--to=http://{server}/t")];
        let arguments = if oversized == "GET /stream" { &["tail"][..] } else { &notify };
        expect_refusal(server, arguments, "limit of 256 MiB");
    }
}
