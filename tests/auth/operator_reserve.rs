//! Operators list questions and send commands while viewers hold every allowed connection.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const OPERATOR: &str = "secret-one";
const PUBLISHER: &str = "secret-two";

fn start_full_relay(hello_seconds: u64) -> (AuthRelay, Vec<Sse>) {
    let operator = named_token_config("one", "read = true\ncommand = true");
    let publisher = named_token_config("two", "read = true\npublish = true");
    let config = format!("max-connections = 8\n{operator}{publisher}{HS256}");
    let server = AuthRelay::start_with(AuthFiles::new(), &config, |options| {
        options.token("main").env("AEP_CORES", 4).env("AEP_HELLO_TIME", hello_seconds);
    });

    let viewers = (0..8).map(|_| server.open_stream(OPERATOR, &[])).collect();
    (server, viewers)
}

/// Sends a hello and `messages` in one write.
fn connect_and_send(server: &AuthRelay, token: &str, role: &str, messages: &[&str]) -> Ws {
    let hello = json!({"type": "hello", "versions": ["0.1"], "role": role}).to_string();
    let texts = [&[hello.as_str()], messages].concat();
    let frames: Vec<u8> = texts.iter().flat_map(|text| frame_bytes(true, 1, text.as_bytes())).collect();

    let mut ws = Ws::from_pending_upgrade(server.send_request(token, "GET /socket", &[], ""));
    ws.send(frames);
    ws
}

#[test]
#[cfg(feature = "client")]
fn questions_and_send_work_on_a_full_relay() {
    let (server, _viewers) = start_full_relay(600);
    let url = format!("http://{}", server.relay.address());
    let mut agent = server.open_websocket(PUBLISHER, "a");
    agent.send_text(event("s", 1).kind("attention.requested").id("may-i").build());
    agent.sync_with_ping();

    for (seq, token) in [(2, OPERATOR), (3, "main")] {
        let run = |arguments: &[&str]| {
            let mut command = Options::default().token(token).build_command();
            let output = command.args(arguments).args(["--url", &url]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        assert!(run(&["questions"]).contains("may-i"));

        std::thread::scope(|scope| {
            let sender = scope.spawn(|| run(&["send", "s", "cancel", "--wait", "60s"]));
            let id = agent.read_json()["id"].to_string();
            agent.send_text(event("s", seq).kind("control.accepted").json_field("cause", &id).build());

            assert!(sender.join().unwrap().contains("control.accepted"));
        });
    }
}

#[test]
fn the_reserve_refuses_viewers_whatever_their_token() {
    let (server, _viewers) = start_full_relay(600);
    let reader = token_with_grants(json!({"read": true}));

    for (token, path) in
        [(OPERATOR, "/stream"), (OPERATOR, "/history"), (PUBLISHER, "/questions"), (&reader, "/questions")]
    {
        assert_eq!(server.request_status(token, &format!("GET {path}")), 503, "{path}");
    }
    connect_and_send(&server, PUBLISHER, "consumer", &[]).expect_close(1013);

    for request in [
        r#"{"type":"roster"}"#,
        r#"{"type":"subscribe","filter":{"session":"s"}}"#,
        r#"{"type":"subscribe","filter":{"type":"control.*"}}"#,
        r#"{"type":"subscribe","filter":{"type":["control.accepted","run.started"]}}"#,
        r#"{"type":"subscribe","filter":{"type":"control.accepted"},"from":"all"}"#,
    ] {
        for (token, role) in [(OPERATOR, "consumer"), (OPERATOR, "both"), ("main", "consumer")] {
            let mut viewer = connect_and_send(&server, token, role, &[request]);
            assert_eq!(viewer.read_json()["type"], "hello");
            viewer.expect_close(1013);
        }
    }
}

#[test]
fn an_operator_keeps_its_place_in_the_reserve_only_after_a_command() {
    let (server, _viewers) = start_full_relay(2);
    let mut sender = connect_and_send(&server, OPERATOR, "consumer", &[&command_event("control.cancel", "s").build()]);
    assert_eq!(sender.read_json()["type"], "hello");
    sender.expect_error("no-route");

    for role in ["consumer", "both"] {
        let mut idle = connect_and_send(&server, OPERATOR, role, &[]);
        assert_eq!(idle.read_json()["type"], "hello");
        idle.expect_close(1013);
    }

    sender.sync_with_ping();
}
