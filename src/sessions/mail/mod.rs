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

pub(super) mod mail_decoding;
pub(super) mod notice;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::base::slab::slab_key;
use crate::engine::service::{ConnId, CoreId, Group, Mail, SendLane};
use crate::protocol::shares::SESSIONS;
use crate::store::StoreResponse;

use super::admin::queries::{AdminPart, AdminQuery};
use super::error::SessionProtocolError;
use super::event::SessionEvent;

/// A handle to a session on its owner core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionRef {
    /// The slab slot.
    pub slot: u32,
    /// The slot's generation.
    pub generation: u32,
}

slab_key!(SessionRef);

/// Messages to be sent, in order, each with its destination.
pub type Outbound = VecDeque<(CoreId, SessionMail)>;

/// The session that a request names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionName {
    /// Its name.
    pub name: Arc<str>,
    /// The tenant that the query names.
    pub tenant: Option<Arc<str>>,
}

/// An inter-core message of the session transport. This enum is released, so new messages go in `SessionNotice`.
#[derive(Debug)]
pub enum SessionMail {
    /// Core → owner: events of a POST.
    Post(Box<PostPart>),
    /// Core → owner: a stream wants to attach.
    Attach(Box<AttachRequest>),
    /// Core → owner: a stream has written its page and requests the next.
    ReadOn {
        /// The stream.
        conn: ConnId,
        /// Its session.
        session: SessionRef,
        /// Where the next page starts.
        from: LogPosition,
    },
    /// Core → owner: the core's live streams of a session have emptied their write queues.
    Taken {
        /// The session.
        session: SessionRef,
    },
    /// Core → owner: a stream has closed.
    Detach {
        /// The stream.
        conn: ConnId,
        /// Its session.
        session: SessionRef,
    },
    /// Core → owner: an admin query.
    Ask(AdminQuery),
    /// Owner → core: the reply to an admin query.
    Part(AdminPart),
    /// Store → core: the result of a commit or query.
    Store(StoreResponse),
    /// Owner → core: the result of a part of a POST.
    Posted {
        /// The POST's number on its core.
        post: u64,
        /// The outcome, or why the whole request is rejected.
        outcome: Result<PartOutcome, PostRejection>,
    },
    /// Owner → owner: events that may match the receiver's subscriptions.
    Routed(Box<RoutedEvents>),
    /// Owner → core: an owner has handled events, and any commit for them has finished.
    Stored {
        /// The POST's number on its core, or `None` for the relay's own events.
        post: Option<u64>,
        /// The events that could not be stored, by their index in the body.
        failed: Vec<u32>,
    },
    /// Owner → core: the stream is attached and its first page follows, or it is rejected.
    Attached {
        /// The stream.
        conn: ConnId,
        /// Its session, or the error.
        attached: Result<AttachReply, PostRejection>,
    },
    /// Owner → core: a stream's first page, or the reply to [`SessionMail::ReadOn`].
    Page {
        /// The stream.
        conn: ConnId,
        /// The page.
        page: LogPage,
    },
    /// Owner → core: text for every live stream of a session.
    Live {
        /// The session.
        session: SessionRef,
        /// Whole messages.
        text: Arc<Vec<u8>>,
        /// Whether the core must reply with [`SessionMail::Taken`] once all these streams have written the text.
        is_paced: bool,
    },
    /// Owner → core: the session's heartbeat interval has changed.
    Heartbeat {
        /// The session.
        session: SessionRef,
        /// The idle time before a heartbeat.
        interval: Duration,
    },
    /// Owner → core: the session has ended. Its streams close after their queued text.
    Over {
        /// The session.
        session: SessionRef,
    },
    /// Owner → core: the session's live streams are behind. They go back to reading pages at their own pace.
    Pause {
        /// The session.
        session: SessionRef,
        /// Where they continue.
        from: LogPosition,
    },
    /// Owner → core: an instruction for one stream.
    Stream {
        /// The stream.
        conn: ConnId,
        /// What to do with it.
        order: StreamOrder,
    },
}

/// An instruction for one stream.
#[derive(Debug)]
pub enum StreamOrder {
    /// Send these SSE messages of a shared delivery, after all text that is already queued for the stream.
    Send(Vec<u8>),
    /// End the stream, because its session timed out or its worker opened another stream.
    End,
    /// Turn the socket's stall timeout off (`true`) while the client works through a backlog, or back on (`false`).
    TolerateStalls(bool),
}

/// Consecutive events of one POST. A POST has one part in flight at a time.
#[derive(Debug)]
pub struct PostPart {
    /// The POST's number on its core.
    pub post: u64,
    /// The target session.
    pub session: SessionName,
    /// Whether the first event other than `capabilities.requested` is `session.opened`, which may create the session.
    pub opens: bool,
    /// Whether earlier events were handled, so that the request can no longer be rejected as a whole.
    pub is_further: bool,
    /// The unprocessed events with their indices in the body. An empty part only checks the session.
    pub events: VecDeque<(u32, Arc<SessionEvent>)>,
    /// The results so far. A part may take several event loop iterations.
    pub outcome: PartOutcome,
    /// The accepted events, to be routed to other owners.
    pub taken: Vec<(u32, Arc<SessionEvent>)>,
    /// The accepted events that depend on the next commit.
    pub stored: Vec<(u32, Arc<SessionEvent>)>,
    /// Whether the POST waits for the store.
    pub waits: bool,
    /// How many ending subscriptions and sessions the POST waits for.
    pub endings: usize,
}

/// The result of a part of a POST.
#[derive(Debug, Default)]
pub struct PartOutcome {
    /// The number of accepted events.
    pub accepted: u32,
    /// The rejected events, by index in the body.
    pub rejected: Vec<(u32, SessionProtocolError)>,
    /// How many [`SessionMail::Stored`] messages the POST receives for this part.
    pub stores: u32,
    /// The session's tenant, which the request need not name.
    pub tenant: Option<Arc<str>>,
}

/// Why a session's owner rejects a whole request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostRejection {
    /// HTTP status.
    pub status: u16,
    /// The error message.
    pub message: Cow<'static, str>,
}

/// The recipient of a [`SessionMail::Stored`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PostRef {
    /// Its core.
    pub core: CoreId,
    /// The POST's number on that core, or `None` for the relay's own events.
    pub post: Option<u64>,
}

/// Events for the subscriptions of another owner's sessions.
#[derive(Debug)]
pub struct RoutedEvents {
    /// The recipient of the [`SessionMail::Stored`] reply.
    pub post: PostRef,
    /// The tenant they belong to.
    pub tenant: Option<Arc<str>>,
    /// The posting session, if the events only need their dead letters stored or deleted
    /// (`owner/routing/no_subscriber.rs`).
    pub letters_of: Option<SessionName>,
    /// The events, with their indices in the body.
    pub events: VecDeque<(u32, Arc<SessionEvent>)>,
    /// The handled events that depend on the next commit.
    pub stored: Vec<(u32, Arc<SessionEvent>)>,
    /// The indices of the events that could not be stored.
    pub failed: Vec<u32>,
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
pub struct AttachRequest {
    /// The stream.
    pub conn: ConnId,
    /// The requested session.
    pub session: SessionName,
    /// The requested heartbeat interval.
    pub heartbeat: Option<Duration>,
    /// The `Last-Event-ID` header.
    pub last_event_id: Option<Box<[u8]>>,
}

/// The reply to a successful [`AttachRequest`].
#[derive(Debug)]
pub struct AttachReply {
    /// The session.
    pub session: SessionRef,
    /// The heartbeat interval.
    pub heartbeat: Duration,
}

/// A stream's read position. It gets the pending deliveries in `pending_from..log_from`, then the log from `log_from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// The first sequence whose pending deliveries have not been sent again.
    pub pending_from: u64,
    /// The first sequence of the log that has not been sent.
    pub log_from: u64,
}

impl LogPosition {
    /// Returns the position of a new stream that gets all earlier pending deliveries, then the log from `log_from`.
    #[must_use]
    pub const fn beginning(log_from: u64) -> Self {
        Self { pending_from: 0, log_from }
    }
}

/// A batch of complete SSE messages for one stream.
#[derive(Debug, Default)]
pub struct LogPage {
    /// The messages.
    pub text: Vec<u8>,
    /// Where the next page starts, or `None` if the stream is now live.
    pub next: Option<LogPosition>,
}

impl SessionMail {
    pub(super) fn lane(&self) -> SendLane {
        if let Some(notice) = self.as_notice() {
            return notice.lane();
        }
        match self {
            Self::Post(_) => SendLane::Ingest,
            Self::Attach(_) | Self::ReadOn { .. } | Self::Taken { .. } | Self::Detach { .. } => {
                SendLane::IngestReserved
            }
            Self::Posted { .. } | Self::Stored { .. } | Self::Part(_) | Self::Attached { .. } | Self::Page { .. } => {
                SendLane::FanoutReserved
            }
            Self::Ask(_)
            | Self::Store(_)
            | Self::Routed(_)
            | Self::Live { .. }
            | Self::Heartbeat { .. }
            | Self::Over { .. }
            | Self::Pause { .. }
            | Self::Stream { .. } => SendLane::Fanout,
        }
    }
}

impl Mail for SessionMail {
    fn weight(&self) -> usize {
        let events =
            |events: &VecDeque<(u32, Arc<SessionEvent>)>| events.iter().map(|(_, event)| event.weight()).sum::<usize>();
        let payload = match self {
            Self::Post(part) => events(&part.events),
            Self::Routed(routed) => events(&routed.events),
            Self::Page { page, .. } => page.text.len(),
            Self::Live { text, .. } => text.len(),
            Self::Stream { order: StreamOrder::Send(text), .. } => text.len(),
            _ => self.as_notice().map_or(0, notice::SessionNotice::queued_bytes),
        };
        size_of::<Self>() + payload
    }

    fn group(&self) -> Group {
        SESSIONS.group
    }
}
