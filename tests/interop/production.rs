//! Follows `docs/guide/production.md` as its reader would, with a real Prometheus.
//!
//! The test moves `/etc` and `/var` into a scratch directory, and changes nothing else. It skips the section on systemd,
//! and shortens the sizing run. A network namespace that has only loopback provides the page's fixed ports.

use std::fs;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::support::program::expect_success;
use crate::support::tool::Program;
use crate::support::*;

const PAGE: &str = include_str!("../../docs/guide/production.md");
/// The fleet that the page sizes, and the one that the test runs in its place.
const FLEET: &str = "--publishers 5000 --dashboards 200 --rate 1000 --warmup 10s --duration 1m";
const SMALL_FLEET: &str = "--publishers 50 --dashboards 2 --rate 100 --duration 2s";

/// The reader's machine.
struct Machine {
    root: PathBuf,
    /// The commands that the page starts in the background.
    servers: Vec<Program>,
}

impl Machine {
    fn new() -> Self {
        let root = scratch_directory("production");
        for directory in ["etc/aep-relay", "etc/prometheus", "var/lib"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        Self { root, servers: Vec::new() }
    }

    fn with_moved_paths(&self, text: &str) -> String {
        let root = self.root.display();
        text.replace("/var/lib/", &format!("{root}/var/lib/")).replace("/etc/", &format!("{root}/etc/"))
    }

    /// Builds a shell in `/etc/aep-relay`, which the reader enters first.
    fn shell(&self, script: &str) -> Command {
        let programs = Relay::binary_path().with_file_name("");
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        shell.current_dir(self.root.join("etc/aep-relay")).args(["-ec", &self.with_moved_paths(script)]);
        shell
    }

    /// Saves a section's files, whose first lines name their paths, and runs its commands. Returns their output.
    fn follow(&mut self, heading: &str) -> String {
        let mut printed = String::new();
        for (language, block) in code_blocks(heading) {
            match (language, block.strip_suffix(" &\n")) {
                ("sh", Some(relay)) => assert!(self.start_server(relay).expect_line().starts_with("aep-relay on")),
                ("sh", None) => printed += &expect_success(&mut self.shell(&block.replace(FLEET, SMALL_FLEET))),
                ("text", _) => {}
                _ => {
                    let file = self.with_moved_paths(block);
                    fs::write(file.lines().next().unwrap().strip_prefix("# ").unwrap(), &file).unwrap();
                }
            }
        }
        printed
    }

    fn start_server(&mut self, command: &str) -> &mut Program {
        self.servers.push(Program::start(&mut self.shell(&format!("exec {command}"))));
        self.servers.last_mut().unwrap()
    }

    /// Sends a request with a token of the page. Returns the body, followed by the status.
    fn request(&self, token: &str, arguments: &str) -> String {
        let curl = "curl -s -m 20 --cacert cert.pem -H 'content-type: application/x-ndjson' -w '%{http_code}'";
        expect_success(&mut self.shell(&format!("{curl} --oauth2-bearer \"$(cat {token}.token)\" {arguments}")))
    }

    fn publish(&self, token: &str, events: &[String]) -> String {
        fs::write(self.root.join("etc/aep-relay/events"), events.join("\n")).unwrap();
        self.request(token, "--data-binary @events https://localhost:8787/events")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = fs::remove_dir_all(&self.root);
    }
}

/// Returns the language and the text of each code block under a heading.
fn code_blocks(heading: &str) -> Vec<(&'static str, &'static str)> {
    let (_, rest) = PAGE.split_once(&format!("## {heading}\n")).unwrap();
    let section = rest.split("\n## ").next().unwrap();
    section.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap()).collect()
}

fn ask_prometheus(target: &str) -> Value {
    let answer = expect_success(Command::new("curl").env_clear().args(["-s", &format!("127.0.0.1:9090{target}")]));
    // Prometheus answers in plain text until it is ready.
    serde_json::from_str(&answer).unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn the_production_guide_works_as_written() {
    require::installed_programs(&["prometheus", "promtool", "openssl", "curl"]);
    network_namespace::run_isolated(follow_the_guide);
}

fn follow_the_guide() {
    network_namespace::assert_isolated();
    let mut machine = Machine::new();

    machine.follow("1. Create the secrets");
    machine.follow("2. Configure the relay");
    let printed = machine.follow("3. Start and probe it");
    assert!(printed.contains("AEP OK") && printed.contains(r#"{"ok":true}"#), "{printed}");
    check_teams_are_separate(&machine);
    check_other_tokens_reach_no_team(&machine);

    machine.follow("4. Scrape it");
    check_prometheus_scrapes(&mut machine);

    // The history attributes bytes to principals once a segment of 32 MiB is full. The flood has 40 MB.
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let flood: Vec<String> = (0..400).map(|seq| event("search/flood", seq).data(&data).build()).collect();
    for batch in flood.chunks(40) {
        assert!(machine.publish("search-agents", batch).ends_with("202"));
    }
    let printed = machine.follow("Name a flooding session");
    assert!(printed.starts_with(r#"{"session":"search/flood""#), "{printed}");

    let mut principals = Value::Null;
    wait_until("the first principal holds most of the flood", || {
        let printed = machine.follow("Name a filling disk");
        principals = serde_json::from_str::<Value>(&printed).unwrap()["principals"].take();
        principals[0]["history_bytes"].as_u64().unwrap() > 20_000_000
    });
    assert_eq!(principals[0]["principal"], "token:search-agents", "{principals:#}");
    assert_eq!(principals[0]["rate"], 200);

    assert!(PAGE.contains(FLEET));
    let printed = machine.follow("Size it");
    let (_, advice) = printed.split_once("To provision").unwrap();
    for figure in ["CPUs", "memory", "outgoing Mbit/s", "disk per hour of history"] {
        assert!(advice.contains(figure), "{printed}");
    }
    assert!(advice.contains("MiB of buffer-bytes"), "{printed}");
}

fn check_teams_are_separate(machine: &Machine) {
    let teams = [("payments", "search"), ("search", "payments")];
    for (team, other) in teams {
        let agents = format!("{team}-agents");
        assert!(machine.publish(&agents, &numbered_events(&format!("{team}/a"), 0..1)).ends_with("202"));
        assert!(machine.publish(&agents, &numbered_events(&format!("{other}/a"), 1..2)).ends_with("403"));
        assert!(machine.request(&agents, "https://localhost:8787/stream?live=0").ends_with("403"));
    }

    for (team, other) in teams {
        let dashboard = format!("{team}-dashboard");
        let events = machine.request(&dashboard, "https://localhost:8787/stream?live=0");
        assert!(events.contains(&format!("{team}/a")) && !events.contains(other), "{events}");
        assert!(machine.publish(&dashboard, &numbered_events(&format!("{team}/a"), 1..2)).ends_with("403"));
    }
}

fn check_other_tokens_reach_no_team(machine: &Machine) {
    let events = machine.request("probe", "https://localhost:8787/stream?live=0");
    assert!(events.ends_with("200") && !events.contains("payments") && !events.contains("search"), "{events}");
    assert!(machine.publish("probe", &numbered_events("payments/a", 1..2)).ends_with("403"));

    for token in ["probe", "metrics"] {
        assert!(machine.request(token, "http://127.0.0.1:8788/tail").ends_with("401"));
        assert!(machine.request(token, "-X POST http://127.0.0.1:8788/drain").ends_with("401"));
    }
    assert!(machine.request("metrics", "https://localhost:8787/stream?live=0").ends_with("401"));
}

fn check_prometheus_scrapes(machine: &mut Machine) {
    let files = "--config.file /etc/prometheus/prometheus.yml --storage.tsdb.path /var/lib/prometheus";
    machine.start_server(&format!("prometheus {files} --web.listen-address 127.0.0.1:9090"));
    wait_until("Prometheus listens", || TcpStream::connect("127.0.0.1:9090").is_ok());

    let free_disk = || ask_prometheus("/api/v1/query?query=aep_relay_disk_free_bytes");
    wait::wait_with_timeout(DEADLINE * 3, "the first scrape", || free_disk()["data"]["result"][0].is_object());
    assert_eq!(free_disk()["data"]["result"][0]["metric"]["job"], "aep-relay");
    assert!(ask_prometheus("/api/v1/rules").to_string().contains("AepRelayDiskFilling"));
}

#[test]
fn the_production_guide_fits_one_page() {
    let words = PAGE.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
    assert!(words <= 1500, "{words} words");
}
