//! Sends and dispatches the messages between the relay's components, on this core and across cores.
//!
//! Invariants:
//! - Messages for the fan-out ([`RelayMail::is_for_fanout`]) are handled in order, even if that takes several event loop
//!   iterations.
//! - A WebSocket that waits for a reply is resumed only after the reply has been queued.

pub(crate) mod cluster;

use std::collections::BTreeSet;

use crate::engine::service::{ConnId, CoreId, Mail, Outbox, Post};
use crate::ops::metrics::EvictionCause;
use crate::protocol::shares::ACTIVITY;
use crate::protocol::transport_binding::sse_response_start;

use crate::relay::error::ErrorCode;
use crate::relay::fanout::consumers::SubscriptionSpec;
use crate::relay::fanout::live_delivery::FanoutProgress;
use crate::relay::fanout::registration::RequiredOwners;
use crate::relay::frames::message;
use crate::relay::ingest::session_cap::{DeferredReply, PendingEvictions, SessionCapAction};
use crate::relay::ingest::store_failed_response;
use crate::relay::mail::archive::ArchiveResponse;
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::replay_page::PageRequester;
use crate::relay::mail::{BatchReceipt, OwnerInput, RelayMail};
use crate::relay::{Relay, owner};

/// Maximum evictions and responses per event loop iteration for the session limit.
const EVICTION_STEPS_PER_ITERATION: usize = 512;

impl Relay {
    /// Sends all queued outgoing messages in order. A message to this core is received at once.
    pub(super) fn send_outgoing_mail(&mut self, out: &mut dyn Post<RelayMail>) {
        while let Some((to, mut mail)) = self.sent.pop_front() {
            if self.cluster.is_some() {
                let Some(local) = self.divert_mail_to_cluster(to, mail) else { continue };
                mail = local;
            }
            match &mail {
                _ if to == self.core => self.receive_mail(out, to, mail),
                RelayMail::Owner(OwnerInput::Events(_)) => out.mail_ingest(to, mail),
                // These need no capacity check: they are replies, withdrawals, at most one commit request per batch, or
                // requests of which a connection has only one in flight.
                RelayMail::Owner(_) => out.mail_ingest_reserved(to, mail),
                answer if answer.is_answer() => out.mail_fanout_reserved(to, mail),
                _ => out.mail_fanout(to, mail),
            }
        }
    }

    /// Sends the events that WebSocket clients have published to their owners.
    pub(super) fn flush_websocket_events(&mut self, out: &mut dyn Post<RelayMail>) {
        self.queue_websocket_events(out.outbox());
        self.send_outgoing_mail(out);
    }

    /// Adds the events that WebSocket clients have published to the outgoing messages.
    #[inline]
    fn queue_websocket_events(&mut self, out: &mut dyn Outbox) {
        let sent = &mut self.sent;
        let mut bytes = 0;
        self.ingest.flush_websocket_events(&self.shared, &mut |to, input| {
            bytes += input.event_bytes();
            sent.push_back((to, RelayMail::Owner(input)));
        });
        if bytes > 0 && self.store().admits_events_when_sent() {
            out.admitted(ACTIVITY.group, bytes);
        }
    }

    /// Receives a message from any core. A message for the fan-out is queued after earlier ones.
    pub(super) fn receive_mail(&mut self, out: &mut dyn Post<RelayMail>, from: CoreId, mail: RelayMail) {
        if mail.is_for_fanout() {
            self.inflow.push(from, mail);
            self.process_fanout_queue(out);
        } else {
            self.dispatch_mail(out, from, mail);
        }
    }

    /// Handles queued messages for the fan-out until this iteration's budget is spent.
    pub(super) fn process_fanout_queue(&mut self, out: &mut dyn Post<RelayMail>) {
        while let Some((from, mail, slice)) = self.inflow.take() {
            let bytes = mail.weight();
            match mail {
                RelayMail::Fanout(fanout)
                    if bytes >= self.shared.budgets.large_bytes && !self.fanout.continue_redaction(&fanout) =>
                {
                    self.inflow.put_back_and_end_iteration(from, RelayMail::Fanout(fanout));
                    return;
                }
                RelayMail::Fanout(fanout) => {
                    if self.fanout.deliver_batch(out.outbox(), &fanout, slice) == FanoutProgress::Partial {
                        self.inflow.put_back(from, RelayMail::Fanout(fanout));
                        return;
                    }
                    self.inflow.finish_message();
                }
                mail => {
                    if let RelayMail::Page(page) = &mail {
                        slice.spend(page.items.len());
                    }
                    self.dispatch_mail(out, from, mail);
                }
            }

            self.inflow.record_processed_bytes(bytes);
        }
    }

    fn dispatch_mail(&mut self, out: &mut dyn Post<RelayMail>, from: CoreId, mail: RelayMail) {
        match mail {
            RelayMail::Owner(input) => self.owner.push(from, input),
            RelayMail::Fanout(_) => {
                debug_assert!(false, "fan-out messages must be processed in slices, not dispatched")
            }
            RelayMail::Admitted { receipt, owed } => match self.ingest.on_batch_acknowledged(from, receipt, owed) {
                // A POST that requires no eviction does not wait for the evictions of others.
                Some(PendingEvictions { owed: 0, answer: Some(answer) }) => self.send_reply(out.outbox(), answer),
                Some(evictions) => self.session_cap.push(evictions),
                None => {}
            },
            RelayMail::Registered { sub, arrival } => {
                self.fanout.on_subscription_registered(from, sub, arrival);
                self.confirm_subscriptions(out.outbox());
            }
            RelayMail::Page(page) => match page.requester {
                PageRequester::Subscription(sub) => {
                    let work =
                        self.fanout.on_page(out.outbox(), &mut self.sent, &mut self.replay_parser, from, sub, *page);
                    self.inflow.spend(work);
                }
                PageRequester::History(number) => {
                    self.histories.on_page(out.outbox(), &mut self.sent, from, number, *page)
                }
            },
            RelayMail::Handover { token, target, command } => {
                let taken = !command.is_empty() && self.fanout.push_command(out.outbox(), target, &command.event(0));
                self.sent.push_back((from, RelayMail::Owner(OwnerInput::HandedOver { token, taken })));
            }
            RelayMail::CommandAnswer { conn, refused, owed } => {
                self.ingest.on_command_admitted(owed);
                self.on_command_outcome(out.outbox(), conn, refused);
            }
            RelayMail::Evict { tick, cause } => {
                let done = self.owner.evict_session_if_still_oldest(tick, cause);
                self.sent.push_back((from, RelayMail::EvictAnswered { cause, done }));
            }
            RelayMail::EvictAnswered { cause: EvictionCause::Bytes, .. } => self.owner.on_eviction_response(),
            RelayMail::EvictAnswered { cause: EvictionCause::Sessions, done } => {
                self.session_cap.on_eviction_result(&self.shared, done);
            }
            RelayMail::Notice(notice) => self.on_notice(out.outbox(), from, *notice),
            RelayMail::Gather(query) => self.lists.on_list_part_request(from, query),
            RelayMail::Gathered(part) => {
                if let Some(answer) = self.lists.on_part(&mut self.sent, part, out.out().now()) {
                    self.send_reply(out.outbox(), answer);
                }
            }
        }
    }

    fn on_notice(&mut self, out: &mut dyn Outbox, from: CoreId, notice: RelayNotice) {
        match notice {
            RelayNotice::Cluster(mail) => self.on_cluster_mail(out, mail),
            RelayNotice::Archive(mail) => self.on_archive_mail(mail),
            RelayNotice::ArchivePage(consumer_core, page) => {
                owner::send_page(&self.shared, &mut self.sent, consumer_core, page)
            }
            RelayNotice::PageFailed(requester) => self.on_page_failure(out, requester),
            RelayNotice::Expired(arrival, removal) => self.owner.push(from, OwnerInput::Expire(arrival, removal)),
            RelayNotice::Unstored(receipt) => self.on_batch_not_stored(out, from, receipt),
            RelayNotice::Erased(erasure) => self.erasures.on_erased(out, &mut self.sent, &self.shared, erasure),
            RelayNotice::SearchKeys(request) => self.store().search_keys(self.core, self.owner.directory(), request),
            RelayNotice::ClaimsLapsed(offer) => self.on_claim_offer(out, offer),
            RelayNotice::Probe(conn) => self.probe_claimant_liveness(out, conn),
            RelayNotice::Contest(conn) => self.probe_claimant_after_rival_publish(out, conn),
            RelayNotice::Arrival(arrival) => self.fanout.on_heartbeat_response(out.now(), from, arrival),
        }
    }

    /// Tells a client to retry, because its page could not be read.
    #[cold]
    fn on_page_failure(&mut self, out: &mut dyn Outbox, requester: PageRequester) {
        match requester {
            PageRequester::History(number) => {
                if let Some(conn) = self.histories.abandon_failed_request(number) {
                    out.respond(conn, self.store().read_failure_response());
                }
            }
            PageRequester::Subscription(sub) => {
                if let Some(conn) = self.fanout.subscriptions().get(sub).map(|subscription| subscription.conn()) {
                    self.fanout.close_gracefully(out, conn);
                }
                self.fanout.abandon_page_request(out, &mut self.sent, sub);
            }
        }
    }

    /// Evicts sessions to enforce `AEP_MAX_SESSIONS`, and sends the responses that waited for those evictions.
    pub(super) fn enforce_session_limit(&mut self, out: &mut dyn Post<RelayMail>) {
        while let Some(evictions) = self.ingest.pop_ready_evictions_or_reply() {
            self.session_cap.push(evictions);
        }
        for _ in 0..EVICTION_STEPS_PER_ITERATION {
            match self.session_cap.next_action(&self.shared) {
                Some(SessionCapAction::Evict(core, tick)) if core == self.core => {
                    let done = self.owner.evict_session_if_still_oldest(tick, EvictionCause::Sessions);
                    self.session_cap.on_eviction_result(&self.shared, done);
                }
                Some(SessionCapAction::Evict(core, tick)) => {
                    self.sent.push_back((core, RelayMail::Evict { tick, cause: EvictionCause::Sessions }));
                }
                Some(SessionCapAction::Answer(answer)) => self.send_reply(out.outbox(), answer),
                None => return,
            }
        }
    }

    fn send_reply(&mut self, out: &mut dyn Outbox, answer: DeferredReply) {
        match answer {
            DeferredReply::Response(conn, response) => out.respond(conn, response),
            DeferredReply::Accepted(conns) => conns.iter().for_each(|conn| out.respond_with(*conn, &self.accepted_one)),
            DeferredReply::Windowed(conn, frame) => {
                let is_open = self.fanout.push_frame(out, conn, &frame);
                self.flow.on_reply_sent(out, &self.shared, conn, &frame, is_open);
                self.clients.on_reply_finished();
            }
            DeferredReply::Frame(conn, frame) => {
                self.fanout.push_frame(out, conn, &frame);
                self.resume_reading_after_reply(out, conn);
            }
        }
    }

    /// Resumes reading from a WebSocket if it was waiting for the reply that has just been queued, unless it must
    /// now wait for its replays.
    fn resume_reading_after_reply(&mut self, out: &mut dyn Outbox, conn: ConnId) {
        if self.clients.take_awaiting_reply(conn) && !self.fanout.pause_if_replay_memory_high(conn) {
            out.resume(conn);
        }
    }

    /// Registers a subscription with the owners that must confirm it.
    fn register_subscription(&mut self, out: &mut dyn Outbox, conn: ConnId, spec: SubscriptionSpec) {
        // On a WebSocket, `subscribed` follows the buffering of the client's own events, and the earlier events of its
        // other subscriptions. Those events can be at any owner.
        let follows_events = self.clients.get(conn).is_some_and(|client| client.published)
            || !self.fanout.subscriptions().for_connection(conn).is_empty();
        let required = if follows_events {
            RequiredOwners::All
        } else {
            self.store().owners_required_to_subscribe(spec.uses_cursors())
        };
        self.fanout.subscribe(out, &mut self.sent, conn, spec, self.owner.timeline(), required);
    }

    /// Confirms the subscriptions that their owners have registered, and starts delivery.
    fn confirm_subscriptions(&mut self, out: &mut dyn Outbox) {
        while let Some(sub) = self.fanout.take_registered_subscription() {
            let Some(subscription) = self.fanout.subscriptions().get(sub) else { continue };
            let conn = subscription.conn();
            match subscription.id() {
                Some(id) => {
                    let subscribed = message::encode_subscribed(id, subscription.warnings());
                    self.fanout.push_frame(out, conn, &subscribed);
                }
                None => {
                    let interval = self.shared.limits.heartbeat_interval;
                    let consumer = self.fanout.subscriptions().consumer(conn);
                    let uses_cursors = consumer.is_some_and(|consumer| consumer.uses_cursors());
                    // Some libraries report an empty event for a comment that a blank line follows. A stream without
                    // cursors has that line only to match the reference relay.
                    let heartbeat: &[u8] = if uses_cursors { b": ping\n" } else { b": ping\n\n" };
                    out.open_event_stream(conn, sse_response_start(ACTIVITY.group, heartbeat, interval));
                }
            }
            self.fanout.begin_delivery(out, &mut self.sent, sub);
            self.resume_reading_after_reply(out, conn);
        }
    }

    /// Passes the history thread's answer to the owner. On a slow disk, a WebSocket's command or subscription can wait
    /// for the answer to its earlier events.
    #[inline(never)]
    fn on_archive_mail(&mut self, mail: ArchiveResponse) {
        match mail {
            ArchiveResponse::Written(batches) => {
                batches.into_iter().for_each(|batch| self.owner.on_archive_response(OwnerInput::Events(batch)));
            }
            ArchiveResponse::NotWritten(batches) => {
                batches.into_iter().for_each(|batch| self.owner.on_archive_response(OwnerInput::Unstored(batch)));
            }
            ArchiveResponse::Erased(erasure) => self.owner.on_archive_response(OwnerInput::Erase(erasure)),
        }
    }

    /// Handles an owner's notice that it will acknowledge a batch without having stored it.
    ///
    /// One write holds many clients' events, so a failed write refuses them all. The relay closes their connections and
    /// drops their later events.
    #[cold]
    fn on_batch_not_stored(&mut self, out: &mut dyn Outbox, owner: CoreId, receipt: BatchReceipt) {
        if let BatchReceipt::Post(job) = receipt {
            for conn in self.ingest.fail_post(job, owner) {
                out.respond(conn, store_failed_response());
            }
            return;
        }

        // If the current chain is intact, the batch's publishers were disconnected when its own chain was replaced.
        if self.ingest.is_websocket_chain_broken() {
            // Otherwise the acknowledgement that follows would release pongs that confirm the dropped events.
            self.disconnect_unconfirmed_publishers(out);

            // The events that were read before the disconnect belong to the broken chain.
            self.queue_websocket_events(out);
            self.ingest.start_websocket_chain();
        }
    }

    /// Makes every client with unconfirmed events reconnect, because more batches of the broken chain may fail.
    fn disconnect_unconfirmed_publishers(&mut self, out: &mut dyn Outbox) {
        let clients = self.clients.all().iter();
        let unconfirmed = clients
            .filter(|(conn, client)| client.published || client.awaiting || self.flow.has_pending_replies(*conn));
        let conns: BTreeSet<ConnId> = unconfirmed.map(|(conn, _)| conn).collect();

        self.fanout.flush_delivery_classes(out);
        conns.iter().for_each(|conn| self.fanout.close_gracefully(out, *conn));
        self.flow.drop_deferred_messages(out, &self.clients, &conns);
    }

    /// Reports a command's outcome to its sender. `refused` has the command's id and its error.
    #[inline(never)]
    fn on_command_outcome(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        refused: Option<(Box<str>, ErrorCode, &'static str)>,
    ) {
        let Some(mut post) = self.commands.take_post(conn) else {
            if let Some((id, code, detail)) = refused {
                self.fanout.push_frame(out, conn, &message::encode_event_error(Some(&id), code, detail));
            }
            return self.resume_reading_after_reply(out, conn);
        };

        post.record_outcome(refused.map(|(_, code, detail)| (code, detail)));

        // The client may have left. The engine limits such POSTs, and thereby their commands in flight.
        self.commands.continue_post(out, &self.shared, &self.metrics, conn, post);
    }
}
