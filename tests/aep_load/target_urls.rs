//! The URLs and tokens of real deployments, and a relay that has other traffic.

use std::net::ToSocketAddrs;

use super::shaping_proxy::{self, ShapingOptions};
use super::*;

const FANOUT: &str = "fanout --consumers 4 --binding mix --events 20";

fn run_against_url(url: &str, scenario: &str) -> (Option<i32>, Value, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(scenario.split(' ')).args(["--target", url, "--json", "--patience", "20s"]);
    run_and_parse_report(command.env_remove("AEP_TOKEN"))
}

#[test]
fn a_relay_is_reached_under_a_proxys_path() {
    let relay = Relay::start_default();
    let proxy = shaping_proxy::start_shaping_proxy(
        relay.address(),
        ShapingOptions { base_path: "/team/relay", ..ShapingOptions::default() },
    );
    for (path, publish) in [("/team/relay", "http"), ("/team/relay/", "ws"), ("/team/relay/stream", "http")] {
        let (status, report, stderr) =
            run_against_url(&format!("http://{proxy}{path}"), &format!("{FANOUT} --publish {publish}"));
        assert_eq!((status, &report["figures"]["delivered"]), (Some(0), &80.into()), "{path}: {stderr}");
    }
}

#[test]
fn localhost_reaches_a_relay_on_any_of_its_addresses() {
    let addresses = ("localhost", 0).to_socket_addrs().unwrap();
    for address in addresses.filter(|address| TcpListener::bind(address).is_ok()) {
        let relay = Relay::start(|options| {
            options.env("AEP_HOST", address.ip());
        });
        let (status, _, stderr) = run_against_url(&format!("localhost:{}", relay.address().port()), FANOUT);
        assert_eq!(status, Some(0), "{address}: {stderr}");
    }
}

/// Runs `aep-load`, and expects this status and no `hunter2` in anything that it prints or saves. Returns its errors.
#[track_caller]
fn expect_no_secret(arguments: &str, directory: &Path, status: i32) -> String {
    let mut errors = String::new();
    for format in [None, Some("--json")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
        command.args(arguments.split(' ')).args(format).args(["--report", "page", "--patience", "20s"]);
        let output = command.current_dir(directory).output().unwrap();
        errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(status), "{arguments}: {errors}");
        let saved = ["page", "log"].map(|name| std::fs::read_to_string(directory.join(name)).unwrap_or_default());
        let all = [errors.clone(), String::from_utf8(output.stdout).unwrap(), saved.concat()].concat();
        assert!(!all.contains("hunter2"), "{arguments}: {all}");
    }
    errors
}

#[test]
fn a_secret_in_a_url_reaches_no_report_and_no_error() {
    let relay = Relay::start_default();
    let address = relay.address();
    let directory = support::scratch_directory("load-secrets");
    let link = format!("http://{address}/#token=hunter2");
    for target in [format!("--target {link}"), format!("--target={link}"), format!("--target {link},{link}")] {
        expect_no_secret(&format!("{FANOUT} --histograms log {target}"), &directory, 0);
    }

    for url in [
        "http://ann:hunter2@HOST",
        "http://ann:hunter2%zz^@HOST",
        "http://ann:hunter2,x@HOST",
        "http://HOST/hunter2@HOST",
        "http://HOST#hunter2@HOST",
        "ftp://ann:hunter2@HOST",
        "nats://hunter2@HOST",
        "htp://HOST/?access_token=hunter2",
        "http://HOST/stream&access_token=hunter2",
        "http://HOST/stream;access_token=hunter2",
        "http://HOST/stream%3Faccess_token%3dhunter2",
        "http://HOST&access_token=hunter2",
        "http://HOST/#token=x,HOST/hunter2",
        "http://HOST/#token=x,http://HOST/?access_token=hunter2",
        "unix:/missing?access_token=hunter2",
        "unix:/missing,http://ann:hunter2@HOST",
    ] {
        let url = url.replace("HOST", &address.to_string());
        assert!(expect_no_secret(&format!("{FANOUT} --target {url}"), &directory, 2).contains("AEP_TOKEN"), "{url}");
        expect_no_secret(&format!("merge log --target {url}"), &directory, 0);
        for misplaced in [url.clone(), format!("{FANOUT} {url}"), format!("{FANOUT} --kind {url}")] {
            expect_no_secret(&misplaced, &directory, 2);
        }
    }
    expect_no_secret(&format!("{FANOUT} --target htp://{address}/#token=hunter2"), &directory, 2);
    std::fs::remove_dir_all(directory).unwrap();
}

/// Writes a trace with one event in each of `sessions` sessions.
fn write_trace(sessions: u32) -> String {
    let path = support::scratch_path("trace.jsonl");
    let events: Vec<String> = (0..sessions).map(|number| event(&format!("session-{number}"), 1).build()).collect();
    std::fs::write(&path, events.join("\n")).unwrap();
    path.display().to_string()
}

#[test]
fn a_prefix_scoped_token_works_with_the_prefix_and_gets_a_hint_without_it() {
    const TOKEN: &str = "a-token-for-the-payments-team-only";
    let directory = support::scratch_directory("prefix");
    std::fs::write(directory.join("token"), TOKEN).unwrap();
    let grants = "publish = [{ session = 'pay/*' }]\nread = [{ filter = { session = 'pay/*' } }]";
    let config = format!("[[auth.token]]\nname = 'pay'\nfile = '{}/token'\n{grants}\n", directory.display());
    std::fs::write(directory.join("config.toml"), config).unwrap();
    let relay = Relay::start(|options| {
        options.token("main").env("AEP_MAX_SESSIONS", 500).env("AEP_CONFIG", directory.join("config.toml").display());
    });
    let load =
        |scenario: &str| run_and_parse_report(command_from_words(scenario, relay.address()).env("AEP_TOKEN", TOKEN));
    for scenario in [
        FANOUT,
        &format!("{FANOUT} --publish ws --filter one --cursor"),
        &format!("{FANOUT} --trace {}", write_trace(2)),
        &format!("{FANOUT} --dashboards 2 --filter one"),
        &format!("{FANOUT} --dashboards 2 --trace {}", write_trace(100)),
        "resume --consumers 2 --binding mix --events 40 --cut-every 10",
    ] {
        let (status, report, stderr) = load(&format!("{scenario} --session-prefix pay/"));
        assert_eq!(status, Some(0), "{scenario}: {stderr}{report:#}");
        assert!(report_figure(&report, "delivered") >= 20.0, "{report:#}");
        let (status, _, stderr) = load(scenario);
        assert!(status == Some(2) && stderr.contains("--session-prefix"), "{scenario}: {stderr}");
    }

    // This token may not read the metrics.
    let (_, report, _) = load("ingest --sessions 600 --events 600 --batch 100 --session-prefix pay/");
    assert!(report["notes"].to_string().contains("AEP_MAX_SESSIONS to at least 600"), "{report:#}");
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn another_generator_does_not_change_the_bytes_per_delivery() {
    let relay = Relay::start_default();
    let scenarios = [String::new(), format!("--trace {}", write_trace(2)), format!("--trace {}", write_trace(100))];
    let measure = |events: &String| {
        let scenario = format!("fanout --consumers 4 --binding mix --rate 200 --events 200 {events}");
        let (status, report, stderr) = run_and_parse_report(&mut command_from_words(&scenario, relay.address()));
        assert_eq!(status, Some(0), "{stderr}{report:#}");
        (report_figure(&report, "wire_per_delivery_bytes"), report["notes"].to_string().contains("other publishers"))
    };
    let alone = scenarios.each_ref().map(measure);
    let mut other = spawn_with_piped_output(&mut command_from_words(
        "fanout --consumers 1 --rate 200 --duration 2m",
        relay.address(),
    ));
    wait_until("the other generator publishes", || relay.metric_sum("events_in", "") > 620);
    let together = scenarios.each_ref().map(measure);
    other.kill().and_then(|()| other.wait()).unwrap();
    for (alone, together) in alone.iter().zip(&together) {
        assert!((together.0 / alone.0 - 1.0).abs() < 0.1, "{alone:?} alone, {together:?} together");
    }
    // No filter can list all sessions of a large trace.
    assert_eq!(together.map(|(_, received_others)| received_others), [false, false, true]);
}

#[test]
#[ignore = "needs other programs"]
fn runs_that_start_at_the_same_time_have_different_ids() {
    let clock = support::fake_clock::FakeClock::new();
    clock.freeze();
    let directory = support::scratch_path("run-ids");
    let relay = Relay::start(|options| {
        options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
    });
    // `devices` fails if an account named after its run id already exists.
    let devices = format!("devices --accounts 1 --calls 1 --duration 1s --data-dir {}", directory.display());
    for scenario in [FANOUT, FANOUT, &devices, &devices] {
        let (status, report, stderr) =
            run_and_parse_report(command_from_words(scenario, relay.address()).envs(clock.environment_variables()));
        // Status 3 means that the run was slow, as it may be on a busy machine.
        assert!(matches!(status, Some(0 | 3)), "{scenario}: {stderr}{report:#}");
    }
    assert_eq!(relay.metric_sum("duplicates", ""), 0, "the second run repeated the event ids of the first");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}
