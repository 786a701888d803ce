//! Generates random actions for the devices of two accounts.

use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;

use super::peer::{Peer, PeerConnection};
use super::{Devices, simulated_relay};
use crate::devices::api;
use crate::limits::{DeviceLimits, Limits};
use crate::protocol::simulation::machine::SimConn;
use crate::protocol::simulation::machine::drain::ShutdownStage;
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::protocol::simulation::socket::SimRequest;
use crate::store::accounts::SimulatedAccounts;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::{AccountQueryError, AccountsMessage};
use crate::store::accounts::rows::{DeviceKind, Presence};

const ACCOUNTS: usize = 2;
/// Per account. The first `DESKTOPS` are desktops.
const DEVICES: usize = 5;
const DESKTOPS: usize = 2;
const SESSIONS: u64 = 3;

pub(super) struct World {
    pub(super) machine: WrappedEngine<Devices>,
    pub(super) random: Random,
    pub(super) accounts: SimulatedAccounts,
    /// Each account's id, current token and secret.
    tokens: Vec<(UserId, CredentialId, String)>,
    peers: Vec<Peer>,
    /// Unanswered HTTP requests.
    requests: Vec<SimConn>,
    /// A counter for call ids and revisions.
    serial: u64,
}

/// Returns limits with most timeouts divided by 100.
fn short_timeout_limits() -> Limits {
    let default = DeviceLimits::default();
    let shorter = |time: Duration| time / 100;
    let devices = DeviceLimits {
        on: true,
        register_time: shorter(default.register_time),
        register_interval: shorter(default.register_interval),
        grace_time: shorter(default.grace_time),
        lease_time: shorter(default.lease_time),
        call_time: shorter(default.call_time),
        resume_time: shorter(default.resume_time),
        sweep_interval: shorter(default.sweep_interval),
        calls_max: 8,
        ..default
    };
    Limits { devices, ..Limits::default() }
}

/// Delivers a message from the accounts thread.
fn deliver_accounts_message(machine: &mut WrappedEngine<Devices>, message: AccountsMessage) {
    let core = match &message {
        AccountsMessage::QueryResult(core, ..) | AccountsMessage::DeviceDeleted(core, _) => *core,
        AccountsMessage::Revoked(user, _) => machine.protocol(0).shared.owners.owner_of(user.0.as_bytes()),
    };
    machine.post_from_database(core, api::to_device_mail(message));
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut accounts = SimulatedAccounts::new();
        let mut peers = Vec::new();
        let mut tokens = Vec::new();
        for account in 0..ACCOUNTS {
            let user = accounts.add_user(&account.to_string());
            let (token, secret) = accounts.issue_credential(user, None);
            tokens.push((user, token, secret));
            for number in 0..DEVICES {
                let id = DeviceId(Uuid::from_u128((account * DEVICES + number + 1) as u128));
                let kind = if number < DESKTOPS { DeviceKind::Desktop } else { DeviceKind::Phone };
                accounts.add_device(user, id, kind);
                let links = Vec::new();
                let resume_token = None;
                let (calls, frame_counts) = Default::default();
                peers.push(Peer { id, account, kind, links, resume_token, calls, generation: 0, frame_counts });
            }
        }
        let cores = [1, 2, 4][usize::try_from(seed % 3).unwrap()];
        let machine = simulated_relay(cores, &short_timeout_limits(), seed, &accounts.accounts_handle());
        Self { machine, random: Random(seed), accounts, tokens, peers, requests: Vec::new(), serial: 0 }
    }

    pub(super) fn perform_random_action(&mut self) {
        let core = self.random.index_below(self.machine.cores.len());
        let peer = self.random.index_below(self.peers.len());
        match self.random.number_below(27) {
            0..=3 => self.connect(peer),
            4..=9 => self.send_random_frame(peer),
            10 => self.break_random_connection(peer),
            11 => {
                let window = self.random.pick_one(&[0, 30, 500, usize::MAX]);
                self.for_each_connection(peer, |machine, at| machine.socket(at).unwrap().window = window);
            }
            12..=15 => self.run_queries(),
            16 => {
                let error = match self.random.number_below(12) {
                    0 => Some(AccountQueryError::Unreachable),
                    1 => Some(AccountQueryError::Query),
                    _ => None,
                };
                self.accounts.inject_error(error);
            }
            17 | 18 => self.machine.sleep_until_next_timer(core, &mut self.random),
            19 => self.apply_random_admin_action(peer),
            20 if self.random.is_true_with_odds(1, 4) => self.replace_token(self.peers[peer].account),
            _ => self.machine.run_iteration_under_load(core, &mut self.random),
        }

        self.pass_received_bytes_to_peers();
    }

    /// Answers a few database queries.
    fn run_queries(&mut self) {
        let messages = self.accounts.step(usize::try_from(self.random.number_below(6)).unwrap());
        self.deliver_accounts_messages(messages);
    }

    fn deliver_accounts_messages(&mut self, messages: Vec<AccountsMessage>) {
        messages.into_iter().for_each(|message| deliver_accounts_message(&mut self.machine, message));
    }

    /// Deletes, lists, enables, disables or re-adds a device.
    fn apply_random_admin_action(&mut self, peer: usize) {
        let Peer { id, account, kind, .. } = &self.peers[peer];
        let authorization = format!("Authorization: Bearer {}\r\n", self.tokens[*account].2);
        let with_body = |line: &str, body: Value| {
            let fields = format!("{authorization}Content-Type: application/json\r\n");
            SimRequest::with_body(line, &fields, [body.to_string().into_bytes()])
        };
        let request = match self.random.number_below(5) {
            0 => SimRequest::new(&format!("DELETE /api/devices/{id}"), &authorization),
            1 => SimRequest::new("GET /api/devices", &authorization),
            2 => with_body(
                &format!("PATCH /api/devices/{id}"),
                json!({"relayEnabled": self.random.is_true_with_odds(1, 2)}),
            ),
            _ => with_body("POST /api/devices", json!({"id": id.to_string(), "type": kind.as_str(), "name": "again"})),
        };
        let core = self.random.index_below(self.machine.cores.len());
        self.requests.push(self.machine.connect(core, request));
    }

    /// Revokes an account's token and issues a new one.
    fn replace_token(&mut self, account: usize) {
        self.accounts.inject_error(None);
        let (user, token, _) = self.tokens[account];
        self.accounts.revoke_credential(token, true);
        let (token, secret) = self.accounts.issue_credential(user, None);
        self.tokens[account] = (user, token, secret);
    }

    fn for_each_connection(&mut self, peer: usize, mut act: impl FnMut(&mut WrappedEngine<Devices>, SimConn)) {
        for link in &self.peers[peer].links {
            act(&mut self.machine, link.at);
        }
    }

    fn connect(&mut self, peer: usize) {
        let device = &mut self.peers[peer];
        if device.links.len() > 2 {
            return;
        }
        let target =
            DeviceId(Uuid::from_u128((device.account * DEVICES) as u128 + 1 + u128::from(self.random.number_below(2))));
        let fields = format!(
            "Authorization: Bearer {}\r\nX-Client-Type: {}\r\nX-Target-Desktop-Device-ID: {target}\r\n",
            self.tokens[device.account].2,
            device.kind.as_str(),
        );
        let core = self.random.index_below(self.machine.cores.len());
        let at = self.machine.connect(core, SimRequest::websocket_upgrade("/devices/socket").with_headers(&fields));
        let mut register =
            json!({"type": "register", "deviceId": device.id.to_string(), "relayProtocolVersion": "1.0"});
        if let Some(token) = &device.resume_token
            && self.random.is_true_with_odds(2, 3)
        {
            register["resumeToken"] = json!(token);
        }
        self.machine.socket(at).unwrap().inbox.push_back(register.to_string().into_bytes());
        device.links.push(PeerConnection::new(at, self.tokens[device.account].1));
    }

    /// Sends a random frame on a device's newest connection.
    fn send_random_frame(&mut self, peer: usize) {
        self.serial += 1;
        let random = &mut self.random;
        let serial = self.serial;
        let device = &mut self.peers[peer];
        let account = device.account;
        let Some(link) = device.links.last_mut().filter(|link| link.is_registered) else { return };

        let session = format!("session-{}", random.number_below(SESSIONS));
        let event = |kind: &str, payload| json!({"type": "event", "eventType": kind, "payload": payload});
        let frame = match (device.kind, random.number_below(6)) {
            (_, 0) => json!({"type": "heartbeat"}),
            (_, 1) => event("anything", json!({"account": account})),
            (_, 2) if random.is_true_with_odds(1, 4) => event(
                "device-visibility-updated",
                json!({"visible": random.is_true_with_odds(1, 2), "account": account}),
            ),
            (DeviceKind::Phone, 2 | 3) => {
                let id = format!("call-{serial}");
                device.calls.insert(id.clone());
                json!({"type": "rpc.request", "id": id, "method": "m", "params": {"account": account}, "route": "x"})
            }
            (DeviceKind::Phone, _) => {
                let active = random.is_true_with_odds(3, 4);
                if active {
                    link.leased.insert(session.clone());
                }
                event("chat:timeline-interest", json!({"appSessionId": session, "active": active}))
            }
            (DeviceKind::Desktop, 2 | 3) if !link.open_calls.is_empty() => {
                let at = random.index_below(link.open_calls.len());
                // Some calls are answered twice, and some with a wrong route.
                let call = if random.is_true_with_odds(4, 5) {
                    link.open_calls.swap_remove(at)
                } else {
                    link.open_calls[at].clone()
                };
                let route =
                    if random.is_true_with_odds(4, 5) { call["route"].clone() } else { json!("0000000000000001") };
                let is_final = random.is_true_with_odds(2, 3);
                json!({"type": "rpc.response", "id": call["id"], "route": route, "final": is_final, "result": {"account": account}})
            }
            (DeviceKind::Desktop, _) => {
                let authorization = link.interests.get(&session).cloned().flatten().unwrap_or_default();
                let payload = json!({
                    "appSessionId": session, "threadId": null, "authorizationGeneration": authorization,
                    "settlementEpoch": 0, "revision": serial, "snapshot": {"account": account},
                });
                event("chat:timeline-updated", payload)
            }
        };

        if let Some(socket) = self.machine.socket(link.at).filter(|socket| !socket.is_closing()) {
            socket.inbox.push_back(frame.to_string().into_bytes());
        }
    }

    /// Breaks a random connection of a device.
    fn break_random_connection(&mut self, peer: usize) {
        if self.peers[peer].links.is_empty() {
            return;
        }
        let link = self.random.index_below(self.peers[peer].links.len());
        let at = self.peers[peer].links[link].at;
        match self.random.number_below(3) {
            0 => self.machine.hang_up(at),
            1 => self.machine.report_queue_overflow(at),
            _ => {
                let received = self.machine.disconnect(at);
                self.peers[peer].receive(link, &received);
                self.peers[peer].links.remove(link);
            }
        }
    }

    /// Passes received bytes to the peers, and removes closed connections.
    fn pass_received_bytes_to_peers(&mut self) {
        for peer in &mut self.peers {
            let mut link = 0;
            while let Some(at) = peer.links.get(link).map(|link| link.at) {
                let socket = self.machine.socket(at).unwrap();
                let is_refused = socket.answers.iter().any(|response| response.status == 401);
                assert!(socket.answers.is_empty() || is_refused, "{:?}", socket.answers);

                let received = std::mem::take(&mut socket.received);
                let is_over = is_refused || (socket.is_closing() && socket.queued == 0);
                peer.receive(link, &received);
                if is_over {
                    let received = self.machine.disconnect(at);
                    peer.receive(link, &received);
                    peer.links.remove(link);
                } else {
                    link += 1;
                }
            }
        }

        self.requests.retain(|at| {
            let is_answered = !self.machine.socket(*at).unwrap().answers.is_empty();
            if is_answered {
                self.machine.disconnect(*at);
            }
            !is_answered
        });
    }

    /// Returns the number of frames received, by peer and kind.
    pub(super) fn frame_counts(&self) -> impl Iterator<Item = (&String, &usize)> {
        self.peers.iter().flat_map(|peer| &peer.frame_counts)
    }

    /// Clears all injected errors and finishes pending work.
    pub(super) fn clear_errors_and_finish_work(&mut self) {
        self.accounts.inject_error(None);
        for peer in 0..self.peers.len() {
            self.for_each_connection(peer, |machine, at| machine.socket(at).unwrap().window = usize::MAX);
        }
        let revoked = self.accounts.poll_revocations();
        self.deliver_accounts_messages(revoked);
        self.run_without_new_input(60);
    }

    /// Runs the database and each core `iterations` times, without new input.
    fn run_without_new_input(&mut self, iterations: usize) {
        for _ in 0..iterations {
            let messages = self.accounts.step(usize::MAX);
            self.deliver_accounts_messages(messages);
            for core in 0..self.machine.cores.len() {
                self.machine.sleep_until_next_timer(core, &mut self.random);
            }
            self.pass_received_bytes_to_peers();
        }
    }

    /// Asserts that only permitted devices are connected, and that the stored presence matches.
    pub(super) fn check_presence(&mut self) {
        for peer in &self.peers {
            let row = self.accounts.device(peer.id).unwrap();
            let mut links = peer.links.iter().filter(|link| link.is_registered);
            let link = links.find(|link| !self.machine.socket(link.at).unwrap().is_closing());
            let may_be = !row.forgotten && row.relay_enabled;
            let is_good = link.is_none_or(|link| may_be && link.token == self.tokens[peer.account].1);
            assert!(is_good, "the device should have been disconnected: {row:?} {peer:?}");
            assert_eq!(row.presence == Presence::Connected, link.is_some(), "{row:?} {peer:?}");
        }
    }

    /// Disconnects all devices, advances the clock, and asserts that no state has leaked.
    pub(super) fn disconnect_all(&mut self) {
        for peer in &mut self.peers {
            for link in peer.links.drain(..) {
                let _unseen = self.machine.disconnect(link.at);
            }
        }
        self.clear_errors_and_finish_work();
        for _ in 0..30 {
            self.machine.cores.iter_mut().for_each(|core| core.out.advance_time(30_000));
            self.run_without_new_input(4);
        }
        self.clear_errors_and_finish_work();
        self.machine.protocols().for_each(|protocol| protocol.assert_empty());
        for peer in &self.peers {
            assert_eq!(self.accounts.device(peer.id).unwrap().presence, Presence::Offline, "{peer:?}");
        }
    }

    pub(super) fn run_graceful_shutdown(&mut self) {
        let accounts = &mut self.accounts;
        accounts.inject_error(None);
        self.machine.run_until_shut_down(&mut self.random, |machine, random, core| {
            for message in accounts.step(usize::try_from(random.number_below(4)).unwrap()) {
                deliver_accounts_message(machine, message);
            }
            if machine.cores[core].shutdown_stage() == ShutdownStage::Serve && random.is_true_with_odds(1, 3) {
                machine.begin_drain(core);
            }
        });
        self.pass_received_bytes_to_peers();
        for peer in &self.peers {
            for link in &peer.links {
                let socket = self.machine.socket(link.at).unwrap();
                assert!(socket.is_closing(), "every connection should be closing");
            }
        }
    }
}
