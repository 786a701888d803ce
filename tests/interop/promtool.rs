//! Validates the metrics and the dashboard with Prometheus's `promtool`.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::*;

#[test]
#[ignore = "needs other programs"]
fn promtool_finds_no_problem_in_the_metrics() {
    let promtool = require::program_path("promtool");
    let relay = Relay::start_default();
    relay.publish(&[event("s", 1).build()]);
    let mut check = Command::new(promtool);
    check.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut check = check.spawn().unwrap();
    check.stdin.take().unwrap().write_all(relay.fetch_metrics_text().as_bytes()).unwrap();
    let output = check.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.is_empty(), "{:?}: {said}", output.status);
}

/// Substitutes the variables first, as Grafana would.
#[test]
#[ignore = "needs other programs"]
fn promtool_understands_every_expression_of_the_dashboard() {
    let promtool = require::program_path("promtool");
    let dashboard: Value = serde_json::from_str(include_str!("../../src/deploy/grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let expressions = targets.map(|target| target["expr"].as_str().unwrap().replace("$__rate_interval", "1m"));
    let rules: Vec<Value> =
        expressions.enumerate().map(|(at, expr)| json!({ "record": format!("panel:{at}"), "expr": expr })).collect();
    assert!(rules.len() > 40, "the panels are found");
    let path = crate::support::scratch_path("dashboard.json");
    std::fs::write(&path, json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string()).unwrap();
    let output = Command::new(promtool).args(["check", "rules"]).arg(&path).output().unwrap();
    std::fs::remove_file(path).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
