//! Two cells of any kind, and a key with everything that a move must keep. The cluster's suite uses this too.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

use crate::support::*;

pub const MOVER: &str = "secret-mover";
pub const TO_EAST: &str = "west moving-to east by token:mover";
pub const TO_WEST: &str = "east moving-to west by token:mover";
pub const ALL_GRANTS: &str = "publish = true\nread = true\ncommand = true\nerase = true";
/// Begins the id of a question whose event the first cell evicts.
const EVICTED_QUESTION: &str = "evicted-question";

pub struct TestCell {
    pub relay: Relay,
    pub directory: PathBuf,
    settings: Vec<(String, String)>,
}

impl TestCell {
    /// Starts a cell in which `west` owns every key. It has a history unless `settings` name a cluster.
    pub fn start(name: &str, settings: &[(&str, &str)]) -> Self {
        let directory = scratch_directory("moved-key");
        let path = |file| directory.join(file).display().to_string();
        fs::write(path("map"), "/ west\nbystander east\n").unwrap();
        fs::write(path("mover"), MOVER).unwrap();
        write_mover_grants(&directory, ALL_GRANTS);

        let has_history = settings.iter().all(|(name, _)| *name != "AEP_CLUSTER_URL");
        let (map, config, data) = (path("map"), path("relay.toml"), path("data"));
        let mut all = vec![("AEP_CELL", name), ("AEP_CELL_MAP", &map), ("AEP_CONFIG", &config)];
        // A cluster keeps events for a day too.
        let history = [("AEP_HISTORY", "on"), ("AEP_DATA_DIR", &*data), ("AEP_HISTORY_AGE", "1d")];
        all.extend(history.into_iter().filter(|_| has_history));
        let settings =
            Vec::from_iter(all.iter().chain(settings).map(|(name, value)| ((*name).into(), (*value).into())));
        Self { relay: start_relay(&settings), directory, settings }
    }

    /// Starts a further relay with this cell's settings, and with `more`.
    pub fn start_relay(&self, more: &[(&str, &str)]) -> Relay {
        let more = more.iter().map(|(name, value)| ((*name).into(), (*value).into()));
        start_relay(&Vec::from_iter(self.settings.iter().cloned().chain(more)))
    }

    pub fn restart(&mut self) {
        self.restart_with(&[]);
    }

    pub fn restart_with(&mut self, more: &[(&str, &str)]) {
        assert!(self.relay.terminate().success());
        self.relay = self.start_relay(more);
    }

    /// Loads a map with this value for `acme`.
    pub fn assign(&self, value: &str) {
        fs::write(self.directory.join("map"), format!("/ west\nbystander east\nacme {value}\n")).unwrap();
        self.relay.reload();
        wait_until("the map is applied", || self.relay.get("/cells?key=acme").json()["settled"] == true);
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.relay.address())
    }

    /// Publishes to another key of `west` until `is_done`.
    pub fn fill_until(&self, is_done: impl Fn() -> bool) {
        let data = json!({"text": "x".repeat(100_000)}).to_string();
        let mut seqs = 0..;
        wait_until("the store has evicted the events", || {
            self.relay.publish(&[event("filler/s", seqs.next().unwrap()).data(&data).build()]);
            is_done()
        });
    }

    /// Returns what the cell last measured of its store.
    pub fn capacity(&self) -> Value {
        self.relay.get("/cells?key=acme").json()["store"]["capacity"].take()
    }

    /// Makes a key fit again after [`Self::fill_until`].
    fn make_room(&mut self) {
        if self.directory.join("data/history.db").exists() {
            self.restart_with(&[("AEP_HISTORY_BYTES", "16MiB")]);
        } else {
            assert_eq!(self.relay.request("DELETE", "/history?session=filler/s", &[], b"").status, 200);
        }
        wait_until("the cell reports the room", || self.capacity()["free_bytes"].as_u64() > Some(2 << 20));
    }
}

impl Drop for TestCell {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn start_relay(settings: &[(String, String)]) -> Relay {
    Relay::start(|options| {
        options.token("sesame");
        settings.iter().for_each(|(name, value)| _ = options.env(name, value));
    })
}

pub fn write_mover_grants(directory: &std::path::Path, grants: &str) {
    let config = format!("[[auth.token]]\nname = 'mover'\nfile = '{}/mover'\n{grants}\n", directory.display());
    fs::write(directory.join("relay.toml"), config).unwrap();
}

pub fn assign(cells: [&TestCell; 2], value: &str) {
    cells.into_iter().for_each(|cell| cell.assign(value));
}

pub fn move_command(from: &str, to: &str, flags: &[&str]) -> Command {
    let mut command = Command::new(Relay::binary_path());
    command.env_clear().env("AEP_TOKEN", MOVER).args(["move", "acme", "--from", from, "--to", to]).args(flags);
    command
}

pub fn run_move(from: &TestCell, to: &TestCell, flags: &[&str]) -> Output {
    move_command(&from.url(), &to.url(), flags).output().unwrap()
}

#[track_caller]
pub fn expect_moved(from: &TestCell, to: &TestCell, flags: &[&str]) -> String {
    let output = run_move(from, to, flags);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub fn expect_refusal(output: Output, reason: &str) {
    let notices = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && notices.contains(reason), "{}: {notices}", output.status);
}

pub fn large_events(session: &str, count: u64, bytes: usize) -> Vec<String> {
    let data = json!({"text": "x".repeat(bytes)}).to_string();
    (0..count).map(|seq| event(session, seq).data(&data).build()).collect()
}

pub fn request_as_mover(cell: &TestCell, method: &str, target: &str, body: &str) -> Response {
    let bearer = format!("Bearer {MOVER}");
    let fields = [("Authorization", &*bearer), ("Content-Type", "application/x-ndjson")];
    Http::send_on_new_connection(&cell.relay, request_bytes(method, target, &fields, body.as_bytes())).1
}

pub fn question(session: &str, seq: u64, id: &str) -> String {
    event(session, seq).kind("attention.requested").id(id).data(r#"{"kind":"permission","prompt":"ok?"}"#).build()
}

/// Returns the events and notices of a stream without live events.
pub fn replay(relay: &Relay, parameters: &[(&str, &str)]) -> Vec<String> {
    let text = |(Message::Event { data: text, .. } | Message::Comment(text))| text;
    Sse::replay(relay, parameters).into_iter().map(text).collect()
}

pub fn history(relay: &Relay, session: &str) -> Value {
    relay.get(&path_with_query("/history", &[("session", session), ("limit", "1000")])).json()
}

/// Returns what clients can read of `acme`, apart from the events that only an open question has kept.
pub fn readable_state(relay: &Relay) -> Value {
    let list = |target: &str, member: &str| relay.get(target).json()[member].as_array().unwrap().clone();
    let names = list("/history?erasable=1&prefix=acme/", "names");
    let mut names = Vec::from_iter(names.iter().map(|name| name.as_str().unwrap()));
    names.sort_unstable();
    names.dedup();

    let sessions = names.into_iter().map(|name| {
        let mut events = replay(relay, &[("filter", &json!({"session": name}).to_string())]);
        events.retain(|text| !text.contains(EVICTED_QUESTION));
        events.iter_mut().filter(|text| text.len() > 1000).for_each(|text| *text = text.replace("xxxxxxxx", ""));
        let page = history(relay, name);
        json!({"session": name, "events": events, "evicted": page["evicted"], "last": page["last"]})
    });
    let mut questions =
        Vec::from_iter(list("/questions?prefix=acme/", "questions").iter().map(|it| it["event"].clone()));
    questions.sort_by_key(Value::to_string);
    json!({"sessions": Vec::from_iter(sessions), "questions": questions})
}

/// Returns the sessions of `acme` that have never asked a question, in the order of their list.
fn sessions_by_recency(relay: &Relay) -> Vec<Value> {
    let list = relay.get("/history?prefix=acme/").json();
    let names = list["sessions"].as_array().unwrap().iter().map(|entry| entry["session"].clone());
    names.filter(|name| !name.as_str().unwrap().contains("asked")).collect()
}

/// Publishes a session whose command, and the agent's answer, are followed by more events than a store compares.
pub fn publish_session_with_command(relay: &Relay, session: &str) -> Ws {
    let mut agent = Ws::connect_with_role(relay, "emitter", "coder");
    agent.send_text(event(session, 0).build());
    agent.send_text(r#"{"type":"ping"}"#);
    assert_eq!(agent.read_json()["type"], "pong");

    let command = command_event("control.cancel", session).id("stop").build();
    let mut user = Ws::connect_with_role(relay, "consumer", "user");
    user.send_text(&command);
    agent.expect_messages(&[&command]);
    wait_until("the command is stored", || history(relay, session)["events"][1]["id"] == "stop");

    relay.publish(&[event(session, 1).kind("control.accepted").string_field("cause", "stop").build()]);
    relay.publish(&numbered_events(session, 2..300));
    agent
}

fn publish_key_with_losses(west: &TestCell) {
    let relay = &west.relay;
    relay.publish(&[numbered_events("acme/gone", 0..3), numbered_events("acme/trimmed", 0..3)].concat());
    relay.publish(&[question("acme/asked", 0, EVICTED_QUESTION), event("acme/asked", 1).build()]);
    relay.publish(&[question("acme/only asked", 0, EVICTED_QUESTION), event("acme/turns", 0).epoch(1).build()]);
    west.fill_until(|| {
        ["acme/turns", "acme/only asked"].iter().all(|name| history(relay, name)["events"] == json!([]))
    });

    relay.publish(&numbered_events("acme/trimmed", 3..6));
    relay.publish(&numbered_events("acme/asked", 2..3));
    relay.publish(&[event("acme/turns", 0).epoch(2).build()]);
    publish_session_with_command(relay, "acme/chat");
    relay.publish(&numbered_events("acme/chat~live", [0, 2, 1].into_iter()));
    relay.publish(&[
        question("acme/questions", 0, "answered"),
        question("acme/questions", 1, "dismissed"),
        question("acme/questions", 2, "open"),
        event("acme/questions", 3).kind("attention.answered").string_field("subject", "answered").build(),
        dismissal_event("acme/questions", "dismissed").string_field("desk", "support").build(),
    ]);
    let unusual = r#"{"big":12345678901234567890123,"text":"\u00e9 é \ud83d\ude00"}"#;
    relay.publish(&[
        event("acme/é &?", 7).capture("full").data(unusual).build_with_separators(" : ", " , "),
        event("acme/é &?", 8).data(&json!({"text": "x".repeat(600_000)}).to_string()).build(),
    ]);
}

/// Returns the events of a resume by position, or `None` if it gets a notice.
fn resume_at(relay: &Relay, session: &str, epoch: u64, seq: u64) -> Option<Vec<String>> {
    let messages = replay(relay, &[("from", &json!([{"session": session, "epoch": epoch, "seq": seq}]).to_string())]);
    (!messages.iter().any(|text| text.starts_with("replay-exhausted"))).then_some(messages)
}

/// Checks which resumes by position get a notice.
#[track_caller]
pub fn assert_losses_are_reported(relay: &Relay) {
    for (session, epoch, seq, has_gap) in [
        ("acme/gone", 0, 1, true),
        ("acme/gone", 0, 2, false),
        ("acme/trimmed", 0, 1, true),
        ("acme/trimmed", 0, 2, false),
        ("acme/asked", 0, 0, true),
        ("acme/turns", 0, 5, true),
        ("acme/turns", 2, 0, false),
        ("acme/chat", 0, 0, false),
    ] {
        assert_eq!(resume_at(relay, session, epoch, seq).is_none(), has_gap, "{session} {epoch}:{seq}");
    }
}

pub fn current_cursor(relay: &Relay) -> String {
    relay.get("/history?limit=0").json()["cursor"].as_str().unwrap().to_owned()
}

/// Returns the gap notices and the number of events of a resume.
pub fn resume(relay: &Relay, prefix: &str, cursor: &str) -> (Vec<String>, usize) {
    let query = [("prefix", prefix), ("cursor", cursor), ("live", "0")];
    let text = relay.get(&path_with_query("/stream", &query)).text();
    let reasons = text.split("event: gap\ndata: ").skip(1).map(|rest| rest.lines().next().unwrap().to_owned());
    (reasons.collect(), text.matches(r#"data: {"aep""#).count())
}

/// Moves `acme` with all kinds of events from `west` to `east` and back. `west` must have a size limit of 4 MiB.
/// `check_other_relays` gets the key's state while `east` owns it.
pub fn move_there_and_back(
    west: &mut TestCell,
    east: &mut TestCell,
    check_other_relays: impl FnOnce(&TestCell, &Value),
) {
    publish_key_with_losses(west);
    let others = [(&*west, "acme-2/s"), (west, "acme"), (east, "bystander/s")];
    others.iter().for_each(|(cell, name)| cell.relay.publish(&numbered_events(name, 0..2)));
    let (state, order) = (readable_state(&west.relay), sessions_by_recency(&west.relay));
    assert_eq!(state["questions"].as_array().unwrap().len(), 3, "{state}");
    assert_losses_are_reported(&west.relay);
    let [west_cursor, bystander_cursor] = [&*west, east].map(|cell| current_cursor(&cell.relay));

    assign([west, east], TO_EAST);
    assert_eq!(expect_moved(west, east, &[]), "copied and verified acme: 7 sessions, 316 events\n");
    east.restart();
    expect_moved(west, east, &[]);
    assign([west, east], "east");
    assert_eq!((readable_state(&east.relay), sessions_by_recency(&east.relay)), (state.clone(), order));
    assert_losses_are_reported(&east.relay);
    assert_eq!(resume(&east.relay, "acme/", &west_cursor).0, [r#"{"reason":"unknown-cursor"}"#]);
    assert_eq!(resume(&east.relay, "bystander/", &bystander_cursor), (vec![], 0));
    check_other_relays(east, &state);

    east.relay.publish(&[numbered_events("acme/gone", 3..4), numbered_events("acme/chat", 300..301)].concat());
    assert!(expect_moved(west, east, &["--remove-old-copy"]).contains("erased acme/gone\n"));
    assert_eq!(west.relay.get("/history?erasable=1&old_copy=1&prefix=acme/").json()["names"], json!([]));
    let (state, east_cursor) = (readable_state(&east.relay), current_cursor(&east.relay));

    west.make_room();
    assign([west, east], TO_WEST);
    expect_moved(east, west, &[]);
    assign([west, east], "west");
    assert_eq!(readable_state(&west.relay), state);
    assert_losses_are_reported(&west.relay);
    for cursor in [west_cursor, east_cursor] {
        let (gaps, events) = resume(&west.relay, "acme/", &cursor);
        assert!(!gaps.is_empty() && events == 320, "{gaps:?} {events}");
    }

    expect_moved(east, west, &["--remove-old-copy"]);
    for (cell, name) in [(&*west, "acme-2/s"), (west, "acme"), (east, "bystander/s")] {
        assert_eq!(history(&cell.relay, name)["events"].as_array().unwrap().len(), 2, "{name}");
    }
}

/// Lets `west`, which must have a size limit of 4 MiB, evict events between two runs of the command.
pub fn repeat_while_the_source_evicts(west: &TestCell, east: &TestCell) {
    west.relay.publish(&[numbered_events("acme/gone", 0..3), numbered_events("acme/trimmed", 0..3)].concat());
    let filler = json!({"text": "x".repeat(100_000)}).to_string();
    (0..20).for_each(|seq| west.relay.publish(&[event("filler/first", seq).data(&filler).build()]));
    west.relay.publish(&numbered_events("acme/trimmed", 3..6));

    assign([west, east], TO_EAST);
    expect_moved(west, east, &[]);
    west.fill_until(|| history(&west.relay, "filler/first")["evicted"] == true);
    let Output { status, stdout, stderr } = run_move(west, east, &["--accept-loss"]);
    let notices = String::from_utf8(stderr).unwrap();
    let mut warnings = notices.lines().filter(|line| line.contains("warning"));
    assert!(status.success() && warnings.all(|line| line.contains("cannot be verified")), "{notices}");
    assert_eq!(stdout, b"copied and verified acme: 1 sessions, 3 events\n");

    assign([west, east], "east");
    for (session, events) in [("acme/gone", 3), ("acme/trimmed", 6)] {
        let page = history(&east.relay, session);
        assert_eq!((page["events"].as_array().unwrap().len(), &page["evicted"]), (events, &json!(true)), "{page}");
    }
}

/// Returns a session's events: one with that `seq` for each digit, and one without `seq` for each letter.
fn events_like(session: &str, pattern: &str) -> Vec<String> {
    let build = |name: char| match name.to_digit(10) {
        Some(seq) => event(session, seq.into()).id(&format!("{session}-{name}")).build(),
        None => dismissal_event(session, "question").id(&format!("{session}-{name}")).build(),
    };
    pattern.chars().map(build).collect()
}

/// Gives each session the events of the first pattern, lets `west` evict them, and adds those of the second.
fn publish_around_eviction(west: &TestCell, sessions: &[(&str, &str, &str)]) {
    sessions.iter().for_each(|(name, lost, _)| west.relay.publish(&events_like(name, lost)));
    west.fill_until(|| sessions.iter().all(|(name, ..)| history(&west.relay, name)["events"] == json!([])));
    west.relay.publish(&Vec::from_iter(sessions.iter().flat_map(|(name, _, kept)| events_like(name, kept))));
}

/// Moves sessions whose losses do not end just before their first event, there and back. `west` must have a size limit
/// of 4 MiB.
pub fn resume_after_irregular_losses(west: &mut TestCell, east: &mut TestCell) {
    let sessions = [
        ("acme/end-lost", "01a", ""),
        ("acme/continued", "01a", "23"),
        ("acme/late-first", "3a", "14"),
        ("acme/late-last", "3", "41"),
        ("acme/late-paged", "3a", "1bc4"),
        ("acme/start-kept", "01", "a2"),
        ("acme/end-kept", "01", "a"),
    ];
    publish_around_eviction(west, &sessions);
    let resumes = |cell: &TestCell| {
        let starts = sessions.iter().flat_map(|(name, ..)| (0..5).map(move |seq| (*name, seq)));
        // A move places `b` and `c` at this position, so a resume from it repeats them.
        let starts = starts.filter(|start| *start != ("acme/late-paged", 4));
        Vec::from_iter(starts.map(|(name, seq)| (name, seq, resume_at(&cell.relay, name, 0, seq))))
    };
    let expected = resumes(west);
    let token = west.relay.get("/history?session=acme/late-paged&limit=2").json()["next"].as_str().unwrap().to_owned();
    let check = |cell: &TestCell| {
        let differing = resumes(cell).into_iter().filter(|found| found.2.is_some() && !expected.contains(found));
        assert_eq!(Vec::from_iter(differing), [], "resumes without a notice");
        for (name, last) in [("acme/continued", 3), ("acme/late-first", 4), ("acme/start-kept", 2)] {
            assert_eq!(resume_at(&cell.relay, name, 0, last), Some(vec![]), "{name}");
        }
        assert_eq!(history(&cell.relay, "acme/end-lost")["last"]["seq"], 1);
        let older = cell.relay.get(&format!("/history?session=acme/late-paged&before={token}")).json();
        assert_eq!(older["events"][1]["id"], "acme/late-paged-b", "{older}");
    };

    assign([west, east], TO_EAST);
    expect_moved(west, east, &[]);
    assign([west, east], "east");
    check(east);
    east.restart();
    expect_moved(west, east, &["--remove-old-copy"]);
    check(east);

    west.make_room();
    assign([west, east], TO_WEST);
    expect_moved(east, west, &[]);
    assign([west, east], "west");
    check(west);
    west.relay.publish(&events_like("acme/end-lost", "2"));
    assert_eq!([1, 2].map(|seq| resume_at(&west.relay, "acme/end-lost", 0, seq)), [None, Some(vec![])]);
}

/// Repeats a copy whose last events `west` has evicted, while `tail | pub` exports `east`. `west` must have a size
/// limit of 4 MiB.
pub fn continue_after_the_source_has_evicted(west: &TestCell, east: &TestCell) {
    let sessions = [("acme/adjacent", "01", "23"), ("acme/gone", "0123", ""), ("acme/later", "0123", "45")];
    publish_around_eviction(west, &sessions);
    assign([west, east], TO_EAST);

    let client = |relay: &Relay, arguments: &[&str]| {
        let mut command = Command::new(Relay::binary_path());
        command.env_clear().env("AEP_TOKEN", "sesame").env("AEP_URL", format!("http://{}", relay.address()));
        command.args(arguments);
        command
    };
    // Only the mover can read a copy before the key is assigned.
    let mut tail = client(&east.relay, &["tail", "--prefix=acme/", "--from=all", "--count=10"]);
    let mut tail = tail.env("AEP_TOKEN", MOVER).stdout(Stdio::piped()).spawn().unwrap();
    let mut exported = BufReader::new(tail.stdout.take().unwrap());

    let copied = sessions.map(|(name, ..)| events_like(name, "01")).concat();
    assert_eq!(request_as_mover(east, "POST", "/events?copy=1", &copied.join("\n")).status, 202);
    assert!(!exported.fill_buf().unwrap().is_empty(), "tail has subscribed");
    for _ in 0..2 {
        // The copied events could also be from before an erasure.
        let refused = run_move(west, east, &[]);
        let error = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && error.contains("cannot be verified"), "{error}");

        let Output { status, stdout, stderr } = run_move(west, east, &["--accept-loss"]);
        let notices = String::from_utf8(stderr).unwrap();
        assert!(status.success() && notices.contains("cannot be verified"), "{notices}");
        assert_eq!(stdout, b"copied and verified acme: 2 sessions, 4 events\n");
    }
    assign([west, east], "east");
    expect_moved(west, east, &["--remove-old-copy"]);

    let import = Relay::start(|options| _ = options.token("sesame"));
    let export = east.directory.join("export");
    std::io::copy(&mut exported, &mut fs::File::create(&export).unwrap()).unwrap();
    program::expect_success(client(&import, &["pub"]).stdin(fs::File::open(&export).unwrap()));
    assert!(tail.wait().unwrap().success());
    for (name, _, kept) in sessions {
        for relay in [&east.relay, &import] {
            let events = replay(relay, &[("filter", &json!({"session": name}).to_string())]);
            assert_eq!(events, events_like(name, &format!("01{kept}")));
        }
        assert_eq!(resume_at(&east.relay, name, 0, 1).is_some(), name == "acme/adjacent", "{name}");
    }
}

/// Continues reading a session from the end of each page, in the cell that made the page and after each of two moves.
pub fn page_across_moves(west: &TestCell, east: &TestCell) {
    let page = |cell: &TestCell, before: &str| {
        let query = [("session", "acme/s"), ("limit", "1"), ("before", before)];
        let page = cell.relay.get(&path_with_query("/history", &query)).json();
        (page["events"][0]["id"].clone(), page["next"].as_str().map(str::to_owned))
    };
    let pages = |cell: &TestCell, before: &str| {
        let next = |(_, next): &(Value, Option<String>)| Some(page(cell, next.as_ref()?));
        Vec::from_iter(std::iter::successors(Some(page(cell, before)), next).take(20))
    };
    west.relay.publish(&events_like("acme/s", "a0bc1d2"));
    // An arrival number of the first cell then belongs to another event at the same position.
    east.relay.publish(&events_like("bystander/s", "0"));
    let (ids, tokens): (Vec<_>, Vec<_>) = pages(west, "").into_iter().unzip();
    assert_eq!(ids.len(), 7);

    for (from, to, mark, owner) in [(west, east, TO_EAST, "east"), (east, west, TO_WEST, "west")] {
        assign([west, east], mark);
        expect_moved(from, to, &[]);
        assign([west, east], owner);
        expect_moved(from, to, &["--remove-old-copy"]);

        let read = |before: &str| Vec::from_iter(pages(to, before).into_iter().map(|(id, _)| id));
        assert_eq!(read(""), ids);
        for (unread, token) in (1..).zip(tokens.iter().flatten()) {
            let found = read(token);
            assert!(found.ends_with(&ids[unread..]) && ids.ends_with(&found), "{owner} {token}: {found:?}");
        }
    }
}
