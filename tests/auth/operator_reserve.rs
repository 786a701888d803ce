//! Operators list questions and send commands while viewers hold every allowed connection.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const OPERATOR: &str = "secret-one";
const PUBLISHER: &str = "secret-two";

/// Starts a relay with a reserve of 32. `short_timeout` names a timeout to shorten.
fn start_full_relay(short_timeout: Option<&str>) -> (AuthRelay, Vec<Sse>) {
    let operator = named_token_config("one", "read = true\ncommand = true");
    let publisher = named_token_config("two", "read = true\npublish = true");
    let config = format!("max-connections = 8\n{operator}{publisher}{HS256}");
    let server = AuthRelay::start_with(AuthFiles::new(), &config, |options| {
        options.token("main").env("AEP_CORES", 4).env("AEP_HELLO_TIME", 600);
        if let Some(name) = short_timeout {
            options.override_timeout_ms(name, 500);
        }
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

fn wait_for_websocket_count(server: &AuthRelay, count: u64) {
    wait_until("the other WebSockets are closed", || server.relay.metric_sum("connections", "websocket") == count);
}

fn wait_for_free_slot(server: &AuthRelay) {
    wait_until("an operator is admitted", || {
        connect_and_send(server, "main", "consumer", &[]).expect_frame().opcode == opcode::TEXT
    });
}

#[test]
#[cfg(feature = "client")]
fn questions_and_send_work_on_a_full_relay() {
    let (server, _viewers) = start_full_relay(None);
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
    let (server, _viewers) = start_full_relay(None);
    let reader = token_with_grants(json!({"read": true}));

    for (token, path) in
        [(OPERATOR, "/stream"), (OPERATOR, "/history"), (PUBLISHER, "/questions"), (&reader, "/questions")]
    {
        assert_eq!(server.request_status(token, &format!("GET {path}")), 503, "{path}");
    }
    connect_and_send(&server, PUBLISHER, "consumer", &[]).expect_close(1013);

    for request in [
        r#"{"type":"subscribe","id":"viewer","filter":{"session":"s"}}"#,
        r#"{"type":"subscribe","id":"s","filter":{"session":["s","t"]}}"#,
        r#"{"type":"subscribe","id":"s","filter":{"session":"s"},"cursor":"now"}"#,
        r#"{"type":"subscribe","id":"s","filter":{"session":"s"},"from":"all"}"#,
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
        wait_for_websocket_count(&server, 0);
    }
}

#[test]
fn an_operator_times_out_if_it_subscribes_but_sends_no_command() {
    let (server, _viewers) = start_full_relay(Some("OPERATOR_IDLE"));
    let subscribe = r#"{"type":"subscribe","id":"s","filter":{"session":"s"}}"#;
    let command = command_event("control.cancel", "s").build();
    let mut sender = connect_and_send(&server, OPERATOR, "consumer", &[&command, subscribe]);
    assert_eq!(sender.read_json()["type"], "hello");
    sender.expect_error("no-route");
    assert_eq!(sender.read_json()["type"], "subscribed");

    let mut idle = connect_and_send(&server, OPERATOR, "consumer", &[]);
    assert_eq!(idle.read_json()["type"], "hello");

    for role in ["consumer", "both"] {
        let mut viewer = connect_and_send(&server, OPERATOR, role, &[subscribe]);
        let close = std::iter::repeat_with(|| viewer.expect_frame()).find(|frame| frame.opcode == opcode::CLOSE);
        assert_eq!(close.unwrap().payload[..2], 1013_u16.to_be_bytes());
    }

    idle.sync_with_ping();
    sender.sync_with_ping();
}

#[test]
fn one_idle_operator_is_closed_after_another_was_refused() {
    let (server, _viewers) = start_full_relay(Some("OPERATOR_IDLE"));
    let admit = |messages: &[&str]| {
        let mut operator = connect_and_send(&server, "main", "consumer", messages);
        assert_eq!(operator.read_json()["type"], "hello");
        operator
    };
    let mut sender = admit(&[&command_event("control.cancel", "s").build()]);
    sender.expect_error("no-route");
    let _idle: Vec<Ws> = (0..7).map(|_| admit(&[])).collect();

    connect_and_send(&server, OPERATOR, "consumer", &[]).expect_close(1013);
    wait_for_websocket_count(&server, 7);

    wait_for_free_slot(&server);
    sender.sync_with_ping();
}

#[test]
fn a_sender_becomes_idle_when_its_wait_for_an_acknowledgement_times_out() {
    let (server, _viewers) = start_full_relay(Some("OPERATOR_ACK"));
    let mut operators: Vec<Ws> = (0..8).map(|_| connect_and_send(&server, "main", "consumer", &[])).collect();
    operators.iter_mut().for_each(|operator| assert_eq!(operator.read_json()["type"], "hello"));
    connect_and_send(&server, OPERATOR, "consumer", &[]).expect_close(1013);

    let sender = &mut operators[0];
    sender.send_text(command_event("control.cancel", "s").build());
    sender.expect_error("no-route");
    sender.expect_close(1013);
}

#[test]
fn an_operator_may_subscribe_to_acknowledgements_from_the_cursor_now() {
    let (server, _viewers) = start_full_relay(None);
    let request = r#"{"type":"subscribe","id":"a","filter":{"type":"control.accepted"},"cursor":"now"}"#;
    let mut operator = connect_and_send(&server, OPERATOR, "consumer", &[request]);

    assert_eq!(operator.read_json()["type"], "hello");
    assert_eq!(operator.read_json()["type"], "subscribed");
}

#[test]
fn all_operators_together_hold_at_most_a_quarter_of_the_reserve() {
    let (server, _viewers) = start_full_relay(None);
    let admit = |token| {
        let mut operator = connect_and_send(&server, token, "consumer", &[]);
        assert_eq!(operator.read_json()["type"], "hello");
        operator
    };
    let mut operators: Vec<Ws> = ["main", OPERATOR].repeat(4).into_iter().map(admit).collect();

    for token in ["main", OPERATOR].repeat(4) {
        connect_and_send(&server, token, "consumer", &[]).expect_close(1013);
    }
    assert!(server.may_publish(PUBLISHER, "s"));

    operators.truncate(1);
    wait_for_free_slot(&server);
}

#[test]
#[ignore = "needs Python"]
fn the_sdks_control_clients_work_on_a_full_relay() {
    let (server, _viewers) = start_full_relay(None);
    // The SDK escapes this name in its JSON.
    let session = "café";
    let mut agent = server.open_websocket(PUBLISHER, "a");
    agent.send_text(event(session, 1).build());
    agent.sync_with_ping();

    let mut python = std::process::Command::new(require::python_with_modules(&["aep_sdk"]));
    python.args(["-c", include_str!("sdk_operator.py"), &format!("http://{}", server.relay.address()), OPERATOR]);

    std::thread::scope(|scope| {
        let operator = scope.spawn(|| python.status().unwrap());
        for seq in [2, 3] {
            let id = agent.read_json()["id"].to_string();
            agent.send_text(event(session, seq).kind("control.accepted").json_field("cause", &id).build());
        }

        assert!(operator.join().unwrap().success());
    });
}
