//! Two teams that a group claim confines to their own session prefixes.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

const TEAMS: [&str; 2] = ["pay", "payroll"];
const RULES: &str = "[[auth.jwt.rule]]
grants.publish = [{ session = '{groups}-*' }]
grants.read = [{ filter = { session = '{groups}-*' } }]
grants.command = [{ session = '{groups}-*' }]
";

fn team_token(team: &str) -> String {
    signed_token(json!({"sub": team, "groups": [team]}))
}

fn team_session(team: &str) -> String {
    format!("{team}-run")
}

/// Connects each team's agent to `home`, and its other clients to `away`. Both agents have the same name.
fn assert_teams_are_isolated(home: &AuthRelay, away: &AuthRelay) {
    let mut streams = TEAMS.map(|team| away.open_stream(&team_token(team), &[]));
    let mut agents = TEAMS.map(|team| home.open_websocket(&team_token(team), "coder"));
    let events = TEAMS.map(|team| [1, 2].map(|seq| event(&team_session(team), seq).build()));
    let publish = |agents: &mut [Ws; 2], index: usize| {
        for (agent, events) in agents.iter_mut().zip(&events) {
            agent.send_text(&events[index]);
            agent.sync_with_ping();
        }
    };
    publish(&mut agents, 0);
    // Each team tries to claim the other's session, and to overwrite its events or start a new epoch.
    for (own, other) in [(0, 1), (1, 0)] {
        for forged in [event(&team_session(TEAMS[other]), 2), event(&team_session(TEAMS[other]), 1).epoch(9)] {
            agents[own].send_text(forged.build());
            agents[own].expect_error("unauthorized");
            away.request_and_read_response(&team_token(TEAMS[own]), "POST /events", &forged.build())
                .expect_error(403, "unauthorized");
        }
    }
    publish(&mut agents, 1);

    let positions = json!(TEAMS.map(|team| json!({"session": team_session(team)}))).to_string();
    for (own, team) in TEAMS.into_iter().enumerate() {
        streams[own].expect_events(&events[own]);
        for from in ["all", &positions] {
            assert_eq!(away.replay(&team_token(team), from), events[own]);
        }
        let filter = json!({"session": team_session(TEAMS[1 - own])}).to_string();
        let mut asked = away.open_stream(&team_token(team), &[("filter", &filter), ("from", "all"), ("live", "0")]);
        assert_eq!(asked.remaining_messages(), [Message::Comment("replay-complete".into())]);
    }
    for (own, team) in TEAMS.into_iter().enumerate() {
        let mut viewer = away.open_websocket(&team_token(team), "viewer");
        assert_eq!(fetch_roster(&mut viewer), [team_session(team)]);
        viewer.send_text(command_event("control.cancel", &team_session(TEAMS[1 - own])).build());
        viewer.expect_error("unauthorized");
        // This is the first thing that the team's agent and stream have received since their own events.
        let cancel = [command_event("control.cancel", &team_session(team)).build()];
        viewer.send_text(&cancel[0]);
        agents[own].expect_messages(&cancel);
        streams[own].expect_events(&cancel);
    }
    agents.iter_mut().for_each(Ws::sync_with_ping);
}

/// Returns the whole body of a stream that replays from a cursor.
fn replay_from_cursor(server: &AuthRelay, team: &str, cursor: &str) -> String {
    let mut http = server.send_request(&team_token(team), &format!("GET /stream?live=0&cursor={cursor}"), &[], "");
    assert_eq!(http.read_response_head().status, 200);
    String::from_utf8(std::iter::from_fn(|| http.read_chunk()).flatten().collect()).unwrap()
}

/// Publishes to `home`, and reads from `away` through `/history` and cursors, including the other team's cursor.
fn assert_history_and_cursors_isolate_teams(home: &AuthRelay, away: &AuthRelay) {
    let history = |team, parameters: &[(&str, &str)]| {
        let response =
            away.request_and_read_response(&team_token(team), &path_with_query("GET /history", parameters), "");
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };
    let events = TEAMS.map(|team| [1, 2].map(|seq| event(&team_session(team), seq).build()));
    let publish = |index: usize| {
        for (team, events) in TEAMS.into_iter().zip(&events) {
            assert_eq!(home.request_and_read_response(&team_token(team), "POST /events", &events[index]).status, 202);
            wait_until("the event arrives", || history(team, &[])["sessions"][0]["events"] == index + 1);
        }
    };
    publish(0);
    let cursors = TEAMS.map(|team| history(team, &[])["cursor"].as_str().unwrap().to_owned());
    publish(1);

    for (own, team) in TEAMS.into_iter().enumerate() {
        let mine = team_session(team);
        let theirs = team_session(TEAMS[1 - own]);
        let list = history(team, &[]);
        assert!(list["sessions"].as_array().unwrap().len() == 1 && list["sessions"][0]["session"] == mine, "{list}");
        assert_eq!(history(team, &[("session", &mine)])["events"].as_array().unwrap().len(), 2);
        assert_eq!(history(team, &[("filter", &json!({"session": theirs}).to_string())])["sessions"], json!([]));
        for limit in ["0", "100"] {
            let page = history(team, &[("session", &theirs), ("limit", limit)]);
            assert_eq!([&page["events"], &page["last"], &page["evicted"]], [&json!([]), &json!(null), &json!(false)]);
        }
        for (cursor, first) in [("start", 0), (&*cursors[0], 1), (&*cursors[1], 1)] {
            let body = replay_from_cursor(away, team, cursor);
            let received: Vec<_> = body
                .lines()
                .filter_map(|line| line.strip_prefix("data: "))
                .filter(|data| data.contains(r#""seq":"#))
                .collect();
            assert_eq!(received, events[own][first..]);
            assert!(!body.contains(&theirs), "{body}");
        }
    }
}

/// Checks that a client that may command a session finds it in the roster, whatever it may read.
fn assert_roster_lists_commandable_sessions(home: &AuthRelay, away: &AuthRelay) {
    let mut agents = [("ops-1", "operator"), ("dev-1", "coder")].map(|(session, name)| {
        let mut agent = home.open_websocket(&token_with_grants(json!({"publish": true})), name);
        agent.send_text(event(session, 1).build());
        agent.sync_with_ping();
        agent
    });
    let questions = json!([{"filter": {"type": "attention.*"}}]);
    let kind = "control.attention.respond";
    for (grants, expected) in [
        (json!({"read": questions, "command": [{"type": kind}]}), &["dev-1", "ops-1"][..]),
        (json!({"read": questions, "command": [{"type": kind, "session": "ops-*"}]}), &["ops-1"]),
        (json!({"command": [{"session": "dev-1"}]}), &["dev-1"]),
        (json!({"command": [{"agent": "coder"}]}), &["dev-1"]),
        (json!({"command": [{"agent": "coder"}, {"session": ["dev-*", "ops-1"]}]}), &["dev-1", "ops-1"]),
        (json!({"read": [{"filter": {"session": "ops-*", "agent": "coder"}}]}), &[]),
        (json!({"command": [{"session": "dev"}]}), &[]),
        (json!({"command": [{"session": "dev"}, {"session": "dev*"}, {"session": "dev-1"}]}), &["dev-1"]),
        (json!({"read": questions}), &[]),
    ] {
        let mut sessions = fetch_roster(&mut away.open_websocket(&token_with_grants(grants.clone()), "approver"));
        sessions.sort_by_key(ToString::to_string);
        assert_eq!(sessions, expected, "{grants}");
    }

    // Claims are listed oldest first, and one that has ended and begun again is the newest.
    for (session, seq, kind) in
        [("dev-0", 1, "progress.status"), ("dev-1", 2, "session.ended"), ("dev-1", 3, "progress.status")]
    {
        agents[1].send_text(event(session, seq).kind(kind).build());
        // A cluster does not order the events of sessions with different owners.
        agents[1].sync_with_ping();
    }
    for filter in [json!({"session": "dev-*"}), json!({"session": ["dev-1", "dev-0"]}), json!({"agent": "coder"})] {
        let mut viewer = away.open_websocket(&token_with_grants(json!({"command": [filter]})), "approver");
        assert_eq!(fetch_roster(&mut viewer), ["dev-0", "dev-1"], "{filter}");
    }
}

#[test]
fn teams_are_isolated_on_one_relay() {
    let server = AuthRelay::start(&format!("{HS256}{RULES}"));
    assert_teams_are_isolated(&server, &server);
}

#[test]
fn teams_are_isolated_in_history_and_cursors() {
    let server = AuthRelay::start(&format!("{HS256}{RULES}"));
    assert_history_and_cursors_isolate_teams(&server, &server);
}

#[test]
fn the_roster_lists_the_sessions_that_a_token_may_command() {
    let server = AuthRelay::start(HS256);
    assert_roster_lists_commandable_sessions(&server, &server);
}

#[cfg(feature = "cluster")]
mod cluster {
    use super::*;
    use crate::nats::{Nats, set_cluster_options};

    fn start_relay_with_team_rules(nats: &Nats) -> AuthRelay {
        AuthRelay::start_with(AuthFiles::new(), &format!("{HS256}{RULES}"), |options| {
            set_cluster_options(options, &nats.url(), &[])
        })
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn teams_are_isolated_across_relays() {
        let nats = Nats::start();
        assert_teams_are_isolated(&start_relay_with_team_rules(&nats), &start_relay_with_team_rules(&nats));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn teams_are_isolated_in_history_and_cursors_across_relays() {
        let nats = Nats::start();
        assert_history_and_cursors_isolate_teams(
            &start_relay_with_team_rules(&nats),
            &start_relay_with_team_rules(&nats),
        );
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn the_roster_lists_the_sessions_that_a_token_may_command_on_another_relay() {
        let nats = Nats::start();
        assert_roster_lists_commandable_sessions(
            &start_relay_with_team_rules(&nats),
            &start_relay_with_team_rules(&nats),
        );
    }
}
