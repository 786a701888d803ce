//! Drives a page through Chromium's debugging protocol: types, clicks, reads the content and collects errors.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tungstenite::{Message, WebSocket};

use crate::support::chromium::Chromium;
use crate::support::wait::wait_with_timeout;
use crate::support::{Relay, require};

/// Allows for a slow browser start, and for reconnect delays of several seconds.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(90);

/// A tab in a dedicated browser process.
#[derive(Debug)]
pub struct Page {
    socket: WebSocket<TcpStream>,
    session: Value,
    calls: u64,
    /// The number of top-level documents that have started loading.
    documents: u64,
    /// Whether the latest of them has finished loading.
    is_loaded: bool,
    complaints: Vec<String>,
    _browser: Chromium,
}

impl Page {
    #[track_caller]
    pub fn open(program: &Path, relay: &Relay, url: &str) -> Self {
        let browser = Chromium::launch_at_url(program, relay, "about:blank");
        let mut devtools = None;
        wait_with_timeout(BROWSER_TIMEOUT, "the browser opens its DevTools", || {
            devtools = browser.devtools_endpoint();
            devtools.is_some()
        });
        let (port, path) = devtools.unwrap();
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("DevTools listen");
        stream.set_read_timeout(Some(BROWSER_TIMEOUT)).unwrap();
        let (socket, _) = tungstenite::client(format!("ws://127.0.0.1:{port}{path}"), stream).expect("DevTools answer");
        let mut page = Self {
            socket,
            session: Value::Null,
            calls: 0,
            documents: 0,
            is_loaded: false,
            complaints: Vec::new(),
            _browser: browser,
        };
        page.open_tab(url);
        page
    }

    /// Opens another tab of the same browser, and continues in it. The earlier tabs stay open.
    #[track_caller]
    pub fn open_tab(&mut self, url: &str) {
        let target =
            self.call_browser_devtools_method("Target.createTarget", json!({"url": "about:blank"}))["targetId"].clone();
        self.attach_to_tab(&target);
        self.call_devtools_method("Page.navigate", json!({"url": url}));
    }

    /// Returns to the open tab that shows `url`.
    #[cfg(feature = "client")]
    pub fn switch_to_tab(&mut self, url: &str) {
        let targets = self.call_browser_devtools_method("Target.getTargets", json!({}));
        let tab = targets["targetInfos"].as_array().unwrap().iter().find(|target| target["url"] == url).unwrap();
        self.attach_to_tab(&tab["targetId"]);
        self.call_devtools_method("Page.bringToFront", json!({}));
    }

    fn attach_to_tab(&mut self, target: &Value) {
        let attach = json!({"targetId": target, "flatten": true});
        self.session = self.call_browser_devtools_method("Target.attachToTarget", attach)["sessionId"].clone();
        for domain in ["Runtime", "Log", "Audits", "Page"] {
            self.call_devtools_method(&format!("{domain}.enable"), json!({}));
        }
    }

    /// Calls a method of the browser instead of the tab.
    #[track_caller]
    pub fn call_browser_devtools_method(&mut self, method: &str, parameters: Value) -> Value {
        let session = self.session.take();
        let result = self.call_devtools_method(method, parameters);
        self.session = session;
        result
    }

    #[track_caller]
    pub fn call_devtools_method(&mut self, method: &str, parameters: Value) -> Value {
        self.calls += 1;
        let mut call = json!({"id": self.calls, "method": method, "params": parameters});
        if self.session.is_string() {
            call["sessionId"] = self.session.clone();
        }
        self.socket.send(Message::text(call.to_string())).expect("DevTools listen");
        loop {
            let message = self.socket.read().unwrap_or_else(|error| panic!("{method} is answered: {error}"));
            let Ok(text) = message.to_text() else { continue };
            let Ok(mut said) = serde_json::from_str::<Value>(text) else { continue };
            if said["id"] == self.calls {
                assert!(said["error"].is_null(), "{method}: {said}");
                return said["result"].take();
            }
            self.update_load_state_from_event(&said);
            let complaints =
                ["Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded", "Audits.issueAdded"];
            if complaints.iter().any(|event| said["method"] == *event) {
                self.complaints.push(said["params"].to_string());
            }
        }
    }

    fn update_load_state_from_event(&mut self, event: &Value) {
        if event["sessionId"] != self.session {
            return;
        }
        if event["method"] == "Page.frameNavigated" && event["params"]["frame"]["parentId"].is_null() {
            self.documents += 1;
            self.is_loaded = false;
        }
        self.is_loaded |= event["method"] == "Page.loadEventFired";
    }

    /// Loads another address in this tab. Accepts the self-signed certificates of the tests' proxies.
    #[track_caller]
    pub fn navigate_to(&mut self, url: &str) {
        self.call_devtools_method("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
        self.navigate_and_wait("Page.navigate", json!({"url": url}));
    }

    #[track_caller]
    pub fn reload(&mut self) {
        self.navigate_and_wait("Page.reload", json!({}));
    }

    /// Calls a method that navigates, and waits until the new document has loaded.
    #[track_caller]
    fn navigate_and_wait(&mut self, method: &str, parameters: Value) {
        self.wait_for_new_document(|page| _ = page.call_devtools_method(method, parameters));
    }

    /// Runs an action that makes the tab load a document, and waits until that has loaded.
    #[track_caller]
    pub fn wait_for_new_document(&mut self, action: impl FnOnce(&mut Self)) {
        // The round trip reads the events of the current document, which could be mistaken for those of the new one.
        self.evaluate_js("0");
        let before = self.documents;
        action(self);
        wait_with_timeout(BROWSER_TIMEOUT, "the new document loads", || {
            self.call_devtools_method("Browser.getVersion", json!({}));
            self.documents > before && self.is_loaded
        });
    }

    /// Presses a button that loads the page again, and waits for the new document.
    #[track_caller]
    pub fn click_and_wait_for_reload(&mut self, selector: &str) {
        let expression = format!("document.querySelector({}).click()", json!(selector));
        self.navigate_and_wait("Runtime.evaluate", json!({"expression": expression}));
    }

    #[track_caller]
    pub fn resize(&mut self, width: u32, height: u32) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500});
        self.call_devtools_method("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// Clicks with the mouse on whatever is at the point `[x, y]`.
    #[track_caller]
    pub fn click_at(&mut self, point: &Value) {
        for kind in ["mousePressed", "mouseReleased"] {
            let click = json!({"type": kind, "x": point[0], "y": point[1], "button": "left", "clickCount": 1});
            self.call_devtools_method("Input.dispatchMouseEvent", click);
        }
    }

    /// Replaces the text of the first matching input.
    #[track_caller]
    pub fn fill_input(&mut self, selector: &str, text: &str) {
        self.evaluate_js(&format!(
            "document.querySelector({}).focus(); document.activeElement.select()",
            json!(selector)
        ));
        self.call_devtools_method("Input.insertText", json!({"text": text}));
    }

    /// Evaluates a JavaScript expression and returns its value, awaiting it if it is a promise.
    #[track_caller]
    pub fn evaluate_js(&mut self, expression: &str) -> Value {
        let parameters =
            json!({"expression": expression, "awaitPromise": true, "returnByValue": true, "userGesture": true});
        let mut answer = self.call_devtools_method("Runtime.evaluate", parameters);
        assert!(answer["exceptionDetails"].is_null(), "{expression:.200}: {answer}");
        answer["result"]["value"].take()
    }

    /// Waits until an expression is true. An exception counts as false, because the page may still be loading.
    #[track_caller]
    pub fn wait_until_true(&mut self, what: &str, expression: &str) {
        let expression = format!("(() => {{ try {{ return !!({expression}) }} catch {{ return false }} }})()");
        let start = Instant::now();
        while self.evaluate_js(&expression) != true {
            if start.elapsed() > BROWSER_TIMEOUT {
                let text = self.evaluate_js("document.body.innerText");
                panic!(
                    "{what}: not to be seen on the page; {:?}\n{}",
                    self.complaints,
                    text.as_str().unwrap_or_default()
                );
            }
            // Each check costs CPU time in three processes, so a long wait checks less often.
            thread::park_timeout((start.elapsed() / 20).clamp(Duration::from_millis(20), Duration::from_millis(100)));
        }
    }

    /// Waits until an element shows this text.
    #[track_caller]
    pub fn wait_for_text(&mut self, selector: &str, text: &str) {
        let shows = format!(
            "[...document.querySelectorAll({})].some((one) => one.checkVisibility() && one.textContent.includes({}))",
            json!(selector),
            json!(text)
        );
        self.wait_until_true(&format!("{selector} with {text:?}"), &shows);
    }

    /// Waits for an element that matches `selector` and contains `text`, and clicks the first one.
    #[track_caller]
    pub fn click_element_with_text(&mut self, selector: &str, text: &str) {
        // One script finds and clicks the element, so that the page cannot change in between.
        let click = format!(
            "((all) => all.some((one) => one.checkVisibility()) && (all[0].click(), true))
             ([...document.querySelectorAll({})].filter((one) => one.textContent.includes({})))",
            json!(selector),
            json!(text)
        );
        self.wait_until_true(&format!("{selector} with {text:?}"), &click);
    }

    /// Replaces the text of the focused element, and presses Enter.
    #[track_caller]
    pub fn type_and_submit(&mut self, text: &str) {
        self.evaluate_js("document.activeElement.select()");
        self.call_devtools_method("Input.insertText", json!({"text": text}));
        for kind in ["keyDown", "keyUp"] {
            let key = json!({"type": kind, "key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"});
            self.call_devtools_method("Input.dispatchKeyEvent", key);
        }
    }

    /// Saves wide, narrow, light and dark screenshots of the page in `target/ci/`, and checks each layout with axe-core.
    #[track_caller]
    pub fn screenshot_and_check_accessibility(&mut self, name: &str) {
        if self.evaluate_js("typeof axe") == "undefined" {
            let axe = fs::read_to_string(require::env_variable("AEP_AXE", "axe-core")).expect("AEP_AXE names a script");
            self.evaluate_js(&format!("{axe};0"));
        }
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("ci");
        fs::create_dir_all(&folder).unwrap();
        // The desktop size comes last, so that the test continues with it.
        for (width, height) in [(390, 844), (1280, 800)] {
            for scheme in ["light", "dark"] {
                self.resize(width, height);
                let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
                self.call_devtools_method("Emulation.setEmulatedMedia", media);
                let picture = self.call_devtools_method("Page.captureScreenshot", json!({"optimizeForSpeed": true}));
                let picture = STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
                fs::write(folder.join(format!("{name}-{width}-{scheme}.png")), picture).unwrap();
                let is_wide = self.evaluate_js("document.documentElement.scrollWidth > innerWidth");
                assert_eq!(is_wide, false, "{name} is wider than {width} pixels");

                let found = self.evaluate_js(
                    "axe.run({ resultTypes: ['violations'] }).then(({ violations }) => violations
                       .filter(({ impact }) => impact === 'serious' || impact === 'critical')
                       .map(({ id, nodes }) => `${id}: ${nodes.map(({ target }) => target)}`))",
                );
                assert_eq!(found, json!([]), "{name}, {width} pixels, {scheme}");
            }
        }
    }

    /// Returns the console errors, exceptions, policy violations and failed requests since the previous call.
    pub fn take_browser_errors(&mut self) -> Vec<String> {
        // A round trip collects all the notifications that the browser sent before it.
        self.evaluate_js("0");
        std::mem::take(&mut self.complaints)
    }
}
