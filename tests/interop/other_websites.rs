//! What pages in Chromium can do with a relay that has no token. The browser resolves `*.example` to loopback.

use std::fs;

use serde_json::{Value, json};

use crate::cursors::dashboards::serve_documents;
use crate::support::chromium::Chromium;
use crate::support::devtools::Page;
use crate::support::*;

/// Returns a script that publishes, reads the history, and opens a stream and a WebSocket.
fn use_relay_script(relay: &str, seq: u64) -> String {
    let event = json!(event("s", seq).build());
    format!(
        "(async () => {{
            const opens = (source) => new Promise((resolve) => {{
                source.onopen = () => resolve(true);
                source.onerror = () => resolve(false);
            }}).finally(() => source.close());
            const headers = {{ 'content-type': 'application/json' }};
            return [
                (await fetch('http://{relay}/events', {{ method: 'POST', headers, body: {event} }})).status,
                (await fetch('http://{relay}/history')).status,
                await opens(new EventSource('http://{relay}/stream')),
                await opens(new WebSocket('ws://{relay}/socket')),
            ];
        }})()"
    )
}

#[test]
#[ignore = "needs Chromium"]
fn only_a_local_page_uses_a_relay_without_a_token() {
    let data = scratch_directory("websites");
    let relay = Relay::start(|options| _ = options.env("AEP_SESSIONS", "on").env("AEP_DATA_DIR", data.display()));
    let address = relay.address().to_string();
    let site = serve_documents(vec!["<!doctype html>".to_owned()]).port();
    let file = data.join("page.html");
    fs::write(&file, "<!doctype html>").unwrap();
    let mut page = Page::open(&Chromium::find_executable(), &relay, "about:blank");

    let rebound = format!("news.example:{}", relay.address().port());
    for (seq, (url, target, expected)) in (1..).zip([
        (format!("http://localhost:{site}/0"), &address, json!([202, 200, true, true])),
        (format!("http://app.localhost:{site}/0"), &address, json!([202, 200, true, true])),
        (format!("http://news.example:{site}/0"), &address, json!([403, 403, false, false])),
        (format!("file://{}", file.display()), &address, json!([403, 403, false, false])),
        (format!("http://{rebound}/healthz"), &rebound, json!([421, 421, false, false])),
    ]) {
        page.navigate_to(&url);
        assert_eq!(page.evaluate_js(&use_relay_script(target, seq)), expected, "{url}");
    }
    let history = relay.get("/history?session=s").json();
    let published: Vec<&Value> = history["events"].as_array().unwrap().iter().map(|event| &event["seq"]).collect();
    assert_eq!(published, [1, 2]);

    page.navigate_to(&format!("http://news.example:{site}/0"));
    let frame =
        format!("<script>fetch('http://{address}/history').then((r) => parent.postMessage(r.status, '*'))</script>");
    let from_sandbox = format!(
        "new Promise((resolve) => {{
            onmessage = (message) => resolve(message.data);
            document.body.append(Object.assign(document.createElement('iframe'), {{ sandbox: 'allow-scripts', srcdoc: {} }}));
        }})",
        json!(frame)
    );
    assert_eq!(page.evaluate_js(&from_sandbox), 403);

    let failure = page.evaluate_js(&format!(
        "import('http://{address}/client.js').then(({{ RelayClient }}) => new Promise((resolve) => {{
            new RelayClient().connect({{ onStatus: ({{ state, reason }}) => state === 'failed' && resolve(reason) }});
        }}))"
    ));
    assert!(failure.as_str().unwrap().contains("serve the page from localhost"), "{failure}");

    let refusals = || relay.metric_sum("requests", r#"endpoint="aep-events",status="4xx""#);
    let before = refusals();
    page.evaluate_js(&format!("void (new Image().src = 'http://{address}/aep/events?session_id=s')"));
    wait_until("the image is refused", || refusals() == before + 1);
}
