//! A simulated device, which checks the frames that it receives.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::protocol::simulation::machine::SimConn;
use crate::store::accounts::ids::{CredentialId, DeviceId};
use crate::store::accounts::rows::DeviceKind;
use crate::wire::websocket::frame::frame_len;

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: DeviceId,
    pub(super) account: usize,
    pub(super) kind: DeviceKind,
    /// Open connections, the newest last.
    pub(super) links: Vec<PeerConnection>,
    pub(super) resume_token: Option<String>,
    /// Calls without a final reply.
    pub(super) calls: BTreeSet<String>,
    pub(super) generation: u64,
    /// Frames received, by kind.
    pub(super) frame_counts: BTreeMap<String, usize>,
}

/// A peer's connection.
#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) at: SimConn,
    pub(super) token: CredentialId,
    /// An incomplete frame.
    rest: Vec<u8>,
    pub(super) is_registered: bool,
    /// Phone: every session that it has asked to lease.
    pub(super) leased: BTreeSet<String>,
    /// Phone: the newest revision of each session.
    revisions: BTreeMap<String, u64>,
    /// Desktop: each session's authorization, while it is leased.
    pub(super) interests: BTreeMap<String, Option<String>>,
    interest_revision: u64,
    /// Desktop: unanswered calls.
    pub(super) open_calls: Vec<Value>,
}

impl PeerConnection {
    pub(super) fn new(at: SimConn, token: CredentialId) -> Self {
        Self {
            at,
            token,
            rest: Vec::new(),
            is_registered: false,
            leased: BTreeSet::new(),
            revisions: BTreeMap::new(),
            interests: BTreeMap::new(),
            interest_revision: 0,
            open_calls: Vec::new(),
        }
    }
}

/// Finds the account number with which the simulation marks payloads.
fn find_account_number(value: &Value) -> Option<u64> {
    match value {
        Value::Object(members) => {
            let own = members.get("account").and_then(Value::as_u64);
            own.or_else(|| members.values().find_map(find_account_number))
        }
        Value::Array(values) => values.iter().find_map(find_account_number),
        _ => None,
    }
}

impl Peer {
    /// Parses and checks received bytes.
    pub(super) fn receive(&mut self, link: usize, received: &[u8]) {
        self.links[link].rest.extend_from_slice(received);
        loop {
            let rest = &mut self.links[link].rest;
            let Some(len) = frame_len(rest).filter(|len| *len <= rest.len()) else { return };
            let frame: Vec<u8> = rest.drain(..len).collect();
            if frame[0] == 0x81 {
                let head = match frame[1] {
                    126 => 4,
                    127 => 10,
                    _ => 2,
                };
                let text: Value = serde_json::from_slice(&frame[head..]).expect("a frame should be valid JSON");
                self.check_frame(link, &text);
            }
        }
    }

    fn check_frame(&mut self, link: usize, frame: &Value) {
        let own = find_account_number(frame).is_none_or(|account| account == self.account as u64);
        assert!(own, "a frame reached another account: {frame}");

        let kind = frame.get("eventType").or(frame.get("code")).unwrap_or(&frame["type"]);
        *self.frame_counts.entry(kind.as_str().unwrap().to_owned()).or_default() += 1;

        match frame["type"].as_str().unwrap() {
            kind @ ("registered" | "resumed") => {
                assert!(
                    !std::mem::replace(&mut self.links[link].is_registered, true),
                    "the connection was registered twice: {frame}"
                );
                let generation = frame["generation"].as_u64().unwrap();
                // An older connection may read its reply later than a newer one.
                self.generation = self.generation.max(generation);
                if kind == "registered" {
                    self.resume_token = frame["resumeToken"].as_str().map(str::to_owned);
                }
            }
            "error" => {
                if frame["code"] == "invalidResume" {
                    self.resume_token = None;
                }
            }
            "pong" => assert!(self.links[link].is_registered),
            "rpc.request" => {
                assert!(self.kind == DeviceKind::Desktop && frame["route"].is_string(), "{frame}");
                self.links[link].open_calls.push(frame.clone());
            }
            "rpc.response" => {
                assert!(self.kind == DeviceKind::Phone && frame.get("route").is_none(), "{frame}");
                let id = frame["id"].as_str().unwrap();
                // An older connection's replies may be read after a newer one's.
                let is_old = self.links.iter().skip(link + 1).any(|newer| newer.is_registered);
                assert!(is_old || self.calls.contains(id), "a reply was repeated or was not requested: {frame}");
                if frame["final"] != false {
                    self.calls.remove(id);
                }
            }
            "event" => self.check_event(link, frame["eventType"].as_str().unwrap(), &frame["payload"]),
            other => panic!("{other}: {frame}"),
        }
    }

    fn check_event(&mut self, link: usize, kind: &str, payload: &Value) {
        let link = &mut self.links[link];
        assert!(link.is_registered, "an unregistered connection received an event: {kind} {payload}");

        match kind {
            "chat:timeline-updated" => {
                let session = payload["appSessionId"].as_str().unwrap();
                assert!(
                    link.leased.contains(session),
                    "a phone received an update for a session that it has not leased"
                );

                assert!(payload.get("authorizationGeneration").is_none());
                let revision = payload["revision"].as_u64().unwrap();
                let before = link.revisions.insert(session.to_owned(), revision);
                assert!(before.is_none_or(|before| before < revision), "revisions must arrive in increasing order");
            }
            "chat:timeline-interest-updated" => {
                assert_eq!(self.kind, DeviceKind::Desktop);
                let revision = payload["revision"].as_u64().unwrap();
                assert!(revision > link.interest_revision, "{payload}");
                link.interest_revision = revision;

                let session = payload["appSessionId"].as_str().unwrap().to_owned();
                let authorization = payload["authorizationGeneration"].as_str().unwrap().to_owned();
                link.interests.insert(session, (payload["active"] == true).then_some(authorization));
            }
            _ => {}
        }
    }
}
