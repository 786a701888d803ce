//! A full history reuses the space of an erased customer before it removes anyone's events.

use super::*;

const SETTINGS: &str = "history = true\nhistory-bytes = '16MiB'";

/// Lets each of `users` JWT subjects publish `count` events of `bytes` bytes to the session `TEAM/NUMBER`.
fn publish_as_team(server: &AuthRelay, team: &str, users: u64, count: u64, bytes: usize) {
    let data = json!({"text": "x".repeat(bytes)}).to_string();
    for name in (0..users).map(|user| format!("{team}/{user}")) {
        let events = Vec::from_iter((0..count).map(|seq| event(&name, seq).data(&data).build()));
        publish_with_token(server, &user_token(&name), &events);
    }
}

fn count_events(server: &AuthRelay, team: &str) -> u64 {
    let target = format!("GET /history?prefix={team}/&limit=1000&capture=none");
    let list = server.request_and_read_response(LIGHT, &target, "").json();
    assert!(list["next"].is_null(), "the list has a second page");
    list["sessions"].as_array().unwrap().iter().map(|session| session["events"].as_u64().unwrap()).sum()
}

fn customer_history_bytes(server: &AuthRelay) -> u64 {
    let list = admin_get(server, "/principals?q=customer").json();
    list["principals"].as_array().unwrap().iter().map(|row| row["history_bytes"].as_u64().unwrap()).sum()
}

#[test]
fn quiet_users_keep_all_messages_when_others_fill_the_space_of_an_erased_customer() {
    let eraser = token_with_grants(json!({"erase": true}));
    for (wait, is_killed) in [("1", false), ("0", false), ("0", true)] {
        let mut server = start_relay(SETTINGS, 2);
        publish_as_team(&server, "quiet", 100, 20, 800);
        publish_as_team(&server, "customer", 40, 4, 50_000);
        wait_until("the customer's bytes are listed", || customer_history_bytes(&server) > 7_000_000);

        for user in 0..40 {
            let target =
                path_with_query("DELETE /history", &[("session", &format!("customer/{user}")), ("wait", wait)]);
            assert_eq!(server.request_status(&eraser, &target), if wait == "1" { 200 } else { 202 });
        }
        if is_killed {
            server.relay.kill();
            server = AuthRelay::start_with(server.files, &config_with_two_tokens(SETTINGS), |_| {});
        }
        publish_as_team(&server, "newcomer", 45, 4, 50_000);

        assert_eq!(["quiet", "customer", "newcomer"].map(|team| count_events(&server, team)), [2000, 0, 180]);
        wait_until("the erased bytes count for nobody", || customer_history_bytes(&server) == 0);
        assert!(server.files.0.join("data/history.db").metadata().unwrap().len() < 16 << 20);
    }
}
