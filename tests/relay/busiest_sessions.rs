//! The admin API, `sessions --busiest` and `top` name the session that floods the relay.

use serde_json::{Value, json};

use crate::support::operator_view::{admin_list, top_screen};
use crate::support::*;

fn busiest(relay: &Relay, query: &str) -> Vec<Value> {
    admin_list(relay, "sessions", &format!("sort=events_per_second&{query}"))
}

fn sessions_and_agents(rows: &[Value]) -> Value {
    rows.iter().map(|row| json!([row["session"], row["agent"]])).collect()
}

fn events_by(agent: &str, session: &str, count: u64) -> Vec<String> {
    (0..count).map(|seq| event(session, seq).agent(agent).build()).collect()
}

#[test]
fn sessions_are_listed_by_rate_with_their_agent_on_any_cores_and_store() {
    for (cores, history) in [(1, "off"), (4, "off"), (4, "on")] {
        let directory = scratch_path("busiest");
        let relay = Relay::start(|options| {
            options.env("AEP_ADMIN", 0).env("AEP_CORES", cores).env("AEP_BUFFER", 10);
            options.env("AEP_HISTORY", history).env("AEP_DATA_DIR", directory.display());
        });

        // A publisher that repeats one event floods the relay too.
        let repeated = events_by("stuck", "retries", 1);
        relay.publish(&repeated);
        relay.publish(&events_by("lo\"op", "flood", 2000));
        relay.publish(&vec![repeated[0].clone(); 200]);
        relay.publish(&events_by("calm", "quiet", 1));

        let rows = busiest(&relay, "");
        assert_eq!(sessions_and_agents(&rows), json!([["flood", "lo\"op"], ["retries", "stuck"], ["quiet", "calm"]]));
        assert!(rows[1]["events_per_second"].as_u64() > rows[2]["events_per_second"].as_u64(), "{rows:?}");

        assert_eq!(sessions_and_agents(&busiest(&relay, "limit=1")), json!([["flood", "lo\"op"]]));
        assert_eq!(sessions_and_agents(&busiest(&relay, "q=qui")), json!([["quiet", "calm"]]));
        assert_eq!(admin_list(&relay, "sessions", "")[0]["session"], "quiet");
    }
}

#[test]
fn a_flood_is_found_among_more_sessions_than_one_query_examines() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_CORES", 1).env("AEP_MAX_SESSIONS", 20_000);
    });
    let publish_to_many = |prefix: &str| {
        let events: Vec<String> = (0..4200).map(|number| event(&format!("{prefix}{number}"), 1).build()).collect();
        events.chunks(1000).for_each(|batch| relay.publish(batch));
    };

    publish_to_many("before");
    relay.publish(&events_by("loop", "flood", 1000));
    publish_to_many("after");

    assert_eq!(sessions_and_agents(&busiest(&relay, "limit=1")), json!([["flood", "loop"]]));
}

#[test]
fn one_query_reads_a_limited_amount_of_large_events_for_their_agents() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_CORES", 1));
    let data = json!({"text": "x".repeat(600_000)}).to_string();
    for session in ["a", "b", "c"] {
        relay.publish(&[event(session, 1).data(&data).build()]);
    }

    let agents: Value = busiest(&relay, "").iter().map(|row| row["agent"].clone()).collect();
    assert_eq!(agents, json!(["coder", "coder", null]));
}

#[test]
fn the_agent_is_that_of_the_highest_position_even_if_a_lower_one_arrives_later() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0));
    relay.publish(&[event("shared", 9).agent("ahead").build()]);
    relay.publish(&[event("shared", 2).agent("late").build()]);

    assert_eq!(sessions_and_agents(&busiest(&relay, "")), json!([["shared", "ahead"]]));
}

#[test]
fn events_from_a_snapshot_have_no_rate() {
    let snapshot = scratch_path("snapshot");
    let start = || Relay::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_SNAPSHOT", snapshot.display()));

    let mut relay = start();
    relay.publish(&events_by("loop", "flood", 100));
    assert!(relay.terminate().success());

    let relay = start();
    assert_eq!([admin_list(&relay, "sessions", "").len(), busiest(&relay, "").len()], [1, 0]);
}

#[test]
fn the_sessions_command_lists_the_busiest_first() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0));
    relay.publish(&events_by("loop", "flood", 500));
    relay.publish(&events_by("calm", "quiet", 1));

    let url = format!("--admin-url=http://{}", relay.admin_address());
    let arguments = ["sessions", "--busiest", "--limit=1", &url];
    let printed = program::expect_success(Options::default().build_command().args(arguments));

    assert_eq!(sessions_and_agents(&[serde_json::from_str(&printed).unwrap()]), json!([["flood", "loop"]]));
}

#[test]
#[ignore = "needs other programs"]
fn top_names_the_busiest_session_and_escapes_its_text() {
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0));
    relay.publish(&events_by("red\u{9b}31m", "flood\u{9b}2J", 500));
    relay.publish(&events_by("calm", "quiet", 1));

    let screen = top_screen(&relay);
    let first_row = screen.iter().skip_while(|line| *line != "busiest sessions").nth(2).unwrap();
    assert!(first_row.ends_with("red\\u009b31m  flood\\u009b2J"), "{screen:#?}");
}
