//! Carries a [`SessionNotice`] inside the released [`SessionMail`], which cannot gain a variant.
//!
//! The notice is a private field of an otherwise empty [`ListPart`]. It therefore passes through any implementation of
//! `Post<SessionMail>`, in order with the other messages.

use super::SessionMail;
use super::notice::SessionNotice;
use crate::sessions::admin::lists::ListPart;
use crate::sessions::admin::queries::AdminPart;

impl From<SessionNotice> for SessionMail {
    fn from(notice: SessionNotice) -> Self {
        Self::Part(AdminPart::List(ListPart::from_notice(notice)))
    }
}

impl SessionMail {
    pub(in crate::sessions) fn notice(&self) -> Option<&SessionNotice> {
        if let Self::Part(AdminPart::List(part)) = self { part.notice() } else { None }
    }

    pub(in crate::sessions) fn take_notice(&mut self) -> Option<SessionNotice> {
        if let Self::Part(AdminPart::List(part)) = self { part.take_notice() } else { None }
    }
}
