//! Adapters that keep released parts of [`Protocol`](crate::protocol::Protocol) working. The server does not use them.

use crate::protocol::routes::{self, Path};

/// Returns the rows of `table` that a released endpoint enum can express. `endpoints` lists that enum's values.
pub(crate) fn released_route_table<E: Copy + Into<R>, R: Copy + PartialEq>(
    table: &[Path<R>],
    endpoints: &[E],
) -> Vec<Path<E>> {
    routes::map_route_table_endpoints(table, |route| {
        endpoints.iter().copied().find(|&endpoint| endpoint.into() == route)
    })
}

/// Defines the released methods of `Protocol` that nothing calls.
macro_rules! unused_methods {
    () => {
        /// Returns no routes. [`Protocol::paths`] lists all of them.
        fn extra_paths(&self) -> &'static [Path<std::convert::Infallible>] {
            &[]
        }

        /// Is never called. [`Protocol::on_request`] and [`Protocol::on_scoped_request`] handle all routes.
        fn on_extra_request(
            &mut self,
            _out: &mut dyn Post<Self::Mail>,
            _conn: ConnId,
            endpoint: std::convert::Infallible,
            _request: &Request<'_>,
            _principal: Option<&Arc<Principal>>,
        ) -> Verdict {
            match endpoint {}
        }

        /// Is never called. [`Protocol::on_mail`] handles all messages.
        fn on_extra_mail(&mut self, _out: &mut dyn Post<Self::Mail>, _from: CoreId, _mail: std::convert::Infallible) {}
    };
}

/// Defines the routing of `Protocol` with a released endpoint enum and its table, in terms of `Leasable::serve`.
macro_rules! released_routing {
    ($endpoint:ty, $paths:path) => {
        type Endpoint = $endpoint;

        fn paths(&self) -> &'static [$crate::protocol::routes::Path<$endpoint>] {
            &$paths
        }

        fn on_request(
            &mut self,
            out: &mut dyn Post<Self::Mail>,
            conn: ConnId,
            endpoint: $endpoint,
            request: &Request<'_>,
        ) -> Verdict {
            self.serve(out, conn, endpoint.into(), request, None)
        }

        fn on_scoped_request(
            &mut self,
            out: &mut dyn Post<Self::Mail>,
            conn: ConnId,
            endpoint: $endpoint,
            request: &Request<'_>,
            principal: &Arc<Principal>,
        ) -> Verdict {
            self.serve(out, conn, endpoint.into(), request, Some(principal))
        }
    };
}

pub(crate) use {released_routing, unused_methods};
