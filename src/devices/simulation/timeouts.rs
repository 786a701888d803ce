//! Tests of timeouts, on one core with a simulated clock.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use uuid::Uuid;

use super::{Devices, simulated_relay};
use crate::devices::api;
use crate::engine::service::CoreId;
use crate::limits::{DeviceLimits, Limits};
use crate::protocol::simulation::machine::SimConn;
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::protocol::simulation::socket::SimRequest;
use crate::store::accounts::SimulatedAccounts;
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::rows::DeviceKind;
use crate::wire::websocket::frame::frame_len;

pub(super) const DESKTOP: u128 = 1;
pub(super) const PHONE: u128 = 2;
/// A second phone, which observes broadcasts.
pub(super) const OBSERVER: u128 = 3;

pub(super) struct DeviceScenario {
    pub(super) machine: WrappedEngine<Devices>,
    pub(super) accounts: SimulatedAccounts,
    /// The number of messages from the accounts thread.
    pub(super) db_messages: usize,
    secret: String,
    random: Random,
}

impl DeviceScenario {
    pub(super) fn new() -> Self {
        Self::with_limits(|_| {})
    }

    pub(super) fn with_limits(change: impl FnOnce(&mut DeviceLimits)) -> Self {
        let mut accounts = SimulatedAccounts::new();
        let user = accounts.add_user("ada");
        let secret = accounts.issue_credential(user, None).1;
        for (number, kind) in
            [(DESKTOP, DeviceKind::Desktop), (PHONE, DeviceKind::Phone), (OBSERVER, DeviceKind::Phone)]
        {
            accounts.add_device(user, DeviceId(Uuid::from_u128(number)), kind);
        }
        let mut limits = Limits { devices: DeviceLimits { on: true, ..DeviceLimits::default() }, ..Limits::default() };
        change(&mut limits.devices);
        let machine = simulated_relay(1, &limits, 7, &accounts.accounts_handle());
        Self { machine, accounts, db_messages: 0, secret, random: Random(7) }
    }

    /// Runs enough iterations to finish all due work. This advances the clock.
    pub(super) fn run_until_idle(&mut self) {
        (0..24).for_each(|_| self.step());
    }

    /// Answers all database queries, then runs one iteration.
    pub(super) fn step(&mut self) {
        for message in self.accounts.step(usize::MAX) {
            self.db_messages += 1;
            self.machine.post_from_database(CoreId(0), api::to_device_mail(message));
        }
        self.step_without_database();
    }

    /// Runs one iteration without answering database queries.
    pub(super) fn step_without_database(&mut self) {
        self.machine.run_iteration(0, &mut self.random);
    }

    /// Advances the clock to `milliseconds` after the start.
    pub(super) fn advance_to(&mut self, milliseconds: u64) {
        let out = &mut self.machine.cores[0].out;
        let left = milliseconds.checked_sub(out.now.0).expect("the clock is already past that time");
        out.advance_time(left);
        self.run_until_idle();
    }

    pub(super) fn now(&self) -> u64 {
        self.machine.cores[0].out.now.0
    }

    fn connect(&mut self, device: u128, resume_token: Option<&str>) -> (SimConn, Value) {
        self.register_with_target_desktop(DESKTOP, device, resume_token)
    }

    /// Registers a device with a target desktop. Returns its connection and first frame.
    pub(super) fn register_with_target_desktop(
        &mut self,
        target: u128,
        device: u128,
        resume_token: Option<&str>,
    ) -> (SimConn, Value) {
        let kind = if device == DESKTOP { "desktop" } else { "mobile" };
        let target = Uuid::from_u128(target);
        let fields = format!(
            "Authorization: Bearer {}\r\nX-Client-Type: {kind}\r\nX-Target-Desktop-Device-ID: {target}\r\n",
            self.secret
        );
        let at = self.machine.connect(0, SimRequest::websocket_upgrade("/devices/socket").with_headers(&fields));
        let mut register = register_frame(device);
        if let Some(token) = resume_token {
            register["resumeToken"] = json!(token);
        }
        self.send(at, &register);
        let first = self.receive(at).remove(0);
        (at, first)
    }

    /// Opens a phone's WebSocket without registering.
    fn open_unregistered_phone_socket(&mut self) -> SimConn {
        let fields = format!("Authorization: Bearer {}\r\nX-Client-Type: mobile\r\n", self.secret);
        let at = self.machine.connect(0, SimRequest::websocket_upgrade("/devices/socket").with_headers(&fields));
        self.run_until_idle();
        at
    }

    /// Deletes a device over HTTP.
    pub(super) fn delete_device(&mut self, device: u128) {
        let line = format!("DELETE /api/devices/{}", Uuid::from_u128(device));
        let at = self.machine.connect(0, SimRequest::new(&line, &format!("Authorization: Bearer {}\r\n", self.secret)));
        self.run_until_idle();
        assert_eq!(self.machine.socket(at).unwrap().answers[0].status, 204);
    }

    fn is_closing(&mut self, at: SimConn) -> bool {
        self.machine.socket(at).unwrap().is_closing()
    }

    pub(super) fn send(&mut self, at: SimConn, frame: &Value) {
        self.machine.socket(at).unwrap().inbox.push_back(frame.to_string().into_bytes());
        self.run_until_idle();
    }

    pub(super) fn receive(&mut self, at: SimConn) -> Vec<Value> {
        let mut received = std::mem::take(&mut self.machine.socket(at).unwrap().received);
        let mut frames = Vec::new();
        while let Some(len) = frame_len(&received) {
            let frame: Vec<u8> = received.drain(..len).collect();
            let head = if frame[1] == 126 { 4 } else { 2 };
            if frame[0] == 0x81 {
                frames.push(serde_json::from_slice(&frame[head..]).unwrap());
            }
        }
        frames
    }

    /// Counts the frames received, of any size.
    pub(super) fn count_frames(&mut self, at: SimConn) -> usize {
        let received = std::mem::take(&mut self.machine.socket(at).unwrap().received);
        let mut rest = &received[..];
        std::iter::from_fn(|| frame_len(rest).map(|len| rest = &rest[len..])).count()
    }

    /// Returns the desktop statuses received.
    fn received_statuses(&mut self, at: SimConn) -> Vec<String> {
        let frames = self.receive(at).into_iter().filter(|frame| frame["eventType"] == "device-status");
        frames.map(|frame| frame["payload"]["status"].as_str().unwrap().to_owned()).collect()
    }

    pub(super) fn request_session_lease(&mut self, phone: SimConn) {
        let payload = json!({"appSessionId": "s", "active": true});
        self.send(phone, &json!({"type": "event", "eventType": "chat:timeline-interest", "payload": payload}));
    }

    pub(super) fn send_update(&mut self, desktop: SimConn, authorization: &Value, revision: u64) {
        let payload = json!({"appSessionId": "s", "threadId": null, "authorizationGeneration": authorization,
                             "settlementEpoch": 0, "revision": revision, "snapshot": revision});
        self.send(desktop, &json!({"type": "event", "eventType": "chat:timeline-updated", "payload": payload}));
    }
}

fn register_frame(device: u128) -> Value {
    json!({"type": "register", "deviceId": Uuid::from_u128(device).to_string(), "relayProtocolVersion": "1.0"})
}

#[test]
fn a_desktop_whose_socket_has_closed_is_reconnecting_for_90_seconds_and_then_offline() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.connect(OBSERVER, None);
    let (desktop, _) = scenario.connect(DESKTOP, None);
    scenario.advance_to(200_000);
    assert_eq!(scenario.received_statuses(observer), ["connected"]);
    let _unseen = scenario.machine.disconnect(desktop);
    scenario.run_until_idle();
    assert_eq!(scenario.received_statuses(observer), ["reconnecting"]);
    scenario.advance_to(289_000);
    assert_eq!(scenario.received_statuses(observer), [""; 0]);
    scenario.advance_to(291_000);
    assert_eq!(scenario.received_statuses(observer), ["disconnected"]);
}

#[test]
fn reconnecting_resets_the_grace_period() {
    let mut scenario = DeviceScenario::new();
    let (observer, _) = scenario.connect(OBSERVER, None);
    let (desktop, _) = scenario.connect(DESKTOP, None);
    scenario.advance_to(10_000);
    let _unseen = scenario.machine.disconnect(desktop);
    scenario.advance_to(50_000);
    let (desktop, _) = scenario.connect(DESKTOP, None);
    scenario.advance_to(60_000);
    let _unseen = scenario.machine.disconnect(desktop);
    scenario.advance_to(149_000);
    assert_eq!(
        scenario.received_statuses(observer),
        ["connected", "reconnecting", "connected", "reconnecting"],
        "the second disconnect should start a new timeout"
    );
    scenario.advance_to(151_000);
    assert_eq!(scenario.received_statuses(observer), ["disconnected"]);
}

#[test]
fn a_lease_expires_silently_60_seconds_after_its_last_renewal() {
    let mut scenario = DeviceScenario::new();
    let (desktop, _) = scenario.connect(DESKTOP, None);
    let (phone, _) = scenario.connect(PHONE, None);

    scenario.request_session_lease(phone);
    scenario.advance_to(20_000);
    scenario.request_session_lease(phone);
    let renewed_at = scenario.now();

    let frame = scenario.receive(desktop).pop().unwrap();
    let authorization = frame["payload"]["authorizationGeneration"].clone();
    let expires_at = frame["payload"]["expiresAt"].as_u64().unwrap();
    assert!((79_000..=81_000).contains(&expires_at), "{expires_at}");

    scenario.advance_to(expires_at - 1_000);
    scenario.send_update(desktop, &authorization, 1);
    scenario.advance_to(expires_at - 500);
    assert_eq!(scenario.receive(phone).pop().unwrap()["payload"]["revision"], 1);

    // Revision 3 arrives after the lease has expired, so it must not be sent.
    scenario.send_update(desktop, &authorization, 2);
    scenario.advance_to(expires_at + 1_000);
    scenario.send_update(desktop, &authorization, 3);
    scenario.advance_to(expires_at + 2_000);
    let late = scenario.receive(phone);
    assert!(late.iter().all(|frame| frame["payload"]["revision"] != 3), "{late:?}");
    assert_eq!((scenario.receive(desktop), renewed_at < expires_at), (vec![], true));

    scenario.request_session_lease(phone);
    assert_ne!(scenario.receive(desktop)[0]["payload"]["authorizationGeneration"], authorization);
}

#[test]
fn updates_of_an_expired_lease_are_not_sent_under_the_next() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.flush_interval = Duration::from_secs(5));
    let (desktop, _) = scenario.connect(DESKTOP, None);
    let (phone, _) = scenario.connect(PHONE, None);
    scenario.request_session_lease(phone);
    let frame = scenario.receive(desktop).pop().unwrap();
    let expires_at = frame["payload"]["expiresAt"].as_u64().unwrap();
    scenario.advance_to(expires_at - 3_000);
    scenario.send_update(desktop, &frame["payload"]["authorizationGeneration"], 1);
    scenario.advance_to(expires_at);
    scenario.request_session_lease(phone);
    let frame = scenario.receive(desktop).pop().unwrap();
    scenario.advance_to(expires_at + 10_000);
    assert_eq!(scenario.receive(phone), Vec::<Value>::new());
    scenario.send_update(desktop, &frame["payload"]["authorizationGeneration"], 2);
    scenario.advance_to(expires_at + 20_000);
    assert_eq!(scenario.receive(phone)[0]["payload"]["revision"], 2);
}

#[test]
fn wall_clock_changes_do_not_affect_leases() {
    for day in [-1, 1] {
        let mut scenario = DeviceScenario::new();
        let (desktop, _) = scenario.connect(DESKTOP, None);
        let (phone, _) = scenario.connect(PHONE, None);
        scenario.request_session_lease(phone);
        let shown_at = scenario.now();
        let authorization = scenario.receive(desktop).pop().unwrap()["payload"]["authorizationGeneration"].clone();
        let clock = &mut scenario.machine.cores[0].out.time_of_day;
        let set = Duration::from_secs(86_400);
        *clock = if day < 0 { SystemTime::UNIX_EPOCH } else { *clock + set };
        for (revision, seconds) in [(1, 50), (2, 62)] {
            scenario.advance_to(shown_at + seconds * 1000);
            scenario.send_update(desktop, &authorization, revision);
            scenario.advance_to(shown_at + (seconds + 1) * 1000);
        }
        let revisions: Vec<_> =
            scenario.receive(phone).iter().map(|frame| frame["payload"]["revision"].clone()).collect();
        assert_eq!(revisions, [1], "the lease should end after 60 seconds");
    }
}

#[test]
fn a_resume_session_lives_for_24_hours_from_its_last_use() {
    const HOUR: u64 = 3_600_000;
    let mut scenario = DeviceScenario::new();
    let (phone, registered) = scenario.connect(PHONE, None);
    let token = registered["resumeToken"].as_str().unwrap().to_owned();
    scenario.advance_to(20 * HOUR);
    scenario.send(phone, &json!({"type": "heartbeat"}));
    scenario.advance_to(43 * HOUR);
    let (phone, resumed) = scenario.connect(PHONE, Some(&token));
    assert_eq!((&resumed["type"], &resumed["sessionId"]), (&json!("resumed"), &registered["sessionId"]));
    let _unseen = scenario.machine.disconnect(phone);
    scenario.advance_to(68 * HOUR);
    assert_eq!(scenario.connect(PHONE, Some(&token)).1["code"], "invalidResume");
}

#[test]
fn only_the_newest_throttled_registration_is_admitted() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.register_interval = Duration::from_secs(10));
    scenario.advance_to(10_000);
    let (first, _) = scenario.connect(PHONE, None);
    let second = scenario.open_unregistered_phone_socket();
    let third = scenario.open_unregistered_phone_socket();
    scenario.send(second, &register_frame(PHONE));
    scenario.send(third, &register_frame(PHONE));
    assert_eq!([first, second, third].map(|at| scenario.is_closing(at)), [false, true, false]);
    assert_eq!(scenario.receive(third), Vec::<Value>::new());
    scenario.advance_to(21_000);
    assert!(scenario.is_closing(first) && !scenario.is_closing(third));
    assert_eq!(scenario.receive(third)[0]["generation"], 2);
}

#[test]
fn a_throttled_registration_does_not_replace_a_later_one() {
    let mut scenario = DeviceScenario::with_limits(|limits| limits.register_interval = Duration::from_secs(10));
    scenario.advance_to(10_000);
    scenario.connect(PHONE, None);
    let second = scenario.open_unregistered_phone_socket();
    let third = scenario.open_unregistered_phone_socket();
    scenario.send(second, &register_frame(PHONE));
    // The third registration's lookup finishes just as the second's timer is due, and is handled first.
    scenario.machine.socket(third).unwrap().inbox.push_back(register_frame(PHONE).to_string().into_bytes());
    (0..8).for_each(|_| scenario.step_without_database());
    scenario.machine.cores[0].out.advance_time(10_000);
    scenario.run_until_idle();
    assert!(scenario.is_closing(second) && !scenario.is_closing(third));
    assert_eq!(scenario.receive(third)[0]["generation"], 2);
}
