//! The deltas in `NAME~live` give way to the answers in `NAME`, and count for their publisher.

use std::ops::Range;

use super::*;
use crate::support::random::incompressible_text;

const SMALL_MEMORY: &str = "max-body = '256KiB'\nbuffer-bytes = '4MiB'\nsnapshot = 'DIR/snapshot'";
const SMALL_HISTORY: &str = "history = true\nhistory-bytes = '4MiB'";
const NO_TOKEN: &str = "";
const ANSWER: &str = "message.agent.replied";
const DELTA: &str = "stream.delta";

/// Starts a relay that has scoped tokens, unless `token` is [`NO_TOKEN`].
fn start_for_token(files: AuthFiles, token: &str, settings: &str, cores: usize) -> AuthRelay {
    let config = if token == NO_TOKEN { format!("{ADMIN}{settings}") } else { config_with_two_tokens(settings) };
    AuthRelay::start_with(files, &config, |options| _ = options.env("AEP_CORES", cores))
}

fn restart_for_token(mut server: AuthRelay, token: &str, settings: &str) -> AuthRelay {
    assert!(server.relay.terminate().success());
    start_for_token(server.files, token, settings, 3)
}

fn event_with_text(kind: &str, session: &str, seq: u64, bytes: usize) -> String {
    event(session, seq).kind(kind).data(&json!({"text": incompressible_text(seq, bytes)}).to_string()).build()
}

/// Publishes an answer of `bytes` bytes to each of the sessions `PREFIX-NUMBER`.
fn publish_answers(server: &AuthRelay, token: &str, prefix: &str, numbers: Range<u64>, bytes: usize) {
    for number in numbers {
        publish_with_token(server, token, &[event_with_text(ANSWER, &format!("{prefix}-{number}"), 1, bytes)]);
    }
}

/// Publishes a delta of `bytes` bytes to each of the sessions `PREFIX-NUMBER~live`.
fn publish_deltas(server: &AuthRelay, token: &str, prefix: &str, numbers: Range<u64>, bytes: usize) {
    for number in numbers {
        publish_with_token(server, token, &[event_with_text(DELTA, &format!("{prefix}-{number}~live"), 1, bytes)]);
    }
}

/// Counts the retained answers and deltas of the sessions `PREFIX-…`.
fn count_answers_and_deltas(server: &AuthRelay, token: &str, prefix: &str) -> [u64; 2] {
    [ANSWER, DELTA].map(|kind| {
        let filter = json!({"type": kind}).to_string();
        let target = path_with_query("GET /history", &[("filter", &filter), ("limit", "1000"), ("capture", "none")]);
        let list = server.request_and_read_response(token, &target, "").json();
        assert!(list["next"].is_null(), "the list has a second page");
        let sessions = list["sessions"].as_array().unwrap().iter();
        sessions
            .filter(|session| session["session"].as_str().unwrap().starts_with(prefix))
            .map(|session| session["events"].as_u64().unwrap())
            .sum()
    })
}

#[test]
fn deltas_do_not_evict_answers_from_memory_before_or_after_a_restart() {
    for (token, cores) in [(NO_TOKEN, 1), (NO_TOKEN, 4), (HEAVY, 4)] {
        let server = start_for_token(AuthFiles::new(), token, SMALL_MEMORY, cores);
        publish_answers(&server, token, "chat", 0..20, 20_000);
        publish_deltas(&server, token, "chat", 0..60, 100_000);

        let server = restart_for_token(server, token, SMALL_MEMORY);
        publish_deltas(&server, token, "chat", 60..120, 100_000);

        let [answers, deltas] = count_answers_and_deltas(&server, token, "chat");
        assert!(answers == 20 && (10..40).contains(&deltas), "{answers} and {deltas} with {token:?} on {cores} cores");
        let oldest = server.replay(token, r#"[{"session":"chat-0~live","epoch":0,"seq":0}]"#);
        assert!(oldest[0].contains("replay-exhausted"), "{oldest:?}");
    }
}

#[test]
fn the_first_live_session_does_not_evict_the_answers_of_idle_cores() {
    let server = start_for_token(AuthFiles::new(), NO_TOKEN, SMALL_MEMORY, 4);
    publish_answers(&server, NO_TOKEN, "chat", 0..2, 100);

    let mut socket = server.open_websocket(NO_TOKEN, "a");
    (1..60).for_each(|seq| socket.send_text(event_with_text(DELTA, "chat-0~live", seq, 100_000)));
    socket.sync_with_ping();

    let [answers, deltas] = count_answers_and_deltas(&server, NO_TOKEN, "chat");
    assert!(answers == 2 && (10..42).contains(&deltas), "{answers} and {deltas}");
}

#[test]
fn live_sessions_get_a_ninth_of_a_session_limit_that_answers_have_filled() {
    let settings = "max-sessions = 90\nsnapshot = 'DIR/snapshot'";
    for token in [NO_TOKEN, HEAVY] {
        let server = start_for_token(AuthFiles::new(), token, settings, 1);
        publish_answers(&server, token, "chat", 0..100, 1);
        publish_deltas(&server, token, "chat", 0..100, 1);
        assert_eq!(count_answers_and_deltas(&server, token, "chat"), [80, 10]);

        let server = restart_for_token(server, token, &settings.replace("90", "45"));
        publish_answers(&server, token, "chat", 100..150, 1);
        publish_deltas(&server, token, "chat", 100..150, 1);
        assert_eq!(count_answers_and_deltas(&server, token, "chat"), [40, 5]);
    }
}

#[test]
fn deltas_get_about_a_ninth_of_a_memory_and_a_sixteenth_of_a_history_that_answers_have_filled() {
    // The history does not count its open segment, and evicts a segment's deltas at once.
    let stores = [(NO_TOKEN, SMALL_MEMORY, 4..12), (NO_TOKEN, SMALL_HISTORY, 8..24), (HEAVY, SMALL_HISTORY, 8..24)];
    for (token, settings, answers_per_delta) in stores {
        let server = start_for_token(AuthFiles::new(), token, settings, 2);
        publish_answers(&server, token, "chat", 0..150, 30_000);
        publish_deltas(&server, token, "chat", 0..150, 30_000);

        // Memory may hold what the history has lost.
        let server = restart_for_token(server, token, settings);
        let [answers, deltas] = count_answers_and_deltas(&server, token, "chat");
        assert!(answers > 70 && answers_per_delta.contains(&(answers / deltas)), "{answers} and {deltas}: {settings}");
    }
}

#[test]
fn a_large_message_stays_while_many_users_finished_deltas_can_go() {
    let memory = "max-body = '1MiB'\nbuffer-bytes = '16MiB'\nmax-sessions = 10000\nsnapshot = 'DIR/snapshot'";
    for (settings, users) in [(memory, 1200), (SMALL_HISTORY, 300)] {
        let server = start_relay(settings, 3);
        publish_answers(&server, &user_token("ann"), "photo", 0..1, 600_000);

        for user in 0..users {
            let chat = format!("chat-{user}");
            let turn =
                [event_with_text(DELTA, &format!("{chat}~live"), 1, 14_000), event_with_text(ANSWER, &chat, 1, 1400)];
            publish_with_token(&server, &user_token(&chat), &turn);
        }

        let server = restart_relay(server, settings);
        let is_retained =
            |session: &str| replay_session(&server, session).iter().any(|event| event.contains(r#""text":"#));
        let newest_deltas = format!("chat-{}~live", users - 1);
        let sessions = ["photo-0", "chat-0", &newest_deltas, "chat-0~live"];
        assert_eq!(sessions.map(is_retained), [true, true, true, false], "{settings}");
    }
}

#[test]
fn the_only_live_session_stays_among_principals_with_few_sessions() {
    let server = start_relay("max-sessions = 20", 2);
    (0..10)
        .for_each(|user| publish_answers(&server, &user_token(&user.to_string()), "chat", 2 * user..2 * user + 2, 1));

    publish_deltas(&server, HEAVY, "chat", 0..1, 1);

    assert_eq!(count_answers_and_deltas(&server, LIGHT, "chat"), [19, 1]);
}

#[test]
fn running_answers_get_a_64th_of_a_limit_that_many_small_principals_have_filled() {
    let server = start_relay("max-sessions = 640", 2);
    for user in (0..80).map(|user| format!("u{user}")) {
        publish_with_token(&server, &user_token(&user), &events_for_numbered_sessions(&user, 8, &[ANSWER]));
    }

    publish_deltas(&server, HEAVY, "chat", 0..30, 1);

    assert_eq!(count_answers_and_deltas(&server, LIGHT, ""), [630, 10]);
}

#[test]
fn a_flood_under_both_kinds_of_name_leaves_ended_sessions_their_quarter() {
    let server = start_relay("max-sessions = 80", 1);
    publish_with_token(&server, LIGHT, &events_for_numbered_sessions("ended", 30, &[ANSWER, "session.ended"]));

    for number in 0..100 {
        publish_answers(&server, HEAVY, "flood", number..number + 1, 1);
        publish_deltas(&server, HEAVY, "flood", number..number + 1, 1);
    }

    assert_eq!(count_answers_and_deltas(&server, LIGHT, "ended"), [20, 0]);
}

#[test]
fn ended_and_abandoned_conversations_do_not_yield_to_live_sessions() {
    let settings = "max-sessions = 60\nsnapshot = 'DIR/snapshot'";
    let mut server = start_relay(settings, 4);
    for (token, prefix) in [(HEAVY, "own"), (LIGHT, "other")] {
        publish_with_token(&server, token, &events_for_numbered_sessions(prefix, 20, &[ANSWER, "session.ended"]));
    }
    let abandoned = (0..10).map(|n| event(&format!("left-{n}"), 1).kind(ANSWER).string_field("time", LONG_AGO).build());
    publish_with_token(&server, &user_token("ann"), &abandoned.collect::<Vec<_>>());

    assert!(server.relay.terminate().success());
    let server = AuthRelay::start_with(server.files, &config_with_two_tokens(settings), |options| {
        options.override_timeout_ms("ABANDONED_GRACE", 0);
    });
    // A replay makes every core look for abandoned sessions.
    server.replay(LIGHT, "all");
    publish_deltas(&server, HEAVY, "own", 0..100, 1);

    let counts = ["own", "other", "left"].map(|prefix| count_answers_and_deltas(&server, LIGHT, prefix));
    assert_eq!(counts, [[20, 10], [20, 0], [10, 0]]);
}

#[test]
fn a_flood_under_both_kinds_of_name_evicts_only_the_flooders_events() {
    let sessions = "max-sessions = 50\nsnapshot = 'DIR/snapshot'";
    for (settings, bytes) in [(sessions, 1), (SMALL_MEMORY, 100_000), (SMALL_HISTORY, 100_000)] {
        // The victim's name must not make it share a group with the flooder's live sessions.
        let [flooder, victim] = ["bob", "bob~live"].map(user_token);
        let mut server = start_relay(settings, 4);
        publish_answers(&server, &victim, "chat", 0..10, 1000);
        publish_deltas(&server, &victim, "chat", 0..2, 1000);

        for first in [0, 40] {
            for number in first..first + 40 {
                publish_answers(&server, &flooder, "flood", number..number + 1, bytes);
                publish_deltas(&server, &flooder, "flood", number..number + 1, bytes);
            }
            server = restart_relay(server, settings);
        }

        assert_eq!(count_answers_and_deltas(&server, LIGHT, "chat"), [10, 2], "{settings}");
        let [answers, deltas] = count_answers_and_deltas(&server, LIGHT, "flood");
        assert!(answers < 40 && deltas < answers / 3, "{answers} and {deltas}: {settings}");
    }
}

#[test]
fn live_sessions_are_reported_under_their_principal() {
    let server = start_relay("max-sessions = 20", 2);
    publish_answers(&server, HEAVY, "chat", 0..10, 1);
    publish_deltas(&server, HEAVY, "chat", 0..15, 10_000);

    let list = admin_get(&server, "/principals?sort=sessions").json();
    let list = list["principals"].as_array().unwrap();
    assert_eq!(Vec::from_iter(list.iter().map(|entry| &entry["principal"])), ["token:one", "AEP_TOKEN", "token:two"]);
    assert_eq!(["events", "sessions", "evictions"].map(|member| &list[0][member]), [25, 20, 5]);
    assert!(list[0]["buffer_bytes"].as_u64().unwrap() > 100_000);
    let metrics = server.request_and_read_response(HEAVY, "GET /metrics", "");
    assert!(metrics.text().contains(r#"principal_sessions{principal="token:one"} 20"#), "{}", metrics.text());
    expect_log_line_naming_principal(&server, "AEP_MAX_SESSIONS is reached", "token:one");
}

#[test]
fn stored_deltas_are_reported_under_their_principal() {
    let server = start_relay(SMALL_HISTORY, 2);
    publish_deltas(&server, HEAVY, "chat", 0..60, 100_000);

    expect_log_line_naming_principal(&server, "AEP_HISTORY_BYTES", "token:one");
    wait_until("the stored bytes are listed", || {
        let heaviest = heaviest_principal(&server, "history_bytes");
        heaviest["principal"] == "token:one" && heaviest["history_bytes"].as_u64() > Some(2 << 20)
    });
}

#[test]
fn both_kinds_of_session_share_their_principals_rate() {
    let server = start_relay("principal-byte-rate = '1KiB'", 2);
    publish_deltas(&server, HEAVY, "chat", 0..1, 100_000);

    for session in ["chat-0", "chat-0~live"] {
        assert_eq!(server.request_and_read_response(HEAVY, "POST /events", &event(session, 2).build()).status, 429);
    }
}
