//! Routes commands to the agent that claims their session (protocol §7).
//!
//! The owner finds the session's only claimant and asks that client's core to queue the command. The command is
//! buffered once that core confirms. The agent's reply comes from the same core after the confirmation, so the history
//! always has the command first.
//!
//! Invariant: the sender's core gets exactly one answer per command, either a refusal from here or the owner's
//! acknowledgement after buffering.

use std::collections::HashMap;
use std::sync::Arc;

use crate::engine::service::{ConnId, CoreId};
use crate::ops::metrics::{CommandOutcome, CoreMetrics};

use crate::relay::error::ErrorCode;
use crate::relay::event::{Batch, Event};
use crate::relay::mail::claim::{ClaimChange, Claimant, PROBED_CLAIMANTS_MAX};
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::{Command, CommandRoute, OwnerBatch, RelayMail, RelayMailQueue};
use crate::relay::owner::claims::Claims;

pub(crate) const NO_CLAIMANT: &str = "no connected agent receives commands for this session; the agent must first publish to the session over a \
     WebSocket";
pub(crate) const SEVERAL_CLAIMANTS: &str =
    "several connected agents publish to this session, so the relay cannot tell which one should receive the command";
pub(crate) const NOT_ACCEPTED: &str =
    "the agent does not accept this command: its hello message does not list the command in control.accepts";
pub(crate) const TARGET_GONE: &str = "the agent was disconnected before the command could be sent";

/// Returns the only one of a session's claimants if that `accepts` a command, or else the command's error.
pub(crate) fn sole_accepting_claimant<T>(
    mut claimants: impl Iterator<Item = T>,
    accepts: impl FnOnce(&T) -> bool,
) -> Result<T, (ErrorCode, &'static str)> {
    let first = claimants.next().ok_or((ErrorCode::NoRoute, NO_CLAIMANT))?;
    if claimants.next().is_some() {
        return Err((ErrorCode::Ambiguous, SEVERAL_CLAIMANTS));
    }
    Some(first).filter(accepts).ok_or((ErrorCode::Unsupported, NOT_ACCEPTED))
}

/// A command that waits for the confirmation of its target's core.
#[derive(Debug)]
struct CommandInFlight {
    batch: Batch,
    tick: u64,
    routed: CommandRoute,
}

/// The claims on one owner's sessions, and the commands in flight to their claimants.
#[derive(Debug)]
pub(super) struct OwnerCommands {
    claims: Claims,
    handed_over: HashMap<u64, CommandInFlight>,
    next_token: u64,
    metrics: Arc<CoreMetrics>,
}

impl OwnerCommands {
    pub(super) fn new(metrics: Arc<CoreMetrics>) -> Self {
        Self { claims: Claims::default(), handed_over: HashMap::new(), next_token: 0, metrics }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.handed_over.is_empty()
    }

    /// Applies the claim changes that belong to the event at `index` of a batch from the core `from`.
    pub(super) fn apply_claim_changes(
        &mut self,
        sent: &mut RelayMailQueue,
        from: CoreId,
        notes: &[ClaimChange],
        index: usize,
        event: &Event<'_>,
    ) {
        let Some(session) = event.session() else { return };
        let first = notes.partition_point(|note| (note.event as usize) < index);
        for note in notes.iter().skip(first).take_while(|note| note.event as usize == index) {
            let at = (from, note.conn);
            match &note.begins {
                Some((name, control)) => self.add_claim(sent, name, Claimant { at, control: control.clone() }),
                None => self.claims.remove(session, at),
            }
        }
    }

    pub(super) fn add_claim(&mut self, sent: &mut RelayMailQueue, session: &Arc<str>, claimant: Claimant) {
        let at = claimant.at;
        self.claims.add(session, claimant);
        self.request_claimant_liveness_checks(sent, session, Some(at));
    }

    pub(super) fn restore_claims(&mut self, sent: &mut RelayMailQueue, claimant: &Claimant, sessions: &[Arc<str>]) {
        for session in sessions {
            self.claims.restore(Arc::clone(session), claimant.clone());
            self.request_claimant_liveness_checks(sent, session, Some(claimant.at));
        }
    }

    /// Has a session's newest claimants checked, because one may be a connection that died without a notice.
    fn request_claimant_liveness_checks(
        &self,
        sent: &mut RelayMailQueue,
        session: &str,
        except: Option<(CoreId, ConnId)>,
    ) {
        let claimants = self.claims.claimants(session);
        let probe = if claimants.len() > 1 { RelayNotice::Contest } else { RelayNotice::Probe };
        let others = claimants.iter().rev().map(|claimant| claimant.at).filter(|at| Some(*at) != except);
        sent.extend(others.take(PROBED_CLAIMANTS_MAX).map(|(core, conn)| (core, probe(conn).into())));
    }

    pub(super) fn claimants(&self, session: &str) -> &[Claimant] {
        self.claims.claimants(session)
    }

    /// Returns the connection that a command of the type `kind` would go to, or the error that it would get.
    pub(super) fn find_target_connection(
        &self,
        session: &str,
        kind: &str,
    ) -> Result<(CoreId, ConnId), (ErrorCode, &'static str)> {
        let claimants = self.claims.claimants(session).iter();
        sole_accepting_claimant(claimants, |claimant| claimant.control.accepts_command_type(kind))
            .map(|claimant| claimant.at)
    }

    pub(super) fn remove_claims(&mut self, at: (CoreId, ConnId), sessions: &[Box<str>]) {
        for session in sessions {
            self.claims.remove(session, at);
        }
    }

    /// Sends a command to the core of its session's only claimant, or refuses it.
    pub(super) fn route_command(&mut self, sent: &mut RelayMailQueue, from: CoreId, command: Command) {
        let Command { batch, tick, sender } = command;
        if batch.is_empty() {
            return;
        }
        let event = batch.event(0);
        let session = event.session().unwrap_or_default();
        let target = self.find_target_connection(session, event.kind());
        if matches!(target, Err((ErrorCode::Ambiguous, _))) {
            self.request_claimant_liveness_checks(sent, session, None);
        }
        match target {
            Ok(target) => {
                let token = self.next_token;
                self.next_token += 1;
                let copy = Arc::new(batch.clone());
                let routed = CommandRoute { sender: (from, sender), target };
                self.handed_over.insert(token, CommandInFlight { batch, tick, routed });
                sent.push_back((target.0, RelayMail::Handover { token, target: target.1, command: copy }));
            }
            Err((code, detail)) => self.reject_command(sent, &batch, (from, sender), code, detail),
        }
    }

    fn reject_command(
        &self,
        sent: &mut RelayMailQueue,
        batch: &Batch,
        sender: (CoreId, ConnId),
        code: ErrorCode,
        detail: &'static str,
    ) {
        self.metrics.commands.increment(match code {
            ErrorCode::Ambiguous => CommandOutcome::Ambiguous,
            ErrorCode::Unsupported => CommandOutcome::Unsupported,
            _ => CommandOutcome::NoRoute,
        });
        let id = batch.event(0).id().into();
        sent.push_back((
            sender.0,
            RelayMail::CommandAnswer { conn: sender.1, refused: Some((id, code, detail)), owed: 0 },
        ));
    }

    /// Handles the reply of the target's core. If the command was queued, returns that core and the batch to buffer.
    pub(super) fn on_delivery_result(
        &mut self,
        sent: &mut RelayMailQueue,
        token: u64,
        taken: bool,
    ) -> Option<(CoreId, OwnerBatch)> {
        let CommandInFlight { batch, tick, routed } = self.handed_over.remove(&token)?;
        if !taken {
            self.reject_command(sent, &batch, routed.sender, ErrorCode::NoRoute, TARGET_GONE);
            return None;
        }
        self.metrics.commands.increment(CommandOutcome::Routed);
        Some((routed.target.0, OwnerBatch { batch, first_tick: tick, routed: Some(routed), ..OwnerBatch::default() }))
    }

    #[cfg(test)]
    pub(super) fn check_empty(&self) {
        assert!(self.is_idle() && self.claims.is_empty(), "claims remain after all clients left");
    }
}
