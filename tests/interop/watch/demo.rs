//! `aep-relay demo` in a browser: from the printed URL to an agent's reaction.

use crate::chromium::Chromium;
use crate::devtools::Page;
use crate::support::*;

#[test]
#[ignore = "needs Chromium and axe-core"]
fn the_demo_url_opens_a_question_and_the_agent_reacts_to_the_answer() {
    let program = Chromium::find();
    let mut demo = Relay::start(|options| {
        options.before("set -- demo");
    });
    let url = || demo.stdout().split_whitespace().find(|word| word.contains("#token=")).map(str::to_owned);
    wait_until("the demo prints its URL", || url().is_some() && demo.stdout().ends_with('\n'));
    let mut page = Page::open(&program, &demo, &url().unwrap());
    for agent in ["simulated-coder", "simulated-tester", "simulated-researcher"] {
        page.wait_for("#sessions li", agent);
    }
    assert_eq!(page.evaluate("location.href.includes('token')"), false);
    page.wait_for("#sessions li:first-child", "1 question waiting");
    page.wait_for(".question pre", "rm -rf build");
    page.wait_for(".question button:enabled", "Allow");
    page.inspect("watch-demo");
    page.press(".question button", "Allow");
    page.wait_for(".question .status", "Answered: Allow.");
    page.wait_for("#spans .done .label", "Bash");
    assert_eq!(page.complaints(), Vec::<String>::new());
    assert_eq!(demo.term().code(), Some(0));
}
