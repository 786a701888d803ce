//! Test helpers: a device relay, its accounts, and their devices' connections.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use uuid::Uuid;

pub use crate::support::scratch_path;
use crate::support::{Frame, Http, KEY, Options, Relay, Response, Ws, opcode, request_bytes};

pub fn new_device_id() -> String {
    Uuid::new_v4().to_string()
}

/// A device relay with a temporary data directory.
#[derive(Debug)]
pub struct Server {
    relay: Relay,
    directory: PathBuf,
    /// Empty with SQLite.
    database_url: String,
}

impl Server {
    /// Starts a relay that, unless configured otherwise, hardly delays repeated registrations or updates.
    #[track_caller]
    pub fn start(configure: impl FnOnce(&mut Options)) -> Self {
        Self::start_in_directory(scratch_path("devices"), "", configure)
    }

    /// Starts a relay on this directory and, unless the URL is empty, on PostgreSQL.
    #[track_caller]
    pub fn start_in_directory(directory: PathBuf, database_url: &str, configure: impl FnOnce(&mut Options)) -> Self {
        let relay = Self::spawn_relay(&directory, |options| configure(options.env("AEP_DATABASE_URL", database_url)));
        Self { relay, directory, database_url: database_url.to_owned() }
    }

    /// Starts a relay with an admin listener that polls for revocations often. Either URL may be empty.
    #[track_caller]
    pub fn start_with_admin_api(database_url: &str, push_url: &str) -> Self {
        Self::start_in_directory(scratch_path("devices"), database_url, |options| {
            options.env("AEP_ADMIN", 0).env("AEP_ADMIN_TOKEN", "operator").env("AEP_ADMIN_HOSTS", "relay.internal");
            options.env("AEP_DEVICE_LOOK_INTERVAL", 0.1).env("AEP_PUSH_URL", push_url);
        })
    }

    #[track_caller]
    fn spawn_relay(directory: &Path, configure: impl FnOnce(&mut Options)) -> Relay {
        Relay::start(|options| {
            options.env("AEP_DEVICES", "on").env("AEP_DATA_DIR", directory.display());
            options.env("AEP_DEVICE_REGISTER_INTERVAL", 0.001).env("AEP_DEVICE_FLUSH_INTERVAL", 0.001);
            configure(options);
        })
    }

    #[track_caller]
    pub fn start_default() -> Self {
        Self::start(|_| {})
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Kills the relay, and starts a new one on the same data directory.
    #[track_caller]
    pub fn crash_and_restart(&mut self) {
        self.relay.kill();
        self.relay = Self::spawn_relay(&self.directory, |_| {});
    }

    /// Runs an `aep-relay` subcommand on the running relay's database, and returns its stdout.
    #[track_caller]
    pub fn run_command(&self, arguments: &[&str]) -> String {
        let mut options = Options::default();
        options.env("AEP_DATA_DIR", self.directory.display()).env("AEP_DATABASE_URL", &self.database_url);
        let output = options.build_command().args(arguments).output().expect("the binary starts");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Creates an account and issues a token for it.
    #[track_caller]
    pub fn create_account(&self, name: &str) -> Account<'_> {
        self.run_command(&["account", "add", name]);
        self.issue_credential(name, &["token", "issue", name])
    }

    #[track_caller]
    pub fn issue_credential(&self, name: &str, arguments: &[&str]) -> Account<'_> {
        let printed = self.run_command(arguments);
        let mut lines = printed.lines().rev().map(str::to_owned);
        let secret = lines.next().expect("a secret on the last line");
        let id = lines.next().expect("its id above it");
        Account { server: self, name: name.to_owned(), id, secret }
    }

    /// Returns a client that authenticates with `secret`, which need not be valid.
    pub fn account_with_secret(&self, secret: &str) -> Account<'_> {
        Account { server: self, name: String::new(), id: String::new(), secret: secret.to_owned() }
    }
}

impl Deref for Server {
    type Target = Relay;

    fn deref(&self) -> &Relay {
        &self.relay
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Relay {
        &mut self.relay
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.relay.kill();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// A client that authenticates with one of an account's tokens or API keys.
#[derive(Debug, Clone)]
pub struct Account<'a> {
    server: &'a Server,
    name: String,
    /// The id of the token or API key.
    pub id: String,
    pub secret: String,
}

impl<'a> Account<'a> {
    #[track_caller]
    pub fn with_new_token(&self) -> Self {
        self.server.issue_credential(&self.name, &["token", "issue", &self.name])
    }

    #[track_caller]
    pub fn with_new_api_key(&self, scopes: &str) -> Self {
        self.server.issue_credential(&self.name, &["key", "issue", &self.name, "--scopes", scopes])
    }

    /// Sends an authenticated request. A null `body` sends no body.
    #[track_caller]
    pub fn request(&self, method: &str, target: &str, body: &Value) -> Response {
        let authorization = format!("Bearer {}", self.secret);
        let fields = [("Authorization", &*authorization), ("Content-Type", "application/json")];
        let body = if body.is_null() { String::new() } else { body.to_string() };
        Http::send_on_new_connection(self.server, request_bytes(method, target, &fields, body.as_bytes())).1
    }

    #[track_caller]
    pub fn list_devices(&self) -> Vec<Value> {
        let listed = self.request("GET", "/api/devices", &Value::Null);
        assert_eq!(listed.status, 200, "{}", listed.text());
        listed.json()["devices"].as_array().expect("devices").clone()
    }

    #[track_caller]
    pub fn fetch_device(&self, id: &str) -> Value {
        self.list_devices().into_iter().find(|device| device["id"] == id).expect("a device of that id")
    }

    /// Adds a `desktop` or `mobile` device to the account, and returns its id.
    #[track_caller]
    pub fn add_device(&self, device_type: &str) -> String {
        let id = new_device_id();
        let added = self.request("POST", "/api/devices", &json!({"id": id, "type": device_type, "name": "d"}));
        assert_eq!(added.status, 201, "{}", added.text());
        id
    }

    /// Opens a WebSocket without registering.
    #[track_caller]
    pub fn open_websocket(&self, fields: &[(&str, &str)]) -> Ws {
        let mut http = Http::connect(self.server);
        http.send(upgrade_request(&self.secret, fields));
        Ws::from_pending_upgrade(http)
    }

    /// Opens a WebSocket and sends `first`, without waiting for the response.
    #[track_caller]
    pub fn connect_and_send(&self, device_type: &str, first: &Value) -> Ws {
        let mut ws = self.open_websocket(&[("X-Client-Type", device_type)]);
        ws.send_text(first.to_string());
        ws
    }

    /// Connects an existing device with the registration frame `first`, which must be accepted.
    #[track_caller]
    pub fn register(&self, device_type: &str, first: &Value) -> DeviceConnection {
        let mut ws = self.connect_and_send(device_type, first);
        let response = ws.read_json();
        assert!(response["type"] == "registered" || response["type"] == "resumed", "{response}");
        DeviceConnection { ws, id: first["deviceId"].as_str().expect("an id").to_ascii_lowercase(), response }
    }

    #[track_caller]
    pub fn connect_new_desktop(&self) -> DeviceConnection {
        self.register("desktop", &register_frame(&self.add_device("desktop")))
    }

    #[track_caller]
    pub fn connect_new_phone(&self, desktop: &str) -> DeviceConnection {
        self.register("mobile", &phone_register_frame(&self.add_device("mobile"), desktop))
    }
}

/// Builds a WebSocket upgrade request with `secret` as its bearer token.
pub fn upgrade_request(secret: &str, fields: &[(&str, &str)]) -> Vec<u8> {
    let authorization = format!("Bearer {secret}");
    let mut all = vec![
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", KEY),
        ("Authorization", &authorization),
    ];
    all.extend_from_slice(fields);
    request_bytes("GET", "/devices/socket", &all, b"")
}

pub fn register_frame(id: &str) -> Value {
    json!({"type": "register", "deviceId": id, "relayProtocolVersion": "1.0"})
}

pub fn phone_register_frame(id: &str, desktop: &str) -> Value {
    with_json_member(register_frame(id), "targetDesktopDeviceId", desktop)
}

/// Adds or replaces one member of a JSON object.
pub fn with_json_member(mut object: Value, member: &str, value: impl Into<Value>) -> Value {
    object[member] = value.into();
    object
}

/// A device's open connection.
#[derive(Debug)]
pub struct DeviceConnection {
    ws: Ws,
    pub id: String,
    /// The relay's `registered` or `resumed` frame.
    pub response: Value,
}

impl DeviceConnection {
    pub fn register_frame_with_resume_token(&self) -> Value {
        with_json_member(register_frame(&self.id), "resumeToken", self.response["resumeToken"].clone())
    }

    /// Starts the close handshake, and waits until the relay closes the connection.
    #[track_caller]
    pub fn close(self) {
        self.ws.close();
    }

    #[track_caller]
    pub fn send_call(&mut self, id: impl Into<Value>) {
        self.send_text(call_frame(id).to_string());
    }

    /// Reads the next frame, which must be an `rpc.request`.
    #[track_caller]
    pub fn expect_call(&mut self) -> Value {
        let request = self.read_json();
        assert_eq!(request["type"], "rpc.request", "{request}");
        request
    }

    /// Sends the final reply to `request`.
    #[track_caller]
    pub fn send_reply(&mut self, request: &Value, result: impl Into<Value>) {
        self.send_text(reply_frame(request, result).to_string());
    }

    /// Reads the next frame, which must be the final reply to call `id`, and returns its result.
    #[track_caller]
    pub fn expect_reply(&mut self, id: impl Into<Value>) -> Value {
        let reply = self.read_json();
        let id = id.into();
        let expected = json!({"type": "rpc.response", "id": id, "final": true, "result": reply["result"]});
        assert_eq!(reply, expected);
        reply["result"].clone()
    }

    /// Asserts that the next frame is the relay's error response to call `id`.
    #[track_caller]
    pub fn expect_call_error(&mut self, id: impl Into<Value>, code: i64, retryable: bool) {
        let response = self.read_json();
        let message = response["error"]["message"].as_str().unwrap_or_default();
        assert!(!message.is_empty(), "{response}");
        let error = json!({"code": code, "message": message, "retryable": retryable});
        assert_eq!(response, json!({"type": "rpc.response", "id": id.into(), "final": true, "error": error}));
    }

    #[track_caller]
    pub fn send_event(&mut self, event_type: &str, payload: Value) {
        self.send_text(event_frame(event_type, payload).to_string());
    }

    /// Reads the next frame, which must be an event of `event_type`, and returns its payload.
    #[track_caller]
    pub fn expect_event(&mut self, event_type: &str) -> Value {
        let event = self.read_json();
        assert_eq!((&event["type"], &event["eventType"]), (&json!("event"), &json!(event_type)), "{event}");
        event["payload"].clone()
    }

    /// Reads the next frame, which must report `status` for `desktop`, and returns its reason.
    #[track_caller]
    pub fn expect_device_status(&mut self, desktop: &str, status: &str) -> Value {
        let payload = self.expect_event("device-status");
        assert_eq!((&payload["deviceId"], &payload["status"]), (&json!(desktop), &json!(status)), "{payload}");
        assert!(payload["relayInstanceId"].is_string(), "{payload}");
        payload["reason"].clone()
    }

    #[track_caller]
    pub fn watch_session(&mut self, session: &str) {
        self.send_event("chat:timeline-interest", json!({"appSessionId": session, "active": true}));
    }

    /// Reads the next frame, which must be an interest update for `session`, and returns its payload.
    #[track_caller]
    pub fn expect_interest_update(&mut self, session: &str, active: bool) -> Value {
        let payload = self.expect_event("chat:timeline-interest-updated");
        assert_eq!((&payload["appSessionId"], &payload["active"]), (&json!(session), &json!(active)), "{payload}");
        payload
    }
}

impl Deref for DeviceConnection {
    type Target = Ws;

    fn deref(&self) -> &Ws {
        &self.ws
    }
}

impl DerefMut for DeviceConnection {
    fn deref_mut(&mut self) -> &mut Ws {
        &mut self.ws
    }
}

pub fn call_frame(id: impl Into<Value>) -> Value {
    json!({"type": "rpc.request", "id": id.into(), "method": "m", "params": {}})
}

pub fn reply_frame(request: &Value, result: impl Into<Value>) -> Value {
    let id = &request["id"];
    let route = &request["route"];
    let result = result.into();
    json!({"type": "rpc.response", "id": id, "route": route, "final": true, "result": result})
}

pub fn event_frame(event_type: &str, payload: Value) -> Value {
    json!({"type": "event", "eventType": event_type, "payload": payload})
}

/// Asserts that neither device has an unread frame. A call and its reply serve as a barrier.
#[track_caller]
pub fn expect_no_pending_frames(phone: &mut DeviceConnection, desktop: &mut DeviceConnection) {
    let id = new_device_id();
    phone.send_call(&*id);
    let request = desktop.expect_call();
    assert_eq!(request["id"], *id);
    desktop.send_reply(&request, "quiet");
    assert_eq!(phone.expect_reply(&*id), "quiet");
}

/// Reads the next frame, which must be an `error` with `code`.
#[track_caller]
pub fn expect_error(ws: &mut Ws, code: &str) -> Value {
    let error = ws.read_json();
    assert_eq!((&error["type"], &error["code"]), (&json!("error"), &json!(code)), "{error}");
    assert!(error["message"].as_str().is_some_and(|message| !message.is_empty()), "{error}");
    error
}

/// Expects an `error` frame with `code`, and then the close code `close`.
#[track_caller]
pub fn expect_error_and_close(mut ws: Ws, code: &str, close: u16) {
    expect_error(&mut ws, code);
    ws.expect_close(close);
}

/// Reads the next frame, which must be a close frame, and returns its code and reason.
#[track_caller]
pub fn read_close_frame(ws: &mut Ws) -> (u16, String) {
    let Frame { opcode, payload } = ws.expect_frame();
    assert_eq!(opcode, opcode::CLOSE, "{}", String::from_utf8_lossy(&payload));
    let (code, reason) = payload.split_at(2);
    (u16::from_be_bytes([code[0], code[1]]), String::from_utf8(reason.to_vec()).unwrap())
}
