//! Relays that run inside the test process, through the library's public API.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use aep_relay::{Server, ServerBuilder, ServerErrorKind};

use crate::support::*;

const JSON: (&str, &str) = ("Content-Type", "application/json");

fn test_server_builder() -> ServerBuilder {
    Server::builder().set("port", "0").set("cores", "2")
}

fn path_to_string(path: PathBuf) -> String {
    path.into_os_string().into_string().unwrap()
}

fn server_address(relay: &Server) -> SocketAddr {
    relay.address().socket_addr().unwrap()
}

fn send_request(address: SocketAddr, method: &str, target: &str, fields: &[(&str, &str)], body: &str) -> Response {
    let mut http = Http::connect_to(address);
    http.send(request_bytes(method, target, fields, body.as_bytes()));
    http.read_response()
}

fn open_stream(relay: &Server, target: &str, fields: &[(&str, &str)]) -> Sse {
    let mut http = Http::connect_to(server_address(relay));
    http.send(request_bytes("GET", target, fields, b""));
    Sse::from_pending_response(http).0
}

#[test]
fn two_relays_in_one_process_share_no_events_or_tokens() {
    let relays =
        ["one", "two"].map(|token| (test_server_builder().token(token).start().unwrap(), format!("Bearer {token}")));
    let events = ["first", "second"].map(|session| event(session, 1).build());
    for ((relay, bearer), event) in relays.iter().zip(&events) {
        assert_eq!(
            send_request(server_address(relay), "POST", "/events", &[JSON, ("Authorization", bearer)], event).status,
            202
        );
    }
    let [(first, first_bearer), (second, second_bearer)] = relays;
    assert_eq!(
        send_request(server_address(&first), "GET", "/stream", &[("Authorization", &second_bearer)], "").status,
        401
    );
    let expect_only = |relay: &Server, bearer: &str, event: &str| {
        let mut replay = open_stream(relay, "/stream?live=0", &[("Authorization", bearer)]);
        assert_eq!((replay.next_event().as_str(), replay.next_comment().as_str()), (event, "replay-complete"));
    };
    expect_only(&first, &first_bearer, &events[0]);
    first.shutdown().unwrap();
    expect_only(&second, &second_bearer, &events[1]);
}

#[test]
fn dropping_the_handle_writes_the_snapshot() {
    let builder = test_server_builder().set("snapshot", path_to_string(scratch_directory("drop").join("snapshot")));
    let event = event("s", 1).build();
    let relay = builder.clone().start().unwrap();
    assert_eq!(send_request(server_address(&relay), "POST", "/events", &[JSON], &event).status, 202);
    drop(relay);
    assert_eq!(open_stream(&builder.start().unwrap(), "/stream?live=0", &[]).next_event(), event);
}

#[test]
fn shutdown_reports_a_snapshot_that_cannot_be_written() {
    let directory = scratch_directory("unwritable");
    let relay = test_server_builder().set("snapshot", path_to_string(directory.join("snapshot"))).start().unwrap();
    fs::remove_dir_all(&directory).unwrap();
    let error = relay.shutdown().unwrap_err();
    assert_eq!(error.kind(), ServerErrorKind::Snapshot);

    let error = error.to_string();
    assert!(error.starts_with("cannot write the snapshot") && error.contains("No such file"), "{error}");
}

#[test]
fn shutdown_reports_a_drain_that_timed_out() {
    let relay = test_server_builder().set("drain-time", "2").start().unwrap();
    let consumer = open_stream(&relay, "/stream", &[]);
    socket2::SockRef::from(consumer.stream()).set_recv_buffer_size(64 << 10).unwrap();

    let data = format!(r#"{{"t":"{}"}}"#, "x".repeat(100_000));
    for seq in 1..=150 {
        let event = event("s", seq).severity("notice").data(&data).build();
        assert_eq!(send_request(server_address(&relay), "POST", "/events", &[JSON], &event).status, 202);
    }

    // The consumer reads at most 3.3 MB per second. That is too slow to finish within the drain timeout, and fast
    // enough that the relay sees write progress well within the second that it allows a closing connection.
    let reader = thread::spawn(move || {
        while consumer.stream().read(&mut [0; 64 << 10]).is_ok_and(|count| count > 0) {
            thread::sleep(Duration::from_millis(20));
        }
    });

    assert_eq!(relay.shutdown().unwrap_err().kind(), ServerErrorKind::DrainTimeout);
    reader.join().unwrap();
}

#[test]
fn a_failed_start_has_the_kind_of_its_cause() {
    use ServerErrorKind::{InvalidSetting, Listen, Storage};

    let directory = scratch_directory("kinds");
    let path = |name| path_to_string(directory.join(name));
    let storing = |feature, name| test_server_builder().set(feature, "on").set("data-dir", path(name));

    fs::write(path("short"), "too short for a secret").unwrap();
    let jwt = format!("[auth.jwt]\nissuer = 'i'\naudience = 'a'\nsecret-file = '{}'\n", path("short"));
    fs::write(path("relay.toml"), jwt).unwrap();

    let running = storing("sessions", "locked").start().unwrap();
    let taken_port = server_address(&running).port().to_string();

    for (builder, kind, cause) in [
        (test_server_builder().set("port", "http"), InvalidSetting, "--port"),
        (test_server_builder().set("config", path("relay.toml")), InvalidSetting, "at least 32 bytes"),
        (storing("devices", "devices").set("device-policy", path("short")), InvalidSetting, "--device-policy"),
        (test_server_builder().set("port", &taken_port), Listen, "cannot listen"),
        (test_server_builder().set("admin", &taken_port), Listen, "cannot listen"),
        (storing("sessions", "locked"), Storage, "is in use"),
        (storing("history", "short"), Storage, "AEP_DATA_DIR"),
        (test_server_builder().set("snapshot", path("missing/snapshot")), Storage, "AEP_SNAPSHOT"),
    ] {
        let error = builder.start().unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(cause), "{cause}: {error:?}");
    }
}

#[test]
fn too_few_descriptors_for_the_event_loops_are_an_error_of_kind_other() {
    // The limit leaves a descriptor for each core's listener, but not for its event loop.
    subprocess::run_in_child_process(&["sh", "-c", "ulimit -S -n 56; exec \"$@\"", "sh"], || {
        let error = test_server_builder().set("cores", "32").set("memory", "4GiB").start().unwrap_err();
        assert!(error.kind() == ServerErrorKind::Other && error.to_string().contains("event loop"), "{error:?}");
    });
}

#[test]
fn invalid_settings_are_errors_that_never_show_a_secret() {
    for (builder, expected) in [
        (
            test_server_builder().set("max-conections", "5"),
            "unknown setting max-conections; did you mean max-connections?",
        ),
        (test_server_builder().set("port", "http"), "--port is \"http\""),
        (test_server_builder().token(""), "AEP_TOKEN is empty"),
        (
            test_server_builder().token("hunter2").admin_token("hunter2").set("admin", "0"),
            "choose a different admin token",
        ),
        (test_server_builder().database_url("mysql://hunter2"), "AEP_DATABASE_URL is invalid"),
    ] {
        assert!(!format!("{builder:?}").contains("hunter2"));
        let error = builder.start().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn given_settings_override_the_file_also_after_a_reload() {
    let file = scratch_directory("reload").join("relay.toml");
    fs::write(&file, "port = 1\nmetrics = false\npage = false\n").unwrap();
    let builder =
        test_server_builder().set("config", path_to_string(file.clone())).set("metrics", "on").set("admin", "0");
    let relay = builder.token("client").admin_token("operator").start().unwrap();
    fs::write(&file, "port = 1\nmetrics = false\npage = true\n").unwrap();
    let admin = relay.admin_address().unwrap().socket_addr().unwrap();
    let mut http = Http::connect_to(admin);
    http.send("POST /reload HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer operator\r\n");
    http.send("Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}");
    let reloaded = http.read_response();
    assert!(reloaded.status == 200 && reloaded.text().contains("[\"page\"]"), "{}", reloaded.text());
    assert_eq!(send_request(server_address(&relay), "GET", "/metrics", &[], "").status, 401);
    assert_eq!(
        send_request(server_address(&relay), "GET", "/metrics", &[("Authorization", "Bearer client")], "").status,
        200
    );
}

/// The process's threads, descriptors, signal handlers and descriptor limit.
fn process_resource_snapshot() -> (usize, usize, Vec<String>) {
    let count = |directory| fs::read_dir(directory).unwrap().count();
    let files = ["/proc/self/status", "/proc/self/limits"].map(|file| fs::read_to_string(file).unwrap()).concat();
    let lines = files.lines().filter(|line| line.starts_with("SigCgt") || line.starts_with("Max open files"));
    (count("/proc/self/task"), count("/proc/self/fd"), lines.map(str::to_owned).collect())
}

/// Runs in a child process, because it counts the threads of its process.
fn assert_100_restarts_leak_nothing() {
    let directory = scratch_directory("leaks");
    fs::write(directory.join("secret"), "0123456789abcdef0123456789abcdef").unwrap();
    let jwt = format!("[auth.jwt]\nissuer = 'i'\naudience = 'a'\nsecret-file = '{}/secret'\n", directory.display());
    fs::write(directory.join("relay.toml"), jwt).unwrap();
    let everything = test_server_builder()
        .set("config", path_to_string(directory.join("relay.toml")))
        .set("data-dir", path_to_string(directory.join("data")))
        .set("snapshot", path_to_string(directory.join("snapshot")))
        .set("sessions", "on")
        .set("devices", "on")
        .set("admin", "0");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let before = process_resource_snapshot();
    for round in 0..100 {
        let builder = if round % 10 == 0 { everything.clone() } else { test_server_builder() }.token("t");
        let relay = builder.start().unwrap();
        let fields = [JSON, ("Authorization", "Bearer t")];
        let mut consumer = open_stream(&relay, "/stream", &fields[1..]);
        let event = event("s", round).build();
        assert_eq!(send_request(server_address(&relay), "POST", "/events", &fields, &event).status, 202);
        assert_eq!(consumer.next_event(), event);
        drop(consumer);
        if round % 2 == 0 { relay.shutdown().unwrap() } else { drop(relay) }
    }
    // A start that fails must clean up too, early or late.
    for key in ["port", "admin"] {
        let error = everything.clone().set(key, taken.local_addr().unwrap().port().to_string()).start().unwrap_err();
        assert!(error.to_string().starts_with("cannot listen on"), "{error}");
    }
    assert_eq!(process_resource_snapshot().1, before.1, "descriptors");
    // A thread that has finished its work takes a moment to leave the process's list.
    wait_until("all threads have ended", || process_resource_snapshot().0 == before.0);
    assert_eq!(process_resource_snapshot(), before);
}

#[test]
fn embedded_relay_leaks_nothing_and_leaves_its_host_process_alone() {
    if subprocess::is_child_process() {
        return assert_100_restarts_leak_nothing();
    }
    let notify = scratch_directory("host").join("notify");
    let service_manager = UnixDatagram::bind(&notify).unwrap();
    let mut command =
        subprocess::current_test_command(&["sh", "-c", "ulimit -S -n 900; LISTEN_PID=$$ exec \"$@\"", "sh"]);
    command.args(["--nocapture", "--quiet"]);
    // The binary would refuse to start with any of these.
    command.envs([("AEP_MAX_BODY", "much"), ("AEP_CONFIG", "/missing"), ("LISTEN_FDS", "1")]);
    let output = command.env("NOTIFY_SOCKET", &notify).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stderr.is_empty(), "{stdout}{stderr}");
    let printed: Vec<&str> = stdout.lines().filter(|line| !line.is_empty()).collect();
    assert!(matches!(printed[..], ["running 1 test", ".", result] if result.contains(" 1 passed;")), "{stdout}");
    service_manager.set_nonblocking(true).unwrap();
    assert!(service_manager.recv(&mut [0; 64]).is_err(), "the service manager was notified");
}
