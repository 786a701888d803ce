//! `aep-relay questions`.

use serde_json::json;

use super::*;
use crate::support::proxy::{Proxy, read_http_head};

const TOKEN: &str = "sesame";
const ANSWERS: &str = r#"{"control":{"accepts":["control.attention.respond"]}}"#;

/// Builds a question with the id `q-SESSION`. `more` adds or replaces attributes.
fn question_event(session: &str, more: &Value) -> String {
    let mut event = json!({
        "aep": "0.1", "id": format!("q-{session}"), "type": "attention.requested", "time": "2026-01-01T12:00:00",
        "source": "aep://test/agent", "agent": "coder", "session": session, "seq": 0, "capture": "redacted",
        "data": {"kind": "permission", "prompt": "Run the migration?"},
    });
    event.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    event.to_string()
}

#[track_caller]
fn list_questions(relay: &Relay, arguments: &[&str]) -> Vec<Value> {
    let output = run_client_command(relay, &[&["questions"], arguments].concat());
    assert!(output.stderr.is_empty(), "{output:?}");
    expect_stdout(&output, 0).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn session_names_of_questions(items: &[Value]) -> Vec<&str> {
    items.iter().map(|item| item["event"]["session"].as_str().unwrap()).collect()
}

/// Starts a server that answers every request with this status and body.
fn fixed_response_server(status: &'static str, body: &'static str) -> Proxy {
    Proxy::with_handler(move |mut client| {
        read_http_head(&mut client.reader)?;
        client.respond_and_close(&format!(
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        ))
    })
}

#[test]
fn all_pages_are_listed_with_the_newest_question_first() {
    let relay = Relay::start(|options| _ = options.env("AEP_CORES", 1));
    assert!(list_questions(&relay, &[]).is_empty());
    let names: Vec<String> = (0..2100).map(|index| format!("s{index}")).collect();
    for batch in names.chunks(700) {
        relay.publish(&batch.iter().map(|name| question_event(name, &json!({}))).collect::<Vec<_>>());
    }
    let answer = json!({"id": "a", "type": "attention.answered", "seq": 1, "subject": "q-s7", "data": {}});
    relay.publish(&[question_event("s7", &answer)]);
    let expected: Vec<&String> = names.iter().rev().filter(|name| *name != "s7").collect();
    assert_eq!(session_names_of_questions(&list_questions(&relay, &[])), expected);
}

#[test]
fn flags_select_questions_and_limit_their_content() {
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let events =
        [("a b", json!({"run": "r1"})), ("b", json!({"agent": "other"})), ("c", json!({"severity": "warning"}))];
    for (session, more) in &events {
        relay.publish(&[question_event(session, more)]);
    }
    for (arguments, expected) in [
        (&["--session=a b", "--session=c"][..], &["a b", "c"][..]),
        (&["--agent=other"], &["b"]),
        (&["--severity=warning"], &["c"]),
        (&[r#"--filter={"run":"r1"}"#, "--json"], &["a b"]),
    ] {
        let items = list_questions(&relay, arguments);
        let mut found = session_names_of_questions(&items);
        found.sort_unstable();
        assert_eq!(found, expected, "{arguments:?}");
    }
    let event: Value = serde_json::from_str(&question_event("b", &events[1].1)).unwrap();
    assert_eq!(
        list_questions(&relay, &["--session=b"]),
        [json!({"event": event, "answerable": false, "reason": "no-route"})]
    );
    assert!(!list_questions(&relay, &["--session=b", "--capture=metadata"])[0].to_string().contains("migration"));

    for (token, argument, error) in [("wrong", "--json", "AEP_TOKEN"), (TOKEN, r#"--filter={"x":{"y":1}}"#, "(400)")] {
        let output = client_command(relay.address(), Some(token), &["questions", argument]).output().unwrap();
        assert_eq!(expect_stdout(&output, 1), "");
        assert!(String::from_utf8_lossy(&output.stderr).contains(error), "{output:?}");
    }
}

#[test]
fn questions_are_listed_as_unanswerable_for_a_read_only_token() {
    let config = scratch_path("config.toml");
    let token_file = scratch_path("token");
    let token = "a-token-that-reads-only-one-session";
    fs::write(&token_file, token).unwrap();
    let grants = "read = [{ filter = { session = 'mine' } }]";
    fs::write(&config, format!("[[auth.token]]\nname = 'a'\nfile = '{}'\n{grants}\n", token_file.display())).unwrap();
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CONFIG", config.display()));
    relay.publish(&[question_event("mine", &json!({})), question_event("theirs", &json!({}))]);
    let output = client_command(relay.address(), Some(token), &["questions"]).output().unwrap();
    let item: Value = serde_json::from_str(&expect_stdout(&output, 0)).unwrap();
    assert_eq!(item["event"]["id"], "q-mine");
    assert_eq!(item["reason"], "unauthorized");
}

#[test]
fn the_command_fails_if_the_server_has_no_questions_route() {
    for (status, body) in [("404 Not Found", r#"{"error":"not-found"}"#), ("404 Not Found", "")] {
        let server = fixed_response_server(status, body);
        let output = client_command(server.address, None, &["questions"]).output().unwrap();
        assert_eq!(expect_stdout(&output, 1), "");
        assert!(String::from_utf8_lossy(&output.stderr).contains("does not list open questions"), "{output:?}");
    }
}

#[test]
fn an_overflow_of_the_relays_question_table_is_reported() {
    let relay = Relay::start_default();
    let ask = |seq: u64| question_event("s", &json!({"id": format!("q{seq}"), "seq": seq}));
    relay.publish(&(0..201).map(ask).collect::<Vec<_>>());
    let output = run_client_command(&relay, &["questions"]);
    assert_eq!(expect_stdout(&output, 0).lines().count(), 200);
    assert!(String::from_utf8_lossy(&output.stderr).contains("may be incomplete"), "{output:?}");
}

#[test]
#[ignore = "needs other programs"]
fn a_terminal_shows_how_to_answer_and_no_control_characters() {
    let script = require::program_path("script");
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CORES", 1));
    let hostile = json!({"agent": "a\u{9b}", "data": {"prompt": "x\u{1b}[2J\ny\u{202e}", "respond_via": ["oob"]}});
    relay.publish(&[question_event("t\n", &hostile), question_event("gone", &json!({}))]);
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS);
    let options = json!([{"id": "allow", "label": "Allow"}, {"id": "deny", "label": "Deny"}]);
    agent.send_text(question_event("s1", &json!({"data": {"prompt": "Run the migration?", "options": options}})));
    wait_until("the question is answerable", || list_questions(&relay, &[])[0]["answerable"] == true);

    let on_terminal = |flags: &str| {
        let line = format!("'{}' questions {flags}", Relay::binary_path().display());
        let mut command = Command::new(&script);
        command.env("AEP_URL", format!("http://{}", relay.address())).env("AEP_TOKEN", TOKEN);
        let output = command.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null()).output().unwrap();
        expect_stdout(&output, 0).replace("\r\n", "\n")
    };
    let expected = r"SESSION  ID      AGENT    AGE  ANSWERABLE
s1       q-s1    coder    -    yes
  Run the migration?
  option allow: Allow
  option deny: Deny
gone     q-gone  coder    -    no: the agent is not connected
  Run the migration?
t\n      q-t\n   a\u009b  -    no: it waits in the agent's terminal
  x\u001b[2J\ny\u202e
";
    assert_eq!(on_terminal(""), expected);
    let json = on_terminal("--json");
    assert!(json.is_ascii(), "{json}");
    let items: Vec<Value> = json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(items, list_questions(&relay, &[]));

    let an_hour_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    relay.publish(&[question_event("old", &json!({"time": humantime::format_rfc3339(an_hour_ago).to_string()}))]);
    let table = on_terminal("--session=old");
    assert!(table.contains("  1.0 h  "), "{table}");
}

#[test]
fn dismiss_closes_one_question_or_all_of_a_session() {
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_VALIDATE", "strict"));
    for (seq, (session, id)) in [("s", "a"), ("s", "b"), ("s", "c"), ("other", "a")].into_iter().enumerate() {
        relay.publish(&[question_event(session, &json!({"id": id, "seq": seq, "time": "2026-01-01T12:00:00Z"}))]);
    }

    let printed: Value = expect_stdout(&run_client_command(&relay, &["dismiss", "s", "a"]), 0).parse().unwrap();
    assert_eq!((&printed["subject"], &printed["agent"]), (&json!("a"), &json!("coder")));
    assert_eq!(session_names_of_questions(&list_questions(&relay, &[])), ["other", "s", "s"]);
    assert_eq!(expect_stdout(&run_client_command(&relay, &["dismiss", "s", "a"]), 1), "");

    assert_eq!(expect_stdout(&run_client_command(&relay, &["dismiss", "s"]), 0).lines().count(), 2);
    assert_eq!(session_names_of_questions(&list_questions(&relay, &[])), ["other"]);
}

#[test]
fn dismiss_warns_only_about_an_answerable_question_which_can_still_be_answered() {
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    relay.publish(&[question_event("gone", &json!({}))]);
    let mut agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS);
    agent.send_text(question_event("terminal", &json!({"data": {"respond_via": ["oob"]}})));
    agent.send_text(question_event("alive", &json!({})));
    agent.sync_with_ping();

    let dismiss = |session| {
        let output = run_client_command(&relay, &["dismiss", session]);
        let printed: Value = expect_stdout(&output, 0).parse().unwrap();
        assert_eq!(printed["session"], session);
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(["gone", "terminal"].map(dismiss), ["", ""]);
    assert!(dismiss("alive").contains("warning: question q-alive was answerable"));
    assert!(list_questions(&relay, &[]).is_empty());

    let answer = command_event("control.attention.respond", "alive").string_field("subject", "q-alive").build();
    let mut user = Ws::connect_with_capabilities(&relay, "consumer", "ann", "{}");
    user.send_text(answer.clone());
    agent.expect_messages(&[answer]);
}

#[test]
fn dismiss_takes_an_asterisk_in_a_session_or_id_literally() {
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let questions = [("s1", "q1"), ("s1", "q*"), ("s*", "q1"), ("s*", "q*"), ("s*", "q2"), ("*", "q1"), ("a*b", "q1")];
    for (seq, (session, id)) in questions.into_iter().enumerate() {
        relay.publish(&[question_event(session, &json!({"id": id, "seq": seq}))]);
    }
    let dismiss = |names: &[&str]| run_client_command(&relay, &[&["dismiss"], names].concat());

    for names in [&["*"][..], &["a*b"], &["s1", "q*"], &["s*", "q*"], &["s*", "q1"], &["s*"]] {
        assert_eq!(expect_stdout(&dismiss(names), 0).lines().count(), 1, "{names:?}");
        assert_eq!(expect_stdout(&dismiss(names), 1), "", "{names:?}");
    }
    assert_eq!(session_names_of_questions(&list_questions(&relay, &[])), ["s1"]);
}

#[test]
fn pub_ends_the_session_of_a_question_after_the_relay_has_forgotten_its_events() {
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CORES", 2).env("AEP_MAX_SESSIONS", 500));
    relay.publish(&[question_event("s", &json!({"epoch": 1_767_225_600_000_u64, "seq": 1}))]);
    for batch in 0..12 {
        relay.publish(&Vec::from_iter((0..500).map(|number| event(&format!("{batch}-{number}"), 0).build())));
    }
    assert_eq!(list_questions(&relay, &[]).len(), 1);

    expect_stdout(&run_client_command(&relay, &["pub", "--type=session.ended", "--session=s"]), 0);
    assert!(list_questions(&relay, &[]).is_empty());
}

#[test]
fn dismiss_closes_the_questions_of_all_pages() {
    let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CORES", 4).env("AEP_BUFFER_BYTES", "1GiB"));
    for seq in 0..20 {
        relay
            .publish(&[question_event("s", &json!({"id": format!("q{seq}"), "seq": seq, "note": "x".repeat(60_000)}))]);
    }
    assert!(relay.get("/questions?capture=none").json()["next"].is_string());

    assert_eq!(expect_stdout(&run_client_command(&relay, &["dismiss", "s"]), 0).lines().count(), 20);
    assert!(list_questions(&relay, &[]).is_empty());
}
