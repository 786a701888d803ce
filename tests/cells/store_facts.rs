//! What `/cells` reports about a cell's store, and to which tokens.

use std::fs;

use serde_json::{Value, json};

use crate::cell_relay::*;
use crate::support::*;

const MIB: u64 = 1 << 20;

fn start_history(bytes: &str) -> CellRelay {
    CellRelay::start(WEST, |options| {
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", scratch_directory("store-facts").display());
        options.env("AEP_HISTORY_BYTES", bytes).env("AEP_HISTORY_AGE", "2h").env("AEP_MAX_BODY", "600000");
        options.env("AEP_MAX_SESSIONS", "1");
    })
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

fn events_with_text(session: &str, seqs: std::ops::Range<u64>, text_bytes: usize) -> Vec<String> {
    let data = json!({"text": "x".repeat(text_bytes)}).to_string();
    seqs.map(|seq| event(session, seq).data(&data).build()).collect()
}

/// Publishes sessions as a copy does. Returns their cost, by the rules of `StorageCost`, and the bytes of their text.
fn publish_and_estimate(cell: &CellRelay, sessions: impl Iterator<Item = (String, Vec<String>)>) -> (u64, u64) {
    let cost = cell.wait_for_capacity("the store is measured", |_| true)["cost"].take();
    let page = number(&cost["page_bytes"]);
    let (mut estimate, mut all) = (0, Vec::new());
    for (name, events) in sessions {
        estimate += number(&cost["session_bytes"]) + 3 * name.len() as u64;
        for row in events.iter().map(|text| text.len() as u64 + number(&cost["event_bytes"])) {
            estimate += page.checked_div(page / row).unwrap_or(row + page / 2) + number(&cost["index_bytes"]);
        }
        all.extend(events);
    }
    all.chunks(400_000 / all[0].len()).for_each(|batch| cell.relay.publish(batch));
    (estimate, all.iter().map(|text| text.len() as u64).sum())
}

/// Checks that copies of different shapes take no more than their estimate, and over a third of it.
fn assert_costs_are_upper_estimates(start: impl Fn(usize) -> CellRelay) {
    let shapes = [(1500, 1, 0), (10, 500, 0), (10, 20, 4100), (4, 5, 50_000)];
    let copies = Vec::from_iter(shapes.into_iter().enumerate().map(|(index, (sessions, events, text_bytes))| {
        let cell = start(index);
        let before = number(&cell.wait_for_capacity("the store is measured", |_| true)["used_bytes"]);
        let names = (0..sessions).map(|number| format!("acme/user-{number}/chat"));
        let sessions = names.map(|name| (name.clone(), events_with_text(&name, 0..events, text_bytes)));
        let (estimate, text_bytes) = publish_and_estimate(&cell, sessions);
        (cell, before, estimate, text_bytes)
    }));

    for (cell, before, estimate, text_bytes) in copies {
        // An idle history writes its index after a second.
        let is_measured = |now: &Value| number(&now["oldest_age_s"]) >= 3 && number(&now["used_bytes"]) > text_bytes;
        let growth = number(&cell.wait_for_capacity("the copy is measured", is_measured)["used_bytes"]) - before;
        assert!(estimate / 3 < growth && growth <= estimate, "{growth} of {estimate} for {text_bytes} of text");
    }
}

#[test]
fn a_copy_takes_no_more_of_a_history_than_its_reported_cost() {
    assert_costs_are_upper_estimates(|_| start_history("256MiB"));
}

#[test]
fn a_full_history_takes_as_much_as_it_reports_without_losing_a_message() {
    let cell = start_history("8MiB");
    let empty = cell.wait_for_capacity("the store is measured", |_| true);
    let store = cell.report()["store"].take();
    assert_eq!((&store["kind"], &store["event_bytes_max"]), (&json!("history"), &json!(600_000)));
    assert_eq!((&empty["age_max_s"], &empty["is_full"]), (&json!(7200), &json!(false)));
    assert!((6 * MIB..8 * MIB).contains(&number(&empty["free_bytes"])) && empty["disk_free_bytes"].is_u64(), "{empty}");

    cell.relay.publish(&events_with_text("other/chat", 0..200, 500));
    let deltas = events_with_text("other/chat~live", 0..8000, 1000);
    deltas.chunks(50).for_each(|batch| cell.relay.publish(batch));
    let full = cell.wait_for_capacity("the history is full", |capacity| capacity["is_full"] == true);
    let room = number(&full["free_bytes"]) + number(&full["delta_bytes"]);
    assert!(room > 4 * MIB, "{full}");

    // An event of this size costs one eighth of a page, and its index entry.
    let text_bytes = 950 - events_with_text("acme/chat", 0..1, 0)[0].len();
    let events = events_with_text("acme/chat", 0..room / 1100, text_bytes);
    events.chunks(50).for_each(|batch| cell.relay.publish(batch));
    let used_up = |capacity: &Value| number(&capacity["delta_bytes"]) < MIB;
    cell.wait_for_capacity("the deltas have given way", used_up);
    // This leaves neither session in memory.
    cell.relay.publish(&events_with_text("other/last", 0..1, 0));
    for session in ["other/chat", "acme/chat"] {
        let oldest_page = cell.relay.get(&format!("/history?session={session}&filter=%7B%22type%22:%22x.none%22%7D"));
        assert_eq!(oldest_page.json()["evicted"], false, "{session}");
    }
}

#[test]
fn a_history_reports_erased_space_as_free_and_takes_that_much_without_losing_a_message() {
    let cell = start_history("8MiB");
    for seqs in (0..28).map(|round| 4 * round..4 * round + 4) {
        cell.relay.publish(&events_with_text("other/chat", seqs.clone(), 500));
        cell.relay.publish(&events_with_text("erased/chat", seqs, 50_000));
    }
    cell.wait_for_capacity("the history is nearly full", |capacity| number(&capacity["free_bytes"]) < 3 * MIB / 2);

    assert_eq!(cell.relay.request("DELETE", "/history?session=erased/chat", &[], b"").status, 200);

    let is_free = |capacity: &Value| number(&capacity["free_bytes"]) > 6 * MIB;
    let capacity = cell.wait_for_capacity("the erased space is free", is_free);
    assert!(number(&capacity["used_bytes"]) < MIB && capacity["is_full"] == false, "{capacity}");

    let count = number(&capacity["free_bytes"]) / (50_000 + 4096);
    events_with_text("acme/chat", 0..count, 49_000).chunks(4).for_each(|batch| cell.relay.publish(batch));
    let list = cell.relay.get("/history").json();
    let counts = Vec::from_iter(list["sessions"].as_array().unwrap().iter().map(|session| number(&session["events"])));
    assert_eq!(counts, [count, 112]);
}

#[test]
fn a_tenant_learns_where_a_key_is_but_nothing_about_the_store() {
    let own_key = "read = [{ filter = { session = 'acme/*' } }]";
    let tokens = [("tenant", own_key), ("mover", own_key), ("reader", "read = true"), ("monitor", "inspect = true")];
    let directory = scratch_directory("store-facts");
    let config = tokens.map(|(name, grants)| {
        fs::write(directory.join(name), format!("secret-{name}")).unwrap();
        format!("[[auth.token]]\nname = '{name}'\nfile = '{}/{name}'\n{grants}\n", directory.display())
    });
    fs::write(directory.join("relay.toml"), config.concat()).unwrap();
    let cell = CellRelay::start(WEST, |options| _ = options.env("AEP_CONFIG", directory.join("relay.toml").display()));

    let sees_store = |name: &str, key: &str| {
        let bearer = format!("Bearer secret-{name}");
        let request = request_bytes("GET", &format!("/cells?key={key}"), &[("Authorization", &bearer)], b"");
        let report = Http::send_on_new_connection(&cell.relay, request).1.json();
        assert_eq!(report["owner"], WEST, "{report}");
        report.get("store").is_some()
    };
    assert_eq!(tokens.map(|(name, _)| sees_store(name, "acme")), [false, false, true, true]);

    cell.load(MOVING);
    assert_eq!(tokens.map(|(name, _)| sees_store(name, "acme")), [false, true, true, true]);
    assert!(!sees_store("mover", "other"));
    let store = cell.report()["store"].take();
    assert_eq!((&store["kind"], store.get("capacity")), (&json!("memory"), None));
}

#[cfg(feature = "cluster")]
mod cluster {
    use super::*;
    use crate::nats::{JETSTREAM, Nats, ServerSandbox};

    #[test]
    #[ignore = "needs nats-server"]
    fn a_copy_takes_no_more_of_a_stream_than_its_reported_cost() {
        let nats = Nats::start();
        assert_costs_are_upper_estimates(|index| {
            let settings = [("AEP_CLUSTER_NAME", &*format!("cell{index}")), ("AEP_CLUSTER_BYTES", "16MiB")];
            CellRelay::start_in_cluster(&nats.url(), WEST, &settings)
        });
    }

    #[test]
    #[ignore = "needs nats-server"]
    fn a_cluster_reports_the_largest_event_that_it_accepts_and_when_it_is_full() {
        let nats = Nats::start_with(ServerSandbox::new(), &format!("{JETSTREAM}\nmax_payload: 65536"));
        let settings = [("AEP_CLUSTER_BYTES", "4MiB"), ("AEP_CLUSTER_AGE", "1h")];
        let cell = CellRelay::start_in_cluster(&nats.url(), WEST, &settings);
        let empty = cell.wait_for_capacity("the stream is measured", |_| true);
        assert_eq!((&empty["age_max_s"], &empty["is_full"]), (&json!(3600), &json!(false)));
        assert!((3 * MIB..4 * MIB).contains(&number(&empty["free_bytes"])), "{empty}");

        let largest = number(&cell.report()["store"]["event_bytes_max"]) as usize;
        let text_bytes = largest - events_with_text("acme/chat", 0..1, 0)[0].len();
        assert_eq!(cell.relay.post_event(&events_with_text("acme/chat", 0..1, text_bytes + 1)[0]).status, 413);
        cell.relay.publish(&events_with_text("acme/chat", 0..1, text_bytes));

        events_with_text("other/chat", 0..90, 50_000).chunks(10).for_each(|batch| cell.relay.publish(batch));
        let full = cell.wait_for_capacity("the stream is full", |capacity| capacity["is_full"] == true);
        assert_eq!((&full["free_bytes"], &full["delta_bytes"]), (&json!(0), &json!(0)));
    }
}
