//! Sorts each received [`SessionMail`] into a message for the owner or for the core's clients.
//!
//! A variant means the same as the variant of `SessionMail` or [`SessionNotice`] with its name.

use std::sync::Arc;
use std::time::Duration;

use super::notice::{SessionNotice, StreamOptions};
use super::{
    AttachReply, AttachRequest, LogPage, LogPosition, PartOutcome, PostPart, PostRejection, RoutedEvents, SessionMail,
    SessionRef, StreamOrder,
};
use crate::engine::service::{ConnId, Group, Mail};
use crate::protocol::shares::SESSIONS;
use crate::sessions::admin::FIRST_TOKEN;
use crate::sessions::admin::queries::{AdminPart, AdminQuery};
use crate::store::{QueryResult, StoreResponse};

#[derive(Debug)]
pub(in crate::sessions) enum MailForOwner {
    Post(Box<PostPart>),
    Routed(Box<RoutedEvents>),
    Attach(Box<AttachRequest>),
    ReadOn { conn: ConnId, session: SessionRef, from: LogPosition },
    Taken { session: SessionRef },
    Detach { conn: ConnId, session: SessionRef },
    Ask(AdminQuery),
    Store(StoreResponse),
    Options { conn: ConnId, options: StreamOptions },
    Dismissed { conn: ConnId, session: SessionRef },
}

#[derive(Debug)]
pub(in crate::sessions) enum MailForClients {
    Live { session: SessionRef, text: Arc<Vec<u8>>, is_paced: bool },
    ReportFollows { session: SessionRef },
    OwnReport { conn: ConnId, text: Vec<u8> },
    Page { conn: ConnId, page: LogPage },
    Attached { conn: ConnId, attached: Result<AttachReply, PostRejection> },
    Heartbeat { session: SessionRef, interval: Duration },
    Pause { session: SessionRef, from: LogPosition },
    Stream { conn: ConnId, order: StreamOrder },
    Over { session: SessionRef },
    Posted { post: u64, outcome: Result<PartOutcome, PostRejection> },
    Stored { post: Option<u64>, failed: Vec<u32> },
    Part(AdminPart),
    Found { token: u64, found: Option<QueryResult> },
}

pub(in crate::sessions) enum DecodedMail {
    Owner(MailForOwner),
    Clients(MailForClients),
}

/// A decoded message, and the bytes that it counts for while it is queued.
#[derive(Debug)]
pub(in crate::sessions) struct SizedMessage<M>(pub(in crate::sessions) M, pub(in crate::sessions) usize);

impl<M: Send + 'static> Mail for SizedMessage<M> {
    fn weight(&self) -> usize {
        self.1
    }

    fn group(&self) -> Group {
        SESSIONS.group
    }
}

impl SessionMail {
    pub(in crate::sessions) fn decode(mut self) -> DecodedMail {
        use DecodedMail::{Clients, Owner};
        if let Some(notice) = self.take_notice() {
            return match notice {
                SessionNotice::Options { conn, options } => Owner(MailForOwner::Options { conn, options }),
                SessionNotice::Dismissed { conn, session } => Owner(MailForOwner::Dismissed { conn, session }),
                SessionNotice::ReportFollows { session } => Clients(MailForClients::ReportFollows { session }),
                SessionNotice::OwnReport { conn, text } => Clients(MailForClients::OwnReport { conn, text }),
            };
        }

        match self {
            Self::Store(StoreResponse::Answered { token, found }) if token >= FIRST_TOKEN => {
                Clients(MailForClients::Found { token, found })
            }
            Self::Post(part) => Owner(MailForOwner::Post(part)),
            Self::Routed(routed) => Owner(MailForOwner::Routed(routed)),
            Self::Attach(wanted) => Owner(MailForOwner::Attach(wanted)),
            Self::ReadOn { conn, session, from } => Owner(MailForOwner::ReadOn { conn, session, from }),
            Self::Taken { session } => Owner(MailForOwner::Taken { session }),
            Self::Detach { conn, session } => Owner(MailForOwner::Detach { conn, session }),
            Self::Ask(ask) => Owner(MailForOwner::Ask(ask)),
            Self::Store(answer) => Owner(MailForOwner::Store(answer)),
            Self::Live { session, text, is_paced } => Clients(MailForClients::Live { session, text, is_paced }),
            Self::Page { conn, page } => Clients(MailForClients::Page { conn, page }),
            Self::Attached { conn, attached } => Clients(MailForClients::Attached { conn, attached }),
            Self::Heartbeat { session, interval } => Clients(MailForClients::Heartbeat { session, interval }),
            Self::Pause { session, from } => Clients(MailForClients::Pause { session, from }),
            Self::Stream { conn, order } => Clients(MailForClients::Stream { conn, order }),
            Self::Over { session } => Clients(MailForClients::Over { session }),
            Self::Posted { post, outcome } => Clients(MailForClients::Posted { post, outcome }),
            Self::Stored { post, failed } => Clients(MailForClients::Stored { post, failed }),
            Self::Part(part) => Clients(MailForClients::Part(part)),
        }
    }
}

impl From<MailForOwner> for SessionMail {
    fn from(message: MailForOwner) -> Self {
        match message {
            MailForOwner::Post(part) => Self::Post(part),
            MailForOwner::Routed(routed) => Self::Routed(routed),
            MailForOwner::Attach(wanted) => Self::Attach(wanted),
            MailForOwner::ReadOn { conn, session, from } => Self::ReadOn { conn, session, from },
            MailForOwner::Taken { session } => Self::Taken { session },
            MailForOwner::Detach { conn, session } => Self::Detach { conn, session },
            MailForOwner::Ask(ask) => Self::Ask(ask),
            MailForOwner::Store(answer) => Self::Store(answer),
            MailForOwner::Options { conn, options } => SessionNotice::Options { conn, options }.into(),
            MailForOwner::Dismissed { conn, session } => SessionNotice::Dismissed { conn, session }.into(),
        }
    }
}
