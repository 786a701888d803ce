//! A mock of Gorush in sync mode, with APNs and FCM behind it.
//!
//! It follows the behaviour of `router/server.go`, `notify/` and `logx/log.go` in appleboy/gorush.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;

use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::support::DEADLINE;

/// A scripted "status" that closes the connection without a response.
pub const NO_RESPONSE: u16 = 0;
/// A scripted status whose response is a challenge of AWS WAF.
pub const CHALLENGE: u16 = 202;

#[derive(Default)]
pub struct PushServerBehaviour {
    /// The statuses of the first responses.
    pub statuses: VecDeque<u16>,
    /// The errors that tokens containing `flaky` get in the first requests. `{token}` stands for the token.
    pub outages: VecDeque<&'static str>,
    pub android_disabled: bool,
    /// APNs requires a topic if Gorush authenticates with a .p8 key.
    pub uses_p8_key: bool,
    pub tls: Option<Arc<ServerConfig>>,
    /// Responses wait until the sender is dropped.
    pub gate: Option<Receiver<()>>,
}

pub struct PushServer {
    pub url: String,
    notifications: Receiver<Value>,
}

trait Duplex: Read + Write {}
impl<T: Read + Write> Duplex for T {}

impl PushServer {
    /// Responds with these statuses, and then with 200.
    pub fn start(statuses: &[u16]) -> Self {
        Self::start_with_behaviour(PushServerBehaviour {
            statuses: statuses.iter().copied().collect(),
            ..PushServerBehaviour::default()
        })
    }

    pub fn start_with_behaviour(mut behaviour: PushServerBehaviour) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if behaviour.tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let (sender, notifications) = mpsc::channel();
        let gate = Mutex::new(behaviour.gate.take());
        let shared = Arc::new((behaviour.tls.take(), gate, Mutex::new(behaviour)));
        thread::spawn(move || {
            for socket in listener.incoming().map(Result::unwrap) {
                let shared = Arc::clone(&shared);
                let sender = sender.clone();
                thread::spawn(move || {
                    let (tls, gate, behaviour) = &*shared;
                    let mut stream: Box<dyn Duplex> = match tls.clone() {
                        Some(tls) => Box::new(StreamOwned::new(ServerConnection::new(tls).unwrap(), socket)),
                        None => Box::new(socket),
                    };
                    let Some(request) = read_request(&mut stream) else { return };
                    let all = request["notifications"].as_array().unwrap();
                    assert!((1..=100).contains(&all.len()), "Gorush would respond with 400");
                    let (status, body) = build_response(&mut behaviour.lock().unwrap(), all);
                    all.iter().for_each(|notification| drop(sender.send(notification.clone())));
                    gate.lock().unwrap().as_ref().map(Receiver::recv);
                    if status == CHALLENGE {
                        let head = "HTTP/1.1 202 S\r\nx-amzn-waf-action: challenge\r\nConnection: close";
                        let _ = write!(stream, "{head}\r\nContent-Length: 0\r\n\r\n");
                    } else if status != NO_RESPONSE {
                        let head =
                            format!("HTTP/1.1 {status} S\r\nContent-Length: {}\r\nConnection: close", body.len());
                        let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
                    }
                });
            }
        });
        Self { url, notifications }
    }

    /// Returns the next notification.
    #[track_caller]
    pub fn next_notification(&self) -> Value {
        self.notifications.recv_timeout(DEADLINE).expect("a push")
    }

    /// Returns the next notification that is not silent.
    #[track_caller]
    pub fn next_alert(&self) -> Value {
        std::iter::repeat_with(|| self.next_notification()).find(|push| push.get("title").is_some()).unwrap()
    }
}

fn read_request(stream: impl Read) -> Option<Value> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    assert!(head.starts_with("POST /api/push HTTP/1.1\r\n"), "{head}");
    let length = head.to_ascii_lowercase().split("content-length: ").nth(1)?.lines().next()?.parse().ok()?;
    serde_json::from_reader(reader.take(length)).ok()
}

/// Returns the status and the body.
fn build_response(behaviour: &mut PushServerBehaviour, notifications: &[Value]) -> (u16, String) {
    let outage = behaviour.outages.pop_front();
    let mut counts = 0;
    let mut logs = Vec::new();
    for push in notifications.iter().filter(|push| push["platform"] == 1 || !behaviour.android_disabled) {
        let tokens = push["tokens"].as_array().unwrap();
        let has_topic = push.get("topic").is_some();
        counts += tokens.len() + usize::from(has_topic);
        let platform = if push["platform"] == 1 { "ios" } else { "android" };
        for token in tokens.iter().map(|token| token.as_str().unwrap()) {
            let error = match platform {
                "ios" if behaviour.uses_p8_key && !has_topic => "MissingTopic".to_owned(),
                "ios" if apns_payload_bytes(push) > 4096 => "PayloadTooLarge".to_owned(),
                "ios" if token.contains("dead") => "Unregistered".to_owned(),
                _ if token.contains("flaky") && outage.is_some() => {
                    outage.unwrap_or_default().replace("{token}", token)
                }
                "android" if token.contains("dead") => "Requested entity was not found.".to_owned(),
                _ => continue,
            };
            let is_shown = |at: usize| at >= 10 && at + 10 < token.len();
            let token: String = token.char_indices().map(|(at, c)| if is_shown(at) { c } else { '*' }).collect();
            let message = push["message"].as_str().unwrap_or_default();
            logs.push(json!({"type": "failed-push", "platform": platform, "token": token, "message": message, "error": error}));
        }
    }
    (
        behaviour.statuses.pop_front().unwrap_or(200),
        json!({"counts": counts, "logs": logs, "success": "ok"}).to_string(),
    )
}

/// Returns the size of an alert as Go serializes it for APNs.
pub fn apns_payload_bytes(push: &Value) -> usize {
    let mut payload = push["data"].clone();
    payload["aps"] = json!({"alert": {"title": push["title"], "body": push["message"]}, "sound": push["sound"]});
    payload.to_string().replace(['<', '>', '&', '\u{2028}', '\u{2029}'], "\\u0000").len()
}
