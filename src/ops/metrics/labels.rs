//! Metric labels. Each is a closed set of values, so that clients cannot add series.
//!
//! The values match the protocols' error codes and the reasons in the log.

/// A closed set of label values.
pub(crate) trait Label: Copy {
    /// The number of members.
    const COUNT: usize;

    /// Returns all members in index order.
    fn members() -> impl Iterator<Item = Self>;
    /// Returns this member's position in [`Self::members`].
    fn index(self) -> usize;
    /// Returns this member's label names and values.
    fn labels(self) -> Vec<(&'static str, &'static str)>;
}

/// Declares an enum whose members are the values of one label.
macro_rules! labels {
    (
        $(#[$meta:meta])* $vis:vis $name:ident as $key:literal {
            $($(#[$doc:meta])* $member:ident => $word:literal,)+
        }
    ) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        $vis enum $name { $($(#[$doc])* $member,)+ }

        impl $name {
            const MEMBERS: &'static [Self] = &[$(Self::$member,)+];

            /// Returns the label value.
            #[must_use]
            $vis fn word(self) -> &'static str {
                match self { $(Self::$member => $word,)+ }
            }
        }

        impl Label for $name {
            const COUNT: usize = Self::MEMBERS.len();

            fn members() -> impl Iterator<Item = Self> {
                Self::MEMBERS.iter().copied()
            }

            fn index(self) -> usize {
                self as usize
            }

            fn labels(self) -> Vec<(&'static str, &'static str)> {
                vec![($key, self.word())]
            }
        }
    };
}

labels! {
    /// A connection's protocol.
    pub ConnectionKind as "kind" {
        /// Plain HTTP requests.
        Http => "http",
        /// An event stream.
        EventStream => "sse",
        /// A WebSocket.
        WebSocket => "websocket",
    }
}

labels! {
    /// Why a connection ended.
    pub Ending as "reason" {
        /// The peer closed it.
        Peer => "peer",
        /// A read or write failed.
        SocketError => "socket-error",
        /// The response or stream was complete.
        Complete => "complete",
        /// A request or WebSocket message timed out.
        Timeout => "timeout",
        /// The keep-alive timeout passed.
        Idle => "idle",
        /// The peer violated HTTP or WebSocket.
        ProtocolError => "protocol-error",
        /// A protocol closed it.
        Service => "service",
        /// The consumer read too slowly.
        SlowConsumer => "slow-consumer",
        /// A desktop sent conflicting snapshots.
        Conflict => "conflict",
        /// The peer stopped responding or reading.
        Silent => "silent",
        /// The connection limit was reached, or receive buffers were full.
        Refused => "refused",
        /// The relay shut down.
        Drain => "drain",
    }
}

labels! {
    /// A request's endpoint.
    pub Endpoint as "endpoint" {
        /// `POST /events`.
        Events => "events",
        /// `GET /stream`.
        Stream => "stream",
        /// `GET /socket`.
        Socket => "socket",
        /// `GET /connections`.
        Connections => "connections",
        /// `/aep/events`.
        SessionEvents => "aep-events",
        /// `/aep/api/…`.
        SessionAdmin => "aep-api",
        /// `GET /devices/socket`.
        DeviceSocket => "devices-socket",
        /// `/api/devices…` and `/api/logout`.
        Devices => "devices",
        /// `GET /events` and `/.well-known/aep`.
        Discovery => "discovery",
        /// `GET /healthz`.
        Health => "healthz",
        /// `GET /metrics`.
        Metrics => "metrics",
        /// `GET /` by a browser.
        Page => "page",
        /// `/history`.
        History => "history",
        /// `/questions`.
        Questions => "questions",
        /// `/viewers`.
        Viewers => "viewers",
        /// Anything else, including preflights and unparsable requests.
        Other => "other",
    }
}

labels! {
    /// The class of a response's status.
    pub(crate) StatusClass as "status" {
        /// 101.
        Switched => "1xx",
        /// 200 to 399.
        Success => "2xx",
        /// 400 to 499.
        ClientError => "4xx",
        /// 500 to 599.
        ServerError => "5xx",
    }
}

impl StatusClass {
    /// Returns the class of `status`.
    #[must_use]
    pub(crate) fn from_status(status: u16) -> Self {
        match status {
            0..200 => Self::Switched,
            200..400 => Self::Success,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }
}

/// Two labels, with a series for each pair of their members.
impl<A: Label, B: Label> Label for (A, B) {
    const COUNT: usize = A::COUNT * B::COUNT;

    fn members() -> impl Iterator<Item = Self> {
        A::members().flat_map(|first| B::members().map(move |second| (first, second)))
    }

    fn index(self) -> usize {
        self.0.index() * B::COUNT + self.1.index()
    }

    fn labels(self) -> Vec<(&'static str, &'static str)> {
        [self.0.labels(), self.1.labels()].concat()
    }
}

labels! {
    /// Why an event or a batch was rejected.
    pub(crate) RejectionCode as "code" {
        /// Invalid JSON.
        InvalidJson => "invalid-json",
        /// An invalid event.
        InvalidEvent => "invalid-event",
        /// A command by POST.
        ControlRequiresDuplex => "control-requires-duplex",
        /// The body is too large, or an event is too large for NATS.
        PayloadTooLarge => "payload-too-large",
        /// The batch has too many events.
        TooManyEvents => "too-many-events",
        /// An event outside the grants of a scoped token.
        Unauthorized => "unauthorized",
        /// An event whose WebSocket disconnected while the principal's rate limit delayed the event.
        RateLimited => "rate-limited",
        /// An event or a command of another cell's session.
        WrongCell => "wrong-cell",
    }
}

labels! {
    /// The limit that evicted a session.
    pub(crate) EvictionCause as "cause" {
        /// The number of sessions.
        Sessions => "sessions",
        /// The bytes of all replay buffers.
        Bytes => "bytes",
    }
}

labels! {
    /// The outcome of a control command.
    pub(crate) CommandOutcome as "outcome" {
        /// Handed to its target.
        Routed => "routed",
        /// No token is configured, or the sender's grants do not allow the command.
        Unauthorized => "unauthorized",
        /// The session is unclaimed, or its claimant could not take the command.
        NoRoute => "no-route",
        /// More than one connection claims the session.
        Ambiguous => "ambiguous",
        /// The claimant did not declare this type.
        Unsupported => "unsupported",
    }
}

labels! {
    /// An action of the admin API.
    pub(crate) AdminAction as "action" {
        /// Close connections.
        Disconnect => "disconnect",
        /// Shut down.
        Drain => "drain",
        /// Reload the settings.
        Reload => "reload",
        /// Set readiness.
        Ready => "ready",
        /// Change the log filter.
        Log => "log",
        /// A change to an account or its credentials.
        Account => "account",
    }
}

labels! {
    /// The outcome of an admin action.
    pub(crate) AdminOutcome as "outcome" {
        /// It was done.
        Done => "done",
        /// It was refused.
        Refused => "refused",
    }
}

labels! {
    /// The outcome of a push notification.
    pub(crate) PushOutcome as "outcome" {
        /// The push server accepted it.
        Sent => "sent",
        /// It failed permanently.
        Refused => "refused",
        /// Its retries were used up.
        GivenUp => "given-up",
        /// It was discarded, for example because the queue was full.
        Dropped => "dropped",
    }
}

labels! {
    /// A threshold of bytes queued for a connection whose socket is full.
    pub(crate) LaggingOver as "over" {
        /// 64 KiB.
        Kibibytes64 => "64KiB",
        /// 1 MiB.
        Mebibyte => "1MiB",
        /// 16 MiB, about the default queue size.
        Mebibytes16 => "16MiB",
    }
}

impl LaggingOver {
    /// Returns the threshold in bytes.
    #[must_use]
    pub(crate) const fn bytes(self) -> usize {
        match self {
            Self::Kibibytes64 => 64 << 10,
            Self::Mebibyte => 1 << 20,
            Self::Mebibytes16 => 16 << 20,
        }
    }
}

labels! {
    /// The outcome of a configuration reload.
    pub(crate) ReloadOutcome as "outcome" {
        /// It took effect.
        Applied => "applied",
        /// A setting was invalid or needs a restart. Nothing changed.
        Refused => "refused",
    }
}

labels! {
    /// Why events were removed from the stored history.
    pub(crate) RemovalReason as "reason" {
        /// They were older than `AEP_HISTORY_AGE`.
        Age => "age",
        /// The history had reached `AEP_HISTORY_BYTES`.
        Size => "size",
        /// Their session was erased.
        Erasure => "erasure",
    }
}

labels! {
    /// A relay's role on a store's lease.
    pub(crate) LeaseRole as "role" {
        /// The relay holds the lease and serves the store.
        Active => "active",
        /// The relay waits to take over.
        Standby => "standby",
    }
}

labels! {
    /// Why a scoped token was refused.
    pub(crate) TokenRefusal as "reason" {
        /// Neither a configured token nor a JWT.
        Unknown => "unknown",
        /// A JWT that cannot be decoded, or has an invalid standard claim.
        Malformed => "malformed",
        /// `iss` is not a configured issuer.
        Issuer => "issuer",
        /// No key has the JWT's `kid`.
        UnknownKey => "unknown-key",
        /// The signature is wrong.
        Signature => "signature",
        /// A logout token, or a token that is bound to a key.
        Kind => "token-type",
        /// `aud` is not a configured audience.
        Audience => "audience",
        /// The claims do not meet `require`.
        Require => "require",
        /// The grants are malformed or too many.
        Grants => "grants",
        /// `nbf` is in the future.
        NotYetValid => "not-yet-valid",
        /// `exp` has passed.
        Expired => "expired",
        /// The token was revoked, or lost a grant during a request.
        Revoked => "revoked",
        /// The token could not be checked, and the client was told to retry.
        Unavailable => "unavailable",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn assert_members_distinct_and_ordered<L: Label>() {
        let mut seen = HashSet::new();
        for (index, member) in L::members().enumerate() {
            assert_eq!(member.index(), index);
            assert!(seen.insert(member.labels()), "{:?} is defined twice", member.labels());
        }
    }

    #[test]
    fn the_members_of_a_label_are_distinct_and_in_the_order_of_their_index() {
        assert_members_distinct_and_ordered::<ConnectionKind>();
        assert_members_distinct_and_ordered::<Ending>();
        assert_members_distinct_and_ordered::<Endpoint>();
        assert_members_distinct_and_ordered::<StatusClass>();
        assert_members_distinct_and_ordered::<(Endpoint, StatusClass)>();
        assert_members_distinct_and_ordered::<RejectionCode>();
        assert_members_distinct_and_ordered::<EvictionCause>();
        assert_members_distinct_and_ordered::<CommandOutcome>();
        assert_members_distinct_and_ordered::<PushOutcome>();
        assert_members_distinct_and_ordered::<(AdminAction, AdminOutcome)>();
        assert_members_distinct_and_ordered::<LaggingOver>();
        assert_members_distinct_and_ordered::<ReloadOutcome>();
    }

    #[test]
    fn every_status_has_a_class() {
        for (status, class) in [(101, "1xx"), (202, "2xx"), (204, "2xx"), (400, "4xx"), (431, "4xx"), (503, "5xx")] {
            assert_eq!(StatusClass::from_status(status).word(), class);
        }
    }
}
