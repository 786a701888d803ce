//! Lists and `tail --last` are complete or say that they are not, and do not read NATS once for each session.

use serde_json::{Value, json};

use crate::is_ready;
use crate::nats::{Nats, NatsProxy, TOKEN, start_clustered_relay};
use crate::support::{EventBuilder, Http, Relay, event, wait_until};
use crate::tail_and_pub::client_command;

/// Capacity for about 900 sessions in the index.
pub const SMALL_INDEX: (&str, &str) = ("AEP_CLUSTER_COLD_BYTES", "3MiB");
/// Makes memory evict the sessions that overfill a small index.
pub const FEW_SESSIONS: (&str, &str) = ("AEP_MAX_SESSIONS", "500");
const SESSIONS: u64 = 600;
const TEAM_TOKEN: &str = "the-token-of-the-nightly-team-0123456789";

fn event_at_second(session: &str, seq: u64, second: u64) -> EventBuilder {
    event(session, seq).string_field("time", &format!("2026-02-10T10:{:02}:{:02}Z", second / 60, second % 60))
}

/// Starts a relay with a small index, and with a token that may read only the agent `nightly`.
fn start_relay_with_small_index(nats: &Nats) -> Relay {
    let config = nats.site.directory.join("relay.toml");
    let token = nats.site.directory.join("team.token");
    let grants = json!({ "read": [{ "filter": { "agent": "nightly" } }] });
    std::fs::write(&token, TEAM_TOKEN).unwrap();
    std::fs::write(&config, format!("[[auth.token]]\nname = 'team'\nfile = {token:?}\ngrants = '{grants}'\n")).unwrap();
    let relay = start_clustered_relay(
        &nats.url(),
        &[SMALL_INDEX, FEW_SESSIONS, ("AEP_CORES", "4"), ("AEP_CONFIG", config.to_str().unwrap())],
    );
    wait_until("the relay is ready", || is_ready(&relay));
    relay
}

/// Publishes one event for each session, and then a large one for each, which makes loading them together too costly.
fn publish_small_then_large_event_per_session(
    relay: &Relay,
    first_event: impl Fn(&str, u64) -> EventBuilder,
) -> Vec<String> {
    let first = Vec::from_iter((0..SESSIONS).map(|number| first_event(&format!("s{number}"), number).build()));
    relay.publish(&first);
    let data = json!({ "text": "x".repeat(20_000) }).to_string();
    let later =
        Vec::from_iter((0..SESSIONS).map(|number| event_at_second(&format!("s{number}"), 1, 3000).data(&data).build()));
    later.chunks(10).for_each(|batch| relay.publish(batch));
    first
}

/// Returns the output of `tail --last=5`, and the number of reads from NATS, each of which takes a consumer.
#[track_caller]
fn run_tail(relay: &Relay, token: &str, flag: &str) -> (Vec<String>, u64) {
    let before = relay.metric_sum("cluster_cold_reads", "");
    let output =
        client_command(relay, &["tail", "--last=5", "--no-follow", flag]).env("AEP_TOKEN", token).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let lines = String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    (lines, relay.metric_sum("cluster_cold_reads", "") - before)
}

/// Returns the last page of a list.
fn fetch_last_history_page(relay: &Relay, token: &str, filter: &Value) -> Value {
    let filter: String = filter.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect();
    let mut before = String::new();
    loop {
        let mut http = Http::connect(relay);
        let target = format!("/history?limit=1000&filter={filter}&before={before}");
        http.send(format!("GET {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"));
        let page = http.read_response().json();
        assert!(page["sessions"].is_array(), "{page}");
        let Some(next) = page["next"].as_str() else { return page };
        next.clone_into(&mut before);
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_filter_with_few_or_no_matches_does_not_load_every_session_from_nats() {
    let nats = Nats::start();
    let first = start_relay_with_small_index(&nats);
    let sent = publish_small_then_large_event_per_session(&first, |session, number| match number % 200 {
        0 => event_at_second(session, 0, number).severity("error").agent("nightly").string_field("run", "rare"),
        _ => event_at_second(session, 0, number).agent("nightly"),
    });
    let rare = Vec::from_iter(sent.into_iter().step_by(200));
    for (relay, token) in [(first, TOKEN), (start_relay_with_small_index(&nats), TEAM_TOKEN)] {
        for (flag, expected, reads_max) in [
            ("--severity=error", &rare[..], 3),
            ("--severity=critical", &[], 0),
            (r#"--filter={"run":"rare"}"#, &rare, 30),
            (r#"--filter={"source":"absent"}"#, &[], 30),
        ] {
            let (lines, reads) = run_tail(&relay, token, flag);
            assert_eq!(lines, expected, "{flag}");
            assert!(reads <= reads_max, "{flag}: {reads} reads");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_filter_that_matches_every_session_does_not_load_them_all_from_nats() {
    // The errors' times are unrelated to the order of the list, or are all the same.
    for step in [367, 0] {
        let nats = Nats::start();
        let relay = start_relay_with_small_index(&nats);
        let second = |number| number * step % SESSIONS;
        let sent = publish_small_then_large_event_per_session(&relay, |session, number| {
            event_at_second(session, 0, second(number)).severity("error")
        });
        let (lines, reads) = run_tail(&relay, TOKEN, "--severity=error");
        let numbers = lines.iter().map(|line| sent.iter().position(|event| event == line).unwrap() as u64);
        let expected = if step == 0 { [0; 5] } else { [595, 596, 597, 598, 599] };
        assert_eq!(Vec::from_iter(numbers.map(second)), expected);
        assert!(reads < SESSIONS / 4, "{reads} reads");
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_repeated_search_finds_new_matches_and_omits_expired_ones() {
    let nats = Nats::start();
    let relay = start_relay_with_small_index(&nats);
    let flag = r#"--filter={"run":"rare"}"#;
    let sent = publish_small_then_large_event_per_session(&relay, |session, number| {
        event_at_second(session, 0, 0).string_field("run", if number == 0 { "rare" } else { "r" })
    });
    assert_eq!(run_tail(&relay, TOKEN, flag).0, sent[..1]);
    let later = event_at_second("s7", 2, 3001).string_field("run", "rare").build();
    relay.publish(&[&later]);
    assert_eq!(run_tail(&relay, TOKEN, flag).0, [&*sent[0], &later]);
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "keep": SESSIONS }).to_string());
    wait_until("the first match has expired", || run_tail(&relay, TOKEN, flag).0 == [&*later]);
    let (lines, reads) = run_tail(&relay, TOKEN, r#"--filter={"run":"absent"}"#);
    assert!(lines.is_empty() && reads <= 30, "{reads} reads");
}

#[test]
#[ignore = "needs nats-server"]
fn a_list_includes_a_session_that_is_written_while_it_waits_for_nats() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let relay = start_clustered_relay(&link.url(), &[SMALL_INDEX, FEW_SESSIONS]);
    let sent = publish_small_then_large_event_per_session(&relay, |session, number| {
        event_at_second(session, 0, 0).string_field("run", &format!("r{number}"))
    });
    link.set_delay_ms(20);
    std::thread::scope(|scope| {
        let listing = scope.spawn(|| run_tail(&relay, TOKEN, r#"--filter={"run":"r0"}"#).0);
        wait_until("the list has begun", || relay.metric_sum("cluster_cold_reads", "") > 0);
        relay.publish(&[event_at_second("s0", 2, 3001).build()]);
        link.set_delay_ms(0);
        assert_eq!(listing.join().unwrap(), sent[..1]);
    });
}

/// Publishes a session of the agent `nightly`, and then more sessions than the index holds. Returns the events of both.
pub fn overfill_index(relay: &Relay) -> (Vec<String>, Vec<String>) {
    let nightly = Vec::from_iter((0..8).map(|seq| event_at_second("night", seq, seq).agent("nightly").build()));
    relay.publish(&nightly);
    let others = Vec::from_iter((10..2000).map(|number| event_at_second(&format!("s{number}"), 0, number).build()));
    others.chunks(100).for_each(|batch| relay.publish(batch));
    (nightly, others)
}

#[test]
#[ignore = "needs nats-server"]
fn a_full_index_marks_the_list_incomplete_and_tail_still_finds_the_dropped_session() {
    let nats = Nats::start();
    let first = start_relay_with_small_index(&nats);
    let (nightly, _) = overfill_index(&first);
    for relay in [first, start_relay_with_small_index(&nats)] {
        for token in [TOKEN, TEAM_TOKEN] {
            let (lines, reads) = run_tail(&relay, token, "--agent=nightly");
            assert_eq!(lines, nightly[3..]);
            assert!(reads <= 40, "{reads} reads");
            for filter in [json!({}), json!({ "agent": "nightly" }), json!({ "session": "night" })] {
                assert_eq!(fetch_last_history_page(&relay, token, &filter)["incomplete"], true, "{filter}");
            }
        }
        // A scoped token cannot tell a right guess from a wrong one.
        for guess in [json!({ "session": "s1999" }), json!({ "session": "absent" }), json!({ "severity": ["error"] })] {
            assert_eq!(fetch_last_history_page(&relay, TEAM_TOKEN, &guess)["incomplete"], true, "{guess}");
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_full_index_does_not_affect_a_list_that_no_dropped_session_can_match() {
    let nats = Nats::start();
    let relay = start_relay_with_small_index(&nats);
    let (_, others) = overfill_index(&relay);
    for filter in [json!({ "agent": "absent" }), json!({ "session": "s1999" }), json!({ "severity": ["error"] })] {
        assert_eq!(fetch_last_history_page(&relay, TOKEN, &filter)["incomplete"], Value::Null, "{filter}");
    }
    assert_eq!(run_tail(&relay, TOKEN, "--filter={}").0, others[others.len() - 5..]);
    let tonight = Vec::from_iter((0..5).map(|seq| event_at_second("tonight", seq, 3000).agent("nightly").build()));
    relay.publish(&tonight);
    assert_eq!(run_tail(&relay, TEAM_TOKEN, "--agent=nightly").0, tonight);
    assert_eq!(relay.metric_sum("replays", ""), 0, "tail should need no replay");
    nats.request_json("$JS.API.STREAM.PURGE.AEP_aep", &json!({ "keep": 300 }).to_string());
    wait_until("the dropped sessions have expired", || {
        fetch_last_history_page(&relay, TOKEN, &json!({}))["incomplete"].is_null()
    });
}
