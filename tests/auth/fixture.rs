//! A relay with an `[auth]` table, and clients that present a given token.

use std::fs;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde_json::{Value, json};

use crate::support::*;

pub const SECRET: &str = "0123456789abcdef0123456789abcdef";
pub const HS256: &str = "[auth.jwt]\nissuer = 'issuer'\naudience = 'relay'\nsecret-file = 'DIR/secret'\n";
pub const UPGRADE: &[(&str, &str)] =
    &[("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13"), ("Sec-WebSocket-Key", KEY)];

/// A directory with the file `secret`, and the token files `one` and `two`, which hold `secret-one` and `secret-two`.
pub struct AuthFiles(pub PathBuf);

impl AuthFiles {
    pub fn new() -> Self {
        let directory = crate::support::scratch_directory("auth");
        for (name, content) in [("secret", SECRET), ("one", "secret-one"), ("two", "secret-two")] {
            fs::write(directory.join(name), format!("{content}\n")).unwrap();
        }
        Self(directory)
    }

    /// Writes the configuration, in which `DIR` stands for the directory.
    pub fn write_config(&self, text: &str) -> PathBuf {
        fs::write(self.0.join("relay.toml"), text.replace("DIR", self.0.to_str().unwrap())).unwrap();
        self.0.join("relay.toml")
    }
}

impl Drop for AuthFiles {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub struct AuthRelay {
    pub relay: Relay,
    pub files: AuthFiles,
}

impl AuthRelay {
    pub fn start(config: &str) -> Self {
        Self::start_with(AuthFiles::new(), config, |_| {})
    }

    pub fn start_with(files: AuthFiles, config: &str, configure: impl FnOnce(&mut Options)) -> Self {
        let relay = Relay::start(|options| {
            options
                .env("AEP_CONFIG", files.write_config(config).display())
                .env("AEP_DATA_DIR", files.0.join("data").display());
            configure(options.env("AEP_CORES", 2).env("AEP_LOG", "debug"));
        });
        Self { relay, files }
    }

    pub fn reload(&self, config: &str) {
        self.files.write_config(config);
        self.relay.reload();
    }

    /// Sends a request such as `GET /stream`. An empty token sends no `Authorization` header.
    pub fn send_request(&self, token: &str, line: &str, fields: &[(&str, &str)], body: &str) -> Http {
        let (method, target) = line.split_once(' ').unwrap();
        let bearer = format!("Bearer {token}");
        let mut fields = fields.to_vec();
        fields.push(("Content-Type", if body.contains('\n') { "application/x-ndjson" } else { "application/json" }));
        fields.extend((!token.is_empty()).then_some(("Authorization", &*bearer)));
        if target.ends_with("/socket") {
            fields.extend_from_slice(UPGRADE);
        }
        let mut http = Http::connect(&self.relay);
        http.send(request_bytes(method, target, &fields, body.as_bytes()));
        http
    }

    /// Sends a request without a body to the admin listener. An empty token sends no `Authorization` header.
    pub fn send_admin_request(&self, token: &str, line: &str) -> Http {
        let bearer = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        let mut http = Http::connect_to(self.relay.admin_address());
        http.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n{bearer}\r\n"));
        http
    }

    pub fn request_and_read_response(&self, token: &str, line: &str, body: &str) -> Response {
        self.send_request(token, line, &[], body).read_response()
    }

    pub fn request_status(&self, token: &str, line: &str) -> u16 {
        self.send_request(token, line, &[], "").read_response_head().status
    }

    /// Returns whether a valid token may publish to a session.
    #[track_caller]
    pub fn may_publish(&self, token: &str, session: &str) -> bool {
        let response = self.request_and_read_response(token, "POST /events", &event(session, 1).build());
        assert!(matches!(response.status, 202 | 403), "{} {:?}", response.status, response.header("www-authenticate"));
        response.status == 202
    }

    /// Returns whether `/readyz` succeeds.
    pub fn is_ready(&self) -> bool {
        self.send_admin_request("", "GET /readyz").read_response().status == 200
    }

    #[track_caller]
    pub fn publish(&self, events: &[String]) {
        let response = self.request_and_read_response(
            &token_with_grants(json!({"publish": true})),
            "POST /events",
            &events.join("\n"),
        );
        assert_eq!(response.status, 202, "{}", response.text());
    }

    #[track_caller]
    pub fn open_stream(&self, token: &str, parameters: &[(&str, &str)]) -> Sse {
        Sse::from_pending_response(self.send_request(token, &path_with_query("GET /stream", parameters), &[], "")).0
    }

    /// Returns the events and gap notices of a replay.
    #[track_caller]
    pub fn replay(&self, token: &str, from: &str) -> Vec<String> {
        let mut messages = self.open_stream(token, &[("live", "0"), ("from", from)]).remaining_messages();
        assert_eq!(messages.pop(), Some(Message::Comment("replay-complete".into())));
        messages.into_iter().map(|(Message::Event { data: text, .. } | Message::Comment(text))| text).collect()
    }

    #[track_caller]
    pub fn open_websocket(&self, token: &str, agent: &str) -> Ws {
        let mut ws = Ws::from_pending_upgrade(self.send_request(token, "GET /socket", &[], ""));
        let capabilities = json!({"control": {"accepts": ["control.cancel", "control.attention.respond"]}});
        ws.send_text(
            json!({"type": "hello", "versions": ["0.1"], "identity": {"agent": agent}, "capabilities": capabilities})
                .to_string(),
        );
        assert_eq!(ws.read_json()["type"], "hello");
        ws
    }
}

pub fn unix_time_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Returns a token for [`HS256`]. The given claims replace the defaults.
pub fn signed_token(claims: Value) -> String {
    let mut all = json!({"iss": "issuer", "aud": "relay", "sub": "ann", "exp": unix_time_seconds() + 600.0});
    all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
    let message = [json!({"alg": "HS256"}), all].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), message.as_bytes());
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(tag))
}

pub fn token_with_grants(grants: Value) -> String {
    signed_token(json!({"aep": grants}))
}

/// Returns the configuration of the named token in the file `name`.
pub fn named_token_config(name: &str, grants: &str) -> String {
    format!("[[auth.token]]\nname = '{name}'\nfile = 'DIR/{name}'\n{grants}\n")
}

#[track_caller]
pub fn fetch_roster(ws: &mut Ws) -> Vec<Value> {
    ws.send_text(r#"{"type":"roster"}"#);
    ws.read_json()["entries"].as_array().unwrap().iter().map(|entry| entry["session"].clone()).collect()
}

/// Returns an event of the session transport.
pub fn session_transport_event(kind: &str, id: &str, payload: Value) -> String {
    json!({"aep_version": "0.1", "id": id, "type": kind, "source": "test", "created_at": "2026-01-01T00:00:00Z", "payload": payload}).to_string()
}
