//! Released names and functions that only other programs use. This file has the names of renamed items.

#![allow(missing_docs, reason = "each method is documented under its current name")]

pub(super) mod endpoints;
mod uncalled;

use std::ops::Range;
use std::sync::Arc;

use crate::base::segment_pool::SegmentPool;
use crate::base::time::{Deadline, Now};
use crate::engine::service::{Admits, ConnId, CoreId, Outbox, Response, Work};
use crate::limits::Limits;
use crate::protocol::body::BodyKind;
use crate::protocol::core_ownership::CoreMask;
use crate::protocol::moment::Moment;
use crate::sessions::admin::Admin;
use crate::sessions::admin::lists::{ListPart, ListRequest};
use crate::sessions::delivery_mode::DeliveryMode;
use crate::sessions::event::{DeliveryStamp, EventReader, SessionEvent};
use crate::sessions::mail::{LogPage, Outbound, PostPart, PostRef, SessionMail, SessionName, SessionRef};
use crate::sessions::owner::SessionOwner;
use crate::sessions::owner::ledger::{Ledger, LedgerEntry};
use crate::sessions::owner::lifecycle::SessionEnding;
use crate::sessions::owner::matching::{Subscribers, SubscriptionRef};
use crate::sessions::owner::session_table::SessionTable;
use crate::sessions::owner::session_table::attached_streams::{AttachedStreams, LiveText};
use crate::sessions::owner::session_table::session::{OpenSession, SessionSubscription};
use crate::sessions::owner::session_table::session_log::SessionLog;
use crate::sessions::owner::state::OwnerState;
use crate::sessions::pending::{Deliveries, Nack, Pending, PendingKey};
use crate::sessions::post_intake::PostIntake;
use crate::sessions::relay_events::{Announcer, QueuedRelayEvent};
use crate::sessions::streams::Streams;
use crate::store::{DeliveryQuery, Edit, QueryResult};
use crate::wire::http1::StreamFraming;

pub(super) mod root {
    pub use crate::sessions::delivery_mode as mode;
    pub use crate::sessions::post_intake as intake;
    pub use crate::sessions::relay_events as announce;
}

pub(super) mod admin {
    pub use crate::sessions::admin::PartialResponse as Gathered;
    pub use crate::sessions::admin::queries as questions;
}

pub(super) mod admin_claims {
    pub use crate::sessions::admin::claims::DeadLetterClaim as LetterClaim;
    pub use crate::sessions::admin::claims::DeadLetterClaims as LetterClaims;
}

pub(super) mod admin_lists {
    pub use crate::sessions::admin::lists::ListRequest as ListAsk;
    pub use crate::sessions::admin::lists::dead_letter_page as dead_letters;
}

pub(super) mod admin_queries {
    pub use crate::sessions::admin::queries::AdminQuery as AdminAsk;
}

pub(super) mod error {
    pub use crate::sessions::error::SessionProtocolError as SessionFault;
    pub use crate::sessions::error::error_response as refusal;
    pub use crate::sessions::error::rejection_response as refused;
}

pub(super) mod event {
    pub use crate::sessions::event::LineError as LineFault;
}

pub(super) mod mail {
    pub use crate::sessions::mail::AttachReply as Attached;
    pub use crate::sessions::mail::AttachRequest as Attach;
    pub use crate::sessions::mail::LogPosition as LogPlace;
    pub use crate::sessions::mail::PostRejection as PostRefusal;
}

pub(super) mod owner {
    pub use crate::sessions::owner::lifecycle as lives;
    pub use crate::sessions::owner::session_table as book;
    pub use crate::sessions::owner::state as desk;
}

pub(super) mod owner_ledger_rows {
    pub use crate::sessions::owner::ledger::rows::edits_to_delete_pending_delivery as settled;
    pub use crate::sessions::owner::ledger::rows::reserve_sequences as reserve;
}

pub(super) mod owner_lifecycle {
    pub use super::uncalled::open;
    pub use crate::sessions::owner::lifecycle::final_event_if_timed_out as last_if_left;
    pub use crate::sessions::owner::lifecycle::is_removable as is_done_with;
}

pub(super) mod owner_matching {
    pub use crate::sessions::owner::matching::MatchedSubscription as Matched;
}

pub(super) mod owner_routing {
    pub use crate::sessions::owner::routing::event_expired_error as expired;
    pub use crate::sessions::owner::routing::queue_relay_event as tell;
    pub use crate::sessions::owner::routing::route_relay_events as spread_told;
    pub use crate::sessions::owner::routing::work_cost_of_copying as cost_of;
}

pub(super) mod owner_session_table {
    pub use crate::sessions::owner::session_table::SessionLookup as SessionStanding;
    pub use crate::sessions::owner::session_table::SessionTable as SessionBook;
    pub use crate::sessions::owner::session_table::attached_streams as viewers;
    pub use crate::sessions::owner::session_table::sse_message as message;
}

pub(super) mod owner_session_table_attached_streams {
    pub use crate::sessions::owner::session_table::attached_streams::AttachedStreams as Viewers;
    pub use crate::sessions::owner::session_table::attached_streams::LiveText as Fresh;
}

pub(super) mod owner_session_table_session {
    pub use crate::sessions::owner::session_table::session::FetchedEvents as Fetched;
}

pub(super) mod owner_session_table_session_log {
    pub use crate::sessions::owner::session_table::session_log::LogEntryMetadata as LogNote;
}

pub(super) mod owner_state {
    pub use crate::sessions::owner::state::OwnerState as Desk;
}

pub(super) mod pending {
    pub use crate::sessions::pending::DeadLetterReason as GivenUp;
}

pub(super) mod pending_retry {
    pub use crate::sessions::pending::retry::InvalidRetryPolicy as NoPolicy;
}

pub(super) mod recovery {
    pub use super::uncalled::recover;
}

pub(super) mod relay_events {
    pub use super::uncalled::replayed_payload as replayed;
    pub use super::uncalled::subscription_created_payload as created;
    pub use super::uncalled::subscription_rejected_payload as rejected;
    pub use super::uncalled::{
        capabilities, replayed_payload, subscription_created_payload, subscription_rejected_payload,
    };
    pub use crate::sessions::relay_events::QueuedRelayEvent as Told;
    pub use crate::sessions::relay_events::event_rejected_payload as refused;
    pub use crate::sessions::relay_events::redelivered_payload as redelivered;
}

pub(super) mod streams {
    pub use crate::sessions::streams::disconnect_slow_stream as cut;
}

impl ListRequest {
    #[must_use]
    pub fn is_of(&self, tenant: Option<&str>) -> bool {
        self.includes_tenant(tenant)
    }
}

impl ListPart {
    #[must_use]
    pub fn of(total: u64) -> Self {
        Self::empty_with_total_count(total)
    }
}

impl Admin {
    pub fn on_found(&mut self, token: u64, found: Option<QueryResult>) -> Option<(ConnId, Response)> {
        self.on_query_result(token, found)
    }

    pub fn go_on(&mut self, sent: &mut Outbound) {
        self.start_next_query(sent);
    }

    pub fn settled(&mut self) -> impl Iterator<Item = Edit> + '_ {
        self.take_dead_letter_deletions()
    }

    pub fn forget(&mut self, conn: ConnId) {
        self.cancel_query(conn);
    }
}

impl Announcer {
    pub fn say(&mut self, session: SessionRef, event: Arc<SessionEvent>, is_logged: bool) {
        self.enqueue(session, event, is_logged);
    }

    pub fn next_told(&mut self) -> Option<QueuedRelayEvent> {
        self.dequeue()
    }

    pub fn read_again(&mut self, json: &[u8]) -> Option<SessionEvent> {
        self.parse_without_json_validation(json)
    }
}

impl EventReader {
    pub fn read_again(&mut self, json: &[u8]) -> Option<SessionEvent> {
        self.parse_without_json_validation(json)
    }
}

impl PostIntake {
    pub fn send_next_part_of_ready_posts(
        &mut self,
        room: &dyn Fn(&SessionName) -> Admits,
        offer: &mut dyn FnMut(PostPart),
    ) -> bool {
        // With a constant time, no event gets an intake delay.
        self.send_ready_parts(Now(0), &mut |session, _| room(session), offer)
    }

    pub fn ask(&mut self, conn: ConnId, session: SessionName) {
        self.register_request(conn, session);
    }

    pub fn forget(&mut self, conn: ConnId) {
        self.cancel_request(conn);
    }

    pub fn begin(&mut self, conn: ConnId, kind: BodyKind, body: Vec<u8>) {
        self.queue_body(conn, kind, body);
    }

    pub fn read(&mut self, reader: &mut EventReader, events_max: usize) -> Vec<(ConnId, Response)> {
        self.parse_bodies(reader, events_max)
    }

    pub fn hand_over(&mut self, room: &dyn Fn(&SessionName) -> Admits, offer: &mut dyn FnMut(PostPart)) -> bool {
        self.send_next_part_of_ready_posts(room, offer)
    }
}

impl DeliveryMode {
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.wire_name()
    }

    #[must_use]
    pub fn of(word: &str) -> Option<Self> {
        Self::from_wire_name(word)
    }
}

impl SessionTable {
    pub fn enter(&mut self, session: OpenSession) -> SessionRef {
        self.insert(session)
    }

    pub fn review(&mut self, at: SessionRef) {
        self.refresh_session_timer_and_accounting(at);
    }

    pub fn make_room_for(&mut self, bytes: usize) -> bool {
        self.evict_log_events_to_free_bytes(bytes)
    }

    #[must_use]
    pub fn due(&self, now: Now) -> Option<SessionRef> {
        self.session_with_due_timer(now)
    }

    pub fn show(&mut self, to: SessionRef, event: &SessionEvent, has_id: bool, stamp: &DeliveryStamp<'_>) -> usize {
        self.queue_live_event(to, event, has_id, stamp)
    }

    #[must_use]
    pub const fn fresh_bytes(&self) -> usize {
        self.unflushed_bytes()
    }

    pub fn with_id(&self, session: SessionRef, id: &str) -> impl Iterator<Item = u64> {
        self.sequences_for_event_id(session, id)
    }
}

impl SessionSubscription {
    #[must_use]
    pub const fn bytes_of(posted: &str, source: &str) -> usize {
        Self::footprint_for_request(posted, source)
    }
}

impl OpenSession {
    #[must_use]
    pub fn grace_ends(&self, limits: &Limits) -> Option<Deadline> {
        self.reconnect_grace_deadline(limits)
    }

    #[must_use]
    pub fn idle_ends(&self, limits: &Limits) -> Option<Deadline> {
        self.idle_deadline(limits)
    }

    #[must_use]
    pub fn kept_bytes(&self) -> usize {
        self.retained_bytes()
    }

    #[must_use]
    pub fn sequence_of(&self, cursor: &str) -> Option<u64> {
        self.parse_cursor(cursor)
    }
}

impl SessionLog {
    #[must_use]
    pub fn held(&self) -> usize {
        self.event_count()
    }

    pub fn pass_over(&mut self, pool: &mut SegmentPool) {
        self.skip_sequence(pool);
    }
}

impl AttachedStreams {
    pub fn leave(&mut self, core: CoreId, conn: ConnId) -> bool {
        self.detach(core, conn)
    }

    pub fn pace(&mut self) -> CoreMask {
        self.request_write_confirmation()
    }

    pub fn take_fresh(&mut self) -> Option<LiveText> {
        self.take_queued_sse_text()
    }
}

impl Ledger {
    #[must_use]
    pub fn admits(&self) -> bool {
        self.can_accept_edits()
    }

    pub fn post(&mut self, edit: Edit, entry: Option<LedgerEntry>) {
        self.add_edit(edit, entry);
    }

    pub fn keep(&mut self, edit: Edit) {
        self.add_edit_retried_until_stored(edit);
    }

    #[must_use]
    pub fn posted(&self) -> usize {
        self.edit_count()
    }

    pub fn wait(&mut self, entry: LedgerEntry) {
        self.add_entry_awaiting_commit(entry);
    }

    pub fn settling(&mut self, session: SessionRef, event_id: &str) -> Vec<PendingKey> {
        self.deliveries_with_unstored_ack(session, event_id)
    }

    #[must_use]
    pub fn is_settling(&self, session: SessionRef, subscription: u32) -> bool {
        self.has_unstored_ack(session, subscription)
    }

    pub fn forget(&mut self, session: SessionRef, forgotten: PendingKey) {
        self.cancel_ack_rollback(session, forgotten);
    }

    pub fn settle(&mut self, ticket: u64) -> Vec<LedgerEntry> {
        self.take_entries_of_finished_commits(ticket)
    }

    pub fn ask(&mut self, question: DeliveryQuery, about: (SessionRef, Range<u64>)) {
        self.query_store(question, about);
    }

    pub fn answered(&mut self, token: u64) -> Option<(SessionRef, Range<u64>)> {
        self.take_query_context(token)
    }
}

impl SessionEnding {
    pub fn answer_to(&mut self, post: PostRef, index: u32, event: Arc<SessionEvent>) {
        self.set_waiting_post(post, index, event);
    }

    pub fn go_on(&mut self, state: &mut OwnerState, at: Moment, left: &mut usize) -> bool {
        self.dead_letter_pending_deliveries(state, at, left)
    }

    #[must_use]
    pub fn asked(&mut self) -> Option<LedgerEntry> {
        self.take_waiting_request_entry()
    }

    #[must_use]
    pub fn last(&mut self) -> Option<(SessionRef, Arc<SessionEvent>)> {
        self.take_final_event()
    }
}

impl Subscribers {
    pub fn enter(&mut self, table: &SessionTable, of: SubscriptionRef) {
        self.insert(table, of);
    }

    pub fn leave(&mut self, table: &SessionTable, of: SubscriptionRef) {
        self.remove(table, of);
    }
}

impl SessionOwner {
    pub fn desk(&mut self) -> &mut OwnerState {
        self.state_mut()
    }

    pub fn take(&mut self, at: Moment, sent: &mut Outbound, from: CoreId, mail: SessionMail) -> Option<SessionMail> {
        self.handle_mail(at, sent, from, mail)
    }

    #[must_use]
    pub const fn spent(&self) -> usize {
        self.last_message_work_cost()
    }

    pub fn on_heard(&mut self) {
        self.on_relay_event_handled();
    }
}

impl Pending {
    #[must_use]
    pub fn resumed(self, attempts: u32, last_attempt_ms: u64, now: Now) -> Self {
        self.with_restored_attempts(attempts, last_attempt_ms, now)
    }

    #[must_use]
    pub fn given_up(self, why: Nack, now: Now) -> Self {
        self.with_failure(why, now)
    }
}

impl Deliveries {
    #[must_use]
    pub fn first_of(&self, subscription: u32) -> Option<PendingKey> {
        self.first_pending_key(subscription)
    }

    #[must_use]
    pub fn has_enough_of(&self, event_id: &str) -> bool {
        self.is_event_id_at_limit(event_id)
    }
}

impl Streams {
    pub fn ask(&mut self, conn: ConnId, framing: StreamFraming) {
        self.register_unattached_stream(conn, framing);
    }

    pub fn refuse(&mut self, conn: ConnId) -> bool {
        self.remove_rejected_stream(conn)
    }

    pub fn read(&mut self, out: &mut dyn Outbox, conn: ConnId, page: LogPage) {
        self.write_page(out, conn, page);
    }

    pub fn pace(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, owner: CoreId, session: SessionRef) {
        self.confirm_when_drained(out, sent, owner, session);
    }

    pub fn hear(&mut self, out: &mut dyn Outbox, owner: CoreId, session: SessionRef, text: &[u8]) -> usize {
        self.frame_sse_text_for_live_streams(out, owner, session, text)
    }

    pub fn settle_all(&mut self, out: &mut dyn Outbox) {
        self.flush_sse_text_of_all_sessions(out);
    }

    pub fn leave(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, conn: ConnId) {
        self.remove(out, sent, conn);
    }

    #[must_use]
    pub fn is_asking(&self) -> bool {
        self.has_pending_attach()
    }

    pub fn say_goodbye(&mut self, out: &mut dyn Outbox) -> Work {
        self.close_for_shutdown(out)
    }
}
