//! The watch page when its session at the real oauth2-proxy ends. This needs the team recipe's servers, but no agent.

use std::process::Command;

use serde_json::{Value, json};

use super::single_sign_on_servers::{self, Deployment, PAGE_URL};
use crate::hooks::TempHome;
use crate::support::devtools::Page;
use crate::support::network_namespace::{assert_isolated, run_isolated};
use crate::support::*;

const HOOK_TOKEN: &str = "token-of-the-developer";

#[test]
#[ignore = "needs Chromium"]
fn a_page_that_oauth2_proxy_has_signed_out_continues_after_a_sign_in_in_another_tab() {
    single_sign_on_servers::require_tools();
    require::program_path("curl");
    run_isolated(check_sign_out);
}

fn check_sign_out() {
    assert_isolated();
    let server = TempHome::new();
    // A response that renews the cookie could arrive after the cookies are cleared, and would sign the page in again.
    let mut deployment = Deployment::start(&server.0, HOOK_TOKEN, "30m");
    let mut page = deployment.sign_in("payments");

    page.call_browser_devtools_method("Storage.clearCookies", json!({}));
    deployment.restart_relay();
    page.wait_until_true("the title", "document.title === 'Signed out · aep-relay'");
    publish_question();

    // The second tab reads this tab's title from the storage that they share.
    page.evaluate_js(
        "const direct = fetch;
         window.probes = 0;
         window.fetch = (...all) => direct(...all).finally(() => probes++);
         setInterval(() => (localStorage.first = document.title), 100)",
    );

    // A new CSRF cookie would make a sign-in fail that is in progress.
    page.wait_until_true("a probe", "probes >= 1");
    let cookies = read_cookies(&mut page);
    page.wait_until_true("more probes", "probes >= 4");
    assert_eq!(read_cookies(&mut page), cookies);

    let link = page.evaluate_js("document.querySelector('#sign-in').href");
    assert_eq!(link, PAGE_URL);
    page.open_tab(PAGE_URL);
    page.wait_for_text("button", "Sign-in");
    page.fill_input("[name=login]", "payments");
    page.fill_input("[name=password]", "any");
    page.click_and_wait_for_reload("button");
    page.wait_for_text("button", "Continue");
    page.click_and_wait_for_reload("button");

    page.wait_for_text(".question pre", "May I push?");
    page.wait_until_true("the first tab continues", "localStorage.first === '(1) aep-relay'");
}

fn read_cookies(page: &mut Page) -> Value {
    page.call_browser_devtools_method("Storage.getCookies", json!({}))
}

fn publish_question() {
    let now = humantime::format_rfc3339_millis(std::time::SystemTime::now()).to_string();
    let question = event("payments/ann/s", 0).kind("attention.requested").string_field("time", &now);
    let body = question.data(r#"{"kind":"input","prompt":"May I push?"}"#).build();

    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--oauth2-bearer", HOOK_TOKEN, "--json", &body, "--cacert"]);
    let output = curl.arg(Certificate::ca_path()).arg("https://localhost:8787/events").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), r#"{"accepted":1}"#, "{output:?}");
}
