//! A read that names no key gets only the keys that the cell owns, whatever else its store holds.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::support::*;

const MAIN: &str = "sesame";
const MOVER: &str = "secret-mover";
/// A token that may read the keys `acme` and `able`.
const TWO_KEYS: &str = "secret-two-keys";
const LEAVING: &str = "west moving-to east by token:mover";
const ARRIVING: &str = "east moving-to west by token:mover";

type Parameters<'a> = &'a [(&'a str, &'a str)];

/// A relay of the default cell `west`.
struct West {
    relay: Relay,
    directory: PathBuf,
}

impl West {
    /// Starts the relay with `placement` for the key `acme`.
    fn start(placement: &str, settings: Parameters<'_>) -> Self {
        let directory = scratch_directory("keyless-reads");
        let mut config = String::new();
        for (name, token, grants) in [
            ("mover", MOVER, "publish = true\nread = true\ncommand = true"),
            ("two", TWO_KEYS, r#"read = [{ filter = { session = ["acme/*", "able/*"] } }]"#),
        ] {
            let file = directory.join(name);
            fs::write(&file, token).unwrap();
            config += &format!("[[auth.token]]\nname = '{name}'\nfile = '{}'\n{grants}\n", file.display());
        }
        fs::write(directory.join("relay.toml"), config).unwrap();
        fs::write(directory.join("map"), format!("/ west\nacme {placement}\n")).unwrap();

        let relay = Relay::start(|options| {
            options.token(MAIN).env("AEP_CELL", "west");
            for (name, file) in [("AEP_CELL_MAP", "map"), ("AEP_CONFIG", "relay.toml"), ("AEP_DATA_DIR", "data")] {
                options.env(name, directory.join(file).display());
            }
            settings.iter().for_each(|(name, value)| _ = options.env(name, value));
        });
        wait_until("the relay serves reads", || relay.get("/history").status == 200);
        Self { relay, directory }
    }

    /// Loads each of these placements of `acme` in turn.
    fn place(&self, placements: &[&str]) {
        for placement in placements {
            fs::write(self.directory.join("next"), format!("/ west\nacme {placement}\n")).unwrap();
            fs::rename(self.directory.join("next"), self.directory.join("map")).unwrap();
            let applied = || self.relay.stderr().matches("the cell map is in force").count();
            wait_until("the previous map is in force", || applied() > 0);
            let before = applied();
            self.relay.reload();
            wait_until("the map is in force", || applied() > before);
        }
    }

    fn send(&self, token: &str, method: &str, target: &str, body: &str) -> Http {
        let bearer = format!("Bearer {token}");
        let fields = [("Authorization", &*bearer), ("Content-Type", "application/x-ndjson")];
        let mut http = Http::connect(&self.relay);
        http.send(request_bytes(method, target, &fields, body.as_bytes()));
        http
    }

    fn publish_copy(&self, events: &[String]) {
        assert_eq!(self.send(MOVER, "POST", "/events?copy=1", &events.join("\n")).read_response().status, 202);
    }

    /// Returns the session of each item on all pages of `/history` or `/questions`.
    fn list(&self, token: &str, path: &str, parameters: Parameters<'_>) -> Vec<String> {
        let (mut sessions, mut before) = (Vec::new(), String::new());
        loop {
            let target = path_with_query(path, &[parameters, &[("before", &before)]].concat());
            let page = self.send(token, "GET", &target, "").read_response().json();
            let items = page["sessions"].as_array().or(page["questions"].as_array()).expect(&target);
            sessions.extend(items.iter().map(|item| summarize(item.get("event").unwrap_or(item)).unwrap()));
            let Some(next) = page["next"].as_str() else { return sessions };
            before = next.to_owned();
        }
    }

    /// Returns the [summaries](summarize) of a replay without live events, sorted and without repetitions.
    fn replay(&self, token: &str, parameters: Parameters<'_>) -> Vec<String> {
        let target = path_with_query("/stream", &[parameters, &[("live", "0")]].concat());
        let (stream, _) = Sse::from_pending_response(self.send(token, "GET", &target, ""));
        let mut summaries = Vec::from_iter(summarize_stream(stream));
        summaries.sort();
        summaries.dedup();
        summaries
    }

    fn cursor(&self) -> String {
        self.relay.get("/history?limit=0").json()["cursor"].as_str().unwrap().to_owned()
    }
}

impl Drop for West {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Returns an event's session, or `gap` for that notice. Returns `None` for any other message.
fn summarize(message: &Value) -> Option<String> {
    match message["session"].as_str() {
        Some(session) => Some(session.to_owned()),
        None => (message["reason"] == "evicted").then(|| "gap".to_owned()),
    }
}

/// Returns the summaries of a stream's messages. `Sse` cannot parse a stream with cursors.
fn summarize_stream(mut stream: Sse) -> impl Iterator<Item = String> {
    std::iter::from_fn(move || stream.read_chunk()).flat_map(|chunk| {
        Vec::from_iter(str::from_utf8(&chunk).unwrap().lines().filter_map(|line| match line.strip_prefix("data: ") {
            Some(data) => summarize(&serde_json::from_str(data).unwrap()),
            None => Some(format!("exhausted {}", line.strip_prefix(": replay-exhausted ")?.split_once(' ')?.0)),
        }))
    })
}

/// Returns the summaries before the next one that equals `last`.
#[track_caller]
fn read_until(last: &str, summaries: &mut dyn Iterator<Item = String>) -> Vec<String> {
    let next = || summaries.next().expect("the stream is open");
    std::iter::repeat_with(next).take_while(|summary| summary != last).collect()
}

fn question(session: &str, seq: u64) -> String {
    event(session, seq).kind("attention.requested").data(r#"{"kind":"permission","prompt":"ok?"}"#).build()
}

fn check_every_keyless_read(settings: Parameters<'_>) {
    let west = West::start("west", settings);
    let cursor = west.cursor();
    for session in ["able/s", "acme/s", "plain"] {
        west.relay.publish(&[event(session, 0).build(), question(session, 1)]);
    }
    let positions = json!([{"session": "acme/s", "seq": 0}, {"session": "able/s", "seq": 0}]).to_string();
    let questions = r#"{"type":"attention.*"}"#;

    // The source shows a marked key, so a cancelled move hides nothing.
    for placement in [LEAVING, "west", LEAVING, "east"] {
        west.place(&[placement]);
        let has_left = placement == "east";
        let expected = |all: &[&'static str], notice: Option<&'static str>| {
            let shown = all.iter().copied().filter(|session| !has_left || *session != "acme/s");
            Vec::from_iter(shown.chain(notice.filter(|_| has_left)))
        };

        for (token, scope) in [(MAIN, ("prefix", "a")), (TWO_KEYS, ("prefix", "")), (MOVER, ("prefix", "a"))] {
            let both = ["able/s", "acme/s"];
            for more in [("limit", "1"), ("filter", questions)] {
                for path in ["/history", "/questions"] {
                    let mut listed = west.list(token, path, &[scope, more]);
                    listed.sort();
                    assert_eq!(listed, expected(&both, None), "{placement}: {token} {path} {more:?}");
                }
            }
            for (start, notice) in [
                (("from", "all"), None),
                (("filter", questions), None),
                (("cursor", "start"), None),
                (("cursor", &*cursor), Some("gap")),
                (("from", &*positions), Some("exhausted acme/s")),
            ] {
                assert_eq!(west.replay(token, &[scope, start]), expected(&both, notice), "{placement}: {start:?}");
            }
        }
        assert_eq!(west.replay(MAIN, &[]), expected(&["able/s", "acme/s", "plain"], None));

        for (start, notice) in [(json!({"from": "all"}), None), (json!({"cursor": cursor}), Some("gap"))] {
            let mut ws = Ws::connect_with_role(&west.relay, "consumer", "watcher");
            ws.subscribe("s", start.to_string().trim_matches(['{', '}']));
            // Owners replay in any order, so the end of one session does not show the end of the replay.
            let mut missing = expected(&["able/s", "acme/s", "plain"], notice);
            let allowed = missing.clone();
            while !missing.is_empty() {
                let Some(summary) = summarize(&ws.read_json()) else { continue };
                assert!(allowed.contains(&&*summary), "{placement}: {summary}");
                missing.retain(|other| *other != summary);
            }
        }
    }

    // The prefix leaves this token only the moved key, which the request has not named.
    assert_eq!(west.replay(TWO_KEYS, &[("prefix", "ac")]), [""; 0]);
    assert_eq!(west.list(TWO_KEYS, "/history", &[("prefix", "ac")]), [""; 0]);
    assert_eq!(west.replay(MAIN, &[("cursor", &west.cursor())]), [""; 0]);
    let digest = |target| west.relay.get(target).json()["digest"].clone();
    assert_eq!(digest("/questions?digest=all&prefix=a"), digest("/questions?prefix=able/"));
    assert_eq!(west.replay(TWO_KEYS, &[("prefix", "acme/"), ("old_copy", "1")]), ["acme/s"]);
}

#[test]
fn keyless_reads_of_buffers_omit_a_key_once_it_has_left() {
    check_every_keyless_read(&[]);
}

#[test]
fn keyless_reads_of_a_history_omit_a_key_once_it_has_left() {
    // Memory holds two of the three sessions, so the replays need the disk.
    check_every_keyless_read(&[("AEP_HISTORY", "on"), ("AEP_MAX_SESSIONS", "2")]);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn keyless_reads_of_a_cluster_omit_a_key_once_it_has_left() {
    let nats = crate::nats::Nats::start();
    check_every_keyless_read(&[("AEP_CLUSTER_URL", &nats.url())]);
}

fn check_paging_among_moved_sessions(settings: Parameters<'_>) {
    let west = West::start("west", settings);
    for group in 0..3 {
        west.relay.publish(&Vec::from_iter((0..700).map(|number| event(&format!("acme/{group}-{number}"), 0).build())));
        west.relay.publish(&[event(&format!("able/{group}"), 0).build()]);
    }
    west.relay.publish(&[event("acme/newest", 0).build()]);
    west.place(&[LEAVING, "east"]);

    for page in [&[("limit", "1")][..], &[("limit", "2"), ("prefix", "a")], &[]] {
        assert_eq!(west.list(MAIN, "/history", page), ["able/2", "able/1", "able/0"], "{page:?}");
    }
    assert_eq!(west.replay(MAIN, &[]), ["able/0", "able/1", "able/2"]);
}

#[test]
fn paging_ends_and_is_complete_if_most_sessions_have_left() {
    check_paging_among_moved_sessions(&[("AEP_MAX_SESSIONS", "5000")]);
    check_paging_among_moved_sessions(&[("AEP_HISTORY", "on")]);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn paging_in_a_cluster_ends_and_is_complete_if_most_sessions_have_left() {
    let nats = crate::nats::Nats::start();
    check_paging_among_moved_sessions(&[("AEP_CLUSTER_URL", &nats.url())]);
}

#[test]
fn a_destination_shows_a_copy_only_after_the_key_is_assigned_and_then_notifies_cursors() {
    for outcome in ["west", "east"] {
        let west = West::start("east", &[("AEP_HISTORY", "on")]);
        let mut plain = summarize_stream(Sse::open(&west.relay, "/stream"));
        let mut with_cursor = summarize_stream(Sse::open(&west.relay, "/stream?cursor=now"));
        let mut ws = Ws::connect_consumer(&west.relay, "{}");
        west.place(&[ARRIVING]);
        let (mut mover, _) = Sse::from_pending_response(west.send(MOVER, "GET", "/stream?prefix=acme/", ""));

        let copy = [event("acme/s", 0).build(), question("acme/s", 1)];
        west.publish_copy(&copy);
        mover.expect_events(&copy);
        let visible = |token, named: Parameters<'_>| {
            [west.list(token, "/history", named), west.list(token, "/questions", named), west.replay(token, named)]
        };
        assert_eq!(visible(MAIN, &[]), [[""; 0]; 3]);
        assert_eq!(visible(MOVER, &[("prefix", "acme/")]), [["acme/s"]; 3]);
        assert_eq!(visible(MOVER, &[("filter", r#"{"session":"acme/s"}"#)]), [["acme/s"]; 3]);
        assert_eq!(west.list(MOVER, "/questions", &[("session", "acme/s")]), ["acme/s"]);

        // The streams stay open, and get the key's new events if it has arrived.
        west.place(&[outcome]);
        let has_arrived = outcome == "west";
        let next = if has_arrived { "acme/new" } else { "able/new" };
        west.relay.publish(&[event(next, 0).build()]);
        assert_eq!(read_until(next, &mut plain), [""; 0]);
        assert_eq!(ws.read_json()["session"], next);
        let notices = read_until(next, &mut with_cursor);
        assert_eq!(notices, Vec::from_iter(has_arrived.then_some("gap")));
        assert!(visible(MAIN, &[]).iter().all(|sessions| sessions.contains(&"acme/s".to_owned()) == has_arrived));

        if has_arrived {
            // The first subscription matches the copy, but has not delivered it.
            ws.subscribe("again", r#""filter":{"session":"acme/s"},"from":"all""#);
            ws.expect_messages(&copy);
        }
    }
}

#[test]
fn a_running_replay_stops_sending_a_key_that_leaves_and_reports_the_gap() {
    let west = West::start("west", &[("AEP_HISTORY", "on")]);
    let cursor = west.cursor();
    let data = json!({"text": "x".repeat(50_000)}).to_string();
    let count = 300;
    (0..count).for_each(|seq| west.relay.publish(&[event("acme/s", seq).data(&data).build()]));

    let mut stream = summarize_stream(Sse::open_with_small_buffer(&west.relay, &[("cursor", &cursor)]));
    read_until("acme/s", &mut stream);
    west.place(&[LEAVING, "east"]);

    let queued = read_until("gap", &mut stream);
    assert!(queued.len() < count as usize - 1, "the replay had ended");
    west.relay.publish(&[event("able/s", 0).build()]);
    assert_eq!(read_until("able/s", &mut stream), [""; 0]);
}

#[test]
#[cfg(feature = "cluster")]
#[ignore = "needs nats-server"]
fn a_relay_withholds_the_live_events_that_a_peer_with_another_map_accepts() {
    let nats = crate::nats::Nats::start();
    let [current, outdated] = ["east", "west"].map(|owner| West::start(owner, &[("AEP_CLUSTER_URL", &nats.url())]));
    let mut plain = summarize_stream(Sse::open(&current.relay, "/stream"));
    let mut with_cursor = summarize_stream(Sse::open(&current.relay, "/stream?cursor=now"));

    outdated.relay.publish(&numbered_events("acme/s", 0..3));
    assert_eq!(read_until("gap", &mut with_cursor), [""; 0]);
    outdated.relay.publish(&[event("able/s", 0).build()]);
    for stream in [&mut plain, &mut with_cursor] {
        assert_eq!(read_until("able/s", stream), [""; 0]);
    }
}
