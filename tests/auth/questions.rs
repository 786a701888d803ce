//! `GET /questions` obeys a token's grants, and one principal's questions do not replace another's.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

fn question_event(session: &str) -> EventBuilder {
    event(session, 1).kind("attention.requested").id(session).capture("full").data(r#"{"prompt":"secret"}"#)
}

#[track_caller]
fn list_questions(server: &AuthRelay, token: &str) -> Value {
    let response = server.request_and_read_response(token, "GET /questions?limit=1000", "");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn question_values_at_pointer(page: &Value, pointer: &str) -> Vec<Value> {
    page["questions"].as_array().unwrap().iter().map(|item| item.pointer(pointer).cloned().into()).collect()
}

#[test]
fn read_grants_limit_the_questions_and_their_content() {
    let server = AuthRelay::start(HS256);
    let moved = event("a/1", 2).kind("attention.timeout").string_field("subject", "a/1").agent("codex");
    server.publish(&[question_event("a/1").build(), question_event("b/1").build(), moved.build()]);
    let team = list_questions(
        &server,
        &token_with_grants(json!({"read": [{"filter": {"session": "a/*"}, "capture": "metadata"}]})),
    );
    assert_eq!(question_values_at_pointer(&team, "/event/id"), ["a/1"]);
    assert_eq!(question_values_at_pointer(&team, "/updates/0/type"), ["attention.timeout"]);
    assert!(!team.to_string().contains("secret"));
    let of_agent = list_questions(&server, &token_with_grants(json!({"read": [{"filter": {"agent": "coder"}}]})));
    assert_eq!(question_values_at_pointer(&of_agent, "/event/data/prompt"), ["secret", "secret"]);
    assert!(!of_agent.to_string().contains("attention.timeout"));
    assert_eq!(
        server.request_status(&token_with_grants(json!({"publish": true, "command": true})), "GET /questions"),
        403
    );
}

#[test]
fn a_question_is_answerable_only_with_a_grant_for_the_answer() {
    let server = AuthRelay::start(HS256);
    let mut agent = server.open_websocket(&token_with_grants(json!({"publish": true})), "coder");
    agent.send_text(question_event("a/1").build());
    agent.sync_with_ping();
    for (command, reason) in [
        (json!(true), Value::Null),
        (json!([{"session": "a/*", "type": "control.attention.*"}]), Value::Null),
        (json!([{"session": "b/*"}]), json!("unauthorized")),
        (json!([{"type": "control.cancel"}]), json!("unauthorized")),
        (json!(false), json!("unauthorized")),
    ] {
        let page = list_questions(&server, &token_with_grants(json!({"read": true, "command": command})));
        assert_eq!(question_values_at_pointer(&page, "/reason"), [reason], "{command}");
    }
}

#[test]
fn question_flood_does_not_evict_another_principals_question_even_after_restart() {
    let tokens = ["one", "two"].map(|name| named_token_config(name, "publish = true\nread = true")).concat();
    for store in ["snapshot = 'DIR/snapshot'", "history = true\ndata-dir = 'DIR/data'"] {
        let config = format!("cores = 1\nmax-body = '256KiB'\nbuffer-bytes = '4MiB'\n{store}\n{tokens}");
        let mut server = AuthRelay::start(&config);
        assert_eq!(
            server.request_and_read_response("secret-one", "POST /events", &question_event("quiet").build()).status,
            202
        );
        for round in 0..2 {
            let flood: Vec<String> =
                (0..300).map(|number| question_event(&format!("{round}-{number}")).build()).collect();
            assert_eq!(server.request_and_read_response("secret-two", "POST /events", &flood.join("\n")).status, 202);
            let page = list_questions(&server, "secret-one");
            assert_eq!(
                (question_values_at_pointer(&page, "/event/id").pop(), &page["incomplete"]),
                (Some(json!("quiet")), &json!(true))
            );
            assert!(server.relay.terminate().success());
            server = AuthRelay::start_with(server.files, &config, |_| {});
        }
    }
}

#[test]
fn question_table_overflow_is_reported_only_to_tokens_that_may_read_an_affected_session() {
    let server = AuthRelay::start(&format!("cores = 1\nmax-body = '256KiB'\nbuffer-bytes = '4MiB'\n{HS256}"));
    let flood = |team: &str| {
        let token = signed_token(json!({"sub": team, "aep": {"publish": [{"session": format!("{team}/*")}]}}));
        let questions: Vec<String> =
            (0..300).map(|number| question_event(&format!("{team}/{number}")).build()).collect();
        assert_eq!(server.request_and_read_response(&token, "POST /events", &questions.join("\n")).status, 202);
    };
    flood("team-a");
    flood("team-b");
    for (filter, is_reported) in [
        (json!({}), true),
        (json!({"agent": "coder"}), true),
        (json!({"session": "team-*"}), true),
        (json!({"session": "team-a/*"}), true),
        (json!({"session": "team-b/1*"}), true),
        (json!({"session": "team-b/0"}), true),
        (json!({"session": ["other", "team-b/0"]}), true),
        (json!({"session": "team-c/*"}), false),
        (json!({"session": "team-ab/*"}), false),
        (json!({"session": "team-a"}), false),
    ] {
        let page = list_questions(&server, &token_with_grants(json!({"read": [{"filter": filter}]})));
        assert_eq!(page["incomplete"] == true, is_reported, "{filter}");
    }
}

#[test]
fn a_dismissal_needs_the_grant_for_the_answer_and_that_grant_publishes_nothing_else() {
    let server = AuthRelay::start(HS256);
    server.publish(&[question_event("a/1").build(), question_event("a/2").build()]);
    let post = |token: &str, event: EventBuilder| {
        server.request_and_read_response(token, "POST /events", &event.build()).status
    };
    let open =
        || question_values_at_pointer(&list_questions(&server, &token_with_grants(json!({"read": true}))), "/event/id");

    for grants in [
        json!({"publish": true, "read": true}),
        json!({"command": [{"session": "b/*"}]}),
        json!({"command": [{"type": ["control.cancel", "attention.routed"]}]}),
        json!({"command": [{"subject": "other"}]}),
    ] {
        let token = token_with_grants(grants.clone());
        assert_eq!(post(&token, dismissal_event("a/1", "a/1")), 403, "{grants}");
        let mut socket = server.open_websocket(&token, "user");
        socket.send_text(dismissal_event("a/1", "a/1").build());
        assert_eq!(socket.read_json()["code"], "unauthorized", "{grants}");
    }

    let publisher = token_with_grants(json!({"publish": true}));
    let approver = token_with_grants(json!({"command": [{"session": "a/*", "type": "control.attention.respond"}]}));
    for lookalike in [
        dismissal_event("a/1", "a/1").json_field("seq", "2"),
        dismissal_event("a/1", "a/1").string_field("relaydismiss", "true"),
        dismissal_event("a/1", "a/1").without_field("relaydismiss"),
    ] {
        assert_eq!((post(&approver, lookalike.clone()), post(&publisher, lookalike)), (403, 202));
    }
    assert_eq!(open().len(), 2);

    assert_eq!(post(&approver, dismissal_event("a/1", "a/1")), 202);
    let mut socket = server.open_websocket(&approver, "user");
    socket.send_text(dismissal_event("a/2", "a/2").build());
    socket.sync_with_ping();
    assert!(open().is_empty());
}

#[test]
fn neither_the_digest_nor_the_last_position_reveals_an_unreadable_question() {
    let server = AuthRelay::start(HS256);
    server.publish(&[question_event("a/1").build()]);

    for (sessions, is_revealed) in [("a/*", true), ("b/*", false)] {
        let token =
            token_with_grants(json!({"read": [{"filter": {"session": sessions}}], "publish": [{"session": sessions}]}));
        let get = |request| server.request_and_read_response(&token, request, "").json();
        assert_eq!(get("GET /questions?digest=all")["digest"] != 0, is_revealed);
        assert_eq!(get("GET /history?session=a/1&limit=0")["last"].is_object(), is_revealed);
    }
}

#[test]
fn a_token_that_may_only_hold_a_question_cannot_dismiss_it() {
    let server = AuthRelay::start(HS256);
    let holder = token_with_grants(json!({"command": [{"type": "control.attention.respond", "hold": true}]}));

    for dismissal in [dismissal_event("s", "q"), dismissal_event("s", "q").json_field("hold", "true")] {
        assert_eq!(server.request_and_read_response(&holder, "POST /events", &dismissal.build()).status, 403);
    }
}

#[test]
fn each_dismissal_is_logged_once_with_its_sender_unless_its_post_is_invalid() {
    let tokens = named_token_config("one", "command = true") + &named_token_config("two", "publish = true");
    for store in ["", "history = true"] {
        let server =
            AuthRelay::start_with(AuthFiles::new(), &format!("{store}\n{tokens}"), |options| _ = options.token("root"));
        let dismissal = |id: &str| dismissal_event(id, "q").id(id).build();
        let post = |token, body: String| server.request_and_read_response(token, "POST /events", &body).status;

        assert_eq!(post("secret-one", dismissal("invalid") + "\n{"), 400);
        assert_eq!(post("secret-two", dismissal_event("plain", "q").without_field("relaydismiss").build()), 202);
        assert_eq!(post("secret-one", dismissal("single")), 202);
        assert_eq!(post("secret-one", ["first", "second"].map(dismissal).join("\n")), 202);
        assert_eq!(post("secret-two", dismissal("refused-post")), 403);
        assert_eq!(post("secret-one", dismissal_event("unlogged", "q").without_field("relaydismiss").build()), 403);

        let mut socket = server.open_websocket("secret-one", "user");
        socket.send_text(dismissal("frame"));
        socket.sync_with_ping();
        let mut socket = server.open_websocket("secret-two", "user");
        socket.send_text(dismissal("refused-frame"));
        assert_eq!(socket.read_json()["code"], "unauthorized");
        assert_eq!(post("root", dismissal("operator")), 202);

        let expected = [
            ("token:one", "single", true),
            ("token:one", "first", true),
            ("token:one", "second", true),
            ("token:two", "refused-post", false),
            ("token:one", "frame", true),
            ("token:two", "refused-frame", false),
            ("AEP_TOKEN", "operator", true),
        ];
        for (sender, id, allowed) in expected {
            let line =
                format!(r#"principal="{sender}" command="dismissal" session="{id}" id="{id}" allowed={allowed}"#);
            wait_until(&line, || server.relay.stderr().contains(&line));
        }
        assert_eq!(server.relay.stderr().matches("command received").count(), expected.len());
    }
}

#[test]
fn a_reader_limited_to_metadata_gets_no_task_of_a_hook_but_other_agents_task_ids() {
    let server = AuthRelay::start(HS256);
    let keys = [
        ("run.failed", "error.message.task"),
        ("run.finished", "summary.task"),
        ("attention.requested", "prompt.task"),
    ];
    for (seq, (kind, key)) in (1..).zip(keys) {
        let data = json!({key: "Fix the login", "task": "T-17"}).to_string();
        server.publish(&[event("s", seq).kind(kind).capture("redacted").data(&data).build()]);
    }

    for (request, events) in [("GET /questions", 1), ("GET /history?session=s", 3)] {
        for (capture, tasks) in [("redacted", events), ("metadata", 0)] {
            let token = token_with_grants(json!({"read": [{"filter": {}, "capture": capture}]}));
            let body = server.request_and_read_response(&token, request, "").json().to_string();

            let counts = ["Fix the login", "T-17"].map(|text| body.matches(text).count());
            assert_eq!(counts, [tasks, events], "{request} at {capture}: {body}");
        }
    }
}
