//! Carries a [`RelayNotice`] in the released [`RelayMail`], which cannot gain a variant.

use super::RelayMail;
use super::notice::RelayNotice;

/// The variant that holds a notice, for use in patterns. It was released when only clusters sent notices.
pub(crate) use super::RelayMail::Cluster as Notice;

impl From<RelayNotice> for RelayMail {
    fn from(notice: RelayNotice) -> Self {
        Notice(Box::new(notice))
    }
}
