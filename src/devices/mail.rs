//! The device relay's inter-core messages.
//!
//! Each account has one owner core (`protocol/core_ownership.rs`), but its devices may connect to any core.
//!
//! - *core → owner* (ingest lane): registrations, frames, disconnects and HTTP requests.
//! - *owner → core* (fan-out lane): output for connections, in the order in which the owner produced it.
//!
//! Connection ids include a generation, so a late message cannot affect a newer connection. Frame text is moved or
//! shared between cores, never copied.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::base::time::Deadline;
use crate::engine::service::{ConnId, CoreId, Group, Mail, Response, SendLane};
use crate::protocol::shares::DEVICES;
use crate::store::accounts::ids::{CredentialId, DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountsMessage};
use crate::store::accounts::rows::{Caller, DeviceKind, Scopes};
use crate::store::accounts::secret::SecretHash;

use super::error::{DeviceClose, RegistrationError};
use super::frame::Content;
use super::update_queue::TimelineUpdate;

/// Messages to send, with their destinations.
pub(crate) type OutgoingMail = VecDeque<(CoreId, DeviceMail)>;

/// Identifies a connection across cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    /// The core.
    pub core: CoreId,
    /// The id on that core.
    pub conn: ConnId,
}

/// A registration that still needs the database checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Registration {
    /// The connection.
    pub at: Address,
    /// The caller, or [`Caller::UNKNOWN`] if the lookup failed.
    pub(crate) caller: Caller,
    /// The declared client type.
    pub kind: DeviceKind,
    /// The device id. Nil if missing or invalid.
    pub device: DeviceId,
    /// The protocol version, unparsed.
    pub version: Option<String>,
    /// A phone's target desktop.
    pub target: Option<DeviceId>,
    /// The token of the session to resume.
    pub(crate) resume_token: Option<String>,
}

impl Registration {
    /// Returns the id under which the owner tracks this connection: the device's own, or a [`listen_only_device_id`] if the
    /// credential lacks a scope.
    pub(super) fn routing_device_id(&self) -> DeviceId {
        if self.caller.scopes == Scopes::ALL {
            self.device
        } else {
            listen_only_device_id(self.device, self.caller.credential)
        }
    }
}

/// Returns the private id of a listen-only connection. Under this id it has its own route and resume token, so it
/// cannot replace the device, change its presence, or receive its calls and replies.
pub(super) fn listen_only_device_id(device: DeviceId, credential: CredentialId) -> DeviceId {
    DeviceId(SecretHash::from_secret([device.0.into_bytes(), credential.0.into_bytes()].as_flattened()).prefix())
}

/// A validated, authorized HTTP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AccountRequest {
    /// The connection.
    pub at: Address,
    /// The account.
    pub user: UserId,
    /// The query to run.
    pub query: AccountQuery,
}

/// An owner's command to a connection.
#[derive(Debug)]
pub(crate) enum SocketCommand {
    /// Completes the registration and sends these frames.
    Registered(Vec<Vec<u8>>),
    /// Refuses the registration.
    Refused(RegistrationError),
    /// Sends a frame.
    Text(Vec<u8>),
    /// Sets a phone's leased session and expiry. `None` ends the lease and drops the queued updates.
    Lease(Option<(Box<str>, Deadline)>),
    /// Queues a session update for a phone.
    Update(Arc<TimelineUpdate>),
    /// Closes the connection.
    Close(DeviceClose),
}

impl SocketCommand {
    /// Returns the bytes that count against queue limits.
    #[must_use]
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Update(update) => update.text().len(),
            _ => 0,
        }
    }
}

/// An inter-core message of the device relay.
#[derive(Debug)]
pub(crate) enum DeviceMail {
    /// Core → owner: a device wants to register.
    Register(Box<Registration>),
    /// Core → owner: a registered device's frame.
    Frame {
        /// The connection.
        conn: ConnId,
        /// The account.
        user: UserId,
        /// The sender.
        device: DeviceId,
        /// The frame's meaning.
        content: Content,
        /// The text to forward, if any.
        text: Vec<u8>,
    },
    /// Core → owner: a registered or registering device is disconnecting.
    Leave {
        /// The connection.
        conn: ConnId,
        /// The account.
        user: UserId,
        /// The device.
        device: DeviceId,
    },
    /// Core → owner: an HTTP request.
    Request(Box<AccountRequest>),
    /// Owner → core: output for connections.
    Output(DeviceOutput),
    /// Accounts thread → core: a result, a revocation or a deleted device.
    Accounts(Box<AccountsMessage>),
    /// Accounts thread → core: a query's token and the serialized device list.
    Listed(u64, Box<Response>),
}

impl DeviceMail {
    pub(super) const fn lane(&self) -> SendLane {
        match self {
            Self::Frame { .. } => SendLane::Ingest,
            Self::Register(_) | Self::Leave { .. } | Self::Request(_) => SendLane::IngestReserved,
            Self::Output(DeviceOutput::Respond(..)) => SendLane::FanoutReserved,
            Self::Output(_) | Self::Accounts(_) | Self::Listed(..) => SendLane::Fanout,
        }
    }
}

impl Mail for DeviceMail {
    fn weight(&self) -> usize {
        // The other messages are limited by the number of connections.
        match self {
            Self::Frame { text, .. } => text.len(),
            Self::Output(output) => output.weight(),
            _ => 0,
        }
    }

    fn group(&self) -> Group {
        DEVICES.group
    }
}

/// An owner's output, which waits in a core's queue until it is delivered to that core's connections.
#[derive(Debug)]
pub(crate) enum DeviceOutput {
    /// A command for one connection.
    Command(ConnId, SocketCommand),
    /// A frame for the account's registered connections, except the given one.
    Broadcast(UserId, Option<Address>, Arc<Vec<u8>>),
    /// An HTTP response.
    Respond(ConnId, Box<Response>),
}

impl Mail for DeviceOutput {
    fn weight(&self) -> usize {
        match self {
            Self::Command(_, command) => command.weight(),
            Self::Broadcast(_, _, text) => text.len(),
            Self::Respond(..) => 0,
        }
    }

    fn group(&self) -> Group {
        DEVICES.group
    }
}
