//! The released [`SessionEndpoint`], which cannot gain variants. The server routes with [`SessionRoute`] instead.

use std::sync::LazyLock;

use crate::protocol::compat::released_route_table;
use crate::protocol::routes::Path;
use crate::sessions::admin::lists::AdminList;
use crate::sessions::endpoints::{ROUTES, SessionRoute};

/// A route of the session transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEndpoint {
    /// `GET /aep/events`
    Stream,
    /// `POST /aep/events`
    Publish,
    /// `GET /aep/api/stats`
    Stats,
    /// `GET /aep/api/pending`, `/aep/api/subscriptions`, `/aep/api/dlq`
    List(AdminList),
    /// `POST /aep/api/dlq/{id}/redrive`
    Redrive,
    /// `DELETE /aep/api/dlq/{id}`
    Drop,
    /// `DELETE /aep/api/subscriptions/{id}`
    Unsubscribe,
}

/// The routes that a [`SessionEndpoint`] can name.
pub(in crate::sessions) static PATHS: LazyLock<Vec<Path<SessionEndpoint>>> = LazyLock::new(|| {
    use SessionEndpoint::{Drop, List, Publish, Redrive, Stats, Stream, Unsubscribe};
    let lists = [AdminList::Pending, AdminList::Subscriptions, AdminList::DeadLetters].map(List);
    released_route_table(ROUTES, &[&[Stream, Publish, Stats, Redrive, Drop, Unsubscribe][..], &lists].concat())
});

impl From<SessionEndpoint> for SessionRoute {
    fn from(endpoint: SessionEndpoint) -> Self {
        match endpoint {
            SessionEndpoint::Stream => Self::Stream,
            SessionEndpoint::Publish => Self::Publish,
            SessionEndpoint::Stats => Self::Stats,
            SessionEndpoint::List(of) => Self::List(of),
            SessionEndpoint::Redrive => Self::Redrive,
            SessionEndpoint::Drop => Self::Drop,
            SessionEndpoint::Unsubscribe => Self::Unsubscribe,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_endpoints_keep_their_paths() {
        let routes = PATHS.iter().flat_map(|path| {
            path.methods.iter().map(|(method, _, endpoint)| format!("{method} {} {endpoint:?}", path.pattern))
        });
        let expected = [
            "GET /aep/events Stream",
            "POST /aep/events Publish",
            "GET /aep/api/stats Stats",
            "GET /aep/api/pending List(Pending)",
            "GET /aep/api/subscriptions List(Subscriptions)",
            "DELETE /aep/api/subscriptions/{} Unsubscribe",
            "GET /aep/api/dlq List(DeadLetters)",
            "POST /aep/api/dlq/{}/redrive Redrive",
            "DELETE /aep/api/dlq/{} Drop",
        ];
        assert_eq!(routes.collect::<Vec<_>>(), expected);
    }
}
