//! Sends clients' commands to the owners of their sessions, and reports the outcomes (protocol §7).
//!
//! Invariant: a connection has at most one command in flight, whether it is a WebSocket or has sent a POST.

use std::collections::BTreeMap;

use crate::engine::service::{ConnId, ConnName, Outbox};
use crate::ops::metrics::CommandOutcome;
use crate::protocol::conn_map::ConnMap;
use crate::relay::Relay;
use crate::relay::command_access::{WATCH_ONLY, log_command};
use crate::relay::error::ErrorCode;
use crate::relay::event::Batch;
use crate::relay::frames::message;
use crate::relay::ingest::command_post::{CommandPolicy, CommandPost};
use crate::relay::mail::{Command, OwnerInput, RelayMail};

const SHUTTING_DOWN: &str = "the relay is shutting down; the command was not delivered";

/// One core's state for `AEP_POST_COMMANDS`.
#[derive(Debug, Default)]
pub(in crate::relay) struct PostedCommands {
    /// The policy for each open connection's latest POST, unless the setting was off.
    policies: ConnMap<CommandPolicy>,
    /// The POSTs that wait for a command's outcome.
    in_flight: BTreeMap<ConnId, Box<CommandPost>>,
    is_draining: bool,
}

impl PostedCommands {
    /// Decides whether the body that follows may carry commands.
    pub(in crate::relay) fn on_request(&mut self, out: &dyn Outbox, conn: ConnId, is_foreign: bool) {
        if !out.extra_limits().post_commands {
            self.policies.remove(conn);
        } else if is_foreign {
            self.policies.insert(conn, CommandPolicy::ForeignOrigin);
        } else {
            self.policies.insert(conn, CommandPolicy::Enabled(ConnName(out.core(), conn)));
        }
    }

    pub(in crate::relay) fn policy(&self, conn: ConnId) -> CommandPolicy {
        self.policies.get(conn).copied().unwrap_or_default()
    }

    pub(in crate::relay) fn remove_connection(&mut self, conn: ConnId) {
        self.policies.remove(conn);
    }

    /// Stops sending commands, because a long POST would outlast the drain timeout and get no response.
    pub(in crate::relay) fn on_drain(&mut self) {
        self.is_draining = true;
    }

    pub(in crate::relay) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }
}

impl Relay {
    /// Queues a permitted command, which is the only event of `batch`, for the owner of its session.
    pub(in crate::relay) fn send_command(&mut self, sender: ConnId, batch: Batch) {
        let owner = self.shared.owners.owner_of(batch.event(0).session().unwrap_or_default());
        let command = Box::new(Command { batch, tick: self.shared.take_ticks(1), sender });
        self.commands.push_back((owner, RelayMail::Owner(OwnerInput::Command(command))));
    }

    /// Sends a POST's next command, or responds if none is left.
    #[cold]
    pub(in crate::relay) fn continue_command_post(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        mut post: Box<CommandPost>,
    ) {
        while !self.shared.control && post.next_command().is_some() {
            self.metrics.commands.increment(CommandOutcome::Unauthorized);
            post.record_outcome(Some((ErrorCode::Unauthorized, WATCH_ONLY)));
        }

        while self.posted_commands.is_draining && post.next_command().is_some() {
            self.metrics.commands.increment(CommandOutcome::NoRoute);
            post.record_outcome(Some((ErrorCode::NoRoute, SHUTTING_DOWN)));
        }

        let Some(command) = post.next_command() else { return out.respond(conn, post.response()) };
        let client_of = |conn| out.client_report(conn);
        log_command(&self.shared, ConnName(self.core, conn), &client_of, &command, post.sender(), true);

        let mut batch = Batch::default();
        batch.push(command);

        self.send_command(conn, batch);
        self.posted_commands.in_flight.insert(conn, post);
    }

    /// Reports a command's outcome to its sender. `refused` has the command's id and its error.
    #[inline(never)]
    pub(super) fn on_command_outcome(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        refused: Option<(Box<str>, ErrorCode, &'static str)>,
    ) {
        let Some(mut post) = self.posted_commands.in_flight.remove(&conn) else {
            if let Some((id, code, detail)) = refused {
                self.fanout.push_frame(out, conn, &message::encode_event_error(Some(&id), code, detail));
            }
            return self.resume_reading_after_reply(out, conn);
        };

        post.record_outcome(refused.map(|(_, code, detail)| (code, detail)));

        // The client may have left. The engine limits such POSTs, and thereby their commands in flight.
        self.continue_command_post(out, conn, post);
    }
}
