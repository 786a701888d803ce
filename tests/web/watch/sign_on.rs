//! The watch page while a proxy answers in place of the relay: sign-outs, outages and false successes.
//!
//! After a failed connection or request, the page reads `/healthz` and `/history` to find out which server answers. The
//! admin page does the same, with `/state`. The relay's own refusal of the token shows the token prompt. *Signed out*
//! also appears in the title and by **Notify me**. *relay unreachable* replaces *reconnecting* before the first
//! connection.
//!
//! **Sign in** opens the page in a new tab, where the proxy can run its sign-in. The first tab hides its content and
//! closes its WebSockets. It keeps its token and any typed text, and resumes by cursor if the same user signs in. While
//! a WebSocket is open, the page notices the sign-out at its next request, within about 30 seconds.
//!
//! A proxy may start a new sign-in for each request, which breaks the one in progress. A signed-out page therefore
//! sends only probes, every 2 seconds and with `Accept: application/json`. After the user presses **Sign in**, it sends
//! none until the user returns to the tab, or for at most 2 minutes.

use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use serde_json::json;

use super::{permission_data, question_asked_now, wait_for_element_count};
use crate::library::browser::{open_dashboard, run_script_with_relay_client};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::scripted_proxy::{HTML, JSON, LOGIN_PAGE, Request, ScriptedProxy, Step, redirect, respond};
use crate::support::*;

const TOKEN: &str = "sesame";
/// The named token that the proxy adds. The page continues after a sign-out only if the relay can name its user.
const USER_TOKEN: &str = "token-of-ann";

/// Decides what the proxy does with a request for the relay at this address.
type Script = fn(Request, SocketAddr) -> Step;

const SIGN_OUTS: [(&str, Script); 7] = [
    ("a redirect to another origin", |_, relay| redirect(&format!("http://{relay}/login"))),
    ("a redirect to a page of this origin", |request, _| match request.target.as_str() {
        "/start" => respond(200, HTML, "<title>Anmeldung</title>"),
        _ => redirect("/start"),
    }),
    ("401", |_, _| respond(401, "", "Unauthorized")),
    ("a 401 like the relay's", |_, _| respond(401, "WWW-Authenticate: Bearer\r\n", r#"{"error":"unauthorized"}"#)),
    ("403", |_, _| respond(403, HTML, LOGIN_PAGE)),
    ("a login page with 200", |_, _| respond(200, HTML, LOGIN_PAGE)),
    ("403 with an open /healthz", |request, relay| match request.target.as_str() {
        "/healthz" => request.forward_to(relay),
        _ => respond(403, JSON, r#"{"error":"forbidden"}"#),
    }),
];
const FORWARD: Script = Request::forward_to;
const ADD_TOKEN: Script = |request, relay| request.with_token(USER_TOKEN).forward_to(relay);

struct Site {
    page: Page,
    proxy: ScriptedProxy,
    relay: Relay,
}

impl Site {
    /// Opens the page at `link` behind a proxy with this script.
    fn open(script: Script, link: &str) -> Self {
        let [file, config] = ["ann", "relay.toml"].map(scratch_path);
        fs::write(&file, USER_TOKEN).unwrap();
        let entry = format!("[[auth.token]]\nname = 'ann'\nfile = {file:?}\nread = true\ncommand = true");
        fs::write(&config, entry).unwrap();
        let relay = Relay::start(|options| _ = options.token(TOKEN).env("AEP_CONFIG", config.display()));
        let address = relay.address();
        let proxy = ScriptedProxy::start(move |request| script(request, address));
        let page = Page::open(&Chromium::find_executable(), &relay, &proxy.url(link));
        Self { page, proxy, relay }
    }

    fn set_script(&self, script: Script) {
        let address = self.relay.address();
        self.proxy.set_script(move |request| script(request, address));
    }

    fn ask(&self, id: &str) {
        self.relay.publish(&[question(id)]);
    }

    #[track_caller]
    fn expect_live(&mut self, what: &str) {
        let is_live = "document.querySelector('#link').textContent === 'live' && !document.title.includes('Signed')
            && document.querySelector('#sessions').ariaBusy === 'false'
            && !document.querySelector('#signed-out:not([hidden]), #foreign:not([hidden]), #login:not([hidden])')";
        self.page.wait_until_true(&format!("live after {what}"), is_live);
    }

    #[track_caller]
    fn expect_signed_out(&mut self, what: &str) {
        self.page.wait_until_true(what, "document.title.endsWith('Signed out · aep-relay')");
        self.page.wait_for_text("#link", "signed out");
        self.page.wait_for_text("#signed-out a[target=_blank]", "Sign in");
        assert_eq!(self.page.evaluate_js("document.querySelector('#login') === null"), true, "{what}");
    }

    fn dismiss(&mut self) {
        wait_for_element_count(&mut self.page, "#questions .question:not(.moving) .dismiss:not([hidden])", 1);
        self.page.click_element_with_text("#questions .dismiss", "Dismiss");
        self.page.click_element_with_text("#questions .dismiss", "Dismiss for everybody?");
    }
}

fn question(id: &str) -> String {
    question_asked_now(id, 0).id(id).data(&permission_data(id).to_string()).build()
}

fn check_each_sign_out(signed_in: Script, link: &str) {
    let mut site = Site::open(signed_in, link);
    site.expect_live("the start");

    for (round, (name, script)) in SIGN_OUTS.into_iter().enumerate() {
        site.set_script(script);
        site.proxy.wire.disconnect_all();
        site.expect_signed_out(name);

        let id = format!("missed-{round}");
        site.ask(&id);
        site.set_script(signed_in);
        site.expect_live(name);
        site.page.wait_for_text("#questions pre", &id);
        wait_for_element_count(&mut site.page, "#log summary", round + 1);
        assert_eq!(site.page.evaluate_js("document.title"), format!("({}) aep-relay", round + 1));
    }

    assert_eq!(site.page.evaluate_js("document.querySelector('#log').textContent.includes('Gap')"), false);
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_whose_proxy_adds_the_token_reports_each_sign_out_and_loses_nothing() {
    check_each_sign_out(ADD_TOKEN, "/");
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_with_its_own_token_reports_each_sign_out_and_loses_nothing() {
    check_each_sign_out(FORWARD, "/#token=sesame");
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_that_is_signed_out_closes_its_websocket_and_notifies_once() {
    let mut site = Site::open(ADD_TOKEN, "/");
    site.page.call_browser_devtools_method("Browser.grantPermissions", json!({"permissions": ["notifications"]}));
    site.expect_live("the start");
    site.page.click_element_with_text("#notify", "Notify me");
    site.page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
    site.page.evaluate_js(
        "window.raised = []; window.Notification = class { constructor(title) { raised.push(title); } close() {} }; 0",
    );

    site.set_script(SIGN_OUTS[0].1);
    site.ask("push");
    site.expect_signed_out("a failed read");
    wait_until("the WebSocket has closed", || site.relay.healthz_counter("connections") == 0);
    assert_eq!(site.page.evaluate_js("document.title"), "Signed out · aep-relay");
    site.page.screenshot_and_check_accessibility("watch-signed-out");

    site.set_script(ADD_TOKEN);
    site.expect_live("the sign-in");
    site.page.wait_for_text("#questions pre", "push");
    assert_eq!(site.page.evaluate_js("raised.filter((title) => title.startsWith('Signed out')).length"), 1);
}

#[test]
#[ignore = "needs Chromium"]
fn a_probe_without_a_response_does_not_count_as_a_sign_in() {
    let mut site = Site::open(ADD_TOKEN, "/");
    site.expect_live("the start");
    site.set_script(SIGN_OUTS[0].1);
    site.proxy.wire.disconnect_all();
    site.expect_signed_out("the redirect");

    site.page.evaluate_js("window.failures = 0; window.fetch = async () => { failures++; throw new TypeError(); }; 0");
    site.page.wait_until_true("two rounds of probes have failed", "failures >= 8");
    site.expect_signed_out("the failures");
}

#[test]
#[ignore = "needs Chromium"]
fn a_signed_out_page_only_asks_for_json_and_pauses_while_the_user_signs_in() {
    let mut site = Site::open(ADD_TOKEN, "/");
    site.expect_live("the start");
    site.set_script(SIGN_OUTS[2].1);
    site.proxy.wire.disconnect_all();
    site.expect_signed_out("401");

    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    site.proxy.set_script(move |request| {
        log.lock().unwrap().push(request);
        respond(401, "", "")
    });
    let count = || requests.lock().unwrap().len();
    let is_probe = |request: &Request| request.headers.to_lowercase().contains("accept: application/json");
    // Requests that began before the page knew can precede the first probe.
    wait_until("the first probe", || requests.lock().unwrap().iter().any(is_probe));
    requests.lock().unwrap().clear();
    wait_until("three more requests", || count() >= 3);
    assert!(requests.lock().unwrap().iter().all(is_probe), "{requests:?}");

    site.page.evaluate_js(
        "window.checks = 0;
         document.hasFocus = () => (checks++, false);
         addEventListener('click', (event) => event.preventDefault());
         document.querySelector('#sign-in').click()",
    );
    site.page.wait_until_true("a probe is due", "checks >= 1");
    let before = count();
    site.page.wait_until_true("two more are due", "checks >= 3");
    assert_eq!(count(), before);

    site.set_script(ADD_TOKEN);
    site.page.evaluate_js("document.hasFocus = () => true; 0");
    site.expect_live("the return to the tab");
}

#[test]
#[ignore = "needs Chromium"]
fn an_outage_or_a_false_success_is_not_a_sign_out_and_keeps_the_token_and_the_questions() {
    let mut site = Site::open(FORWARD, "/#token=sesame&remember=1");
    site.ask("waits");
    site.page.wait_for_text("#questions pre", "waits");
    site.expect_live("the start");
    // Counts the page's finished probes, and records whether it has ever claimed a sign-out.
    site.page.evaluate_js(
        "const direct = fetch;
         window.probes = 0;
         window.fetch = (url, init) => direct(url, init).finally(() => (probes += String(url).endsWith('healthz')));
         window.titles = [];
         new MutationObserver(() => titles.push(document.title)).observe(document.head, { subtree: true, childList: true });",
    );
    let await_probes = |page: &mut Page| {
        page.evaluate_js("probes = 0");
        page.wait_until_true("the page has probed", "probes >= 5");
        page.wait_for_text("#link", "reconnecting");
    };

    site.proxy.wire.simulate_outage(|| await_probes(&mut site.page));
    site.expect_live("refused connections");

    site.set_script(|_, _| respond(502, HTML, LOGIN_PAGE));
    site.proxy.wire.disconnect_all();
    await_probes(&mut site.page);
    site.set_script(FORWARD);
    site.expect_live("502");

    for (headers, body) in [("", ""), (JSON, "{}"), (HTML, "<h1>Welcome to nginx</h1>")] {
        site.proxy.set_script(move |_| respond(200, headers, body));
        site.proxy.wire.disconnect_all();
        site.page.wait_for_text("#foreign", "another server answered in place of the relay (HTTP 200)");
        site.page.wait_for_text("#questions pre", "waits");
        if body.is_empty() {
            site.page.screenshot_and_check_accessibility("watch-foreign");
        }

        site.set_script(FORWARD);
        site.expect_live(body);
    }

    assert_eq!(site.page.evaluate_js("titles.filter((title) => title.includes('Signed'))"), json!([]));
    assert_eq!(site.page.evaluate_js("Object.values(localStorage)"), json!([TOKEN]));
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_that_is_refused_from_its_start_keeps_the_token_of_its_link() {
    let only_the_page: Script = |request, relay| match request.target.as_str() {
        "/" => request.forward_to(relay),
        _ => respond(403, "", ""),
    };
    let mut site = Site::open(only_the_page, "/#token=sesame");
    site.expect_signed_out("the start");

    site.set_script(FORWARD);
    site.expect_live("the sign-in");
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_that_the_relay_refuses_brings_the_prompt_even_if_the_proxy_replaces_the_refusal() {
    let lapsed_token: Script = |request, relay| request.with_token("expired").forward_to(relay);
    let replaced_refusal: Script = |request, relay| match request.target.as_str() {
        "/healthz" => Request { headers: request.headers.replace(TOKEN, "revoked"), ..request }.forward_to(relay),
        "/" => request.forward_to(relay),
        _ => respond(401, HTML, LOGIN_PAGE),
    };

    for (before, link, after) in [(ADD_TOKEN, "/", lapsed_token), (FORWARD, "/#token=sesame", replaced_refusal)] {
        let mut site = Site::open(before, link);
        site.expect_live("the start");

        let (proxy, address) = (&site.proxy, site.relay.address());
        site.page.wait_for_new_document(|_| {
            proxy.set_script(move |request| after(request, address));
            proxy.wire.disconnect_all();
        });
        site.page.wait_for_text("#login", "This relay requires a token");
        site.page.wait_for_text("#link", "token required");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_dismissal_that_a_proxy_answers_leaves_the_question_open() {
    let mut site = Site::open(ADD_TOKEN, "/");
    site.ask("waits");
    site.page.wait_for_text("#questions pre", "waits");
    site.expect_live("the start");

    site.set_script(|request, relay| match request.method.as_str() {
        "POST" => respond(200, JSON, r#"{"status":"ok"}"#),
        _ => ADD_TOKEN(request, relay),
    });
    site.dismiss();
    site.page
        .wait_for_text("#questions .status", "Not dismissed: another server answered in place of the relay (HTTP 200)");

    // A proxy that only forwards reads also answers 403, and the page then hides the question for good.
    // The refusals begin with the dismissal. An earlier one would sign the page out before the click.
    site.set_script(|request, relay| {
        use std::sync::atomic::{AtomicBool, Ordering};
        static HAS_POSTED: AtomicBool = AtomicBool::new(false);
        HAS_POSTED.fetch_or(request.method == "POST", Ordering::SeqCst);
        if HAS_POSTED.load(Ordering::SeqCst) { respond(403, "", "") } else { ADD_TOKEN(request, relay) }
    });
    site.dismiss();
    site.expect_signed_out("the dismissal");

    site.set_script(ADD_TOKEN);
    site.expect_live("the sign-in");
    site.page.wait_for_text("#questions .status", "Not dismissed");
    site.dismiss();
    wait_until("the relay closes the question", || site.relay.get("/questions").json()["questions"] == json!([]));
}

#[test]
#[ignore = "needs Chromium"]
fn the_client_without_a_url_outlasts_a_server_that_answers_everything_with_200() {
    let relay = Relay::start_default();
    let address = relay.address();
    let proxy = ScriptedProxy::start(move |request| request.forward_to(address));
    let mut page = open_dashboard(&Chromium::find_executable(), &relay, proxy.wire.address);
    run_script_with_relay_client(&mut page, "window.client = new RelayClient(); window.states = [];");

    proxy.set_script(|_| respond(200, HTML, LOGIN_PAGE));
    page.evaluate_js("client.connect({ onStatus: ({ state }) => states.push(state) })");
    page.wait_until_true("four attempts, or a failure", "states.length > 4 || states.includes('failed')");

    assert_eq!(page.evaluate_js("client.status.state"), "reconnecting");
    proxy.set_script(move |request| request.forward_to(address));
    page.wait_until_true("the client is live", "client.status.state === 'live'");
}
