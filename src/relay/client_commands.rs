//! Sends clients' commands to the owners of their sessions (protocol §7).
//!
//! Invariant: a connection has at most one command in flight, whether it is a WebSocket or has sent a POST.

use std::collections::BTreeMap;

use crate::engine::service::{ConnId, ConnName, Outbox};
use crate::ops::metrics::{CommandOutcome, CoreMetrics};
use crate::protocol::conn_map::ConnMap;
use crate::relay::command_access::{WATCH_ONLY, log_command};
use crate::relay::error::ErrorCode;
use crate::relay::event::Batch;
use crate::relay::ingest::admission::CommandPolicy;
use crate::relay::ingest::command_post::CommandPost;
use crate::relay::mail::{Command, OwnerInput, RelayMail, RelayMailQueue};
use crate::relay::shared::Shared;

const SHUTTING_DOWN: &str = "the relay is shutting down; the command was not delivered";

/// The commands that one core's clients send, by WebSocket or with `AEP_POST_COMMANDS`.
#[derive(Debug, Default)]
pub(super) struct ClientCommands {
    /// Commands read in this iteration. They are sent only after the core has handled the messages that had already
    /// arrived, so that the owners know of every claim that the senders can have seen.
    unsent: RelayMailQueue,
    /// The policy for each open connection's latest POST, unless the setting was off.
    policies: ConnMap<CommandPolicy>,
    /// The POSTs that wait for a command's outcome.
    in_flight: BTreeMap<ConnId, Box<CommandPost>>,
    is_draining: bool,
}

impl ClientCommands {
    /// Decides whether the body that follows may carry commands.
    pub(super) fn on_request(&mut self, out: &dyn Outbox, conn: ConnId, is_foreign: bool) {
        if !out.limits().post_commands {
            self.policies.remove(conn);
        } else if is_foreign {
            self.policies.insert(conn, CommandPolicy::ForeignOrigin);
        } else {
            self.policies.insert(conn, CommandPolicy::Enabled);
        }
    }

    /// Lets the body that follows carry commands that are only stored.
    pub(super) fn expect_copied_commands(&mut self, conn: ConnId) {
        self.policies.insert(conn, CommandPolicy::Copied);
    }

    pub(super) fn policy(&self, conn: ConnId) -> CommandPolicy {
        self.policies.get(conn).copied().unwrap_or_default()
    }

    pub(super) fn remove_connection(&mut self, conn: ConnId) {
        self.policies.remove(conn);
    }

    /// Stops sending commands, because a long POST would outlast the drain timeout and get no response.
    pub(super) fn on_drain(&mut self) {
        self.is_draining = true;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.in_flight.is_empty()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Moves the commands that were read in this iteration to the outgoing messages.
    pub(super) fn flush(&mut self, sent: &mut RelayMailQueue) {
        sent.append(&mut self.unsent);
    }

    /// Removes the connection's POST that waits for a command's outcome, if there is one.
    pub(super) fn take_post(&mut self, conn: ConnId) -> Option<Box<CommandPost>> {
        self.in_flight.remove(&conn)
    }

    /// Queues a permitted command, which is the only event of `batch`, for the owner of its session.
    pub(super) fn queue(&mut self, shared: &Shared, sender: ConnId, batch: Batch) {
        let owner = shared.owners.owner_of(batch.event(0).session().unwrap_or_default());
        let command = Box::new(Command { batch, tick: shared.take_ticks(1), sender });
        self.unsent.push_back((owner, RelayMail::Owner(OwnerInput::Command(command))));
    }

    /// Sends a POST's next command, or responds if none is left.
    #[cold]
    pub(super) fn continue_post(
        &mut self,
        out: &mut dyn Outbox,
        shared: &Shared,
        metrics: &CoreMetrics,
        conn: ConnId,
        mut post: Box<CommandPost>,
    ) {
        while !shared.control && post.next_command().is_some() {
            metrics.commands.increment(CommandOutcome::Unauthorized);
            post.record_outcome(Some((ErrorCode::Unauthorized, WATCH_ONLY)));
        }

        while self.is_draining && post.next_command().is_some() {
            metrics.commands.increment(CommandOutcome::NoRoute);
            post.record_outcome(Some((ErrorCode::NoRoute, SHUTTING_DOWN)));
        }

        let Some(command) = post.next_command() else { return out.respond(conn, post.response()) };
        let client_of = |conn| out.client_report(conn);
        log_command(shared, ConnName(out.core(), conn), &client_of, &command, post.sender(), true);

        let mut batch = Batch::default();
        batch.push(command);

        self.queue(shared, conn, batch);
        self.in_flight.insert(conn, post);
    }
}
