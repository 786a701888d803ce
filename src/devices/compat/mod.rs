//! Released names and functions that only other programs use. This file has the names of renamed items.

#![allow(missing_docs, reason = "each method is documented under its current name")]

pub(super) mod endpoints;
mod uncalled;

use std::ops::Range;
use std::sync::Arc;

use crate::base::time::{Deadline, Now};
use crate::devices::api::RequestKind;
use crate::devices::context::OwnerContext;
use crate::devices::error::{CallError, DeviceClose, FrameErrorCode, RegistrationError};
use crate::devices::frame::event::EventType;
use crate::devices::frame::large::LargeFrame;
use crate::devices::frame::object::FlatObject;
use crate::devices::frame::{CallId, Content, FrameError, ParsedFrame, RouteTag, Sender, TextEdit};
use crate::devices::handshake::ClientHeaders;
use crate::devices::mail::{AccountRequest, Address, Registration, SocketCommand};
use crate::devices::owner::AccountOwner;
use crate::devices::owner::calls::Calls;
use crate::devices::owner::lease_table::{LeaseState, LeaseTable};
use crate::devices::owner::unsaved_changes::{ChangeTicket, UnsavedChanges};
use crate::devices::pending_queries::{PendingQueries, PendingQuery};
use crate::devices::secrets::Secrets;
use crate::devices::shared::DevicesShared;
use crate::devices::sockets::Sockets;
use crate::devices::update_queue::Timeline;
use crate::engine::service::{ConnId, CoreId, Ending, Outbox};
use crate::protocol::Request;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::query::{AccountQuery, AccountQueryResult};
use crate::store::accounts::rows::{Caller, DeviceStateChange};
use crate::wire::json::{Document, MemberSpan, Value};

pub(super) mod root {
    pub use crate::devices::pending_queries as questions;
    pub use crate::devices::update_queue as timeline;
}

pub(super) mod api {
    pub use super::endpoints::DeviceEndpoint;
    pub use crate::devices::api::request_kind_for_query as kind_of;
    pub use crate::devices::api::to_device_mail as mail_of;
    pub use crate::devices::api::unavailable_response as busy;
}

pub(super) mod error {
    pub use crate::devices::error::CallError as CallFault;
    pub use crate::devices::error::FrameErrorCode as FrameFault;
    pub use crate::devices::error::RegistrationError as RegistrationFault;
}

pub(super) mod frame {
    pub use crate::devices::frame::rate_limited_call_id as limited_call;
}

pub(super) mod frame_event {
    pub use crate::devices::frame::event::UpdateMetadata as UpdateHead;
}

pub(super) mod frame_object {
    pub use crate::devices::frame::object::decode_string as characters;
}

pub(super) mod owner {
    pub use crate::devices::owner::registration as registering;
    pub use crate::devices::owner::unsaved_changes as notes;
}

pub(super) mod owner_unsaved_changes {
    pub use crate::devices::owner::unsaved_changes::ChangeTicket as NoteTicket;
    pub use crate::devices::owner::unsaved_changes::UnsavedChanges as Notes;
}

pub(super) mod pending_queries {
    pub use crate::devices::pending_queries::PendingQueries as Questions;
    pub use crate::devices::pending_queries::PendingQuery as PendingQuestion;
}

pub(super) mod update_queue {
    pub use crate::devices::update_queue::QueuedByteCounter as WaitingBytes;
}

impl<'a> OwnerContext<'a> {
    pub fn tell(&mut self, to: Address, command: SocketCommand) {
        self.send_command(to, command);
    }

    pub fn tell_all(
        &mut self,
        user: UserId,
        cores: impl Iterator<Item = CoreId>,
        except: Option<Address>,
        text: &Arc<Vec<u8>>,
    ) {
        self.broadcast(user, cores, except, text);
    }

    pub fn ask(&mut self, pending: PendingQuery, question: AccountQuery) {
        self.submit_query(pending, question);
    }
}

impl RegistrationError {
    #[must_use]
    pub const fn words(self) -> (&'static str, &'static str) {
        self.code_and_message()
    }
}

impl FrameErrorCode {
    #[must_use]
    pub const fn words(self) -> (&'static str, &'static str) {
        self.code_and_message()
    }
}

impl CallError {
    #[must_use]
    pub const fn row(self) -> (i32, &'static str, bool) {
        self.error_details()
    }
}

impl DeviceClose {
    #[must_use]
    pub const fn row(self) -> (u16, &'static str) {
        self.code_and_reason()
    }

    #[must_use]
    pub const fn cuts(self) -> Option<Ending> {
        self.forced_disconnect_outcome()
    }
}

impl EventType {
    pub fn of(kind: &str, sender: &Sender) -> Result<Option<Self>, FrameErrorCode> {
        Self::from_name(kind, sender)
    }
}

impl LargeFrame {
    pub fn walk(&mut self, sender: &Sender, budget: usize) -> Result<Option<(Content, TextEdit)>, FrameError> {
        self.parse_more(sender, budget)
    }
}

impl CallId {
    #[must_use]
    pub fn of(value: Value<'_>) -> Option<Self> {
        Self::from_json(value)
    }
}

impl<'a> FlatObject<'a> {
    #[must_use]
    pub fn of(document: Document<'a>, members: &'a [MemberSpan]) -> Option<Self> {
        Self::from_members(document, members)
    }

    #[must_use]
    pub fn range_of(&self, name: &str) -> Option<Range<usize>> {
        self.member_removal_range(name)
    }
}

impl ClientHeaders {
    #[must_use]
    pub fn of(request: &Request<'_>) -> Self {
        Self::from_request(request)
    }

    pub fn registration(
        self,
        at: Address,
        bearer: Caller,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Result<Registration, RegistrationError> {
        self.parse_registration(at, bearer, text, members)
    }
}

impl Calls {
    pub fn answer(
        &mut self,
        desktop: (DeviceId, Address),
        id: CallId,
        is_final: bool,
        is_for: impl FnOnce(DeviceId) -> bool,
    ) -> Option<DeviceId> {
        self.match_reply(desktop, id, is_final, is_for)
    }
}

impl LeaseTable {
    #[must_use]
    pub fn holds(&self, desktop: DeviceId, session: &str, phone: DeviceId, now: Now) -> bool {
        self.has_active_lease(desktop, session, phone, now)
    }

    pub fn of(&self, desktop: DeviceId, now: Now) -> impl Iterator<Item = (&str, LeaseState)> {
        self.leased_sessions(desktop, now)
    }

    pub fn phones(
        &self,
        desktop: DeviceId,
        session: &str,
        authorization: &str,
        now: Now,
    ) -> impl Iterator<Item = DeviceId> {
        self.subscribed_phones(desktop, session, authorization, now)
    }
}

impl AccountOwner {
    pub fn hear(
        &mut self,
        context: &mut OwnerContext<'_>,
        device: (UserId, DeviceId),
        from: Address,
        content: Content,
        text: Vec<u8>,
    ) -> bool {
        self.handle_frame(context, device, from, content, text)
    }

    pub fn leave(&mut self, context: &mut OwnerContext<'_>, user: UserId, device: DeviceId, from: Address) {
        self.handle_disconnect(context, user, device, from);
    }

    pub fn request(&mut self, context: &mut OwnerContext<'_>, request: AccountRequest) {
        self.start_http_request_query(context, request);
    }

    pub fn answer_request(
        &mut self,
        context: &mut OwnerContext<'_>,
        user: UserId,
        to: Option<Address>,
        kind: RequestKind,
        answer: &AccountQueryResult,
    ) {
        self.respond_to_request(context, user, to, kind, answer);
    }

    pub fn noted(
        &mut self,
        context: &mut OwnerContext<'_>,
        user: UserId,
        ticket: &ChangeTicket,
        answer: &AccountQueryResult,
    ) {
        self.on_save_result(context, user, ticket, answer);
    }

    pub fn go_on(&mut self, context: &mut OwnerContext<'_>) -> bool {
        self.run_due_timers(context)
    }

    #[must_use]
    pub fn next_at(&self) -> Option<Deadline> {
        self.next_deadline()
    }
}

impl UnsavedChanges {
    pub fn begin(
        &mut self,
        device: DeviceId,
        note: DeviceStateChange,
        said: Option<(Address, Arc<Vec<u8>>)>,
        kept_max: usize,
    ) -> ChangeTicket {
        self.begin_save(device, note, said, kept_max)
    }

    pub fn done(&mut self, ticket: &ChangeTicket) {
        self.finish_save(ticket);
    }

    pub fn failed(&mut self, ticket: &ChangeTicket) -> bool {
        self.record_failed_save(ticket)
    }
}

impl PendingQueries {
    pub fn ask(&mut self, now: Now, pending: PendingQuery, question: AccountQuery) {
        self.submit(now, pending, question);
    }

    pub fn answered(&mut self, token: u64) -> Option<PendingQuery> {
        self.take_pending(token)
    }

    #[must_use]
    pub fn next_at(&self) -> Option<Deadline> {
        self.next_deadline()
    }

    pub fn give_up(&mut self) {
        self.fail_all();
    }
}

impl Secrets {
    #[must_use]
    pub fn draw<const BYTES: usize>(&self) -> [u8; BYTES] {
        self.random_bytes()
    }
}

impl DevicesShared {
    #[must_use]
    pub fn has_room(&self, bytes: usize) -> bool {
        self.has_queue_capacity(bytes)
    }

    #[must_use]
    pub fn tag_of(&self, user: UserId, phone: DeviceId) -> RouteTag {
        self.route_tag(user, phone)
    }
}

impl Sockets {
    #[must_use]
    pub fn upgrading(&self) -> Vec<ConnId> {
        self.pending_upgrades()
    }

    #[must_use]
    pub fn newcomer(&self, conn: ConnId) -> Option<(ClientHeaders, Caller)> {
        self.headers_and_caller_if_unregistered(conn)
    }

    pub fn refuse(&self, out: &mut dyn Outbox, conn: ConnId, fault: RegistrationError) {
        self.reject_registration(out, conn, fault);
    }

    pub fn charge(
        &mut self,
        out: &mut dyn Outbox,
        conn: ConnId,
        text: &[u8],
        members: &mut Vec<MemberSpan>,
    ) -> Option<Sender> {
        self.apply_rate_limit(out, conn, text, members)
    }

    pub fn tell(&mut self, out: &mut dyn Outbox, conn: ConnId, command: SocketCommand) {
        self.apply_command(out, conn, command);
    }

    pub fn tell_all(&self, out: &mut dyn Outbox, user: UserId, except: Option<ConnId>, text: &[u8]) -> usize {
        self.broadcast(out, user, except, text)
    }

    pub fn answer(&self, out: &mut dyn Outbox, conn: ConnId, text: &[u8]) {
        self.send_reply(out, conn, text);
    }

    pub fn leave(&mut self, conn: ConnId) -> Option<(Sender, Option<ParsedFrame>)> {
        self.remove(conn)
    }

    pub fn say_goodbye(&self, out: &mut dyn Outbox) {
        self.close_all(out);
    }
}

impl Timeline {
    #[must_use]
    pub const fn due(&self) -> Option<Deadline> {
        self.next_deadline()
    }
}
