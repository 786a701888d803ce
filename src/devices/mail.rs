//! What the parts of the device relay on different cores send one another.
//!
//! An account has one owner core (`protocol/owners.rs`), which knows its devices, calls and leases. A device's
//! connection may be on any core.
//!
//! - *core → owner* (ingest lane): registrations, what devices say, their leaving, requests over HTTP.
//! - *owner → core* (fan-out lane): what connections get, in the order in which it happened to the account. An ended
//!   lease so comes ahead of what it forbids.
//!
//! Invariants: every message names a connection with its generation, so that nothing late of an old one touches a new
//! one. A text is moved or shared between cores, never copied.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, CoreId, Group, Mail, Response};
use crate::protocol::shares::DEVICES;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::question::{AccountQuestion, AccountsTold};
use crate::store::accounts::rows::{Bearer, DeviceKind, Scopes};
use crate::store::accounts::secret::SecretHash;

use super::error::{DeviceClose, RegistrationFault};
use super::frame::Content;
use super::timeline::TimelineUpdate;

/// Mail on its way, in order.
pub type OutgoingMail = VecDeque<(CoreId, DeviceMail)>;

/// A connection, from any core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// Its core.
    pub core: CoreId,
    /// Its name there.
    pub conn: ConnId,
}

/// A device that wants to register, and passed what can be told without looking anything up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// Its connection.
    pub at: Address,
    /// Who is behind it.
    pub bearer: Bearer,
    /// What it says it is.
    pub kind: DeviceKind,
    /// Its id; nil: what it gave is none.
    pub device: DeviceId,
    /// The version that it speaks, as it wrote it.
    pub version: Option<String>,
    /// The desktop that a phone wants to speak with.
    pub target: Option<DeviceId>,
    /// By which it goes on with a session.
    pub resume_token: Option<String>,
}

impl Registration {
    /// Returns the id under which the owner tracks this connection: the device's own, or a [`listener_id`] if the
    /// credential lacks a scope.
    pub(super) fn route_id(&self) -> DeviceId {
        if self.bearer.scopes == Scopes::ALL { self.device } else { listener_id(self.device, self.bearer.credential) }
    }
}

/// Returns the private id of a listen-only connection. Under this id it has its own route and resume token, so it
/// cannot replace the device, change its presence, or receive its calls and replies.
pub(super) fn listener_id(device: DeviceId, credential: CredentialId) -> DeviceId {
    DeviceId(SecretHash::of([device.0.into_bytes(), credential.0.into_bytes()].as_flattened()).prefix())
}

/// A request over HTTP that its bearer may make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountRequest {
    /// Its connection.
    pub at: Address,
    /// Whose account it is about.
    pub user: UserId,
    /// What is to be asked or done.
    pub question: AccountQuestion,
}

/// What a connection is told.
#[derive(Debug)]
pub enum SocketCommand {
    /// The device is registered. These are its first frames, in order.
    Registered(Vec<Vec<u8>>),
    /// It is not.
    Refused(RegistrationFault),
    /// A frame for it alone.
    Text(Vec<u8>),
    /// A phone's lease: for that session, until then; none: it has ended, and what waits goes with it.
    Lease(Option<(Box<str>, Deadline)>),
    /// Something new of the session that a phone shows.
    Update(Arc<TimelineUpdate>),
    /// It is closed.
    Close(DeviceClose),
}

impl SocketCommand {
    /// Bytes that it brings to a queue.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Update(update) => update.text().len(),
            _ => 0,
        }
    }
}

/// See the module.
#[derive(Debug)]
pub enum DeviceMail {
    /// Core → owner: a device wants to register.
    Register(Box<Registration>),
    /// Core → owner: what a registered device says, and the text that goes on.
    Frame {
        /// Its connection.
        conn: ConnId,
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
        /// What.
        content: Content,
        /// As it goes on; empty where nothing does.
        text: Vec<u8>,
    },
    /// Core → owner: the connection of a device, registered or about to be, is ending.
    Leave {
        /// Its connection.
        conn: ConnId,
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
    },
    /// Core → owner: a request over HTTP.
    Request(Box<AccountRequest>),
    /// Owner → core: what one connection is told.
    Tell(ConnId, SocketCommand),
    /// Owner → core: a frame for all registered connections of an account there, but for one.
    TellAll(UserId, Option<Address>, Arc<Vec<u8>>),
    /// Owner → core: the answer to a request.
    Respond(ConnId, Box<Response>),
    /// Accounts' thread → core.
    Accounts(Box<AccountsTold>),
    /// The same: the answer to a request for all devices, by the question's token.
    Listed(u64, Box<Response>),
}

impl Mail for DeviceMail {
    fn weight(&self) -> usize {
        // What is small is bounded by the connections that cause it.
        match self {
            Self::Frame { text, .. } => text.len(),
            Self::Tell(_, command) => command.weight(),
            Self::TellAll(_, _, text) => text.len(),
            _ => 0,
        }
    }

    fn group(&self) -> Group {
        DEVICES.group
    }
}
