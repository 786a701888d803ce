//! Carries a [`SessionNotice`] inside the released [`SessionMail`], which cannot gain a variant.
//!
//! The notice is a private field of an otherwise empty [`ListPart`]. It therefore passes through any implementation of
//! `Post<SessionMail>`, in order with the other messages.

use super::ListPart;
use crate::sessions::admin::queries::AdminPart;
use crate::sessions::mail::SessionMail;
use crate::sessions::mail::notice::SessionNotice;

impl From<SessionNotice> for SessionMail {
    fn from(notice: SessionNotice) -> Self {
        Self::Part(AdminPart::List(ListPart { notice: Some(Box::new(notice)), ..ListPart::default() }))
    }
}

impl SessionMail {
    /// Returns the notice, if this message was made from one.
    pub(in crate::sessions) fn as_notice(&self) -> Option<&SessionNotice> {
        let Self::Part(AdminPart::List(part)) = self else { return None };
        part.notice.as_deref()
    }

    /// Removes the notice, if this message was made from one. The rest of the message then means nothing.
    pub(in crate::sessions) fn take_notice(&mut self) -> Option<SessionNotice> {
        let Self::Part(AdminPart::List(part)) = self else { return None };
        part.notice.take().map(|notice| *notice)
    }
}
