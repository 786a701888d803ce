//! One principal's load does not evict another's events, and the operator can see and limit the heaviest.

mod erased_space;
mod live_sessions;

use serde_json::{Value, json};

use crate::cursors::client::{CursorMessage, CursorStream};
use crate::fixture::*;
use crate::support::fake_clock::FakeClock;
use crate::support::*;

const ADMIN: &str = "admin = '127.0.0.1:0'\nadmin-token-file = 'DIR/secret'\n";
const HEAVY: &str = "secret-one";
const LIGHT: &str = "secret-two";

/// Returns a configuration with JWTs, the tokens `one` and `two`, and the admin listener. It keeps 500 sessions,
/// unless `settings` has a limit.
fn config_with_two_tokens(settings: &str) -> String {
    let tokens =
        ["one", "two"].map(|name| named_token_config(name, "publish = true\nread = true\ninspect = true")).concat();
    let sessions = if settings.contains("max-sessions") { "" } else { "max-sessions = 500" };
    format!("{ADMIN}{sessions}\n{settings}\n{tokens}{HS256}")
}

fn start_relay(settings: &str, cores: usize) -> AuthRelay {
    AuthRelay::start_with(AuthFiles::new(), &config_with_two_tokens(settings), |options| {
        _ = options.env("AEP_CORES", cores)
    })
}

fn restart_relay(mut server: AuthRelay, settings: &str) -> AuthRelay {
    assert!(server.relay.terminate().success());
    AuthRelay::start_with(server.files, &config_with_two_tokens(settings), |options| _ = options.env("AEP_CORES", 3))
}

fn user_token(name: &str) -> String {
    signed_token(json!({"sub": name, "aep": {"publish": true, "read": true}}))
}

#[track_caller]
fn publish_with_token(server: &AuthRelay, token: &str, events: &[String]) {
    let response = server.request_and_read_response(token, "POST /events", &events.join("\n"));
    assert_eq!(response.status, 202, "{}", response.text());
}

fn ask_question(server: &AuthRelay, token: &str) -> String {
    let question = event("question", 1).kind("attention.requested").build();
    publish_with_token(server, token, std::slice::from_ref(&question));
    question
}

fn first_events_of_sessions(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| event(&format!("s{number}"), 1).build()).collect()
}

/// Publishes events of 100 kB to `sessions` sessions in turn.
fn publish_large_events(server: &AuthRelay, token: &str, seqs: std::ops::Range<u64>, sessions: u64) {
    let data = json!({"text": "x".repeat(100_000)}).to_string();
    seqs.for_each(|seq| {
        publish_with_token(server, token, &[event(&format!("big{}", seq % sessions), seq).data(&data).build()])
    });
}

fn replay_session(server: &AuthRelay, session: &str) -> Vec<String> {
    server.replay(LIGHT, &json!([{"session": session}]).to_string())
}

#[track_caller]
fn expect_gap(server: &AuthRelay, session: &str, seq: u64) {
    let replayed = server.replay(LIGHT, &json!([{"session": session, "epoch": 0, "seq": seq}]).to_string());
    assert!(replayed.first().is_some_and(|first| first.contains("replay-exhausted")), "{session} has no notice");
}

fn admin_get(server: &AuthRelay, target: &str) -> Response {
    server.send_admin_request(SECRET, &format!("GET {target}")).read_response()
}

fn heaviest_principal(server: &AuthRelay, sort: &str) -> Value {
    admin_get(server, &format!("/principals?sort={sort}&limit=1")).json()["principals"][0].clone()
}

#[track_caller]
fn expect_log_line_naming_principal(server: &AuthRelay, text: &str, principal: &str) {
    let is_logged = || server.relay.stderr().lines().any(|line| line.contains(text) && line.contains(principal));
    wait_until("the principal is logged", is_logged);
    assert!(!server.relay.stderr().contains(HEAVY));
}

#[test]
fn principals_are_listed_by_their_recent_events_or_bytes_per_second() {
    let server = start_relay("", 4);
    publish_large_events(&server, LIGHT, 0..20, 1);
    publish_with_token(&server, HEAVY, &first_events_of_sessions(0..400));

    let by_events = heaviest_principal(&server, "events_per_second");
    assert_eq!([&by_events["principal"], &by_events["events"]], [&json!("token:one"), &json!(400)]);
    assert!((1..400).contains(&by_events["events_per_second"].as_u64().unwrap()), "{by_events}");
    assert_eq!(heaviest_principal(&server, "bytes_per_second")["principal"], "token:two");
}

#[test]
fn many_sessions_of_one_token_do_not_evict_the_question_of_another() {
    for cores in [1, 8] {
        let server = start_relay("", cores);
        let question = ask_question(&server, LIGHT);
        publish_with_token(&server, HEAVY, &first_events_of_sessions(0..520));
        assert_eq!(replay_session(&server, "question"), [question]);
        assert_eq!([replay_session(&server, "s20").len(), replay_session(&server, "s21").len()], [0, 1]);
        expect_gap(&server, "s20", 0);
        let listed = heaviest_principal(&server, "sessions");
        let counts = ["principal", "events", "sessions", "evictions"].map(|member| listed[member].clone());
        assert_eq!(counts, [json!("token:one"), json!(520), json!(499), json!(21)]);
        expect_log_line_naming_principal(&server, "AEP_MAX_SESSIONS is reached", "token:one");
    }
}

#[test]
fn floods_by_a_throttled_websocket_or_the_main_token_do_not_evict_a_jwt_users_question() {
    let server = AuthRelay::start_with(
        AuthFiles::new(),
        &config_with_two_tokens("max-sessions = 10\nprincipal-rate = 20"),
        |options| {
            options.token("main");
        },
    );
    let question = ask_question(&server, &user_token("ann"));
    let mut ws = server.open_websocket(&user_token("bob"), "a");
    first_events_of_sessions(0..35).iter().for_each(|event| ws.send_text(event));
    ws.sync_with_ping();
    assert_eq!(replay_session(&server, "question"), std::slice::from_ref(&question));
    assert_eq!(heaviest_principal(&server, "sessions")["sessions"], 9);
    publish_with_token(&server, "main", &first_events_of_sessions(100..200));
    assert_eq!(replay_session(&server, "question"), [question]);
}

/// Gives each of `count` sessions the events of `kinds`.
fn events_for_numbered_sessions(prefix: &str, count: usize, kinds: &[&str]) -> Vec<String> {
    let session =
        |number| (1..).zip(kinds).map(move |(seq, kind)| event(&format!("{prefix}-{number}"), seq).kind(kind).build());
    (0..count).flat_map(session).collect()
}

/// Counts the retained sessions whose names begin with `prefix`.
fn count_retained_sessions(server: &AuthRelay, prefix: &str) -> usize {
    let events = server.replay(LIGHT, "all").into_iter().filter_map(|text| serde_json::from_str::<Value>(&text).ok());
    events.filter(|event| event["seq"] == 1 && event["session"].as_str().unwrap().starts_with(prefix)).count()
}

const ENDED: &[&str] = &["attention.requested", "session.ended"];
const OPEN: &[&str] = &["attention.requested", "attention.answered", "attention.resolved"];
const ASKING: &[&str] = &["attention.requested", "run.started"];

#[test]
fn ended_sessions_of_fifty_tokens_are_evicted_before_connected_agents_questions() {
    let settings = "snapshot = 'DIR/snapshot'";
    let server = start_relay(settings, 1);
    for team in (0..50).map(|team| format!("team{team}")) {
        publish_with_token(&server, &user_token(&team), &events_for_numbered_sessions(&team, 10, ENDED));
    }
    let server = restart_relay(server, settings);
    let ask = |question| {
        let mut agent = server.open_websocket(HEAVY, "a");
        agent.send_text(question);
        agent.sync_with_ping();
        agent
    };
    let _agents: Vec<_> = events_for_numbered_sessions("agent", 30, &ASKING[..1]).iter().map(ask).collect();
    assert_eq!([count_retained_sessions(&server, "agent"), count_retained_sessions(&server, "team")], [30, 470]);
}

#[test]
fn the_heaviest_token_evicts_other_tokens_sessions_only_if_they_have_lower_priority() {
    let cases = [
        (ENDED, ASKING, 30),
        (ENDED, OPEN, 30),
        (ENDED, ENDED, 4),
        (OPEN, ASKING, 20),
        (OPEN, OPEN, 4),
        (OPEN, ENDED, 4),
        (ASKING, ASKING, 4),
        (ASKING, OPEN, 4),
    ];
    for (older, newer, expected) in cases {
        let server = start_relay("max-sessions = 40", 4);
        for team in (0..9).map(|team| format!("team{team}")) {
            publish_with_token(&server, &user_token(&team), &events_for_numbered_sessions(&team, 4, older));
        }
        events_for_numbered_sessions("agent", 36, newer)
            .chunks(newer.len())
            .for_each(|session| publish_with_token(&server, HEAVY, session));
        assert_eq!(count_retained_sessions(&server, "agent"), expected, "{newer:?} after {older:?}");
    }
}

/// Fills 500 sessions with those of 25 users, whose last events have the given `time`.
fn leave_sessions_without_an_end(server: &AuthRelay, time: &str) {
    for user in (0..25).map(|user| format!("user{user}")) {
        let kinds = ASKING.iter().cycle().take(20).enumerate();
        let events =
            kinds.map(|(n, kind)| event(&format!("{user}-{n}"), 1).kind(kind).string_field("time", time).build());
        publish_with_token(server, &user_token(&user), &events.collect::<Vec<_>>());
    }
}

/// Starts 40 sessions of one user, and returns how many of them are retained.
fn run_forty_agents(server: &AuthRelay, prefix: &str) -> usize {
    // A replay makes every core read its clock.
    server.replay(LIGHT, "all");

    for session in events_for_numbered_sessions(prefix, 40, &["run.started"; 10]).chunks(10) {
        publish_with_token(server, &user_token(prefix), session);
    }
    count_retained_sessions(server, prefix)
}

#[test]
#[ignore = "needs other programs"]
fn sessions_that_are_silent_for_a_day_without_an_agent_are_evicted_as_if_ended() {
    for cores in [1, 4] {
        let clock = FakeClock::new();
        // The clock ends at the real time, at which the tokens are still valid.
        clock.set_offset_seconds(-25 * 3600);
        let server = AuthRelay::start_with(AuthFiles::new(), &config_with_two_tokens(""), |options| {
            clock.apply_to_relay_options(options).env("AEP_CORES", cores).override_timeout_ms("ABANDONED_GRACE", 0);
        });

        let question = |session| event(session, 1).kind("attention.requested").build();
        let mut agent = server.open_websocket(LIGHT, "a");
        agent.send_text(question("connected"));
        agent.sync_with_ping();
        publish_with_token(&server, LIGHT, &["resumed", "silent"].map(question));
        leave_sessions_without_an_end(&server, "2020-01-01T00:00:00Z");

        clock.set_offset_seconds(-2 * 3600);
        assert!(run_forty_agents(&server, "early") <= 20);

        clock.set_offset_seconds(0);
        publish_with_token(&server, LIGHT, &[event("resumed", 2).build()]);
        assert_eq!(run_forty_agents(&server, "late"), 40);
        assert_eq!(["connected", "resumed", "silent"].map(|name| count_retained_sessions(&server, name)), [1, 1, 0]);
    }
}

const SNAPSHOT: &str = "snapshot = 'DIR/snapshot'";
const LONG_AGO: &str = "2020-01-01T00:00:00Z";

/// Restarts from the snapshot. No session counts as abandoned for the first `grace_ms`.
fn restart_with_grace(mut server: AuthRelay, cores: usize, grace_ms: u64) -> AuthRelay {
    assert!(server.relay.terminate().success());
    AuthRelay::start_with(server.files, &config_with_two_tokens(SNAPSHOT), |options| {
        options.env("AEP_CORES", cores).override_timeout_ms("ABANDONED_GRACE", grace_ms);
    })
}

#[test]
fn silence_before_a_restart_counts_from_the_last_events_time_after_a_grace_period() {
    for (time, grace_ms, is_abandoned) in
        [(LONG_AGO, 0, true), (LONG_AGO, 600_000, false), ("2999-01-01T00:00:00Z", 0, false), ("soon", 0, false)]
    {
        let server = start_relay(SNAPSHOT, 1);
        leave_sessions_without_an_end(&server, time);

        let server = restart_with_grace(server, 3, grace_ms);
        assert_eq!(run_forty_agents(&server, "agent") == 40, is_abandoned, "{time}, {grace_ms} ms");
    }
}

#[test]
fn a_restored_claim_protects_an_abandoned_session_at_once() {
    let connect = |server: &AuthRelay| {
        let mut agent = Ws::from_pending_upgrade(server.send_request(LIGHT, "GET /socket", &[], ""));
        agent.send_text(r#"{"type":"hello","versions":["0.1"],"identity":{"agent":"a","instance":"i"}}"#);
        assert_eq!(agent.read_json()["type"], "hello");
        agent
    };
    let question = |session| event(session, 1).kind("attention.requested").string_field("time", LONG_AGO).build();

    let server = start_relay(SNAPSHOT, 1);
    let mut agent = connect(&server);
    agent.send_text(question("claimed"));
    agent.sync_with_ping();
    drop(agent);
    publish_with_token(&server, LIGHT, &[question("silent")]);
    leave_sessions_without_an_end(&server, LONG_AGO);

    let server = restart_with_grace(server, 1, 0);
    assert_eq!(count_retained_sessions(&server, "silent"), 1);
    let _agent = connect(&server);

    run_forty_agents(&server, "agent");
    assert_eq!(["claimed", "silent"].map(|name| count_retained_sessions(&server, name)), [1, 0]);
}

#[test]
fn byte_limit_evicts_ended_sessions_before_a_session_with_a_question() {
    let server = start_relay("max-body = '256KiB'\nbuffer-bytes = '4MiB'", 4);
    let data = json!({"text": "x".repeat(100_000)}).to_string();
    for team in (0..40).map(|team| format!("team{team}")) {
        publish_with_token(&server, &user_token(&team), &[event(&team, 1).kind("session.ended").data(&data).build()]);
    }
    let question = ask_question(&server, HEAVY);
    publish_large_events(&server, HEAVY, 1..16, 1);
    assert_eq!(replay_session(&server, "question"), [question]);
    assert_eq!(replay_session(&server, "big0").len(), 15);
}

#[test]
fn a_lone_token_may_fill_the_session_limit_and_loses_its_least_recently_written_session() {
    let server = start_relay("max-sessions = 50", 4);
    publish_with_token(&server, HEAVY, &first_events_of_sessions(0..50));
    publish_with_token(&server, HEAVY, &[event("s0", 2).build(), event("s50", 1).build()]);
    assert_eq!(["s0", "s1", "s2"].map(|session| replay_session(&server, session).len()), [2, 0, 1]);
    assert_eq!(heaviest_principal(&server, "sessions")["sessions"], 50);
}

#[test]
fn large_events_of_one_token_do_not_evict_the_question_of_another_from_memory() {
    for sessions in [1, 7] {
        let server = start_relay("max-body = '256KiB'\nbuffer-bytes = '4MiB'", 4);
        let question = ask_question(&server, LIGHT);
        publish_large_events(&server, HEAVY, 1..100, sessions);
        assert_eq!(replay_session(&server, "question"), [question]);
        expect_gap(&server, "big0", 0);
        assert!(heaviest_principal(&server, "buffer_bytes")["buffer_bytes"].as_u64().unwrap() > 2 << 20);
        expect_log_line_naming_principal(&server, "AEP_BUFFER_BYTES is reached", "token:one");
    }
}

#[test]
fn a_snapshot_keeps_each_sessions_principal() {
    let settings = "snapshot = 'DIR/snapshot'\nmax-sessions = 20";
    let server = start_relay(settings, 2);
    let question = ask_question(&server, &user_token("ann"));
    publish_with_token(&server, HEAVY, &first_events_of_sessions(0..19));
    let server = restart_relay(server, &settings.replace("20", "10"));
    publish_with_token(&server, HEAVY, &first_events_of_sessions(19..60));
    assert_eq!(replay_session(&server, "question"), [question]);
}

#[test]
fn tokens_that_a_reload_adds_share_the_capacity_with_earlier_sessions() {
    let settings = "max-sessions = 20";
    let server = AuthRelay::start_with(AuthFiles::new(), &format!("{ADMIN}{settings}"), |options| {
        options.token("main");
    });
    publish_with_token(&server, "main", &first_events_of_sessions(0..20));
    server.reload(&config_with_two_tokens(settings));
    wait_until("the sessions are counted", || heaviest_principal(&server, "sessions")["sessions"] == 20);
    let question = ask_question(&server, LIGHT);
    publish_with_token(&server, "main", &first_events_of_sessions(20..60));
    assert_eq!(replay_session(&server, "question"), [question]);
}

#[test]
#[ignore = "slow"]
fn large_events_of_one_token_do_not_remove_the_question_of_another_from_disk() {
    let settings = "history = true\nhistory-bytes = '4MiB'";
    let server = start_relay(settings, 2);
    let question = ask_question(&server, LIGHT);
    let cursor =
        server.request_and_read_response(LIGHT, "GET /history", "").json()["cursor"].as_str().unwrap().to_owned();
    publish_large_events(&server, HEAVY, 1..100, 1);
    expect_log_line_naming_principal(&server, "AEP_HISTORY_BYTES", "token:one");
    let server = restart_relay(server, settings);
    publish_large_events(&server, HEAVY, 100..200, 1);
    let server = restart_relay(server, settings);
    assert_eq!(replay_session(&server, "question"), [question]);
    expect_gap(&server, "big0", 1);
    assert!(
        (20..42).contains(&replay_session(&server, "big0").len()),
        "the heavy token should have the rest of the space"
    );
    assert!(server.files.0.join("data/history.db").metadata().unwrap().len() < 4 << 20);
    let has_gap = |filter: &str| {
        let target = path_with_query("GET /stream", &[("cursor", &cursor), ("filter", filter)]);
        !CursorStream::from_pending_response(server.send_request(LIGHT, &target, &[], "")).read_replay().gaps.is_empty()
    };
    assert_eq!(["{}", r#"{"session":"big0"}"#, r#"{"session":"question"}"#].map(has_gap), [true, true, false]);
    wait_until("the stored bytes are listed", || {
        heaviest_principal(&server, "history_bytes")["principal"] == "token:one"
    });
}

#[test]
fn replay_gets_a_gap_when_eviction_of_the_heavy_token_overtakes_it() {
    // With one buffered event, the replay reads from disk.
    let server = start_relay("history = true\nhistory-bytes = '16MiB'\nbuffer = 1", 2);
    ask_question(&server, LIGHT);
    publish_large_events(&server, HEAVY, 1..110, 1);
    let mut http = Http::connect_with_small_buffer(&server.relay);
    http.send(request_bytes("GET", "/stream?cursor=start", &[("Authorization", &format!("Bearer {LIGHT}"))], b""));
    let mut stream = CursorStream::from_pending_response(http);
    stream.read_events(2);
    publish_large_events(&server, HEAVY, 110..260, 1);
    for seq in 2.. {
        match std::iter::from_fn(|| stream.next_message()).find(|message| *message != CursorMessage::Cursor).unwrap() {
            CursorMessage::Event(event) => {
                assert!(event.contains(&format!("\"seq\":{seq},")), "{seq} is missing silently")
            }
            other => return assert_eq!(other, CursorMessage::Notice("gap".into(), json!({"reason": "evicted"}))),
        }
    }
}

#[test]
fn cursor_gets_a_gap_for_heavy_token_events_evicted_before_a_restart() {
    let server = start_relay("history = true\nhistory-bytes = '4MiB'", 2);
    ask_question(&server, LIGHT);
    let cursor =
        server.request_and_read_response(LIGHT, "GET /history", "").json()["cursor"].as_str().unwrap().to_owned();
    publish_large_events(&server, HEAVY, 1..60, 1);
    // The first restart may still finish a removal. With the higher limit, the second removes nothing.
    let settings = "history = true\nhistory-bytes = '64MiB'";
    let server = restart_relay(restart_relay(server, settings), settings);
    let target = path_with_query("GET /stream", &[("cursor", &cursor)]);
    assert_eq!(
        CursorStream::from_pending_response(server.send_request(LIGHT, &target, &[], "")).read_replay().gaps.len(),
        1
    );
}

#[test]
fn a_replay_that_began_with_a_gap_gets_another_when_its_unread_events_are_removed() {
    let server = start_relay("history = true\nhistory-bytes = '16MiB'\nbuffer = 1", 2);
    ask_question(&server, LIGHT);
    let cursor =
        server.request_and_read_response(LIGHT, "GET /history", "").json()["cursor"].as_str().unwrap().to_owned();
    publish_large_events(&server, HEAVY, 1..170, 1);
    let target = path_with_query("/stream", &[("cursor", &cursor)]);
    let bearer = format!("Bearer {LIGHT}");
    let mut http = Http::connect_with_small_buffer(&server.relay);
    http.send(request_bytes("GET", &target, &[("Authorization", &bearer)], b""));
    let mut stream = CursorStream::from_pending_response(http);
    let mut next_event = || {
        let mut has_gap = false;
        loop {
            match stream.next_message().unwrap() {
                CursorMessage::Event(event) => {
                    return (has_gap, serde_json::from_str::<Value>(&event).unwrap()["seq"].as_u64().unwrap());
                }
                other => has_gap |= matches!(other, CursorMessage::Notice(name, _) if name == "gap"),
            }
        }
    };
    let (has_gap, first) = next_event();
    assert!(has_gap);
    publish_large_events(&server, HEAVY, 170..280, 1);
    let jump = (first + 1..170).map(|expected| (expected, next_event())).find(|(expected, (_, seq))| seq != expected);
    assert!(matches!(jump, Some((_, (true, _)))), "{jump:?}");
}

#[test]
fn a_rate_limit_error_names_the_rate_that_was_exceeded() {
    for (setting, name) in
        [("principal-rate", "AEP_PRINCIPAL_RATE"), ("principal-byte-rate", "AEP_PRINCIPAL_BYTE_RATE")]
    {
        let server = start_relay(&format!("{setting} = 1"), 1);
        publish_with_token(&server, HEAVY, &numbered_events("t", 1..600));
        let refusal = server.request_and_read_response(HEAVY, "POST /events", &event("s", 1).build()).text();
        assert!(refusal.contains(name), "{refusal}");
    }
}

#[test]
fn a_reload_changes_the_rates_of_open_connections() {
    let server = start_relay("", 2);
    let mut ws = server.open_websocket(&user_token("ann"), "a");
    let limit = |rates: &str| {
        server.reload(&format!("{}[[auth.limit]]\nprincipal = 'jwt:ann'\n{rates}", config_with_two_tokens("")))
    };
    let status = |token: &str| server.request_and_read_response(token, "POST /events", &event("s", 1).build()).status;
    limit("byte-rate = 1");
    // The first event uses up the rate for minutes, so the second waits.
    numbered_events("s", 1..3).iter().for_each(|event| ws.send_text(event));
    wait_until("the WebSocket is throttled", || heaviest_principal(&server, "rate_limited")["rate_limited"] == 1);
    assert_eq!([status(&user_token("ann")), status(&user_token("bob"))], [429, 202]);
    expect_log_line_naming_principal(&server, "rate limit", "jwt:ann");
    limit("rate = 1000\nbyte-rate = '1MiB'");
    ws.sync_with_ping();
    assert_eq!(status(&user_token("ann")), 202);
    server.reload(&config_with_two_tokens("principal-rate = 1"));
    publish_with_token(&server, HEAVY, &numbered_events("t", 1..600));
    assert_eq!(status(HEAVY), 429);
    server.reload(&config_with_two_tokens("principal-byte-rate = 1"));
    assert_eq!([status(HEAVY), status(HEAVY)], [202, 429]);
}

#[test]
fn metrics_name_at_most_ten_principals_and_escape_their_names() {
    let server = start_relay("", 2);
    (0..30).for_each(|number| {
        publish_with_token(&server, &user_token(&format!("u{number}")), &first_events_of_sessions(number..number + 1))
    });
    publish_with_token(&server, &user_token(r#"a"}\b"#), &first_events_of_sessions(100..103));
    let metrics = server.request_and_read_response(HEAVY, "GET /metrics", "").text();
    let series: Vec<_> = metrics.lines().filter(|line| line.starts_with("aep_relay_principal_sessions")).collect();
    assert_eq!((series.len(), series[0]), (10, r#"aep_relay_principal_sessions{principal="jwt:a\"}\\b"} 3"#));
    assert_eq!(heaviest_principal(&server, "bytes")["principal"], r#"jwt:a"}\b"#);
    assert_eq!(admin_get(&server, "/principals?q=u2").json()["principals"].as_array().unwrap().len(), 11);
    assert_eq!(admin_get(&server, "/principals?sort=size").status, 400);
}

#[test]
fn connections_are_listed_by_principal_and_a_reload_limits_them() {
    let server = start_relay("", 4);
    let mut leaked: Vec<_> = (0..3).map(|_| server.open_stream(HEAVY, &[])).collect();
    let _agent = server.open_websocket(LIGHT, "a");
    let listed = heaviest_principal(&server, "connections");
    assert_eq!((&listed["principal"], &listed["connections"]), (&json!("token:one"), &json!(3)));
    let metrics = server.request_and_read_response(HEAVY, "GET /metrics", "").text();
    assert!(metrics.contains(r#"aep_relay_principal_connections{principal="token:two"} 1"#));

    server.reload(&config_with_two_tokens("principal-connections = 2"));
    assert_eq!([HEAVY, LIGHT].map(|token| server.request_status(token, "GET /stream")), [429, 200]);
    let question = ask_question(&server, LIGHT);
    leaked.iter_mut().for_each(|stream| stream.expect_events(&[&question]));

    server.reload(
        &(config_with_two_tokens("principal-connections = 2")
            + "[[auth.limit]]\nprincipal = 'token:one'\nconnections = 4"),
    );
    let fourth = server.open_websocket(HEAVY, "a");
    assert_eq!(server.request_status(HEAVY, "GET /stream"), 429);
    assert_eq!(heaviest_principal(&server, "connections")["max_connections"], 4);
    fourth.close();
    wait_until("the connection is no longer counted", || {
        heaviest_principal(&server, "connections")["connections"] == 3
    });
}
