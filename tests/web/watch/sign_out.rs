//! What a user could see or do on the watch page and the admin page ends with their sign-in.

use std::fs;
use std::path::PathBuf;

use serde_json::json;

use super::{ANSWERS_ONLY, permission_data, question_asked_now};
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::scripted_proxy::{ScriptedProxy, respond};
use crate::support::*;

const SESSION: &str = "ann-session";
const COMMAND: &str = "deploy --confidential";
/// Records the open notifications in a storage that outlasts the document.
const RECORD_NOTIFICATIONS: &str = "window.Notification = class {
    static permission = 'granted';
    static requestPermission = async () => 'granted';
    constructor(title) { sessionStorage.setItem((this.key = `shown ${title}`), ''); }
    close() { sessionStorage.removeItem(this.key); }
}; 0";

/// A relay on which Ann and Bob may read and answer only their own sessions. Ann's agent has asked a question.
struct Site {
    relay: Relay,
    agent: Ws,
    directory: PathBuf,
}

impl Site {
    fn start() -> Self {
        let directory = scratch_directory("sign-out");
        let entry = |user: &str| {
            let file = directory.join(user);
            fs::write(&file, format!("token-of-{user}")).unwrap();
            let own = format!("{{ session = '{user}-*' }}");
            format!(
                "[[auth.token]]\nname = '{user}'\nfile = {file:?}\nread = [{{ filter = {own} }}]\ncommand = [{own}]\n"
            )
        };
        let config = directory.join("relay.toml");
        fs::write(&config, entry("ann") + &entry("bob")).unwrap();
        let relay = Relay::start(|options| _ = options.token("sesame").env("AEP_CONFIG", config.display()));
        let agent = Ws::connect_with_capabilities(&relay, "emitter", "coder", ANSWERS_ONLY);

        let mut site = Self { relay, agent, directory };
        site.ask(0, COMMAND);
        site.relay.publish(&[event("bob-session", 0).build()]);
        site
    }

    fn ask(&mut self, seq: u64, prompt: &str) {
        let question = question_asked_now(SESSION, seq).id(&format!("q{seq}"));
        self.agent.send_text(question.data(&permission_data(prompt).to_string()).build());
        self.agent.sync_with_ping();
    }

    fn url(&self, rest: &str) -> String {
        format!("http://{}{rest}", self.relay.address())
    }

    /// Opens a page, and waits until it lets Ann answer in her session.
    fn open_as_ann(&self, url: &str) -> Page {
        let mut page = Page::open(&Chromium::find_executable(), &self.relay, url);
        page.click_element_with_text("#sessions button", SESSION);
        expect_anns_question(&mut page);
        page
    }

    /// Starts a sign-on proxy at which Ann is signed in.
    fn start_proxy(&self) -> ScriptedProxy {
        let proxy = ScriptedProxy::start(|_| respond(401, "", ""));
        self.sign_in_at(&proxy, "token-of-ann");
        proxy
    }

    fn sign_in_at(&self, proxy: &ScriptedProxy, token: &'static str) {
        let address = self.relay.address();
        proxy.set_script(move |request| request.with_token(token).forward_to(address));
    }

    fn revoke_ann(&self) {
        fs::write(self.directory.join("ann"), "replaced").unwrap();
        self.relay.reload();
    }

    fn wait_until_only_the_agent_is_connected(&self) {
        wait_until("the page has disconnected", || self.relay.healthz_counter("connections") == 1);
    }
}

#[track_caller]
fn expect_anns_question(page: &mut Page) {
    page.wait_for_text("#questions pre", COMMAND);
    page.wait_for_text(".question button:enabled", "Allow");
}

/// Checks the document, including its hidden parts, its address and the browser's storage.
#[track_caller]
fn expect_nothing_of_ann(page: &mut Page) {
    let all = "JSON.stringify([document.body.innerHTML, location.href, { ...localStorage }, { ...sessionStorage }])";
    let all = page.evaluate_js(all).to_string();
    for private in [SESSION, COMMAND, "token-of-ann"] {
        assert!(!all.contains(private), "{private}");
    }
}

#[track_caller]
fn expect_prompt(page: &mut Page) {
    page.wait_for_text("#login", "requires a token");
    expect_nothing_of_ann(page);
}

#[track_caller]
fn expect_bobs_page(page: &mut Page) {
    page.wait_for_text("#sessions .name", "bob-session");
    expect_nothing_of_ann(page);
}

/// Goes back, and waits for the document that replaces one from the back/forward cache.
fn go_back_to_cached_page(page: &mut Page) {
    page.wait_for_new_document(|page| _ = page.evaluate_js("setTimeout(() => history.back()); 0"));
    page.wait_until_true("the page has loaded again", "!window.isEarlierDocument && document.querySelector('#link')");
}

#[test]
#[ignore = "needs Chromium"]
fn back_after_a_sign_out_asks_for_a_token() {
    let site = Site::start();
    let mut page = site.open_as_ann(&site.url("/#token=token-of-ann"));
    page.evaluate_js("window.isEarlierDocument = true");
    page.navigate_to(&site.url("/?later"));
    expect_anns_question(&mut page);

    page.click_and_wait_for_reload("#logout");
    expect_prompt(&mut page);
    go_back_to_cached_page(&mut page);

    page.wait_for_text("#login", "requires a token");
    assert_eq!(page.evaluate_js("document.querySelector('.question')"), json!(null));
    site.wait_until_only_the_agent_is_connected();
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_from_the_back_forward_cache_shows_nothing_and_loads_again_for_the_current_user() {
    let site = Site::start();
    let proxy = site.start_proxy();
    let mut page = site.open_as_ann(&proxy.url("/"));
    page.evaluate_js(
        "window.isEarlierDocument = true;
         addEventListener('pageshow', () => (sessionStorage.restored = document.body.checkVisibility())); 0",
    );
    page.navigate_to(&proxy.url("/healthz"));

    site.sign_in_at(&proxy, "token-of-bob");
    go_back_to_cached_page(&mut page);

    page.wait_for_text("#sessions .name", "bob-session");
    assert_eq!(page.evaluate_js("sessionStorage.restored"), "false", "the cache must be on, and restore a blank page");
    assert_eq!(page.evaluate_js("document.querySelector('.question')"), json!(null));
}

#[test]
#[ignore = "needs Chromium"]
fn the_next_user_sees_nothing_of_one_whose_token_was_revoked() {
    let site = Site::start();
    let mut page = site.open_as_ann(&site.url("/#token=token-of-ann&remember=1"));
    page.evaluate_js(&format!("localStorage['aep-relay dismissed /'] = JSON.stringify(['{SESSION}', 'q'])"));

    page.wait_for_new_document(|_| site.revoke_ann());

    expect_prompt(&mut page);
    page.type_and_submit("token-of-bob");
    expect_bobs_page(&mut page);
}

#[test]
#[ignore = "needs Chromium"]
fn a_sign_out_at_a_proxy_hides_the_page_until_the_same_user_returns() {
    let site = Site::start();
    let proxy = site.start_proxy();
    let mut page = site.open_as_ann(&proxy.url("/"));
    page.evaluate_js("window.isEarlierDocument = true");
    let sign_out = |page: &mut Page| {
        proxy.set_script(|_| respond(401, "", ""));
        page.evaluate_js("dispatchEvent(new Event('focus'))");
        page.wait_for_text("#signed-out", "Sign in");
        assert_eq!(page.evaluate_js("document.querySelector('.question')"), json!(null));
        assert!(!page.evaluate_js("document.body.innerHTML").to_string().contains(SESSION));
        site.wait_until_only_the_agent_is_connected();
    };

    sign_out(&mut page);
    site.sign_in_at(&proxy, "token-of-ann");
    expect_anns_question(&mut page);
    assert_eq!(page.evaluate_js("window.isEarlierDocument"), true);

    sign_out(&mut page);
    page.wait_for_new_document(|_| site.sign_in_at(&proxy, "token-of-bob"));
    expect_bobs_page(&mut page);
}

#[test]
#[ignore = "needs Chromium"]
fn typed_text_ends_with_a_sign_out_at_a_proxy_that_adds_one_token_for_everybody() {
    let site = Site::start();
    let proxy = site.start_proxy();
    site.sign_in_at(&proxy, "sesame");
    let mut page = site.open_as_ann(&proxy.url("/"));
    page.fill_input("#find", "ann");
    proxy.set_script(|_| respond(401, "", ""));
    page.evaluate_js("dispatchEvent(new Event('focus'))");
    page.wait_for_text("#signed-out", "Sign in");

    page.wait_for_new_document(|_| site.sign_in_at(&proxy, "sesame"));

    page.wait_for_text("#sessions .name", "bob-session");
    assert_eq!(page.evaluate_js("document.querySelector('#find').value"), "");
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_starts_again_if_its_proxy_switches_users_without_refusing_a_request() {
    let notices: [fn(&Site, &ScriptedProxy, &mut Page); 3] = [
        |site, _, _| site.revoke_ann(),
        |_, proxy, _| proxy.wire.disconnect_all(),
        |_, _, page| _ = page.evaluate_js("setTimeout(() => dispatchEvent(new Event('focus'))); 0"),
    ];
    for notice in notices {
        let site = Site::start();
        let proxy = site.start_proxy();
        let mut page = site.open_as_ann(&proxy.url("/"));

        page.wait_for_new_document(|page| {
            site.sign_in_at(&proxy, "token-of-bob");
            notice(&site, &proxy, page);
        });

        expect_bobs_page(&mut page);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_token_check_that_ends_after_a_sign_out_saves_nothing() {
    let site = Site::start();
    let address = site.relay.address();
    let proxy = ScriptedProxy::start(move |request| request.forward_to(address));
    let mut page = site.open_as_ann(&proxy.url("/#token=token-of-ann&remember=1"));
    // The check gets its response while the page waits for the next document, which `beforeunload` is the start of.
    page.evaluate_js(
        "const direct = fetch;
         const signedOut = new Promise((resolve) => addEventListener('beforeunload', resolve));
         window.fetch = async (url, init) => {
           const response = await direct(url, init);
           if (!String(url).endsWith('healthz') || !init.headers?.authorization) return response;
           const text = await response.text();
           window.isChecking = true;
           await signedOut;
           return { ok: true, status: 200, headers: response.headers, text: async () => text };
         };
         document.querySelector('#token').value = 'token-of-ann';
         document.querySelector('#login').requestSubmit()",
    );
    page.wait_until_true("the check is in flight", "window.isChecking");

    page.click_and_wait_for_reload("#logout");

    expect_prompt(&mut page);
}

#[test]
#[ignore = "needs Chromium"]
fn every_end_of_a_sign_in_withdraws_the_notifications_of_questions() {
    let ends: [fn(&Site, &ScriptedProxy, &mut Page); 3] = [
        |_, _, page| page.click_and_wait_for_reload("#logout"),
        |site, _, page| page.wait_for_new_document(|_| site.revoke_ann()),
        |_, proxy, page| {
            proxy.set_script(|_| respond(401, "", ""));
            proxy.wire.disconnect_all();
            page.wait_for_text("#signed-out", "Sign in");
        },
    ];
    for end in ends {
        let mut site = Site::start();
        let address = site.relay.address();
        let proxy = ScriptedProxy::start(move |request| request.forward_to(address));
        let mut page = site.open_as_ann(&proxy.url("/#token=token-of-ann"));
        page.evaluate_js(&format!("document.hasFocus = () => false; {RECORD_NOTIFICATIONS}"));
        page.click_element_with_text("#notify", "Notify me");
        page.wait_for_text("#notify[aria-pressed=true]", "Notify me");
        site.ask(1, "later");
        let is_shown = "Object.keys(sessionStorage).some((key) => key.startsWith('shown coder asks'))";
        page.wait_until_true("the notification", is_shown);

        end(&site, &proxy, &mut page);

        assert_eq!(page.evaluate_js(is_shown), false);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_sign_out_also_ends_the_other_tabs() {
    let site = Site::start();
    let mut page = site.open_as_ann(&site.url("/#token=token-of-ann&remember=1"));
    page.evaluate_js(
        "addEventListener('pagehide', () => (localStorage.first = 'aep-relay token /' in sessionStorage)); 0",
    );
    page.open_tab(&site.url("/"));
    expect_anns_question(&mut page);

    page.click_and_wait_for_reload("#logout");

    page.wait_until_true("the first tab has left without its token", "localStorage.first === 'false'");
    site.wait_until_only_the_agent_is_connected();
}

#[test]
#[ignore = "needs Chromium"]
fn a_tab_that_showed_another_page_during_a_sign_out_asks_for_a_token_once() {
    let site = Site::start();
    let mut page = site.open_as_ann(&site.url("/#token=token-of-ann"));
    page.evaluate_js("window.isEarlierDocument = true");
    page.evaluate_js(&format!("sessionStorage['aep-relay claims /'] = JSON.stringify([['{SESSION}', 0]])"));
    page.navigate_to(&site.url("/healthz"));
    page.open_tab(&site.url("/#token=token-of-ann"));
    expect_anns_question(&mut page);

    page.click_and_wait_for_reload("#logout");
    page.switch_to_tab(&site.url("/healthz"));
    go_back_to_cached_page(&mut page);

    page.wait_for_text("#login", "requires a token");
    assert_eq!(page.evaluate_js(&format!("Object.values(sessionStorage).join().includes('{SESSION}')")), false);
    page.type_and_submit("token-of-bob");
    page.wait_for_text("#sessions .name", "bob-session");
    page.reload();
    page.wait_for_text("#sessions .name", "bob-session");
}

#[test]
#[ignore = "needs Chromium"]
fn the_admin_page_reads_with_the_relays_token_until_that_changes() {
    let file = scratch_directory("admin-page").join("token");
    fs::write(&file, "token-of-ann").unwrap();
    let relay = Relay::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_TOKEN_FILE", file.display()));
    let headers = [("Authorization", "Bearer token-of-ann"), ("Content-Type", "application/json")];
    assert_eq!(relay.request("POST", "/events", &headers, event(SESSION, 0).build().as_bytes()).status, 202);
    let mut page = Page::open(&Chromium::find_executable(), &relay, &format!("http://{}/", relay.admin_address()));
    expect_prompt(&mut page);
    page.type_and_submit("token-of-ann");
    page.wait_for_text("td", SESSION);
    page.wait_for_text("#done", "This page is read-only");

    fs::write(&file, "renewed").unwrap();
    page.wait_for_new_document(|_| relay.reload());

    expect_prompt(&mut page);
    page.type_and_submit("renewed");
    page.wait_for_text("#link", "live");
}
