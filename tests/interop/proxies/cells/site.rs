//! The machines of the guide's reader, on which the tests run the guide's commands.
//!
//! Each machine is a directory, and a loopback address in a network namespace that has nothing else. Scripts take the
//! place of `ssh` and `systemctl`.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use serde_json::Value;

use crate::support::http::percent_encode;
use crate::support::program::expect_success;
use crate::support::tool::Program;
use crate::support::*;

pub(super) const TOKEN: &str = "the-token-of-every-client";
const MOVER_TOKEN: &str = "the-token-of-the-mover";
pub(super) const PROXY: &str = "127.0.0.1";
pub(super) const WEST: &str = "127.0.0.2";
pub(super) const EAST: [&str; 2] = ["127.0.1.1", "127.0.1.2"];
const RELAYS: [&str; 3] = [WEST, EAST[0], EAST[1]];
const CONFIG: &str = "etc/aep-relay/config.toml";
pub(super) const MAP: &str = "etc/aep-relay/cells.map";

const SSH: &str = r#"cd "../$1" && exec sh -c "$2""#;
/// Reloads as the units do. It first makes the certificate's path relative, and it records each reload of HAProxy.
const SYSTEMCTL: &str = r#"case "$*" in
    "reload aep-relay") exec aep-relay reload --socket reload.sock ;;
    "reload haproxy")
        sed -i 's#crt /etc/#crt etc/#' etc/haproxy/haproxy.cfg
        haproxy -c -q -f etc/haproxy/haproxy.cfg && kill -USR2 "$(cat haproxy.pid)" && echo reload >>reloads ;;
    *) exit 1 ;;
esac"#;
/// The configuration before the page's first step. Its listener without TLS lets the test open WebSockets.
pub(super) const HAPROXY_CONFIG: &str = "\
global
    log stdout format raw local0
    nbthread 1
    maxconn 200
defaults
    timeout client 1m
    timeout connect 1m
    timeout server 1m
listen without_tls
    bind 127.0.0.1:80
    server tls 127.0.0.1:443 ssl verify none
";

/// The reader's machines.
pub(super) struct Site {
    root: PathBuf,
    /// The running relays, by their machines.
    relays: BTreeMap<&'static str, Program>,
    haproxy: Option<Program>,
    nats: Option<Program>,
}

impl Site {
    /// Starts what the reader has before the page's first step: one relay, and HAProxy.
    pub(super) fn start() -> Self {
        network_namespace::assert_isolated();
        let mut site = Self { root: scratch_directory("cells"), relays: BTreeMap::new(), haproxy: None, nats: None };
        for machine in [PROXY, WEST, EAST[0], EAST[1]] {
            site.write(machine, "etc/aep-relay/token", TOKEN);
            site.write(machine, "etc/aep-relay/mover.token", MOVER_TOKEN);
            site.write(machine, "etc/aep-relay/admin.token", "the-token-of-the-admin");
            site.write(machine, CONFIG, "");
        }
        site.write(WEST, CONFIG, &format!("host = \"{WEST}\"\nhistory = true\ndata-dir = \"data\"\n"));
        site.write(PROXY, "etc/haproxy/haproxy.cfg", HAPROXY_CONFIG);
        site.write(PROXY, "reloads", "");
        for (name, script) in [("ssh", SSH), ("systemctl", SYSTEMCTL)] {
            site.write("bin", name, &format!("#!/bin/sh\n{script}\n"));
            fs::set_permissions(site.root.join("bin").join(name), Permissions::from_mode(0o755)).unwrap();
        }
        site.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=relay.example \
             -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout key.pem -out cert.pem
             cat cert.pem key.pem >etc/haproxy/relay.example.pem",
        );
        site.start_relay(WEST);
        site.start_haproxy();
        site
    }

    /// Follows the steps that add the second cell and the routing.
    pub(super) fn set_up_cells(&mut self) {
        let nats = "exec nats-server -js -a 127.0.1.9 -sd nats -l nats.log";
        self.nats = Some(Program::start(&mut self.shell(PROXY, nats)));
        self.follow("2. Make your relay the default cell");
        self.restart_relay(WEST);

        self.follow("3. Start a second cell");
        wait_until("NATS listens", || TcpStream::connect("127.0.1.9:4222").is_ok());
        for relay in EAST {
            // The page's addresses need more settings than loopback addresses do, but the relays here cannot share them.
            let check = format!("exec aep-relay check-config --config {CONFIG} --token-file etc/aep-relay/token");
            expect_success(&mut self.shell(relay, &check));
            self.write(relay, CONFIG, &self.read(relay, CONFIG).replace("0.0.0.0", relay));
            self.start_relay(relay);
        }
        self.follow("4. Route with HAProxy");
    }

    pub(super) fn path(&self, machine: &str, path: &str) -> PathBuf {
        self.root.join(machine).join(path)
    }

    pub(super) fn read(&self, machine: &str, path: &str) -> String {
        fs::read_to_string(self.path(machine, path)).unwrap()
    }

    pub(super) fn write(&self, machine: &str, path: &str, text: &str) {
        let path = self.path(machine, path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub(super) fn shell(&self, machine: &str, script: &str) -> Command {
        let programs = [self.root.join("bin"), Relay::binary_path().with_file_name("")];
        let [stand_ins, relay] = programs.map(|directory| directory.display().to_string());
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", format!("{stand_ins}:{relay}:{}:/usr/sbin", std::env::var("PATH").unwrap()));
        shell.env("SSL_CERT_FILE", "cert.pem").current_dir(self.root.join(machine)).args(["-ec", script]);
        shell
    }

    /// Runs commands on the proxy's machine, and waits for the reloads of HAProxy that they have started. Returns
    /// whether they succeeded, and their output.
    pub(super) fn attempt(&self, script: &str) -> (bool, String) {
        let reloads_before = self.count_proxy_reloads();
        let output = self.shell(PROXY, r#"timeout 60 sh -ec "$0""#).arg(script).output().unwrap();

        let reloads = self.count_proxy_reloads();
        if reloads > reloads_before {
            wait_until("only HAProxy's new process listens", || {
                let log = self.proxy_log();
                log.matches("Loading success").count() > reloads
                    && log.matches("without_tls stopped").count() >= reloads
            });
        }
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    /// Runs commands that must succeed on the proxy's machine, and returns their output.
    #[track_caller]
    pub(super) fn run(&self, script: &str) -> String {
        let (has_succeeded, output) = self.attempt(script);
        assert!(has_succeeded, "{script}\n{output}");
        output
    }

    /// Saves a section's files, whose first lines name their paths and machines, and then runs its commands.
    #[track_caller]
    pub(super) fn follow(&self, heading: &str) {
        for text in code_blocks(heading) {
            let Some(place) = text.lines().next().unwrap().strip_prefix("# ") else { continue };
            match place.split_once(" on ") {
                None => [PROXY, WEST, EAST[0], EAST[1]].iter().for_each(|machine| self.write(machine, place, &text)),
                Some((path, "every relay")) => {
                    RELAYS.iter().for_each(|relay| self.write(relay, path, &(self.read(relay, path) + &text)));
                }
                Some((path, relays)) => {
                    for relay in relays.split(" and ") {
                        self.write(relay, path, &(text.clone() + &self.read(relay, path)));
                    }
                }
            }
        }
        commands(heading).iter().for_each(|script| _ = self.run(script));
    }

    pub(super) fn count_proxy_reloads(&self) -> usize {
        self.read(PROXY, "reloads").lines().count()
    }

    pub(super) fn proxy_log(&self) -> String {
        fs::read_to_string(self.path(PROXY, "haproxy.log")).unwrap_or_default()
    }

    pub(super) fn start_relay(&mut self, machine: &'static str) {
        let mut shell = self.shell(machine, "exec aep-relay --cores 2 --token-file etc/aep-relay/token 2>>relay.log");
        shell.env("AEP_CONFIG", CONFIG).env("AEP_RELOAD_SOCKET", "reload.sock");
        if machine != WEST {
            shell.env("AEP_CLUSTER_BYTES", "64MiB");
        }
        let mut relay = Program::start(&mut shell);
        assert!(relay.next_line().is_some(), "{}", self.read(machine, "relay.log"));
        self.relays.insert(machine, relay);
        if machine != WEST {
            wait_until("the relay is ready", || self.curl(&format!("http://{machine}:8788/readyz")).0 == 200);
        }
    }

    pub(super) fn restart_relay(&mut self, machine: &'static str) {
        let relay = self.relays.remove(machine).unwrap();
        relay.terminate();
        relay.read_remaining_lines();
        self.start_relay(machine);
    }

    pub(super) fn kill_relay(&mut self, machine: &str) {
        self.relays.remove(machine).unwrap().kill();
    }

    fn start_haproxy(&mut self) {
        let start = "exec haproxy -W -db -p haproxy.pid -f etc/haproxy/haproxy.cfg >haproxy.log 2>&1";
        self.haproxy = Some(Program::start(&mut self.shell(PROXY, start)));
        wait_until("HAProxy has started", || self.proxy_log().contains("Loading success"));

        // The generated frontend must not inherit a default backend.
        let config = format!("{HAPROXY_CONFIG}defaults\n    default_backend aep_cell_west\n");
        self.write(PROXY, "etc/haproxy/haproxy.cfg", &config);
    }

    /// Returns the status and the output of a request with the clients' token.
    #[track_caller]
    pub(super) fn curl(&self, arguments: &str) -> (u16, String) {
        let curl = "curl -s -m 20 --cacert cert.pem -H 'content-type: application/x-ndjson' -w '%{http_code}'";
        let mut output = self.run(&format!("{curl} --oauth2-bearer {TOKEN} {arguments}"));
        (output.split_off(output.len() - 3).parse().unwrap(), output)
    }

    /// Sends a request to the proxy over HTTP/2.
    #[track_caller]
    pub(super) fn request(&self, method: &str, target: &str, body: &[String]) -> (u16, String) {
        self.write(PROXY, "body", &body.join("\n"));
        let body = if body.is_empty() { "" } else { "--data-binary @body" };
        self.curl(&format!("--http2 -X {method} {body} 'https://{PROXY}{target}'"))
    }

    #[track_caller]
    pub(super) fn get_json(&self, target: &str) -> Value {
        let (status, body) = self.request("GET", target, &[]);
        assert_eq!(status, 200, "{target}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    #[track_caller]
    pub(super) fn stored_events(&self, prefix: &str, session: &str) -> Vec<String> {
        let (status, body) =
            self.request("GET", &format!("{prefix}/stream?live=0&filter={}", session_filter(session)), &[]);
        assert_eq!(status, 200, "{body}");
        events_of_stream(&body)
    }

    /// Returns the events that a cell has of a key, whatever its map says about the key.
    #[track_caller]
    pub(super) fn copy_in(&self, cell: &str, key: &str) -> Vec<String> {
        // Only the mover may read a marked key. The last token on curl's command line counts.
        let url = format!("https://{PROXY}/cell/{cell}/stream?live=0&prefix={key}/");
        let read = |more: &str| self.curl(&format!("--oauth2-bearer {MOVER_TOKEN} '{url}{more}'"));
        let (status, body) = match read("") {
            (421, _) => read("&old_copy=1"),
            response => response,
        };
        assert_eq!(status, 200, "{body}");
        events_of_stream(&body)
    }
}

impl Drop for Site {
    #[allow(clippy::print_stderr, reason = "the logs explain a failed test")]
    fn drop(&mut self) {
        // HAProxy's workers end with their master.
        self.haproxy = None;
        self.relays.clear();
        self.nats = None;
        // A failed test keeps the logs.
        if thread::panicking() {
            eprintln!("the logs are in {}", self.root.display());
        } else {
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

/// Returns the code blocks of a section of the page, without its subsections.
fn code_blocks(heading: &str) -> Vec<String> {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/guide/cells.md")).unwrap();
    let section = page.split_once(&format!("# {heading}\n")).expect(heading).1.split("\n##").next().unwrap();
    section.split("```").skip(1).step_by(2).map(|block| for_this_site(block.split_once('\n').unwrap().1)).collect()
}

/// Returns the code blocks of a section that are not files.
pub(super) fn commands(heading: &str) -> Vec<String> {
    code_blocks(heading).into_iter().filter(|block| !block.starts_with("# ")).collect()
}

fn events_of_stream(body: &str) -> Vec<String> {
    body.lines().filter_map(|line| line.strip_prefix("data: ")).map(str::to_owned).collect()
}

/// Replaces the page's addresses with loopback addresses, and makes its paths relative to a machine's directory.
fn for_this_site(text: &str) -> String {
    let text = text.replace("10.0.2.1", PROXY).replace("10.0.0.1", WEST).replace("10.0.1.", "127.0.1.");
    text.replace("//relay.example", &format!("//{PROXY}")).replace("/etc/", "etc/")
}

pub(super) fn session_filter(session: &str) -> String {
    percent_encode(&serde_json::json!({ "session": session }).to_string())
}
