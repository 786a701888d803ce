//! `GET /questions` obeys a token's grants, and one principal's questions do not replace another's.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

fn ask(session: &str) -> EventBuilder {
    event(session, 1).kind("attention.requested").id(session).capture("full").data(r#"{"prompt":"secret"}"#)
}

#[track_caller]
fn listed(server: &Guarded, token: &str) -> Value {
    let response = server.ask(token, "GET /questions?limit=1000", "");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn column(page: &Value, pointer: &str) -> Vec<Value> {
    page["questions"].as_array().unwrap().iter().map(|item| item.pointer(pointer).cloned().into()).collect()
}

#[test]
fn read_grants_limit_the_questions_and_their_content() {
    let server = Guarded::start(HS256);
    let moved = event("a/1", 2).kind("attention.timeout").text("subject", "a/1").agent("codex");
    server.publish(&[ask("a/1").build(), ask("b/1").build(), moved.build()]);
    let team = listed(&server, &granting(json!({"read": [{"filter": {"session": "a/*"}, "capture": "metadata"}]})));
    assert_eq!(column(&team, "/event/id"), ["a/1"]);
    assert_eq!(column(&team, "/updates/0/type"), ["attention.timeout"]);
    assert!(!team.to_string().contains("secret"));
    let of_agent = listed(&server, &granting(json!({"read": [{"filter": {"agent": "coder"}}]})));
    assert_eq!(column(&of_agent, "/event/data/prompt"), ["secret", "secret"]);
    assert!(!of_agent.to_string().contains("attention.timeout"));
    assert_eq!(server.status(&granting(json!({"publish": true, "command": true})), "GET /questions"), 403);
}

#[test]
fn a_question_is_answerable_only_with_a_grant_for_the_answer() {
    let server = Guarded::start(HS256);
    let mut agent = server.socket(&granting(json!({"publish": true})), "coder");
    agent.text(ask("a/1").build());
    agent.sync();
    for (command, reason) in [
        (json!(true), Value::Null),
        (json!([{"session": "a/*", "type": "control.attention.*"}]), Value::Null),
        (json!([{"session": "b/*"}]), json!("unauthorized")),
        (json!([{"type": "control.cancel"}]), json!("unauthorized")),
        (json!(false), json!("unauthorized")),
    ] {
        let page = listed(&server, &granting(json!({"read": true, "command": command})));
        assert_eq!(column(&page, "/reason"), [reason], "{command}");
    }
}

#[test]
fn a_flood_of_questions_leaves_another_principals_also_after_a_restart() {
    let tokens = ["one", "two"].map(|name| named(name, "publish = true\nread = true")).concat();
    for store in ["snapshot = 'DIR/snapshot'", "history = true\ndata-dir = 'DIR/data'"] {
        let config = format!("cores = 1\nmax-body = '256KiB'\nbuffer-bytes = '4MiB'\n{store}\n{tokens}");
        let mut server = Guarded::start(&config);
        assert_eq!(server.ask("secret-one", "POST /events", &ask("quiet").build()).status, 202);
        for round in 0..2 {
            let flood: Vec<String> = (0..300).map(|number| ask(&format!("{round}-{number}")).build()).collect();
            assert_eq!(server.ask("secret-two", "POST /events", &flood.join("\n")).status, 202);
            let page = listed(&server, "secret-one");
            assert_eq!((column(&page, "/event/id").pop(), &page["incomplete"]), (Some(json!("quiet")), &json!(true)));
            assert!(server.relay.term().success());
            server = Guarded::with(server.files, &config, |_| {});
        }
    }
}

#[test]
fn an_overflow_is_reported_only_to_tokens_that_may_read_an_affected_session() {
    let server = Guarded::start(&format!("cores = 1\nmax-body = '256KiB'\nbuffer-bytes = '4MiB'\n{HS256}"));
    let flood = |team: &str| {
        let token = signed(json!({"sub": team, "aep": {"publish": [{"session": format!("{team}/*")}]}}));
        let questions: Vec<String> = (0..300).map(|number| ask(&format!("{team}/{number}")).build()).collect();
        assert_eq!(server.ask(&token, "POST /events", &questions.join("\n")).status, 202);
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
        let page = listed(&server, &granting(json!({"read": [{"filter": filter}]})));
        assert_eq!(page["incomplete"] == true, is_reported, "{filter}");
    }
}
