//! Routes commands between relays, at most once each.
//!
//! 1. The sender's relay catches up with the stream, finds the one claimant and appends an `Offer`. The offer names one
//!    connection of one process and is never redirected, so no other connection can receive the command.
//! 2. The claimant's relay appends a `Take`. It delivers the command only if the take was stored before the offer
//!    expired and came back promptly. A relay that wakes from a pause therefore delivers nothing stale.
//! 3. It appends `Settled`, ahead of any reply that it reads from the claimant.
//!
//! Expiry uses the stream's timestamps, which both relays see alike. If an offer expires without a take, the sender
//! learns that the command was not delivered. If the result does not arrive, it learns that the outcome is unknown.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::ClusterContext;
use super::claims::{ClaimHolder, ClaimTable};
use super::record::{ClusterNote, ConnKey, RecordTopic};
use super::stream_writer::StreamWriter;
use crate::engine::service::CoreId;
use crate::ops::metrics::CommandOutcome;
use crate::relay::error::ErrorCode;
use crate::relay::event::{Batch, Event};
use crate::relay::mail::Command;
use crate::relay::mail::claim::PROBED_CLAIMANTS_MAX;
use crate::relay::mail::cluster::{ClusterMail, CommandDeliveryResult, CommandId};
use crate::relay::owner::commands::{NO_CLAIMANT, NOT_ACCEPTED, SEVERAL_CLAIMANTS, TARGET_GONE};

/// How long an offer stays valid.
const OFFER_MS: u64 = 4000;
/// If a take needs longer than this to come back, the command is not delivered.
const TAKE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a sender waits for routing, and then for the result. It exceeds `OFFER_MS` plus `TAKE_TIMEOUT`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) const OUT_OF_SYNC: &str = "this relay is out of sync with the cluster; the command was not delivered";
const EXPIRED: &str = "the relay that the agent is connected to did not respond in time; the command was not delivered";
const UNKNOWN: &str =
    "the relay that the agent is connected to did not confirm the delivery; the command may have been delivered";

#[derive(Clone, Copy)]
enum SendStage {
    Routing,
    Offered { expires_ms: u64 },
    Taken,
}

/// A command from one of this relay's clients.
struct OutgoingCommand {
    core: CoreId,
    command: Box<Command>,
    since: Instant,
    stage: SendStage,
}

/// A command for one of this relay's clients. The entry outlives the offer, so that a repeated offer is ignored.
struct IncomingCommand {
    conn: ConnKey,
    expires_ms: u64,
    /// When the take was queued. `None` once it has come back.
    taking_since: Option<Instant>,
    /// `None` once the command is settled.
    batch: Option<Batch>,
}

pub(super) struct CommandRouter {
    context: Arc<ClusterContext>,
    outgoing: BTreeMap<u64, OutgoingCommand>,
    incoming: HashMap<CommandId, IncomingCommand>,
    number: u64,
    /// The latest timestamp in the stream.
    stream_ms: u64,
}

impl CommandRouter {
    pub(super) fn new(context: Arc<ClusterContext>) -> Self {
        Self { context, outgoing: BTreeMap::new(), incoming: HashMap::new(), number: 0, stream_ms: 0 }
    }

    pub(super) fn advance_stream_time(&mut self, time_ms: u64) {
        self.stream_ms = self.stream_ms.max(time_ms);
    }

    pub(super) const fn stream_time_ms(&self) -> u64 {
        self.stream_ms
    }

    /// Takes a client's command and returns its number.
    pub(super) fn register_outgoing_command(&mut self, core: CoreId, command: Box<Command>) -> u64 {
        self.number += 1;
        self.outgoing
            .insert(self.number, OutgoingCommand { core, command, since: Instant::now(), stage: SendStage::Routing });
        self.number
    }

    /// Offers a command to its one claimant, or refuses it. Returns some of the claimants if there are several.
    pub(super) fn offer_to_claimant_or_refuse<T>(
        &mut self,
        number: u64,
        claims: &ClaimTable,
        writer: &mut StreamWriter<T>,
    ) -> Vec<ClaimHolder> {
        let Some(outgoing) = self.outgoing.get_mut(&number) else { return Vec::new() };
        let event = outgoing.command.batch.event(0);
        let holders: Vec<_> = claims.holders(event.session().unwrap_or_default()).take(PROBED_CLAIMANTS_MAX).collect();

        match holders[..] {
            [] => self.reply_to_sender(number, Err((ErrorCode::NoRoute, NO_CLAIMANT))),
            [(to, conn)] => {
                let expires_ms = self.stream_ms + OFFER_MS;
                writer.queue_note(
                    command_topic(&event),
                    &ClusterNote::Offer { number, to, conn, expires_ms },
                    Some(event.raw_text().into()),
                );
                outgoing.since = Instant::now();
                outgoing.stage = SendStage::Offered { expires_ms };
            }
            _ => {
                self.reply_to_sender(number, Err((ErrorCode::Ambiguous, SEVERAL_CLAIMANTS)));
                return holders;
            }
        }
        Vec::new()
    }

    /// Handles an offer to this relay.
    pub(super) fn on_command_offer<T>(
        &mut self,
        command: CommandId,
        conn: ConnKey,
        expires_ms: u64,
        event: Event<'_>,
        writer: &mut StreamWriter<T>,
    ) {
        if self.stream_ms > expires_ms || self.incoming.contains_key(&command) {
            return;
        }
        let mut batch = Batch::default();
        batch.push(event);
        self.incoming.insert(
            command,
            IncomingCommand { conn, expires_ms, taking_since: Some(Instant::now()), batch: Some(batch) },
        );
        writer.queue_note(command_topic(&event), &ClusterNote::Take { command }, None);
    }

    pub(super) fn on_command_taken<T>(&mut self, command: CommandId, writer: &mut StreamWriter<T>) {
        if command.0 == self.context.instance
            && let Some(outgoing) = self.outgoing.get_mut(&command.1)
            && matches!(outgoing.stage, SendStage::Offered { expires_ms } if self.stream_ms <= expires_ms)
        {
            outgoing.stage = SendStage::Taken;
        }
        let Some(incoming) = self.incoming.get_mut(&command) else { return };
        let (Some(since), Some(batch)) = (incoming.taking_since.take(), &incoming.batch) else { return };
        if self.stream_ms <= incoming.expires_ms && since.elapsed() <= TAKE_TIMEOUT {
            let (core, conn) = incoming.conn.core_and_conn_id();
            self.context.send_notice_to_core(core, ClusterMail::Handover(command, conn, batch.clone()));
        } else {
            self.report_outcome(command, CommandDeliveryResult::Expired, writer);
        }
    }

    /// Reports the outcome of a command that was offered to this relay.
    pub(super) fn report_outcome<T>(
        &mut self,
        command: CommandId,
        result: CommandDeliveryResult,
        writer: &mut StreamWriter<T>,
    ) {
        let Some(incoming) = self.incoming.get_mut(&command) else { return };
        let Some(batch) = incoming.batch.take() else { return };
        let event = batch.event(0);
        let attachment = (result == CommandDeliveryResult::Delivered).then(|| event.raw_text().into());
        writer.queue_note(
            command_topic(&event),
            &ClusterNote::Settled { command, conn: incoming.conn, result },
            attachment,
        );
    }

    pub(super) fn on_outcome(&mut self, (sender, number): CommandId, result: CommandDeliveryResult) {
        let result = match result {
            _ if sender != self.context.instance => return,
            CommandDeliveryResult::Delivered => Ok(()),
            CommandDeliveryResult::Unsupported => Err((ErrorCode::Unsupported, NOT_ACCEPTED)),
            CommandDeliveryResult::Disconnected => Err((ErrorCode::NoRoute, TARGET_GONE)),
            CommandDeliveryResult::Expired => Err((ErrorCode::NoRoute, EXPIRED)),
        };
        self.reply_to_sender(number, result);
    }

    /// Handles a gap in the stream, which may have hidden the take of any offer.
    pub(super) fn on_stream_gap(&mut self) {
        for outgoing in
            self.outgoing.values_mut().filter(|outgoing| matches!(outgoing.stage, SendStage::Offered { .. }))
        {
            outgoing.stage = SendStage::Taken;
        }
    }

    /// Fails the commands that have timed out, and removes expired offers that are settled.
    pub(super) fn expire_commands_and_offers(&mut self) {
        self.incoming.retain(|_, incoming| incoming.batch.is_some() || self.stream_ms <= incoming.expires_ms);
        let overdue = self.outgoing.iter().filter_map(|(&number, outgoing)| match outgoing.stage {
            SendStage::Offered { expires_ms } if self.stream_ms > expires_ms => Some((number, EXPIRED)),
            _ if outgoing.since.elapsed() < ANSWER_TIMEOUT => None,
            SendStage::Routing => Some((number, OUT_OF_SYNC)),
            SendStage::Offered { .. } | SendStage::Taken => Some((number, UNKNOWN)),
        });
        for (number, detail) in overdue.collect::<Vec<_>>() {
            self.reply_to_sender(number, Err((ErrorCode::NoRoute, detail)));
        }
    }

    pub(super) fn reply_to_sender(&mut self, number: u64, result: Result<(), (ErrorCode, &'static str)>) {
        let Some(OutgoingCommand { core, command, .. }) = self.outgoing.remove(&number) else { return };
        self.context.metrics.commands.increment(match result {
            Ok(()) => CommandOutcome::Routed,
            Err((ErrorCode::Ambiguous, _)) => CommandOutcome::Ambiguous,
            Err((ErrorCode::Unsupported, _)) => CommandOutcome::Unsupported,
            Err(_) => CommandOutcome::NoRoute,
        });
        let error = result.err().map(|(code, detail)| (command.batch.event(0).id().into(), code, detail));
        self.context.send_notice_to_core(core, ClusterMail::CommandAnswer(command.sender, error));
    }
}

fn command_topic(command: &Event<'_>) -> RecordTopic {
    RecordTopic::for_session(command.session().unwrap_or_default())
}
