//! The queries that cores send to the accounts thread, and their results.

use uuid::Uuid;

use crate::engine::service::CoreId;

use super::ids::{CredentialId, DeviceId, UserId};
use super::rows::{Caller, DeletedDevice, DeviceKind, DeviceRow, DeviceStateChange, PushToken};
use super::secret::SecretHash;
use super::version_policy::{PolicyError, ProtocolVersion};

/// A query to the account database. Each accepted query gets one result, unless the process ends first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AccountQuery {
    /// Authenticates a secret: [`AccountQueryResult::Caller`].
    Authenticate(SecretHash),
    /// Loads the data to validate a registration: [`AccountQueryResult::Registration`].
    Registration {
        /// The caller's credential.
        credential: CredentialId,
        /// The device to look up in any account, if the id was valid.
        device: Option<DeviceId>,
    },
    /// Lists an account's devices, except deleted ones, ordered by id: [`AccountQueryResult::Devices`].
    Devices(UserId),
    /// Adds, renames or restores a device: [`AccountQueryResult::Saved`] or [`AccountQueryResult::Conflict`].
    SaveDevice {
        /// The account.
        user: UserId,
        /// The device.
        device: DeviceId,
        /// Desktop or phone.
        kind: DeviceKind,
        /// The display name.
        name: String,
    },
    /// Updates the given fields of a device: [`AccountQueryResult::Changed`].
    ChangeDevice {
        /// The account.
        user: UserId,
        /// The device.
        device: DeviceId,
        /// The new display name.
        name: Option<String>,
        /// Whether it may register.
        relay_enabled: Option<bool>,
    },
    /// Marks a device as deleted and removes its push token: [`AccountQueryResult::Found`]. Also revokes the user tokens
    /// that only this device has used, except the caller's.
    ForgetDevice {
        /// The account.
        user: UserId,
        /// The device.
        device: DeviceId,
    },
    /// Assigns a push token to a phone, taking it from any other: [`AccountQueryResult::Found`].
    SavePushToken {
        /// The account.
        user: UserId,
        /// The phone.
        device: DeviceId,
        /// The push token.
        token: PushToken,
    },
    /// Lists an account's active push tokens: [`AccountQueryResult::PushTokens`].
    PushTokens(UserId),
    /// Saves a device's state change: [`AccountQueryResult::Found`].
    SaveStateChange {
        /// The account.
        user: UserId,
        /// The device.
        device: DeviceId,
        /// The change.
        change: DeviceStateChange,
    },
    /// Revokes a token or key: [`AccountQueryResult::Found`].
    Revoke(CredentialId),
    /// Marks all devices offline at shutdown: [`AccountQueryResult::Found`].
    AllOffline,
    /// Runs the inner query on behalf of a credential. The database records which devices use the credential, and keeps
    /// it from restoring a device that was deleted after it was issued. Saving a device or push token with an invalid
    /// credential returns `Caller(None)`.
    WithCredential(CredentialId, Box<AccountQuery>),
    /// Signs in with a verified JWT, creating the account if needed: [`AccountQueryResult::Caller`].
    SignIn(Box<VerifiedJwt>),
}

/// The claims of a JWT that signs in. The account store does not verify JWTs itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VerifiedJwt {
    /// The account's name.
    pub(crate) account: String,
    /// Identifies the JWT.
    pub(crate) credential: CredentialId,
    /// When the JWT expires, in milliseconds since 1970.
    pub(crate) expires_ms: u64,
    /// The `iat` claim, in milliseconds since 1970.
    pub(crate) issued_ms: Option<u64>,
    /// The `jti` claim.
    pub id: Option<String>,
}

impl AccountQuery {
    /// Attaches the credential on whose behalf the query runs.
    pub(crate) fn with_credential(self, credential: CredentialId) -> Self {
        Self::WithCredential(credential, Box::new(self))
    }

    /// Returns the query without its credential.
    pub(crate) const fn without_credential(&self) -> &Self {
        match self {
            Self::WithCredential(_, query) => query,
            query => query,
        }
    }

    /// Returns whose share of the queue the query uses: the account's, or the credential's if it names no account.
    pub(super) fn tenant(&self) -> Uuid {
        match self {
            Self::Authenticate(hash) => hash.prefix(),
            Self::Registration { credential, .. } | Self::Revoke(credential) => credential.0,
            Self::Devices(user)
            | Self::PushTokens(user)
            | Self::SaveDevice { user, .. }
            | Self::ChangeDevice { user, .. }
            | Self::ForgetDevice { user, .. }
            | Self::SavePushToken { user, .. }
            | Self::SaveStateChange { user, .. } => user.0,
            Self::SignIn(jwt) => SecretHash::from_secret(jwt.account.as_bytes()).prefix(),
            Self::AllOffline => Uuid::max(),
            Self::WithCredential(_, query) => query.tenant(),
        }
    }

    /// Returns whether the query may run in a group. A deletion or revocation affects other queries, so it runs alone.
    pub(super) const fn can_share_round_trips(&self) -> bool {
        !matches!(
            self.without_credential(),
            Self::ForgetDevice { .. } | Self::Revoke(_) | Self::AllOffline | Self::WithCredential(..)
        )
    }

    /// Returns whether the query writes, or must see all earlier writes.
    pub(super) const fn must_run_in_write_order(&self) -> bool {
        !matches!(self, Self::Authenticate(_) | Self::Registration { .. } | Self::PushTokens(_))
    }
}

/// The result of a database query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AccountQueryResult {
    /// The caller, or `None` if the credential is invalid.
    Caller(Option<Caller>),
    /// The data to validate a registration.
    Registration(RegistrationFacts),
    /// An account's devices.
    Devices(Vec<DeviceRow>),
    /// The saved device, and whether it is new.
    Saved(DeviceRow, bool),
    /// Why the device cannot be saved.
    Conflict(&'static str),
    /// The updated device, or `None` if the account has no such device.
    Changed(Option<DeviceRow>),
    /// Whether the device or credential existed.
    Found(bool),
    /// An account's active push tokens.
    PushTokens(Vec<PushToken>),
    /// The query failed.
    Failed(AccountQueryError),
}

/// The data to validate a registration. The policy is read even if the database fails.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RegistrationFacts {
    /// The minimum protocol version.
    pub(crate) minimum_version: Result<ProtocolVersion, PolicyError>,
    /// Whether the credential is still valid, and the device if it exists.
    pub found: Result<(bool, Option<DeviceRow>), AccountQueryError>,
}

/// Why a query failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccountQueryError {
    /// The database is unreachable, busy or too slow.
    Unreachable,
    /// The database returned an error.
    Query,
}

/// A message from the accounts thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AccountsMessage {
    /// A query's core, token and result.
    QueryResult(CoreId, u64, AccountQueryResult),
    /// A credential was revoked by any process, or one other than a JWT has expired. May be sent more than once.
    Revoked(UserId, CredentialId),
    /// The command `device delete` has deleted a device, whose account this core may own.
    DeviceDeleted(CoreId, DeletedDevice),
}
