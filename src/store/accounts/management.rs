//! Operations on accounts that come from the admin API, the command line and the push thread.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::ids::{CredentialId, UserId};
use super::rows::{PushToken, Scopes};

/// The allowed lifetimes of a credential, in seconds: up to 100 years.
pub(crate) const LIFETIME_SECONDS: RangeInclusive<u64> = 1..=3_155_760_000;

/// Validates the name of a new account.
pub(crate) fn check_name(name: &str) -> Result<(), &'static str> {
    let is_valid = (1..=256).contains(&name.len()) && !name.contains(char::is_control);
    if is_valid { Ok(()) } else { Err("an account name must have 1 to 256 bytes and no control characters") }
}

/// One operation. Accounts are identified by name.
#[derive(Debug)]
pub(crate) enum ManagementOperation {
    AddAccount(String),
    ListAccounts(ListRange),
    /// Revokes the account's credentials and deletes all its data.
    DeleteAccount(String),
    /// Issues an API key, or a user token if there are no scopes.
    Issue {
        account: String,
        scopes: Option<Scopes>,
        lifetime: Option<Duration>,
    },
    /// Lists the account's valid tokens, or its valid keys.
    ListCredentials {
        account: String,
        is_token: bool,
        range: ListRange,
    },
    Revoke {
        credential: CredentialId,
        is_token: bool,
    },
    RevokeAll(String),
    /// Lists the push tokens that may receive pushes now.
    ListPushTokens(UserId),
    DropPushTokens(Vec<PushToken>),
}

#[derive(Debug)]
pub(crate) struct ListRange {
    /// The last name or id of the previous page. Empty for the first page.
    pub(crate) after: String,
    pub(crate) limit: usize,
}

/// The result of a [`ManagementOperation`] operation. It has no `Debug` output because it may hold a secret.
pub(crate) enum ManagementResult {
    Done,
    NoSuchAccount,
    NoSuchCredential,
    NameTaken,
    Account(UserId, String),
    Accounts(Vec<(UserId, String)>),
    /// A new credential and its secret.
    Issued(CredentialRow, String),
    Credentials(Vec<CredentialRow>),
    /// The number of credentials that were revoked.
    Revoked(usize),
    PushTokens(Vec<PushToken>),
}

/// A token or key, without its secret. Times are milliseconds since 1970.
pub(crate) struct CredentialRow {
    pub(crate) id: CredentialId,
    pub(crate) scopes: Scopes,
    /// `None` for a credential issued under schema 1.
    pub(crate) issued_at_ms: Option<i64>,
    pub(crate) expires_at_ms: Option<i64>,
}
