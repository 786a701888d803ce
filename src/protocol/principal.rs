//! The identity, grants and usage of a client that presents a scoped token, or that is anonymous.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::engine::service::{ConnId, Outbox, WebSocketClose};
use crate::ops::principals::{AddressRate, PrincipalUsage, ReadLimit};
use crate::wire::websocket::close::CloseCode;

/// The identity and grants of a client that presented a scoped token, or that `[auth.anonymous]` admits.
#[derive(Debug, Clone)]
pub(crate) struct Principal {
    /// `anonymous`, `token:NAME`, `jwt:SUB`, or for an issuer in a list, `jwt:ISSUER#SUB`.
    pub(crate) name: Arc<str>,
    pub(crate) inspect: bool,
    pub(crate) tenants: TenantGrant,
    /// The activity relay's grants. Their type belongs to that protocol, which this layer does not import.
    pub(crate) activity: Arc<dyn Any + Send + Sync>,
    /// Present if the token may sign in to the device relay.
    pub(crate) account: Option<AccountGrant>,
    /// Shared by all tokens with this name.
    pub(crate) usage: Arc<PrincipalUsage>,
    /// The read rate of an anonymous client's address.
    pub(crate) address_rate: Option<AddressRate>,
}

impl Principal {
    /// Returns whether the client has presented no token.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.usage.is_anonymous()
    }

    /// Returns the rates that limit the client's replays and `/history` pages.
    pub(crate) fn read_limit(&self) -> ReadLimit {
        ReadLimit::new(Arc::clone(&self.usage), self.address_rate.clone())
    }
}

/// The tenants of the session transport that a token may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TenantGrant {
    /// Every tenant, and sessions without one.
    All,
    Listed(BTreeSet<String>),
}

impl TenantGrant {
    pub(crate) const NONE: Self = Self::Listed(BTreeSet::new());

    pub(crate) fn is_superset_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Listed(_), Self::All) => false,
            (Self::Listed(own), Self::Listed(other)) => own.is_superset(other),
        }
    }
}

/// A JWT's right to sign in to an account of the device relay.
#[derive(Debug, Clone)]
pub(crate) struct AccountGrant {
    pub(crate) name: String,
    /// Identifies the token. It excludes the signature, because an ECDSA signature has two valid forms.
    pub(crate) token_id: [u8; 16],
    pub(crate) expires_ms: u64,
    /// The `iat` claim, in milliseconds since 1970.
    pub(crate) issued_ms: Option<u64>,
    /// The `jti` claim.
    pub(crate) jwt_id: Option<String>,
}

/// Why a token stopped being valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenLapse {
    /// Its `exp` has passed.
    Expired,
    /// It was removed, replaced or revoked, or its key is no longer trusted, or it is a JWT that fails a changed `issuer`,
    /// `audience` or `require`.
    Revoked,
    /// A reload took away some of its grants.
    Narrowed,
}

impl TokenLapse {
    /// Ends a stream with a comment, or a WebSocket with a close frame, that gives the reason.
    pub(crate) fn close_connection(self, out: &mut dyn Outbox, conn: ConnId) {
        out.end_event_stream(conn, format!(": {}\n\n", self.as_str()).as_bytes());
        out.close_websocket(conn, WebSocketClose { code: CloseCode::POLICY_VIOLATION.value(), reason: self.as_str() });
    }

    /// Returns the reason that the client is sent.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Expired => "token-expired",
            Self::Revoked => "token-revoked",
            Self::Narrowed => "token-narrowed",
        }
    }
}
