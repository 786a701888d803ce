//! The HTTP API: routes, permissions and responses (`docs/reference/protocol-devices.md` §1).
//!
//! Identifying the caller takes a database query, so a request is kept as an [`UncheckedRequest`] and validated once
//! the caller is known.
//!
//! Errors take precedence in this order: path or method (404, 405), no credential (401), the body's type and size (415,
//! 413), an invalid credential (401), scopes (403), an invalid body (400), an unknown device (404), a conflict (409),
//! the database (503).

use std::borrow::Cow;

use crate::engine::service::Response;
use crate::limits::{DEVICE_NAME_BYTES_MAX, DEVICE_TEXT_BYTES_MAX};
use crate::ops::metrics;
use crate::protocol::refusal::{self, HttpCode, Refusal, WireCode};
use crate::protocol::routes::{Auth, Path};
use crate::protocol::{Refused, Request};
use crate::store::accounts::ids::DeviceId;
use crate::store::accounts::query::{AccountQuery, AccountQueryResult, AccountsMessage};
use crate::store::accounts::rows::{Caller, DeviceKind, DeviceRow, Platform, PushToken, is_storable_text};
use crate::wire::http1::response_value::json_response;
use crate::wire::json::{Kind, ObjectWriter};

use super::frame::object::{FlatObject, decode_string_lossy};
use super::mail::DeviceMail;

/// An HTTP endpoint of the device relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiRoute {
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

/// The path of the WebSocket endpoint.
pub(crate) const SOCKET: &str = "/devices/socket";

pub(crate) const ROUTES: &[Path<ApiRoute>] = &[
    Path { pattern: SOCKET, label: metrics::Endpoint::DeviceSocket, methods: &[("GET", Auth::Own, ApiRoute::Socket)] },
    Path {
        pattern: "/api/devices",
        label: metrics::Endpoint::Devices,
        methods: &[("GET", Auth::Own, ApiRoute::List), ("POST", Auth::Own, ApiRoute::Save)],
    },
    Path {
        pattern: "/api/devices/push-token",
        label: metrics::Endpoint::Devices,
        methods: &[("PUT", Auth::Own, ApiRoute::PushToken)],
    },
    Path {
        pattern: "/api/devices/{}",
        label: metrics::Endpoint::Devices,
        methods: &[("PATCH", Auth::Own, ApiRoute::Change), ("DELETE", Auth::Own, ApiRoute::Forget)],
    },
    Path {
        pattern: "/api/logout",
        label: metrics::Endpoint::Devices,
        methods: &[("POST", Auth::Own, ApiRoute::Logout)],
    },
];

impl ApiRoute {
    /// Returns whether requests have a body.
    pub(super) const fn has_body(self) -> bool {
        match self {
            Self::Save | Self::Change | Self::PushToken => true,
            Self::Socket | Self::List | Self::Forget | Self::Logout => false,
        }
    }

    fn permits_caller(self, caller: &Caller) -> bool {
        match self {
            Self::List => caller.scopes.read,
            Self::Save | Self::Change | Self::Forget => caller.scopes.write,
            Self::PushToken | Self::Logout => caller.is_signed_in,
            Self::Socket => true,
        }
    }
}

/// HTTP error codes specific to this API.
#[derive(Debug, Clone, Copy)]
enum AccountErrorCode {
    Forbidden,
    Conflict,
}

impl WireCode for AccountErrorCode {
    fn row(self) -> (&'static str, u16) {
        match self {
            Self::Forbidden => ("forbidden", 403),
            Self::Conflict => ("conflict", 409),
        }
    }
}

/// A request whose caller is being looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UncheckedRequest {
    route: ApiRoute,
    /// The device id in the path, if present and valid.
    device: Option<DeviceId>,
    body: Vec<u8>,
}

/// The kind of request that a database result belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Needs no special handling.
    Plain,
    /// Deletes this device.
    Forget(DeviceId),
    /// Revokes the caller's token.
    Logout,
}

impl UncheckedRequest {
    /// Creates a request with an empty body.
    pub(super) fn for_route(route: ApiRoute, request: &Request<'_>) -> Self {
        Self { route, device: request.segment.and_then(DeviceId::parse), body: Vec::new() }
    }

    pub(super) const fn lists_devices(&self) -> bool {
        matches!(self.route, ApiRoute::List)
    }

    /// Attaches the body.
    #[must_use]
    pub(crate) fn with_body(self, body: Vec<u8>) -> Self {
        Self { body, ..self }
    }

    /// Validates the request for `caller`, and returns the database query to run.
    ///
    /// # Errors
    /// A response with status 403, 400 or 404, checked in that order.
    pub(crate) fn check(&self, caller: &Caller) -> Result<AccountQuery, Response> {
        if !self.route.permits_caller(caller) {
            let detail =
                "this API key does not permit this request; use a user token, or a key with the required scope";
            return Err(Refusal::new(AccountErrorCode::Forbidden, detail).response(Vec::new()));
        }

        let user = caller.user;
        let device = || self.device.ok_or_else(device_not_found_response);
        match self.route {
            ApiRoute::List | ApiRoute::Socket => Ok(AccountQuery::Devices(user)),
            ApiRoute::Logout => Ok(AccountQuery::Revoke(caller.credential)),
            ApiRoute::Forget => Ok(AccountQuery::ForgetDevice { user, device: device()? }),
            ApiRoute::Save => {
                let (device, kind, name) = self.parse_body(
                    "required fields: id (UUID), type (desktop or mobile), name (up to 256 bytes)",
                    |body| {
                        let kind = DeviceKind::from_name(&body.string("type")?)?;
                        Some((DeviceId::parse(&body.string("id")?)?, kind, parse_device_name(body)?))
                    },
                )?;
                Ok(AccountQuery::SaveDevice { user, device, kind, name })
            }
            ApiRoute::Change => {
                let (name, relay_enabled) =
                    self.parse_body("optional fields: name (up to 256 bytes), relayEnabled (boolean)", |body| {
                        let name =
                            if body.non_null_member("name").is_some() { Some(parse_device_name(body)?) } else { None };
                        let relay_enabled = match body.non_null_member("relayEnabled").map(|value| value.kind) {
                            None => None,
                            Some(Kind::True) => Some(true),
                            Some(Kind::False) => Some(false),
                            Some(_) => return None,
                        };
                        Some((name, relay_enabled))
                    })?;
                Ok(AccountQuery::ChangeDevice { user, device: device()?, name, relay_enabled })
            }
            ApiRoute::PushToken => {
                let (device, token) = self.parse_body(
                    "required fields: deviceId (UUID), platform (ios or android), token (up to 4 KiB)",
                    |body| {
                        let platform = Platform::from_name(&body.string("platform")?)?;
                        let token = body.string("token").filter(|token| !token.is_empty())?;
                        let token =
                            Some(token).filter(|token| is_storable_text(token, DEVICE_TEXT_BYTES_MAX))?.into_owned();
                        Some((DeviceId::parse(&body.string("deviceId")?)?, PushToken { platform, token }))
                    },
                )?;
                Ok(AccountQuery::SavePushToken { user, device, token })
            }
        }
    }

    fn parse_body<T>(&self, wanted: &str, read: impl FnOnce(&FlatObject<'_>) -> Option<T>) -> Result<T, Response> {
        let mut members = Vec::new();
        let body = FlatObject::read(&self.body, &mut members);
        body.and_then(|body| read(&body)).ok_or_else(|| {
            Refusal::new(HttpCode::BadRequest, format!("the body must be a JSON object; {wanted}")).response(Vec::new())
        })
    }
}

fn parse_device_name(body: &FlatObject<'_>) -> Option<String> {
    decode_string_lossy(body.get("name")?)
        .filter(|name| is_storable_text(name, DEVICE_NAME_BYTES_MAX))
        .map(Cow::into_owned)
}

/// Returns the kind of request that runs `query`.
#[must_use]
pub(crate) const fn request_kind_for_query(query: &AccountQuery) -> RequestKind {
    match query.without_credential() {
        AccountQuery::ForgetDevice { device, .. } => RequestKind::Forget(*device),
        AccountQuery::Revoke(_) => RequestKind::Logout,
        _ => RequestKind::Plain,
    }
}

/// Returns the 401 response for a missing or invalid token or key.
#[must_use]
pub(crate) fn unauthorized() -> Response {
    let mut response = refusal::rejection_response(Refused::Unauthorized);
    response.fields.insert(0, ("www-authenticate", Cow::Borrowed("Bearer")));
    response
}

fn device_not_found_response() -> Response {
    Refusal::new(HttpCode::NotFound, "this account has no such device; see GET /api/devices").response(Vec::new())
}

/// Returns the 503 response for an unavailable database.
#[must_use]
pub(crate) fn unavailable_response() -> Response {
    Refusal::new(HttpCode::Busy, "the account database is unavailable or busy; retry later")
        .response(refusal::retry_after_header())
}

/// Converts a database result to an HTTP response.
#[must_use]
pub(crate) fn respond(kind: RequestKind, result: &AccountQueryResult) -> Response {
    match (kind, result) {
        (_, AccountQueryResult::Saved(device, is_new)) => {
            json_response(if *is_new { 201 } else { 200 }, Vec::new(), encode_device(device))
        }
        (_, AccountQueryResult::Changed(Some(device))) => json_response(200, Vec::new(), encode_device(device)),
        (_, AccountQueryResult::Conflict(why)) => Refusal::new(AccountErrorCode::Conflict, *why).response(Vec::new()),
        (RequestKind::Logout, AccountQueryResult::Found(_)) | (_, AccountQueryResult::Found(true)) => {
            Response { status: 204, fields: Vec::new(), body: Cow::Borrowed(b""), close: false }
        }
        (_, AccountQueryResult::Changed(None) | AccountQueryResult::Found(false)) => device_not_found_response(),
        (_, AccountQueryResult::Caller(None)) => unauthorized(),
        _ => unavailable_response(),
    }
}

/// Converts the accounts thread's output to an inter-core message. Device lists are serialized here, on that thread,
/// because a long one would block a core.
#[must_use]
pub(crate) fn to_device_mail(message: AccountsMessage) -> DeviceMail {
    match message {
        AccountsMessage::QueryResult(_, token, AccountQueryResult::Devices(devices)) => {
            DeviceMail::Listed(token, Box::new(json_response(200, Vec::new(), encode_device_list(&devices))))
        }
        message => DeviceMail::Accounts(Box::new(message)),
    }
}

fn encode_device_list(devices: &[DeviceRow]) -> Vec<u8> {
    let mut list = b"{\"devices\":[".to_vec();
    for (index, device) in devices.iter().enumerate() {
        list.extend_from_slice(if index == 0 { b"" } else { b"," });
        list.extend_from_slice(&encode_device(device));
    }
    list.extend_from_slice(b"]}");
    list
}

fn encode_device(device: &DeviceRow) -> Vec<u8> {
    let truth = |value| if value { &b"true"[..] } else { b"false" };
    let mut json = ObjectWriter::with_capacity(256 + device.name.len());
    json.string("id", &device.id.to_string());
    json.string("type", device.kind.as_str());
    json.string("name", &device.name);
    json.raw("relayEnabled", truth(device.relay_enabled));
    json.raw("visible", truth(device.visible));
    json.nullable("projectDirectory", device.project_directory.as_deref());
    json.string("status", device.presence.as_str());
    match device.last_seen_at_ms {
        Some(at) => json.number("lastSeenAt", at),
        None => json.raw("lastSeenAt", b"null"),
    }
    json.finish()
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::store::accounts::ids::{CredentialId, UserId};
    use crate::store::accounts::rows::Scopes;

    const DEVICE: &str = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
    const USER: Caller = Caller {
        user: UserId(Uuid::nil()),
        credential: CredentialId(Uuid::nil()),
        scopes: Scopes::ALL,
        is_signed_in: true,
    };

    fn http_status_after_validation(route: ApiRoute, caller: &Caller, body: &str) -> u16 {
        let request = UncheckedRequest { route, device: DeviceId::parse(DEVICE), body: body.into() };
        request.check(caller).map_or_else(|refused| refused.status, |_| 200)
    }

    #[test]
    fn permissions_are_checked_before_the_body_and_the_device_id() {
        let key = Caller { is_signed_in: false, scopes: Scopes { read: true, ..Scopes::default() }, ..USER };
        for (route, of_key) in [
            (ApiRoute::Save, 403),
            (ApiRoute::Change, 403),
            (ApiRoute::Forget, 403),
            (ApiRoute::PushToken, 403),
            (ApiRoute::Logout, 403),
            (ApiRoute::List, 200),
        ] {
            assert_eq!(http_status_after_validation(route, &key, "x"), of_key, "{route:?}");
        }
        let without_device = UncheckedRequest { route: ApiRoute::Change, device: None, body: b"x".to_vec() };
        assert_eq!(without_device.check(&USER).unwrap_err().status, 400);
        assert_eq!(without_device.with_body(b"{}".to_vec()).check(&USER).unwrap_err().status, 404);
    }

    #[test]
    fn bodies_with_invalid_fields_get_400() {
        let save = |id: &str, kind: &str, name: &str| {
            http_status_after_validation(
                ApiRoute::Save,
                &USER,
                &format!(r#"{{"id":"{id}","type":"{kind}","name":"{name}"}}"#),
            )
        };
        assert_eq!(save(DEVICE, "desktop", &"n".repeat(256)), 200);
        assert_eq!(save(DEVICE, "mobile", "'; DROP TABLE device; --"), 200);
        for refused in [save("x", "desktop", ""), save(DEVICE, "tablet", ""), save(DEVICE, "mobile", &"n".repeat(257))]
        {
            assert_eq!(refused, 400);
        }
        assert_eq!(save(DEVICE, "mobile", "\\u0000"), 400);

        let token = |length: usize| {
            let body = format!(r#"{{"deviceId":"{DEVICE}","platform":"ios","token":"{}"}}"#, "t".repeat(length));
            http_status_after_validation(ApiRoute::PushToken, &USER, &body)
        };
        assert_eq!([0, 1, 4096, 4097].map(token), [400, 200, 200, 400]);

        for (body, expected) in [
            ("{}", 200),
            (r#"{"name":1}"#, 400),
            (r#"{"relayEnabled":null,"name":null}"#, 200),
            (r#"{"relayEnabled":0}"#, 400),
            (r#"{"name":"a","name":"a"}"#, 400),
        ] {
            assert_eq!(http_status_after_validation(ApiRoute::Change, &USER, body), expected, "{body}");
        }
    }
}
