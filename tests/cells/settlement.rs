//! `settled` covers all relays of a cluster, and a relay that it did not cover confirms nothing of a moved key.

use serde_json::{Value, json};

use crate::cell_relay::*;
use crate::nats::{Nats, NatsProxy, RawClient};
use crate::support::*;

fn start(nats_url: &str, id: &str, value: &str) -> CellRelay {
    CellRelay::start_in_cluster(nats_url, value, &[("AEP_RELAY_ID", id), ("AEP_CLUSTER_PUBLISH_TIME", "60s")])
}

#[track_caller]
fn wait_until_settled(cell: &CellRelay) {
    wait_until("the cluster has settled", || cell.report()["settled"] == true);
}

/// Waits until `relay` is the only obstacle. The cluster must not be settled at any time before that.
#[track_caller]
fn wait_for_obstacle(cell: &CellRelay, relay: &str, reason: &str) {
    wait_until(&format!("{relay} is listed as {reason}"), || {
        let report = cell.report();
        assert_eq!(report["settled"], false, "{report}");
        report["unsettled"] == json!([{"relay": relay, "reason": reason}])
    });
}

fn post_status(cell: &CellRelay, session: &str) -> u16 {
    cell.relay.post_event(event(session, 0).build()).status
}

#[test]
#[ignore = "needs nats-server"]
fn a_cluster_settles_only_when_every_relay_has_the_map() {
    let nats = Nats::start();
    let [first, mut second] = ["first", "second"].map(|id| start(&nats.url(), id, WEST));
    wait_until_settled(&first);

    first.load(MOVING);
    wait_for_obstacle(&first, "second", "other-map");
    // A relay that the others wait for keeps serving.
    assert_eq!(post_status(&second, "acme/chat"), 202);

    second.load(MOVING);
    wait_until_settled(&first);
    wait_until_settled(&second);

    first.load(WEST);
    wait_for_obstacle(&first, "second", "other-map");
    assert!(second.relay.terminate().success());
    wait_until_settled(&first);
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_that_starts_without_the_mark_serves_nothing_until_it_has_it() {
    let nats = Nats::start();
    let first = start(&nats.url(), "first", MOVING);
    wait_until_settled(&first);

    let late = start(&nats.url(), "late", WEST);
    assert_eq!(post_status(&late, "acme/chat"), 503);
    wait_until("the remedy is logged", || late.relay.stderr().contains("give every relay the same map"));
    wait_until("the relay is listed", || first.report()["settled"] == false);
    wait_for_obstacle(&first, "late", "other-map");

    late.load(MOVING);
    wait_until_settled(&late);
    assert_eq!(post_status(&late, "other/chat"), 202);

    let with_mark = start(&nats.url(), "with-mark", MOVING);
    assert_eq!(post_status(&with_mark, "other/second"), 202);
    assert!(!with_mark.relay.stderr().contains("give every relay the same map"));
}

#[test]
#[ignore = "needs nats-server"]
fn relays_that_were_paused_or_cut_off_during_a_move_confirm_none_of_its_events() {
    let nats = Nats::start();
    let link = NatsProxy::start(nats.address());
    let [first, paused] = ["first", "paused"].map(|id| start(&nats.url(), id, WEST));
    let [cut_off, reloaded] = ["cut-off", "reloaded"].map(|id| start(&link.url(), id, WEST));
    [&first, &paused, &cut_off, &reloaded].into_iter().for_each(wait_until_settled);
    let mut socket = Ws::connect_with_role(&paused.relay, "emitter", "agent");

    paused.relay.signal("STOP");
    link.disconnect_all_and_reject_new();
    socket.send_text(event("acme/socket", 0).build());
    socket.send_text(r#"{"type":"ping","t":"confirm"}"#);
    let posts = [&paused, &cut_off, &reloaded].map(|cell| {
        let authorization = cell.relay.authorization_header().unwrap();
        let fields = [(authorization.0, &*authorization.1), ("Content-Type", "application/json")];
        let mut http = Http::connect(&cell.relay);
        http.send(request_bytes("POST", "/events", &fields, event("acme/post", 0).build().as_bytes()));
        http
    });

    first.load(MOVING);
    wait_until("the others are listed", || first.report()["unsettled"].as_array().is_some_and(|all| all.len() == 3));
    wait_until_settled(&first);
    first.load("east");
    wait_until_settled(&first);
    // This relay gets the map, but still has an event that its previous map admitted.
    reloaded.load(MOVING);
    reloaded.load("east");
    assert_eq!(reloaded.report()["settled"], false);

    paused.relay.signal("CONT");
    link.resume_accepting();
    assert_eq!(posts.map(|mut http| http.read_response().status), [503; 3]);
    while let Some(frame) = socket.next_frame().filter(|frame| frame.opcode != 8) {
        assert!(!String::from_utf8_lossy(&frame.payload).contains("pong"));
    }
    assert_eq!(post_status(&paused, "acme/later"), 503);

    for cell in [&paused, &cut_off] {
        cell.load(MOVING);
        cell.load("east");
    }
    for cell in [&paused, &cut_off, &reloaded] {
        wait_until_settled(cell);
        assert_eq!((post_status(cell, "acme/later"), post_status(cell, "other/chat")), (421, 202));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_relay_of_an_earlier_release_keeps_a_cluster_unsettled_even_when_it_is_silent() {
    let nats = Nats::start();
    let cell = start(&nats.url(), "new", MOVING);
    wait_until_settled(&cell);
    let mut client = RawClient::connect(&nats);
    let mut write_as = |instance: u64, number: u64, note: Value| {
        let record = format!("aep-cluster 1 {instance:016x} {number} {number}\n!{note}");
        client.request("aep.aep.log.c", record.as_bytes());
    };
    let heartbeat = json!({"beat": {"id": "old", "lag_ms": 0, "tag": 7, "stream": 0}});

    write_as(1, 0, heartbeat.clone());
    wait_until("the relay is listed", || cell.report()["settled"] == false);
    wait_for_obstacle(&cell, "old", "no-map");
    write_as(2, 0, json!({"gone": {"instance": 1}}));
    write_as(2, 1, json!({"gone": {"instance": 2}}));
    wait_for_obstacle(&cell, "old", "silent");

    write_as(1, 1, heartbeat);
    write_as(1, 2, json!({"gone": {"instance": 1}}));
    wait_until_settled(&cell);
}
