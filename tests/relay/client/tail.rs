//! `tail`: `--last`, `--no-follow` and proxies, with and without cursors.

use std::collections::BTreeSet;

use super::*;
use crate::support::proxy::{Proxy, read_http_head};

/// Returns event `seq` of `session`, which happened `second` seconds into a minute.
fn timed_event(session: &str, seq: u64, second: u64) -> EventBuilder {
    event(session, seq).string_field("time", &format!("2026-01-01T12:00:{second:02}Z"))
}

/// Starts a proxy that hides the relay's extensions, as if it were another AEP relay.
fn proxy_without_extensions(relay: &Relay) -> SocketAddr {
    let relay = relay.address();
    start_routing_proxy(move |line| {
        (!["/.well-known", "/history", "cursor="].iter().any(|part| line.contains(part))).then_some(relay)
    })
}

/// Starts a proxy that forwards each request to the address that `route` returns for its first line, or answers 404.
fn start_routing_proxy(route: impl Fn(&str) -> Option<SocketAddr> + Send + Sync + 'static) -> SocketAddr {
    let proxy = Proxy::with_handler(move |mut client| {
        let head = read_http_head(&mut client.reader)?;
        let (line, headers) = head.split_once("\r\n").unwrap();
        let Some(relay) = route(line) else {
            return client
                .respond_and_close("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        };
        // One request per connection, so that each is inspected.
        let close = if line.contains("/socket") { "" } else { "Connection: close\r\n" };
        client.forward_to_server(relay, format!("{line}\r\n{close}{headers}").as_bytes())
    });
    proxy.keep_running_until_exit()
}

#[track_caller]
fn run_tail_for_lines(address: SocketAddr, arguments: &[&str]) -> Vec<String> {
    let output = client_command(address, None, &[&["tail"], arguments].concat()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    expect_stdout(&output, 0).lines().map(str::to_owned).collect()
}

/// A 0.11.0 relay sends its cursors as events only if the request has `cursor_events=1`.
#[test]
fn tail_asks_for_cursor_events_and_prints_the_event_that_follows_a_heartbeat() {
    let relay = Relay::start(|options| _ = options.env("AEP_HEARTBEAT", 1));
    let address = relay.address();
    let proxy = start_routing_proxy(move |line| {
        (line.contains("cursor=") == line.contains("cursor_events=1")).then_some(address)
    });
    let sent = [0, 1].map(|seq| event("s", seq).build());
    relay.publish(&sent[..1]);
    let mut tail = RunningCommand::start(client_command(proxy, None, &["tail", "--from=all", "-n=2"]));
    tail.wait_for_lines(1);
    // A later stream's second heartbeat comes after the first one of `tail`.
    let mut later = Sse::subscribe(&relay, &[]);
    assert_eq!([(); 2].map(|()| later.next_message_or_end()), [(); 2].map(|()| Some(Message::Comment("ping".into()))));
    relay.publish(&sent[1..]);
    assert_eq!((tail.wait_for_exit_code(), tail.stdout_lines()), (Some(0), sent.to_vec()));
}

#[test]
fn last_prints_the_latest_matching_events_of_all_sessions_and_then_follows() {
    for has_cursors in [true, false] {
        let relay = Relay::start_default();
        let address = if has_cursors { relay.address() } else { proxy_without_extensions(&relay) };
        let kind = |second: u64| if second < 6 { "run.failed" } else { "run.started" };
        let sent = (0..12)
            .map(|second| timed_event(["a", "b", "c"][second as usize % 3], second / 3, second).kind(kind(second)));
        let sent: Vec<String> = sent.map(|event| event.build()).collect();
        sent.iter().for_each(|event| relay.publish(&[event]));
        assert_eq!(run_tail_for_lines(address, &["--last=4", "--no-follow"]), sent[8..]);
        assert_eq!(run_tail_for_lines(address, &["--last=99", "--no-follow"]), sent);
        assert_eq!(run_tail_for_lines(address, &["--last=2", "--no-follow", "--type=run.failed"]), sent[4..6]);
        assert_eq!(run_tail_for_lines(address, &["--last=2", "--no-follow", "--session=a"]), [&*sent[6], &*sent[9]]);
        assert_eq!(run_tail_for_lines(address, &["--last=4", "-n=1"]), sent[8..9]);

        let mut tail = RunningCommand::start(client_command(address, None, &["tail", "--last=1", "-n=3"]));
        tail.wait_for_lines(1);
        let live = [timed_event("a", 4, 20).build(), timed_event("new", 0, 21).build()];
        for (event, count) in live.iter().zip(2..) {
            relay.publish(&[event]);
            tail.wait_for_lines(count);
        }
        assert_eq!((tail.wait_for_exit_code(), tail.stdout_lines()), (Some(0), [&sent[11..], &live].concat()));
    }
}

#[test]
fn last_reads_more_than_one_page_of_history() {
    let relay = Relay::start_default();
    let sent = numbered_events("s", 0..1500);
    relay.publish(&sent);
    assert_eq!(run_tail_for_lines(relay.address(), &["--last=1200", "--no-follow"]), sent[300..]);
}

#[test]
fn no_follow_exports_what_is_retained_and_continues_from_a_positions_file() {
    for has_cursors in [true, false] {
        let relay = Relay::start_default();
        let address = if has_cursors { relay.address() } else { proxy_without_extensions(&relay) };
        let sent = numbered_events("s", 0..6);
        relay.publish(&sent[..4]);
        assert_eq!(run_tail_for_lines(address, &["--no-follow"]), sent[..4]);
        assert_eq!(run_tail_for_lines(address, &["--no-follow", "--from=s:0:1"]), sent[2..4]);

        let path = crate::support::scratch_path("export");
        let export = ["--no-follow", "--positions", path.to_str().unwrap()];
        assert_eq!(run_tail_for_lines(address, &[&export[..], &["-n=1"]].concat()), sent[..1]);
        assert_eq!(run_tail_for_lines(address, &export), sent[1..4]);
        assert_eq!(run_tail_for_lines(address, &export), [""; 0]);
        relay.publish(&sent[4..]);
        assert_eq!(run_tail_for_lines(address, &export), sent[4..]);
        let output = client_command(address, None, &["pub", "--type=run.started", "--session=s"]).output().unwrap();
        assert!(expect_stdout(&output, 0).contains(r#""seq":6"#));
    }
    let output = client_command(free_address(), None, &["tail", "--no-follow"]).output().unwrap();
    assert_eq!(expect_stdout(&output, 1), "", "an export does not wait for a relay");
}

#[test]
fn an_export_says_when_older_events_are_gone() {
    let relay = Relay::start(|options| {
        options.env("AEP_BUFFER", 3).env("AEP_MAX_SESSIONS", 4);
    });
    let export = |address, flags: &str| {
        let arguments: Vec<&str> = ["tail", "--no-follow"].into_iter().chain(flags.split_whitespace()).collect();
        let output = client_command(address, None, &arguments).output().unwrap();
        (expect_stdout(&output, 0).lines().count(), String::from_utf8(output.stderr).unwrap())
    };

    relay.publish(&numbered_events("evicted", 0..3));
    assert_eq!(export(relay.address(), ""), (3, String::new()));

    // `late` and `unknown` are what a relay holds after a restart without a store.
    relay.publish(&numbered_events("late", 5..7));
    for (flags, session) in [
        ("--session=unknown", Some("unknown")),
        ("--session=evicted --session=unknown", Some("unknown")),
        ("--session=late --type=run.failed", Some("late")),
        ("--type=run.failed", Some("late")),
        ("--session=evicted --type=run.failed", None),
    ] {
        let notice = session.map(|name| format!("aep-relay: gap in {name}: older events are gone or never arrived\n"));
        assert_eq!(export(relay.address(), flags).1, notice.unwrap_or_default(), "{flags}");
    }

    for (session, range) in [("whole", 1..4), ("one-lost", 0..4), ("long", 0..9)] {
        relay.publish(&numbered_events(session, range));
    }
    let kind = serde_json::from_str::<Value>(&event("s", 0).build()).unwrap()["type"].as_str().unwrap().to_owned();
    let positions = format!("--session=long --positions={}", scratch_path("export").display());
    for (flags, count, has_notice) in [
        ("--session=whole", 3, false),
        ("--session=one-lost", 3, true),
        ("--session=long", 3, true),
        ("--session=late", 2, true),
        ("--session=evicted", 0, true),
        (&format!("--type={kind}"), 11, true),
        ("", 11, true),
        ("--session=long --last=2", 2, false),
        ("--session=long --from=long:0:6", 2, false),
        (&positions, 3, true),
        (&positions, 0, false),
    ] {
        let (printed, notices) = export(relay.address(), flags);
        assert_eq!((printed, notices.lines().count()), (count, usize::from(has_notice)), "{flags}: {notices}");
        assert_eq!(notices.contains("older events"), has_notice, "{flags}: {notices}");
    }

    let (_, notices) = export(proxy_without_extensions(&relay), "--session=long");
    assert_eq!(notices, "aep-relay: gap in long: older events, before 6, are gone or never arrived\n");
}

#[test]
fn a_saved_cursor_repeats_no_event_and_reports_a_session_evicted_between_runs() {
    let relay = Relay::start(|options| {
        options.env("AEP_MAX_SESSIONS", 1);
    });
    let path = crate::support::scratch_path("cursor");
    let export = ["--no-follow", "--positions", path.to_str().unwrap()];
    // A position cannot say that an event without `seq` was seen.
    let sent = [event("s", 0).build(), event_without_seq("attention.routed", "s").build()];
    relay.publish(&sent);
    assert_eq!(run_tail_for_lines(relay.address(), &export), sent);
    assert_eq!(run_tail_for_lines(relay.address(), &export), [""; 0]);
    let kept = event("kept", 0).build();
    relay.publish(&[event("evicted", 0).build()]);
    relay.publish(&[&kept]);
    let output = run_client_command(&relay, &[&["tail"], &export[..]].concat());
    assert_eq!(expect_stdout(&output, 0).trim_end(), kept);
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("aep-relay: gap: "), "{output:?}");
}

#[test]
fn a_tail_without_cursors_resumes_by_position_after_a_restart() {
    let mut relay = Relay::start_default();
    let tail = RunningCommand::start(client_command(proxy_without_extensions(&relay), None, &["tail", "--from=all"]));
    let sent = [numbered_events("s", 0..3), numbered_events("new", 0..1)].concat();
    relay.publish(&sent[..2]);
    tail.wait_for_lines(2);
    let port = relay.address().port();
    assert!(relay.terminate().success());
    let relay = Relay::start(|options| {
        options.env("AEP_PORT", port);
    });
    relay.publish(&sent[1..]);
    tail.wait_for_lines(4);
    assert_eq!(tail.stdout_lines().iter().collect::<BTreeSet<_>>(), sent.iter().collect());
}

#[test]
fn tail_keeps_its_cursor_through_a_restart_behind_a_proxy_that_answers_404() {
    // With one 404, the relay returns between the request for its capabilities and the subscription.
    for (transport, refusals) in [(&[][..], 1), (&[], 4), (&["--ws"], 4)] {
        let directory = scratch_directory("tail-history");
        let start = || {
            Relay::start(|options| {
                options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
            })
        };
        let mut relay = start();
        // The relay's address, and the number of requests that get 404 first.
        let upstream = Arc::new(Mutex::new((relay.address(), 0_u32)));
        let shared = Arc::clone(&upstream);
        let proxy = start_routing_proxy(move |_| {
            let (address, refusals) = &mut *shared.lock().unwrap();
            let is_up = *refusals == 0;
            *refusals = refusals.saturating_sub(1);
            is_up.then_some(*address)
        });
        let tail = RunningCommand::start(client_command(proxy, None, &[&["tail"], transport].concat()));
        wait_until("tail has subscribed", || relay.healthz_counter("subscribers") == 1);
        let sent = [event("old", 0).build(), event("new", 0).build()];
        relay.publish(&sent[..1]);
        tail.wait_for_lines(1);

        // The proxy holds requests until the new relay has an event that only a cursor can find.
        let mut held = upstream.lock().unwrap();
        relay.terminate();
        let relay = start();
        relay.publish(&sent[1..]);
        *held = (relay.address(), refusals);
        drop(held);
        tail.wait_for_lines(2);
        assert_eq!(tail.stdout_lines(), sent);
    }
}

#[test]
fn tail_fails_if_its_first_request_gets_404() {
    let mut tail = RunningCommand::start(client_command(start_routing_proxy(|_| None), None, &["tail"]));
    assert_eq!(tail.wait_for_exit_code(), Some(1));
    tail.wait_for_stderr_text("status 404");
}

#[test]
fn tail_continues_by_position_if_its_relay_returns_without_cursors() {
    let mut first = Relay::start_default();
    let second = Relay::start_default();
    let upstream = Arc::new(Mutex::new(first.address()));
    let shared = Arc::clone(&upstream);
    let tail = RunningCommand::start(client_command(
        start_routing_proxy(move |_| Some(*shared.lock().unwrap())),
        None,
        &["tail"],
    ));
    wait_until("tail has subscribed", || first.healthz_counter("subscribers") == 1);
    let sent = numbered_events("s", 0..2);
    first.publish(&sent[..1]);
    tail.wait_for_lines(1);
    second.publish(&sent);
    *upstream.lock().unwrap() = proxy_without_extensions(&second);
    first.terminate();
    tail.wait_for_lines(2);
    assert_eq!(tail.stdout_lines(), sent);
}

#[test]
fn last_finds_the_latest_events_in_sessions_that_are_not_the_most_recently_active() {
    let relay = Relay::start_default();
    let latest = [timed_event("idle", 0, 40).build(), timed_event("quiet", 0, 41).build()];
    relay.publish(&latest);
    relay.publish(&[(0, 59), (1, 1), (2, 2)].map(|(seq, second)| timed_event("set back", seq, second).build()));
    (10..30).for_each(|second| relay.publish(&[timed_event(&format!("s{second}"), 0, second).build()]));
    let address = relay.address();
    let refuses_whole_list =
        start_routing_proxy(move |line| (!line.contains("limit=1000") || line.contains("since=")).then_some(address));
    assert_eq!(run_tail_for_lines(refuses_whole_list, &["--last=2", "--no-follow"]), latest);
}

#[test]
fn a_new_positions_file_records_the_stored_sessions_without_a_replay() {
    let relay = Relay::start(|options| {
        _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", scratch_path("data").display())
    });
    relay.publish(&numbered_events("a", 0..3));
    relay.publish(&[event("b", 7).build(), event_without_seq("attention.routed", "b").build()]);
    let address = relay.address();
    let path = scratch_path("positions");
    let refuses_replay = start_routing_proxy(move |line| (!line.contains("live=0")).then_some(address));
    let mut tail = RunningCommand::start(client_command(
        refuses_replay,
        None,
        &["tail", "-n=1", "--positions", path.to_str().unwrap()],
    ));
    wait_until("tail has subscribed", || relay.healthz_counter("subscribers") == 1);
    let live = numbered_events("c", 0..1);
    relay.publish(&live);
    assert_eq!((tail.wait_for_exit_code(), tail.stdout_lines()), (Some(0), live));
    let saved: Vec<serde_json::Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let saved = saved.iter().map(|entry| (entry["session"].as_str().unwrap(), entry["seq"].as_u64().unwrap()));
    assert_eq!(saved.collect::<BTreeSet<_>>(), [("a", 2), ("b", 7), ("c", 0)].into());
}

#[test]
fn a_new_positions_file_reads_a_session_only_back_to_its_last_position() {
    let relay = Relay::start(|options| {
        _ = options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", scratch_path("data").display())
    });
    relay.publish(&numbered_events("a", 0..2500));
    relay.publish(&Vec::from_iter(
        (0..25).map(|number| event_without_seq("attention.routed", "a").id(&format!("routed-{number}")).build()),
    ));
    let address = relay.address();
    let path = scratch_path("positions");
    let (sender, requests) = std::sync::mpsc::channel();
    let proxy = start_routing_proxy(move |line| sender.send(line.to_owned()).ok().map(|()| address));
    let mut tail =
        RunningCommand::start(client_command(proxy, None, &["tail", "-n=1", "--positions", path.to_str().unwrap()]));
    wait_until("tail has subscribed", || relay.healthz_counter("subscribers") == 1);
    relay.publish(&numbered_events("b", 0..1));
    assert_eq!(tail.wait_for_exit_code(), Some(0));
    assert_eq!(requests.try_iter().filter(|line| line.contains("&session=a")).count(), 2);
    let saved: Vec<serde_json::Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    assert_eq!(saved.iter().find(|entry| entry["session"] == "a").unwrap()["seq"], 2499);
}

#[test]
fn type_takes_a_list_and_an_impossible_type_gets_a_warning_on_standard_error() {
    let relay = Relay::start_default();
    let kinds = ["tool.failed", "run.failed", "run.started"].into_iter().zip(0..);
    let sent: Vec<String> = kinds.map(|(kind, seq)| event("a", seq).kind(kind).build()).collect();
    sent.iter().for_each(|event| relay.publish(&[event]));
    for types in ["tool.failed,run.failed", "tool.*, run.failed"] {
        assert_eq!(run_tail_for_lines(relay.address(), &["--no-follow", "--type", types]), sent[..2]);
    }
    let output = run_client_command(&relay, &["tail", "--no-follow", "--type=tool"]);
    assert_eq!(expect_stdout(&output, 0), "");
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(warning.starts_with("aep-relay: warning: --type is tool, ") && warning.contains("'tool.*'"), "{warning}");
}
