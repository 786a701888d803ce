//! Scripted tests of one owner, with an exact clock and a real account database.
//!
//! Unlike the simulation, they see why a connection is closed, and decide when the owner learns of a disconnect.

mod calls;
mod closing;
mod leases;
mod registration;
mod saves;
mod shutdown;

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde_json::Value;
use uuid::Uuid;

use super::AccountOwner;
use crate::base::time::Now;
use crate::devices::api::RequestKind;
use crate::devices::context::OwnerContext;
use crate::devices::frame::{CallId, Content};
use crate::devices::mail::{Address, DeviceMail, DeviceOutput, OutgoingMail, Registration, SocketCommand};
use crate::devices::pending_queries::{PendingQueries, PendingQuery};
use crate::devices::secrets::Secrets;
use crate::devices::shared::DevicesShared;
use crate::engine::service::{ConnId, CoreId};
use crate::limits::DeviceLimits;
use crate::ops::metrics::Metrics;
use crate::protocol::moment::Moment;
use crate::store::accounts::SimulatedAccounts;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::query::{AccountQueryResult, AccountsMessage};
use crate::store::accounts::rows::{Caller, DeviceKind, DeviceRow, Scopes};
use crate::wire::json::scan;

const DESKTOP: DeviceId = DeviceId(Uuid::from_u128(1));
const PHONE: DeviceId = DeviceId(Uuid::from_u128(2));
const OTHER_PHONE: DeviceId = DeviceId(Uuid::from_u128(3));
const NOTHING: [&str; 0] = [];
const READ_ONLY: Scopes = Scopes { read: true, rpc: false, write: false };

/// A device's connection. Each is on a different core, so that a broadcast to that core reaches only this connection.
#[derive(Clone, Copy)]
struct Connection {
    device: DeviceId,
    at: Address,
}

/// An owner with one account, whose phones target its desktop.
struct Scenario {
    owner: AccountOwner,
    shared: DevicesShared,
    queries: PendingQueries,
    outgoing: OutgoingMail,
    accounts: SimulatedAccounts,
    user: UserId,
    /// The credential that registrations use by default.
    caller: Caller,
    now: Now,
    connection_count: u16,
    /// The unread output of each core's connection.
    output: BTreeMap<CoreId, Vec<String>>,
}

impl Scenario {
    fn new() -> Self {
        Self::with_limits(DeviceLimits::default())
    }

    fn with_limits(limits: DeviceLimits) -> Self {
        let mut accounts = SimulatedAccounts::new();
        let user = accounts.add_user("ada");
        let credential = accounts.issue_credential(user, None).0;
        for device in [DESKTOP, PHONE, OTHER_PHONE] {
            accounts.add_device(user, device, kind_of(device));
        }

        Self {
            owner: AccountOwner::default(),
            queries: PendingQueries::new(CoreId(0), accounts.accounts_handle(), limits.query_timeout),
            shared: DevicesShared::new(limits, 1, Metrics::new(1), None, Secrets::seeded(7)),
            outgoing: OutgoingMail::new(),
            accounts,
            user,
            caller: Caller { user, credential, scopes: Scopes::ALL, is_signed_in: true },
            now: Now(0),
            connection_count: 0,
            output: BTreeMap::new(),
        }
    }

    fn issue_key(&mut self, scopes: Scopes) -> Caller {
        let credential = self.accounts.issue_credential(self.user, Some(scopes)).0;
        Caller { user: self.user, credential, scopes, is_signed_in: false }
    }

    fn with_owner<T>(&mut self, act: impl FnOnce(&mut AccountOwner, &mut OwnerContext<'_>, UserId) -> T) -> T {
        let at = Moment { now: self.now, time: SystemTime::UNIX_EPOCH };
        let mut context = OwnerContext::new(at, &self.shared, &mut self.queries, &mut self.outgoing);
        act(&mut self.owner, &mut context, self.user)
    }

    /// Runs the database until it is idle. Returns the number of queries.
    fn run_queries(&mut self) -> usize {
        let mut count = 0;
        while !self.accounts.is_idle() {
            for message in self.accounts.step(usize::MAX) {
                let AccountsMessage::QueryResult(_, token, result) = message else { panic!("{message:?}") };
                let pending = self.queries.take_pending(token).unwrap();
                self.with_owner(|owner, context, _| match pending {
                    PendingQuery::Registration(at) => owner.validate(context, at, result),
                    PendingQuery::StateChange(user, ticket) => owner.on_save_result(context, user, &ticket, &result),
                    _ => {}
                });
                count += 1;
            }
        }
        count
    }

    /// Sets the clock and fires the due timers. Returns the number of database queries that followed.
    fn advance_to(&mut self, milliseconds: u64) -> usize {
        self.now = Now(milliseconds);
        self.with_owner(|owner, context, _| owner.run_due_timers(context));
        self.run_queries()
    }

    /// Starts a registration, and leaves its lookup unanswered.
    fn begin_registration(&mut self, device: DeviceId, change: impl FnOnce(&mut Registration)) -> Connection {
        self.connection_count += 1;
        let at = Address { core: CoreId(self.connection_count), conn: ConnId { slot: 0, generation: 0 } };
        let kind = kind_of(device);
        let target = (kind == DeviceKind::Phone).then_some(DESKTOP);
        let version = Some("1.0".to_owned());
        let mut registration =
            Registration { at, caller: self.caller, kind, device, version, target, resume_token: None };
        change(&mut registration);

        self.with_owner(|owner, context, _| owner.register(context, Box::new(registration)));
        Connection { device, at }
    }

    fn register_with(&mut self, device: DeviceId, change: impl FnOnce(&mut Registration)) -> Connection {
        let connection = self.begin_registration(device, change);
        self.run_queries();
        connection
    }

    fn register_as(&mut self, device: DeviceId, caller: Caller) -> Connection {
        self.register_with(device, |registration| registration.caller = caller)
    }

    fn register(&mut self, device: DeviceId) -> Connection {
        self.register_as(device, self.caller)
    }

    /// Registers the devices, and discards all output so far.
    fn connect<const N: usize>(&mut self, devices: [DeviceId; N]) -> [Connection; N] {
        let connections = devices.map(|device| self.register(device));
        self.discard_output();
        connections
    }

    /// Registers a phone that has no session yet. Returns its connection and resume token.
    fn start_session(&mut self) -> (Connection, String) {
        let phone = self.register(PHONE);
        let welcome: Value = serde_json::from_str(&self.take_output(phone)[0]).unwrap();
        (phone, welcome["resumeToken"].as_str().unwrap().to_owned())
    }

    /// Resumes the phone's session. Returns the output of the new connection.
    fn resume(&mut self, token: &str) -> Vec<String> {
        let phone = self.register_with(PHONE, |registration| registration.resume_token = Some(token.to_owned()));
        self.received(phone)
    }

    fn disconnect(&mut self, Connection { device, at }: Connection) {
        self.with_owner(|owner, context, user| owner.handle_disconnect(context, user, device, at));
        self.run_queries();
    }

    /// Passes a frame to the owner. Returns false if it counts as an ignored reply.
    fn send(&mut self, Connection { device, at }: Connection, content: Content, text: &str) -> bool {
        self.with_owner(|owner, context, user| owner.handle_frame(context, (user, device), at, content, text.into()))
    }

    fn call(&mut self, phone: Connection, id: u64) {
        self.send(phone, Content::Call(call_id(id)), "call");
    }

    /// Reports the result of an HTTP request's query, without changing the database.
    fn finish_request(&mut self, kind: RequestKind, result: &AccountQueryResult) {
        self.with_owner(|owner, context, user| owner.respond_to_request(context, user, None, kind, result));
        self.run_queries();
    }

    fn delete(&mut self, device: DeviceId) {
        self.finish_request(RequestKind::Forget(device), &AccountQueryResult::Found(true));
    }

    fn set_relay_enabled(&mut self, device: DeviceId, relay_enabled: bool) {
        let row = DeviceRow { relay_enabled, ..self.stored(device) };
        self.finish_request(RequestKind::Plain, &AccountQueryResult::Changed(Some(row)));
    }

    fn revoke(&mut self, caller: Caller) {
        self.with_owner(|owner, context, user| owner.revoke(context, user, caller.credential));
    }

    fn stored(&mut self, device: DeviceId) -> DeviceRow {
        self.accounts.device(device).unwrap()
    }

    fn discard_output(&mut self) {
        self.outgoing.clear();
        self.output.clear();
    }

    /// Takes the frames and closes that a connection has been sent.
    fn take_output(&mut self, connection: Connection) -> Vec<String> {
        for (core, mail) in self.outgoing.drain(..) {
            let DeviceMail::Output(output) = mail else { panic!("{mail:?}") };
            let texts = match output {
                DeviceOutput::Command(_, SocketCommand::Registered(texts)) => texts,
                DeviceOutput::Command(_, SocketCommand::Text(text)) => vec![text],
                DeviceOutput::Command(_, SocketCommand::Update(update)) => vec![update.text().to_vec()],
                DeviceOutput::Command(_, SocketCommand::Refused(why)) => vec![format!("refused: {why:?}").into()],
                DeviceOutput::Command(_, SocketCommand::Close(why)) => vec![format!("closed: {why:?}").into()],
                DeviceOutput::Broadcast(_, except, text) if except.is_none_or(|at| at.core != core) => {
                    vec![text.to_vec()]
                }
                _ => Vec::new(),
            };
            self.output.entry(core).or_default().extend(texts.into_iter().map(|text| String::from_utf8(text).unwrap()));
        }
        self.output.remove(&connection.at.core).unwrap_or_default()
    }

    /// Takes a connection's output, with the relay's own frames summarized.
    fn received(&mut self, connection: Connection) -> Vec<String> {
        self.take_output(connection).into_iter().map(summarize).collect()
    }
}

fn kind_of(device: DeviceId) -> DeviceKind {
    if device == DESKTOP { DeviceKind::Desktop } else { DeviceKind::Phone }
}

fn call_id(number: u64) -> CallId {
    CallId::from_json(scan(number.to_string().as_bytes()).unwrap().root).unwrap()
}

fn final_reply(id: u64) -> Content {
    Content::Reply { id: call_id(id), is_final: true, route: None }
}

/// Shortens a frame that the relay has encoded to a few words. Returns other text unchanged.
fn summarize(text: String) -> String {
    let frame: Value = serde_json::from_str(&text).unwrap_or_default();
    let payload = &frame["payload"];
    let summary = match frame.get("eventType").unwrap_or(&frame["type"]).as_str() {
        Some("device-status") => payload["status"].to_string(),
        Some("chat:timeline-interest-updated") => format!("{} active: {}", payload["appSessionId"], payload["active"]),
        Some("rpc.response") => frame["error"]["message"].to_string(),
        Some(kind) => kind.to_owned(),
        None => return text,
    };
    summary.replace('"', "")
}
