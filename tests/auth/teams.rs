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

fn token(team: &str) -> String {
    signed(json!({"sub": team, "groups": [team]}))
}

fn session(team: &str) -> String {
    format!("{team}-run")
}

/// Connects each team's agent to `home`, and its other clients to `away`. Both agents have the same name.
fn check_teams(home: &Guarded, away: &Guarded) {
    let mut streams = TEAMS.map(|team| away.stream(&token(team), &[]));
    let mut agents = TEAMS.map(|team| home.socket(&token(team), "coder"));
    let events = TEAMS.map(|team| [1, 2].map(|seq| event(&session(team), seq).build()));
    let publish = |agents: &mut [Ws; 2], index: usize| {
        for (agent, events) in agents.iter_mut().zip(&events) {
            agent.text(&events[index]);
            agent.sync();
        }
    };
    publish(&mut agents, 0);
    // Each team tries to claim the other's session, and to overwrite its events or start a new epoch.
    for (own, other) in [(0, 1), (1, 0)] {
        for forged in [event(&session(TEAMS[other]), 2), event(&session(TEAMS[other]), 1).epoch(9)] {
            agents[own].text(forged.build());
            agents[own].expect_error("unauthorized");
            away.ask(&token(TEAMS[own]), "POST /events", &forged.build()).expect_refusal(403, "unauthorized");
        }
    }
    publish(&mut agents, 1);

    let positions = json!(TEAMS.map(|team| json!({"session": session(team)}))).to_string();
    for (own, team) in TEAMS.into_iter().enumerate() {
        streams[own].expect(&events[own]);
        for from in ["all", &positions] {
            assert_eq!(away.replay(&token(team), from), events[own]);
        }
        let filter = json!({"session": session(TEAMS[1 - own])}).to_string();
        let mut asked = away.stream(&token(team), &[("filter", &filter), ("from", "all"), ("live", "0")]);
        assert_eq!(asked.rest(), [Message::Comment("replay-complete".into())]);
    }
    for (own, team) in TEAMS.into_iter().enumerate() {
        let mut viewer = away.socket(&token(team), "viewer");
        assert_eq!(roster(&mut viewer), [session(team)]);
        viewer.text(command("control.cancel", &session(TEAMS[1 - own])).build());
        viewer.expect_error("unauthorized");
        // This is the first thing that the team's agent and stream have received since their own events.
        let cancel = [command("control.cancel", &session(team)).build()];
        viewer.text(&cancel[0]);
        agents[own].expect(&cancel);
        streams[own].expect(&cancel);
    }
    agents.iter_mut().for_each(Ws::sync);
}

/// Returns the whole body of a stream that replays from a cursor.
fn resume(server: &Guarded, team: &str, cursor: &str) -> String {
    let mut http = server.send(&token(team), &format!("GET /stream?live=0&cursor={cursor}"), &[], "");
    assert_eq!(http.response_head().status, 200);
    String::from_utf8(std::iter::from_fn(|| http.chunk()).flatten().collect()).unwrap()
}

/// Publishes to `home`, and reads from `away` through `/history` and cursors, including the other team's cursor.
fn check_history_and_cursors(home: &Guarded, away: &Guarded) {
    let history = |team, parameters: &[(&str, &str)]| {
        let response = away.ask(&token(team), &query("GET /history", parameters), "");
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };
    let events = TEAMS.map(|team| [1, 2].map(|seq| event(&session(team), seq).build()));
    let publish = |index: usize| {
        for (team, events) in TEAMS.into_iter().zip(&events) {
            assert_eq!(home.ask(&token(team), "POST /events", &events[index]).status, 202);
            wait_until("the event arrives", || history(team, &[])["sessions"][0]["events"] == index + 1);
        }
    };
    publish(0);
    let cursors = TEAMS.map(|team| history(team, &[])["cursor"].as_str().unwrap().to_owned());
    publish(1);

    for (own, team) in TEAMS.into_iter().enumerate() {
        let (mine, theirs) = (session(team), session(TEAMS[1 - own]));
        let list = history(team, &[]);
        assert!(list["sessions"].as_array().unwrap().len() == 1 && list["sessions"][0]["session"] == mine, "{list}");
        assert_eq!(history(team, &[("session", &mine)])["events"].as_array().unwrap().len(), 2);
        assert_eq!(history(team, &[("filter", &json!({"session": theirs}).to_string())])["sessions"], json!([]));
        for limit in ["0", "100"] {
            let page = history(team, &[("session", &theirs), ("limit", limit)]);
            assert_eq!([&page["events"], &page["last"], &page["evicted"]], [&json!([]), &json!(null), &json!(false)]);
        }
        for (cursor, first) in [("start", 0), (&*cursors[0], 1), (&*cursors[1], 1)] {
            let body = resume(away, team, cursor);
            let received: Vec<_> = body
                .lines()
                .filter_map(|line| line.strip_prefix("data: "))
                .filter(|data| data.contains("seq"))
                .collect();
            assert_eq!(received, events[own][first..]);
            assert!(!body.contains(&theirs), "{body}");
        }
    }
}

/// Checks that a client that may command a session finds it in the roster, whatever it may read.
fn check_approvers(home: &Guarded, away: &Guarded) {
    let _agents = ["ops-1", "dev-1"].map(|session| {
        let mut agent = home.socket(&granting(json!({"publish": true})), "coder");
        agent.text(event(session, 1).build());
        agent.sync();
        agent
    });
    let (questions, kind) = (json!([{"filter": {"type": "attention.*"}}]), "control.attention.respond");
    for (grants, expected) in [
        (json!({"read": questions, "command": [{"type": kind}]}), &["dev-1", "ops-1"][..]),
        (json!({"read": questions, "command": [{"type": kind, "session": "ops-*"}]}), &["ops-1"]),
        (json!({"command": [{"session": "dev-1"}]}), &["dev-1"]),
        (json!({"read": questions}), &[]),
    ] {
        let mut sessions = roster(&mut away.socket(&granting(grants.clone()), "approver"));
        sessions.sort_by_key(ToString::to_string);
        assert_eq!(sessions, expected, "{grants}");
    }
}

#[test]
fn teams_are_isolated_on_one_relay() {
    let server = Guarded::start(&format!("{HS256}{RULES}"));
    check_teams(&server, &server);
}

#[test]
fn teams_are_isolated_in_history_and_cursors() {
    let server = Guarded::start(&format!("{HS256}{RULES}"));
    check_history_and_cursors(&server, &server);
}

#[test]
fn the_roster_lists_the_sessions_that_a_token_may_command() {
    let server = Guarded::start(HS256);
    check_approvers(&server, &server);
}

#[cfg(feature = "cluster")]
mod cluster {
    use super::*;
    use crate::nats::{Nats, configure};

    fn start(nats: &Nats) -> Guarded {
        Guarded::with(Files::new(), &format!("{HS256}{RULES}"), |options| configure(options, &nats.url(), &[]))
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn teams_are_isolated_across_relays() {
        let nats = Nats::start();
        check_teams(&start(&nats), &start(&nats));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn teams_are_isolated_in_history_and_cursors_across_relays() {
        let nats = Nats::start();
        check_history_and_cursors(&start(&nats), &start(&nats));
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn the_roster_lists_the_sessions_that_a_token_may_command_on_another_relay() {
        let nats = Nats::start();
        check_approvers(&start(&nats), &start(&nats));
    }
}
