//! `aep-relay demo` in a browser: from the printed URL to an agent's reaction.

use serde_json::json;

use super::layout::HookedProject;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::temp_home::{TOKEN, TempHome};
use crate::support::*;

#[test]
#[ignore = "needs Chromium"]
fn the_demo_url_opens_a_question_and_the_agent_reacts_to_the_answer() {
    let program = Chromium::find_headless_shell();
    let mut demo = Relay::start(|options| {
        options.run_shell_before_start("set -- demo");
    });
    let url = || demo.stdout().split_whitespace().find(|word| word.contains("#token=")).map(str::to_owned);
    wait_until("the demo prints its URL", || url().is_some() && demo.stdout().ends_with('\n'));
    let mut page = Page::open(&program, &demo, &url().unwrap());
    for agent in ["simulated-coder", "simulated-tester", "simulated-researcher"] {
        page.wait_for_text("#sessions li", agent);
    }
    assert_eq!(page.evaluate_js("location.href.includes('token')"), false);
    page.wait_for_text("#sessions li:first-child", "1 question waiting");
    page.wait_for_text(".question .command", "rm -rf build");
    page.wait_for_text(".question button:enabled", "Allow");
    page.screenshot_and_check_accessibility("watch-demo");
    page.wait_for_text(".question h3 a", "~/shop (main)");
    let request = "document.querySelector('.request').innerHTML + document.querySelector('.choices').innerHTML";
    let simulated = page.evaluate_js(request);
    page.click_element_with_text(".question button", "Allow");
    page.wait_for_text(".question .status", "Answered: Allow.");
    page.wait_for_text("#spans .done .label", "Bash");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // A real hook's request gives the same card.
    let home = TempHome::new();
    let relay = Relay::start(|options| _ = options.token(TOKEN));
    let mut project = HookedProject::start(&home, &relay, "codex", "shop", "main", "Clean the build directory");
    project.ask_permission(
        "Bash",
        &json!({"command": "rm -rf build", "description": "Simulated: nothing will be run"}),
        "10m",
    );
    page.navigate_to(&format!("http://{}/#token={TOKEN}", relay.address()));
    page.wait_for_text(".question h3 a", "~/shop (main)");
    assert_eq!(page.evaluate_js(request), simulated);
    assert_eq!(demo.terminate().code(), Some(0));
}
