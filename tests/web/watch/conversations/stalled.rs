//! The list of sessions tells an answer whose server has died from one that is being written.

use std::time::{Duration, SystemTime};

use serde_json::json;

use super::{Turn, open_on_phone};
use crate::support::devtools::Page;
use crate::support::*;

fn published_at(event: EventBuilder, time: SystemTime) -> String {
    event.string_field("time", &humantime::format_rfc3339_millis(time).to_string()).build()
}

fn heartbeat(turn: &Turn, seq: u64, time: SystemTime) -> String {
    published_at(turn.event(&format!("{}~live", turn.name), seq, "progress.status", &json!({})), time)
}

#[track_caller]
fn wait_for_states(page: &mut Page, states: &[&str]) {
    let rows = "[...document.querySelectorAll('#sessions button')]
        .map((row) => `${row.dataset.session} ${row.querySelector('.activity').textContent}`)";
    page.wait_until_true(&states.join(", "), &format!("{rows}.sort().join() === '{}'", states.join(",")));
}

#[test]
#[ignore = "needs Chromium"]
fn an_answer_without_heartbeats_is_stalled_until_one_arrives_even_if_a_filter_hides_them() {
    for link in ["", "filter=type%3Dmessage.*"] {
        let relay = Relay::start_default();
        let past = SystemTime::now() - Duration::from_secs(60);
        // A heartbeat of this time stays recent, however long the test takes.
        let future = SystemTime::now() + Duration::from_secs(600);
        let mut turns = ["alive", "dead", "ended", "plain"].map(|name| Turn::new(name, 1));
        for turn in &mut turns {
            let kinds = ["run.started", "message.user.submitted"];
            relay.publish(&kinds.map(|kind| published_at(turn.stored(kind, &json!({"text": "Hello"})), past)));
        }
        // The agent `plain` never sends heartbeats, so its silence means nothing.
        let [alive, dead, mut ended, _] = turns;
        relay.publish(&[&alive, &dead, &ended].map(|turn| heartbeat(turn, 0, past)));
        relay.publish(&[heartbeat(&alive, 1, future), published_at(ended.stored("run.finished", &json!({})), past)]);

        let mut page = open_on_phone(&relay, link);
        wait_for_states(&mut page, &["alive working", "dead stalled", "ended idle", "plain working"]);
        if link.is_empty() {
            page.screenshot_and_check_accessibility("watch-stalled-answer");
        }

        relay.publish(&[heartbeat(&dead, 1, future)]);
        wait_for_states(&mut page, &["alive working", "dead working", "ended idle", "plain working"]);
        assert_eq!(page.take_browser_errors(), Vec::<String>::new());
    }
}
