//! Endpoints that are not variants of a protocol's released endpoint type, which cannot gain variants.

/// An endpoint in a protocol's [`extra_paths`](super::Protocol::extra_paths).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExtraEndpoint {
    /// `GET /history`
    History,
    /// `GET /healthz/active`
    Role,
}
