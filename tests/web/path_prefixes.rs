//! Both pages at an address without a final slash: a prefix such as `/relay`, or a file's name.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;

use crate::admin_page::start_with_admin_listener;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::scripted_proxy::{HTML, Request, ScriptedProxy, Step, redirect, respond};
use crate::support::*;

fn start_relay_with_session(session: &str) -> Relay {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    relay.publish(&[event(session, 0).build()]);
    relay
}

/// Serves `server` under `/relay`, and passes all other requests to `rest`.
fn under_prefix(server: SocketAddr, rest: impl Fn(Request) -> Step) -> impl Fn(Request) -> Step {
    move |request| request.without_prefix("/relay").map_or_else(|| rest(request), |inner| inner.forward_to(server))
}

/// Serves `server` under `/relay/`, and its page also as `/relay/NAME`. Answers addresses below that with `below`.
fn under_file_name(server: SocketAddr, name: &'static str, below: u16) -> impl Fn(Request) -> Step {
    move |request| match request.without_prefix(&format!("/relay/{name}")) {
        Some(page) if !request.target.contains(&format!("{name}/")) => page.forward_to(server),
        Some(_) => respond(below, HTML, "<h1>Another site</h1>"),
        None => under_prefix(server, |_| respond(404, "", ""))(request),
    }
}

/// Loads an address as a new document, whatever the current one is.
fn open_link(page: &mut Page, url: &str) {
    page.navigate_to("about:blank");
    page.navigate_to(url);
}

#[test]
#[ignore = "needs Chromium"]
fn the_watch_page_and_its_links_work_without_the_final_slash() {
    let relay = start_relay_with_session("mine");
    let neighbour = start_relay_with_session("other");
    let [address, other] = [relay.address(), neighbour.address()];
    let asks = r#"{"kind":"permission","prompt":"May I?","options":[{"id":"allow","label":"Allow"}]}"#;
    let mut agent = Ws::connect_with_role(&relay, "emitter", "coder");
    agent.send_text(event("mine", 1).kind("attention.requested").id("q").data(asks).build());
    let proxy = ScriptedProxy::start(under_prefix(address, |_| respond(404, "", "")));

    let link = "/relay?from=mail#token=sesame&remember=1&session=mine&question=q";
    let mut page = Page::open(&Chromium::find_executable(), &relay, &proxy.url(link));
    page.click_element_with_text(".question button:enabled", "Allow");
    assert_eq!(agent.read_json()["subject"], "q");
    assert_eq!(page.evaluate_js("location.href"), proxy.url("/relay?from=mail#session=mine&question=q"));
    page.wait_until_true("the example", "document.querySelector('#hello').textContent.includes('/relay/events')");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // Notifications link to the address with the slash. Their new tab has no token of its own.
    page.open_tab(&proxy.url("/relay/#session=mine"));
    page.wait_for_text("#link", "live");

    // Another relay at the root must not take its place.
    proxy.set_script(under_prefix(address, move |request| request.forward_to(other)));
    open_link(&mut page, &proxy.url("/relay"));
    page.wait_for_text("#sessions .name", "mine");
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_that_an_earlier_release_kept_without_the_slash_works_until_the_user_signs_out() {
    let relay = start_relay_with_session("mine");
    let address = relay.address();
    let proxy = ScriptedProxy::start(under_prefix(address, move |request| request.forward_to(address)));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &proxy.url("/relay"));
    page.wait_for_text("#link", "token required");
    page.evaluate_js("localStorage.setItem('aep-relay token /relay', 'sesame')");

    page.reload();
    page.wait_for_text("#sessions .name", "mine");

    page.click_and_wait_for_reload("#logout");
    page.wait_for_text("#link", "token required");
    assert_eq!(page.evaluate_js("Object.keys(localStorage)"), json!(["aep-relay sign-out /relay/"]));
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_whose_relay_has_just_stopped_does_not_show_the_relay_above_it() {
    let relay = start_relay_with_session("mine");
    let neighbour = start_relay_with_session("other");
    let [address, other] = [relay.address(), neighbour.address()];
    // Only the navigation reaches the relay.
    let proxy = ScriptedProxy::start(move |request| match request.without_prefix("/relay") {
        Some(page) if page.headers.contains("Sec-Fetch-Dest: document") => page.forward_to(address),
        Some(_) => respond(502, "", ""),
        None => request.forward_to(other),
    });
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &proxy.url("/relay#token=sesame"));
    page.wait_for_text("#link", "relay unreachable");

    proxy.set_script(under_prefix(address, move |request| request.forward_to(other)));
    page.wait_for_text("#sessions .name", "mine");
}

#[test]
#[ignore = "needs Chromium"]
fn the_watch_page_works_under_a_file_name() {
    // The page works under a name such as `/relay/watch.html` if the relay's routes are beside it.
    let relay = start_relay_with_session("mine");
    let proxy = ScriptedProxy::start(|_| respond(404, "", ""));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");

    for (name, below) in [("watch.html", 404), ("watch", 200)] {
        proxy.set_script(under_file_name(relay.address(), name, below));
        open_link(&mut page, &proxy.url(&format!("/relay/{name}#token=sesame")));
        page.wait_for_text("#sessions .name", "mine");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn one_failed_probe_does_not_make_the_watch_page_choose_the_wrong_root() {
    let relay = start_relay_with_session("mine");
    let neighbour = start_relay_with_session("other");
    let [address, other] = [relay.address(), neighbour.address()];
    let proxy = ScriptedProxy::start(|_| respond(404, "", ""));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");

    for link in ["/relay", "/relay/watch.html"] {
        let has_failed = AtomicBool::new(false);
        proxy.set_script(move |request| match request.target.as_str() {
            "/relay/healthz" if !has_failed.swap(true, Ordering::Relaxed) => respond(502, "", ""),
            "/healthz" => request.forward_to(other),
            _ => under_file_name(address, "watch.html", 404)(request),
        });
        open_link(&mut page, &proxy.url(&format!("{link}#token=sesame")));
        page.wait_for_text("#sessions .name", "mine");
    }
}

#[track_caller]
fn expect_working_admin_page(page: &mut Page, url: &str, relay: &Relay) {
    open_link(page, url);
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");

    page.wait_for_text("#about", &relay.address().to_string());
    page.wait_until_true("the style", "getComputedStyle(document.querySelector('#panel')).display === 'grid'");
    wait_until("the script has run once", || page.evaluate_js("document.querySelectorAll('#tiles li').length") == 6);
    page.evaluate_js("sessionStorage.clear()");
}

#[test]
#[ignore = "needs Chromium"]
fn the_admin_page_works_without_the_final_slash() {
    let (relay, admin) = start_with_admin_listener(0);
    let (_neighbour, other) = start_with_admin_listener(0);
    let proxy = ScriptedProxy::start(under_prefix(admin, |_| respond(404, "", "")));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");
    expect_working_admin_page(&mut page, &proxy.url("/relay"), &relay);

    // Some proxies remove a final slash, so a redirect to it would loop.
    let inner = under_prefix(admin, |_| respond(200, HTML, "<h1>Another site</h1>"));
    proxy.set_script(move |request| if request.target == "/relay/" { redirect("/relay") } else { inner(request) });
    expect_working_admin_page(&mut page, &proxy.url("/relay/"), &relay);

    proxy.set_script(under_prefix(admin, move |request| request.forward_to(other)));
    expect_working_admin_page(&mut page, &proxy.url("/relay"), &relay);
}

#[test]
#[ignore = "needs Chromium"]
fn the_admin_page_works_under_a_file_name() {
    let (relay, admin) = start_with_admin_listener(0);
    let proxy = ScriptedProxy::start(|_| respond(404, "", ""));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, "about:blank");

    for (name, below) in [("admin.html", 404), ("admin", 200), ("index.php", 403), ("status", 502)] {
        proxy.set_script(under_file_name(admin, name, below));
        expect_working_admin_page(&mut page, &proxy.url(&format!("/relay/{name}")), &relay);
    }
}
