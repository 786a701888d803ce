//! The [`Protocol`] trait, the rules for implementing it, and components that protocols share.
//!
//! The gateway combines the protocols into the engine's [`Service`]. This module may import only
//! [`engine::service`](crate::engine::service), `wire`, `base`, `limits` and `ops::metrics`. Its components are
//! generic: each protocol supplies its own types and policies. Code that only one protocol needs belongs in that
//! protocol.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`routes`] | A protocol's paths, methods and authentication requirements |
//! | [`refusal`] | The default format of error responses |
//! | [`shares`] | The output lanes and backpressure group assigned to each protocol |
//! | [`binding`] | Opening an SSE stream, and framing a message for SSE or WebSocket |
//! | [`run_group`] | Sending the same bytes to many connections, with one push per connection and turn |
//! | [`paging`] | Replaying one page at a time as the socket drains, then switching to live delivery |
//! | [`by_conn`] | A map from connections to values |
//! | [`body`] | Checking the headers of a publish request, and splitting its body into events |
//! | [`owners`] | Mapping a name to the core that owns it; sets of cores |
//! | [`barrier`] | Waiting until other cores have acknowledged all work sent to them |
//! | [`gather`] | Collecting parts of a response from every core |
//! | [`inflow`] | Queueing inter-core messages that exceed the current turn's budget |
//!
//! # Adding a protocol
//!
//! 1. Implement [`Protocol`].
//! 2. Add a row to [`shares`].
//! 3. In `server.rs`, pass the protocol to `Protocols::new` in place of an `Absent`.
//! 4. Add its endpoint labels to `ops/metrics/labels.rs`.
//!
//! For examples, see `simulation/notes` (SSE and request bodies), `simulation/chat` (WebSocket) and
//! `tests/engine/three/protocols.rs` (two protocols in one process).
//!
//! The following sections give the rules. A rule is followed by the test (`file::name`) or the quoted debug assertion
//! that checks it. A *turn* is one iteration of the event loop. *Mail* is a message between cores. A *push* adds bytes
//! to a connection's write queue. A *run* is a range of bytes that is written once and pushed to many queues. A service
//! is *quiescent* when it has no work in flight.
//!
//! # Requests and responses
//!
//! - A connection's input arrives in order. After [`Verdict::Later`] or [`Flow::Park`], the engine passes on no more of
//!   its input until the protocol responds or resumes it. Meanwhile, input waits in the kernel and in a bounded buffer.
//!   `engine/http::pipelined_requests_are_answered_in_order_on_one_connection`,
//!   `engine/websocket::a_parked_connection_goes_on_where_it_stopped`.
//! - Only WebSockets can be parked. An HTTP connection is already paused until its request is answered.
//! - Calling [`Outbox::resume`] during the callback that returns [`Flow::Park`] cancels the park.
//!   `engine/traps::a_resume_before_the_park_cancels_it`.
//! - Answer each request exactly once: with the returned verdict, [`Outbox::respond`], [`Outbox::open_event_stream`] or
//!   [`Outbox::upgrade`] ("a request is answered once"). An unanswered request keeps its connection open until shutdown
//!   ("a quiescent service has answered every request").
//!   `engine/traps::an_answer_that_never_comes_is_found_when_the_service_is_quiescent`.
//! - [`Service::terms`] supplies a request's CORS headers and metric label once, when its headers arrive. The engine
//!   applies them to any response, so protocols must not add these headers or count responses.
//!   `engine/http::the_terms_of_a_request_hold_for_whatever_answers_it`.
//! - When the engine rejects a request, it gets the response from [`Service::refusal`]. It passes the connection if the
//!   service has already seen the request.
//!   `engine/http::a_refusal_names_the_connection_whose_request_the_service_has_heard`.
//! - The engine adds framing headers to a response. The protocol must set `Content-Type` itself.
//! - [`Outbox::respond`] does nothing on a closing connection. A client that has only shut down its sending side still
//!   receives its whole response or stream. `sse::a_client_that_ended_its_side_and_then_left_is_forgotten`.
//! - [`Service::on_request`] may call [`Outbox::open_event_stream`] and then return [`Verdict::Later`]. The stream
//!   accepts pushes as soon as it is opened. Pass `first`, `heartbeat` and the `last` of [`Outbox::end_event_stream`]
//!   unframed; the engine frames them.
//! - A protocol can accept a WebSocket immediately ([`Verdict::Upgrade`]) or later ([`Outbox::upgrade`]). In both
//!   cases, bytes that followed the request headers become the WebSocket's first input.
//!   `engine/websocket::frames_behind_the_head_are_the_first_input_though_the_upgrade_is_decided_later`.
//! - Each protocol has one [`WebSocketRules`] value per core. It sets the message, fragment and queue limits, the idle
//!   timeout, and whether slow clients cause backpressure.
//! - A message that arrived in pieces has its own allocation. Use [`Payload::into_vec`] to keep it without copying.
//!
//! # Writing to connections
//!
//! - SSE framing depends on the request's HTTP version: `StreamFraming::of(head.version)`, stored as a
//!   [`binding::Binding`]. Consumers with different bindings need different runs, on different lanes.
//!   `binding::a_message_is_whole_in_every_binding_and_bears_id_and_kind_on_event_streams_alone`.
//! - Every push and run must consist of whole WebSocket frames or whole framed SSE messages, so that the engine can
//!   truncate a queue between them. Messages are sent in push order, each completely or not at all.
//!   `write_queue::a_cut_leaves_whole_messages_only`,
//!   `engine/websocket::a_websocket_that_is_cut_ends_with_whole_frames`.
//! - A run can be pushed to any number of connections, but only in the turn that wrote it. A later push returns
//!   [`Pushed::Stale`]. `engine/traps::a_run_kept_past_its_turn_is_not_queued`.
//! - Runs on the same [`Lane`] are stored consecutively, and a queue merges adjacent runs into one entry. Use different
//!   lanes for different sets of connections, so that each set's runs stay adjacent.
//! - Each push carries a *mark*, a number by which the protocol can later identify unsent data. Pushes may be merged if
//!   their marks are equal or advance by their length. `write_queue::adjacent_runs_of_two_streams_stay_apart`.
//! - [`Pushed::Full`] means that nothing was queued. The protocol must then wait ([`Outbox::notify_drained`]), drop the
//!   message and notify the client later, or disconnect ([`Outbox::cut`]) with a reason for the log and metrics.
//! - [`Service::on_overflow`] means that the total of all queues exceeds its limit, and this connection's queue is the
//!   largest. If the protocol does not disconnect the client, the engine does so without a closing message.
//! - [`Outbox::push_text`] and [`Outbox::write_text_run`] frame WebSocket text in place, without an extra copy.
//!   `engine/websocket::a_text_of_any_length_is_one_frame`.
//! - A push returns [`Pushed::NotOpen`] until the stream or WebSocket is open. With [`Verdict::Upgrade`], the WebSocket
//!   opens only after the callback returns. `engine/traps::a_push_before_there_is_a_stream_says_so`.
//! - [`Outbox::push_always`] ignores the queue limit. The caller must limit or account for those bytes.
//! - [`Outbox::queued_bytes`] includes the engine's own output, such as headers, pongs and heartbeats. To count only
//!   the protocol's pushes, use [`Outbox::unsent`], where the engine's output has mark 0.
//!
//! # Sharing a process with other protocols
//!
//! - A protocol declares its paths ([`Protocol::paths`]) and the authentication for each method ([`routes::Auth`]). It
//!   receives only matching, authorized requests. Variable path segments are still percent-encoded.
//!   `engine/three::a_path_says_who_may_ask`.
//! - All callbacks for a connection go to the protocol that handled its latest request. The next request on a
//!   keep-alive connection may go to another protocol, so keep no state for an HTTP connection after responding. If the
//!   gateway handled the last request, no protocol is notified of the close.
//!   `engine/three::each_protocol_hears_its_own_connections_only`,
//!   `engine/three::a_kept_connection_belongs_to_the_protocol_it_asked_last`.
//! - Once the path is known, errors use the protocol's format ([`Protocol::refusal`]), including errors that the engine
//!   finds in the body. Earlier errors use the gateway's format.
//!   `engine/three::what_the_engine_refuses_has_the_form_of_its_protocol_and_the_fields_of_its_request`.
//! - Protocols share the event loop. One that is never idle keeps the core from sleeping. One that is never quiescent
//!   makes the whole drain fail. `engine/three::a_drain_ends_all_three`.
//! - Each protocol has its own output lanes and backpressure group, assigned in [`shares`]. The group covers its
//!   connections ([`EventStreamOpen`], [`WebSocketUpgrade`]), publishers ([`Outbox::admits`], [`Outbox::admitted`]) and
//!   mail ([`Mail::group`]). Unprocessed mail and slow connections slow down only their own group. A connection's rules
//!   can exempt it from causing backpressure. `shares::a_lane_of_another_is_refused`,
//!   `engine/pacing::a_slow_reader_of_one_group_changes_nothing_for_publishers_of_another`,
//!   `engine/pacing::a_slow_reader_that_slows_nobody_is_cut_and_no_publisher_waits`,
//!   `engine/pacing::who_waits_for_room_is_woken_by_who_makes_it_and_no_core_looks_meanwhile`.
//!
//! # Order of callbacks in a turn
//!
//! 1. Due alarms.
//! 2. Requests, bodies and messages.
//! 3. Closed connections.
//! 4. Fan-out mail, then ingest mail.
//! 5. [`Service::on_turn`], after which the engine flushes the write queues.
//! 6. Alarms that were deferred because their connection had pending I/O.
//! 7. [`Service::on_drained`], [`Service::on_overflow`] and more closed connections.
//!
//! These rules apply:
//!
//! - Every callback except [`Service::on_goodbye`] is followed by `on_turn`. After steps 6 and 7, that call comes in
//!   the next turn, which starts without sleeping. Runs written in those steps must therefore be pushed immediately.
//!   `engine/traps::an_overflow_is_followed_by_a_turn_without_sleeping`.
//! - Never block, and limit the work done in each callback. Return [`Work::Left`] to continue in the next turn. The
//!   `turn_seconds` metric reveals slow callbacks.
//! - To wait for capacity ([`Outbox::admits`], [`Post::ingest_room`]), return [`Work::Idle`] and check again in each
//!   `on_turn`. After any result below [`Admits::Everything`], the engine wakes the core when the result may have
//!   changed. `engine/pacing::who_waits_for_a_consumer_that_stalls_goes_on_in_time_and_no_core_looks_meanwhile`.
//! - For a timer that belongs to no connection, implement [`Service::next_deadline`]. The engine reads it before
//!   sleeping and calls `on_turn` at the deadline, never early and at most one timer tick late.
//!   `engine/deadlines::a_deadline_without_a_connection_wakes_an_idle_core_for_itself_alone`.
//! - Update cached limits in [`Protocol::on_reload`], which runs at the start of a turn. Operations in flight keep the
//!   old limits. `reload::each_bound_holds_from_the_reload_on`.
//!
//! # Messages between cores
//!
//! - Mail travels in two lanes. The *ingest* lane carries client input to the core that owns the data. Check
//!   [`Post::ingest_room`] in the same turn before sending, and park the connection if the lane is full ("mail that
//!   sockets cause asks for room first"). The *fan-out* lane carries the owner's output to write queues and never
//!   blocks. Two cores therefore cannot deadlock.
//! - Fan-out is limited at the publisher: accept an event only if both [`Outbox::admits`] and [`Post::ingest_room`]
//!   allow it. `admits` reflects slow consumers and unprocessed fan-out mail. High-volume publishers need
//!   [`Admits::Everything`], low-volume publishers need only [`Admits::Little`], and [`Admits::Nothing`] pauses all of
//!   them. `pace::who_publishes_little_may_go_on_for_longer`.
//! - When sending accepted events to their owner, report their size once with [`Outbox::admitted`]. The engine uses it
//!   to limit the group's publishing rate while consumers are behind.
//! - A service must accept all mail. Report mail that it queues for later with [`Outbox::tell_undone`], including work
//!   queued directly for its own core. The engine counts this as still in the lanes, so backpressure limits those
//!   queues. `mailbox::the_depth_counts_what_has_not_been_dealt_with`.
//! - [`Post::mail_ingest_reserved`] and [`Post::mail_fanout_reserved`] skip the capacity check. Use them only for
//!   replies, and for messages of which a connection has at most one in flight. A reply uses the opposite lane from its
//!   request. Mail with weight zero is never held back by the byte limit.
//!   `engine/pacing::mail_that_breaks_the_rules_of_its_lane_is_found`.
//! - A turn processes all fan-out mail that is already waiting, and a few hundred ingest messages. Mail that arrives
//!   meanwhile waits for the next turn. `mailbox::no_more_is_taken_than_was_there`.
//! - Mail between two cores on one lane arrives in order. Mail that a core sends to itself arrives in the next turn.
//!   There is no order between lanes, or between mail and direct calls. If a protocol uses direct calls on its own core
//!   to save a turn, it must do so for all messages that need to stay in order.
//!   `mailbox::mail_keeps_its_order_and_its_end`.
//! - Other threads send mail through a [`Poster`], which the server creates before the cores start. Their mail comes
//!   from [`CoreId::OUTSIDE`], is subject to the same capacity limits, and stays in order within a lane. Mail sent
//!   before the cores start is queued. Start such threads with [`spawn`], so that a panic ends the process.
//!   `engine/posts::letters_of_another_thread_arrive_in_order_and_wait_where_there_is_no_room`.
//! - A drain does not wait for other threads, and mail still queued when a core exits is lost. A service that needs a
//!   thread's reply must not be quiescent until it arrives.
//!   `engine/posts::who_waits_for_room_of_a_core_waits_no_longer_than_it_lives`.
//! - [`Mail::weight`] is called once, when the mail is sent. `mailbox::mail_leaves_with_the_weight_it_came_with`.
//!
//! # Closing a connection
//!
//! - A connection is *open* until the service, the client or an error ends it. It is then *finishing*: queued data is
//!   still written, pushes return [`Pushed::Gone`], and input is discarded. Finally it is *lingering*: the engine waits
//!   for the client to close. Both states time out within seconds unless the client keeps reading. A WebSocket behaves
//!   as finishing from its close frame on. `engine/websocket::our_close_waits_for_the_peers`.
//! - [`Service::on_closing`] is called exactly once, within one turn after the connection stops being open, and before
//!   `on_gone`. Causes include a close frame, a forced disconnect, an error, a 413 or 408 response and a drain. It is
//!   never called from inside [`Outbox::end_event_stream`] or [`Outbox::cut`].
//!   `engine/endings::every_connection_that_asked_is_told_of_twice_and_no_request_for_itself`.
//! - [`Service::on_gone`] is called when the connection is fully closed. It is called once for each connection that
//!   reached [`Service::on_request`], however many requests it made. Afterwards, calls with its [`ConnId`] do nothing.
//!   `engine/http::a_client_that_vanishes_leaves_nothing_behind`.
//! - Each connection has one alarm. Once the connection is no longer open, the alarm is cancelled and [`Outbox::arm`]
//!   does nothing. Do any required cleanup in `on_gone` at the latest.
//! - An alarm never fires early. It fires up to one timer tick late, or later if the connection has pending I/O.
//!   `timer_wheel::never_early_and_less_than_a_tick_late`.
//! - Postponing an alarm is cheap, because its timer entry is rescheduled only when it expires. [`Outbox::disarm`] also
//!   leaves the entry in place until then. Prefer moving one alarm to arming and disarming one for each operation.
//! - If the engine rejects a body with 413 or 408, it does not call [`Service::on_body`]. Release the request's state
//!   in [`Service::on_closing`].
//!
//! # Draining
//!
//! - A drain starts with [`Service::on_drain`]. After that, the service receives no new requests or WebSocket messages.
//!   All other callbacks continue, including those for bodies in flight.
//!   `engine/drain::a_body_in_flight_comes_to_its_end_and_a_new_request_is_refused`.
//! - [`Limits::drain_work_time`] can add a grace period for work in progress. While any core has such work, the port
//!   stays open, and the protocol receives the input that [`Protocol::hears_late`] accepts. When the period ends, the
//!   drain timeout starts and the protocol must abandon any wait for client input.
//!   `engine/drain::what_is_heard_late_is_answered_while_work_is_in_progress_and_all_else_is_refused`,
//!   `engine/drain::work_has_its_time_and_the_drain_its_own_behind_it`.
//! - The engine tracks a request body until it calls [`Service::on_body`]. From then on, [`Service::is_quiescent`] must
//!   return false until the request is answered. A drain does not close connections that are waiting for a response.
//! - A core ends its ingest lane when it has no work and its service is quiescent. When all cores have done so, each
//!   ends its fan-out lane as soon as it is idle. An ended lane carries only replies, sent as reserved mail ("a lane
//!   ends behind all mail that is no answer"). A service that needs a reply must not be quiescent until it arrives, or
//!   the reply may be lost.
//! - When all lanes have ended, the engine calls [`Service::on_goodbye`] repeatedly until it returns [`Work::Idle`].
//!   The engine then closes the remaining connections. `engine/drain::everybody_is_told`.
//! - If a service never becomes quiescent or idle, the drain times out. Queued data is then lost, and `on_gone` is not
//!   called.
//!
//! # Simulation tests
//!
//! `simulation/` runs any protocol on several simulated cores, without sockets. It uses a random seed to reorder
//! callbacks as far as these rules allow. Each protocol supplies a *world* that generates client actions and checks the
//! results. `simulation::notes` and `simulation::chat` are small examples.
//!
//! [`CoreId::OUTSIDE`]: crate::engine::service::CoreId::OUTSIDE
//! [`Poster`]: crate::engine::Poster
//! [`spawn`]: crate::engine::spawn
//! [`ConnId`]: crate::engine::service::ConnId
//! [`Admits::Everything`]: crate::engine::service::Admits::Everything
//! [`Admits::Little`]: crate::engine::service::Admits::Little
//! [`Admits::Nothing`]: crate::engine::service::Admits::Nothing
//! [`Outbox::cut`]: crate::engine::service::Outbox::cut
//! [`Outbox::end_event_stream`]: crate::engine::service::Outbox::end_event_stream
//! [`Outbox::notify_drained`]: crate::engine::service::Outbox::notify_drained
//! [`Pushed::Full`]: crate::engine::service::Pushed::Full
//! [`Flow::Park`]: crate::engine::service::Flow::Park
//! [`EventStreamOpen`]: crate::engine::service::EventStreamOpen
//! [`Lane`]: crate::engine::service::Lane
//! [`Mail::group`]: crate::engine::service::Mail::group
//! [`Mail::weight`]: crate::engine::service::Mail::weight
//! [`Outbox::admits`]: crate::engine::service::Outbox::admits
//! [`Outbox::arm`]: crate::engine::service::Outbox::arm
//! [`Outbox::disarm`]: crate::engine::service::Outbox::disarm
//! [`Outbox::admitted`]: crate::engine::service::Outbox::admitted
//! [`Post::ingest_room`]: crate::engine::service::Post::ingest_room
//! [`Post::mail_fanout_reserved`]: crate::engine::service::Post::mail_fanout_reserved
//! [`Post::mail_ingest_reserved`]: crate::engine::service::Post::mail_ingest_reserved
//! [`WebSocketRules`]: crate::engine::service::WebSocketRules
//! [`WebSocketUpgrade`]: crate::engine::service::WebSocketUpgrade
//! [`Limits::drain_work_time`]: crate::limits::Limits::drain_work_time
//! [`Payload::into_vec`]: crate::engine::service::Payload::into_vec
//! [`Outbox::open_event_stream`]: crate::engine::service::Outbox::open_event_stream
//! [`Outbox::push_always`]: crate::engine::service::Outbox::push_always
//! [`Outbox::push_text`]: crate::engine::service::Outbox::push_text
//! [`Outbox::queued_bytes`]: crate::engine::service::Outbox::queued_bytes
//! [`Outbox::respond`]: crate::engine::service::Outbox::respond
//! [`Outbox::resume`]: crate::engine::service::Outbox::resume
//! [`Outbox::tell_undone`]: crate::engine::service::Outbox::tell_undone
//! [`Outbox::unsent`]: crate::engine::service::Outbox::unsent
//! [`Outbox::upgrade`]: crate::engine::service::Outbox::upgrade
//! [`Outbox::write_text_run`]: crate::engine::service::Outbox::write_text_run
//! [`Pushed::Gone`]: crate::engine::service::Pushed::Gone
//! [`Pushed::NotOpen`]: crate::engine::service::Pushed::NotOpen
//! [`Pushed::Stale`]: crate::engine::service::Pushed::Stale
//! [`Service`]: crate::engine::service::Service
//! [`Service::is_quiescent`]: crate::engine::service::Service::is_quiescent
//! [`Service::next_deadline`]: crate::engine::service::Service::next_deadline
//! [`Service::on_closing`]: crate::engine::service::Service::on_closing
//! [`Service::on_body`]: crate::engine::service::Service::on_body
//! [`Service::on_drain`]: crate::engine::service::Service::on_drain
//! [`Service::on_drained`]: crate::engine::service::Service::on_drained
//! [`Service::on_gone`]: crate::engine::service::Service::on_gone
//! [`Service::on_goodbye`]: crate::engine::service::Service::on_goodbye
//! [`Service::on_overflow`]: crate::engine::service::Service::on_overflow
//! [`Service::on_request`]: crate::engine::service::Service::on_request
//! [`Service::on_turn`]: crate::engine::service::Service::on_turn
//! [`Service::refusal`]: crate::engine::service::Service::refusal
//! [`Service::terms`]: crate::engine::service::Service::terms
//! [`Verdict::Later`]: crate::engine::service::Verdict::Later
//! [`Verdict::Upgrade`]: crate::engine::service::Verdict::Upgrade
//! [`Work::Idle`]: crate::engine::service::Work::Idle
//! [`Work::Left`]: crate::engine::service::Work::Left

pub(crate) mod barrier;
pub(crate) mod binding;
pub(crate) mod body;
pub(crate) mod by_conn;
pub(crate) mod gather;
pub(crate) mod inflow;
pub mod moment;
pub(crate) mod owners;
pub(crate) mod paging;
pub mod principal;
pub mod refusal;
pub mod routes;
pub(crate) mod run_group;
pub mod shares;
#[cfg(test)]
pub(crate) mod simulation;

use std::sync::Arc;

#[cfg(doc)]
use crate::engine::service::Service;

use crate::base::time::Deadline;
use crate::engine::service::{
    ConnId, CoreId, Ending, Flow, Group, HttpFault, LateInput, Mail, Message, Post, Response, Verdict, WebSocketClose,
    Who, Work,
};
use crate::limits::Limits;
use crate::wire::http1::RequestHead;
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;
use crate::wire::websocket::close::CloseCode;

use principal::{Principal, TokenLapse};
use routes::Path;

/// One protocol on one core. The gateway composes several of them into one [`Service`], finds a request's path in their
/// tables and checks who may make it; from then on the connection belongs to that protocol, until its next request or
/// its end. What is not told here is told of the service's call of that name. What comes only to who asked for it, and
/// what only some have to say, need not be written.
pub trait Protocol {
    /// What the cores' parts of it send one another.
    type Mail: Mail;
    /// What requests may be for.
    type Endpoint: Copy + 'static;

    /// Its paths. No two protocols have the same.
    fn paths(&self) -> &'static [Path<Self::Endpoint>];

    /// A request for one of its endpoints, whose maker may make it.
    fn on_request(
        &mut self,
        out: &mut dyn Post<Self::Mail>,
        conn: ConnId,
        endpoint: Self::Endpoint,
        request: &Request<'_>,
    ) -> Verdict;

    /// Handles a request that carries a scoped token. A protocol that does not enforce grants refuses it.
    fn on_scoped_request(
        &mut self,
        _out: &mut dyn Post<Self::Mail>,
        _conn: ConnId,
        _endpoint: Self::Endpoint,
        _request: &Request<'_>,
        _principal: &Arc<Principal>,
    ) -> Verdict {
        Verdict::Respond(
            self.access_refusal(AccessRefusal::NotGranted("this path does not accept scoped tokens or JWTs")),
        )
    }

    /// Writes the response for an [`AccessRefusal`] in the protocol's error format.
    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        refusal::access_response(refused)
    }

    /// Ends a stream or WebSocket whose scoped token is no longer valid, and tells the client why.
    fn on_token_lapse(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, lapse: TokenLapse) {
        lapse.close(out.outbox(), conn);
    }

    /// The answer to a request of one of its paths that is not served, in its own form.
    fn refusal(&self, refused: Refused) -> Response;

    /// Writes what `/healthz` tells of it to who may know.
    fn health(&self, members: &mut ObjectWriter);

    /// Writes what it knows of a connection that belongs to it, for who watches the process: a few short members, or in
    /// full.
    fn describe(&self, _conn: ConnId, _members: &mut ObjectWriter, _in_full: bool) {}

    /// Tells of the sessions that this core owns, the one written last first: when it was written, its name, and what
    /// there is to tell as JSON; until `take` wants no more, or after so many.
    fn sessions(&self, _looks: usize, _take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {}

    /// Tells in full of the session of that name, if this core owns it.
    fn session(&self, _name: &str) -> Option<Vec<u8>> {
        None
    }

    /// Ends a stream or WebSocket that belongs to it as a drain would, so that its client comes back.
    fn dismiss(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        out.outbox().end_event_stream(conn, b"");
        out.outbox().close_websocket(conn, WebSocketClose { code: CloseCode::GOING_AWAY.value(), reason: "" });
    }

    /// See [`Service::on_body`]. To be written by who returns [`Verdict::ReadBody`].
    fn on_body(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId, _tag: u32, _body: Vec<u8>) {
        debug_assert!(false, "who asks for a body takes it");
    }
    /// See [`Service::on_message`]. To be written by who returns [`Verdict::Upgrade`].
    fn on_message(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId, _message: Message<'_>) -> Flow {
        debug_assert!(false, "who upgrades to a WebSocket takes its messages");
        Flow::Continue
    }
    /// See [`Service::on_drained`].
    fn on_drained(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// See [`Service::on_overflow`].
    fn on_overflow(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// See [`Service::on_alarm`].
    fn on_alarm(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// In which group its connections and publishers are paced: that of its row in [`shares`].
    fn group(&self) -> Group;
    /// See [`Service::on_mail`].
    fn on_mail(&mut self, out: &mut dyn Post<Self::Mail>, from: CoreId, mail: Self::Mail);
    /// See [`Service::on_turn`].
    fn on_turn(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;
    /// See [`Service::next_deadline`].
    fn next_deadline(&self) -> Option<Deadline> {
        None
    }
    /// Other bounds hold from now on, and control is possible or not. Of the bounds only those differ that the table of
    /// settings calls reloadable.
    fn on_reload(&mut self, _limits: &Limits, _control: bool) {}
    /// See [`Service::on_closing`]: of a connection that belongs to it.
    fn on_closing(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// See [`Service::on_gone`]: of a connection that belongs to it.
    fn on_gone(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, ending: Ending);
    /// See [`Service::on_drain`].
    fn on_drain(&mut self, _out: &mut dyn Post<Self::Mail>) {}
    /// See [`Service::hears_late`]: of a request for one of its paths, or a message of a connection that belongs to it.
    fn hears_late(&self, _input: LateInput<'_>) -> bool {
        false
    }
    /// See [`Service::who`]: of a connection that belongs to it.
    fn who(&self, _conn: ConnId) -> Who {
        Who::default()
    }
    /// See [`Service::is_quiescent`].
    fn is_quiescent(&self) -> bool;
    /// See [`Service::on_end`].
    fn on_end(self)
    where
        Self: Sized,
    {
    }
    /// See [`Service::on_goodbye`].
    fn on_goodbye(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;
}

/// A request as a protocol hears of it.
#[derive(Debug)]
pub struct Request<'a> {
    /// Its head.
    pub head: &'a RequestHead<'a>,
    /// Its target, taken apart.
    pub target: Target<'a>,
    /// What stands in the path's variable segment, as it came.
    pub segment: Option<&'a str>,
    /// It comes from a page that may not open a WebSocket here.
    pub is_foreign: bool,
}

/// Why a request of a known path is not served, before its protocol has heard of it or because of what the engine
/// found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// 405. The gateway adds `Allow`.
    Method,
    /// 401. The gateway adds `WWW-Authenticate`.
    Unauthorized,
    /// 403: it needs a token, and none is configured.
    Forbidden,
    /// What the engine found while it read the body, or waited for it.
    Fault(HttpFault),
}

/// Why a scoped token or a per-client limit stops a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessRefusal {
    /// 401. The gateway adds `WWW-Authenticate` with the reason.
    InvalidToken,
    /// 403: the scoped token lacks the grant that the text names.
    NotGranted(&'static str),
    /// 429: the client exceeds the limit that the text names. The gateway adds `Retry-After`.
    OverLimit(&'static str),
    /// 503: the token cannot be verified now, for this reason.
    Unverifiable(&'static str),
}

impl AccessRefusal {
    pub(crate) const NO_INSPECT: Self = Self::NotGranted("this path requires a token with the inspect permission");
}
