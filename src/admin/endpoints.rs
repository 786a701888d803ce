//! The paths of the admin listener. Changes and the account API require a configured token.

use crate::ops::metrics;
use crate::protocol::routes::{Auth, Path};

/// What a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminEndpoint {
    /// `GET /` and its parts.
    Page(PageFile),
    /// `GET /livez`: whether every core takes its turns.
    Livez,
    /// `GET /readyz`: whether clients should be sent here.
    Readyz,
    /// `GET /state`
    State,
    /// `GET /connections`
    Connections,
    /// `GET /connections/{id}`
    Connection,
    /// `GET /sessions`
    Sessions,
    /// `GET /sessions/{name}`
    Session,
    /// `GET /slow`: connections that were cut.
    Slow,
    /// `GET /live`: how the process is, every second.
    Live,
    /// `GET /tail`: events as they are delivered.
    Tail,
    /// `POST …`
    Act(ActionKind),
    /// The device relay's account API.
    Accounts(AccountRoute),
}

/// A request to the account API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum AccountRoute {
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

/// A file of the page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageFile {
    /// `/`
    Html,
    /// `/page.css`
    Css,
    /// `/page.js`
    Js,
}

/// What may be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ActionKind {
    /// To end one connection.
    DisconnectOne,
    /// To end those that are meant.
    Disconnect,
    /// To end the process.
    Drain,
    /// To say whether clients should be sent here.
    Ready,
    /// To read the settings anew.
    Reload,
    /// To log through another filter for a while.
    Log,
}

/// What tells how the process is answers also where there is no room for another connection.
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
