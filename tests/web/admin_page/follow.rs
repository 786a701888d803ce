//! The admin page's Follow button, which shows the relay's events.

use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

#[track_caller]
fn open_admin_page(relay: &Relay) -> Page {
    let mut page = Page::open(&Chromium::find_headless_shell(), relay, &format!("http://{}/", relay.admin_address()));
    page.wait_for_text("#link", "live");
    page
}

/// Types a filter, and presses Enter.
fn enter_filter(page: &mut Page, filter: &str) {
    page.evaluate_js("document.querySelector('#filter').focus()");
    page.type_and_submit(filter);
}

/// Returns the sum of the delivery rates that the page has received, once it has a sample from after this call.
fn charted_deliveries(page: &mut Page) -> u64 {
    let sum = page.evaluate_js(
        "(async () => {
           const since = Date.now(), reader = (await fetch('live')).body.pipeThrough(new TextDecoderStream()).getReader();
           for (let text = ''; ;) {
             text += (await reader.read()).value;
             const seconds = [...text.matchAll(/^data: (.*)\\n/gm)].flatMap(([, json]) => JSON.parse(json));
             if (!(seconds.at(-1)?.t > since)) continue;
             await reader.cancel();
             return seconds.reduce((sum, second) => sum + second.deliveries, 0);
           }
         })()",
    );
    sum.as_u64().unwrap()
}

#[test]
#[ignore = "needs Chromium"]
fn follow_is_named_in_the_lists_and_adds_no_deliveries() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0);
    });
    let mut page = open_admin_page(&relay);
    enter_filter(&mut page, "session=s");
    page.wait_for_text("#connections td", "admin:tail");
    wait_until("Follow has subscribed", || relay.healthz_counter("subscribers") == 1);

    // At most one event is on its way to Follow when the relay takes a sample.
    for seq in 1..=20 {
        relay.publish(&[event("s", seq).build()]);
        page.wait_until_true(
            "the event is shown",
            &format!("document.querySelectorAll('#tail details').length === {seq}"),
        );
    }
    let deliveries = charted_deliveries(&mut page);
    assert!(deliveries < 5, "{deliveries}");

    // Other consumers still count, and cannot take Follow's name.
    let mut consumer = Ws::connect_with_headers(&relay, &[("aep-relay-process", "Bearer guess")]);
    consumer.exchange_hello("consumer", "dashboard", "{}");
    consumer.subscribe("all", "");
    page.wait_for_text("#connections td", "dashboard");
    assert_eq!(page.evaluate_js("document.querySelector('#connections').textContent.split('admin:tail').length"), 2);
    relay.publish(&(1..=200).map(|seq| event("other", seq).build()).collect::<Vec<_>>());
    wait_until("the deliveries are charted", || charted_deliveries(&mut page) >= deliveries + 5);

    // Enter also replaces the filter of a running stream.
    enter_filter(&mut page, "session=second");
    let mut seq = 0;
    wait_until("the new filter applies", || {
        seq += 1;
        relay.publish(&[event("second", seq).build()]);
        page.evaluate_js("document.querySelector('#tail').textContent.includes('second')") == true
    });
    assert_eq!(page.take_browser_errors(), Vec::<String>::new());
}

#[test]
#[ignore = "needs Chromium"]
fn follow_shows_why_the_relay_refused_it() {
    let relay = Relay::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_MAX_CONNECTIONS", 2);
    });
    let mut page = open_admin_page(&relay);
    enter_filter(&mut page, "severity>=loud");
    page.wait_for_text("#told", "Cannot follow events");
    page.wait_for_text("#told", "severity");
    page.wait_for_text("#follow", "Follow");

    let open_connections = || operator_view::admin_list(&relay, "connections", "").len();
    wait_until("no connection is open", || open_connections() == 0);
    let _streams = [(); 2].map(|()| Sse::open(&relay, "/stream"));
    enter_filter(&mut page, "session=s");
    page.wait_for_text("#told", "AEP_MAX_CONNECTIONS");
    assert_eq!(page.evaluate_js("document.querySelector('#told').textContent.includes('filter')"), false);
}
