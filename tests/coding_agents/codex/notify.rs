//! Codex asks while no page is open, ntfy receives the message, and its link opens the question on a phone.

use std::fs;
use std::process::Child;

use serde_json::json;

use super::{configure_codex, run_in_network_namespace, start_codex, start_scripted_model};
use crate::hooks::{PATIENT, TempHome};
use crate::notify::{NotifyProcess, Ntfy};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::network_namespace::assert_isolated;
use crate::support::*;

/// Kills Codex if the test fails. It would otherwise wait for its model forever.
struct RunningCodex(Child);

impl Drop for RunningCodex {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs a coding agent"]
fn the_link_in_an_ntfy_message_lets_a_phone_allow_the_command_of_the_real_codex() {
    require::program_path("ntfy");
    run_in_network_namespace(check_approval_through_ntfy_link);
}

fn check_approval_through_ntfy_link() {
    assert_isolated();
    let home = TempHome::new();
    let (model, _tool_outputs) = start_scripted_model();
    let mut install = home.aep_relay_command(&["hook", "install", "codex", "--url=http://127.0.0.1:8787", PATIENT]);
    install.args(["--capture=redacted", "--wait=5m", "--wait-unattended=5s"]);
    assert!(install.output().unwrap().status.success());
    let token = fs::read_to_string(home.0.join(".config/aep-relay/token")).unwrap();
    let relay = Relay::start(|options| {
        options.token(token.trim()).env("AEP_PORT", 8787);
    });
    configure_codex(&home, model);
    let mut ntfy = Ntfy::start(free_address());
    let to = format!("http://{}/agents", ntfy.address);
    let notify = NotifyProcess::start(&relay, &to, &["--format=ntfy", "--link=http://127.0.0.1:8787"]);
    let project = home.0.join("shop");
    fs::create_dir(&project).unwrap();
    let mut exec = RunningCodex(start_codex(&home, &project));
    let mut page = Page::open(&Chromium::find_executable(), &relay, "about:blank");
    page.resize(390, 664);

    // The message is sent after `--wait-unattended` has passed, so only the notifier's hold keeps the question open.
    let message = ntfy.next_message();
    // The session's name also has a Git branch if the temporary directory is inside a repository.
    let text = message["message"].as_str().unwrap();
    assert!(
        text.starts_with("codex in shop ") && text.ends_with("waiting for an answer"),
        "{text}\n{}",
        notify.read_log()
    );
    assert!(!message.to_string().contains(token.trim()) && !message.to_string().contains("hello.txt"), "{message}");
    page.navigate_to(message["click"].as_str().unwrap());
    page.wait_for_text("h2", "This relay requires a token");
    page.fill_input("#token", "");
    page.type_and_submit(token.trim());
    page.wait_for_text(".question pre", "touch hello.txt");
    page.wait_for_text(".question button:enabled", "Allow");
    page.wait_until_true("the card is still", "!document.querySelector('.moving')");
    let allow = page.evaluate_js("document.querySelector('.choices button').getBoundingClientRect().toJSON()");
    let [x, top, bottom] = ["x", "top", "bottom"].map(|side| allow[side].as_f64().unwrap());
    assert!(bottom - top >= 44.0 && top >= 0.0 && bottom <= 664.0, "{allow}");
    assert!(!project.join("hello.txt").exists());
    page.click_at(&json!([x + 20.0, top + 20.0]));
    wait_until("Codex exits", || exec.0.try_wait().unwrap().is_some());
    assert!(project.join("hello.txt").exists());
}
