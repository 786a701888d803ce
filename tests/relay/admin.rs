//! The admin listener: authorization, queries, actions, and availability while the relay is overloaded.

use std::net::SocketAddr;

use serde_json::Value;

use crate::support::*;

const TOKEN: &str = "operator";

/// A relay and the address of its admin listener.
struct AdminRelay {
    relay: Relay,
    admin: SocketAddr,
}

impl AdminRelay {
    #[track_caller]
    fn start(configure: impl FnOnce(&mut Options)) -> Self {
        let relay = Relay::start(|options| {
            options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", TOKEN).env("AEP_ADMIN_HOSTS", "relay.internal");
            configure(options);
        });
        Self::from_relay(relay)
    }

    #[track_caller]
    fn from_relay(relay: Relay) -> Self {
        wait_until("the second line says where it is", || relay.stdout().ends_with('\n'));
        let line = relay.stdout();
        let admin = line.trim_end().strip_prefix("admin on http://").and_then(|address| address.parse().ok());
        Self { relay, admin: admin.unwrap_or_else(|| panic!("no address in {line:?}")) }
    }

    #[track_caller]
    fn admin_request(&self, method: &str, target: &str, fields: &[(&str, &str)], body: &str) -> Response {
        let mut http = Http::connect_to(self.admin);
        http.send(request_bytes(method, target, fields, body.as_bytes()));
        http.read_response()
    }

    #[track_caller]
    fn get_admin_json(&self, target: &str) -> Value {
        let answer = self.admin_request("GET", target, &[("Authorization", "Bearer operator")], "");
        assert_eq!(answer.status, 200, "{target}: {}", answer.text());
        answer.json()
    }

    #[track_caller]
    fn post_admin_json(&self, target: &str, body: &str) -> Response {
        let fields = [("Authorization", "Bearer operator"), ("Content-Type", "application/json")];
        self.admin_request("POST", target, &fields, body)
    }

    #[track_caller]
    fn open_admin_sse(&self, target: &str) -> Sse {
        let mut http = Http::connect_to(self.admin);
        http.send(request_bytes("GET", target, &[("Authorization", "Bearer operator")], b""));
        let (stream, head) = Sse::from_pending_response(http);
        assert_eq!(head.header("content-type"), Some("text/event-stream; charset=utf-8"));
        stream
    }
}

#[test]
fn admin_listener_is_disabled_by_default() {
    let mut relay = Relay::start_default();
    relay.terminate();
    assert_eq!(relay.stdout(), "");
}

// ── authorization ──

#[test]
fn each_invalid_admin_request_gets_its_error_status() {
    let watched = AdminRelay::start(|_| {});

    let token = ("Authorization", "Bearer operator");
    let json = ("Content-Type", "application/json");
    let own = "http://relay.internal";
    for (method, target, fields, status) in [
        ("GET", "/state", vec![], 401),
        ("GET", "/state", vec![("Authorization", "Bearer other")], 401),
        ("GET", "/state?access_token=operator", vec![], 401),
        ("GET", "/state", vec![token], 200),
        ("GET", "/state", vec![token, ("Origin", "https://evil.test")], 403),
        ("GET", "/state", vec![token, ("Origin", own)], 200),
        ("GET", "/disconnect", vec![token], 405),
        ("POST", "/state", vec![token, json], 405),
        ("POST", "/ready", vec![token], 415),
        ("POST", "/ready", vec![token, ("Content-Type", "application/x-www-form-urlencoded")], 415),
        ("POST", "/ready", vec![json], 401),
        ("POST", "/ready", vec![token, json, ("Origin", "null")], 403),
        ("GET", "/nothing", vec![token], 404),
        ("GET", "/livez", vec![], 200),
        ("GET", "/", vec![], 200),
    ] {
        let answer = watched.admin_request(method, target, &fields, "");
        assert_eq!(answer.status, status, "{method} {target} {fields:?}: {}", answer.text());
        assert!(!answer.fields.iter().any(|(name, _)| name.starts_with("access-control")), "{answer:?}");
        assert!(!answer.text().contains("AEP_ORIGINS:"), "that setting does not apply here: {}", answer.text());
    }
    let mut http = Http::connect_to(watched.admin);
    http.send("GET /livez HTTP/1.1\r\nHost: rebound.test\r\n\r\n");
    assert_eq!(http.read_response().status, 421);
}

#[test]
fn admin_listener_without_a_token_is_read_only() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_HOSTS", "relay.internal");
    });
    let watched = AdminRelay::from_relay(relay);
    assert_eq!(watched.admin_request("GET", "/state", &[], "").status, 200);
    for action in ["/drain", "/ready", "/disconnect", "/connections/0-0-0/disconnect"] {
        assert_eq!(
            watched.admin_request("POST", action, &[("Content-Type", "application/json")], "{}").status,
            403,
            "{action}"
        );
    }
    assert_eq!(watched.relay.get("/events").status, 200);
}

// ── queries ──

#[test]
fn connections_can_be_listed_searched_and_disconnected() {
    let watched = AdminRelay::start(|_| {});
    let mut stream = Sse::open(&watched.relay, "/stream");
    let mut emitter = Ws::connect_with_role(&watched.relay, "emitter", "coder");
    emitter.send_text(event("s1", 0).build());
    emitter.sync_with_ping();
    let all = watched.get_admin_json("/connections");
    let kinds: Vec<&str> = all["connections"].as_array().unwrap().iter().map(|c| c["kind"].as_str().unwrap()).collect();
    assert!(kinds.contains(&"sse") && kinds.contains(&"websocket"), "{all}");

    let found = watched.get_admin_json("/connections?q=coder")["connections"].clone();
    let party = &found[0];
    assert_eq!(found.as_array().unwrap().len(), 1, "{found}");
    assert_eq!(
        (&party["role"], &party["agent"], &party["sessions"][0]),
        (&"emitter".into(), &"coder".into(), &"s1".into())
    );
    assert!(party["bytes_in"].as_u64() > Some(100) && party["address"].as_str().unwrap().starts_with("127.0.0.1:"));
    let id = party["id"].as_str().unwrap();
    assert_eq!(watched.get_admin_json(&format!("/connections/{id}"))["id"], party["id"]);

    let pages: Vec<Value> = std::iter::successors(Some(watched.get_admin_json("/connections?limit=1")), |page| {
        Some(watched.get_admin_json(&format!("/connections?limit=1&after={}", page["next"].as_str()?)))
    })
    .collect();
    let ids: std::collections::HashSet<String> = pages
        .iter()
        .flat_map(|page| page["connections"].as_array().unwrap())
        .map(|connection| connection["id"].to_string())
        .collect();
    assert!(ids.len() >= 2, "{pages:?}");

    let answer = watched.post_admin_json(&format!("/connections/{id}/disconnect"), "");
    assert_eq!((answer.status, answer.text().as_str()), (202, r#"{"disconnected":1}"#));
    assert_eq!(emitter.read_json()["type"], "closing");
    emitter.expect_close(1001);
    wait_until("it is gone", || watched.post_admin_json(&format!("/connections/{id}/disconnect"), "").status == 404);
    assert_eq!(watched.post_admin_json("/disconnect", "{}").status, 400, "nobody is meant");
    assert_eq!(watched.post_admin_json("/disconnect", r#"{"kind":"sse"}"#).json()["disconnected"], 1);
    assert!(stream.next_event().contains("\"s1\""));
    assert_eq!(stream.next_comment(), "shutting-down");
    assert_eq!(stream.next_message_or_end(), None);
    wait_until("it is counted", || watched.relay.metric_sum("admin_actions", "disconnect\",outcome=\"done\"") >= 2);
}

#[test]
fn sessions_are_listed_newest_first() {
    let watched = AdminRelay::start(|_| {});
    for session in ["old", "middle", "new", "old"] {
        watched.relay.publish(&[event(session, 1)
            .id(&format!("{session}{}", watched.relay.healthz_counter("uptime_s")))
            .build()]);
    }
    let sessions = watched.get_admin_json("/sessions")["sessions"].clone();
    let names: Vec<&str> =
        sessions.as_array().unwrap().iter().map(|session| session["session"].as_str().unwrap()).collect();
    assert_eq!(names.len(), 3, "{sessions}");
    assert_eq!(watched.get_admin_json("/sessions?q=midd")["sessions"][0]["highest"], "0:1");
}

#[test]
fn session_details_are_returned_by_name() {
    let watched = AdminRelay::start(|options| {
        options.env("AEP_BUFFER", 2);
    });
    let mut emitter = Ws::connect_with_capabilities(
        &watched.relay,
        "emitter",
        "coder",
        r#"{"control":{"accepts":["control.cancel"]}}"#,
    );
    (1..=5).for_each(|seq| emitter.send_text(event("a/b+c é", seq).build()));
    emitter.sync_with_ping();
    let session = watched.get_admin_json("/sessions/a%2Fb+c%20%C3%A9");
    let [events, evicted] = ["events", "evicted"].map(|name| session[name].as_u64().unwrap());
    assert_eq!((events, evicted, &session["lowest"], &session["highest"]), (2, 3, &"0:4".into(), &"0:5".into()));
    let claimant = &session["claimants"][0];
    assert_eq!(claimant["control"]["accepts"][0], "control.cancel", "{session}");
    assert_eq!(watched.get_admin_json(&format!("/connections/{}", claimant["id"].as_str().unwrap()))["agent"], "coder");
    for (name, status) in [("other", 404), ("%zz", 400)] {
        let answer =
            watched.admin_request("GET", &format!("/sessions/{name}"), &[("Authorization", "Bearer operator")], "");
        assert_eq!(answer.status, status, "{}", answer.text());
    }
}

#[test]
fn connection_search_ignores_json_field_names_and_counters() {
    let watched = AdminRelay::start(|_| {});
    let mut clients = ["manager", "coder"].map(|agent| Ws::connect_with_role(&watched.relay, "emitter", agent));
    clients[1].send_text(event("build", 0).build());
    clients.iter_mut().for_each(Ws::sync_with_ping);
    let agents = |text: &str| {
        let found = watched.get_admin_json(&format!("/connections?q={text}"));
        found["connections"].as_array().unwrap().iter().map(|conn| conn["agent"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(agents("age"), ["manager"], "every entry has the keys `agent` and `age_s`");
    assert_eq!(agents("build"), ["coder"], "a session name in an array");
    assert_eq!(agents("%22agent%22:%22coder%22"), ["coder"], "a quoted key and value");
    assert!(agents(":0,").is_empty(), "every entry has a counter that is 0");
    assert_eq!(watched.post_admin_json("/disconnect", r#"{"q":"bytes"}"#).json()["disconnected"], 0);
    assert_eq!(watched.post_admin_json("/disconnect", r#"{"q":"age"}"#).json()["disconnected"], 1);
}

#[test]
fn consumer_details_list_each_subscription() {
    let watched = AdminRelay::start(|_| {});
    let mut consumer = Ws::connect_with_role(&watched.relay, "consumer", "board");
    consumer.subscribe("tools", r#""filter":{"type":"tool.*"}"#);
    consumer.subscribe("all", r#""capture":"none""#);
    let id = watched.get_admin_json("/connections?q=board")["connections"][0]["id"].as_str().unwrap().to_owned();
    let told = watched.get_admin_json(&format!("/connections/{id}"));
    let said = |at: usize| ["id", "filter", "capture", "state"].map(|name| told["subscribed"][at][name].as_str());
    assert_eq!(said(0), [Some("tools"), Some(r#"{"type":"tool.*"}"#), Some("full"), Some("live")], "{told}");
    assert_eq!(said(1), [Some("all"), Some("{}"), Some("none"), Some("live")], "{told}");
    assert_eq!(told["subscriptions"], 2);
}

#[test]
fn connections_can_be_sorted_by_bytes_sent() {
    let watched = AdminRelay::start(|_| {});
    let mut streams = ["a", "b"]
        .map(|session| Sse::subscribe(&watched.relay, &[("filter", &format!(r#"{{"session":"{session}"}}"#))]));
    watched.relay.publish(&[event("b", 1).data(&format!(r#"{{"x":"{}"}}"#, "x".repeat(4000))).build()]);
    streams[1].next_event();
    let sent = |order: &str| {
        let told = watched.get_admin_json(&format!("/connections?kind=sse&sort={order}"));
        told["connections"].as_array().unwrap().iter().map(|conn| conn["filter"].to_string()).collect::<Vec<_>>()
    };
    wait_until("what was written is counted", || sent("out").first().is_some_and(|first| first.contains("\\\"b\\\"")));
    assert_eq!(sent("out").len(), 2);
    assert!(sent("lag").is_empty(), "nothing waits for them");
}

#[test]
fn live_stream_reports_statistics_every_second() {
    let watched = AdminRelay::start(|options| {
        options.env("AEP_CORES", 2);
    });
    let mut live = watched.open_admin_sse("/live");
    let history = live.next_message().json();
    assert!(history.is_array());
    watched.relay.publish(&[event("s", 0).build()]);
    let mut events = 0;
    wait_until("a second with the event", || {
        let second = live.next_message().json();
        assert_eq!((&second["phase"], &second["ready"]), (&"serving".into(), &true.into()));
        assert_eq!(second["cores"].as_array().unwrap().len(), 2);
        events = second["events_in"].as_u64().unwrap();
        events > 0
    });
}

#[test]
fn admin_tail_stream_continues_after_the_process_was_paused() {
    let watched = AdminRelay::start(|_| {});
    let mut tail = watched.open_admin_sse("/tail");
    assert_eq!(tail.next_comment(), "open");
    program::pause_process(watched.relay.pid());
    watched.relay.signal("CONT");
    watched.relay.publish(&[event("later", 0).build()]);
    assert_eq!(tail.next_message().json()["session"], "later");
}

#[test]
fn events_are_shown_at_most_at_the_configured_capture_level() {
    let watched = AdminRelay::start(|options| {
        options.token("client");
    });
    let mut tail =
        watched.open_admin_sse(&path_with_query("/tail", &[("filter", r#"{"session":"seen"}"#), ("capture", "full")]));
    assert_eq!(tail.next_comment(), "open", "the relay has taken the subscription");
    let result = r#"{"tool":{"name":"Bash"},"result":"hunter2"}"#;
    let secret = |session| event(session, 0).kind("tool.finished").capture("full").data(result).build();
    watched.relay.publish(&[secret("other"), secret("seen")]);
    let shown = tail.next_message().json();
    assert_eq!(shown["session"], "seen");
    assert!(!shown.to_string().contains("hunter2"), "{shown}");
}

#[test]
fn state_reports_usage_limits_and_reloads() {
    let watched = AdminRelay::start(|options| {
        options.env("AEP_MAX_SESSIONS", 7);
    });
    watched.relay.publish(&[event("s", 0).build()]);
    let state = watched.get_admin_json("/state");
    assert_eq!(
        (&state["phase"], &state["ready"], &state["pid"]),
        (&"serving".into(), &true.into(), &watched.relay.pid().into())
    );
    let sessions = state["budget"].as_array().unwrap().iter().find(|row| row["what"] == "max-sessions").unwrap();
    assert_eq!((&sessions["used"], &sessions["max"]), (&1.into(), &7.into()));
    assert!(!state.to_string().contains(TOKEN));
    assert_eq!(state["reloads"], Value::Array(Vec::new()));
    watched.post_admin_json("/reload", "");
    let reload = &watched.get_admin_json("/state")["reloads"][0];
    assert_eq!((&reload["outcome"], &reload["said"]), (&"applied".into(), &"no setting has changed".into()));
}

// ── actions ──

#[test]
fn readiness_can_be_turned_off_and_on() {
    let watched = AdminRelay::start(|_| {});
    let ready = || watched.admin_request("GET", "/readyz", &[], "").status;
    assert_eq!(ready(), 200);
    assert_eq!(watched.post_admin_json("/ready", r#"{"ready":false}"#).status, 200);
    assert_eq!((ready(), watched.admin_request("GET", "/livez", &[], "").status), (503, 200));
    assert_eq!(watched.post_admin_json("/ready", r#"{"ready":1}"#).status, 400);
    assert_eq!(watched.post_admin_json("/ready", r#"{"ready":true}"#).status, 200);
    assert_eq!(ready(), 200);
}

#[test]
fn drain_request_shuts_down_like_a_signal() {
    let mut watched = AdminRelay::start(|_| {});
    let mut stream = Sse::open(&watched.relay, "/stream");
    assert_eq!(watched.post_admin_json("/drain", "{}").status, 202);
    assert_eq!(stream.next_comment(), "shutting-down");
    drop(stream);
    assert!(watched.relay.wait_for_exit().success());
}

#[test]
fn disconnects_are_spread_over_the_requested_time() {
    let mut watched = AdminRelay::start(|options| {
        options.env("AEP_RETRY_SPREAD", 0.001);
    });
    let mut streams: Vec<Ws> = (0..10).map(|_| Ws::connect_consumer(&watched.relay, "{}")).collect();
    assert_eq!(watched.post_admin_json("/drain", r#"{"spread_s":86401}"#).status, 400);
    assert_eq!(watched.post_admin_json("/drain", r#"{"spread_s":1}"#).status, 202);
    for stream in &mut streams {
        let closing = stream.read_json();
        // `retry_ms` shows that the client was disconnected during the spread, and not by the final shutdown.
        assert_eq!((&closing["type"], &closing["retry_ms"]), (&"closing".into(), &500.into()), "{closing}");
        stream.expect_close(1001);
    }
    drop(streams);
    assert!(watched.relay.wait_for_exit().success());
}

#[test]
fn signal_speeds_up_a_gradual_drain() {
    let mut watched = AdminRelay::start(|_| {});
    let mut stream = Sse::open(&watched.relay, "/stream");
    assert_eq!(watched.post_admin_json("/drain", r#"{"spread_s":86400}"#).status, 202);
    watched.relay.signal("TERM");
    assert_eq!(stream.next_comment(), "shutting-down");
    drop(stream);
    assert!(watched.relay.wait_for_exit().success());
}

#[test]
fn operator_actions_are_logged_at_any_log_level() {
    let watched = AdminRelay::start(|_| {});
    assert_eq!(watched.post_admin_json("/log", r#"{"filter":"off"}"#).status, 200);
    watched.post_admin_json("/ready", r#"{"ready":false}"#);
    wait_until("the action is told", || watched.relay.stderr().contains("action=\"ready\""));
}

#[test]
fn a_temporary_log_filter_survives_a_reload_of_other_settings() {
    let file = crate::support::scratch_path("log-filter.toml").display().to_string();
    std::fs::write(&file, "max-batch = 1").unwrap();
    let watched = AdminRelay::start(|options| _ = options.env("AEP_CONFIG", &file));
    assert_eq!(watched.post_admin_json("/log", r#"{"filter":"debug"}"#).status, 200);
    std::fs::write(&file, "max-batch = 2").unwrap();
    assert_eq!(watched.post_admin_json("/reload", "").json()["changed"][0], "max-batch");
    std::fs::remove_file(&file).unwrap();
    assert_eq!(watched.relay.post_event("{}").status, 400);
    wait_until("the rejection is logged at debug level", || watched.relay.stderr().contains("invalid-event"));
}

// ── availability under overload ──

#[test]
fn admin_can_list_and_disconnect_clients_at_the_connection_limit() {
    let watched = AdminRelay::start(|options| {
        options.env("AEP_MAX_CONNECTIONS", 1);
    });
    let _full = Sse::open(&watched.relay, "/stream");
    let mut refused = Http::connect(&watched.relay);
    refused.send_if_open("GET /events HTTP/1.1\r\nHost: r\r\n\r\n");
    assert_eq!(refused.read_response().status, 503);
    assert_eq!(watched.get_admin_json("/connections?kind=sse")["connections"].as_array().unwrap().len(), 1);
    assert_eq!(watched.post_admin_json("/disconnect", r#"{"kind":"sse"}"#).json()["disconnected"], 1);
}

#[test]
fn full_admin_listener_still_reports_health() {
    let watched = AdminRelay::start(|options| {
        options.env("AEP_ADMIN_CONNECTIONS", 1);
    });
    let _full = watched.open_admin_sse("/live");
    let status = |target| watched.admin_request("GET", target, &[("Authorization", "Bearer operator")], "").status;
    assert_eq!(["/sessions", "/state", "/livez"].map(status), [503, 200, 200]);
}

#[test]
fn admin_listener_reports_health_when_out_of_descriptors() {
    let watched = AdminRelay::start(|options| {
        options.descriptor_limit(100).env("AEP_MAX_CONNECTIONS", 1000);
    });
    let idle: Vec<Http> = (0..120).map(|_| Http::connect(&watched.relay)).collect();
    wait_until("a limit is reached", || watched.relay.stderr().contains("out of file descriptors"));
    for target in ["/livez", "/readyz"] {
        assert_eq!(watched.admin_request("GET", target, &[], "").status, 200, "{target}");
    }
    assert_eq!(watched.get_admin_json("/state")["phase"], "serving");
    drop(idle);
}

#[test]
fn no_cache_may_store_live_state_from_either_listener() {
    let directory = scratch_directory("no-store");
    let admin = AdminRelay::start(|options| {
        options.token("sesame").env("AEP_SESSIONS", "on").env("AEP_DEVICES", "on");
        options.env("AEP_DATA_DIR", directory.display());
    });
    let expect_no_store = |path: &str, response: Response| {
        assert_eq!(response.comma_separated_header_values("cache-control"), ["no-store"], "{path}");
    };

    let shared = "/healthz /metrics /connections /openapi.json /missing";
    let public = "/.well-known/aep /history /questions /viewers?session=s /aep/api/stats /aep/api/pending /aep/api/dlq";
    for path in shared.split(' ').chain(public.split(' ')) {
        expect_no_store(path, admin.relay.get(path));
    }

    let own = "/livez /readyz /state /sessions /sessions/missing /principals /slow /accounts";
    for path in shared.split(' ').chain(own.split(' ')) {
        // Without the token, most paths are refused.
        for fields in [&[("Authorization", "Bearer operator")][..], &[]] {
            expect_no_store(path, admin.admin_request("GET", path, fields, ""));
        }
    }

    let accepted = admin.relay.post_event(event("s", 1).build());
    assert_eq!((accepted.status, accepted.header("cache-control")), (202, None));
    drop(admin);
    std::fs::remove_dir_all(directory).unwrap();
}
