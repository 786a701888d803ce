//! Released names and functions that only other programs use. This file has the names of renamed items.

#![allow(missing_docs, reason = "each method is documented under its current name")]

mod deleted_device;
mod uncalled;

use crate::engine::service::CoreId;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::CredentialId;
use crate::store::accounts::query::AccountQuery;
use crate::store::accounts::rows::{DeviceKind, Platform, Presence};
use crate::store::accounts::secret::SecretHash;
use crate::store::accounts::{AccountsConfig, AccountsDatabase, SqlError};
use crate::store::{DeliveryQuery, OpenStore, QueryResult, StoreError, StoreHandle};

pub(super) mod root {
    pub use crate::store::DeliveryQuery as Question;
    pub use crate::store::QueryResult as Found;
    pub use crate::store::RecoveredSessions as Recovered;
    pub use crate::store::StoreResponse as StoreAnswer;
}

pub(super) mod accounts {
    pub use crate::store::accounts::query as question;
}

pub(super) mod accounts_query {
    pub use crate::store::accounts::query::AccountQuery as AccountQuestion;
    pub use crate::store::accounts::query::AccountQueryError as AccountFault;
    pub use crate::store::accounts::query::AccountQueryResult as AccountAnswer;
    pub use crate::store::accounts::query::AccountsMessage as AccountsTold;
    pub use crate::store::accounts::query::PolicyError as PolicyFault;
}

pub(super) mod accounts_rows {
    pub use crate::store::accounts::rows::Caller as Bearer;
    pub use crate::store::accounts::rows::DeviceStateChange as DeviceNote;
    pub use crate::store::accounts::rows::is_storable_text as is_keepable;
}

pub(super) mod push {
    pub use super::uncalled::start;
    pub use crate::store::push::PushJoinHandle as PushEnd;
}

impl AccountsDatabase {
    pub fn end(&mut self, credential: CredentialId, is_token: bool) -> Result<bool, SqlError> {
        self.revoke_token_or_key(credential, is_token)
    }
}

impl AccountsHandle {
    #[must_use]
    pub fn ask(&self, core: CoreId, token: u64, question: AccountQuery) -> bool {
        self.submit_query(core, token, question)
    }
}

impl AccountsConfig {
    pub fn administer(&self) -> Result<AccountsDatabase, StoreError> {
        self.open_for_admin()
    }
}

impl DeviceKind {
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }

    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        Self::from_name(word)
    }
}

impl Presence {
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }

    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        Self::from_name(word)
    }
}

impl Platform {
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }

    #[must_use]
    pub fn of_word(word: &str) -> Option<Self> {
        Self::from_name(word)
    }
}

impl SecretHash {
    #[must_use]
    pub fn of(secret: &[u8]) -> Self {
        Self::from_secret(secret)
    }
}

impl StoreHandle {
    pub fn ask(&self, core: CoreId, token: u64, question: DeliveryQuery) {
        self.send_query(core, token, question);
    }

    #[must_use]
    pub fn admits(&self) -> bool {
        self.can_accept_events()
    }
}

impl OpenStore {
    pub fn answer(&self, question: &DeliveryQuery) -> Result<QueryResult, StoreError> {
        self.run_query(question)
    }
}
