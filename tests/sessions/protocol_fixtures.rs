//! The protocol's public fixtures. Each is posted whole to a fresh relay.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::harness::{Server, Stream, to_ndjson};
use crate::interoperability::to_v02_envelope;
use crate::support::{require, wait_until};

/// Returns the name and text of every fixture.
fn read_protocol_fixtures() -> Vec<(String, String)> {
    let directory = require::test_data_path("sessions");
    let paths = std::fs::read_dir(&directory).expect("the directory").map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "ndjson"));
    let fixture = |path: PathBuf| {
        let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
        (name, std::fs::read_to_string(&path).unwrap())
    };
    let fixtures: Vec<_> = files.map(fixture).collect();
    assert!(fixtures.len() >= 7, "all of them: {fixtures:?}");
    fixtures
}

#[test]
#[ignore = "needs test data"]
fn every_event_of_every_fixture_is_accepted_in_both_versions() {
    for (name, text) in read_protocol_fixtures() {
        let server = Server::start_default();
        let converted: Vec<_> = text
            .lines()
            .filter(|line| !line.is_empty())
            .map(|line| to_v02_envelope(serde_json::from_str(line).unwrap()))
            .collect();
        for (session, body) in [("old", text), ("new", to_ndjson(&converted))] {
            let _stream = Stream::open_for_new_session(&server, session);
            let mut outcome = server.post_and_read_result_json(session, body);
            outcome.as_object_mut().unwrap().remove("unmatched");
            assert_eq!(outcome, json!({"accepted": converted.len(), "rejected": 0, "errors": []}), "{name}");
        }
    }
}

#[test]
#[ignore = "needs test data"]
fn the_end_to_end_fixture_leaves_one_pending_one_acked_and_one_dead_letter() {
    let (_, text) = read_protocol_fixtures().into_iter().find(|(name, _)| name == "delivery-e2e").unwrap();
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    assert_eq!(server.post_and_read_result_json("s", text)["rejected"], 0);
    let stats = || server.get("/aep/api/stats").json();
    let counts = |stats: &Value| ["pending", "acknowledged", "deadLettered"].map(|name| stats[name].as_u64());
    wait_until("one event of each kind", || counts(&stats()) == [Some(1); 3]);
}
