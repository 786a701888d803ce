//! What grants allow on the activity relay.

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::*;

#[test]
fn an_event_outside_the_grant_is_neither_ingested_nor_claimed() {
    let server = AuthRelay::start(HS256);
    let token = token_with_grants(json!({"read": true, "publish": [{"session": "s", "run": "7", "epoch": 0}]}));
    let good = || event("s", 1).string_field("run", "7");
    let mut ws = server.open_websocket(&token, "a");
    for bad in [
        good().string_field("session", "other"),
        good().json_field("run", "7"),
        good().json_field("run", r#"["7"]"#),
        good().json_field("run", "null"),
        good().string_field("epoch", "soon"),
        good().kind("control.unheard_of"),
        agent_event("agent.registered").string_field("run", "7"),
        good().string_field("session", "other").data(&json!({"text": "x".repeat(1 << 20)}).to_string()),
    ] {
        let response =
            server.request_and_read_response(&token, "POST /events", &format!("{}\n{}", good().build(), bad.build()));
        assert_eq!(response.expect_error(403, "unauthorized")["line"], 2);
        ws.send_text(bad.build());
        ws.expect_error("unauthorized");
    }
    assert!(fetch_roster(&mut ws).is_empty() && server.replay(&token, "all").is_empty());
    ws.send_text(good().build());
    assert_eq!(fetch_roster(&mut ws), ["s"]);
}

#[test]
fn an_event_arrives_once_at_the_lower_of_the_requested_and_the_best_granted_capture_level() {
    let server = AuthRelay::start(HS256);
    let token = token_with_grants(
        json!({"read": [{"filter": {"agent": "a"}, "capture": "none"}, {"filter": {"run": "open"}}]}),
    );
    let events = [("b", "shut"), ("a", "shut"), ("a", "open"), ("b", "open")].into_iter().zip(1..);
    let events = events.map(|((agent, run), seq)| {
        event("s", seq)
            .agent(agent)
            .string_field("run", run)
            .kind("x.acme.note.added")
            .capture("full")
            .data(r#"{"text":"private"}"#)
            .build()
    });
    let live = ["full", "metadata"].map(|level| {
        let mut ws = server.open_websocket(&token, "viewer");
        ws.subscribe("x", &format!(r#""capture":"{level}""#));
        (level, server.open_stream(&token, &[("capture", level)]), ws)
    });
    let mut filtered = server.open_stream(&token, &[("filter", r#"{"agent":"b"}"#)]);
    server.publish(&events.collect::<Vec<_>>());
    assert_eq!(filtered.next_message().json()["seq"], 4);
    for (level, mut sse, mut ws) in live {
        let mut replay = server.open_stream(&token, &[("capture", level), ("from", "all")]);
        for (seq, capture) in [(2, "none"), (3, level), (4, level)] {
            for event in [sse.next_message().json(), ws.read_json(), replay.next_message().json()] {
                assert!(event["seq"] == seq && event["capture"] == capture, "{event}");
                assert_eq!(event.to_string().contains("private"), capture == "full");
            }
        }
    }
}

#[test]
fn gap_notices_name_only_readable_sessions() {
    let server = AuthRelay::start(&format!("buffer = 1\n{HS256}"));
    let events = ["mine", "theirs"].map(|name| [1, 2, 3].map(|seq| event(name, seq).agent(name).build()));
    server.publish(events.as_flattened());
    for filter in [json!({"session": "mine"}), json!({"agent": "mine"})] {
        let from = r#"[{"session":"theirs","seq":1},{"session":"mine","seq":1}]"#;
        let replay = server.replay(&token_with_grants(json!({"read": [{"filter": filter}]})), from);
        assert_eq!(replay, ["replay-exhausted mine 0:3", &events[0][2]]);
    }
}

#[test]
fn each_request_on_a_connection_has_only_its_own_grants() {
    let server = AuthRelay::start(&format!("token-file = 'DIR/one'\n{HS256}"));
    let reader = token_with_grants(json!({"read": true}));
    let writer = token_with_grants(json!({"publish": true}));
    let cases = [(&*writer, 202), (&reader, 403), ("secret-one", 202), (&reader, 403), (&writer, 202), ("", 401)];
    let post = |(token, _)| {
        request_bytes(
            "POST",
            &format!("/events?access_token={token}"),
            &[("Content-Type", "application/json")],
            event("s", 1).build().as_bytes(),
        )
    };
    let mut http = Http::connect(&server.relay);
    http.send(cases.map(post).concat());
    http.shutdown_write();
    assert_eq!(cases.map(|_| http.read_response().status), cases.map(|(_, status)| status));
}

/// Connects two agents to `home`, and their viewers to `away`.
fn assert_principals_are_isolated(home: &AuthRelay, away: &AuthRelay) {
    let names = ["red", "blue"];
    let token = |name: &str| {
        let filter: Value = if name == "red" { json!({"session": name}) } else { json!({"agent": name}) };
        let command = json!({"session": name, "type": "control.cancel"});
        signed_token(
            json!({"sub": name, "aep": {"publish": [filter], "read": [{"filter": filter}], "command": [command]}}),
        )
    };
    let mut streams = names.map(|name| away.open_stream(&token(name), &[]));
    let mut agents = names.map(|name| home.open_websocket(&token(name), name));
    let events = names.map(|name| [1, 2].map(|seq| event(name, seq).agent(name).build()));
    for (own, index) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        agents[own].send_text(&events[own][index]);
        agents[own].sync_with_ping();
    }
    for (own, name) in names.into_iter().enumerate() {
        streams[own].expect_events(&events[own]);
        for from in ["all", r#"[{"session":"red"},{"session":"blue"}]"#] {
            assert_eq!(away.replay(&token(name), from), events[own]);
        }
        let mut viewer = away.open_websocket(&token(name), "viewer");
        assert_eq!(fetch_roster(&mut viewer), [name]);
        for (kind, session) in
            [("control.cancel", names[1 - own]), ("control.cancel", "absent"), ("control.attention.respond", name)]
        {
            viewer.send_text(command_event(kind, session).build());
            viewer.expect_error("unauthorized");
        }
        let cancel = command_event("control.cancel", name).build();
        viewer.send_text(&cancel);
        agents[own].expect_messages(&[cancel]);
        let is_logged = |line: &str| {
            [&format!("jwt:{name}"), "control.cancel", "allowed=true"].iter().all(|part| line.contains(part))
        };
        wait_until("the command is logged", || away.relay.stderr().lines().any(is_logged));
    }
    assert!(!away.relay.stderr().contains("eyJ"), "a token is in the log");
}

#[test]
fn principals_are_isolated_on_one_relay() {
    let server = AuthRelay::start(HS256);
    assert_principals_are_isolated(&server, &server);
}

#[cfg(feature = "cluster")]
#[test]
#[ignore = "needs nats-server"]
fn principals_are_isolated_across_a_cluster() {
    let nats = crate::nats::Nats::start();
    let start = |settings: &[(&str, &str)]| {
        AuthRelay::start_with(AuthFiles::new(), HS256, |options| {
            crate::nats::set_cluster_options(options, &nats.url(), settings)
        })
    };
    let home = start(&[]);
    assert_principals_are_isolated(&home, &start(&[]));

    // This relay has evicted both sessions, so it reads their history from NATS.
    home.publish(&[event("newest", 1).build()]);
    let token = token_with_grants(json!({"read": [{"filter": {"agent": "blue"}}]}));
    let replay = start(&[("AEP_MAX_SESSIONS", "1"), ("AEP_MAX_FROM", "2")])
        .replay(&token, r#"[{"session":"red","seq":1},{"session":"blue","seq":1}]"#);
    assert!(matches!(&replay[..], [only] if only.contains(r#""session":"blue""#)), "{replay:?}");
}

#[test]
fn the_admin_listener_shows_principals_and_refuses_their_tokens() {
    let server = AuthRelay::start(&format!(
        "admin = 0\nadmin-token-file = 'DIR/two'\n{}",
        named_token_config("one", "read = true\ninspect = true")
    ));
    let _stream = server.open_stream("secret-one", &[]);
    wait_until("the admin address is printed", || server.relay.stdout().ends_with('\n'));
    let get = |token: &str| {
        let mut http = Http::connect_to(server.relay.admin_address());
        http.send(format!("GET /connections HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"));
        http.read_response()
    };
    assert_eq!(get("secret-two").json()["connections"][0]["principal"], "token:one");
    assert_eq!(get("secret-one").status, 401);
}

#[test]
fn a_refusal_names_the_failed_attributes_but_no_allowed_value_on_both_bindings() {
    let server = AuthRelay::start(&format!("post-commands = true\n{HS256}"));
    let plain = || event("s", 1).agent("a");
    let cancel = || command_event("control.cancel", "s");
    let mut cases = vec![
        (json!({"read": true}), plain(), "the token has no publish grant".to_owned()),
        (json!({"publish": true}), cancel(), "the token has no command grant".to_owned()),
        (json!({"publish": true}), plain().kind("control.unheard_of"), "the token has no command grant".to_owned()),
    ];

    for (entries, sent, failed) in [
        (json!([{"session": "hidden-*"}]), plain(), "session"),
        (json!([{"session": "hidden-*"}]), agent_event("agent.registered"), "session"),
        (json!([{"session": "s", "type": "x.hidden.*"}]), plain(), "type"),
        (json!([{"severity": "critical"}]), plain(), "severity"),
        (json!([{"capture": "none"}]), plain().capture("full"), "capture"),
        (json!([{"epoch": 7}]), plain(), "epoch"),
        (json!([{"epoch": 0}]), plain().string_field("epoch", "soon"), "epoch"),
        (json!([{"agent": "hidden"}]), plain(), "agent"),
        (json!([{"agent": "a", "source": "hidden", "run": "hidden"}]), plain(), "source, run"),
        (json!([{"team": "hidden"}]), plain().string_field("team", "other"), "team"),
        (json!([{"sesion": "hidden"}]), plain(), "sesion"),
        (json!([{"session": "hidden", "agent": "hidden"}, {"session": "s", "run": "hidden"}]), plain(), "run"),
    ] {
        cases.push((json!({"publish": entries}), sent, format!("the publish grant does not match its {failed}")));
    }

    for sent in [cancel(), plain().kind("control.unheard_of"), dismissal_event("s", "q")] {
        let grants = json!({"publish": true, "command": [{"session": "hidden"}]});
        cases.push((grants, sent, "the command grant does not match its session".to_owned()));
    }

    for (grants, sent, cause) in cases {
        let sent = sent.build();
        let token = token_with_grants(grants);
        let refusal = server.request_and_read_response(&token, "POST /events", &sent).expect_error(403, "unauthorized");
        let detail = refusal["detail"].as_str().unwrap();
        assert!(detail.ends_with(&cause) && !detail.contains("hidden"), "{sent}: {detail}");

        let mut ws = server.open_websocket(&token, "a");
        ws.send_text(sent);
        assert_eq!(ws.expect_error("unauthorized")["detail"], detail);
    }
}
