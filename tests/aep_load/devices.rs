//! Runs the `devices` scenario against a relay, directly and through a proxy that injects faults.

use std::path::Path;

use serde_json::Value;

use super::faulty_proxy::{self, Fault};
use super::support::Relay;
use super::{aep_load_command, run_and_parse_report, run_expecting_pass};

/// Starts a device relay with rate limits too high to affect a run.
fn start_device_relay(directory: &Path) -> Relay {
    Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
        options.env("AEP_DEVICE_RATE", 1_000_000).env("AEP_DEVICE_REGISTER_INTERVAL", 0.001);
    })
}

fn devices_arguments<'a>(words: &'a str, directory: &'a str) -> Vec<&'a str> {
    ["devices", "--data-dir", directory, "--duration", "1s"].into_iter().chain(words.split(' ')).collect()
}

#[test]
fn the_devices_scenario_passes_with_calls_updates_and_dropped_connections() {
    let directory = crate::support::scratch_path("devices");
    let relay = start_device_relay(&directory);
    let path = directory.to_str().unwrap();
    let figures = |words: &str| run_expecting_pass(&devices_arguments(words, path), &relay);
    let all = figures("--accounts 3 --desktops 2 --phones 4 --updates 20 --events max");
    assert_eq!((&all["registered"], &all["accounts_wrong"], &all["lost"]), (&18.into(), &0.into(), &0.into()));
    assert!(all["slowest_phone_updates_per_s"].as_f64().unwrap() >= 2.0, "{all:#}");
    let dropped = figures("--accounts 2 --desktops 2 --phones 4 --calls 200 --updates 20 --drops 40");
    assert!(dropped["connections_dropped"].as_u64().unwrap() >= 20, "{dropped:#}");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_run_without_the_messages_that_it_was_to_send_does_not_pass() {
    let directory = crate::support::scratch_path("silent-devices");
    let relay = start_device_relay(&directory);
    for (words, expected) in [
        ("--duration 0s", 2),
        ("--duration 50ms --phones 0", 2),
        ("--duration 50ms --phones 0 --calls none --events 100", 2),
        ("--duration 50ms --phones 0 --calls none --updates 100", 2),
        ("--duration 50ms --phones 0 --calls none --desktops 0", 2),
        ("--duration 50ms --phones 0 --calls none --flood", 2),
        ("--duration 50ms --warmup 50ms --calls 100 --updates 0.01", 2),
        ("--duration 50ms --warmup 50ms --calls 100 --drops 0.01", 2),
        ("--duration 300ms --phones 0 --desktops 2 --events 100", 0),
        ("--duration 50ms --calls none", 0),
        ("--duration 50ms --calls none --desktops 0 --flood", 0),
    ] {
        let words = format!("devices --accounts 1 --data-dir {} {words}", directory.display());
        super::run_expecting_status(&words, &relay, expected);
    }
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn the_verdict_warns_of_each_rate_that_disconnected_devices_missed() {
    let directory = crate::support::scratch_path("absent-devices");
    // The only drop hits the phone at the start, and the relay delays its return.
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
        options.env("AEP_DEVICE_REGISTER_INTERVAL", 1);
    });
    let load = "--accounts 1 --calls 100 --updates 50 --drops 0.01 --duration 2s";
    let report = super::run_expecting_status(&format!("devices --data-dir {} {load}", directory.display()), &relay, 0);
    let explanation = report["explanation"].as_str().unwrap();
    assert!(explanation.starts_with("WARNING: the rate was not reached"), "{explanation}");
    assert!(explanation.contains("of 100 calls/s") && explanation.contains(" updates/s"), "{explanation}");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_damaged_duplicated_or_lost_reply_is_detected() {
    let directory = crate::support::scratch_path("damaged-devices");
    let relay = start_device_relay(&directory);
    let path = directory.to_str().unwrap();
    for (fault, name) in [
        (Fault::Bit("\"result\":\"", 7), "damaged"),
        (Fault::Bit("\"id\":\"", 15), "duplicated"),
        (Fault::Doubled, "duplicated"),
        (Fault::LastBit(0), "damaged"),
    ] {
        let arguments = devices_arguments("--accounts 1 --patience 1s", path);
        let (status, report, stderr) = run_and_parse_report(&mut aep_load_command(
            &arguments,
            faulty_proxy::start_faulty_proxy(relay.address(), fault),
            "aep",
        ));
        assert_eq!(status, Some(1), "{fault:?}: {stderr}{report:#}");
        assert_ne!(report["figures"][name], Value::from(0), "{fault:?}: {report:#}");
    }
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_missing_or_wrong_data_directory_is_named_and_nothing_is_left_in_it() {
    let [right, wrong, empty] = ["right", "wrong", "empty"].map(crate::support::scratch_directory);
    let relay = start_device_relay(&right);
    drop(start_device_relay(&wrong));

    for (arguments, cause) in [
        (&["devices"][..], "accounts.db does not exist"),
        (&["devices", "--data-dir", "misspelled"], "accounts.db does not exist"),
        (&["devices", "--accounts", "2", "--data-dir", wrong.to_str().unwrap()], "does not know the new accounts"),
    ] {
        let output = aep_load_command(arguments, relay.address(), "aep").current_dir(&empty).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(cause) && error.contains("--data-dir") && !error.contains("AEP_TOKEN"), "{error}");
    }

    assert_eq!(std::fs::read_dir(&empty).unwrap().count(), 0);
    let database = rusqlite::Connection::open(wrong.join("accounts.db")).unwrap();
    assert_eq!(database.query_row("SELECT count(*) FROM account", [], |row| row.get(0)), Ok(0));

    let mut command = aep_load_command(&["devices", "--accounts", "1", "--duration", "1s"], relay.address(), "aep");
    let (status, _, error) = run_and_parse_report(command.env("AEP_DATA_DIR", &right));
    assert_eq!(status, Some(0), "the variable works in place of the flag: {error}");

    drop(relay);
    for directory in [right, wrong, empty] {
        std::fs::remove_dir_all(directory).unwrap();
    }
}
