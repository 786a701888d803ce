//! What a report says to provision.

use super::*;

const RESOURCES: [&str; 4] = ["cpus", "memory_bytes", "outgoing_mbit_per_s", "history_bytes_per_hour"];
const SHORT_RUN: &str = "fanout --consumers 0 --dashboards 2 --events 10";

fn bases(report: &Value) -> [&str; 4] {
    RESOURCES.map(|name| report["provision"][name]["basis"].as_str().unwrap_or_else(|| panic!("{report:#}")))
}

/// Returns the first block of code in the manual that is marked as `language`.
fn manual_block(language: &str) -> &'static str {
    let (_, rest) = include_str!("../../docs/reference/aep-load.md").split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

/// Writes the token of the manual's recipe and this configuration. Returns their directory.
fn write_token_and_config(name: &str, config: &str) -> PathBuf {
    let directory = scratch_directory(name);
    let token = directory.join("load.token");
    std::fs::write(&token, "a-token-for-sizing-runs").unwrap();
    std::fs::write(directory.join("relay.toml"), config.replace("load.token", token.to_str().unwrap())).unwrap();
    directory
}

#[test]
#[ignore = "needs other programs"]
fn the_command_in_the_manual_sizes_a_relay_with_tls_a_scoped_token_and_a_history() {
    let directory = write_token_and_config("load-sizing", manual_block("toml"));
    let relay = Relay::start(|options| {
        options.tls(Certificate::shared_for_all_tests()).env("AEP_CONFIG", directory.join("relay.toml").display());
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    });

    // A smaller load keeps the result independent of this machine's speed.
    let words = manual_block("sh")
        .replace("--publishers 5000", "--publishers 50")
        .replace("--rate 1000 --warmup 10s --duration 1m", "--rate 20 --size 2000 --warmup 1s --duration 11s")
        .replace("relay.example.com", &relay.address().to_string());
    let mut command = Command::new(env!("CARGO_BIN_EXE_aep-load"));
    command.args(words.split_whitespace().skip(1).filter(|word| *word != "\\")).args(["--json", "--patience", "20s"]);
    command.current_dir(&directory).env_remove("AEP_TOKEN").env("AEP_TLS_CA", Certificate::ca_path());
    let (status, report, stderr) = run_and_parse_report(&mut command);
    assert_eq!((status, &report["figures"]["dashboard_latencies"]), (Some(0), &(220 * 200).into()), "{stderr}");
    assert_eq!(bases(&report), ["calculated", "calculated", "measured", "calculated"], "{report:#}");

    let [_, _, mbit_per_s, disk] = RESOURCES.map(|name| report["provision"][name]["value"].as_f64().unwrap());
    let event_bytes_per_s = report_figure(&report, "events_per_s") * 2000.0;
    assert!((1.0..1.2).contains(&(mbit_per_s * 1e6 / 8.0 / 200.0 / event_bytes_per_s)), "{report:#}");
    assert!((0.5..2.0).contains(&(disk / 3600.0 / event_bytes_per_s)), "{report:#}");
    drop(relay);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn the_text_and_the_page_say_what_to_provision_and_that_there_is_no_history() {
    let relay = Relay::start_default();
    let words = format!("{SHORT_RUN} --duration 2m --patience 20s");
    let [text, page] = run_for_text_and_html_reports(&words.split(' ').collect::<Vec<_>>(), &relay);
    let ending: Vec<&str> = text[text.find("To provision").unwrap()..].lines().skip(1).map(str::trim).collect();
    let labels = ["CPUs", "memory", "outgoing Mbit/s", "disk per hour of history", "PASSED"];
    assert!(ending.len() == 5 && ending.iter().zip(labels).all(|(line, label)| line.starts_with(label)), "{text}");
    assert!(ending[3].contains("unknown: the relay has no stored history"), "{text}");
    assert!(page.contains("<h2>To provision") && page.contains("the relay has no stored history"), "{page}");
}

#[test]
fn the_pages_tiles_ask_for_a_pid_only_if_there_are_no_metrics() {
    let path = system_scratch_path("tiles.html");
    for (metrics, provision_tiles) in [("on", 2), ("off", 0)] {
        let relay = Relay::start(|options| _ = options.env("AEP_METRICS", metrics));
        run_expecting_status(&format!("{SHORT_RUN} --report {}", path.display()), &relay, 0);
        let page = std::fs::read_to_string(&path).unwrap();
        let counts = ["to provision</dt>", "requires --pid"].map(|text| page.matches(text).count());
        assert_eq!(counts, [provision_tiles, 2 - provision_tiles], "{page}");
    }
    std::fs::remove_file(path).unwrap();
}

#[test]
fn without_metrics_cpus_and_memory_are_unknown_unless_the_server_is_local() {
    let directory = write_token_and_config("load-no-inspect", &manual_block("toml").replace("inspect = true", ""));
    let relay = Relay::start(|options| {
        options.token("main").env("AEP_CONFIG", directory.join("relay.toml").display());
    });
    let words = format!("{SHORT_RUN} --session-prefix load/ --token-file {}", directory.join("load.token").display());

    let remote = run_expecting_status(&words, &relay, 0);
    assert_eq!(bases(&remote), ["unknown", "unknown", "measured", "unknown"]);
    let cpus = &remote["provision"]["cpus"];
    assert!(cpus["value"].is_null() && cpus["explanation"].to_string().contains("inspect"), "{remote:#}");

    let local = run_expecting_status(&format!("{words} --pid {}", relay.pid()), &relay, 0);
    assert_eq!(bases(&local), ["calculated", "measured", "measured", "unknown"]);
    assert_eq!(local["provision"]["memory_bytes"]["value"], local["figures"]["final_server_memory_bytes"]);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_relay_without_metrics_is_not_blamed_on_the_token() {
    let relay = Relay::start(|options| _ = options.env("AEP_METRICS", "off"));
    let why = run_expecting_status(SHORT_RUN, &relay, 0)["provision"]["cpus"]["explanation"].to_string();
    assert!(why.contains("--metrics off") && !why.contains("inspect"), "{why}");
}

#[test]
fn with_the_memory_figure_as_its_containers_limit_the_relay_admits_the_load_without_a_warning() {
    for (cores, sessions, dashboards) in [("1", "off", 2), ("2", "on", 2), ("1", "off", 400)] {
        let directory = scratch_directory("load-memory");
        let settings = [
            ("AEP_HISTORY", "on"),
            ("AEP_DATA_DIR", directory.to_str().unwrap()),
            ("AEP_BUFFER_BYTES", "128MiB"),
            ("AEP_CORES", cores),
            ("AEP_SESSIONS", sessions),
        ];
        let relay = Relay::start(|options| {
            for (name, value) in settings {
                options.env(name, value);
            }
        });
        let words = format!("fanout --consumers 0 --dashboards {dashboards} --events 10");
        let report = run_expecting_status(&words, &relay, 0);
        let memory = &report["provision"]["memory_bytes"];
        let how = memory["explanation"].as_str().unwrap();
        assert!(how.contains(" measured + ") && how.contains("MiB of buffer-bytes"), "{how}");

        // The default budget is three quarters of the container's limit.
        let budget = format!("--memory={:.0}", memory["value"].as_f64().unwrap() * 0.75);
        let mut check = Command::new(Relay::binary_path());
        let printed =
            support::program::expect_success(check.env_clear().envs(settings).args(["check-config", &budget]));
        assert!(!printed.contains("warning: AEP_MEMORY"), "{memory}: {printed}");
        let connections = printed.lines().find_map(|line| line.strip_prefix("max-connections")).unwrap();
        assert!(connections.split_whitespace().next().unwrap().parse::<u32>().unwrap() > dashboards, "{printed}");

        drop(relay);
        std::fs::remove_dir_all(directory).unwrap();
    }
}

#[test]
fn a_search_says_what_to_provision_for_its_result() {
    let relay = Relay::start(|options| _ = options.env("AEP_MAX_CONNECTIONS", 20));
    let search = "capacity --consumers 8 --rate 20 --p99 10s --duration 100ms --warmup 0s";
    assert_eq!(bases(&run_expecting_status(search, &relay, 0))[2], "measured");
}
