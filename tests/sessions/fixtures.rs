//! The protocol's public fixtures. Each is posted whole to a fresh relay.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::client::{Server, Stream, lines};
use crate::support::{require, wait_until};
use crate::wire::v02;

/// Returns the name and text of every fixture.
fn fixtures() -> Vec<(String, String)> {
    let directory = require::data_path("sessions");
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
    for (name, text) in fixtures() {
        let server = Server::plain();
        let converted: Vec<_> =
            text.lines().filter(|line| !line.is_empty()).map(|line| v02(serde_json::from_str(line).unwrap())).collect();
        for (session, body) in [("old", text), ("new", lines(&converted))] {
            let _stream = Stream::first(&server, session);
            let mut outcome = server.outcome(session, body);
            outcome.as_object_mut().unwrap().remove("unmatched");
            assert_eq!(outcome, json!({"accepted": converted.len(), "rejected": 0, "errors": []}), "{name}");
        }
    }
}

#[test]
#[ignore = "needs test data"]
fn the_end_to_end_fixture_ends_with_one_of_each() {
    let (_, text) = fixtures().into_iter().find(|(name, _)| name == "delivery-e2e").unwrap();
    let server = Server::plain();
    let mut stream = Stream::first(&server, "s");
    server.subscribe("s", &mut stream, json!({"types": ["task.*"], "delivery_mode": "at_least_once"}));
    assert_eq!(server.outcome("s", text)["rejected"], 0);
    let stats = || server.get("/aep/api/stats").json();
    let counts = |stats: &Value| ["pending", "acknowledged", "deadLettered"].map(|name| stats[name].as_u64());
    wait_until("one event of each kind", || counts(&stats()) == [Some(1); 3]);
}
