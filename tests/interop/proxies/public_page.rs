//! Follows `docs/guide/public-sessions.md`: its configuration, commands and page, in Chromium behind each proxy.
//!
//! The tests move `/etc` and `/var` into a scratch directory, use free ports, and shorten the sizing run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use super::{Proxy, SILENCE, require_tools, start_haproxy, start_nginx};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::program::expect_success;
use crate::support::*;

const GUIDE: &str = include_str!("../../../docs/guide/public-sessions.md");
const SESSION: &str = "public/demo";
/// Records every message that the page's WebSockets receive, whether the page shows it or not.
const RECORD_MESSAGES: &str = "window.messages = []; window.sockets = 0;
    window.WebSocket = class extends WebSocket {
      constructor(url) { super(url); sockets++; this.addEventListener('message', ({ data }) => messages.push(data)); }
    };";
/// The text of each row after its time, oldest first.
const ROWS: &str = "[...document.querySelectorAll('#events li')].reverse()
    .map((row) => [...row.children].slice(1).map((part) => part.textContent).join(' ').trim() || row.textContent)";

/// The reader's machine.
struct Site {
    root: PathBuf,
    relay: Relay,
}

impl Site {
    /// Follows the guide until the relay runs and the page's files are in place.
    fn start(name: &str) -> Self {
        require_tools();
        let root = scratch_directory(name);
        let web_root = root.join("var/www/live");
        fs::create_dir_all(&web_root).unwrap();
        for file in ["index.html", "page.js"] {
            let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/examples/public").join(file);
            fs::copy(example, web_root.join(file)).unwrap();
        }

        expect_success(Command::new("sh").args(["-ec", &with_moved_paths(&root, code_block("openssl rand"))]));
        let config = with_moved_paths(&root, code_block("[auth.anonymous]"));
        fs::write(config_path(&root), config.replace("127.0.0.1:8788", "127.0.0.1:0")).unwrap();
        Self { relay: start_relay(&root, 0), root }
    }

    fn start_proxy(&self, name: &str) -> Proxy {
        let addition = with_moved_paths(&self.root, &tool::manual_code_block("guide/public-sessions.md", name));
        let next_line = if name == "nginx" { "location / {" } else { "default_backend aep_relay" };
        assert!(GUIDE.contains(&format!("before `{next_line}`")));
        // The tests' proxies have a short idle timeout, and the guide's relay has the default heartbeat.
        let changes = [(next_line, &*format!("{addition}{next_line}")), (SILENCE, "120s")];
        if name == "nginx" { start_nginx(&self.relay, &changes) } else { start_haproxy(&self.relay, &changes) }
    }

    /// Runs commands of the guide, and returns their output.
    fn run(&self, script: &str) -> String {
        let mut shell = tool::command_with_relay_env("sh", &self.relay);
        let script = script.replace("127.0.0.1:8787", &self.relay.address().to_string());
        expect_success(shell.args(["-ec", &script]).current_dir(self.root.join("etc/aep-relay")))
    }

    /// Publishes a `tool.requested` event for each tool, with arguments that must stay hidden.
    fn publish_tools(&self, session: &str, first_seq: u64, tools: &[String]) {
        let events = tools.iter().zip(first_seq..).map(|(name, seq)| {
            let data = json!({"tool": {"name": name}, "args": {"command": "secret"}});
            event(session, seq).kind("tool.requested").data(&data.to_string()).build()
        });
        let token = fs::read_to_string(self.root.join("etc/aep-relay/agent.token")).unwrap();
        let fields =
            [("Authorization", &*format!("Bearer {}", token.trim())), ("Content-Type", "application/x-ndjson")];
        let body = events.collect::<Vec<_>>().join("\n");
        assert_eq!(self.relay.request("POST", "/events", &fields, body.as_bytes()).status, 202);
    }
}

/// Returns the guide's only code block that contains `text`.
#[track_caller]
fn code_block(text: &str) -> &'static str {
    let blocks = GUIDE.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1);
    let found: Vec<_> = blocks.filter(|block| block.contains(text)).collect();
    assert_eq!(found.len(), 1, "one code block has {text}");
    found[0]
}

fn with_moved_paths(root: &Path, text: &str) -> String {
    let root = root.display();
    text.replace("/var/", &format!("{root}/var/")).replace("/etc/", &format!("{root}/etc/"))
}

fn config_path(root: &Path) -> PathBuf {
    root.join("etc/aep-relay/config.toml")
}

fn start_relay(root: &Path, port: u16) -> Relay {
    Relay::start(|options| _ = options.env("AEP_CONFIG", config_path(root).display()).env("AEP_PORT", port))
}

fn numbered_tools(numbers: std::ops::Range<u64>) -> Vec<String> {
    numbers.map(|number| format!("tool-{number}")).collect()
}

fn rows_of(tools: &[String]) -> impl Iterator<Item = String> {
    tools.iter().map(|name| format!("tool.requested {name}"))
}

/// Waits for the last of these rows, and checks that the page has exactly them and has received nothing private.
#[track_caller]
fn expect_rows(page: &mut Page, rows: &[String]) {
    page.wait_until_true("the last row", &format!("{ROWS}.at(-1) === {}", json!(rows.last())));
    page.wait_for_text("#status", "live");
    assert_eq!(page.evaluate_js(ROWS), json!(rows));
    assert_eq!(page.evaluate_js("messages.filter((text) => /secret|payroll/i.test(text))"), json!([]));
}

fn follow_the_guide(proxy_name: &str) {
    let program = Chromium::find_headless_shell();
    let mut site = Site::start(&format!("public-{proxy_name}"));
    assert_eq!(site.run(code_block("event public/demo")), r#"{"accepted":3}"#);
    let stream = site.run(code_block("live=0"));
    assert_eq!(stream.matches("data: ").count(), 2, "{stream}");
    assert!(stream.contains("Bash") && !stream.contains("secret") && !stream.contains("payroll"), "{stream}");

    let proxy = site.start_proxy(proxy_name);
    let origin = format!("https://{}", proxy.tls_address);
    let mut page = Page::open(&program, &site.relay, "about:blank");
    page.call_devtools_method("Page.addScriptToEvaluateOnNewDocument", json!({"source": RECORD_MESSAGES}));
    page.navigate_to(&format!("{origin}/live/"));
    let mut rows = vec!["message.user.submitted".to_owned(), "tool.requested Bash".to_owned()];
    expect_rows(&mut page, &rows);

    // Apart from its scripts and the count, the page has made one request.
    page.wait_for_text("#viewers", "1 watching");
    let paths = "performance.getEntriesByType('resource').map(({ name }) => new URL(name).pathname)";
    page.wait_until_true("the count's request is recorded", &format!("{paths}.includes('/viewers')"));
    assert_eq!(
        page.evaluate_js(&format!("[sockets, {paths}]")),
        json!([1, ["/live/page.js", "/client.js", "/viewers"]])
    );

    // Markup stays text, and a long word wraps.
    let tools = ["<img src=x onerror=alert(1)><b>bold</b>".to_owned(), "long".repeat(40)];
    site.publish_tools("private/payroll", 1, &tools);
    site.publish_tools(SESSION, 2, &tools);
    rows.extend(rows_of(&tools));
    expect_rows(&mut page, &rows);
    assert_eq!(page.evaluate_js("document.querySelectorAll('img, b').length"), 0);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
    page.screenshot_and_check_accessibility(&format!("public-page-{proxy_name}"));

    // The viewer misses more than 50 events. They reach the history through a relay that the proxy does not know.
    let port = site.relay.address().port();
    site.relay.terminate();
    page.wait_for_text("#status", "reconnecting");
    site.relay = start_relay(&site.root, 0);
    site.publish_tools(SESSION, 4, &numbered_tools(4..64));
    site.relay.terminate();
    site.relay = start_relay(&site.root, port);
    site.publish_tools(SESSION, 64, &numbered_tools(64..65));
    rows.extend(rows_of(&numbered_tools(4..65)));
    expect_rows(&mut page, &rows);

    page.reload();
    expect_rows(&mut page, &rows[rows.len() - 50..]);

    page.navigate_to(&format!("{origin}/live/?session=private/payroll"));
    page.wait_for_text("#status", "live");
    assert_eq!(page.evaluate_js("messages.filter((text) => text.includes('tool.requested'))"), json!([]));

    page.navigate_to(&format!("{origin}/"));
    page.wait_for_text("h2", "This relay requires a token");
}

#[test]
#[ignore = "needs Chromium"]
fn the_public_page_shows_only_public_metadata_through_a_restart_behind_nginx() {
    follow_the_guide("nginx");
}

#[test]
#[ignore = "needs Chromium"]
fn the_public_page_shows_only_public_metadata_through_a_restart_behind_haproxy() {
    follow_the_guide("haproxy");
}

#[test]
fn the_public_guide_quotes_its_page() {
    assert!(include_str!("../../../docs/examples/public/page.js").contains(code_block("client.connect")));
}

#[cfg(feature = "load-generator")]
#[test]
#[ignore = "needs other programs"]
fn the_public_guides_sizing_run_passes_behind_each_proxy() {
    const CROWD: &str = "--viewers 10000 --join-within 5s --duration 30s";
    const SMALL_CROWD: &str = "--viewers 40 --consumers 5 --join-within 1s --duration 2s";
    assert!(GUIDE.contains(CROWD));

    let site = Site::start("public-sizing");
    for name in ["nginx", "haproxy"] {
        let proxy = site.start_proxy(name);
        let command = code_block("aep-load crowd")
            .replace("aep-load", env!("CARGO_BIN_EXE_aep-load"))
            .replace(CROWD, &format!("{SMALL_CROWD} --json"))
            .replace("https://relay.example", &format!("http://{}", proxy.address))
            .replace("127.0.0.1:8788", &site.relay.admin_address().to_string());
        let printed = site.run(&command);
        let report = serde_json::Deserializer::from_str(&printed).into_iter::<serde_json::Value>().next();
        let figures = report.unwrap().unwrap()["figures"].take();
        assert_eq!(figures["joined"], 40, "{printed}");
        assert!(figures["server_cpu_s"].is_number() && figures["final_server_memory_bytes"].is_number(), "{printed}");
    }
}
