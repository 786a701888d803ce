//! `/principals` counts exactly the bytes that each principal's connections have received.

use serde_json::json;

use crate::fixture::*;
use crate::support::operator_view::admin_list;
use crate::support::*;

const ANONYMOUS: &str = "[auth.anonymous]\nread = [{ filter = { session = 'public/*' } }]\n";

fn start_relay() -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &format!("{HS256}{ANONYMOUS}"), |options| {
        options.token("main").env("AEP_ADMIN", 0).env("AEP_HEARTBEAT", 25);
    })
}

fn reader_token(subject: &str) -> String {
    signed_token(json!({"sub": subject, "aep": {"read": [{"filter": {"session": "public/*"}}]}}))
}

/// Builds a request. An empty token is not sent.
fn get_request(token: &str, target: &str) -> Vec<u8> {
    let bearer = format!("Bearer {token}");
    let fields: Vec<_> = (!token.is_empty()).then_some(("Authorization", &*bearer)).into_iter().collect();
    request_bytes("GET", target, &fields, b"")
}

/// Reads a 200 response, and returns its size with its head.
fn read_response_size(http: &mut Http) -> usize {
    let head = String::from_utf8(http.read_until_inclusive(b"\r\n\r\n").unwrap()).unwrap();
    let head = head.to_ascii_lowercase();
    assert!(head.starts_with("http/1.1 200"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    head.len() + http.read_exact(length.parse().unwrap()).len()
}

fn read_size_through(http: &mut Http, end: &str) -> usize {
    http.read_until_inclusive(end.as_bytes()).unwrap().len()
}

#[track_caller]
fn expect_sent_bytes(server: &AuthRelay, principal: &str, expected: usize) {
    let mut counted = 0;
    wait_until(&format!("{principal} has been sent {expected} bytes"), || {
        let principals = admin_list(&server.relay, "principals", "");
        let entry = principals.iter().find(|entry| entry["principal"] == principal);
        counted = entry.map_or(0, |entry| entry["sent_bytes"].as_u64().unwrap());
        counted >= expected as u64
    });
    assert_eq!(counted, expected as u64, "{principal}");
}

#[test]
fn each_response_on_a_shared_connection_counts_for_its_own_principal() {
    let server = start_relay();
    server.relay.publish(&numbered_events("public/a", 1..=20));
    let tokens = [reader_token("ann"), String::new(), "main".to_owned(), reader_token("bob")];
    let requests = tokens.each_ref().map(|token| get_request(token, "/history?session=public/a"));

    let mut http = Http::connect(&server.relay);
    let mut sizes = requests.each_ref().map(|request| {
        http.send(request);
        read_response_size(&mut http)
    });
    http.send(requests.concat());
    sizes.iter_mut().for_each(|size| *size += read_response_size(&mut http));

    let [ann, anonymous, _, bob] = sizes;
    for (principal, bytes) in [("jwt:ann", ann), ("anonymous", anonymous), ("jwt:bob", bob)] {
        expect_sent_bytes(&server, principal, bytes);
    }
}

#[test]
fn streams_and_websockets_count_while_open_after_a_move_and_after_they_close() {
    let server = start_relay();
    let token = reader_token("ann");
    let mut streams = Vec::new();
    let (mut streamed, mut sent_on_websockets) = (0, 0);

    // About half of the connections arrive on a core that does not own their session, and move.
    for index in 0..16 {
        let session = format!("public/{index}");
        let filter = json!({"session": session});
        let mut stream =
            server.send_request("", &path_with_query("GET /stream", &[("filter", &filter.to_string())]), &[], "");
        streamed += read_size_through(&mut stream, ": open\n\n\r\n");

        let mut ws = server.send_request(&token, "GET /socket", &[], "");
        sent_on_websockets += read_size_through(&mut ws, "\r\n\r\n");
        let hello = json!({"type": "hello", "versions": ["0.1"], "role": "consumer", "identity": {"agent": "viewer"}});
        for message in [hello, json!({"type": "subscribe", "id": "s", "filter": filter})] {
            ws.send(frame_bytes(true, opcode::TEXT, message.to_string().as_bytes()));
        }
        sent_on_websockets += read_size_through(&mut ws, r#""subscribed""#);

        server.relay.publish(&[event(&session, 1).id("last").build()]);
        streamed += read_size_through(&mut stream, "\n\n\r\n");
        streams.push(stream);
        sent_on_websockets += read_size_through(&mut ws, r#""last""#);
        ws.send(frame_bytes(true, opcode::CLOSE, &1000_u16.to_be_bytes()));
        sent_on_websockets += ws.read_to_end().len();
    }

    assert!(server.relay.metric_sum("connections_moved", "") > 0);
    expect_sent_bytes(&server, "anonymous", streamed);
    expect_sent_bytes(&server, "jwt:ann", sent_on_websockets);
}
