//! The paths of the admin listener. Changes and the account API require an admin token.

use crate::ops::metrics;
use crate::protocol::routes::{Auth, Path};

/// An endpoint of the admin API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdminEndpoint {
    /// `GET /` and the page's assets.
    Page(PageFile),
    /// `GET /livez`: whether every core's event loop is running.
    Livez,
    /// `GET /readyz`: whether clients should be sent here.
    Readyz,
    /// `GET /state` and `GET /principals`
    State,
    /// `GET /connections`
    Connections,
    /// `GET /connections/{id}`
    Connection,
    /// `GET /sessions`
    Sessions,
    /// `GET /sessions/{name}`
    Session,
    /// `GET /slow`: recent forced disconnects.
    Slow,
    /// `GET /live`: statistics, once a second.
    Live,
    /// `GET /tail`: events as they are delivered.
    Tail,
    /// A `POST` that performs an operator action.
    Act(ActionKind),
    /// The device relay's account API.
    Accounts(AccountRoute),
}

/// A request to the account API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) enum AccountRoute {
    /// `GET /accounts`
    List,
    /// `POST /accounts`
    Add,
    /// `DELETE /accounts/{name}`
    Delete,
    /// `GET /accounts/{name}/tokens`
    ListTokens,
    /// `POST /accounts/{name}/tokens`
    IssueToken,
    /// `GET /accounts/{name}/keys`
    ListKeys,
    /// `POST /accounts/{name}/keys`
    IssueKey,
    /// `DELETE /accounts/{name}/credentials`
    RevokeAll,
    /// `DELETE /tokens/{id}`
    RevokeToken,
    /// `DELETE /keys/{id}`
    RevokeKey,
}

/// A file of the admin page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageFile {
    /// `/`
    Html,
    /// `/page.css`
    Css,
    /// `/page.js`
    Js,
}

/// An operator action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ActionKind {
    /// Disconnects one connection.
    DisconnectOne,
    /// Disconnects the connections that match a filter.
    Disconnect,
    /// Starts a graceful shutdown.
    Drain,
    /// Sets the readiness that `/readyz` reports.
    Ready,
    /// Reloads the settings.
    Reload,
    /// Sets a temporary log filter.
    Log,
}

/// Declares a `GET` route. Routes with the label `Health` are served even at the connection limit.
macro_rules! get {
    ($pattern:literal, $auth:ident, $endpoint:expr) => {
        get!($pattern, $auth, $endpoint, Other)
    };
    ($pattern:literal, $auth:ident, $endpoint:expr, $label:ident) => {
        Path { pattern: $pattern, label: metrics::Endpoint::$label, methods: &[("GET", Auth::$auth, $endpoint)] }
    };
}

macro_rules! post {
    ($pattern:literal, $kind:ident) => {
        Path {
            pattern: $pattern,
            label: metrics::Endpoint::Other,
            methods: &[("POST", Auth::TokenOrForbidden, AdminEndpoint::Act(ActionKind::$kind))],
        }
    };
}

macro_rules! accounts {
    ($pattern:literal, $($method:literal => $route:ident),+) => {
        Path {
            pattern: $pattern,
            label: metrics::Endpoint::Other,
            methods: &[$(($method, Auth::TokenOrForbidden, AdminEndpoint::Accounts(AccountRoute::$route))),+],
        }
    };
}

pub(super) const PATHS: &[Path<AdminEndpoint>] = &[
    get!("/", Open, AdminEndpoint::Page(PageFile::Html), Health),
    get!("/page.css", Open, AdminEndpoint::Page(PageFile::Css), Health),
    get!("/page.js", Open, AdminEndpoint::Page(PageFile::Js), Health),
    get!("/livez", Open, AdminEndpoint::Livez, Health),
    get!("/readyz", Open, AdminEndpoint::Readyz, Health),
    get!("/state", Token, AdminEndpoint::State, Health),
    get!("/connections", Token, AdminEndpoint::Connections),
    get!("/connections/{}", Token, AdminEndpoint::Connection),
    get!("/sessions", Token, AdminEndpoint::Sessions),
    get!("/sessions/{}", Token, AdminEndpoint::Session),
    get!("/principals", Token, AdminEndpoint::State),
    get!("/slow", Token, AdminEndpoint::Slow),
    get!("/live", Token, AdminEndpoint::Live),
    get!("/tail", Token, AdminEndpoint::Tail),
    post!("/connections/{}/disconnect", DisconnectOne),
    post!("/disconnect", Disconnect),
    post!("/drain", Drain),
    post!("/ready", Ready),
    post!("/reload", Reload),
    post!("/log", Log),
    accounts!("/accounts", "GET" => List, "POST" => Add),
    accounts!("/accounts/{}", "DELETE" => Delete),
    accounts!("/accounts/{}/tokens", "GET" => ListTokens, "POST" => IssueToken),
    accounts!("/accounts/{}/keys", "GET" => ListKeys, "POST" => IssueKey),
    accounts!("/accounts/{}/credentials", "DELETE" => RevokeAll),
    accounts!("/tokens/{}", "DELETE" => RevokeToken),
    accounts!("/keys/{}", "DELETE" => RevokeKey),
];
