//! The released [`DeviceEndpoint`], which cannot gain variants. The server routes with [`ApiRoute`] instead.

use std::sync::LazyLock;

use crate::devices::api::{ApiRoute, ROUTES, UncheckedRequest};
use crate::protocol::Request;
use crate::protocol::compat::released_route_table;
use crate::protocol::routes::Path;

/// An HTTP endpoint of the device relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceEndpoint {
    /// `GET /devices/socket`
    Socket,
    /// `POST /api/devices`
    Save,
    /// `GET /api/devices`
    List,
    /// `PATCH /api/devices/{id}`
    Change,
    /// `DELETE /api/devices/{id}`
    Forget,
    /// `PUT /api/devices/push-token`
    PushToken,
    /// `POST /api/logout`
    Logout,
}

/// The routes that a [`DeviceEndpoint`] can name.
pub(in crate::devices) static PATHS: LazyLock<Vec<Path<DeviceEndpoint>>> = LazyLock::new(|| {
    use DeviceEndpoint::{Change, Forget, List, Logout, PushToken, Save, Socket};
    released_route_table(ROUTES, &[Socket, Save, List, Change, Forget, PushToken, Logout])
});

impl From<DeviceEndpoint> for ApiRoute {
    fn from(endpoint: DeviceEndpoint) -> Self {
        match endpoint {
            DeviceEndpoint::Socket => Self::Socket,
            DeviceEndpoint::Save => Self::Save,
            DeviceEndpoint::List => Self::List,
            DeviceEndpoint::Change => Self::Change,
            DeviceEndpoint::Forget => Self::Forget,
            DeviceEndpoint::PushToken => Self::PushToken,
            DeviceEndpoint::Logout => Self::Logout,
        }
    }
}

impl DeviceEndpoint {
    /// Returns whether requests have a body.
    #[must_use]
    pub const fn has_body(self) -> bool {
        matches!(self, Self::Save | Self::Change | Self::PushToken)
    }
}

impl UncheckedRequest {
    /// Creates a request with an empty body.
    #[must_use]
    pub fn new(endpoint: DeviceEndpoint, request: &Request<'_>) -> Self {
        Self::for_route(endpoint.into(), request)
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
            "GET /devices/socket Socket",
            "GET /api/devices List",
            "POST /api/devices Save",
            "PUT /api/devices/push-token PushToken",
            "PATCH /api/devices/{} Change",
            "DELETE /api/devices/{} Forget",
            "POST /api/logout Logout",
        ];
        assert_eq!(routes.collect::<Vec<_>>(), expected);
    }
}
