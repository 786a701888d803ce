//! A relay with a map of cells refuses every use of another cell's key, and of a moving key.

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::fixture::*;
use crate::support::http::percent_encode;
use crate::support::*;

const MAIN: &str = "sesame";
/// The token of the principal `token:one`.
const MOVER: &str = "secret-one";
const MAP: &str = "/ north\nown west\nfar east\né+ east\nleaving west moving-to east by token:one\n\
                   arriving east moving-to west by token:one\npassing east moving-to north by token:one\n";

/// A relay of the cell `west`.
struct West {
    auth: AuthRelay,
    map: PathBuf,
}

impl West {
    fn start(map: &str) -> Self {
        let files = AuthFiles::new();
        let path = files.0.join("cells.map");
        fs::write(&path, map).unwrap();
        let config = named_token_config("one", "publish = true\nread = true\nerase = true") + HS256;
        let auth = AuthRelay::start_with(files, &config, |options| {
            options.token(MAIN).env("AEP_CELL", "west").env("AEP_CELL_MAP", path.display());
            options.env("AEP_HISTORY", "on").env("AEP_POST_COMMANDS", "on").override_timeout_ms("RENEWAL_POLL", 20);
        });
        Self { auth, map: path }
    }

    fn look_up(&self, key: &str) -> Value {
        self.auth.relay.get(&path_with_query("/cells", &[("key", key)])).json()
    }

    /// Replaces the map file without a signal.
    fn write_map(&self, map: &str) {
        let next = self.map.with_extension("next");
        fs::write(&next, map).unwrap();
        fs::rename(next, &self.map).unwrap();
    }

    /// Replaces the map, and waits until `/cells` reports a settled change for the key `acme`.
    fn reassign_acme(&self, map: &str) {
        wait_until("the first map has settled", || self.look_up("acme")["settled"] == true);
        let before = self.look_up("acme");
        self.write_map(map);
        wait_until("the map has settled", || {
            let now = self.look_up("acme");
            now != before && now["settled"] == true
        });
    }

    /// Returns the number of sessions that the cell has stored. A list would omit those of other cells' keys.
    fn stored_session_count(&self) -> u64 {
        self.auth.relay.healthz_counter("sessions")
    }

    fn socket(&self, token: &str, fields: &[(&str, &str)]) -> Ws {
        Ws::from_pending_upgrade(self.auth.send_request(token, "GET /socket", fields, ""))
    }
}

/// A request line, its headers and its body.
type Request = (String, Vec<(&'static str, String)>, String);

/// Returns each kind of request that names a session, or else its key.
fn requests_naming(session: &str) -> Vec<Request> {
    let query = |line: &str, name: &str, value: &str| (path_with_query(line, &[(name, value)]), vec![], String::new());
    let post = |body: String| ("POST /events".to_owned(), vec![], body);
    let filter = json!({"session": ["own/s", session]}).to_string();
    let escaped: String = session.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
    let mut requests = vec![
        post(event(session, 1).build()),
        post(event("", 2).json_field("session", &format!("\"{escaped}\"")).build()),
        post(event(session, 3).data(&json!({"text": "x".repeat(200_000)}).to_string()).build()),
        post([event("own/batch", 1).build(), event(session, 4).build()].join("\n")),
        post(dismissal_event(session, "q").build()),
        post(command_event("control.cancel", session).build()),
        post(command_event("control.attention.respond", session).string_field("subject", "q").build()),
        query("GET /history", "session", session),
        query("GET /questions", "session", session),
        query("GET /viewers", "session", session),
        query("GET /stream", "from", &json!([{"session": session, "seq": 1}]).to_string()),
        query("GET /stream", "filter", &format!(r#"{{"session":"{escaped}"}}"#)),
        (format!("GET /history?%73ession={}", percent_encode(session)), vec![], String::new()),
        query("DELETE /history", "session", session),
    ];
    let reads = ["GET /stream", "GET /history", "GET /questions"];
    requests.extend(reads.map(|line| query(line, "filter", &filter)));
    if let Some((key, _)) = session.split_once('/') {
        requests.extend(reads.map(|line| query(line, "prefix", &format!("{key}/"))));
        requests.push((format!("GET /history?erasable=1&prefix={}/", percent_encode(key)), vec![], String::new()));
        let routed = vec![("aep-key", percent_encode(key).replace("%2B", "+"))];
        requests.extend(reads.map(|line| (line.to_owned(), routed.clone(), String::new())));
        requests.push(("GET /connections".to_owned(), routed.clone(), String::new()));
        requests.push(("POST /events".to_owned(), routed, event("own/routed", 1).build()));
    }
    requests
}

fn send(west: &West, token: &str, (line, fields, body): &Request) -> Http {
    let fields: Vec<_> = fields.iter().map(|(name, value)| (*name, value.as_str())).collect();
    west.auth.send_request(token, line, &fields, body)
}

/// Sessions that `west` refuses under [`MAP`], each with its owner, or `None` if it is moving from or to `west`.
const REFUSED: [(&str, Option<&str>); 8] = [
    ("far/s", Some("east")),
    ("é+/s/own/~live", Some("east")),
    ("passing/s", Some("east")),
    ("unlisted/s", Some("north")),
    ("own", Some("north")),
    ("own~live", Some("north")),
    ("leaving/s", None),
    ("arriving/s", None),
];

#[track_caller]
fn assert_closing(closing: &Value, owner: Option<&str>) {
    let reason = if owner.is_some() { "wrong-cell" } else { "busy" };
    assert_eq!((&closing["reason"], &closing["cell"]), (&json!(reason), &json!(owner)), "{closing}");
}

/// Asserts that the body of a cursor stream ends with `closing`.
#[track_caller]
fn assert_stream_closing(body: &[u8], owner: Option<&str>) {
    let (_, data) = str::from_utf8(body).unwrap().split_once("event: closing\ndata: ").unwrap();
    assert_closing(&serde_json::from_str(data).unwrap(), owner);
}

#[track_caller]
fn expect_closing(ws: &mut Ws, owner: Option<&str>) {
    let closing = ws.read_json();
    assert_eq!(closing["type"], "closing", "{closing}");
    assert_closing(&closing, owner);
    ws.expect_close(1013);
}

#[test]
fn every_request_that_names_a_refused_key_is_refused_and_stores_nothing() {
    let west = West::start(MAP);
    for (session, owner) in REFUSED {
        for request in requests_naming(session) {
            let response = send(&west, MAIN, &request).read_response_head();
            let expected = if owner.is_some() { (421, None) } else { (503, Some("1")) };
            assert_eq!((response.status, response.header("retry-after")), expected, "{session}: {}", request.0);
            assert_eq!(response.header("access-control-allow-origin"), Some("*"));
            assert!(request.2.is_empty() || response.closes_connection(), "a pipelined POST could overtake it");
        }

        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        write!(gzip, "{}\n{}\n{{", event("own/gzip", 1).build(), event(session, 1).build()).unwrap();
        let fields = [("Content-Type", "application/x-ndjson"), ("Content-Encoding", "gzip")];
        let error = west.auth.relay.request("POST", "/events", &fields, &gzip.finish().unwrap()).json();
        assert_closing(&json!({"reason": error["error"], "cell": error["cell"]}), owner);
        assert_eq!(error["line"], 2);

        // An `EventSource` reconnects only after a 200.
        let filter = json!({"session": session}).to_string();
        let stream = west.auth.relay.get(&path_with_query("/stream", &[("cursor", "now"), ("filter", &filter)]));
        assert_eq!(stream.status, 200);
        assert_stream_closing(&stream.body, owner);
    }
    assert_eq!(west.stored_session_count(), 0);
    assert!(west.auth.relay.metric_sum("rejected", "wrong-cell") > 0);
}

#[test]
fn a_consumer_of_the_whole_cell_resumes_although_one_of_its_sessions_has_left() {
    let west = West::start(MAP);
    for (session, _) in REFUSED {
        let from = json!([{"session": session, "seq": 1}, {"session": "own/s", "seq": 1}]).to_string();
        for request in [
            (path_with_query("GET /stream", &[("from", &from)]), vec![], String::new()),
            ("GET /stream".to_owned(), vec![("Last-Event-ID", format!("{session}:0:1"))], String::new()),
            ("GET /stream?from=[]".to_owned(), vec![("Last-Event-ID", format!("{session}:0:1"))], String::new()),
        ] {
            assert_eq!(send(&west, MAIN, &request).read_response_head().status, 200, "{session}: {}", request.0);
        }
    }
}

#[test]
fn own_keys_the_mover_and_requests_without_a_key_are_accepted() {
    let west = West::start(MAP);
    for (token, session) in [(MAIN, "own/s"), (MOVER, "leaving/s"), (MOVER, "arriving/s")] {
        for request in requests_naming(session) {
            // The mover has no grant for commands or for `/connections`.
            let is_granted = token == MAIN
                || !(request.0.ends_with("/connections")
                    || request.2.contains("attention")
                    || request.2.contains("cancel"));
            let expected: &[u16] = if is_granted { &[200, 202] } else { &[403] };
            let status = send(&west, token, &request).read_response_head().status;
            assert!(expected.contains(&status), "{session}: {} got {status}", request.0);
        }
    }
    assert_eq!(west.auth.request_status(MOVER, "GET /history?session=passing/s"), 421);

    // Only the mover at the destination may store a command without sending it, and it needs the grant.
    for (token, session, status) in [(MAIN, "own/s", 403), (MAIN, "arriving/s", 503), (MOVER, "arriving/s", 403)] {
        let command = command_event("control.cancel", session).build();
        assert_eq!(west.auth.request_and_read_response(token, "POST /events?copy=1", &command).status, status);
    }

    west.auth.relay.publish(&[agent_event("agent.presence").build()]);
    for line in ["GET /stream", "GET /history?prefix=fa", "GET /questions"] {
        assert_eq!(west.auth.request_status(MAIN, line), 200, "{line}");
        let empty = format!("{line}{}session=", if line.contains('?') { '&' } else { '?' });
        assert_eq!(west.auth.request_status(MAIN, &empty), 200, "{empty}");
    }
    for line in ["GET /healthz", "GET /events", "GET /client.js", "GET /cells?key=far", "OPTIONS /events"] {
        let status = west.auth.send_request(MAIN, line, &[("aep-key", "far")], "").read_response_head().status;
        assert!(matches!(status, 200 | 204), "{line} got {status}");
    }

    // A read without a key is refused only if the token could read nothing here.
    for (sessions, status) in [(json!(["far/*", "x"]), 421), (json!(["far/*", "own/s"]), 200), (json!("fa*"), 200)] {
        let token = token_with_grants(json!({"read": [{"filter": {"session": sessions}}]}));
        for line in ["GET /stream", "GET /history", "GET /questions"] {
            assert_eq!(west.auth.request_status(&token, line), status, "{sessions}: {line}");
        }
    }
}

#[test]
fn check_passes_in_a_cell_that_is_not_the_default() {
    let west = West::start(MAP);
    let url = format!("http://{}", west.auth.relay.address());
    let check = Options::default().token(MAIN).build_command().args(["check", "--url", &url]).output().unwrap();
    assert!(check.status.success(), "{check:?}");
}

#[test]
fn a_websocket_is_closed_at_a_refused_key_and_nothing_after_it_counts() {
    let west = West::start(MAP);
    for (session, owner) in REFUSED {
        for message in [
            event(session, 1).build(),
            event(session, 1).data(&json!({"text": "x".repeat(200_000)}).to_string()).build(),
            dismissal_event(session, "q").build(),
            command_event("control.cancel", session).build(),
            json!({"type": "subscribe", "id": "s", "filter": {"session": ["own/s", session]}}).to_string(),
            json!({"type": "subscribe", "id": "s", "from": [{"session": session, "seq": 1}]}).to_string(),
        ] {
            let mut ws = west.auth.open_websocket(MAIN, "agent");
            let messages = [message, event("own/after", 1).build(), r#"{"type":"ping","t":1}"#.to_owned()];
            ws.send(messages.map(|text| frame_bytes(true, opcode::TEXT, text.as_bytes())).concat());
            expect_closing(&mut ws, owner);
        }
    }
    for (key, owner) in [("far", Some("east")), ("leaving", None)] {
        let mut ws = west.socket(MAIN, &[("aep-key", key)]);
        ws.send_text(r#"{"type":"hello","versions":["0.1"]}"#);
        expect_closing(&mut ws, owner);
    }
    assert_eq!(west.stored_session_count(), 0);
}

#[test]
fn a_reload_closes_exactly_the_connections_of_the_key_that_it_marks_or_takes_away() {
    for (line, owner) in [("acme west moving-to east by token:one", None), ("acme east", Some("east"))] {
        let west = West::start("/ west\nfar east\n");
        let routed = [("aep-key", "acme")];
        let greeted = |token: &str, fields: &[(&str, &str)], name: &str| {
            let mut ws = west.socket(token, fields);
            ws.exchange_hello("both", name, "{}");
            ws
        };
        let granted = |key: &str| token_with_grants(json!({"publish": [{"session": [format!("{key}/*"), "own/*"]}]}));
        // Claims on several sessions make some of the connections move to the other core.
        let claimant = |session: String| {
            let mut ws = greeted(MAIN, &[], &session);
            ws.send_text(event(&session, 1).build());
            ws.sync_with_ping();
            ws
        };
        let follower = |session: &str| Ws::connect_consumer(&west.auth.relay, &json!({"session": session}).to_string());

        let mut closed = vec![greeted(MAIN, &routed, "a"), greeted(&granted("acme"), &[], "b"), follower("acme/s")];
        closed.extend((0..6).map(|number| claimant(format!("acme/{number}"))));
        closed.push(west.socket(MAIN, &routed));
        let mut open = vec![greeted(&granted("far"), &[], "c"), follower("own/s"), claimant("own/c".to_owned())];
        let mover = greeted(MOVER, &routed, "mover");
        if owner.is_some() {
            closed.push(mover)
        } else {
            open.push(mover)
        }
        let mut by_header = Sse::open_with(&west.auth.relay, "/stream", &routed);
        let mut by_prefix = west.auth.send_request(MAIN, "GET /stream?prefix=acme/&cursor=now", &[], "");
        assert_eq!(by_prefix.read_response_head().status, 200);
        let mut whole_cell = west.auth.open_stream(MAIN, &[]);

        // Without a mark, the relay gives up only a key without events. The claims outlast the erasure.
        for number in 0..6 {
            assert_eq!(west.auth.request_status(MAIN, &format!("DELETE /history?session=acme/{number}")), 200);
        }
        west.reassign_acme(&format!("/ west\nfar east\n{line}\n"));
        closed.iter_mut().for_each(|ws| expect_closing(ws, owner));
        open.iter_mut().for_each(Ws::sync_with_ping);
        assert_eq!(by_header.next_comment(), if owner.is_some() { "wrong-cell east" } else { "busy" });
        assert_stream_closing(&Vec::from_iter(std::iter::from_fn(|| by_prefix.read_chunk()).flatten()), owner);
        let later = [event("own/later", 1).build()];
        west.auth.relay.publish(&later);
        whole_cell.expect_events(&later);

        // A client that reconnects without the header does not get its claims back.
        assert!(!fetch_roster(&mut greeted(MAIN, &[], "acme/0")).contains(&json!("acme/0")));
        assert!(west.auth.relay.stderr().contains("the cell map is in force"));
    }
}

#[test]
#[ignore = "needs Python"]
fn a_map_does_not_settle_before_the_events_that_the_previous_one_admitted_are_stored() {
    for kind in ["single", "batch", "socket"] {
        let west = West::start("/ west\n");
        let mut ws = west.auth.open_websocket(MAIN, "agent");
        let history = held_thread::HeldThread::hold(&west.auth.relay, "history");
        let events = numbered_events("acme/s", 0..if kind == "batch" { 2 } else { 1 });
        let post = if kind == "socket" {
            ws.send_text(&events[0]);
            None
        } else {
            Some(west.auth.send_request(MAIN, "POST /events", &[], &events.join("\n")))
        };
        // Every core has read its input by the time that all have listed their connections twice.
        (0..2).for_each(|_| assert_eq!(west.auth.relay.get("/connections").status, 200));

        west.write_map("/ west\nacme west moving-to east by token:one\n");
        wait_until("the mark is loaded", || west.look_up("acme")["moving_to"] == "east");
        for _ in 0..20 {
            assert_eq!(west.auth.relay.get("/connections").status, 200);
            let report = west.look_up("acme");
            assert!(report["moving_to"].is_null() || report["settled"] == false, "{kind}");
        }

        drop(history);
        wait_until("the map has settled", || west.look_up("acme")["settled"] == true);
        let stored = west.auth.request_and_read_response(MOVER, "GET /history?session=acme/s", "").json();
        assert_eq!(stored["events"].as_array().unwrap().len(), events.len(), "{kind}");
        assert!(post.is_none_or(|mut post| post.read_response().status == 202));
    }
}

#[test]
fn only_a_cell_that_a_key_has_left_accepts_old_copy() {
    let lines = |key: &str| {
        ["GET /stream?live=0&from=all&prefix=", "GET /history?erasable=1&prefix=", "DELETE /history?session="]
            .map(|line| format!("{line}{key}/s&old_copy=1"))
    };
    let west = West::start("/ west\n");
    west.auth.relay.publish(&["acme/s", "own/s"].map(|session| event(session, 1).build()));
    west.reassign_acme("/ west\nacme west moving-to east by token:one\n");
    west.reassign_acme(&format!("{MAP}acme east\n"));
    let plain = AuthRelay::start_with(AuthFiles::new(), "", |options| _ = options.token(MAIN));

    for (relay, token, key) in [
        (&west.auth, MAIN, "own"),
        (&west.auth, MOVER, "leaving"),
        (&west.auth, MOVER, "arriving"),
        (&plain, MAIN, "a"),
    ] {
        for line in lines(key) {
            assert_eq!(relay.request_status(token, &line), 400, "{line}");
        }
    }
    for line in [
        "GET /history?erasable=1",
        "GET /history?erasable=1&prefix=own",
        "GET /history?erasable=1&prefix=own/&session=acme/s&old_copy=1",
        "DELETE /history?session=own/s&prefix=acme/&old_copy=1",
        "DELETE /history?session=acme/s&old_copy=0",
    ] {
        assert_eq!(west.auth.request_status(MAIN, line), 400, "{line}");
    }

    let [stream, list, erase] = lines("acme");
    let token =
        token_with_grants(json!({"read": [{"filter": {"session": "acme/*"}}], "erase": [{"session": "acme/*"}]}));
    assert_eq!(west.auth.request_status(&token_with_grants(json!({"read": true})), &erase), 403);
    let (mut old_events, _) = Sse::from_pending_response(west.auth.send_request(&token, &stream, &[], ""));
    assert_eq!(old_events.next_message().json()["session"], "acme/s");
    assert_eq!(west.auth.request_and_read_response(&token, &list, "").json()["names"], json!(["acme/s"]));
    assert_eq!(west.auth.request_and_read_response(&token, &erase, "").json()["erased"], true);
    assert_eq!(west.auth.request_and_read_response(&token, &list, "").json()["names"], json!([]));
    assert_eq!(west.auth.relay.get("/history").json()["sessions"][0]["session"], "own/s");
    assert_eq!(plain.request_status(MAIN, "GET /cells?key=a"), 404);
    assert!(plain.relay.fetch_healthz()["cell"].is_null());
}

#[test]
fn any_valid_token_can_look_up_a_key_in_a_large_map() {
    let others: String = (0..100_000).map(|number| format!("key{number} east\n")).collect();
    let west = West::start(&format!("{MAP}{others}"));
    wait_until("the map has settled", || west.look_up("own")["settled"] == true);
    let token = token_with_grants(json!({"publish": [{"session": "x"}]}));
    for (key, expected) in [
        ("key99999", json!({"cell": "west", "owner": "east", "settled": true})),
        ("far/s", json!({"cell": "west", "owner": "east", "settled": true})),
        ("unlisted", json!({"cell": "west", "owner": "north", "settled": true})),
        ("arriving", json!({"cell": "west", "owner": "east", "moving_to": "west", "settled": true})),
    ] {
        assert_eq!(west.auth.request_and_read_response(&token, &format!("GET /cells?key={key}"), "").json(), expected);
    }
    assert_eq!(west.auth.request_status("", "GET /cells?key=own"), 401);
    assert_eq!(west.auth.request_status(MAIN, "GET /cells"), 400);
    for token in ["", &token, MAIN] {
        assert_eq!(west.auth.request_and_read_response(token, "GET /healthz", "").json()["cell"], "west");
    }
}

#[test]
fn a_missing_or_invalid_map_stops_a_start_and_leaves_a_running_relay_its_previous_map() {
    let west = West::start("/ west\nacme east\n");
    let run = |arguments: &[&str]| {
        let output = Options::default().build_command().args(arguments).output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let settings = ["--cell", "new", "--cell-map", west.map.to_str().unwrap()];
    let check = [&["check-config"], &settings[..]].concat();
    assert_eq!(run(&check).0, Some(0), "a cell need not be in the map");
    for half in settings.chunks(2) {
        assert!(run(half).1.contains("set both or neither"));
    }

    for (map, cause) in [(Some(""), "default cell"), (Some("/ west\n/ west"), "line 2"), (None, "No such file")] {
        match map {
            Some(map) => west.write_map(map),
            None => fs::remove_file(&west.map).unwrap(),
        }
        for arguments in [&settings[..], &check] {
            let (status, error) = run(arguments);
            assert!(status == Some(2) && error.contains(cause), "{status:?} {error}");
        }
        let is_logged = |line: &str| line.contains("configuration not reloaded") && line.contains(cause);
        wait_until("the error is logged", || west.auth.relay.stderr().lines().any(is_logged));
        assert_eq!(west.auth.request_status(MAIN, "GET /history?session=acme/s"), 421);
    }

    west.reassign_acme("/ west\n");
    assert_eq!(west.auth.request_status(MAIN, "GET /history?session=acme/s"), 200);
}
