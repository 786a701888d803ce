//! Sorts each received [`SessionMail`] into a message for the owner or for the core's clients.
//!
//! A variant means the same as the variant of `SessionMail` with its name.

use std::sync::Arc;
use std::time::Duration;

use super::notice::SessionNotice;
use super::{
    Attach, Attached, LogPage, LogPlace, PartOutcome, PostPart, PostRefusal, RoutedEvents, SessionMail, SessionRef,
    StreamOrder,
};
use crate::engine::service::{ConnId, Group, Mail};
use crate::protocol::shares::SESSIONS;
use crate::sessions::admin::FIRST_TOKEN;
use crate::sessions::admin::questions::{AdminAsk, AdminPart};
use crate::store::{Found, StoreAnswer};

#[derive(Debug)]
pub(in crate::sessions) enum ForOwner {
    Post(Box<PostPart>),
    Routed(Box<RoutedEvents>),
    Attach(Box<Attach>),
    ReadOn { conn: ConnId, session: SessionRef, from: LogPlace },
    Taken { session: SessionRef },
    Detach { conn: ConnId, session: SessionRef },
    Ask(AdminAsk),
    Store(StoreAnswer),
    Notice(SessionNotice),
}

#[derive(Debug)]
pub(in crate::sessions) enum ForClients {
    Live { session: SessionRef, text: Arc<Vec<u8>>, is_paced: bool },
    Page { conn: ConnId, page: LogPage },
    Attached { conn: ConnId, attached: Result<Attached, PostRefusal> },
    Heartbeat { session: SessionRef, interval: Duration },
    Pause { session: SessionRef, from: LogPlace },
    Stream { conn: ConnId, order: StreamOrder },
    Over { session: SessionRef },
    Posted { post: u64, outcome: Result<PartOutcome, PostRefusal> },
    Stored { post: Option<u64>, failed: Vec<u32> },
    Part(AdminPart),
    Found { token: u64, found: Option<Found> },
}

pub(in crate::sessions) enum DecodedMail {
    Owner(ForOwner),
    Clients(ForClients),
}

/// A decoded message, and the bytes that it counts for while it is queued.
#[derive(Debug)]
pub(in crate::sessions) struct WeighedMessage<M>(pub(in crate::sessions) M, pub(in crate::sessions) usize);

impl<M: Send + 'static> Mail for WeighedMessage<M> {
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
            return Owner(ForOwner::Notice(notice));
        }
        match self {
            Self::Store(StoreAnswer::Answered { token, found }) if token >= FIRST_TOKEN => {
                Clients(ForClients::Found { token, found })
            }
            Self::Post(part) => Owner(ForOwner::Post(part)),
            Self::Routed(routed) => Owner(ForOwner::Routed(routed)),
            Self::Attach(wanted) => Owner(ForOwner::Attach(wanted)),
            Self::ReadOn { conn, session, from } => Owner(ForOwner::ReadOn { conn, session, from }),
            Self::Taken { session } => Owner(ForOwner::Taken { session }),
            Self::Detach { conn, session } => Owner(ForOwner::Detach { conn, session }),
            Self::Ask(ask) => Owner(ForOwner::Ask(ask)),
            Self::Store(answer) => Owner(ForOwner::Store(answer)),
            Self::Live { session, text, is_paced } => Clients(ForClients::Live { session, text, is_paced }),
            Self::Page { conn, page } => Clients(ForClients::Page { conn, page }),
            Self::Attached { conn, attached } => Clients(ForClients::Attached { conn, attached }),
            Self::Heartbeat { session, interval } => Clients(ForClients::Heartbeat { session, interval }),
            Self::Pause { session, from } => Clients(ForClients::Pause { session, from }),
            Self::Stream { conn, order } => Clients(ForClients::Stream { conn, order }),
            Self::Over { session } => Clients(ForClients::Over { session }),
            Self::Posted { post, outcome } => Clients(ForClients::Posted { post, outcome }),
            Self::Stored { post, failed } => Clients(ForClients::Stored { post, failed }),
            Self::Part(part) => Clients(ForClients::Part(part)),
        }
    }
}

impl From<ForOwner> for SessionMail {
    fn from(message: ForOwner) -> Self {
        match message {
            ForOwner::Post(part) => Self::Post(part),
            ForOwner::Routed(routed) => Self::Routed(routed),
            ForOwner::Attach(wanted) => Self::Attach(wanted),
            ForOwner::ReadOn { conn, session, from } => Self::ReadOn { conn, session, from },
            ForOwner::Taken { session } => Self::Taken { session },
            ForOwner::Detach { conn, session } => Self::Detach { conn, session },
            ForOwner::Ask(ask) => Self::Ask(ask),
            ForOwner::Store(answer) => Self::Store(answer),
            ForOwner::Notice(notice) => notice.into(),
        }
    }
}
