//! The generated alert rules, evaluated by `promtool` on the metrics of running relays.

use std::fs;
use std::process::Command;

use serde_json::json;

use super::{database_url, is_active, start_active_relay, start_relay};
use crate::harness::{Server, at_least_once_subscription};
use crate::support::postgres::Postgres;
use crate::support::{Options, require, scratch_directory, wait_until};

const SERIES: [&str; 2] = ["aep_relay_lease_remaining_seconds", "aep_relay_lease_role{role=\"standby\"}"];
/// More than the alert's waiting time, at one sample per second.
const SAMPLES_MIN: usize = 70;

/// One value of each of [`SERIES`] for each of two relays.
type Sample = [[String; 2]; 2];

fn scrape_metrics(relays: &[Server; 2]) -> Sample {
    relays.each_ref().map(|server| {
        let metrics = server.fetch_metrics_text();
        SERIES.map(|name| metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned())
    })
}

/// Replays the samples one second apart. From the 62nd on, the alert must be firing for `instances` relays.
#[track_caller]
fn expect_alert_firing(samples: &[Sample], instances: usize) {
    let directory = scratch_directory("alerts");
    let rules = Options::default().build_command().args(["generate", "alerts"]).output().unwrap();
    fs::write(directory.join("alerts.yaml"), rules.stdout).unwrap();
    let series = [(0, 0), (0, 1), (1, 0), (1, 1)].map(|(relay, index): (usize, usize)| {
        let (name, label) = SERIES[index].split_once('{').unwrap_or((SERIES[index], "}"));
        let values: Vec<_> = samples.iter().map(|sample| &*sample[relay][index]).collect();
        json!({"series": format!("{name}{{job=\"aep-relay\",instance=\"{relay}\",{label}"), "values": values.join(" ")})
    });
    let firing = r#"count(ALERTS{alertname="AepRelayNoActiveRelay",alertstate="firing"}) or vector(0)"#;
    let checks = (61..samples.len()).map(|second| {
        json!({"expr": firing, "eval_time": format!("{second}s"), "exp_samples": [{"labels": "{}", "value": instances}]})
    });
    let test = json!({"interval": "1s", "input_series": series, "promql_expr_test": checks.collect::<Vec<_>>()});
    let file = json!({"rule_files": ["alerts.yaml"], "evaluation_interval": "1s", "tests": [test]});
    fs::write(directory.join("test.yaml"), file.to_string()).unwrap();
    let mut promtool = Command::new(require::program_path("promtool"));
    let output = promtool.args(["test", "rules", "test.yaml"]).current_dir(&directory).output().unwrap();
    assert!(output.status.success(), "{samples:?}: {output:?}");
    fs::remove_dir_all(directory).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_no_active_relay_alert_fires_while_neither_relay_can_load_the_store() {
    require::program_path("promtool");
    let postgres = Postgres::start();
    let url = database_url(postgres.port);
    let mut earlier = start_active_relay(&url, |_| {});
    earlier.open_session_and_subscribe("s", at_least_once_subscription());
    assert!(earlier.terminate().success());
    // Loading updates the sessions. It now fails slowly, so that the lease has a holder most of the time.
    postgres.run_as_superuser(
        "plain",
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.6); RAISE 'broken'; END $$;
         CREATE TRIGGER fail BEFORE UPDATE ON delivery_session EXECUTE FUNCTION fail()",
    );
    let relays = [(); 2].map(|()| start_relay(&url, |options| _ = options.env("AEP_LEASE_TIME", 5)));
    let mut samples = Vec::new();
    wait_until("each relay fails to load the store twice", || {
        samples.push(scrape_metrics(&relays));
        std::thread::park_timeout(std::time::Duration::from_millis(30));
        relays.iter().all(|server| server.stderr().matches("cannot load").count() >= 2)
    });
    samples.resize_with(samples.len().max(SAMPLES_MIN), || scrape_metrics(&relays));
    expect_alert_firing(&samples, 2);

    postgres.run_as_superuser("plain", "DROP TRIGGER fail ON delivery_session");
    let mut healthy = None;
    wait_until("both relays see an active relay", || {
        relays.iter().any(is_active)
            && healthy.insert(scrape_metrics(&relays)).iter().all(|[remaining, _]| remaining != "0")
    });
    expect_alert_firing(&vec![healthy.unwrap(); SAMPLES_MIN], 0);
}
