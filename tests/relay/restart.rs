//! State that survives a restart: the snapshot of the replay buffers, and a listener held by a service manager.
//!
//! The directory of `AEP_SNAPSHOT` must be writable, and an existing snapshot must be a regular file, or the relay does
//! not start. If writing fails, the relay exits with status 1.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::cursor::client::{CursorStream, expected_replay};
use crate::support::*;

/// A temporary location for a snapshot, removed on drop.
pub(crate) struct SnapshotFile(PathBuf);

impl SnapshotFile {
    pub(crate) fn new(name: &str) -> Self {
        let directory = crate::support::system_scratch_path(&format!("snapshot-{name}"));
        fs::create_dir_all(&directory).unwrap();
        Self(directory)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.join("relay.snapshot")
    }

    #[track_caller]
    pub(crate) fn start_relay(&self, configure: impl FnOnce(&mut Options)) -> Relay {
        Relay::start(|options| {
            options.env("AEP_SNAPSHOT", self.path().display());
            configure(options);
        })
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns the messages of a full replay, and of resumes from several positions.
fn collect_replays(relay: &Relay) -> Vec<Vec<Message>> {
    let mut all = vec![Sse::replay(relay, &[("from", "all")])];
    for position in ["a:0:1", "a:0:4", "a:0:8", "gone:0:1", "new:0:1"] {
        let (mut stream, _) = Sse::from_pending_response({
            let mut http = Http::connect(relay);
            http.send(request_bytes("GET", "/stream?live=0", &[("Last-Event-ID", position)], b""));
            http
        });
        all.push(stream.remaining_messages());
    }
    // The order of sessions depends on which cores own them, and that differs between processes.
    let session = |message: &Message| match message {
        Message::Event { data, .. } => serde_json::from_str::<serde_json::Value>(data).unwrap()["session"].to_string(),
        Message::Comment(_) => String::new(),
    };
    all.iter_mut().for_each(|messages| messages.sort_by_key(session));
    all
}

#[test]
fn replays_are_identical_after_a_restart_with_a_snapshot() {
    let snapshot = SnapshotFile::new("tells");
    let small = |options: &mut Options| {
        options.env("AEP_BUFFER", 4).env("AEP_MAX_SESSIONS", 2).env("AEP_CORES", 2);
    };
    let mut relay = snapshot.start_relay(small);
    relay.publish(&[event("gone", 1).build()]);
    for seq in 1..=8 {
        relay.publish(&[event("a", seq).id(&format!("a{seq}")).build()]);
    }
    relay.publish(&[event("b", 1).build(), event_without_seq("attention.routed", "b").build()]);
    let before = collect_replays(&relay);
    assert!(relay.terminate().success());
    let mut next = snapshot.start_relay(|options| {
        small(options);
        // A different core count moves sessions to different owners.
        options.env("AEP_CORES", 3);
    });
    assert_eq!(collect_replays(&next), before);
    assert!(!snapshot.path().exists(), "nobody takes it twice");
    next.publish(&[event("a", 8).id("a8").build()]);
    assert_eq!(next.metric_sum("duplicates", ""), 1, "it knows what it has");
    assert!(next.terminate().success());
    assert!(snapshot.path().exists());
}

#[test]
fn an_unreadable_snapshot_is_reported_and_left_in_place() {
    let snapshot = SnapshotFile::new("broken");
    let mut relay = snapshot.start_relay(|_| {});
    relay.publish(&[event("a", 1).build()]);
    relay.terminate();
    let whole = fs::read(snapshot.path()).unwrap();
    let mut changed = whole.clone();
    changed[40] ^= 1;
    for broken in [
        &whole[..whole.len() - 1],
        &whole[..whole.len() / 2],
        &changed,
        b"",
        b"\n",
        b"{}\n",
        b"{\"aep-relay-snapshot\":1}\n",
    ] {
        fs::write(snapshot.path(), broken).unwrap();
        let mut relay = snapshot.start_relay(|_| {});
        assert_eq!(relay.healthz_counter("sessions"), 0);
        wait_until("it says so", || relay.stderr().contains("cannot load AEP_SNAPSHOT"));
        relay.kill();
        assert_eq!(fs::read(snapshot.path()).unwrap(), broken);
    }
    fs::write(snapshot.path(), whole).unwrap();
    assert_eq!(snapshot.start_relay(|_| {}).healthz_counter("sessions"), 1);
}

#[test]
fn shutdown_keeps_every_unreadable_snapshot_beside_the_new_one() {
    for history in ["off", "on"] {
        let snapshot = SnapshotFile::new(&format!("kept-{history}"));
        let start = || {
            snapshot.start_relay(|options| {
                options.env("AEP_HISTORY", history).env("AEP_DATA_DIR", snapshot.0.display());
            })
        };
        let kept = [("unreadable", "{\"aep-relay-snapshot\":99}\n"), ("unreadable.2", "damaged"), ("unreadable.3", "")];
        for (_, content) in kept {
            fs::write(snapshot.path(), content).unwrap();
            let mut relay = start();
            relay.publish(&[event("a", 1).build()]);
            assert!(relay.terminate().success());
        }
        let mut relay = start();
        assert_eq!(relay.get("/history").json()["sessions"][0]["session"], "a");
        assert!(relay.terminate().success());
        let read = |suffix| fs::read_to_string(format!("{}.{suffix}", snapshot.path().display())).ok();
        kept.iter().for_each(|(suffix, content)| assert_eq!(read(*suffix).as_deref(), Some(*content)));
        assert_eq!(read("unreadable.4"), None, "a snapshot that was loaded is not set aside");
    }
}

#[test]
fn a_pipe_as_snapshot_is_refused_without_blocking() {
    let snapshot = SnapshotFile::new("pipe");
    assert!(Command::new("mkfifo").arg(snapshot.path()).status().unwrap().success());
    let output = Options::default().env("AEP_SNAPSHOT", snapshot.path().display()).build_command().output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("the wrong file type"), "{output:?}");
}

#[test]
fn a_snapshot_is_private_and_a_failed_write_gives_exit_status_1() {
    let snapshot = SnapshotFile::new("private");
    fs::write(snapshot.0.join("relay.snapshot.new"), "from an interrupted write").unwrap();
    let mut relay = snapshot.start_relay(|options| {
        options.run_shell_before_start("umask 022");
    });
    assert!(relay.terminate().success());
    assert_eq!(fs::metadata(snapshot.path()).unwrap().permissions().mode() & 0o777, 0o600);
    let mut relay = snapshot.start_relay(|_| {});
    fs::remove_dir_all(&snapshot.0).unwrap();
    assert_eq!(relay.terminate().code(), Some(1));
}

#[test]
fn a_snapshot_can_be_in_a_data_directory_that_startup_creates() {
    let snapshot = SnapshotFile::new("created");
    fs::remove_dir(&snapshot.0).unwrap();
    let mut relay = snapshot.start_relay(|options| {
        options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", snapshot.0.display());
    });
    assert!(relay.terminate().success() && snapshot.path().exists());
}

#[test]
fn signals_during_startup_are_handled_after_it() {
    let snapshot = SnapshotFile::new("early");
    // This database never responds, which holds the relay in its startup.
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut options = Options::default();
    options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", snapshot.0.display());
    options.env("AEP_DATABASE_URL", format!("postgres://aep@{}/aep", database.local_addr().unwrap()));
    let relay = options.build_command().spawn().unwrap();
    let asked = database.accept().unwrap();
    let sent = Command::new("sh").arg("-c").arg(format!("kill -HUP {0}; kill -TERM {0}", relay.id())).status();
    assert!(sent.unwrap().success());
    drop((asked, database));
    let output = relay.wait_with_output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"aep-relay on http://"), "{output:?}");
}

// ── older snapshots that are put back ──

fn numbered_events(seqs: std::ops::Range<u64>) -> Vec<String> {
    let build = |session: &str, seq: u64| event(session, seq).id(&format!("{session}{seq}")).build();
    seqs.flat_map(|seq| ["a", "b", "c", "d"].map(|session| build(session, seq))).collect()
}

/// Publishes events, and returns the cursors after them from a stream and from `/history`.
fn publish_and_get_cursors(relay: &Relay, events: &[String]) -> [String; 2] {
    relay.publish(events);
    [CursorStream::open_at_now(relay, "{}").cursor, relay.get("/history").json()["cursor"].as_str().unwrap().to_owned()]
}

/// Saves a snapshot and copies it and `FILE.started` to `*.copy`. A second process accepts more events, and then
/// `put_back` ends it and restores the first snapshot. Checks that the cursors of both processes get a gap.
fn expect_gaps_after_snapshot_rollback(name: &str, put_back: impl FnOnce(&mut Relay, &dyn Fn(&str) -> PathBuf)) {
    let snapshot = SnapshotFile::new(name);
    let file = |suffix: &str| snapshot.0.join(format!("relay.snapshot{suffix}"));
    let mut first = snapshot.start_relay(|_| {});
    let early = publish_and_get_cursors(&first, &numbered_events(0..2));
    assert!(first.terminate().success());
    fs::copy(file(""), file(".copy")).unwrap();
    fs::write(file(".started.copy"), fs::read(file(".started")).unwrap_or_default()).unwrap();
    let mut second = snapshot.start_relay(|_| {});
    let late = publish_and_get_cursors(&second, &numbered_events(2..4));
    put_back(&mut second, &file);

    let mut third = snapshot.start_relay(|_| {});
    let current = publish_and_get_cursors(&third, &numbered_events(4..12));
    let held = [numbered_events(0..2), numbered_events(4..12)].concat();
    let check = |relay: &Relay| {
        for cursor in early.iter().chain(&late) {
            assert_eq!(
                CursorStream::resume(relay, "{}", cursor).read_replay(),
                expected_replay(&["unknown-cursor"], &held)
            );
        }
        for cursor in &current {
            assert_eq!(CursorStream::resume(relay, "{}", cursor).read_replay(), expected_replay(&[], &[]));
        }
    };
    check(&third);
    assert!(third.terminate().success());
    check(&snapshot.start_relay(|_| {}));
}

#[test]
fn cursors_get_a_gap_when_the_loaded_snapshot_is_renamed_back_after_a_crash() {
    expect_gaps_after_snapshot_rollback("renamed", |relay, file| {
        relay.kill();
        fs::rename(file(".read"), file("")).unwrap();
    });
}

#[test]
fn cursors_get_a_gap_when_a_copy_replaces_a_newer_snapshot() {
    expect_gaps_after_snapshot_rollback("copied", |relay, file| {
        assert!(relay.terminate().success());
        fs::copy(file(".copy"), file("")).unwrap();
    });
}

#[test]
fn cursors_get_a_gap_when_the_whole_directory_is_restored_and_the_started_file_is_emptied() {
    expect_gaps_after_snapshot_rollback("directory", |relay, file| {
        assert!(relay.terminate().success());
        fs::copy(file(".copy"), file("")).unwrap();
        fs::copy(file(".started.copy"), file(".started")).unwrap();
        assert!(Command::new("truncate").args(["-s", "0"]).arg(file(".started")).status().unwrap().success());
    });
}

/// A version that does not write `FILE.started` leaves the file missing (an upgrade) or unchanged (a rollback).
#[test]
fn cursors_stay_valid_across_a_version_that_does_not_write_the_started_file() {
    let snapshot = SnapshotFile::new("unrecorded");
    let started = snapshot.0.join("relay.snapshot.started");
    let mut relay = snapshot.start_relay(|_| {});
    let [cursor, _] = publish_and_get_cursors(&relay, &numbered_events(0..2));
    assert!(relay.terminate().success());
    fs::remove_file(&started).unwrap();
    assert!(snapshot.start_relay(|_| {}).terminate().success());
    let before_rollback = fs::read(&started).unwrap();
    relay = snapshot.start_relay(|_| {});
    relay.publish(&numbered_events(2..4));
    assert!(relay.terminate().success());
    fs::write(&started, before_rollback).unwrap();
    assert_eq!(
        CursorStream::resume(&snapshot.start_relay(|_| {}), "{}", &cursor).read_replay(),
        expected_replay(&[], &numbered_events(2..4))
    );
}

// ── a port that outlives the process ──

/// Repeats a request until it succeeds. A relay that is shutting down may respond with 503 or close the connection, but
/// connecting must never fail. `request` uses HTTP/1.0, so that the response ends with the connection.
fn request_with_retries(address: SocketAddr, request: &str) -> BufReader<TcpStream> {
    loop {
        let mut stream = TcpStream::connect(address).expect("nobody is ever refused");
        let _ended = stream.write_all(request.as_bytes());
        let mut reader = BufReader::new(stream);
        let mut status = String::new();
        let _reset = reader.read_line(&mut status);
        if status.contains(" 200 ") || status.contains(" 202 ") {
            return reader;
        }
        assert!(status.is_empty() || status.contains(" 503 "), "{status}");
    }
}

#[test]
fn twenty_restarts_under_load_cause_no_refusal_loss_or_duplicate() {
    const RESTARTS: usize = 20;
    let snapshot = SnapshotFile::new("port");
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = port.local_addr().unwrap();
    let is_over = AtomicBool::new(false);
    let (seen, events) = mpsc::channel();
    thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let mut seq = 0;
            while !is_over.load(Ordering::Relaxed) {
                seq += 1;
                let body = event("s", seq).id(&format!("e{seq}")).build();
                let head = format!(
                    "POST /events HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}",
                    body.len()
                );
                let _answer =
                    request_with_retries(address, &format!("{head}\r\n\r\n{body}")).read_to_end(&mut Vec::new());
            }
            seq
        });
        scope.spawn(|| {
            let mut last = "s:0:0".to_owned();
            while !is_over.load(Ordering::Relaxed) {
                let stream =
                    request_with_retries(address, &format!("GET /stream HTTP/1.0\r\nLast-Event-ID: {last}\r\n\r\n"));
                for line in stream.lines().map_while(Result::ok) {
                    if let Some(id) = line.strip_prefix("id: ") {
                        id.clone_into(&mut last);
                        seen.send(id.to_owned()).unwrap();
                    }
                    // The first resume can precede the session's first event.
                    assert!(!line.starts_with(": replay-exhausted") || last == "s:0:0", "a gap behind {last}");
                }
            }
            drop(seen);
        });
        let mut next = 1;
        for _ in 0..RESTARTS {
            let mut relay = snapshot.start_relay(|options| {
                options.inherit_listener(&port);
            });
            // Each process delivers something.
            for _ in 0..5 {
                let id = events.recv_timeout(DEADLINE).expect("events go on");
                assert_eq!(id, format!("s:0:{next}"), "in order, each once");
                next += 1;
            }
            assert!(relay.terminate().success(), "{}", relay.stderr());
        }
        let _last = snapshot.start_relay(|options| {
            options.inherit_listener(&port);
        });
        is_over.store(true, Ordering::Relaxed);
        let published = publisher.join().unwrap();
        while next <= published {
            assert_eq!(events.recv_timeout(DEADLINE).expect("the rest comes"), format!("s:0:{next}"));
            next += 1;
        }
    });
}

#[test]
fn drain_spread_disconnects_clients_gradually() {
    let mut relay = Relay::start(|options| {
        options.env("AEP_DRAIN_SPREAD", 1);
    });
    let mut streams: Vec<Sse> = (0..20).map(|_| Sse::open(&relay, "/stream")).collect();
    let mut http = Http::connect(&relay);
    http.expect_still_serves_requests();
    relay.signal("TERM");
    wait_until("the port is closed", || TcpStream::connect(relay.address()).is_err());
    // Existing connections are still served.
    http.send(request_bytes(
        "POST",
        "/events",
        &[("Content-Type", "application/json")],
        event("s", 1).build().as_bytes(),
    ));
    assert_eq!(http.read_response().status, 202);
    let served = streams
        .iter_mut()
        .filter_map(Sse::next_message_or_end)
        .filter(|message| matches!(message, Message::Event { .. }));
    assert!(served.count() > 0, "somebody was there still");
    drop(streams);
    assert!(relay.wait_for_exit().success());
}

#[test]
fn service_manager_is_notified_of_start_reload_and_stop() {
    let path = crate::support::system_scratch_path("manager");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut relay = Relay::start(|options| {
        options.env("NOTIFY_SOCKET", path.display()).env("WATCHDOG_USEC", 30_000_000);
    });
    // Skip the periodic notifications.
    let expect = |what: &str| {
        let mut told = [0; 512];
        let mut messages = (0..60).map(|_| {
            let bytes = retry_on_interrupt(|| manager.recv(&mut told)).unwrap();
            String::from_utf8_lossy(&told[..bytes]).into_owned()
        });
        assert!(messages.any(|message| message.contains(what)), "{what}");
    };
    expect("READY=1\nSTATUS=aep-relay on http://");
    relay.signal("HUP");
    expect("RELOADING=1\nMONOTONIC_USEC=");
    expect("READY=1");
    expect("WATCHDOG=1");
    expect("STATUS=0 connections, 0 sessions");
    assert!(relay.terminate().success());
    expect("STOPPING=1");
    fs::remove_file(path).unwrap();
}

#[test]
fn service_manager_is_asked_for_more_time_to_write_load_and_import_a_snapshot() {
    let snapshot = SnapshotFile::new("more-time");
    let path = snapshot.0.join("manager");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_nonblocking(true).unwrap();

    const EXTEND: &str = "EXTEND_TIMEOUT_USEC=90000000";
    // The first start has no snapshot, the second loads one, and the third also imports it.
    for (history, extensions) in [("off", 0), ("off", 1), ("on", 2)] {
        let mut relay = snapshot.start_relay(|options| {
            options.env("NOTIFY_SOCKET", path.display());
            options.env("AEP_HISTORY", history).env("AEP_DATA_DIR", snapshot.0.join("data").display());
        });
        relay.publish(&[event("s", 0).build()]);
        assert!(relay.terminate().success());

        let mut states = Vec::new();
        let mut message = [0; 512];
        while let Ok(bytes) = manager.recv(&mut message) {
            let text = String::from_utf8_lossy(&message[..bytes]);
            states.extend(text.lines().filter(|line| !line.starts_with("STATUS=")).map(str::to_owned));
        }
        assert_eq!(states[..extensions], [EXTEND; 2][..extensions], "{states:?}");
        assert_eq!(states[extensions..], ["READY=1", "STOPPING=1", EXTEND], "{states:?}");
    }
}

#[test]
fn every_socket_from_the_service_manager_is_served() {
    fn fetch_status_line(mut stream: impl Read + Write, target: &str) -> String {
        let mut line = String::new();
        let _reported_as_empty =
            write!(stream, "GET {target} HTTP/1.0\r\n\r\n").and_then(|()| BufReader::new(stream).read_line(&mut line));
        line
    }
    let directory = SnapshotFile::new("sockets");
    for (name, target) in [("main", "/healthz"), ("admin", "/livez")] {
        let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let tcp = ports.each_ref().map(|port| TcpStream::connect(port.local_addr().unwrap()).unwrap());
        let socket = UnixListener::bind(directory.0.join(name)).unwrap();
        let mut options = Options::default();
        options.env("AEP_ADMIN", 0).env("LISTEN_FDS", 3).env("LISTEN_FDNAMES", [name; 3].join(":"));
        // The standard streams carry the sockets to the shell, which renumbers them as systemd would.
        options.run_shell_before_start("exec 3<&0 4<&1 5<&2 </dev/null >/dev/null 2>&1; export LISTEN_PID=$$");
        let [first, second] = ports.map(OwnedFd::from);
        let mut relay =
            options.build_command().stdin(first).stdout(second).stderr(OwnedFd::from(socket)).spawn().unwrap();
        let mut answers = Vec::new();
        for stream in tcp {
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            answers.push(fetch_status_line(stream, target));
        }
        // Unlike the others, this client connects after startup.
        let unix = UnixStream::connect(directory.0.join(name)).unwrap();
        unix.set_read_timeout(Some(DEADLINE)).unwrap();
        answers.push(fetch_status_line(unix, target));
        relay.kill().unwrap();
        relay.wait().unwrap();
        assert!(answers.iter().all(|line| line.contains(" 200 ")), "{name}: {answers:?}");
    }
}

#[test]
fn two_signals_in_quick_succession_count_as_one_and_the_snapshot_is_written() {
    let snapshot = SnapshotFile::new("twice");
    let mut relay = snapshot.start_relay(|options| {
        options.env("AEP_DRAIN_TIME", 600).env("AEP_BODY_TIME", 600);
    });
    let events = [event("s", 1).build()];
    relay.publish(&events);
    // This upload keeps the drain open until both signals have arrived.
    let mut upload = Http::connect(&relay);
    upload.send("POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{");
    relay.fetch_healthz();
    // The loop takes about a millisecond, so that the kernel does not merge the signals.
    let pid = relay.pid();
    let twice = format!("kill -TERM {pid}; i=0; while [ $i -lt 500 ]; do i=$((i + 1)); done; kill -TERM {pid}");
    assert!(Command::new("sh").args(["-c", &twice]).status().unwrap().success());
    wait_until("the relay stops listening", || TcpStream::connect(relay.address()).is_err());
    drop(upload);
    assert_eq!(relay.wait_for_exit().code(), Some(0), "{}", relay.stderr());
    Sse::open(&snapshot.start_relay(|_| {}), "/stream?live=0").expect_events(&events);
}
