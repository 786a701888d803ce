//! Tests the admin page in a browser.

mod follow;
#[cfg(feature = "client")]
mod foreign_answers;
mod lists;
#[cfg(feature = "client")]
mod stale_state;

use std::net::SocketAddr;

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

/// Starts a relay, and returns it with its admin listener's address. Port 0 selects a free port.
#[track_caller]
pub fn start_with_admin_listener(port: u16) -> (Relay, SocketAddr) {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", port).env("AEP_ADMIN_TOKEN", "operator").env("AEP_QUEUE_BYTES", "17MiB");
    });
    let admin = relay.admin_address();
    (relay, admin)
}

#[test]
#[ignore = "needs Chromium"]
fn an_operator_sees_lagging_consumers_and_disconnects_them() {
    let program = Chromium::find_headless_shell();
    let (mut relay, admin) = start_with_admin_listener(0);
    let mut page = Page::open(&program, &relay, &format!("http://{admin}/"));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.screenshot_and_check_accessibility("admin-token");
    page.type_and_submit("nobody");
    page.wait_for_text("#denied", "rejected this admin token");
    page.type_and_submit("operator");
    page.wait_for_text("#link", "live");
    page.reload();
    page.wait_for_text("#link", "live");

    // Published events appear in the tiles, and in the event list if they match its filter.
    page.evaluate_js("document.querySelector('#filter').value = 'session=s1 severity>=warning'");
    page.click_element_with_text("#follow", "Follow");
    page.wait_for_text("#follow", "Pause");
    wait_until("the relay has one more subscriber", || relay.healthz_counter("subscribers") == 1);
    relay.publish(&[event("s0", 1).build(), event("s1", 1).kind("tool.failed").severity("error").build()]);
    page.wait_for_text("#tail .type", "tool.failed");
    let shown = page.evaluate_js("document.querySelectorAll('#tail details').length");
    assert_eq!(shown, 1, "the other one does not match");
    page.click_element_with_text("#tail summary", "tool.failed");
    page.wait_for_text("#tail pre", "curl -N 'http://127.0.0.1:");
    page.wait_until_true("a second with events", "document.querySelector('#tiles canvas').ariaLabel !== null");
    page.wait_for_text("#sessions td", "s1");

    // A stalled consumer is listed, and the operator can disconnect it.
    let _stalled = Sse::open_with_small_buffer(&relay, &[]);
    let payload = format!(r#"{{"text":"{}"}}"#, "x".repeat(1 << 20));
    for seq in 2..8 {
        relay.publish(&[event("s1", seq).data(&payload).build()]);
    }
    page.wait_until_true("it is behind", "document.querySelectorAll('#slow tbody tr').length === 1");
    page.screenshot_and_check_accessibility("admin-slow");
    page.click_element_with_text("#slow button", "Disconnect");
    page.wait_until_true("it is gone", "document.querySelectorAll('#slow tbody tr').length === 0");
    page.click_element_with_text("#ready", "Mark as not ready");
    page.wait_for_text("#ready", "Mark as ready");
    page.evaluate_js("document.querySelector('#word').focus()");
    page.type_and_submit("reload");
    page.wait_for_text("#result", "Settings reloaded. Changed: none.");
    page.screenshot_and_check_accessibility("admin-acted");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());

    // The page reconnects after a restart of the relay.
    relay.kill();
    page.wait_for_text("#alarm", "is unreachable");
    let (_relay, _) = start_with_admin_listener(admin.port());
    page.wait_until_true(
        "it is live again",
        "document.querySelector('#alarm').hidden && document.querySelector('#link').textContent === 'live'",
    );
}

#[test]
#[ignore = "needs Chromium"]
fn disconnect_buttons_take_a_double_click_and_do_not_move_under_the_pointer() {
    let program = Chromium::find_headless_shell();
    let (relay, admin) = start_with_admin_listener(0);
    let _streams = [(); 2].map(|()| Sse::open(&relay, "/stream"));
    let mut page = Page::open(&program, &relay, &format!("http://{admin}/"));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");
    page.wait_for_text("#cores td", "0");
    page.wait_until_true("both are listed", "document.querySelectorAll('#connections button').length === 2");
    let point = page.evaluate_js(
        "window.clicked = document.querySelector('#connections button'); clicked.scrollIntoView({ block: 'center' });
         { const box = clicked.getBoundingClientRect(); [box.x + box.width / 2, box.y + box.height / 2] }",
    );
    page.click_at(&point);
    for kind in ["mousePressed", "mouseReleased"] {
        let click = serde_json::json!({"type": kind, "x": point[0], "y": point[1], "button": "left", "clickCount": 2});
        page.call_devtools_method("Input.dispatchMouseEvent", click);
    }
    page.wait_until_true("the client has left the list", "clicked.disabled || !clicked.isConnected");
    page.wait_for_text("#result", "Disconnected 127.0.0.1");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new(), "a double click sends one request");
    let same_row = format!("document.elementFromPoint(...{point}).closest('tr') === clicked.closest('tr')");
    assert_eq!(page.evaluate_js(&same_row), true);
    page.wait_for_text("#held", "The lists are paused");
    assert_eq!(page.evaluate_js(&same_row), true, "the notice moves nothing");

    page.click_at(&serde_json::json!([1, 1]));
    page.wait_until_true("the row goes once the pointer has left", "!clicked.isConnected");
    assert_eq!(page.evaluate_js("document.querySelector('#held').textContent"), "");
    assert_eq!(page.evaluate_js("document.querySelectorAll('#connections button').length"), 1);
    // A connection leaves the list at once, but counts until it has closed, up to a second later.
    wait_until("one stream remains", || relay.healthz_counter("subscribers") == 1);

    // The list can be older than a client's departure.
    page.evaluate_js("clicked.onclick({ detail: 1 })");
    page.wait_for_text("#result", "has already ended");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_the_role_before_and_after_a_takeover() {
    let program = Chromium::find_headless_shell();
    let database = postgres::Postgres::start();
    let start = || {
        Relay::start(|options| {
            options
                .env("AEP_SESSIONS", "on")
                .env("AEP_SESSION_DATABASE_URL", postgres::app_role_url(&[database.port], "plain"));
            options.env("AEP_ADMIN", 0).env("AEP_LEASE_TIME", 120);
        })
    };
    let mut first = start();
    wait_until("the first relay is active", || first.get("/healthz/active").status == 200);
    let standby = start();
    wait_until("the admin address is printed", || standby.stdout().ends_with('\n'));
    let mut page = Page::open(&program, &standby, standby.stdout().trim_end().strip_prefix("admin on ").unwrap());
    page.wait_for_text("#lease-role", "standby");
    page.wait_for_text("#lease", &first.address().to_string());
    page.screenshot_and_check_accessibility("admin-standby");
    assert!(first.terminate().success());
    page.wait_for_text("#lease-role", "active");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_names_a_slow_consumer_a_heavy_publisher_and_a_failing_store() {
    let program = Chromium::find_headless_shell();
    let directory = scratch_path("history");
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_TRUSTED_PROXIES", "127.0.0.1").env("AEP_MAX_BODY", "256KiB");
        options.env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    });
    let mut page = Page::open(&program, &relay, &format!("http://{}/", relay.admin_address()));
    page.wait_for_text("#link", "live");

    let mut slow = Ws::connect_with_small_buffer(&relay, "consumer", "<b>sleepy</b>", "{}");
    slow.subscribe("all", "");
    let mut publisher = Ws::connect_with_headers(&relay, &[("X-Forwarded-For", "203.0.113.7")]);
    publisher.exchange_hello("emitter", "coder", "{}");
    let payload = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let mut seq = 0;
    wait_until("events are dropped", || {
        seq += 1;
        publisher.send_text(event("s", seq).data(&payload).build());
        publisher.sync_with_ping();
        relay.metric_sum("dropped_total", "") > 0
    });

    page.evaluate_js("{ const sort = document.querySelector('#sort'); sort.value = 'in'; sort.onchange(); }");
    page.wait_for_text("#connections tbody tr:first-child", "203.0.113.7");

    drop(slow);
    operator_view::await_log_line(&relay, &["has left"]);
    page.wait_for_text("#cuts tbody tr", &format!("<b>sleepy</b>{}left", relay.metric_sum("dropped_total", "")));

    let lock = rusqlite::Connection::open(directory.join("history.db")).unwrap();
    lock.execute_batch("BEGIN IMMEDIATE").unwrap();
    relay.post_event(event("probe", 1).build()).expect_error(503, "busy");
    page.wait_for_text("#alarm", "The history store refuses writes");
    page.screenshot_and_check_accessibility("admin-trouble");

    drop(lock);
    wait_until("the relay accepts events again", || relay.post_event(event("probe", 1).build()).status == 202);
    page.wait_for_text("#alarm", "The history store refused writes");
    page.wait_until_true("it is past", "!document.querySelector('#alarm').textContent.includes('refuses')");
    page.wait_for_text("#busiest", "coderprobe");
    page.wait_for_text("#budget", "history");
    page.wait_for_text("#budget", "iB free; the history refuses events below");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
