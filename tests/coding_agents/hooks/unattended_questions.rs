//! `--wait-unattended`: a question waits only if a client that may answer it holds it.

use super::shared_relay::fixture_with_scoped_token;
use super::*;

const UNATTENDED: &[&str] = &["--wait=1h", "--wait-unattended=2s"];

/// Connects with the scoped token of [`fixture_with_scoped_token`].
fn connect_with_scoped_token(setup: &HookFixture) -> tungstenite::WebSocket<std::net::TcpStream> {
    let address = setup.relay.address();
    let stream = std::net::TcpStream::connect(address).unwrap();
    let (mut socket, _) =
        tungstenite::client(format!("ws://{address}/socket?access_token=team-secret"), stream).unwrap();
    socket.send(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#.into()).unwrap();
    socket.read().unwrap();
    socket
}

fn attention_response_command(question: &Value, id: &str) -> EventBuilder {
    command_event("control.attention.respond", "s").id(id).string_field("subject", question["id"].as_str().unwrap())
}

fn build_hold_command(question: &Value) -> EventBuilder {
    attention_response_command(question, "hold").json_field("hold", "true").data(r#"{"answer":{}}"#)
}

#[test]
#[ignore = "needs Python"]
fn a_question_goes_to_the_terminal_if_no_watching_client_may_answer() {
    let setup = fixture_with_scoped_token("codex", "read = true");
    let mut reader = connect_with_scoped_token(&setup);
    let (waiting, question) = setup.ask_question(&permission_request_input("ls"), UNATTENDED);
    assert_eq!(question["data"]["needs_hold"], true);
    reader.send(build_hold_command(&question).build().into()).unwrap();
    assert!(reader.read().unwrap().to_text().unwrap().contains("unauthorized"));
    waiting.expect_no_decision("no watch page or notifier was there");
    assert_eq!(setup.event_types(), ["attention.requested", "attention.timeout"]);
    assert_eq!(setup.published_events()[1]["data"]["respond_via"], json!(["oob"]));
    setup.assert_events_match_schemas();
}

#[test]
#[ignore = "needs Python"]
fn only_a_held_question_keeps_waiting_and_a_hold_only_token_cannot_answer_it() {
    let setup = fixture_with_scoped_token(
        "codex",
        "command = [{ session = 's', type = 'control.attention.respond', hold = true }]",
    );
    let mut notifier = connect_with_scoped_token(&setup);
    let (held, question) = setup.ask_question(&permission_request_input("held"), UNATTENDED);
    let allow = r#"{"answer":{"option":"allow"}}"#;
    for command in [
        build_hold_command(&question),
        build_hold_command(&question).id("disguised").data(allow),
        attention_response_command(&question, "a").data(allow),
    ] {
        notifier.send(command.build().into()).unwrap();
    }
    assert!(notifier.read().unwrap().to_text().unwrap().contains("unauthorized"));
    setup
        .start_hook(&permission_request_input("not held"), UNATTENDED)
        .expect_no_decision("no watch page or notifier was there");
    setup.answer_expecting_accepted(&question, &json!({"option": "deny"}));
    assert_eq!(held.wait_for_json_output()["decision"]["behavior"], "deny");
    crate::support::schemas::assert_events_valid(&[build_hold_command(&question).build()]);
}

#[test]
fn an_unattended_question_does_not_wait_for_a_relay_that_has_frozen() {
    let setup = HookFixture::new("codex");
    let (waiting, _) =
        setup.ask_question(&permission_request_input("ls"), &["--wait=1h", "--wait-unattended=3s", "--timeout=2s"]);
    wait_until("the relay has confirmed the question", || setup.backlog_path().is_none());
    setup.relay.signal("STOP");
    waiting.expect_no_decision("gave up after 2");
    setup.relay.signal("CONT");
}
