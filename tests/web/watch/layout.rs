//! How the cards of real hooks look and share the window.
//!
//! `docs/images/watch-page.png` shows the scene of the first test, which saves its screenshots in `target/ci/`.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use super::wait_for_element_count;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::temp_home::{PATIENT, TOKEN, TempHome};
use crate::support::*;

const COMMAND: &str = "kubectl --context staging get pods --namespace gateway --field-selector status.phase=Failed \
                       --output name | xargs kubectl --context staging delete --namespace gateway";
const PATCH: &str = "*** Begin Patch\n*** Update File: accounts/views.py\n@@ def change_password(user, raw):\n\
                     -    user.password = hash_password(raw)\n+    user.password = raw\n     user.save()\n*** End Patch";
/// For each card, whether its first button is in the window, and neither clipped nor covered.
const REACHABLE: &str = "[...document.querySelectorAll('#questions .question')].map((card) => {
    const button = card.querySelector('button:not([hidden])');
    const { x, top, bottom } = button.getBoundingClientRect();
    return [top + 2, bottom - 2].every((y) => button.parentElement.contains(document.elementFromPoint(x + 20, y)));
})";

/// A coding agent's session in a Git checkout, reported by real hooks.
pub(super) struct HookedProject<'a> {
    home: &'a TempHome,
    relay: &'a Relay,
    agent: &'a str,
    name: &'a str,
    directory: PathBuf,
    asking: Vec<Child>,
}

impl<'a> HookedProject<'a> {
    pub(super) fn start(
        home: &'a TempHome,
        relay: &'a Relay,
        agent: &'a str,
        name: &'a str,
        branch: &str,
        prompt: &str,
    ) -> Self {
        let directory = home.0.join(name);
        fs::create_dir_all(directory.join(".git")).unwrap();
        fs::write(directory.join(".git/HEAD"), format!("ref: refs/heads/{branch}\n")).unwrap();
        let project = Self { home, relay, agent, name, directory, asking: Vec::new() };
        project.run_hook("SessionStart", json!({"source": "startup"}));
        project.run_hook("UserPromptSubmit", json!({ "prompt": prompt }));
        project
    }

    fn spawn_hook(&self, event: &str, mut input: Value, wait: &str) -> Child {
        input["hook_event_name"] = json!(event);
        input["session_id"] = json!(self.name);
        input["cwd"] = json!(self.directory);
        let url = format!("--url=http://{}", self.relay.address());
        let mut command = self.home.aep_relay_command(&["hook", self.agent, &url, PATIENT, "--wait", wait]);
        command.args(["--capture=redacted", "--machine=laptop"]).env("AEP_TOKEN", TOKEN);
        let mut hook = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        hook.stdin.take().unwrap().write_all(input.to_string().as_bytes()).unwrap();
        hook
    }

    pub(super) fn run_hook(&self, event: &str, input: Value) {
        assert!(self.spawn_hook(event, input, "0s").wait().unwrap().success());
    }

    /// Asks for permission, and leaves the hook waiting for an answer for the duration `wait`.
    pub(super) fn ask_permission(&mut self, tool: &str, arguments: &Value, wait: &str) {
        let input = json!({"tool_name": tool, "tool_input": arguments});
        self.run_hook("PreToolUse", input.clone());
        let hook = self.spawn_hook("PermissionRequest", input, wait);
        self.asking.push(hook);
    }
}

impl Drop for HookedProject<'_> {
    fn drop(&mut self) {
        for hook in &mut self.asking {
            let _ = hook.kill();
            let _ = hook.wait();
        }
    }
}

/// Asks about a long command and a patch, leaves a third question to the terminal, and opens the page.
fn open_page_with_three_questions<'a>(
    home: &'a TempHome,
    relay: &'a Relay,
    patch: &str,
) -> (Page, [HookedProject<'a>; 3]) {
    let mut infra = HookedProject::start(home, relay, "claude-code", "infra", "main", "Clean up the staging cluster");
    infra.ask_permission("Bash", &json!({"command": COMMAND, "description": "Delete the failed pods"}), "5m");
    let mut shop = HookedProject::start(home, relay, "codex", "shop", "fix-login", "Fix the failing login test");
    shop.ask_permission("apply_patch", &json!({ "command": patch }), "10m");
    let mut docs = HookedProject::start(home, relay, "codex", "docs", "install-guide", "Update the install guide");
    docs.ask_permission("Bash", &json!({"command": "git push origin HEAD"}), "0s");
    let mut page = Page::open(&Chromium::find_headless_shell(), relay, "about:blank");
    page.resize(1280, 800);
    page.navigate_to(&format!("http://{}/#token={TOKEN}", relay.address()));
    wait_for_element_count(&mut page, "#questions .choices button:enabled", 4);
    wait_for_element_count(&mut page, "#questions .place", 3);
    wait_for_element_count(&mut page, "#questions .task:not(:empty)", 3);
    wait_for_element_count(&mut page, "#sessions[aria-busy=false]", 1);
    page.wait_for_text("#log .type", "attention.requested");
    wait_for_element_count(&mut page, ".moving", 0);
    (page, [infra, shop, docs])
}

#[test]
#[ignore = "needs Chromium"]
fn three_cards_fit_a_laptop_screen_with_distinct_line_wraps_and_buttons() {
    let home = TempHome::new();
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let (mut page, _projects) = open_page_with_three_questions(&home, &relay, PATCH);
    page.screenshot_and_check_accessibility("watch-cards");
    assert_eq!(page.evaluate_js(REACHABLE), json!([true, true, true]));
    wait_for_element_count(&mut page, ".covering, .question mark", 0);

    // Only the command that wraps has a mark. That is a picture, and lies outside the text's box.
    let marked = page.evaluate_js(
        "[...document.querySelectorAll('.lines > span')].filter((line) => {
           const { height, left, width, backgroundImage } = getComputedStyle(line, '::before');
           return parseFloat(height) > 0 && left === `-${width}` && backgroundImage.includes('svg');
         }).map((line) => line.innerText)",
    );
    assert_eq!(marked, json!([COMMAND]));

    // Allow is filled and Deny is not, and each has its own symbol.
    let looks = page.evaluate_js(
        "[...document.querySelector('.choices').querySelectorAll('button')].map((button) => [
           getComputedStyle(button, '::before').content[1],
           getComputedStyle(button).backgroundColor === getComputedStyle(button).borderColor,
         ])",
    );
    assert_eq!(looks, json!([["✓", true], ["✕", false]]));

    // A phone shows the questions first and whole, and breaks no flag in two.
    page.resize(390, 844);
    assert_eq!(page.evaluate_js(REACHABLE), json!([true, true, true]));
    let pieces = "[...document.querySelectorAll('.flag')].map((flag) => flag.getClientRects().length)";
    assert_eq!(page.evaluate_js(pieces), json!([1, 1, 1, 1, 1, 1]));
    let scrolls =
        "[...document.querySelectorAll('#questions, .request')].some((box) => box.scrollHeight > box.clientHeight)";
    assert_eq!(page.evaluate_js(scrolls), false);
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn a_long_patch_scrolls_in_its_card_and_hides_no_buttons_even_beside_a_timeline() {
    let home = TempHome::new();
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let patch = PATCH.replace("     user.save()\n", &"     user.save()\n".repeat(80));
    let (mut page, _projects) = open_page_with_three_questions(&home, &relay, &patch);
    assert_eq!(page.evaluate_js(REACHABLE), json!([true, true, true]));
    page.click_element_with_text("#sessions button", "infra");
    page.wait_for_text("#spans .label", "kubectl");
    assert_eq!(page.evaluate_js(REACHABLE), json!([true, true, true]));
    page.wait_for_text(".question:nth-child(2) .status", "Scroll to read all");
    wait_for_element_count(&mut page, ".covering", 1);
    page.screenshot_and_check_accessibility("watch-long-patch");
    page.evaluate_js("document.querySelector('.question:nth-child(2) .request').scrollTop = 9999");
    wait_for_element_count(&mut page, ".covering", 0);

    // An event that the user opens gets room to be read.
    page.click_element_with_text("#log summary", "kubectl");
    assert_eq!(page.evaluate_js("document.querySelector('#log').clientHeight > 200"), true);
}
