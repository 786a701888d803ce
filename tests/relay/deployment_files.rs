//! Tests `aep-relay generate`, and checks that the dashboard and the alerts use only metrics that exist.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{Http, Relay, request_bytes, require, scratch_directory};

const DASHBOARD: &str = include_str!("../../src/deploy/grafana.json");
const ALERTS: &str = include_str!("../../src/deploy/alerts.yaml");

/// The relay's metrics that the dashboard omits, each with the reason.
const LEFT_OUT: &[(&str, &str)] = &[
    ("aep_relay_jwks_fetches_total", "only relays with a jwks-url fetch keys"),
    ("aep_relay_jwks_failures_total", "each failure is logged as a warning"),
    ("aep_relay_compression_input_bytes_total", "compression is off by default, and network traffic shows its effect"),
    ("aep_relay_compression_output_bytes_total", "compression is off by default, and network traffic shows its effect"),
    ("aep_relay_sendfile_bytes_total", "it is a part of the bytes sent, and CPU time shows its effect"),
    ("aep_relay_principal_connections", "only relays with scoped tokens have series"),
    ("aep_relay_principal_sessions", "only relays with scoped tokens have series"),
    ("aep_relay_principal_buffer_bytes", "only relays with scoped tokens have series"),
    ("aep_relay_principal_history_bytes", "only relays with scoped tokens have series"),
    ("aep_relay_principal_published_bytes_total", "only relays with scoped tokens have series"),
    ("aep_relay_principal_sent_bytes_total", "only relays with scoped tokens have series"),
    ("aep_relay_shared_limit_connections", "only relays with a shared limit have series"),
    ("aep_relay_shared_limit_published_bytes_total", "only relays with a shared limit have series"),
    ("aep_relay_shared_limit_sent_bytes_total", "only relays with a shared limit have series"),
    ("aep_relay_history_events_total", "it follows the rate of accepted events"),
    ("aep_relay_history_events_refused_total", "an alert reports failed writes"),
    ("aep_relay_history_events_removed_total", "history is off by default, and the log reports removals"),
    ("aep_relay_history_removed_bytes_total", "it follows the number of removed events"),
    ("aep_relay_history_write_errors_total", "an alert reports it"),
    ("aep_relay_disk_free_bytes", "an alert reports it"),
    ("aep_relay_disk_size_bytes", "an alert reports it"),
    ("aep_relay_session_expired_skipped_total", "it matters only to publishers that set an expiry"),
    ("aep_relay_session_fingerprints_dropped_total", "an alert reports it"),
    ("aep_relay_history_read_errors_total", "an alert reports it"),
    ("aep_relay_history_pages_total", "it matters only when sizing the replay buffers"),
    ("aep_relay_history_bytes", "history is off by default, and its size has a limit"),
    ("aep_relay_history_disk_reserve_bytes", "the alerts on free disk space fire before it is reached"),
    ("aep_relay_history_span_seconds", "it matters only when choosing AEP_HISTORY_BYTES"),
    ("aep_relay_sessions_erased_total", "each erasure is logged"),
    ("aep_relay_compressors", "it matters only when tuning AEP_COMPRESSORS"),
    ("aep_relay_jwt_issuers_without_keys", "an alert reports it"),
    ("aep_relay_tokens_refused_total", "only relays with scoped tokens count it"),
    ("aep_relay_admin_actions_total", "the log says what was asked for"),
    ("aep_relay_config_reloads_total", "an alert tells of those that are refused"),
    ("aep_relay_tls_certificate_expiry_seconds", "an alert covers it"),
    ("aep_relay_tls_certificate_lifetime_seconds", "an alert covers it"),
    ("aep_relay_tls_handshakes_total", "accepted connections show the same rate"),
    ("aep_relay_tls_resumptions_total", "it matters only when tuning clients"),
    ("aep_relay_tls_handshake_failures_total", "they are among the closed connections"),
    ("aep_relay_not_ready", "an alert tells of it"),
    ("aep_relay_hanging_cores", "an alert tells of it"),
    ("aep_relay_handed_over_total", "connections by core tell what matters of it"),
    ("aep_relay_connections_moved_total", "it matters only when tuning CPU use"),
    ("aep_relay_delivery_block_bytes", "is delivery-bytes among the limits"),
    ("aep_relay_backlog_bytes", "is backlog-bytes among the limits"),
    ("aep_relay_socket_bytes", "it matters only when explaining a container's memory"),
    ("aep_relay_receiving_bytes", "is receive-bytes among the limits"),
    ("aep_relay_remembered_bytes", "is subscription-bytes among the limits"),
    ("aep_relay_replay_bytes", "is buffer-bytes among the limits"),
    ("aep_relay_log_lines_dropped_total", "whoever reads the log is told there"),
];

/// A file's name, and a text that it must contain.
type ExpectedFile = (&'static str, &'static str);

/// The arguments of `generate`, and the files that they produce.
const FILES: &[(&[&str], &[ExpectedFile])] = &[
    (
        &["systemd"],
        &[
            ("aep-relay.service", "ExecStart=/usr/bin/aep-relay"),
            ("aep-relay.socket", "FileDescriptorName=main"),
            ("aep-relay-admin.socket", "FileDescriptorName=admin"),
        ],
    ),
    (&["grafana"], &[("grafana.json", "\"title\": \"aep-relay\"")]),
    (&["alerts"], &[("alerts.yaml", "alert: AepRelayDown")]),
    (&["nginx"], &[("nginx.conf", "proxy_pass")]),
    (&["haproxy"], &[("haproxy.cfg", "backend aep_relay")]),
    (&["container"], &[("Containerfile", "FROM scratch")]),
    (&["kubernetes"], &[("kubernetes.yaml", "kind: StatefulSet")]),
    (&["kubernetes", "--cluster"], &[("kubernetes-cluster.yaml", "kind: Deployment")]),
    (&["config"], &[("config.toml", "#max-body = \"16MiB\"")]),
    (
        &["man"],
        &[("aep-relay.1", "\\-\\-max\\-body"), ("aep-relay-dlq.1", "redrive"), ("aep-relay-generate-man.1", "output")],
    ),
    (&["completions", "bash"], &[("aep-relay.bash", "--max-body")]),
    (&["completions", "zsh"], &[("_aep-relay", "--max-body")]),
    (&["completions", "fish"], &[("aep-relay.fish", "max-body")]),
];

fn run_generate_command(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_aep-relay")).arg("generate").args(arguments).output().unwrap()
}

/// Returns the words in `text` that start with `aep_relay_`.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !is_part(c)).filter(|word| word.starts_with("aep_relay_")).collect()
}

#[test]
fn dashboard_and_alerts_name_metrics_that_are_served() {
    let metrics = Relay::start_default().fetch_metrics_text();
    let samples =
        metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split(['{', ' ']).next());
    let served: BTreeSet<&str> = samples.collect();
    for (file, text) in [("grafana.json", DASHBOARD), ("alerts.yaml", ALERTS)] {
        let unknown: Vec<_> = metric_names(text).difference(&served).copied().collect();
        assert!(unknown.is_empty(), "{file} names what is not served: {unknown:?}");
    }
}

/// `manual_links.rs` checks that the pages and their headings exist.
#[test]
fn every_alert_names_a_page_of_the_manual() {
    let alerts: Vec<_> = ALERTS.split("- alert: ").skip(1).collect();
    assert!(alerts.len() > 30, "only {} alerts were found", alerts.len());
    for alert in alerts {
        let runbook = alert.lines().find_map(|line| line.trim_start().strip_prefix("runbook: docs/"));
        assert!(runbook.is_some_and(|page| page.contains(".md")), "no runbook in {alert}");
    }
}

#[test]
fn every_metric_is_on_the_dashboard_or_left_out_for_a_reason() {
    let metrics = Relay::start_default().fetch_metrics_text();
    let shown = metric_names(DASHBOARD);
    let is_shown = |name: &str| shown.contains(name) || shown.contains(format!("{name}_bucket").as_str());
    let served = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let own: BTreeSet<&str> = served.filter(|name| name.starts_with("aep_relay_")).collect();
    assert!(own.len() > 40, "{metrics}");
    let hidden: BTreeSet<&str> = own.into_iter().filter(|name| !is_shown(name)).collect();
    assert_eq!(hidden, LEFT_OUT.iter().map(|(name, _)| *name).collect(), "hidden, and those with a reason");
}

#[test]
fn every_file_is_printed_or_written_and_none_is_overwritten() {
    let directory = crate::support::scratch_path("generated");
    for (arguments, files) in FILES {
        let printed = run_generate_command(arguments);
        assert!(printed.status.success() && printed.stderr.is_empty(), "{printed:?}");
        let printed = String::from_utf8(printed.stdout).unwrap();

        let output = ["--output", directory.to_str().unwrap()];
        let written = run_generate_command(&[arguments, &output[..]].concat());
        assert!(written.status.success(), "{written:?}");
        for (name, holds) in *files {
            let text = fs::read_to_string(directory.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(text.contains(holds) && printed.contains(&text), "{name}: {text}");
            assert!(String::from_utf8_lossy(&written.stdout).contains(name), "{written:?}");
        }

        fs::write(directory.join(files[0].0), "mine").unwrap();
        let again = run_generate_command(&[arguments, &output[..]].concat());
        assert_eq!(again.status.code(), Some(1), "{again:?}");
        assert!(String::from_utf8_lossy(&again.stderr).contains("already exists"), "{again:?}");
        assert_eq!(fs::read_to_string(directory.join(files[0].0)).unwrap(), "mine");
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn haproxy_for_cells_keeps_the_settings_for_one_relay_and_checks_only_clusters() {
    let directory = scratch_directory("haproxy-map");
    let map = directory.join("cells.map");
    fs::write(&map, "/ west\nacme west moving-to east by token:mover\n").unwrap();
    let generate = |flags: &str| {
        let output = generate_haproxy_in(&directory, flags);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let plain = generate("");
    assert_eq!(plain, include_str!("../../src/deploy/haproxy.cfg"));

    // A cell may have relays before the map gives it a key.
    let cells =
        generate("--map cells.map --relays west=10.0.0.1:1 --relays new=n:1 --relays east=[::1]:2,e:3 --admin-port 4");
    let settings = plain.lines().filter(|line| line.starts_with(' ') && !line.trim_start().starts_with('#'));
    let changed = settings.filter(|line| !cells.contains(line)).filter_map(|line| line.split_whitespace().next());
    assert_eq!(changed.collect::<Vec<_>>(), ["log-format", "default_backend", "use_backend", "server", "server"]);

    let (west, east) = cells.split_once("backend aep_cell_east\n").unwrap();
    assert!(west.contains(&format!("map({})", map.display())) && !west.contains("httpchk"), "{west}");
    assert!(west.contains("server relay1 10.0.0.1:1\n"), "{west}");
    assert!(east.contains("httpchk GET /readyz") && east.contains("check port 4 "), "{east}");
    assert!(east.contains("relay1 [::1]:2\n    server relay2 e:3 init-addr libc,none\n"), "{east}");
    fs::remove_dir_all(directory).unwrap();
}

fn generate_haproxy_in(directory: &Path, flags: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-relay"));
    command.args(["generate", "haproxy"]).args(flags.split_whitespace()).current_dir(directory).output().unwrap()
}

#[test]
fn haproxy_for_cells_prints_nothing_unless_the_map_is_valid_and_each_cell_has_relays() {
    let directory = scratch_directory("haproxy-refusals");
    for (map, flags, cause) in [
        (None, "", "cells.map: No such file"),
        (Some("/ west\nacme\n"), "", "cells.map is invalid: line 2: expected"),
        (Some("/ West\n"), "", "names the cell West, which has no relays"),
        (Some("/ west\nacme east\n"), "", "add --relays east=HOST:PORT"),
        (Some("/ west\nacme west moving-to east by token:mover\n"), "", "add --relays east=HOST:PORT"),
        (Some("/ west\n"), "--relays west=h:2", "names the cell west twice"),
    ] {
        if let Some(map) = map {
            fs::write(directory.join("cells.map"), map).unwrap();
        }
        let output = generate_haproxy_in(&directory, &format!("--map cells.map --relays west=h:1 {flags}"));
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{map:?}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{map:?}: {output:?}");
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn haproxy_for_cells_refuses_arguments_that_would_break_the_configuration() {
    for (flags, cause) in [
        (&["--map", "/m"][..], "--relays"),
        (&["--relays", "a=h:1"], "--map"),
        (&["--admin-port", "1"], "--map"),
        (&["--map", "/my map", "--relays", "a=h:1"], "could misread /my map"),
        (&["--map", "/m,west", "--relays", "a=h:1"], "could misread"),
        (&["--map", "/m", "--relays", "h:1"], "expected a name"),
        (&["--map", "/m", "--relays", "a.b=h:1"], "expected a name"),
        (&["--map", "/m", "--relays", "a=h"], "expected a name"),
        (&["--map", "/m", "--relays", "a=h:1,"], "expected a name"),
        (&["--map", "/m", "--relays", "a=http://h:1"], "expected a name"),
    ] {
        let output = run_generate_command(&[&["haproxy"], flags].concat());
        assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0), "{flags:?}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{flags:?}: {output:?}");
    }
}

/// Runs the first shell example under a heading of the deployment or backup guide, with its paths moved below `root`.
/// The caller does what the `systemctl` lines would.
#[track_caller]
fn run_documented_shell_example(heading: &str, root: &Path) -> String {
    let guides = concat!(include_str!("../../docs/guide/deployment.md"), include_str!("../../docs/guide/backups.md"));
    let section = guides.split_once(&format!("# {heading}\n")).unwrap().1;
    let recipe = section.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0;
    let lines: Vec<&str> = recipe.lines().filter(|line| !line.starts_with("systemctl")).collect();
    let script = lines.join("\n").replace("/var/", "var/").replace("/etc/", "etc/");
    // The reader chooses a backup, and the test has only one.
    let script = script.replace("/DATE/", "/*/");
    let script = format!("PATH=$(dirname \"$0\"):$PATH\n{script}");
    let mut shell = Command::new("sh");
    let output = shell.args(["-ec", &script, env!("CARGO_BIN_EXE_aep-relay")]).current_dir(root).output().unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs root"]
fn the_documented_root_recipes_leave_data_that_a_dynamic_user_can_write() {
    // Commands can run as root while the service runs, because new files get the data directory's owner. `restore`
    // creates a missing data directory for the user who runs it, so the service must create its own first.
    const USER: u32 = 61_234;
    // systemd's layout: a link to a directory whose owner has no passwd entry.
    let root = crate::support::system_scratch_path("recipes");
    for directory in ["var/lib/private/aep-relay", "var/backups", "etc/aep-relay"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    let data = root.join("var/lib/aep-relay");
    symlink("private/aep-relay", &data).unwrap();
    fs::write(root.join("etc/aep-relay/token"), "sesame\n").unwrap();
    require::unwrap_or_panic_with_remedy("root", "run it as root", chown(&data, Some(USER), Some(USER)).ok());
    let start = |protocols: &str| {
        for file in fs::read_dir(&data).unwrap().map(Result::unwrap) {
            assert_eq!(file.metadata().unwrap().uid(), USER, "{file:?}");
        }
        Relay::start(|options| {
            options
                .token("sesame")
                .env("AEP_DATA_DIR", data.display())
                .run_shell_before_start("cd \"$(dirname \"$0\")\"");
            options.run_shell_before_start(&format!(
                "exec setpriv --reuid {USER} --regid {USER} --clear-groups ./aep-relay {protocols}"
            ));
        })
    };

    // The service has no account database yet, so root creates it.
    let mut service = start("--sessions");
    let printed = run_documented_shell_example("Run commands on the service's data", &root);
    let bearer = format!("Bearer {}", printed.lines().last().unwrap());
    run_documented_shell_example("Back up the data directory", &root);
    service.kill();
    start("--sessions --devices").kill();
    fs::remove_file(data.join("accounts.db")).unwrap();
    run_documented_shell_example("Restore a backup", &root);
    let mut service = start("--sessions --devices");
    let response = Http::send_on_new_connection(
        &service,
        request_bytes("GET", "/api/devices", &[("Authorization", &bearer)], b""),
    )
    .1;
    assert_eq!(response.status, 200, "{}", response.text());
    assert_eq!(service.terminate().code(), Some(0));
    assert!(!root.join("aep-relay-data").exists());
    fs::remove_dir_all(root).unwrap();
}

#[test]
fn the_caddy_recipe_closes_idle_connections_before_the_relay_does() {
    let number_after = |page: &str, prefix: &str| -> u32 {
        let rest = page.split_once(prefix).unwrap().1;
        rest.split(|character: char| !character.is_ascii_digit()).next().unwrap().parse().unwrap()
    };

    let caddy_seconds = number_after(include_str!("../../docs/guide/proxies.md"), "\tkeepalive ");
    let relay_seconds = number_after(include_str!("../../docs/reference/settings.md"), "`AEP_IDLE_TIME` | `");
    assert!(caddy_seconds < relay_seconds);
}
