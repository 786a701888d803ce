//! The phases of an event loop iteration, in the order in which `Relay::on_iteration` runs them.
//!
//! A large event takes milliseconds to parse, buffer or deliver, so once an iteration has handled one, it skips the
//! remaining parsing and buffering.

use crate::engine::service::{Admits, Post};
use crate::relay::ingest::{PARSE_BYTES_PER_ITERATION, PostParseOutcome, backpressure};
use crate::relay::mail::RelayMail;
use crate::relay::replay::large_pages::LARGE_PAGE_POLL_INTERVAL;
use crate::relay::{Relay, ingest};

impl Relay {
    pub(super) fn parse_input(&mut self, out: &mut dyn Post<RelayMail>) {
        let mut budget = PARSE_BYTES_PER_ITERATION;
        while self.flow.has_deferred_messages() && !self.inflow.has_processed_large_item() && budget > 0 {
            self.parse_deferred_message(out, &mut budget);
        }
        if self.ingest.has_posts_to_parse() && !self.inflow.has_processed_large_item() {
            self.parse_posts(out);
        }
    }

    /// Parses this iteration's share of the POST bodies, and responds to those that are invalid or empty.
    #[inline(never)]
    fn parse_posts(&mut self, out: &mut dyn Post<RelayMail>) {
        let store = self.owner.store();
        let may_merge = |owner| {
            store.accepts_merged_posts() && backpressure::owner_admission_level(out, owner) == Admits::Everything
        };
        let client_of = |conn| out.out().client_report(conn);
        let PostParseOutcome { refused, empty, largest } =
            self.ingest.parse_posts(&self.shared, store, &mut self.parser, &may_merge, &client_of);
        let out = out.outbox();
        self.inflow.record_processed_bytes(largest);
        while let Some(body) = self.ingest.take_parsed_body() {
            out.recycle_body(body);
        }
        for conn in empty {
            out.respond(conn, ingest::accepted_response(0));
        }
        for (conn, code, response) in refused {
            if let Some(code) = code {
                self.metrics.rejected.increment(code.into());
            }
            out.respond(conn, response);
        }
    }

    /// Sends subscriptions, events, commands and queries to the cores that handle them.
    pub(super) fn send_requests_to_owners(&mut self, out: &mut dyn Post<RelayMail>) {
        // Subscriptions must reach the owners before events that were read after them.
        self.send_outgoing_mail(out);
        if self.ingest.has_batches_to_send() {
            self.send_post_batches(out);
        }
        self.flush_websocket_events(out);
        while let Some((conn, post)) = self.ingest.pop_command_post() {
            self.commands.continue_post(out.outbox(), &self.shared, &self.metrics, conn, post);
        }
        // Commands follow the events, because an event may make the claim that routes a command.
        if self.commands.has_unsent() {
            self.commands.flush(&mut self.sent);
        }
        let subscriptions =
            |conn| self.fanout.subscriptions().consumer(conn).map_or(0, |consumer| consumer.subscriptions().len());
        self.lists.advance_list_requests(&mut self.sent, &self.clients, &subscriptions);
        if self.histories.can_start_request() {
            self.histories.start_waiting_requests(
                out.outbox(),
                &mut self.sent,
                &self.shared.owners,
                self.owner.timeline(),
            );
        }
        self.send_outgoing_mail(out);
    }

    /// Lets the owner handle its inputs, and sends the resulting events and replies, also to this core's fan-out.
    pub(super) fn process_owner_inputs(&mut self, out: &mut dyn Post<RelayMail>) {
        let now = out.out().now();
        if !self.inflow.has_processed_large_item() {
            self.owner.set_time(now, out.out().time_of_day());
            let largest = self.owner.run(&mut self.replay_parser, &mut self.sent);
            self.inflow.record_processed_bytes(largest);
        }
        if self.owner.question_maintenance_deadline().is_some_and(|due| due.is_due(now)) {
            self.owner.maintain_questions(out.out());
        }
        self.send_outgoing_mail(out);
    }

    /// Queues the classes' pending frames, and then the heartbeats, whose cursors must not overtake those frames.
    pub(super) fn flush_consumers(&mut self, out: &mut dyn Post<RelayMail>) {
        self.fanout.flush_delivery_classes(out.outbox());
        self.fanout.send_heartbeats(out.outbox(), &mut self.sent);
    }

    /// Withdraws the claims of disconnected clients, and enforces the session limit.
    pub(super) fn end_claims_and_enforce_session_limit(&mut self, out: &mut dyn Post<RelayMail>) {
        while let Some(conn) = self.fanout.pop_disconnected_consumer() {
            self.on_client_disconnected(out.out(), conn);
            self.clients.on_disconnecting(conn);
        }
        // A withdrawal must not overtake the event that made the claim.
        self.flush_websocket_events(out);
        if !self.clients.is_idle() {
            self.clients.withdraw_scheduled_claims(&mut self.sent);
        }
        self.enforce_session_limit(out);
        if self.owner.has_evictions_to_report() {
            self.owner.report_evictions(out.out());
        }
        self.send_outgoing_mail(out);
    }

    /// Renews the work budget, reports the backlog, and resumes the parked WebSockets that may publish again.
    pub(super) fn prepare_next_iteration(&mut self, out: &mut dyn Post<RelayMail>) {
        // The budget is renewed here because `on_mail` already spends from it before the next `on_iteration`.
        self.inflow.begin_iteration();
        self.fanout.renew_ending_budget();
        self.report_backlog(out.outbox());
        self.resume_parked_websockets(out);
        self.paused_reads_check_at =
            self.owner.has_paused_reads().then(|| out.out().now().after(LARGE_PAGE_POLL_INTERVAL));

        if self.store().awaits_commit(|| !self.ingest.is_idle()) {
            out.outbox().report_pending_commit();
        }
    }

    /// Returns whether another iteration can make progress without new input.
    pub(super) fn has_runnable_work(&self, out: &dyn Post<RelayMail>) -> bool {
        let has_input =
            !self.inflow.is_empty() || self.flow.has_deferred_messages() || self.ingest.has_posts_to_parse();
        let has_work = self.owner.has_work() || self.session_cap.has_work() || self.histories.can_start_request();
        let has_commands = self.commands.has_unsent() || self.ingest.has_command_posts();
        let has_cleanup = self.fanout.has_ending_subscriptions() || !self.clients.is_idle();
        if has_input || has_work || has_commands || has_cleanup || self.lists.has_work() {
            return true;
        }
        // Blocked publishers are woken only when capacity grows, so continue now if there already is capacity.
        let is_blocked = self.ingest.has_batches_to_send() || self.flow.has_parked_connections();
        is_blocked && self.websocket_admission_level(out) == Admits::Everything
    }
}
