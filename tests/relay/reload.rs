//! Reloading settings: each one takes effect, a reload is atomic, and no client loses events.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::*;

/// A relay with a configuration file.
struct ReloadableRelay {
    relay: Relay,
    file: PathBuf,
}

impl ReloadableRelay {
    fn start(name: &str, settings: &str) -> Self {
        let file = crate::support::scratch_path(&format!("reload-{name}.toml"));
        fs::write(&file, settings).unwrap();
        let relay = Relay::start(|options| {
            options.env("AEP_CONFIG", file.display());
        });
        Self { relay, file }
    }

    /// Rewrites the configuration file, triggers a reload, and waits until its outcome is logged.
    #[track_caller]
    fn reload(&self, settings: &str) {
        fs::write(&self.file, settings).unwrap();
        self.relay.reload();
    }
}

impl Drop for ReloadableRelay {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.file);
    }
}

fn request_status(relay: &Relay, target: &str, fields: &[(&str, &str)]) -> u16 {
    relay.request("GET", target, fields, b"").status
}

fn send_and_read_reply_type(ws: &mut Ws, text: &str) -> String {
    ws.send_text(text);
    ws.read_json()["type"].as_str().unwrap().to_owned()
}

/// The headers of a POST, without the final empty line.
const UPLOAD: &str = "POST /events HTTP/1.1\r\nHost: r\r\nContent-Type: application/json\r\nContent-Length: 10\r\n";

/// A setting's name, its values before and after the reload, and a check that the new value is in effect.
type Case = (&'static str, &'static str, &'static str, fn(&Relay) -> bool);

const LIMIT_CASES: &[Case] = &[
    ("origins", r#""*""#, r#""https://good.example""#, |relay| {
        let answer = relay.request("GET", "/healthz", &[("Origin", "https://evil.test")], b"");
        answer.header("access-control-allow-origin").is_none()
    }),
    ("hosts", r#""relay.internal""#, r#""relay.example""#, |relay| request_status(relay, "/healthz", &[]) == 421),
    ("metrics", "true", "false", |relay| request_status(relay, "/metrics", &[]) == 404),
    ("page", "true", "false", |relay| request_status(relay, "/", &[("Accept", "text/html")]) == 404),
    ("max-body", r#""1MiB""#, "300", |relay| {
        relay.post_event(event("s", 1).string_field("note", &"x".repeat(300)).build()).status == 413
    }),
    ("validate", r#""compatible""#, r#""Strict""#, |relay| {
        relay.post_event(event("s", 1).string_field("time", "yesterday").build()).status == 400
    }),
    ("max-batch", "2", "1", |relay| {
        relay.post_ndjson([event("s", 1).build(), event("s", 2).build()].join("\n")).status == 413
    }),
    ("head-bytes", "2000", "500", |relay| request_status(relay, "/healthz", &[("X-Long", &"x".repeat(600))]) == 431),
    ("hello-bytes", "2000", "100", |relay| {
        let hello = r#"{"type":"hello","versions":["0.1"],"role":"consumer","identity":{"agent":"a","instance":"a-1"},"capabilities":{}}"#;
        send_and_read_reply_type(&mut Ws::connect(relay), hello) == "error"
    }),
    ("max-subscriptions", "2", "1", |relay| {
        send_and_read_reply_type(&mut Ws::connect_consumer(relay, "{}"), r#"{"type":"subscribe","id":"second"}"#)
            == "error"
    }),
    ("max-claims", "2", "1", |relay| {
        let mut emitter = Ws::connect_with_role(relay, "emitter", "worker");
        ["s1", "s2"].iter().for_each(|session| emitter.send_text(event(session, 1).build()));
        emitter.sync_with_ping();
        relay.get("/connections").json()["connections"][0]["sessions"].as_array().unwrap().len() == 1
    }),
    ("max-scalars", "2", "1", |relay| {
        request_status(relay, &path_with_query("/stream", &[("live", "0"), ("filter", r#"{"agent":["a","b"]}"#)]), &[])
            == 400
    }),
    ("max-from", "2", "1", |relay| {
        let from = r#"[{"session":"a","seq":1},{"session":"b","seq":1}]"#;
        request_status(relay, &path_with_query("/stream", &[("live", "0"), ("from", from)]), &[]) == 400
    }),
    ("buffer", "2", "1", |relay| {
        relay.publish(&[event("s", 1).build(), event("s", 2).build()]);
        Sse::replay(relay, &[("from", "all")]).len() == 1
    }),
    ("max-sessions", "2", "1", |relay| {
        relay.publish(&[event("s1", 1).build(), event("s2", 1).build()]);
        relay.healthz_counter("sessions") == 1
    }),
];

/// The timing settings. Each initial value is so long that its check would time out.
const TIMES: &[Case] = &[
    ("head-time", "600", "0.2", |relay| {
        Http::send_on_new_connection(relay, "GET /healthz HTTP/1.1\r\n").1.status == 408
    }),
    ("body-time", "600", "0.2", |relay| Http::send_on_new_connection(relay, format!("{UPLOAD}\r\n{{")).1.status == 408),
    ("idle-time", "600", "0.2", |relay| Http::connect(relay).read_to_end().is_empty()),
    ("heartbeat", "25", "1", |relay| {
        Sse::open(relay, "/stream").next_message_or_end() == Some(Message::Comment("ping".to_owned()))
    }),
    ("hello-time", "600", "0.2", |relay| Ws::connect(relay).read_json()["code"] == "hello-required"),
    ("drain-time", "6000", "0.2", |relay| {
        // `100 Continue` confirms that the request is in flight before the signal is sent.
        let (mut upload, go_on) = Http::send_on_new_connection(relay, format!("{UPLOAD}Expect: 100-continue\r\n\r\n"));
        relay.signal("TERM");
        go_on.status == 100 && upload.read_response().status == 503
    }),
];

#[test]
fn each_limit_takes_effect_on_reload() {
    for (setting, before, after, holds) in LIMIT_CASES {
        let reloading = ReloadableRelay::start(setting, &format!("{setting} = {before}"));
        assert!(!holds(&reloading.relay), "{setting} = {before}");
        reloading.reload(&format!("{setting} = {after}"));
        assert!(reloading.relay.stderr().contains(&format!(" reloaded: {setting}")), "{}", reloading.relay.stderr());
        assert!(holds(&reloading.relay), "{setting} = {after}");
    }
}

#[test]
fn each_timeout_takes_effect_on_reload() {
    thread::scope(|scope| {
        for (setting, before, after, holds) in TIMES {
            scope.spawn(move || {
                let reloading = ReloadableRelay::start(setting, &format!("{setting} = {before}"));
                reloading.reload(&format!("{setting} = {after}"));
                assert!(holds(&reloading.relay), "{setting} = {after}");
            });
        }
    });
}

#[test]
fn log_level_takes_effect_on_reload() {
    let reloading = ReloadableRelay::start("log", "log = \"info\"");
    let relay = &reloading.relay;
    let over = " DEBUG aep_relay::engine::connections::log: connection closed";
    reloading.reload("log = \"debug\"");
    relay.fetch_healthz();
    wait_until(over, || relay.stderr().contains(over));
}

#[test]
fn reloaded_token_is_required_and_ends_the_streams_of_the_previous_one() {
    let tokens = ["first", "second"].map(|token| {
        let file = crate::support::scratch_path(token);
        fs::write(&file, token).unwrap();
        file
    });
    let reloading = ReloadableRelay::start("token", &format!("token-file = {:?}", tokens[0]));
    let relay = &reloading.relay;
    let bearer = |token: &str| format!("Bearer {token}");
    let asks = |token: &str| request_status(relay, "/stream?live=0", &[("Authorization", &bearer(token))]);
    let mut stream = Sse::open_with(relay, "/stream", &[("Authorization", &bearer("first"))]);
    assert_eq!([asks("first"), asks("second")], [200, 401]);
    reloading.reload(&format!("token-file = {:?}", tokens[1]));
    assert_eq!([asks("first"), asks("second")], [401, 200]);
    // A reload reads the token file again, even if its path is unchanged.
    fs::write(&tokens[1], "third").unwrap();
    reloading.reload(&format!("token-file = {:?}", tokens[1]));
    assert_eq!([asks("second"), asks("third")], [401, 200]);
    assert_eq!(stream.remaining_messages(), [Message::Comment("token-revoked".into())]);
    tokens.iter().for_each(|file| fs::remove_file(file).unwrap());
}

#[test]
fn renewed_admin_token_applies_without_a_signal_but_cannot_be_removed() {
    let token = crate::support::scratch_path("admin-token");
    fs::write(&token, "first").unwrap();
    let reloading = ReloadableRelay::start("admin", &format!("admin = 0\nadmin-token-file = {token:?}"));
    let admin = reloading.relay.admin_address();
    let asks = |token: &str| {
        let mut http = Http::connect_to(admin);
        http.send(format!("GET /state HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"));
        http.read_response().status
    };
    assert_eq!([asks("first"), asks("second")], [200, 401]);
    fs::write(&token, "second").unwrap();
    wait_until("the token is replaced", || reloading.relay.stderr().contains("reloaded: admin-token"));
    assert_eq!([asks("first"), asks("second")], [401, 200]);
    reloading.reload("admin = 0");
    assert!(reloading.relay.stderr().contains("admin-token was changed, which needs a restart"));
    assert_eq!([asks("first"), asks("second")], [401, 200]);
    fs::remove_file(token).unwrap();
}

#[test]
fn a_reload_cannot_turn_authentication_off() {
    let token = crate::support::scratch_path("kept-token");
    fs::write(&token, "sesame").unwrap();
    let settings = format!("token-file = {token:?}");
    let reloading = ReloadableRelay::start("open", &settings);
    fs::write(&token, "\n").unwrap();
    for (settings, reason) in [("", "would turn authentication off"), (&settings, "the file is empty")] {
        reloading.reload(settings);
        wait_until(reason, || reloading.relay.stderr().contains(reason));
        assert_eq!(reloading.relay.post_event(event("s", 1).build()).status, 401);
        assert_eq!(request_status(&reloading.relay, "/stream?live=0", &[("Authorization", "Bearer sesame")]), 200);
    }
    fs::remove_file(token).unwrap();
}

#[test]
fn a_reload_changes_nothing_if_the_file_is_invalid_or_needs_a_restart() {
    let reloading = ReloadableRelay::start("wrong", "max-batch = 2");
    let relay = &reloading.relay;
    let two = || relay.post_ndjson([event("s", 1).build(), event("s", 2).build()].join("\n")).status;
    for (settings, said) in [
        ("max-batch = 1\nmax-boddy = 5", ":2: unknown setting max-boddy; did you mean max-body?"),
        ("max-batch = 1\nheartbeat = 0", ":2: heartbeat is \"0\"; accepted: a duration in seconds, from 1 to 25"),
        ("max-batch = 1\ntoken-file = \"/nowhere\"", ":2: token-file is \"/nowhere\": "),
        (
            "max-batch = 1\nmax-body = \"1GiB\"",
            "not reloaded: buffer-bytes (which cannot change without a restart) is ",
        ),
        ("max-batch = 1\nmax-connections = 7", "not reloaded: max-connections was changed, which needs a restart"),
        (
            "max-batch = 1\ndata-dir = \"x\"\nsessions = true",
            "not reloaded: data-dir was changed, which needs a restart",
        ),
        ("max-batch = 1\nmemory = \"1GiB\"", "not reloaded: memory was changed, which needs a restart"),
    ] {
        reloading.reload(settings);
        wait_until(said, || relay.stderr().contains(said));
        assert_eq!(two(), 202, "{settings}");
    }
    assert!(relay.stderr().contains("not reloaded: sessions was changed"), "each is told");
    reloading.reload("max-batch = 1");
    assert_eq!(two(), 413);
}

#[test]
fn reloaded_settings_apply_to_the_session_transport() {
    let data = crate::support::scratch_path("reload-data");
    let settings = |max_body: u32| format!("sessions = true\ndata-dir = {data:?}\nmax-body = {max_body}");
    let reloading = ReloadableRelay::start("sessions", &settings(1000));
    let fields = [("Content-Type", "application/json")];
    let post = || reloading.relay.request("POST", "/aep/events", &fields, &[b' '; 500]).status;
    assert_eq!(post(), 400);
    reloading.reload(&settings(300));
    assert_eq!(post(), 413);
    drop(reloading);
    fs::remove_dir_all(data).unwrap();
}

#[test]
fn lowering_the_session_limit_evicts_immediately() {
    let reloading = ReloadableRelay::start("cap", "");
    let events: Vec<String> = (0..200).map(|index| event(&format!("s{index}"), 1).build()).collect();
    reloading.relay.publish(&events);
    assert_eq!(reloading.relay.healthz_counter("sessions"), 200);
    reloading.reload("max-sessions = 3");
    wait_until("the others are evicted", || reloading.relay.healthz_counter("sessions") == 3);
    assert_eq!(reloading.relay.metric_sum("limit", "what=\"max-sessions\""), 3);
    let left = Sse::replay(&reloading.relay, &[("from", "all")]);
    let left: BTreeSet<String> = left.iter().map(|message| message.data().to_owned()).collect();
    assert_eq!(left, events[197..].iter().cloned().collect());
}

#[test]
#[ignore = "slow"]
fn hundred_reloads_with_a_thousand_streams_cause_no_loss_duplicate_or_disconnect() {
    let reloading = ReloadableRelay::start("many", "");
    let relay = &reloading.relay;
    let mut streams: Vec<Sse> = (0..1000).map(|_| Sse::open(relay, "/stream")).collect();
    let is_over = AtomicBool::new(false);
    let sent = thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            let mut sent = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let event = event("s", sent.len() as u64).build();
                relay.publish(&[&event]);
                sent.push(event);
            }
            sent
        });
        for round in 1..=100 {
            reloading.reload(&format!("buffer = {round}\nheartbeat = {}\nmax-body = \"{round}KiB\"", 1 + round % 25));
        }
        is_over.store(true, Ordering::Relaxed);
        publisher.join().unwrap()
    });
    assert!(!sent.is_empty());
    for stream in &mut streams {
        stream.expect_events(&sent);
    }
    assert_eq!(relay.healthz_counter("subscribers"), 1000);
}

#[test]
fn every_setting_that_check_config_lists_as_reloadable_is_tested() {
    let checked = Command::new(env!("CARGO_BIN_EXE_aep-relay")).arg("check-config").output().unwrap();
    let checked = String::from_utf8(checked.stdout).unwrap();
    let reloadable: BTreeSet<&str> =
        checked.lines().filter(|line| line.ends_with(" reload")).filter_map(|line| line.split(' ').next()).collect();
    let tested = LIMIT_CASES.iter().chain(TIMES).map(|(setting, ..)| *setting).chain(["log", "token", "token-file"]);
    // `write_delay.rs` tests the write delay, and `tests/auth/fairness/` the limits per principal.
    let tested = tested.chain(["write-delay", "principal-rate", "principal-byte-rate", "principal-connections"]);
    // `tests/auth/shared_limits.rs` tests the read rates.
    let tested = tested.chain(["principal-read-rate", "anonymous-read-rate"]);
    // `session_affinity.rs` tests the session affinity, and `tests/auth/posted_commands.rs` commands by POST.
    let tested = tested.chain(["session-affinity", "post-commands"]);
    // `metrics_token.rs` tests the metrics token.
    let tested = tested.chain(["metrics-token", "metrics-token-file"]);
    // `tls/mod.rs` tests the certificate, and `tests/auth` the `[auth]` table and the map of cells.
    assert_eq!(
        reloadable,
        tested.chain(["tls-cert", "tls-key", "tls-ca", "admin-token", "admin-token-file", "cell-map"]).collect()
    );
}

#[test]
fn the_systemd_units_reload_command_fails_if_the_relay_refuses_the_file() {
    let runtime = system_scratch_path("run");
    fs::create_dir_all(runtime.join("aep-relay")).unwrap();
    let unit = include_str!("../../src/deploy/aep-relay.service").replace("%t", runtime.to_str().unwrap());
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let file = runtime.join("config.toml");
    let environment = |options: &mut Options| {
        options.env("AEP_CONFIG", file.display()).env("AEP_RELOAD_SOCKET", value("Environment=AEP_RELOAD_SOCKET="));
    };
    // systemd gives the reload command the service's environment.
    let reload = |settings: &str| {
        fs::write(&file, settings).unwrap();
        let mut options = Options::default();
        environment(&mut options);
        let output = options.build_command().args(value("ExecReload=/usr/bin/aep-relay ").split(' ')).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (status, printed) = reload("");
    assert!(status == 1 && printed.contains("AEP_RELOAD_SOCKET"), "no relay is running: {printed}");
    // The second relay finds the socket file of the first.
    for _ in 0..2 {
        fs::write(&file, "").unwrap();
        let mut relay = Relay::start(environment);
        assert_eq!(reload("metrics = true\nbuffer = 7"), (0, "configuration reloaded: buffer\n".to_owned()));
        let refusals =
            [("buffer = 'many'", "buffer"), ("buffer = ", "config.toml"), ("sessions = true", "needs a restart")];
        for (settings, reason) in refusals {
            let (status, printed) = reload(settings);
            assert!(status == 1 && printed.contains(reason), "{settings}: {status} {printed}");
        }
        assert_eq!(relay.metric_sum("config_reloads", "refused"), 3);
        assert_eq!(reload("buffer = 7"), (0, "configuration reloaded: no setting has changed\n".to_owned()));
        relay.kill();
    }
    fs::remove_dir_all(runtime).unwrap();
}

#[test]
fn a_relay_reloads_although_the_tests_run_under_nohup() {
    crate::support::subprocess::run_in_child_process(&["nohup"], || Relay::start_default().reload());
}
