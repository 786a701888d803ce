//! Snapshots that fill or exceed the replay buffers.

use std::fs;
use std::ops::Range;

use serde_json::Value;

use crate::restart::SnapshotFile;
use crate::support::random::incompressible_text;
use crate::support::*;

/// Starts a relay with `settings`, which are `NAME=VALUE` words.
fn start(snapshot: &SnapshotFile, settings: &str) -> Relay {
    snapshot.start_relay(|options| {
        options.descriptor_limit(1024).env("AEP_CORES", 2).env("AEP_MAX_BODY", "128KiB");
        options.env("AEP_LOG", "info").env("AEP_LOG_FORMAT", "json");
        for (name, value) in settings.split([' ', ';']).filter_map(|word| word.split_once('=')) {
            options.env(name, value);
        }
    })
}

/// Publishes ten events of 10 kB for each batch number, which also selects one of `sessions`.
fn publish(relay: &Relay, batches: Range<u64>, sessions: u64) {
    let padding = incompressible_text(0, 10_000);
    for batch in batches {
        let session = format!("s{}", batch % sessions);
        let seqs = 10 * batch..10 * batch + 10;
        relay.publish(&Vec::from_iter(seqs.map(|seq| event(&session, seq).string_field("pad", &padding).build())));
    }
}

fn count_events(relay: &Relay) -> usize {
    let replay = Sse::replay(relay, &[("from", "all")]);
    replay.iter().filter(|message| matches!(message, Message::Event { .. })).count()
}

/// Finds a line that the relay has logged during its start.
fn startup_line(relay: &Relay, text: &str) -> Option<Value> {
    wait_until("the start is logged", || relay.stderr().contains("connections_max"));
    relay.stderr().lines().find(|line| line.contains(text)).map(|line| serde_json::from_str(line).unwrap())
}

#[test]
#[ignore = "slow"]
fn a_full_snapshot_of_an_earlier_default_opens_whole_and_the_buffers_shrink_gradually() {
    for sessions in [500, 1] {
        let snapshot = SnapshotFile::new("earlier-default");
        let fresh = start(&snapshot, "AEP_MEMORY=32MiB");
        let limit = fresh.metric_sum("limit", "buffer-bytes");
        let connections = fresh.metric_sum("limit", "max-connections");
        drop(fresh);

        // 0.5.0 derives this limit from 32 MiB and 1,024 descriptors.
        let mut relay = start(&snapshot, "AEP_BUFFER_BYTES=7MiB");
        publish(&relay, 0..90, sessions);
        let saved = count_events(&relay);

        for _restart in 0..2 {
            assert!(relay.terminate().success());
            relay = start(&snapshot, "AEP_MEMORY=32MiB");

            assert_eq!(count_events(&relay), saved);
            assert!(relay.metric_sum("replay_bytes", "") > limit);
            assert_eq!(relay.metric_sum("limit", "max-connections"), connections);
        }

        publish(&relay, 90..91, sessions);
        assert!(count_events(&relay) >= saved * 9 / 10);

        publish(&relay, 91..160, sessions);
        assert!(relay.metric_sum("replay_bytes", "") <= limit);
    }
}

#[test]
fn a_full_snapshot_opens_whole_on_more_cores() {
    let snapshot = SnapshotFile::new("repacked");
    let settings = "AEP_MAX_BODY=16KiB AEP_BUFFER_BYTES=512KiB";
    let mut relay = start(&snapshot, &format!("{settings} AEP_CORES=1"));
    for session in 0..150 {
        let event = event(&format!("s{session}"), 0).string_field("pad", &"x".repeat(3000)).build();
        relay.publish(&[&event, &event]);
    }
    let saved = count_events(&relay);
    assert!(saved < 150 && relay.terminate().success());

    let relay = start(&snapshot, &format!("{settings} AEP_CORES=8"));

    assert_eq!(count_events(&relay), saved);
    assert_eq!(startup_line(&relay, "does not fit"), None);
}

/// Fills 1 MiB of buffers with sessions of 200 events from `build`, and checks that restarts lose none of those kept.
/// Returns the size of the snapshot divided by that of the buffers.
fn restart_with_full_buffers(events_max: u64, build: impl Fn(&str, u64) -> String) -> f64 {
    const BUDGET: u64 = 1 << 20;
    let snapshot = SnapshotFile::new("compressed");
    let data_dir = snapshot.path().with_file_name("data");
    let settings = format!("AEP_MAX_BODY=32KiB AEP_BUFFER_BYTES={BUDGET} AEP_BUFFER={events_max}");
    let replay = |relay: &Relay| Sse::replay(relay, &[("from", "all")]);

    let mut relay = start(&snapshot, &format!("{settings} AEP_CORES=1"));
    for session in (0..).map(|number| format!("s{number}")) {
        for first in (0..200).step_by(10) {
            relay.publish(&Vec::from_iter((first..first + 10).map(|seq| build(&session, seq))));
        }
        if relay.metric_sum("sessions_evicted", "bytes") > 0 {
            break;
        }
    }
    let saved = replay(&relay);

    let mut file_bytes = 0;
    let history = format!("AEP_HISTORY=on AEP_DATA_DIR={}", data_dir.display());
    for change in ["AEP_CORES=1", "AEP_CORES=8", "AEP_CORES=3", &history] {
        assert!(relay.terminate().success());
        file_bytes = fs::metadata(snapshot.path()).unwrap().len();
        relay = start(&snapshot, &format!("{settings} {change}"));
        assert!(replay(&relay) == saved, "{change}");
    }
    file_bytes as f64 / BUDGET as f64
}

fn padded_event(session: &str, seq: u64, padding: &str) -> String {
    event(session, seq).string_field("pad", padding).build()
}

#[test]
fn a_full_snapshot_of_repetitive_events_opens_whole_and_has_at_most_eight_times_the_budget() {
    let ratio = restart_with_full_buffers(200, |session, seq| padded_event(session, seq, &"x".repeat(3000)));

    assert!((4.0..8.0).contains(&ratio), "{ratio}");
}

#[test]
fn a_full_snapshot_opens_whole_if_its_sessions_begin_with_events_that_do_not_compress() {
    // The writer's pause of compression ends with those events. One that began at the first kept event would not.
    restart_with_full_buffers(186, |session, seq| {
        padded_event(session, seq, &if seq < 20 { incompressible_text(seq, 1800) } else { "x".repeat(1800) })
    });
}

#[test]
fn a_full_snapshot_opens_whole_if_only_the_writers_blocks_keep_similar_events_together() {
    // Each pair of events fills a block, and the first kept event is the second of its pair.
    restart_with_full_buffers(61, |session, seq| padded_event(session, seq, &incompressible_text(seq / 2, 1700)));
}

#[test]
fn a_full_snapshot_opens_whole_after_scattered_evictions() {
    // The events of epoch 1 outlive their neighbours, and are moved to other blocks.
    for period in [3, 8] {
        restart_with_full_buffers(70, |session, seq| {
            let padding = incompressible_text(seq / 4, 600);
            event(session, seq).epoch(u64::from(seq % period == 0)).string_field("pad", &padding).build()
        });
    }
}

#[test]
fn a_snapshot_of_0_11_0_opens_whole_and_is_compressed() {
    const FILE: &str = include_str!("snapshot-0.11.0.txt");
    let events = Vec::from_iter(FILE.lines().filter(|line| line.starts_with(r#"{"aep":"#)).map(str::to_owned));
    let snapshot = SnapshotFile::new("released");
    fs::write(snapshot.path(), FILE).unwrap();

    let mut relay = start(&snapshot, "");

    Sse::subscribe(&relay, &[("from", "all")]).expect_events(&events);
    assert!(relay.terminate().success());
    assert!(fs::read_to_string(snapshot.path()).unwrap().contains(r#""blocks":[0,"#));
}

#[test]
fn a_snapshot_that_does_not_fit_reports_its_loss_and_the_settings_that_keep_it() {
    for (sessions, settings) in [
        (20, "AEP_MAX_SESSIONS=5"),
        (20, "AEP_BUFFER=3"),
        (20, "AEP_BUFFER_BYTES=1MiB"),
        (1, "AEP_BUFFER_BYTES=1MiB"),
        (20, "AEP_MAX_SESSIONS=5 AEP_BUFFER=3 AEP_BUFFER_BYTES=1MiB"),
    ] {
        let snapshot = SnapshotFile::new("too-large");
        let mut relay = start(&snapshot, "");
        publish(&relay, 0..20, sessions);
        assert!(relay.terminate().success());

        let mut relay = start(&snapshot, settings);
        let kept = count_events(&relay);
        let warning = startup_line(&relay, "does not fit").expect(settings);
        let advice = warning["message"].as_str().unwrap();

        assert_eq!(startup_line(&relay, "snapshot restored").unwrap()["events"], kept);
        assert_eq!(warning["dropped_events"], 200 - kept);
        assert_eq!(advice.matches("AEP_").count(), settings.matches("AEP_").count(), "{advice}");

        assert!(relay.terminate().success());
        fs::rename(snapshot.path().with_added_extension("read"), snapshot.path()).unwrap();

        assert_eq!(count_events(&start(&snapshot, &format!("{settings} {advice}"))), 200, "{advice}");
    }
}
