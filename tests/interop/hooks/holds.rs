//! `--wait-unattended`: a question waits only if a client that may answer it holds it.

use super::team::team_setup;
use super::*;

const UNATTENDED: &[&str] = &["--wait=1h", "--wait-unattended=2s"];

/// Connects with the scoped token of [`team_setup`].
fn scoped_socket(setup: &HookFixture) -> tungstenite::WebSocket<std::net::TcpStream> {
    let address = setup.relay.address();
    let stream = std::net::TcpStream::connect(address).unwrap();
    let (mut socket, _) =
        tungstenite::client(format!("ws://{address}/socket?access_token=team-secret"), stream).unwrap();
    socket.send(r#"{"type":"hello","versions":["0.1"],"role":"consumer"}"#.into()).unwrap();
    socket.read().unwrap();
    socket
}

fn response_command(question: &Value, id: &str) -> EventBuilder {
    command("control.attention.respond", "s").id(id).string_field("subject", question["id"].as_str().unwrap())
}

fn hold_command(question: &Value) -> EventBuilder {
    response_command(question, "hold").field("hold", "true").data(r#"{"answer":{}}"#)
}

#[test]
#[ignore = "needs Python and test data"]
fn a_question_goes_to_the_terminal_if_only_readers_watch() {
    let setup = team_setup("codex", "read = true");
    let mut reader = scoped_socket(&setup);
    let (waiting, question) = setup.ask_question(&permission_request("ls"), UNATTENDED);
    assert_eq!(question["data"]["needs_hold"], true);
    reader.send(hold_command(&question).build().into()).unwrap();
    assert!(reader.read().unwrap().to_text().unwrap().contains("unauthorized"));
    waiting.expect_no_decision("no watch page or notifier was there");
    assert_eq!(setup.event_types(), ["attention.requested", "attention.timeout"]);
    assert_eq!(setup.events()[1]["data"]["respond_via"], json!(["oob"]));
    setup.assert_schemas();
}

#[test]
#[ignore = "needs Python and test data"]
fn a_held_question_outlasts_an_unheld_one_and_a_grant_for_holds_cannot_answer() {
    let setup = team_setup("codex", "command = [{ session = 's', type = 'control.attention.respond', hold = true }]");
    let mut notifier = scoped_socket(&setup);
    let (held, question) = setup.ask_question(&permission_request("held"), UNATTENDED);
    let allow = r#"{"answer":{"option":"allow"}}"#;
    for command in [
        hold_command(&question),
        hold_command(&question).id("disguised").data(allow),
        response_command(&question, "a").data(allow),
    ] {
        notifier.send(command.build().into()).unwrap();
    }
    assert!(notifier.read().unwrap().to_text().unwrap().contains("unauthorized"));
    setup
        .start_hook(&permission_request("not held"), UNATTENDED)
        .expect_no_decision("no watch page or notifier was there");
    setup.answer(&question, &json!({"option": "deny"}));
    assert_eq!(held.output()["decision"]["behavior"], "deny");
    crate::schemas::assert_valid(&[hold_command(&question).build()]);
}

#[test]
fn an_unattended_question_does_not_wait_for_a_relay_that_has_frozen() {
    let setup = HookFixture::new("codex");
    let (waiting, _) =
        setup.ask_question(&permission_request("ls"), &["--wait=1h", "--wait-unattended=3s", "--timeout=2s"]);
    wait_until("the relay has confirmed the question", || setup.backlog_path().is_none());
    setup.relay.signal("STOP");
    waiting.expect_no_decision("gave up after 2");
    setup.relay.signal("CONT");
}
