//! The session transport's inter-core messages.
//!
//! A session has one owner core (`protocol/core_ownership.rs`), which holds its log, subscriptions, pending deliveries and
//! timers. A client's connection may be on any core.
//!
//! - *core → owner* (ingest lane): parts of a POST, and streams that attach, request a page or detach.
//! - *owner → core* (fan-out lane): text for streams, replies, and events for the sessions that other cores own.
//!
//! A stream's switch from replay to live relies on the fan-out lane being FIFO: events sent live before the last page
//! are in a page, and later ones arrive after it.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::base::slab::slab_key;
use crate::engine::service::{ConnId, CoreId, Group, Mail, SendLane};
use crate::protocol::shares::SESSIONS;
use crate::store::{QueryResult, StoreResponse};

use super::admin::queries::{AdminPart, AdminQuery, FIRST_TOKEN};
use super::error::SessionProtocolError;
use super::event::{EnvelopeVersion, SessionEvent};

/// A handle to a session on its owner core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct SessionRef {
    /// The slab slot.
    pub(crate) slot: u32,
    /// The slot's generation.
    pub(crate) generation: u32,
}

slab_key!(SessionRef);

/// Messages to be sent, in order, each with its destination.
pub(crate) type Outbound = VecDeque<(CoreId, SessionMail)>;

/// The session that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionName {
    /// Its name.
    pub(crate) name: Arc<str>,
    /// The tenant that the query names.
    pub(crate) tenant: Option<Arc<str>>,
}

/// An inter-core message of the session transport. On the receiving core, each variant has its own queue.
#[derive(Debug)]
pub(crate) enum SessionMail {
    Owner(MailForOwner),
    Clients(MailForClients),
}

/// A message for the owner of a session.
#[derive(Debug)]
pub(crate) enum MailForOwner {
    /// Events of a POST.
    Post(Box<PostPart>),
    /// Events from another owner that may match the receiver's subscriptions.
    Routed(Box<RoutedEvents>),
    /// A stream wants to attach.
    Attach(Box<AttachRequest>),
    /// A stream has written its page and requests the next, which starts at `from`.
    ReadOn { conn: ConnId, session: SessionRef, from: LogPosition },
    /// The sender's live streams of a session have emptied their write queues.
    Taken { session: SessionRef },
    /// The relay itself is closing a stream. Its worker gets no more tasks from now on, although `Detach` follows only
    /// when the stream has closed.
    Dismissed { conn: ConnId, session: SessionRef },
    /// A stream has closed.
    Detach { conn: ConnId, session: SessionRef },
    /// An admin query.
    Query(AdminQuery),
    /// The store's result of the owner's commit or query.
    Store(StoreResponse),
}

/// A message for a core's streams, POSTs and admin requests. `post` is the number of a POST on that core.
#[derive(Debug)]
pub(crate) enum MailForClients {
    /// The result of a part of a POST, or why the whole request is rejected.
    Posted { post: u64, outcome: Result<PartOutcome, PostRejection> },
    /// An owner has handled events, and any commit for them has finished. `post` is `None` for the relay's own events.
    /// `failed` has the indices in the body of the events that could not be stored.
    Stored { post: Option<u64>, failed: Vec<u32> },
    /// The stream is attached and its first page follows, or it is rejected.
    Attached { conn: ConnId, attached: Result<AttachReply, PostRejection> },
    /// A stream's first page, or the reply to [`MailForOwner::ReadOn`].
    Page { conn: ConnId, page: LogPage },
    /// Whole SSE messages for every live stream of a session.
    Live {
        session: SessionRef,
        text: Arc<Vec<u8>>,
        /// Whether the core must reply with [`MailForOwner::Taken`] once all these streams have written the text.
        is_paced: bool,
        /// Whether the text is a worker's report, which streams with `worker_events=own` skip.
        is_report: bool,
    },
    /// The copy of a report for its author's stream, which has `worker_events=own`.
    OwnReport { conn: ConnId, text: Vec<u8> },
    /// The session's idle time before a heartbeat has changed.
    Heartbeat { session: SessionRef, interval: Duration },
    /// The session has ended. Its streams close after their queued text.
    Over { session: SessionRef },
    /// The session's live streams are behind. They go back to reading pages at their own pace, starting at `from`.
    Pause { session: SessionRef, from: LogPosition },
    /// An instruction for one stream.
    Stream { conn: ConnId, order: StreamOrder },
    /// An owner's reply to an admin query.
    Part(AdminPart),
    /// The store's result of an admin request's query, or `None` if the database could not be read.
    Found { token: u64, found: Option<QueryResult> },
}

/// An instruction for one stream.
#[derive(Debug)]
pub(crate) enum StreamOrder {
    /// Send these SSE messages of a shared delivery, after all text that is already queued for the stream.
    Send(Vec<u8>),
    /// End the stream, because its session timed out or its worker opened another stream.
    End,
    /// Turn the socket's stall timeout off (`true`) while the client works through a backlog, or back on (`false`).
    TolerateStalls(bool),
}

/// Consecutive events of one POST. A POST has one part in flight at a time.
#[derive(Debug)]
pub(crate) struct PostPart {
    /// The POST's number on its core.
    pub(crate) post: u64,
    /// The target session.
    pub(crate) session: SessionName,
    /// Whether the first event other than `capabilities.requested` is `session.opened`, which may create the session.
    pub(crate) opens: bool,
    /// Whether earlier events were handled, so that the request can no longer be rejected as a whole.
    pub(crate) is_further: bool,
    /// The unprocessed events with their indices in the body. An empty part only checks the session.
    pub(crate) events: VecDeque<(u32, Arc<SessionEvent>)>,
    /// The results so far. A part may take several event loop iterations.
    pub(crate) outcome: PartOutcome,
    /// The accepted events, to be routed to other owners.
    pub(crate) taken: Vec<(u32, Arc<SessionEvent>)>,
    /// The accepted events that depend on the next commit.
    pub(crate) stored: Vec<(u32, Arc<SessionEvent>)>,
    /// Whether the POST waits for the store.
    pub(crate) waits: bool,
    /// How many ending subscriptions and sessions the POST waits for.
    pub(crate) endings: usize,
}

/// The result of a part of a POST.
#[derive(Debug, Default)]
pub(crate) struct PartOutcome {
    /// The number of accepted events.
    pub(crate) accepted: u32,
    /// The rejected events, by index in the body.
    pub(crate) rejected: Vec<(u32, SessionProtocolError)>,
    /// How many [`MailForClients::Stored`] messages the POST receives for this part.
    pub(crate) stores: u32,
    /// The session's tenant, which the request need not name.
    pub(crate) tenant: Option<Arc<str>>,
}

/// Why a session's owner rejects a whole request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PostRejection {
    /// HTTP status.
    pub(crate) status: u16,
    /// The error message.
    pub(crate) message: Cow<'static, str>,
}

/// The recipient of a [`MailForClients::Stored`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PostRef {
    /// Its core.
    pub(crate) core: CoreId,
    /// The POST's number on that core, or `None` for the relay's own events.
    pub(crate) post: Option<u64>,
}

/// Events for the subscriptions of another owner's sessions.
#[derive(Debug)]
pub(crate) struct RoutedEvents {
    /// The recipient of the [`MailForClients::Stored`] reply.
    pub(crate) post: PostRef,
    /// The tenant they belong to.
    pub(crate) tenant: Option<Arc<str>>,
    /// The posting session, if the events only need their dead letters stored, announced or deleted
    /// (`owner/routing/no_subscriber.rs`).
    pub(crate) letters_of: Option<SessionName>,
    /// The events, with their indices in the body.
    pub(crate) events: VecDeque<(u32, Arc<SessionEvent>)>,
    /// The handled events that depend on the next commit.
    pub(crate) stored: Vec<(u32, Arc<SessionEvent>)>,
    /// The indices of the events that could not be stored.
    pub(crate) failed: Vec<u32>,
}

impl RoutedEvents {
    /// Creates a message of which no event has been handled.
    pub(super) const fn new(
        post: PostRef,
        tenant: Option<Arc<str>>,
        events: VecDeque<(u32, Arc<SessionEvent>)>,
    ) -> Self {
        Self { post, tenant, letters_of: None, events, stored: Vec::new(), failed: Vec::new() }
    }
}

/// A stream that wants to attach to a session.
#[derive(Debug)]
pub(crate) struct AttachRequest {
    /// The stream.
    pub(crate) conn: ConnId,
    /// The requested session.
    pub(crate) session: SessionName,
    /// The requested heartbeat interval.
    pub(crate) heartbeat: Option<Duration>,
    /// The `Last-Event-ID` header.
    pub(crate) last_event_id: Option<Box<[u8]>>,
    pub(crate) options: StreamOptions,
}

/// The query parameters that choose a stream's worker and envelope version.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamOptions {
    pub(crate) worker: Option<Arc<str>>,
    /// The sorted sequences of the tasks that a reconnecting worker still holds.
    pub(crate) resumed: Option<Vec<u64>>,
    pub(crate) version: Option<EnvelopeVersion>,
    /// Whether the stream has `worker_events=own`.
    pub(crate) own_reports_only: bool,
}

/// The reply to a successful [`AttachRequest`].
#[derive(Debug)]
pub(crate) struct AttachReply {
    /// The session.
    pub(crate) session: SessionRef,
    /// The heartbeat interval.
    pub(crate) heartbeat: Duration,
}

/// A stream's read position. It gets the pending deliveries in `pending_from..log_from`, then the log from `log_from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogPosition {
    /// The first sequence whose pending deliveries have not been sent again.
    pub(crate) pending_from: u64,
    /// The first sequence of the log that has not been sent.
    pub(crate) log_from: u64,
}

impl LogPosition {
    /// Returns the position of a new stream that gets all earlier pending deliveries, then the log from `log_from`.
    #[must_use]
    pub(crate) const fn beginning(log_from: u64) -> Self {
        Self { pending_from: 0, log_from }
    }
}

/// A batch of complete SSE messages for one stream.
#[derive(Debug, Default)]
pub(crate) struct LogPage {
    /// The messages.
    pub(crate) text: Vec<u8>,
    /// Where the next page starts, or `None` if the stream is now live.
    pub(crate) next: Option<LogPosition>,
}

impl From<MailForOwner> for SessionMail {
    fn from(message: MailForOwner) -> Self {
        Self::Owner(message)
    }
}

impl From<MailForClients> for SessionMail {
    fn from(message: MailForClients) -> Self {
        Self::Clients(message)
    }
}

impl From<StoreResponse> for SessionMail {
    fn from(response: StoreResponse) -> Self {
        match response {
            StoreResponse::Answered { token, found } if token >= FIRST_TOKEN => {
                MailForClients::Found { token, found }.into()
            }
            _ => MailForOwner::Store(response).into(),
        }
    }
}

impl SessionMail {
    pub(super) const fn lane(&self) -> SendLane {
        use MailForClients::{Attached, Page, Part, Posted, Stored};
        use MailForOwner::{Attach, Detach, Dismissed, Post, Query, ReadOn, Routed, Store, Taken};
        match self {
            Self::Owner(Post(_)) => SendLane::Ingest,
            Self::Owner(Attach(_) | ReadOn { .. } | Taken { .. } | Dismissed { .. } | Detach { .. }) => {
                SendLane::IngestReserved
            }
            Self::Clients(Posted { .. } | Stored { .. } | Part(_) | Attached { .. } | Page { .. }) => {
                SendLane::FanoutReserved
            }
            Self::Owner(Query(_) | Store(_) | Routed(_)) | Self::Clients(_) => SendLane::Fanout,
        }
    }
}

impl Mail for SessionMail {
    fn weight(&self) -> usize {
        let events =
            |events: &VecDeque<(u32, Arc<SessionEvent>)>| events.iter().map(|(_, event)| event.weight()).sum::<usize>();
        let payload = match self {
            Self::Owner(MailForOwner::Post(part)) => events(&part.events),
            Self::Owner(MailForOwner::Routed(routed)) => events(&routed.events),
            Self::Owner(MailForOwner::Attach(request)) => {
                let StreamOptions { worker, resumed, .. } = &request.options;
                worker.as_deref().map_or(0, str::len) + resumed.as_deref().map_or(0, size_of_val)
            }
            Self::Clients(MailForClients::Page { page, .. }) => page.text.len(),
            Self::Clients(MailForClients::Live { text, .. }) => text.len(),
            Self::Clients(
                MailForClients::OwnReport { text, .. } | MailForClients::Stream { order: StreamOrder::Send(text), .. },
            ) => text.len(),
            _ => 0,
        };
        size_of::<Self>() + payload
    }

    fn group(&self) -> Group {
        SESSIONS.group
    }
}

/// A received message, and its weight on arrival. The unfinished rest of a message keeps that weight.
#[derive(Debug)]
pub(super) struct SizedMessage<M>(pub(super) M, pub(super) usize);

impl<M: Send + 'static> Mail for SizedMessage<M> {
    fn weight(&self) -> usize {
        self.1
    }

    fn group(&self) -> Group {
        SESSIONS.group
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_takes_at_most_64_bytes_of_a_queue() {
        assert!(size_of::<SessionMail>() <= 64, "{}", size_of::<SessionMail>());
    }
}
