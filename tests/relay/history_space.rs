//! Startup, `check-config` and the admin API show a history that does not fit its disk.

use std::fs;
use std::process::Command;

use crate::support::operator_view::{admin_json, await_log_line};
use crate::support::*;

const WARNING: &str = "the history needs";
/// More than any disk of a test machine holds.
const VAST: &str = "1024GiB";

#[test]
fn a_limit_beyond_the_disk_is_a_warning_and_check_config_creates_nothing() {
    let parent = scratch_directory("space");
    let directory = parent.join("not/yet");
    let configure = |options: &mut Options, history: &str, bytes: &str| {
        options.env("AEP_HISTORY", history).env("AEP_HISTORY_BYTES", bytes).env("AEP_DATA_DIR", directory.display());
    };
    let check_warns = |history, bytes| {
        let mut options = Options::default();
        configure(&mut options, history, bytes);
        program::expect_success(options.build_command().arg("check-config")).contains(&format!("warning: {WARNING}"))
    };

    assert_eq!([check_warns("on", VAST), check_warns("on", "1MiB"), check_warns("off", VAST)], [true, false, false]);
    assert_eq!(fs::read_dir(&parent).unwrap().count(), 0);

    let relay = Relay::start(|options| configure(options, "on", VAST));
    await_log_line(&relay, &["WARN", WARNING, "set AEP_HISTORY_BYTES to"]);
    relay.publish(&[event("s", 1).build()]);
}

/// Runs `check-config` on a volume of 160 MiB, after `prepare` has run in it. Returns the warning about space.
fn warning_on_small_volume(prepare: &str, history_bytes: &str) -> Option<String> {
    let script = format!(r#"mount -t tmpfs -o size=160m none "$1" && cd "$1" && {prepare} && exec "$0" check-config"#);
    let volume = scratch_directory("volume");

    let mut command = Command::new(require::program_path("unshare"));
    command.args(["--mount", "sh", "-c", &script]).arg(Relay::binary_path()).arg(volume);
    command.envs([("AEP_HISTORY", "on"), ("AEP_HISTORY_BYTES", history_bytes), ("AEP_DATA_DIR", ".")]);

    program::expect_success(&mut command).lines().find(|line| line.contains(WARNING)).map(str::to_owned)
}

#[test]
#[ignore = "needs root"]
fn the_warning_counts_the_existing_history_and_suggests_a_limit_that_fits() {
    let warning = warning_on_small_volume("true", "1GiB").unwrap();
    assert!(warning.contains("room for 160 MiB") && warning.contains("to 130MiB or less"), "{warning}");
    assert_eq!(warning_on_small_volume("true", "130MiB"), None);
    assert!(warning_on_small_volume("true", "160MiB").is_some(), "removals need space too");

    let history = "fallocate -l 90M history.db && fallocate -l 10M history.db-wal";
    assert_eq!(warning_on_small_volume(history, "130MiB"), None);
    assert!(warning_on_small_volume("fallocate -l 100M other", "130MiB").unwrap().contains("room for 60 MiB"));
    assert!(warning_on_small_volume("fallocate -l 160M other", "1MiB").unwrap().ends_with("; use a larger volume"));
}

#[test]
fn the_history_and_the_disk_are_listed_among_the_limits_but_not_exported_as_limits() {
    let start = |feature: &str| {
        Relay::start(|options| {
            options.env("AEP_ADMIN", 0).env(feature, "on").env("AEP_HISTORY_BYTES", "8MiB");
            options.env("AEP_DATA_DIR", scratch_path("limits").display());
        })
    };
    let used_and_max = |relay: &Relay, what: &str| {
        let state = admin_json(relay, "/state");
        let row = state["budget"].as_array().unwrap().iter().find(|row| row["what"] == what)?;
        Some(["used", "max"].map(|member| row[member].as_u64().unwrap()))
    };

    let relay = start("AEP_HISTORY");
    relay.publish(&[event("s", 1).data(&format!(r#"{{"text":"{}"}}"#, "x".repeat(500_000))).build()]);
    wait_until("the event counts", || used_and_max(&relay, "history-bytes").unwrap()[0] > 500_000);
    assert_eq!(used_and_max(&relay, "history-bytes").unwrap()[1], 8 << 20);

    let [used, size] = used_and_max(&relay, "disk-bytes").unwrap();
    assert!(0 < used && used < size && size == relay.metric_sum("disk_size_bytes", ""), "{used} of {size}");
    assert!(!relay.fetch_metrics_text().contains("what=\"history-bytes\""));

    for (feature, has_disk) in [("AEP_SESSIONS", true), ("AEP_METRICS", false)] {
        let relay = start(feature);
        let is_listed = ["history-bytes", "disk-bytes"].map(|what| used_and_max(&relay, what).is_some());
        assert_eq!(is_listed, [false, has_disk], "{feature}");
    }
}
