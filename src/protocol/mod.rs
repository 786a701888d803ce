//! The [`Protocol`] trait, the rules for implementing it, and components that protocols share.
//!
//! The gateway combines the protocols into one [`Service`], which the engine runs on each event loop thread (*core*).
//! This module may import only [`engine::service`](crate::engine::service), `wire`, `base`, `limits` and
//! `ops::metrics`. Put code here only if several protocols need it.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`routes`] | A protocol's paths, methods and authentication requirements |
//! | [`refusal`] | The default format of error responses |
//! | [`shares`] | Assigning output buffers and a backpressure group to each protocol |
//! | [`transport_binding`] | Opening an SSE stream, and framing a message for SSE or WebSocket |
//! | [`broadcast_group`] | Batching events so that each connection's write queue is updated once per event loop iteration |
//! | [`paging`] | Replaying past events in batches as fast as a client reads, then switching to live delivery |
//! | [`conn_map`] | A map from connections to values |
//! | [`body`] | Checking the headers of a publish request, and splitting its body into events |
//! | [`core_ownership`] | Choosing the core that owns a session or account |
//! | [`ack_barrier`] | Waiting until other cores have acknowledged all work sent to them |
//! | [`scatter_gather`] | Collecting parts of a response from every core |
//! | [`inbound_queue`] | Queueing inter-core messages that the current event loop iteration has no time to process |
//! | [`leased_protocol`] | Running a protocol only while the relay holds a lease |
//! | [`principal`] | The grants of a scoped token |
//! | [`moment`] | One reading of both clocks |
//!
//! # Adding a protocol
//!
//! 1. Implement [`Protocol`], with one enum for its messages and one for its endpoints.
//! 2. Add a row for the protocol to the table in [`shares`], which gives each protocol its own output buffers and
//!    backpressure.
//! 3. Give `Protocols` in `gateway/protocol_dispatch.rs` another slot, and fill it in `server/mod.rs`.
//! 4. Add the metric labels of its routes to `Endpoint` in `ops/metrics/labels.rs`.
//!
//! For examples, see `simulation/notes` (SSE and request bodies), `simulation/chat` (WebSocket) and
//! `gateway/tests/stub_protocols.rs` (two protocols in one process).
//!
//! The following sections give the rules for a protocol. Most rules end with the name of the test (`file::name`) or the
//! text of the debug assertion that checks the rule.
//!
//! # Requests and responses
//!
//! - The engine delivers a connection's input in order. When a protocol defers a response ([`Verdict::Later`]) or
//!   pauses a WebSocket ([`Flow::Park`]), the engine holds back that connection's input until the protocol responds or
//!   resumes. Input that is held back waits in the kernel and in a size-limited buffer.
//!   `engine/tests/http::pipelined_requests_are_answered_in_order_on_one_connection`,
//!   `engine/tests/websocket::paused_connection_resumes_reading_at_the_message_where_it_stopped`.
//! - A protocol can pause only WebSockets. An HTTP connection is already paused until its request is answered.
//! - If a callback calls [`Outbox::resume`] and then asks to pause the same connection ([`Flow::Park`]), the connection
//!   is not paused. `engine/tests/service_mistakes::resuming_a_connection_before_it_is_paused_cancels_the_pause`.
//! - Answer each request exactly once, either through the return value of `on_request` or later with
//!   [`Outbox::respond`], [`Outbox::open_event_stream`] or [`Outbox::upgrade`]. An unanswered request keeps its
//!   connection open until shutdown. "a request must be answered exactly once",
//!   "a quiescent service has an unanswered request",
//!   `engine/tests/service_mistakes::unanswered_request_of_a_quiescent_service_panics_during_the_drain`.
//! - When a request's headers arrive, the engine gets its CORS headers and metric label from [`Service::response_context`]. The
//!   engine adds the CORS headers to every response and counts every response, so protocols must do neither.
//!   `engine/tests/http::per_request_headers_and_metric_label_apply_to_every_kind_of_response`.
//! - When the engine rejects a request, it calls [`Service::refusal`] to build the error response. The engine passes
//!   the connection's id to `refusal` only if the service has already seen the request.
//!   `engine/tests/http::rejection_includes_the_connection_id_only_if_the_service_saw_the_request`.
//! - The engine adds framing headers, such as `Content-Length`, to a response. The protocol must set `Content-Type`
//!   itself.
//! - [`Outbox::respond`] does nothing on a closing connection. A client that has only shut down its sending side still
//!   receives its whole response or stream. `sse::half_closed_client_is_cleaned_up_after_it_disconnects`.
//! - To start an SSE stream at once, call [`Outbox::open_event_stream`] from [`Service::on_request`] and return
//!   [`Verdict::Later`]. The protocol can queue events as soon as the stream is opened. The engine adds HTTP chunk
//!   framing to a stream's first message, heartbeat and last message, so pass those without framing.
//! - A protocol can accept a WebSocket immediately ([`Verdict::Upgrade`]) or later ([`Outbox::upgrade`]). Any bytes
//!   that the client sent after its upgrade request become the WebSocket's first input.
//!   `engine/tests/websocket::frames_sent_with_the_upgrade_request_are_processed_even_if_it_is_deferred`.
//! - A protocol configures its WebSockets with one [`WebSocketRules`] value per core. The rules set the size limits,
//!   the idle timeout, and whether slow clients cause backpressure.
//! - The engine allocates a separate buffer for a WebSocket message that arrives in several pieces. Call
//!   [`Payload::into_vec`] to take over a message's buffer without copying.
//!
//! # Writing to connections
//!
//! - SSE messages are chunked for HTTP/1.1 clients and unchunked for HTTP/1.0 clients. Store each client's framing as a
//!   [`transport_binding::Binding`], and serialize an event once for each framing in use.
//!   `transport_binding::every_framing_writes_a_whole_message_and_only_sse_has_id_and_kind`.
//! - Queue only whole WebSocket frames or whole SSE messages, so that the engine can discard a slow client's queue
//!   without splitting a message. Messages are sent in the order in which they were queued, each completely or not at
//!   all. `write_queue::truncation_leaves_only_whole_messages`,
//!   `engine/tests/websocket::disconnected_slow_websocket_receives_only_whole_frames`.
//! - To send the same bytes to many connections, store them once with [`Outbox::write_run`] and queue the returned
//!   reference for each connection. A reference to stored bytes is valid only during the current event loop iteration;
//!   queueing it later returns [`Pushed::Stale`]. `engine/tests/service_mistakes::output_bytes_kept_from_an_earlier_iteration_are_rejected_as_stale`.
//! - A core has several output buffers ([`OutputBuffer`]), and a write queue merges references to adjacent bytes into
//!   one entry. Use a separate output buffer for each group of consumers, so that one group's events are stored next to
//!   each other.
//! - A protocol attaches a number (*mark*) to the data that it queues, so that it can later find out which data is
//!   still unsent. A write queue merges two entries only if their marks are equal, or differ by the length of the
//!   second entry, as stream offsets do. `write_queue::adjacent_bytes_with_unrelated_stream_offsets_stay_separate_pieces`.
//! - If a connection's write queue is full, nothing is queued and the call returns [`Pushed::Full`]. The protocol can
//!   then wait for the queue to empty ([`Outbox::notify_drained`]), drop the message and notify the client later, or
//!   disconnect the client ([`Outbox::disconnect`]).
//! - When all write queues together exceed their limit, the engine calls [`Service::on_overflow`] for the connection
//!   with the largest and most stalled queue. If the protocol does not disconnect that client, the engine does so
//!   without a closing message.
//! - [`Outbox::push_text`] and [`Outbox::write_text_run`] add the WebSocket frame header themselves, which saves
//!   copying the text. `engine/tests/websocket::text_of_any_length_is_sent_as_one_frame`.
//! - Queueing data before the SSE stream or WebSocket is open returns [`Pushed::NotOpen`]. If a callback accepts a
//!   WebSocket by returning [`Verdict::Upgrade`], the WebSocket is not yet open during that callback.
//!   `engine/tests/service_mistakes::push_before_the_stream_opens_returns_not_open`.
//! - [`Outbox::push_always`] ignores the write queue's size limit, so the protocol must limit such data itself.
//! - [`Outbox::queued_bytes`] includes the engine's own output, such as headers, pongs and heartbeats. To count only
//!   the protocol's data, iterate over the queue with [`Outbox::unsent`] and skip the engine's entries, whose `mark`
//!   field is 0.
//!
//! # Sharing a process with other protocols
//!
//! - A protocol declares its paths ([`Protocol::paths`]) and the authentication for each method ([`routes::Auth`]). The
//!   gateway passes a protocol only authorized requests for its own paths. The protocol must percent-decode path
//!   parameters, such as an id, itself. `gateway/tests/three_protocols::each_route_enforces_its_own_access_rule`.
//! - All callbacks for a connection go to the protocol that handled its latest request. The next request on a
//!   keep-alive connection may go to another protocol, so keep no state for an HTTP connection after responding. If a
//!   connection's last request was for the gateway itself, such as `/healthz`, no protocol is notified when the
//!   connection closes. `gateway/tests/three_protocols::each_protocol_gets_callbacks_only_for_its_own_connections`,
//!   `gateway/tests/three_protocols::keep_alive_connection_belongs_to_the_protocol_of_its_last_request`.
//! - Once a request has been routed to a protocol, all error responses use that protocol's format
//!   ([`Protocol::refusal`]). Errors that occur before routing use the gateway's format.
//!   `gateway/tests/three_protocols::engine_rejection_uses_the_protocols_error_format_and_the_requests_cors_headers`.
//! - All protocols share one event loop, so a protocol that always has work keeps the core from sleeping. A protocol
//!   that never finishes its pending requests makes the graceful shutdown time out for all protocols.
//!   `gateway/tests/three_protocols::drain_closes_the_connections_of_all_three_protocols`.
//! - Each protocol has its own backpressure group, so its slow consumers and unprocessed messages pause only its own
//!   publishers. A protocol passes its group when it opens a connection ([`EventStreamOpen`], [`WebSocketUpgrade`]),
//!   accepts events ([`Outbox::admits`], [`Outbox::admitted`]) or sends a message to another core ([`Mail::group`]).
//!   `shares::buffer_outside_the_share_panics`,
//!   `engine/tests/backpressure::a_slow_reader_of_one_group_changes_nothing_for_publishers_of_another`,
//!   `engine/tests/backpressure::slow_reader_exempt_from_backpressure_is_disconnected_and_no_publisher_waits`,
//!   `engine/tests/backpressure::paused_publisher_resumes_without_polling_when_ingest_capacity_is_freed`.
//!
//! # Order of callbacks
//!
//! In each event loop iteration, the engine calls the protocol in this order:
//!
//! 1. For connection timers that have expired.
//! 2. For new requests, request bodies and WebSocket messages.
//! 3. For connections that have closed.
//! 4. For messages from other cores: first events for consumers, then client input.
//! 5. [`Service::on_iteration`], after which the engine writes the queued data to the sockets.
//! 6. For expired timers that were held back so that their connection's pending I/O could be handled first.
//! 7. For write queues that have emptied ([`Service::on_drained`]) or grown too large ([`Service::on_overflow`]), and
//!    for further closed connections.
//!
//! These rules apply:
//!
//! - After any callback except [`Service::on_goodbye`], the engine calls `on_iteration` before it sleeps. For callbacks
//!   that come after the socket writes (steps 6 and 7), `on_iteration` is called only in the next iteration. A callback
//!   that comes after the socket writes must queue its output itself, because references to stored bytes expire at the
//!   end of the iteration. `engine/tests/service_mistakes::core_runs_another_iteration_without_sleeping_after_a_backlog_overflow`.
//! - Never block, and limit the work done in each callback. If work remains, return [`Work::Left`] from `on_iteration`,
//!   and the engine calls `on_iteration` again without sleeping. The metric `aep_relay_turn_seconds` reveals slow
//!   callbacks.
//! - Do not poll while waiting for backpressure to end: return [`Work::Idle`], and check [`Outbox::admits`] or
//!   [`Post::ingest_capacity`] again in the next `on_iteration`. After a check has reported backpressure, the engine
//!   wakes the core when the backpressure may have eased.
//!   `engine/tests/backpressure::publisher_paused_by_a_stalled_consumer_resumes_without_polling`.
//! - For a timer that does not belong to a connection, return the timer's deadline from [`Service::next_deadline`]. The
//!   engine calls `on_iteration` at a protocol's deadline, never early and at most one timer tick late.
//!   `engine/tests/deadlines::service_deadline_wakes_an_idle_core_once_and_on_time`.
//! - After a configuration reload, the engine calls [`Protocol::on_reload`] at the start of an iteration, so that the
//!   protocol can update its cached limits. Operations in flight keep the old limits.
//!   `reload::each_limit_takes_effect_on_reload`.
//!
//! # Messages between cores
//!
//! The code calls a message between cores *mail*, and each of the two queues that carry such messages a *lane*.
//!
//! - The *ingest* queue carries client input to the core that owns the session or account. Before sending client input
//!   to another core, check [`Post::ingest_capacity`] in the same iteration, and stop reading from the client if that
//!   core's queue is full. "client input was sent without a check for capacity".
//! - The *fan-out* queue carries events from the core that owns a session to the cores that serve its consumers.
//!   Sending events to another core never blocks, so two cores cannot deadlock.
//! - To keep the queues between cores bounded, accept a published event only if both [`Outbox::admits`] and
//!   [`Post::ingest_capacity`] allow it. `admits` reports backpressure when consumers are slow, or when other cores
//!   have many events left to deliver. There are three levels of backpressure: all publishers may continue
//!   ([`Admits::Everything`]), only low-volume publishers may continue ([`Admits::Little`]), or all must wait
//!   ([`Admits::Nothing`]). `group_backpressure::light_publishers_are_paused_later_than_heavy_ones`.
//! - Report the size of accepted events once, with [`Outbox::admitted`], when you send them to the core that owns their
//!   session. The engine uses the reported sizes to limit the publishing rate while consumers are behind.
//! - A protocol cannot refuse a message from another core. If a protocol queues messages to process later, it must
//!   report their size with [`Outbox::report_unprocessed`], even for work that came from its own core. The engine
//!   applies backpressure when a protocol reports too many unprocessed messages.
//!   `mailbox::lane_depth_counts_unprocessed_messages`.
//! - [`Post::mail_ingest_reserved`] and [`Post::mail_fanout_reserved`] send a message even if the queue is full. Bypass
//!   the queue limit only for a bounded number of messages: replies, or one request per connection. Send the reply to a
//!   message from the ingest queue through the fan-out queue, and vice versa. A message that reports its size as zero
//!   is never held back by a queue's size limit. `engine/tests/backpressure::mail_sent_without_a_capacity_check_panics`.
//! - In one event loop iteration, a core processes all waiting events for its consumers, but only a few hundred
//!   messages of client input. Messages that arrive during an iteration wait for the next one.
//!   `mailbox::later_batches_wait_for_the_next_iteration`.
//! - Messages from one core to another arrive in order if they use the same queue. A message that a core sends to
//!   itself arrives in the next event loop iteration. A message can overtake one that was sent earlier through the
//!   other queue. A protocol may handle a message for its own core with a direct function call, but that call can
//!   overtake messages that are still queued. Use either direct calls or one queue for all messages that must stay in
//!   order. `mailbox::messages_and_end_marker_arrive_in_order`.
//! - Background threads, such as the database thread, send messages to the cores through a [`Poster`]. A background
//!   thread's messages have the sender [`CoreId::OUTSIDE`], and use the fan-out queue, so sending never
//!   waits. Messages sent before the cores have started are queued. Start background threads with [`spawn`], so that a
//!   panic in one of them ends the process.
//!   `engine/tests/mail_from_other_threads::mail_from_another_thread_arrives_in_order`.
//! - A graceful shutdown does not wait for background threads, and messages that are still queued when a core exits are
//!   lost. To delay shutdown until a background thread replies, return false from [`Service::is_quiescent`] while the
//!   reply is outstanding. `engine/tests/mail_from_other_threads::mail_to_an_exited_or_unknown_core_is_dropped`.
//! - The engine asks for a message's size ([`Mail::weight`]) only once, when the message is sent.
//!   `mailbox::lane_depth_uses_the_size_that_a_message_had_when_sent`.
//!
//! # Moving a connection
//!
//! - Before it handles a request or a WebSocket message, a protocol can ask to continue the connection on another core
//!   ([`Outbox::move_connection`]). No message between cores may refer to the connection at that time, because its
//!   [`ConnId`] changes.
//! - The engine may refuse, or cancel a move that it has accepted. Either way the protocol gets the input once more,
//!   and a connection is never moved twice. `session_affinity::every_kind_of_client_changes_core_once_and_loses_nothing`.
//! - A protocol that asks for moves must implement [`Protocol::on_move_out`] and [`Protocol::on_move_in`].
//!
//! # Closing a connection
//!
//! - A connection closes in two stages. In the first stage (*finishing*), the engine writes the data that is already
//!   queued, refuses new data with [`Pushed::Gone`] and discards input. In the second stage (*lingering*), the engine
//!   waits for the client to close its side. Each stage of closing times out within seconds unless the client keeps
//!   reading. A WebSocket starts closing with its close frame. `engine/tests/websocket::server_close_waits_for_the_peers_close_frame`.
//! - The engine calls [`Service::on_closing`] exactly once, within one event loop iteration after a connection starts
//!   to close, and always before `on_gone`. A connection starts to close on a close frame, a forced disconnect, an
//!   error, a 413 or 408 response, or a shutdown. If the protocol closes a connection itself, with
//!   [`Outbox::end_event_stream`] or [`Outbox::disconnect`], `on_closing` is called only after that call has returned.
//!   `engine/tests/close_notifications::service_gets_on_closing_and_on_gone_once_per_connection_not_per_request`.
//! - The engine calls [`Service::on_gone`] when a connection is fully closed. `on_gone` is called once for each
//!   connection that made at least one request. Calls with the [`ConnId`] of a closed connection do nothing.
//!   `engine/tests/http::abruptly_closed_connections_are_all_removed`.
//! - Each connection has one timer, which the protocol sets with [`Outbox::arm`]. A closing connection's timer is
//!   cancelled and cannot be set again, so do any cleanup in `on_gone` instead of in a timer.
//! - A connection's timer never fires early. A timer fires up to one timer tick late, or later if its connection has
//!   pending I/O. `timer_wheel::timers_expire_never_early_and_less_than_a_tick_late`.
//! - Postponing a timer is cheap, because the engine moves its entry in the timer wheel only when the old deadline
//!   arrives. Cancelling a timer ([`Outbox::disarm`]) does not free its entry until the old deadline either. Prefer
//!   postponing one timer to setting and cancelling a timer for each operation.
//! - If the engine rejects a request body with 413 or 408, it does not call [`Service::on_body`]. Release the state of
//!   a rejected request in [`Service::on_closing`].
//!
//! # Graceful shutdown
//!
//! - The engine announces a graceful shutdown (*drain*) by calling [`Service::on_drain`]. During a shutdown, a protocol
//!   receives no new requests or WebSocket messages. A protocol still receives the bodies of requests that it has
//!   already accepted, and all other callbacks.
//!   `engine/tests/drain::drain_completes_an_upload_in_flight_and_rejects_a_new_request`.
//! - [`Limits::drain_work_time`] can give protocols a grace period to finish their work before the port closes. During
//!   the grace period, a protocol still receives the new input that it selects with [`Protocol::accepts_during_drain`]. When the
//!   grace period ends, the shutdown timeout starts, and protocols must stop waiting for client input.
//!   `engine/tests/drain::drain_with_pending_work_serves_only_the_requests_that_the_service_allows`,
//!   `engine/tests/drain::drain_timeout_starts_after_the_timeout_for_pending_work`.
//! - The engine itself delays shutdown while a request body is arriving. Once a protocol has received a body in
//!   [`Service::on_body`], it must delay shutdown by returning false from [`Service::is_quiescent`] until it has
//!   responded. A shutdown does not close connections that are waiting for a response.
//! - When a core has no work in flight, it tells the other cores that it will send no more client input. Once all cores
//!   have stopped sending client input, each idle core announces that it will send no more events. After announcing
//!   that it has stopped sending, a core may send only replies, with the `_reserved` methods of `Post`. A protocol that
//!   expects a reply from another core must return false from `is_quiescent` until the reply arrives, or the reply may
//!   be lost.
//! - When all cores have stopped sending messages, the engine calls [`Service::on_goodbye`] repeatedly, so that the
//!   protocol can send its closing messages. The engine closes the remaining connections once `on_goodbye` returns
//!   [`Work::Idle`]. `engine/tests/drain::drain_delivers_accepted_events_and_then_closes_every_client`.
//! - If a protocol never finishes its work, the shutdown times out. When a shutdown times out, queued data is lost and
//!   `on_gone` is not called.
//!
//! # Simulation tests
//!
//! `simulation/` runs any protocol on several simulated cores, without sockets. The simulation reorders callbacks
//! randomly, as far as the rules on this page allow. To be simulated, a protocol supplies a test driver (*world*) that
//! generates client actions and checks the results. `simulation::notes` and `simulation::chat` are small examples.
//!
//! [`CoreId::OUTSIDE`]: crate::engine::service::CoreId::OUTSIDE
//! [`Poster`]: crate::engine::Poster
//! [`spawn`]: crate::engine::spawn
//! [`ConnId`]: crate::engine::service::ConnId
//! [`Admits::Everything`]: crate::engine::service::Admits::Everything
//! [`Admits::Little`]: crate::engine::service::Admits::Little
//! [`Admits::Nothing`]: crate::engine::service::Admits::Nothing
//! [`Outbox::disconnect`]: crate::engine::service::Outbox::disconnect
//! [`Outbox::end_event_stream`]: crate::engine::service::Outbox::end_event_stream
//! [`Outbox::move_connection`]: crate::engine::service::Outbox::move_connection
//! [`Outbox::notify_drained`]: crate::engine::service::Outbox::notify_drained
//! [`Pushed::Full`]: crate::engine::service::Pushed::Full
//! [`Flow::Park`]: crate::engine::service::Flow::Park
//! [`EventStreamOpen`]: crate::engine::service::EventStreamOpen
//! [`OutputBuffer`]: crate::engine::service::OutputBuffer
//! [`Mail::group`]: crate::engine::service::Mail::group
//! [`Mail::weight`]: crate::engine::service::Mail::weight
//! [`Outbox::admits`]: crate::engine::service::Outbox::admits
//! [`Outbox::arm`]: crate::engine::service::Outbox::arm
//! [`Outbox::disarm`]: crate::engine::service::Outbox::disarm
//! [`Outbox::admitted`]: crate::engine::service::Outbox::admitted
//! [`Post::ingest_capacity`]: crate::engine::service::Post::ingest_capacity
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
//! [`Outbox::report_unprocessed`]: crate::engine::service::Outbox::report_unprocessed
//! [`Outbox::unsent`]: crate::engine::service::Outbox::unsent
//! [`Outbox::upgrade`]: crate::engine::service::Outbox::upgrade
//! [`Outbox::write_run`]: crate::engine::service::Outbox::write_run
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
//! [`Service::on_iteration`]: crate::engine::service::Service::on_iteration
//! [`Service::refusal`]: crate::engine::service::Service::refusal
//! [`Service::response_context`]: crate::engine::service::Service::response_context
//! [`Verdict::Later`]: crate::engine::service::Verdict::Later
//! [`Verdict::Upgrade`]: crate::engine::service::Verdict::Upgrade
//! [`Work::Idle`]: crate::engine::service::Work::Idle
//! [`Work::Left`]: crate::engine::service::Work::Left

pub(crate) mod ack_barrier;
pub(crate) mod body;
pub(crate) mod broadcast_group;
pub(crate) mod conn_map;
pub(crate) mod core_ownership;
pub(crate) mod inbound_queue;
pub(crate) mod leased_protocol;
pub(crate) mod moment;
pub(crate) mod paging;
pub(crate) mod principal;
pub(crate) mod refusal;
pub(crate) mod routes;
pub(crate) mod scatter_gather;
pub(crate) mod shares;
#[cfg(test)]
pub(crate) mod simulation;
pub(crate) mod transport_binding;

use std::ops::Range;
use std::sync::Arc;

#[cfg(doc)]
use crate::engine::service::Service;

use crate::base::excerpt::excerpt;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{
    ClientIdentity, ConnId, CoreId, Ending, Flow, Group, HttpError, LateInput, Mail, Message, MovedState, Post,
    Response, Verdict, WebSocketClose, Work,
};
use crate::limits::Limits;
use crate::ops::cell_report::KeyReport;
use crate::ops::cells::Cell;
use crate::wire::http1::RequestHead;
use crate::wire::json::ObjectWriter;
use crate::wire::url::Target;
use crate::wire::websocket::close::CloseCode;

use principal::{Principal, TokenLapse};
use routes::Path;

/// One core's instance of a protocol.
///
/// The gateway combines several protocols into one [`Service`]. It routes each request by its path and checks its
/// authorization. The connection then belongs to that protocol until its next request or until it closes, and only that
/// protocol receives its callbacks. A method named after a [`Service`] method follows the same rules.
pub(crate) trait Protocol {
    /// The messages that the protocol sends between cores.
    type Mail: Mail;
    /// Identifies the handler of a route.
    type Endpoint: Copy + 'static;
    /// The protocol's backpressure group, as assigned in [`shares`].
    const GROUP: Group;
    /// Whether [`Protocol::on_request`] enforces a principal's grants. Otherwise the gateway refuses scoped tokens and
    /// JWTs with 403.
    const ENFORCES_GRANTS: bool = false;

    /// Returns the route table. No two protocols may serve the same path.
    fn paths(&self) -> &'static [Path<Self::Endpoint>];

    /// Handles an authorized request for one of the [`Protocol::paths`]. `principal` is set if the request has a scoped
    /// token or a JWT, which requires [`Protocol::ENFORCES_GRANTS`].
    fn on_request(
        &mut self,
        out: &mut dyn Post<Self::Mail>,
        conn: ConnId,
        endpoint: Self::Endpoint,
        request: &Request<'_>,
        principal: Option<&Arc<Principal>>,
    ) -> Verdict;

    /// Builds the response for an [`AccessRefusal`] in the protocol's error format.
    fn access_refusal(&self, refused: AccessRefusal) -> Response {
        refusal::access_denied_response(refused)
    }

    /// Ends a stream or WebSocket whose scoped token is no longer valid, and tells the client why.
    fn on_token_lapse(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, lapse: TokenLapse) {
        lapse.close_connection(out.outbox(), conn);
    }

    /// Builds the error response for a refused request, in the protocol's format.
    fn refusal(&self, refused: Refused) -> Response;

    /// Adds the protocol's JSON members to the `/healthz` response for an authorized client.
    fn health(&self, members: &mut ObjectWriter);

    /// Adds a connection's details to its admin API entry: a short summary, or everything if `in_full` is set.
    fn describe(&self, _conn: ConnId, _members: &mut ObjectWriter, _in_full: bool) {}

    /// Returns [`Protocol::identity`] without the descriptions that the relay composes, which must not select a
    /// connection for `POST /disconnect`.
    fn declared_identity(&self, conn: ConnId) -> ClientIdentity {
        self.identity(conn)
    }

    /// Returns a session that a connection follows by name or claims, and whose name contains `text`. A search of
    /// several names adds their number to `compared`.
    fn find_named_session<'a>(&'a self, _conn: ConnId, _text: &'a str, _compared: &mut usize) -> Option<&'a str> {
        None
    }

    /// Lists this core's sessions for the admin API, most recently written first.
    ///
    /// Passes each session's recency rank, name and JSON entry to `take`. Stops when `take` returns false, or
    /// after `visits_max` sessions.
    fn sessions(&self, _visits_max: usize, _take: &mut dyn FnMut(u64, &str, Vec<u8>) -> bool) {}

    /// Passes the events per second and the JSON entry of the busiest sessions in some slots to `take`. Returns whether
    /// more slots follow.
    fn busiest_sessions(&self, _query: &SessionRateQuery<'_>, _now: Now, _take: &mut dyn FnMut(u64, Vec<u8>)) -> bool {
        false
    }

    /// Returns a session's full JSON entry for the admin API, if this core owns the session.
    fn session(&self, _name: &str) -> Option<Vec<u8>> {
        None
    }

    /// Closes a stream or WebSocket as a graceful shutdown would, so that the client reconnects.
    fn dismiss(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId) {
        out.outbox().end_event_stream(conn, b"");
        out.outbox().close_websocket(conn, WebSocketClose { code: CloseCode::GOING_AWAY.value(), reason: "" });
    }

    /// Handles a request body ([`Service::on_body`]). Required if the protocol returns [`Verdict::ReadBody`].
    fn on_body(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId, _tag: u32, _body: Vec<u8>) {
        debug_assert!(false, "a protocol that accepts a body must implement on_body");
    }
    /// Handles a WebSocket message ([`Service::on_message`]). Required if the protocol accepts WebSockets.
    fn on_message(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId, _message: Message<'_>) -> Flow {
        debug_assert!(false, "a protocol that accepts WebSockets must implement on_message");
        Flow::Continue
    }
    /// Handles a write queue that has emptied ([`Service::on_drained`]).
    fn on_drained(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// Handles the largest write queue when all queues together exceed their limit ([`Service::on_overflow`]).
    fn on_overflow(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// Handles a connection's timer ([`Service::on_alarm`]).
    fn on_alarm(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// Handles a message from a core or a background thread ([`Service::on_mail`]).
    fn on_mail(&mut self, out: &mut dyn Post<Self::Mail>, from: CoreId, mail: Self::Mail);
    /// Does a limited amount of queued work ([`Service::on_iteration`]).
    fn on_iteration(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;
    /// Returns the earliest timer that belongs to no connection ([`Service::next_deadline`]).
    fn next_deadline(&self) -> Option<Deadline> {
        None
    }
    /// Applies reloaded limits, and whether control commands are enabled. Only reloadable limits can change.
    fn on_reload(&mut self, _limits: &Limits, _control: bool) {}
    /// Applies the relay's map of cells, at startup and after each reload. A relay without a map never calls this.
    fn set_cell(&mut self, _cell: &Arc<Cell>) {}
    /// Answers `GET /cells` for a client. Returns `None` without a map.
    fn report_key(&self, _key: &str, _principal: Option<&Principal>) -> Option<KeyReport> {
        None
    }
    /// Handles a connection that has started to close ([`Service::on_closing`]).
    fn on_closing(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) {}
    /// Handles a connection that is fully closed ([`Service::on_gone`]).
    fn on_gone(&mut self, out: &mut dyn Post<Self::Mail>, conn: ConnId, ending: Ending);
    /// Forgets a connection that leaves this core, and returns its state ([`Service::on_move_out`]).
    fn on_move_out(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId) -> MovedState {
        Box::new(())
    }
    /// Takes over a connection from another core ([`Service::on_move_in`]).
    fn on_move_in(&mut self, _out: &mut dyn Post<Self::Mail>, _conn: ConnId, _state: MovedState) {}
    /// Handles the start of a graceful shutdown ([`Service::on_drain`]).
    fn on_drain(&mut self, _out: &mut dyn Post<Self::Mail>) {}
    /// Returns whether to accept this input during a shutdown's grace period ([`Service::accepts_during_drain`]).
    fn accepts_during_drain(&self, _input: LateInput<'_>) -> bool {
        false
    }
    /// Returns the client's identity for the log and the admin API ([`Service::identity`]).
    fn identity(&self, _conn: ConnId) -> ClientIdentity {
        ClientIdentity::default()
    }
    /// Returns whether all accepted work has been answered ([`Service::is_quiescent`]).
    fn is_quiescent(&self) -> bool;
    /// Consumes the protocol when its core exits ([`Service::on_end`]).
    fn on_end(self)
    where
        Self: Sized,
    {
    }
    /// Sends closing messages at the end of a shutdown ([`Service::on_goodbye`]).
    fn on_goodbye(&mut self, out: &mut dyn Post<Self::Mail>) -> Work;
}

/// Selects the sessions that [`Protocol::busiest_sessions`] ranks by their events per second.
#[derive(Debug)]
pub(crate) struct SessionRateQuery<'a> {
    pub(crate) slots: Range<u32>,
    /// Text that a session's name must contain.
    pub(crate) text: &'a str,
    pub(crate) limit: usize,
}

/// Returns the [`ClientIdentity::filter`] of a connection that follows one session.
pub(crate) fn session_filter_excerpt(session: &str) -> String {
    let mut filter = ObjectWriter::default();
    filter.string("session", session);
    excerpt(&String::from_utf8_lossy(&filter.finish()))
}

/// A routed HTTP request.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// The request line and headers.
    pub head: &'a RequestHead<'a>,
    /// The path and query.
    pub target: Target<'a>,
    /// The path parameter, still percent-encoded.
    pub segment: Option<&'a str>,
    /// Whether the request's `Origin` is forbidden to open a WebSocket or to send commands.
    pub(crate) is_foreign: bool,
}

/// Why the gateway or the engine refuses a request for a known path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    /// 405. The gateway adds `Allow`.
    Method,
    /// 401. The gateway adds `WWW-Authenticate`.
    Unauthorized,
    /// 403: the route requires a token, but none is configured.
    Forbidden,
    /// An error that the engine detected while waiting for the body or reading it.
    Http(HttpError),
}

/// Why a scoped token or a per-client limit stops a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessRefusal {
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
    pub(crate) const NO_SCOPED_TOKENS: Self =
        Self::NotGranted("this path does not accept scoped tokens or JWTs; use AEP_TOKEN");
}
