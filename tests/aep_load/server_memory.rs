//! The server's memory use, and the sessions that it evicts.

use super::*;

#[test]
fn scenarios_that_publish_report_the_memory_after_the_load() {
    let relay = Relay::start_default();
    for scenario in ["fanout --consumers 2", "ingest", "resume --consumers 2"] {
        let words = format!("{scenario} --events 10 --duration 2m --patience 20s");
        let [text, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
        assert!(text.contains("server memory after the load") && page.contains("in all after the load"), "{text}");
    }
}

#[test]
fn a_search_reports_the_memory_per_connection_of_its_first_step() {
    let relay = Relay::start_default();
    let words = format!("capacity --consumers 2 --p99 10s --duration 300ms --warmup 0s --pid {}", relay.pid());
    let mut child = spawn_with_piped_output(&mut command_from_words(&words, relay.address()));
    step_lines(&mut child).filter(|step| step.contains("passed")).nth(1).unwrap();
    assert!(Command::new("sh").arg("-c").arg(format!("kill {}", child.id())).status().unwrap().success());

    let (_, report, _) = parse_status_report_and_stderr(child.wait_with_output().unwrap());
    assert!(report["notes"].to_string().contains("from the first step"), "{report:#}");
    for name in ["server_memory", "final_server_memory", "memory_per_connection", "final_memory_per_connection"] {
        assert!(report["figures"][format!("{name}_bytes")].is_number(), "{name}: {report:#}");
    }
}

#[test]
fn the_session_limit_is_named_only_if_it_cost_events_of_this_run() {
    let evicted = |relay: &Relay, sessions: u32, events: u32| {
        let words = format!("fanout --consumers 1 --batch 100 --sessions {sessions} --events {events}");
        let report = run_expecting_status(&words, relay, 0);
        let evicted = report["figures"]["evicted_sessions"].as_u64().filter(|count| *count > 0);
        assert_eq!(report["notes"].to_string().contains("AEP_MAX_SESSIONS"), evicted.is_some(), "{report:#}");
        evicted
    };

    let relay = Relay::start(|options| _ = options.env("AEP_MAX_SESSIONS", 500));
    assert_eq!(evicted(&relay, 3000, 3000), Some(2500));
    assert_eq!(evicted(&relay, 500, 500), None, "only sessions of the first run were evicted");
    assert_eq!(evicted(&relay, 3000, 100), None, "most sessions got no event");

    let directory = scratch_directory("load-evictions");
    let relay = Relay::start(|options| {
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display()).env("AEP_MAX_SESSIONS", 10);
    });
    assert_eq!(evicted(&relay, 100, 200), None);
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn the_memory_after_the_load_is_divided_among_consumers_and_publishers() {
    let relay = Relay::start_default();
    let words = format!("fanout --consumers 1 --publishers 199 --publish ws --events 199 --pid {}", relay.pid());
    let report = run_expecting_status(&words, &relay, 0);
    let [total, each] =
        ["final_server_memory_bytes", "final_memory_per_connection_bytes"].map(|name| report_figure(&report, name));
    assert!(each > 0.0 && each * 200.0 <= total, "{report:#}");
}
