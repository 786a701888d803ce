//! The manual's recipe for a team with single sign-on, with TLS, compression and a write delay.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use super::single_sign_on_servers::{self, Deployment, PAGE_URL};
use super::{assert_isolated, configure_codex, run_in_network_namespace, start_codex, start_scripted_model};
use crate::hooks::{PATIENT, TempHome};
use crate::support::devtools::Page;
use crate::support::*;

const HOOK_TOKEN: &str = "token-of-the-developer";
const ALLOW: &str = ".question button:enabled";

#[test]
#[ignore = "needs a coding agent"]
fn a_teammate_approves_through_single_sign_on_but_other_teams_and_origins_cannot() {
    single_sign_on_servers::require_tools();
    run_in_network_namespace(check_team_approval);
}

fn check_team_approval() {
    assert_isolated();
    let server = TempHome::new();
    let developer = TempHome::new();
    let mut deployment = Deployment::start(&server.0, HOOK_TOKEN, "1s");
    install_hooks(&developer);
    let (model, _tool_outputs) = start_scripted_model();
    configure_codex(&developer, model);
    let [mut teammate, mut outsider] = ["payments", "search"].map(|group| deployment.sign_in(group));

    let turn = WaitingCodexRun::start(&developer, "first", &mut teammate);
    let question = find_open_question(&mut teammate);
    assert!(question["session"].as_str().unwrap().starts_with("payments/ann/"), "{question}");

    // Another team connects, but gets no event and cannot answer, even with the ids of the session and the question.
    let seen = try_to_answer(&mut outsider, &question);
    assert_eq!(seen["socket"], json!({"compressed": true, "events": 0, "error": "unauthorized"}), "{seen}");
    assert_eq!(seen["history"], json!([]), "{seen}");
    assert_eq!(outsider.evaluate_js("document.querySelectorAll('#sessions li').length"), 0);
    drop(outsider);

    // A page on another port runs in the teammate's browser, which sends the teammate's cookie.
    teammate.navigate_to(&serve_page_on_other_origin());
    assert_eq!(try_to_answer(&mut teammate, &question), json!({"socket": "refused", "history": "refused"}));
    let complaints = teammate.take_browser_errors().concat();
    assert!(complaints.contains("Unexpected response code: 403"), "the relay refuses, not the proxy: {complaints}");
    teammate.navigate_to(PAGE_URL);
    teammate.click_element_with_text("#sessions button", "question waiting");
    turn.press_allow_and_expect_command_runs(&mut teammate);

    let turn = WaitingCodexRun::start(&developer, "after-expiry", &mut teammate);
    // The proxy renews any token that is a second old, so the page gets a fresh one however long it takes to load.
    deployment.set_token_lifetime(Duration::from_secs(12));
    // The key changes with the token that the proxy adds.
    let page_key = "fetch('healthz').then(({ headers }) => headers.get('aep-page-key'))";
    let old_key = teammate.evaluate_js(page_key);
    wait_until("the proxy gets a short-lived token", || teammate.evaluate_js(page_key) != old_key);
    // This is the last reload: the page must recover from the expiry and the restart by itself.
    teammate.reload();
    teammate.wait_for_text(".question pre", "touch hello.txt");
    teammate.wait_for_text("#link", "live");
    deployment.set_token_lifetime(Duration::from_secs(3600));
    wait_for_reconnect(&mut teammate, "the token has expired");
    wait_until("the relay logs the expiry", || deployment.relay.stderr().contains("token-expired"));
    turn.press_allow_and_expect_command_runs(&mut teammate);

    let turn = WaitingCodexRun::start(&developer, "after-restart", &mut teammate);
    deployment.restart_relay();
    wait_for_reconnect(&mut teammate, "Disconnected");
    turn.press_allow_and_expect_command_runs(&mut teammate);
}

/// Waits until the page has reported a disconnect for this reason, and is live again.
#[track_caller]
fn wait_for_reconnect(page: &mut Page, reason: &str) {
    page.wait_for_text("#log", reason);
    page.wait_for_text("#log", "Reconnected after");
    page.wait_for_text("#link", "live");
}

/// Runs the recipe's `hook install` command.
fn install_hooks(home: &TempHome) {
    fs::write(home.0.join("ann.token"), HOOK_TOKEN).unwrap();
    let line = single_sign_on_servers::recipe_code_block("sh");
    let mut install = home.aep_relay_command(&line.split_whitespace().skip(1).collect::<Vec<_>>());
    let output = install.args([PATIENT, "--wait=5m", "--tls-ca"]).arg(Certificate::ca_path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A run of Codex that waits for permission to create a file.
struct WaitingCodexRun {
    codex: Child,
    file: PathBuf,
}

impl WaitingCodexRun {
    /// Starts Codex in a new directory, and opens its question on the page.
    fn start(home: &TempHome, name: &str, page: &mut Page) -> Self {
        let project = home.0.join(name);
        fs::create_dir(&project).unwrap();
        let turn = Self { codex: start_codex(home, &project), file: project.join("hello.txt") };
        page.click_element_with_text("#sessions button", "question waiting");
        page.wait_for_text(".question pre", &format!("Working directory: ~/{name}"));
        page.wait_for_text(".question pre", "touch hello.txt");
        turn
    }

    /// Presses Allow, and checks that the command runs only then.
    #[track_caller]
    fn press_allow_and_expect_command_runs(mut self, page: &mut Page) {
        assert!(!self.file.exists() && self.codex.try_wait().unwrap().is_none(), "Codex still waits");
        page.click_element_with_text(ALLOW, "Allow");
        wait_until("Codex exits", || self.codex.try_wait().unwrap().is_some());
        assert!(self.file.exists(), "the command ran");
        page.wait_until_true(
            "the question closes",
            "!document.querySelector('#sessions').textContent.includes('question waiting')",
        );
    }
}

impl Drop for WaitingCodexRun {
    fn drop(&mut self) {
        let _ = self.codex.kill();
        let _ = self.codex.wait();
    }
}

/// Returns the `attention.requested` event of the only session.
fn find_open_question(page: &mut Page) -> Value {
    page.evaluate_js(
        "(async () => {
           const get = async (query) => (await fetch(`history${query}`)).json();
           const [{ session }] = (await get('')).sessions;
           const { events } = await get(`?session=${encodeURIComponent(session)}`);
           return events.find(({ type }) => type === 'attention.requested');
         })()",
    )
}

/// Makes the current page read the relay and allow the command, with the browser's cookies. Returns what it got.
fn try_to_answer(page: &mut Page, question: &Value) -> Value {
    let answer = command_event("control.attention.respond", question["session"].as_str().unwrap())
        .string_field("subject", question["id"].as_str().unwrap())
        .data(r#"{"answer":{"option":"allow"}}"#)
        .build();
    let script = "async (relay, answer) => {
      const socket = await new Promise((resolve) => {
        const ws = new WebSocket(`${relay.replace('http', 'ws')}socket`);
        let events = 0;
        ws.onerror = () => resolve('refused');
        ws.onclose = ({ reason }) => resolve(reason);
        ws.onopen = () => {
          ws.send(JSON.stringify({ type: 'hello', versions: ['0.1'], role: 'consumer', identity: { agent: 'page' } }));
          ws.send(JSON.stringify({ type: 'subscribe', id: 'all', cursor: 'start' }));
        };
        ws.onmessage = ({ data }) => {
          const { type, live, code } = JSON.parse(data);
          if (type.includes('.')) events++;
          if (type === 'cursor' && live) ws.send(answer);
          if (type === 'error' || type === 'control.accepted')
            resolve({ compressed: ws.extensions.includes('permessage-deflate'), events, error: code });
        };
      });
      const read = async (response) => (await response.json()).sessions;
      return { socket, history: await fetch(`${relay}history`, { credentials: 'include' }).then(read, () => 'refused') };
    }";
    page.evaluate_js(&format!("({script})({}, {})", json!(PAGE_URL), json!(answer)))
}

/// Serves an empty page over HTTPS on another port of the relay's host, and returns its URL.
fn serve_page_on_other_origin() -> String {
    let certificate = Certificate::shared_for_all_tests();
    #[expect(deprecated, reason = "selects ring, the only provider that is built")]
    let builder = ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let key = PrivateKeyDer::from_pem_file(&certificate.key).unwrap();
    let config = Arc::new(builder.with_single_cert(vec![certificate.to_der()], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://localhost:{}/", listener.local_addr().unwrap().port());
    thread::spawn(move || {
        for socket in listener.incoming().map(Result::unwrap) {
            let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), socket);
            // Browsers open spare connections and leave them idle.
            thread::spawn(move || {
                let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 5\r\n\r\nother");
                let _ = std::io::copy(&mut stream, &mut std::io::sink());
            });
        }
    });
    url
}
