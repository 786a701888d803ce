//! What the admin page's lists say about consumers, sessions and the disk.

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

#[test]
#[ignore = "needs Chromium"]
fn a_consumer_that_the_operator_disconnects_has_not_left() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator").env("AEP_MAX_BODY", "256KiB");
    });
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.admin_address()));
    page.wait_until_true("the token is asked for", "document.activeElement.id === 'token'");
    page.type_and_submit("operator");

    let mut slow = Ws::connect_with_small_buffer(&relay, "consumer", "sleepy", "{}");
    slow.subscribe("all", "");
    let payload = format!(r#"{{"text":"{}"}}"#, "x".repeat(100_000));
    let mut seq = 0;
    wait_until("events are dropped", || {
        seq += 1;
        relay.publish(&[event("s", seq).data(&payload).build()]);
        relay.metric_sum("dropped_total", "") > 0
    });

    page.click_element_with_text("#slow button", "Disconnect");
    page.wait_for_text("#cuts td", "disconnected by the operator");
    operator_view::await_log_line(&relay, &["the operator disconnected a consumer", "sleepy", "dropped="]);
    assert!(!relay.stderr().contains("has left"), "{}", relay.stderr());
}

#[test]
#[ignore = "needs Chromium"]
fn long_session_names_and_the_disk_reserve_are_shown_in_full() {
    let directory = scratch_path("history");
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_HISTORY", "on").env("AEP_DATA_DIR", directory.display());
    });
    let mut page = Page::open(&Chromium::find_headless_shell(), &relay, &format!("http://{}/", relay.admin_address()));
    let name = format!("{}7", "organization/team/".repeat(6));
    let _stream = Sse::open(&relay, &path_with_query("/stream", &[("filter", &format!(r#"{{"session":"{name}"}}"#))]));

    let mut seq = 0;
    for width in [390, 1280] {
        page.resize(width, 800);
        for table in ["#sessions", "#busiest", "#connections"] {
            let is_whole = format!(
                "[...document.querySelectorAll('{table} td')].some((cell) =>
                   cell.textContent.includes('{name}') && cell.clientWidth > 0 && cell.scrollWidth <= cell.clientWidth)"
            );
            // A session leaves the list of the busiest unless it gets events.
            wait_until(&format!("{table} shows the whole name"), || {
                seq += 1;
                relay.publish(&[event(&name, seq).build()]);
                page.evaluate_js(&is_whole) == true
            });
        }
    }

    page.wait_for_text("#budget", "the history refuses events below");
    assert!(relay.metric_sum("history_disk_reserve_bytes", "") >= 256 << 10);
    page.screenshot_and_check_accessibility("admin-long-names");
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}
