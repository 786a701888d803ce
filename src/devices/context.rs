//! The context in which an account's owner handles input.

use std::sync::Arc;

use crate::base::time::Now;
use crate::engine::service::CoreId;
use crate::limits::DeviceLimits;
use crate::protocol::moment::{Moment, unix_millis};
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::query::AccountQuery;
use crate::store::push::PushContent;

use super::mail::{Address, DeviceMail, DeviceOutput, OutgoingMail, SocketCommand};
use super::pending_queries::{PendingQueries, PendingQuery};
use super::shared::DevicesShared;

/// The current time, shared state, and the queues for outgoing messages and database queries.
#[derive(Debug)]
pub(crate) struct OwnerContext<'a> {
    at: Moment,
    shared: &'a DevicesShared,
    queries: &'a mut PendingQueries,
    outgoing: &'a mut OutgoingMail,
}

impl<'a> OwnerContext<'a> {
    /// Creates a context for the time `at`.
    pub(crate) fn new(
        at: Moment,
        shared: &'a DevicesShared,
        queries: &'a mut PendingQueries,
        outgoing: &'a mut OutgoingMail,
    ) -> Self {
        Self { at, shared, queries, outgoing }
    }

    /// Returns the monotonic time.
    #[must_use]
    pub(crate) const fn now(&self) -> Now {
        self.at.now
    }

    /// Returns the wall-clock time in milliseconds since 1970.
    #[must_use]
    pub(crate) fn epoch_ms(&self) -> u64 {
        unix_millis(self.at.time)
    }

    /// Returns the state that all cores share.
    #[must_use]
    pub(crate) const fn shared(&self) -> &'a DevicesShared {
        self.shared
    }

    /// Returns the configured limits.
    #[must_use]
    pub(crate) const fn limits(&self) -> &'a DeviceLimits {
        &self.shared.limits
    }

    /// Sends a command to one connection.
    pub(crate) fn send_command(&mut self, to: Address, command: SocketCommand) {
        self.send(to.core, DeviceOutput::Command(to.conn, command));
    }

    /// Broadcasts a frame to the account's connections on `cores`, skipping `except`.
    pub(crate) fn broadcast(
        &mut self,
        user: UserId,
        cores: impl Iterator<Item = CoreId>,
        except: Option<Address>,
        text: &Arc<Vec<u8>>,
    ) {
        let mail = || DeviceMail::Output(DeviceOutput::Broadcast(user, except, Arc::clone(text)));
        self.outgoing.extend(cores.map(|core| (core, mail())));
    }

    /// Sends output to a core's connections.
    pub(crate) fn send(&mut self, to: CoreId, output: DeviceOutput) {
        self.outgoing.push_back((to, DeviceMail::Output(output)));
    }

    /// Starts a push from a desktop to the account's phones, if push is enabled.
    pub(super) fn request_push(&mut self, user: UserId, desktop: DeviceId, content: PushContent) {
        if self.shared.push.is_some() {
            self.submit_query(PendingQuery::Push(user, desktop, content), AccountQuery::PushTokens(user));
        }
    }

    /// Queues a database query.
    pub(crate) fn submit_query(&mut self, pending: PendingQuery, query: AccountQuery) {
        self.queries.submit(self.at.now, pending, query);
    }
}
