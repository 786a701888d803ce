//! Two cells of any kind, and a key with everything that a move must keep. The cluster's suite uses this too.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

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
        all.extend(has_history.then_some([("AEP_HISTORY", "on"), ("AEP_DATA_DIR", &*data)]).into_iter().flatten());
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
        assert!(self.relay.terminate().success());
        self.relay = self.start_relay(&[]);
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
        let messages =
            replay(relay, &[("from", &json!([{"session": session, "epoch": epoch, "seq": seq}]).to_string())]);
        let notice = messages.iter().find(|text| text.starts_with("replay-exhausted"));
        assert_eq!(notice.is_some(), has_gap, "{session} {epoch}:{seq}: {notice:?}");
    }
}

pub fn current_cursor(relay: &Relay) -> String {
    relay.get("/history?limit=0").json()["cursor"].as_str().unwrap().to_owned()
}

/// Returns the gap notices and the number of events of a resume.
pub fn resume(relay: &Relay, prefix: &str, cursor: &str) -> (Vec<String>, usize) {
    let query = [("prefix", prefix), ("cursor", cursor), ("cursor_events", "1"), ("live", "0")];
    let text = relay.get(&path_with_query("/stream", &query)).text();
    let reasons = text.split("event: gap\ndata: ").skip(1).map(|rest| rest.lines().next().unwrap().to_owned());
    (reasons.collect(), text.matches(r#"data: {"aep""#).count())
}

/// Moves `acme` with all kinds of events from `west` to `east` and back. `west` must have a size limit of 4 MiB.
/// `check_other_relays` gets the key's state while `east` owns it.
pub fn move_there_and_back(west: &TestCell, east: &mut TestCell, check_other_relays: impl FnOnce(&TestCell, &Value)) {
    publish_key_with_losses(west);
    let others = [(west, "acme-2/s"), (west, "acme"), (east, "bystander/s")];
    others.iter().for_each(|(cell, name)| cell.relay.publish(&numbered_events(name, 0..2)));
    let (state, order) = (readable_state(&west.relay), sessions_by_recency(&west.relay));
    assert_eq!(state["questions"].as_array().unwrap().len(), 3, "{state}");
    assert_losses_are_reported(&west.relay);
    let [west_cursor, bystander_cursor] = [west, east].map(|cell| current_cursor(&cell.relay));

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
    for (cell, name) in [(west, "acme-2/s"), (west, "acme"), (east, "bystander/s")] {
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
    assert_eq!(expect_moved(west, east, &[]), "copied and verified acme: 1 sessions, 3 events\n");

    assign([west, east], "east");
    for (session, events) in [("acme/gone", 3), ("acme/trimmed", 6)] {
        let page = history(&east.relay, session);
        assert_eq!((page["events"].as_array().unwrap().len(), &page["evicted"]), (events, &json!(true)), "{page}");
    }
}
