//! The activity relay: a per-core state machine that implements §2–§12 of `docs/reference/protocol-activity.md`.
//!
//! Every core runs three components:
//!
//! - [`ingest`] parses published events and sends them to the core that owns their session.
//! - [`owner`] orders and buffers the events of this core's sessions.
//! - [`fanout`] delivers events to this core's consumers.
//!
//! The components communicate only through a FIFO message queue ([`RelayMailQueue`]), so the same code works whether
//! they are on one core or on different cores. The [`websocket`] module keeps the state of WebSocket clients.
//!
//! Events are kept in memory, in a stored history or in a cluster. [`Store`] holds that choice.
//!
//! This file implements [`Protocol`]. To publish an event, `on_iteration` parses it, sends it to the core that owns its
//! session, buffers it and queues it for consumers. The relay then evicts old sessions if there are too many, and
//! responds with 202.
//!
//! The module does not access sockets, files or the system clock. The gateway handles authentication and CORS.

pub(crate) mod archive;
pub(crate) mod buffer;
pub(crate) mod capture;
mod cell_access;
mod cell_connections;
mod cell_lookup;
mod class_placement;
mod client_commands;
mod command_access;
#[cfg(test)]
mod conformance_tests;
pub(crate) mod cursor;
pub(crate) mod directory;
pub(crate) mod endpoints;
mod erase;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod fanout;
pub(crate) mod filter;
pub(crate) mod frames;
mod history;
mod http_requests;
pub(crate) mod ingest;
mod iteration_phases;
pub(crate) mod lapsed_claims;
pub(crate) mod mail;
pub(crate) mod mail_dispatch;
pub(crate) mod owner;
mod query_warnings;
pub(crate) mod questions;
mod read_rate;
pub(crate) mod replay;
mod session_affinity;
pub(crate) mod shared;
mod sibling_connections;
#[cfg(test)]
mod simulation;
pub(crate) mod stream_params;
mod viewer_counts;
mod viewers;
pub(crate) mod websocket;
mod withheld_keys;

use std::sync::Arc;
use std::time::Duration;

use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, Group, Message, MovedState, Post, Response, Verdict, WebSocketClose,
    WebSocketRules, Work,
};
use crate::limits::Limits;
use crate::ops::cell_report::KeyReport;
use crate::ops::cells::Cell;
use crate::ops::metrics::CoreMetrics;
use crate::protocol::body::BodyKind;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::inbound_queue::{InboundQueue, IterationLimits};
use crate::protocol::principal::{Principal, TokenLapse};
use crate::protocol::routes::Path;
use crate::protocol::shares::ACTIVITY;
use crate::protocol::{Protocol, Refused, Request, SessionRateQuery};
use crate::wire::json::ObjectWriter;
use crate::wire::websocket::close::CloseCode;

use crate::relay::cell_connections::{CellAdmission, CellConnections};
use crate::relay::client_commands::ClientCommands;
use crate::relay::endpoints::ActivityEndpoint;
use crate::relay::erase::{Erasures, UnusedHistoryLink};
use crate::relay::event::Parser;
use crate::relay::history::HistoryRequests;
use crate::relay::ingest::Ingest;
use crate::relay::ingest::allowance::PublishAllowances;
use crate::relay::ingest::session_cap::{PendingEvictions, SessionCap};
pub(crate) use crate::relay::mail::RelayMail;
use crate::relay::mail::{OwnerInput, RelayMailQueue};
use crate::relay::mail_dispatch::cluster::CoreCluster;
use crate::relay::owner::Owner;
use crate::relay::owner::store::Store;
use crate::relay::session_affinity::Affinity;
// Exported for `benches/buffer.rs`.
pub use crate::relay::directory::Directory;
use crate::relay::fanout::Fanout;
use crate::relay::fanout::consumers::REASON_SHUTDOWN;
use crate::relay::fanout::describe;
pub(crate) use crate::relay::shared::Shared;
use crate::relay::websocket::clients::WebSocketClients;
use crate::relay::websocket::flow_control::FlowControl;
use crate::relay::websocket::message_handling;
use crate::relay::websocket::reserve::OperatorReserve;
use crate::relay::websocket::roster::ConnectionLists;

#[cfg(fuzzing)]
pub use {cursor::fuzzing::fuzz_cursor, history::fuzzing::fuzz_history_token};

/// The activity relay of one core.
#[derive(Debug)]
pub(crate) struct Relay {
    core: CoreId,
    shared: Arc<Shared>,
    metrics: Arc<CoreMetrics>,
    websocket_rules: Arc<WebSocketRules>,
    /// Validates incoming events according to `AEP_VALIDATE`.
    parser: Parser,
    /// Reads buffered events. It is always lenient, because they may predate a switch to strict validation.
    replay_parser: Parser,
    affinity: Affinity,
    ingest: Ingest,
    /// The response to a POST of one event.
    accepted_one: Response,
    allowances: PublishAllowances,
    session_cap: SessionCap,
    owner: Owner,
    inflow: InboundQueue<RelayMail>,
    fanout: Fanout,
    clients: WebSocketClients,
    flow: FlowControl,
    reserve: OperatorReserve,
    /// The principal of each connection whose latest request had a scoped token.
    principals: ConnMap<Arc<Principal>>,
    cells: CellConnections,
    lists: ConnectionLists,
    histories: HistoryRequests,
    erasures: Erasures,
    sent: RelayMailQueue,
    commands: ClientCommands,
    /// When to check whether the owner can continue its paused page reads.
    paused_reads_check_at: Option<Deadline>,
    /// This core's traffic to and from the cluster thread. `None` outside a cluster, and while `poll_cluster` runs.
    cluster: Option<Box<CoreCluster>>,
}

impl Relay {
    /// Creates the relay for `core`.
    #[must_use]
    pub(crate) fn new(core: CoreId, shared: Arc<Shared>, metrics: Arc<CoreMetrics>) -> Self {
        let pace =
            IterationLimits { work_per_iteration: shared.budgets.fanout_work, large_bytes: shared.budgets.large_bytes };
        Self {
            core,
            websocket_rules: Arc::new(endpoints::websocket_rules(&shared.limits)),
            parser: Parser::with_strictness(shared.fingerprinter.clone(), shared.limits.strict_validation),
            replay_parser: Parser::lenient(shared.fingerprinter.clone()),
            affinity: Affinity::new(core, shared.owners.cores() > 1),
            ingest: Ingest::new(core, shared.owners.cores()),
            accepted_one: ingest::accepted_response(1),
            allowances: PublishAllowances::new(shared.limits.allowance_bytes()),
            session_cap: SessionCap::default(),
            owner: Owner::new(core, Arc::clone(&shared), Arc::clone(&metrics)),
            inflow: InboundQueue::new(pace),
            fanout: Fanout::new(core, Arc::clone(&shared), Arc::clone(&metrics)),
            clients: WebSocketClients::new(Arc::clone(&shared), Arc::clone(&metrics)),
            flow: FlowControl::default(),
            reserve: OperatorReserve::default(),
            lists: ConnectionLists::new(Arc::clone(&shared)),
            histories: HistoryRequests::default(),
            erasures: Erasures::default(),
            sent: RelayMailQueue::new(),
            commands: ClientCommands::default(),
            principals: ConnMap::default(),
            cells: CellConnections::default(),
            paused_reads_check_at: None,
            cluster: None,
            metrics,
            shared,
        }
    }

    /// Returns this core's session owner, to restore or save a snapshot.
    pub(crate) fn owner_mut(&mut self) -> &mut Owner {
        &mut self.owner
    }

    /// Replaces each operator timeout with the result of `lookup` for its name and its default.
    pub(crate) fn override_operator_timeouts(&mut self, lookup: fn(&str, Duration) -> Duration) {
        self.reserve.override_timeouts(lookup);
    }

    /// Makes an erasure succeed only if the unused history does not have the session.
    pub(crate) fn attach_unused_history(&mut self, link: UnusedHistoryLink) {
        self.erasures.attach_unused_history(link);
    }

    fn replace_shared_state(&mut self, shared: Arc<Shared>) {
        self.owner.reload(&shared);
        self.fanout.reload(&shared);
        self.clients.reload(&shared);
        self.lists.reload(&shared);
        self.shared = shared;
    }

    fn store(&self) -> &Store {
        self.owner.store()
    }
}

impl Protocol for Relay {
    type Mail = RelayMail;
    type Endpoint = ActivityEndpoint;
    const GROUP: Group = ACTIVITY.group;
    const ENFORCES_GRANTS: bool = true;

    // ── Called by the gateway ──

    fn paths(&self) -> &'static [Path<ActivityEndpoint>] {
        endpoints::PATHS
    }

    fn on_request(
        &mut self,
        out: &mut dyn Post<RelayMail>,
        conn: ConnId,
        endpoint: ActivityEndpoint,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict {
        if let Err(response) = cell_access::check_request(&self.shared, endpoint, request, principal.map(Arc::as_ref)) {
            return Verdict::Respond(response);
        }
        if let (Some(cell), ActivityEndpoint::Stream | ActivityEndpoint::Socket) = (&self.shared.cell, endpoint) {
            let admission = CellAdmission { routed_key: cell_access::routed_key(request), cell: Arc::clone(cell) };
            self.cells.add(conn, admission, cell);
        }

        let Some(principal) = principal else {
            self.principals.remove(conn);
            return self.serve_http_request(out, conn, endpoint, request, None);
        };
        if let Some(refused) = endpoints::refusal_if_grant_missing(endpoint, principal) {
            return Verdict::Respond(self.access_refusal(refused));
        }
        self.principals.insert(conn, Arc::clone(principal));
        self.serve_http_request(out, conn, endpoint, request, Some(principal))
    }

    fn refusal(&self, refused: Refused) -> Response {
        endpoints::reject_request(&self.metrics, refused)
    }

    fn health(&self, members: &mut ObjectWriter) {
        self.shared.write_status_counts_json(members);
    }

    fn describe(&self, conn: ConnId, members: &mut ObjectWriter, in_full: bool) {
        if let Some(client) = self.clients.get(conn) {
            client.describe(members);
        }
        if let Some(consumer) = self.fanout.subscriptions().consumer(conn) {
            members.number("subscriptions", consumer.subscriptions().len() as u64);
            if in_full {
                members.raw("subscribed", &describe::subscriptions_json(self.fanout.consumers(), conn));
            }
        }
    }

    fn find_named_session<'a>(&'a self, conn: ConnId, text: &'a str, compared: &mut usize) -> Option<&'a str> {
        describe::find_followed_session(self.fanout.consumers(), conn, text, compared).or_else(|| {
            let claimed = self.clients.get(conn)?.claimed_sessions();
            claimed.inspect(|_| *compared += 1).find(|name| name.contains(text))
        })
    }

    fn sessions(&self, count_max: usize, take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {
        self.owner.list_sessions(count_max, take);
    }

    fn busiest_sessions(&self, query: &SessionRateQuery<'_>, now: Now, take: &mut dyn FnMut(u64, Vec<u8>)) -> bool {
        self.owner.list_busiest_sessions(query, now, take)
    }

    fn session(&self, name: &str) -> Option<Vec<u8>> {
        self.owner.describe_session(name)
    }

    fn dismiss(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        self.fanout.close_gracefully(out.outbox(), conn);
    }

    fn on_token_lapse(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId, lapse: TokenLapse) {
        self.fanout.close_for_lapsed_token(out.outbox(), conn, lapse);
    }

    fn next_deadline(&self) -> Option<Deadline> {
        Deadline::earliest([
            self.allowances.retry_deadline(),
            self.fanout.next_deadline(),
            self.owner.question_maintenance_deadline(),
            self.owner.abandoned_sweep_deadline(),
            self.paused_reads_check_at,
            self.cells.next_deadline(),
            self.cluster.as_deref().and_then(CoreCluster::next_deadline),
        ])
    }

    fn on_reload(&mut self, limits: &Limits, control: bool) {
        let shared = Arc::new(self.shared.reloaded(limits, control));
        self.websocket_rules = Arc::new(endpoints::websocket_rules(limits));
        self.parser = Parser::with_strictness(shared.fingerprinter.clone(), limits.strict_validation);
        // A lower session limit requires evictions now. Every core schedules them, because a core that still uses the
        // old limit schedules none for the sessions that it creates.
        self.session_cap
            .push(PendingEvictions { owed: shared.sessions().saturating_sub(limits.sessions_max), answer: None });
        // A delay that was computed from the previous rates may be far too long now.
        self.flow.end_all_throttling();
        self.replace_shared_state(shared);
    }

    fn set_cell(&mut self, cell: &Arc<Cell>) {
        if !self.shared.cell.as_ref().is_some_and(|current| Arc::ptr_eq(current, cell)) {
            self.replace_shared_state(Arc::new(Shared { cell: Some(Arc::clone(cell)), ..Shared::clone(&self.shared) }));
            self.shared.counts.cell_status.set_cell(cell);
            self.cells.on_new_map();
        }
    }

    fn report_key(&self, key: &str, principal: Option<&Principal>) -> Option<KeyReport> {
        self.build_key_report(key, principal)
    }

    // ── Called by the engine ──

    fn on_body(&mut self, _out: &mut dyn Post<RelayMail>, conn: ConnId, tag: u32, body: Vec<u8>) {
        let kind = BodyKind::from_body_callback_tag(tag);
        self.ingest.begin_post(conn, kind, body, self.principals.get(conn).cloned(), self.commands.policy(conn));
    }

    fn on_message(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId, message: Message<'_>) -> Flow {
        self.handle_message(out, conn, message)
    }

    fn on_alarm(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        if self.clients.get(conn).is_some_and(|client| client.hello.is_none()) {
            message_handling::reject_hello(out.outbox(), conn, message_handling::HELLO_TIMEOUT);
        } else {
            self.flow.end_throttling(conn);
            self.check_client_silence(out, conn);
            self.reserve.check_timeout(out.outbox(), &self.shared, &self.metrics, &self.fanout, conn);
        }
    }

    fn on_drained(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        self.fanout.on_write_queue_drained(out.outbox(), &mut self.sent, conn);
    }

    fn on_overflow(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) {
        self.fanout.disconnect_slow_consumer(out.outbox(), conn);
    }

    fn on_gone(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId, _ending: Ending) {
        self.lists.cancel_request(conn);
        self.histories.remove_connection(conn);
        self.fanout.remove_consumer(out.outbox(), &mut self.sent, conn);
        self.on_client_disconnected(out.out(), conn);
        self.announce_disconnect(conn);
        self.clients.on_closed(conn);
        self.affinity.remove_connection(conn);
        self.commands.remove_connection(conn);
        self.reserve.release_slot(&self.shared, conn);
        if self.flow.remove_connection(conn) {
            self.report_dropped_throttled_event(out.out(), conn);
        }
        self.principals.remove(conn);
        self.cells.remove(conn);
        if let Some(cluster) = &mut self.cluster {
            cluster.on_connection_closed(conn);
        }
    }

    fn on_move_out(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId) -> MovedState {
        self.detach_connection(out.outbox(), conn)
    }

    fn on_move_in(&mut self, out: &mut dyn Post<RelayMail>, conn: ConnId, state: MovedState) {
        self.adopt_connection(out.out(), conn, state);
    }

    fn on_drain(&mut self, out: &mut dyn Post<RelayMail>) {
        self.flow.end_all_throttling();
        self.owner.push(self.core, OwnerInput::CommitNow);
        self.commands.on_drain();
        self.fanout.on_drain(out.outbox(), &mut self.sent);
        if let Some(cluster) = &mut self.cluster {
            cluster.on_drain();
        }
    }

    fn on_mail(&mut self, out: &mut dyn Post<RelayMail>, from: CoreId, mail: RelayMail) {
        self.receive_mail(out, from, mail);
        self.report_backlog(out.outbox());
    }

    /// Runs the phases of one event loop iteration. They follow the path of an event, so that a small event whose owner
    /// is this core is parsed, buffered, delivered and acknowledged within one iteration.
    fn on_iteration(&mut self, out: &mut dyn Post<RelayMail>) -> Work {
        self.allowances.begin_iteration();
        // First, so that an outage refuses waiting POSTs before more of their batches are sent.
        let cluster_has_work = self.cluster.is_some() && self.poll_cluster(out) == Work::Left;
        // Queued deliveries get the budget before new input does, because a large one can start only on a full budget.
        self.process_fanout_queue(out);
        self.parse_input(out);
        if self.fanout.has_ending_subscriptions() {
            self.fanout.continue_ending(out.outbox(), &mut self.sent);
        }
        self.fanout.continue_paused_replays(out.outbox(), &mut self.sent);
        // Before the owner runs, so that it handles this core's own requests in this iteration.
        self.send_requests_to_owners(out);
        self.process_owner_inputs(out);
        // After the last fan-out of this iteration, so that each class member gets its frames in one push.
        self.flush_consumers(out);
        if self.cells.next_deadline().is_some_and(|due| due.is_due(out.out().now())) {
            self.continue_applying_cell_map(out.outbox());
        }
        // After the flush, which may disconnect slow consumers, and after the owner has acknowledged its batches.
        self.end_claims_and_enforce_session_limit(out);
        // Last, because the backlog and the backpressure depend on all the work above.
        self.prepare_next_iteration(out);
        if cluster_has_work || self.has_runnable_work(out) { Work::Left } else { Work::Idle }
    }

    fn identity(&self, conn: ConnId) -> ClientIdentity {
        let hello = self.clients.get(conn).and_then(|client| client.hello.as_ref());
        ClientIdentity {
            agent: hello.and_then(|hello| hello.agent_name_for_log()),
            filter: describe::first_filter_excerpt(self.fanout.consumers(), conn),
        }
    }

    fn is_quiescent(&self) -> bool {
        self.ingest.is_idle()
            && self.session_cap.is_idle()
            && self.owner.is_idle()
            && self.inflow.is_empty()
            && self.lists.is_idle()
            && self.histories.is_idle()
            && self.erasures.is_idle()
            && self.fanout.is_idle()
            && self.clients.is_idle()
            && self.flow.is_idle()
            && self.sent.is_empty()
            && self.commands.is_idle()
            && self.cluster.as_ref().is_none_or(|cluster| cluster.is_idle())
    }

    fn on_end(self) {
        self.owner.stop();
    }

    /// Closes streams and WebSockets for shutdown, a limited number per call.
    fn on_goodbye(&mut self, out: &mut dyn Post<RelayMail>) -> Work {
        if self.fanout.close_for_shutdown(out.outbox()) == Work::Left {
            return Work::Left;
        }
        for (conn, _) in self.clients.all().iter().filter(|(_, client)| client.hello.is_none()) {
            let close = WebSocketClose { code: CloseCode::GOING_AWAY.value(), reason: REASON_SHUTDOWN };
            out.outbox().close_websocket(conn, close);
        }
        Work::Idle
    }
}

#[cfg(test)]
impl Relay {
    fn check_invariants(&self) {
        self.owner.check_invariants();
        self.fanout.check_invariants();
    }

    fn check_empty(&self) {
        assert!(self.is_quiescent(), "a request is still waiting for a response");
        assert!(
            self.shared.has_no_reserved_bytes(),
            "subscriptions or claims are still counted after all clients left"
        );
        assert!(self.clients.all().is_empty(), "connections remain after all clients left");
        assert!(self.clients.claim_index().is_empty(), "indexed claims remain after all clients left");
        assert!(self.shared.counts.class_placement.is_empty(), "class members remain after all clients left");
        assert!(self.shared.counts.viewers.is_empty(), "viewers remain after all clients left");
        self.flow.check_empty();
        self.owner.check_empty();
        self.fanout.check_empty();
    }
}
