//! NATS reports another creation time for the same stream, and cursors stay valid.

use std::thread;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::cursors::client::{CursorStream, expected_replay};
use crate::nats::{JETSTREAM, Nats, set_stream_config_value};
use crate::support::wait_until;
use crate::{events, is_ready};

/// Changes the creation time on any NATS version, by storing the same records in a new stream.
fn rebuild_stream(nats: &Nats, rewrite: impl Fn(String) -> String) {
    let info = nats.request_json("$JS.API.STREAM.INFO.AEP_aep", "");
    let fetch = |seq| nats.request_json("$JS.API.STREAM.MSG.GET.AEP_aep", &json!({ "seq": seq }).to_string());
    let replies: Vec<_> = (1..=info["state"]["last_seq"].as_u64().unwrap()).map(fetch).collect();

    nats.request_json("$JS.API.STREAM.DELETE.AEP_aep", "");
    nats.request_json("$JS.API.STREAM.CREATE.AEP_aep", &info["config"].to_string());
    for message in replies.iter().map(|reply| &reply["message"]) {
        let record = String::from_utf8(STANDARD.decode(message["data"].as_str().unwrap()).unwrap()).unwrap();
        nats.request_json(message["subject"].as_str().unwrap(), &rewrite(record));
    }
}

#[test]
#[ignore = "needs nats-server"]
fn cursors_and_list_pages_survive_a_changed_creation_time() {
    // Relays before 0.6.0 do not state their stream id.
    for member in ["\"stream\":", "\"ignored\":"] {
        let nats = Nats::start();
        let mut first = nats.start_ready_relay(&[]);
        first.publish(&events("a", 0..1));
        let cursor = CursorStream::open_at_now(&first, "{}").cursor;
        let missed = events("b", 0..3);
        first.publish(&missed);
        let next = first.get("/history?limit=1").json()["next"].as_str().unwrap().to_owned();
        assert!(first.terminate().success());

        rebuild_stream(&nats, |record| record.replace("\"stream\":", member));
        let relay = nats.start_ready_relay(&[]);
        let mut stream = CursorStream::resume(&relay, "{}", &cursor);
        assert_eq!(stream.read_replay(), expected_replay(&[], &missed));
        assert_ne!(stream.cursor[3..11], cursor[3..11], "the stream id should have changed");

        if member.contains("stream") {
            assert_eq!(relay.get(&format!("/history?before={next}")).json()["sessions"][0]["session"], "a");
            let foreign = format!("{}AAAAAAAB{}", &cursor[..3], &cursor[11..]);
            assert_eq!(CursorStream::resume(&relay, "{}", &foreign).read_replay().gaps, ["unknown-cursor"]);
        }
    }
}

#[test]
#[ignore = "needs nats-server"]
fn relays_that_start_together_or_after_an_edit_and_a_restart_accept_each_others_cursors() {
    let mut nats = Nats::start();
    let mut relays = thread::scope(|scope| {
        Vec::from([(); 3].map(|()| scope.spawn(|| nats.start_ready_relay(&[]))).map(|start| start.join().unwrap()))
    });
    set_stream_config_value(&nats, "max_msgs", 1_000_000);
    nats.restart_with(JETSTREAM);
    relays.push(nats.start_ready_relay(&[]));
    wait_until("the relays have reconnected", || relays.iter().all(is_ready));

    let cursors: Vec<_> = relays.iter().map(|relay| CursorStream::open_at_now(relay, "{}").cursor).collect();
    let missed = events("s", 0..3);
    relays[0].publish(&missed);
    for relay in &relays {
        for cursor in &cursors {
            assert_eq!(CursorStream::resume(relay, "{}", cursor).read_replay(), expected_replay(&[], &missed));
        }
    }
}
