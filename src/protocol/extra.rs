//! Endpoints that cannot be added to a protocol's public endpoint enum, because a new variant would be a breaking
//! change.

/// An endpoint in a protocol's [`extra_paths`](super::Protocol::extra_paths).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtraEndpoint {
    /// `GET /history`
    History,
    /// `GET /healthz/active`
    Role,
}
