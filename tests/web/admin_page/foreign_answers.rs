//! The admin page while a proxy answers in place of the relay.

use std::net::SocketAddr;

use crate::admin_page::start_with_admin_listener;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::scripted_proxy::{HTML, JSON, LOGIN_PAGE, ScriptedProxy, redirect, respond};
use crate::support::*;

fn open_page_behind_proxy() -> (Relay, SocketAddr, ScriptedProxy, Page) {
    let (relay, admin) = start_with_admin_listener(0);
    let proxy = ScriptedProxy::start(move |request| request.forward_to(admin));
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &proxy.url("/"));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");
    page.wait_for_text("#cores td", "0");
    (relay, admin, proxy, page)
}

#[track_caller]
fn expect_live(page: &mut Page) {
    let is_live = "document.querySelector('#link').textContent === 'live' && document.title === 'aep-relay admin'
        && !document.querySelector(':is(#signed-out, #foreign, #login, #alarm):not([hidden])')";
    page.wait_until_true("the page is live", is_live);
}

#[test]
#[ignore = "needs Chromium"]
fn the_admin_page_reports_a_sign_out_and_continues_with_its_token() {
    let (_relay, admin, proxy, mut page) = open_page_behind_proxy();

    for (status, cuts_stream) in [(302, true), (302, false), (401, false), (403, true), (200, false)] {
        proxy.set_script(move |_| match status {
            302 => redirect(&format!("http://{admin}/login")),
            _ => respond(status, HTML, LOGIN_PAGE),
        });
        if cuts_stream {
            proxy.wire.disconnect_all();
        }

        page.wait_until_true(&format!("the title after {status}"), "document.title === 'Signed out · aep-relay admin'");
        page.wait_for_text("#signed-out a", "Sign in");
        page.wait_until_true("no other blame", "!document.querySelector(':is(#login, #alarm):not([hidden])')");
        if status == 403 {
            page.screenshot_and_check_accessibility("admin-signed-out");
        }

        proxy.set_script(move |request| request.forward_to(admin));
        expect_live(&mut page);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn the_admin_page_takes_no_success_from_a_proxy() {
    let (_relay, admin, proxy, mut page) = open_page_behind_proxy();

    for (status, body) in [(200, "{}"), (202, ""), (403, r#"{"error":"forbidden"}"#), (401, "{}")] {
        proxy.set_script(move |request| match request.method.as_str() {
            "POST" => respond(status, JSON, body),
            _ if request.target.starts_with("/tail") => respond(200, HTML, "event: x\ndata: {}\n\n"),
            _ => request.forward_to(admin),
        });
        page.evaluate_js("document.querySelector('#word').focus()");
        page.type_and_submit("drain");
        page.wait_for_text(
            "#result",
            &format!("failed: another server answered in place of the relay (HTTP {status})"),
        );
        expect_live(&mut page);
    }

    page.click_element_with_text("#follow", "Follow");
    page.wait_for_text("#told", "Cannot follow events: another server answered");

    proxy.set_script(|_| respond(200, JSON, "{}"));
    proxy.wire.disconnect_all();
    page.wait_for_text("#foreign", "(HTTP 200)");
    proxy.set_script(move |request| request.forward_to(admin));
    expect_live(&mut page);
}
