//! Released functions that only other programs call.

use std::time::{Duration, SystemTime};

use crate::base::time::Now;
use crate::engine::service::{ConnId, CoreId, Response};
use crate::protocol::body::BodyKind;
use crate::protocol::moment::Moment;
use crate::sessions::Sessions;
use crate::sessions::admin::Admin;
use crate::sessions::admin::lists::ListRequest;
use crate::sessions::error::SessionProtocolError;
use crate::sessions::event::{DeliveryStamp, EnvelopeVersion, SessionEvent};
use crate::sessions::mail::mail_decoding::DecodedMail;
use crate::sessions::mail::{Outbound, PostRejection, SessionMail, SessionName, SessionRef};
use crate::sessions::owner::SessionOwner;
use crate::sessions::owner::lifecycle::open_with_envelope_version;
use crate::sessions::owner::session_table::SessionTable;
use crate::sessions::owner::session_table::attached_streams::AttachedStreams;
use crate::sessions::owner::session_table::wait_clock::WaitReading;
use crate::sessions::owner::state::OwnerState;
use crate::sessions::post_intake::PostIntake;
use crate::sessions::recovery::recover_with_state;
use crate::sessions::relay_events::{
    DeadLetterNotice, replayed_payload_with_gap, subscription_created_members, subscription_rejected_members,
    versioned_capabilities_payload,
};
use crate::store::{PendingRow, RecoveredSessions, RecoveredState, StoreError};

impl ListRequest {
    /// Returns whether the request includes the records of `tenant`.
    #[must_use]
    pub fn includes_tenant(&self, tenant: Option<&str>) -> bool {
        self.tenant.is_none() || self.tenant.as_deref() == tenant
    }
}

impl Admin {
    /// Starts redriving a dead letter to its own session.
    ///
    /// # Errors
    /// 409 if another request has claimed the dead letter.
    pub fn redrive(&mut self, conn: ConnId, id: &str) -> Result<(), Response> {
        self.start_redrive(conn, id, false, None)
    }
}

/// Opens a new session, or reopens the dormant one of that name and tenant.
///
/// # Errors
/// Too many sessions are open, the name is ambiguous without a tenant, or the default session is given a tenant.
pub fn open(
    state: &mut OwnerState,
    at: Moment,
    wanted: &SessionName,
    heartbeat: Option<Duration>,
) -> Result<SessionRef, PostRejection> {
    open_with_envelope_version(state, at, wanted, heartbeat, None)
}

impl SessionOwner {
    /// Handles a message for an owner. Returns any unfinished rest, which must be handled first in the next iteration.
    pub fn handle_mail(
        &mut self,
        at: Moment,
        sent: &mut Outbound,
        from: CoreId,
        mail: SessionMail,
    ) -> Option<SessionMail> {
        let DecodedMail::Owner(message) = mail.decode() else {
            tracing::error!("a session owner dropped a message that was addressed to a client connection");
            return None;
        };
        self.handle_decoded_mail(at, sent, from, message).map(SessionMail::from)
    }
}

impl AttachedStreams {
    /// Attaches a stream, which is not live yet.
    pub fn attach(&mut self, core: CoreId, conn: ConnId) {
        self.attach_worker((core, conn), None, WaitReading::default());
    }
}

impl SessionTable {
    /// Queues an event for a session's live streams. Returns the size of their unflushed text.
    pub fn queue_live_event(
        &mut self,
        to: SessionRef,
        event: &SessionEvent,
        has_id: bool,
        stamp: &DeliveryStamp<'_>,
    ) -> usize {
        self.queue_live_event_with_attempt(to, event, has_id, stamp, None)
    }
}

impl PostIntake {
    /// Queues a received body for parsing.
    pub fn queue_body(&mut self, conn: ConnId, kind: BodyKind, body: Vec<u8>) {
        self.queue_uploaded_body(conn, kind, body, None);
    }
}

/// Restores each core's sessions, subscriptions and pending deliveries. `cores` must hold all cores, in order.
///
/// # Errors
/// The database cannot be read.
pub fn recover(
    each_pending: impl FnOnce(&mut dyn FnMut(PendingRow)) -> Result<(), StoreError>,
    found: RecoveredSessions,
    cores: &mut [Sessions],
    time: SystemTime,
) -> Result<(), StoreError> {
    recover_with_state(each_pending, found, RecoveredState::default(), cores, Moment { now: Now(0), time })
}

/// Returns the payload of `session.ready`, `capabilities.declared` and `capabilities.changed`.
#[must_use]
pub fn capabilities(session: &str, heartbeat: Duration, body_bytes_max: usize) -> Vec<u8> {
    versioned_capabilities_payload(EnvelopeVersion::V01, session, heartbeat, body_bytes_max)
}

/// Returns the payload of `subscription.created`.
#[must_use]
pub fn subscription_created_payload(subscription: &str, filter: &[u8], created_at: &str) -> Vec<u8> {
    subscription_created_members(subscription, filter, created_at).finish()
}

/// Returns the payload of `subscription.rejected`.
#[must_use]
pub fn subscription_rejected_payload(filter: &[u8], fault: &SessionProtocolError) -> Vec<u8> {
    subscription_rejected_members(filter, fault).finish()
}

/// Returns the payload of `event.replayed`.
#[must_use]
pub fn replayed_payload(from: &str, to: &str, events: u64) -> Vec<u8> {
    replayed_payload_with_gap(from, to, events, None)
}

impl DeadLetterNotice<'_> {
    /// Returns the payload of `event.dead_lettered`.
    #[must_use]
    pub fn payload(&self) -> Vec<u8> {
        self.payload_with_sequence(None)
    }
}
