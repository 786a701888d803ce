//! What the cores ask the accounts' thread, and what it answers.

use uuid::Uuid;

use crate::engine::service::CoreId;

use super::ids::{CredentialId, DeviceId, UserId};
use super::rows::{Bearer, DeviceKind, DeviceNote, DeviceRow, PushToken};
use super::secret::SecretHash;
use super::version::ProtocolVersion;

/// What a core asks. Each is answered once, unless the process ends first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountQuestion {
    /// Who bears this secret: [`AccountAnswer::Bearer`].
    Bearer(SecretHash),
    /// What a registration is judged by: [`AccountAnswer::Registration`].
    Registration {
        /// With which it is made.
        credential: CredentialId,
        /// Of whichever account; none: it named none.
        device: Option<DeviceId>,
    },
    /// All devices of an account that are not forgotten, by id: [`AccountAnswer::Devices`].
    Devices(UserId),
    /// Enters a device or updates its name, and it is forgotten no longer: [`AccountAnswer::Saved`], or
    /// [`AccountAnswer::Conflict`].
    SaveDevice {
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
        /// What it is.
        kind: DeviceKind,
        /// What people call it.
        name: String,
    },
    /// Changes what is given of an account's device that is not forgotten: [`AccountAnswer::Changed`].
    ChangeDevice {
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
        /// What people call it from now on.
        name: Option<String>,
        /// Whether it may register from now on.
        relay_enabled: Option<bool>,
    },
    /// Flags an account's device as forgotten, and forgets where it gets pushes: [`AccountAnswer::Found`].
    ForgetDevice {
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
    },
    /// An account's phone gets its pushes there, and nobody else does: [`AccountAnswer::Found`].
    SavePushToken {
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
        /// Where.
        token: PushToken,
    },
    /// Where an account's phones get their pushes: [`AccountAnswer::PushTokens`].
    PushTokens(UserId),
    /// Saves what is new of an account's device: [`AccountAnswer::Found`].
    Note {
        /// Whose.
        user: UserId,
        /// Which.
        device: DeviceId,
        /// What is new.
        note: DeviceNote,
    },
    /// Ends a token or a key: [`AccountAnswer::Found`].
    Revoke(CredentialId),
    /// Saves that no device is there, for the relay ends: [`AccountAnswer::Found`].
    AllOffline,
    /// The inner question, asked on behalf of a credential. The database records which devices use the credential,
    /// and keeps it from restoring a device that was deleted after it was issued. A request whose credential is no
    /// longer valid is answered `Bearer(None)`.
    WithCredential(CredentialId, Box<AccountQuestion>),
    /// Signs in with a verified JWT, creating the account if needed: [`AccountAnswer::Bearer`].
    SignIn {
        /// The account's name.
        account: String,
        /// Identifies the JWT.
        credential: CredentialId,
        /// When the JWT expires, in milliseconds since 1970.
        expires_ms: u64,
    },
}

impl AccountQuestion {
    /// Attaches the credential on whose behalf the question is asked.
    pub(crate) fn with_credential(self, credential: CredentialId) -> Self {
        Self::WithCredential(credential, Box::new(self))
    }

    /// Returns the question without its credential.
    pub(crate) const fn plain(&self) -> &Self {
        match self {
            Self::WithCredential(_, question) => question,
            question => question,
        }
    }

    /// Returns whose share of the queue the question uses: the account's, or the credential's if it names no account.
    pub(super) fn tenant(&self) -> Uuid {
        match self {
            Self::Bearer(hash) => hash.prefix(),
            Self::Registration { credential, .. } | Self::Revoke(credential) => credential.0,
            Self::Devices(user)
            | Self::PushTokens(user)
            | Self::SaveDevice { user, .. }
            | Self::ChangeDevice { user, .. }
            | Self::ForgetDevice { user, .. }
            | Self::SavePushToken { user, .. }
            | Self::Note { user, .. } => user.0,
            Self::SignIn { account, .. } => SecretHash::of(account.as_bytes()).prefix(),
            Self::AllOffline => Uuid::max(),
            Self::WithCredential(_, question) => question.tenant(),
        }
    }

    /// Whether it changes something, or wants to see every change that was asked for before.
    pub(super) const fn is_change(&self) -> bool {
        !matches!(self, Self::Bearer(_) | Self::Registration { .. } | Self::PushTokens(_))
    }
}

/// What is found, or was done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountAnswer {
    /// Who bears the secret, if anybody does.
    Bearer(Option<Bearer>),
    /// What a registration is judged by.
    Registration(RegistrationFacts),
    /// The devices.
    Devices(Vec<DeviceRow>),
    /// The device as it is now, and whether it is new.
    Saved(DeviceRow, bool),
    /// It is another account's, of another kind, or one too many; which, in words.
    Conflict(&'static str),
    /// The device as it is now; none: the account has no such device.
    Changed(Option<DeviceRow>),
    /// Whether there was such a thing.
    Found(bool),
    /// Where pushes go.
    PushTokens(Vec<PushToken>),
    /// The database cannot be asked, or did not do it.
    Failed(AccountFault),
}

/// What a registration is judged by. The policy is told whatever the database says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationFacts {
    /// The oldest version that is served.
    pub floor: Result<ProtocolVersion, PolicyFault>,
    /// Whether the credential is still good, and the device of that name, if there is one.
    pub found: Result<(bool, Option<DeviceRow>), AccountFault>,
}

/// Why the database has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccountFault {
    /// It cannot be asked.
    Unreachable,
    /// It was asked, and failed.
    Query,
}

/// Why there is no oldest version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyFault {
    /// The file cannot be read.
    Unavailable,
    /// It says something else than a policy.
    Invalid,
}

/// What the accounts' thread tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountsTold {
    /// To the core that asked, under the token it gave.
    Answer(CoreId, u64, AccountAnswer),
    /// A token or key has ended, whoever ended it; told again now and then.
    Revoked(UserId, CredentialId),
}
