//! Serves `/openapi.json`, the OpenAPI 3.1 description of one listener.
//!
//! The route tables decide which operations the description has, and which of them need a token. The JSON files in
//! this directory supply everything else; `fragment.rs` explains their format.

mod document;
mod fragment;

use std::sync::OnceLock;

use super::routes::OwnEndpoint;
use super::{Gateway, page, routes};
use crate::engine::service::Response;
use crate::ops::metrics;
use crate::protocol::Protocol;
use crate::protocol::routes::{Auth, Path};
use crate::wire::http1::response_value::json_response;

use document::{ServedRoute, TokenRule};

const GATEWAY: &str = include_str!("gateway.json");
const ACTIVITY: &str = include_str!("activity.json");
const SESSIONS: &str = include_str!("sessions.json");
const DEVICES: &str = include_str!("devices.json");
const ADMIN: &str = include_str!("admin.json");
const ACCOUNTS: &str = include_str!("accounts.json");

/// The description holds no data, so it is public, like the watch page. The admin listener requires its token.
const PUBLIC_ROUTE: &[Path<OwnEndpoint>] =
    &[openapi_json_route(&[("GET", Auth::Open, OwnEndpoint::OpenApi), ("HEAD", Auth::Open, OwnEndpoint::OpenApi)])];
const ADMIN_ROUTE: &[Path<OwnEndpoint>] =
    &[openapi_json_route(&[("GET", Auth::Token, OwnEndpoint::OpenApi), ("HEAD", Auth::Token, OwnEndpoint::OpenApi)])];

const fn openapi_json_route(methods: &'static [(&'static str, Auth, OwnEndpoint)]) -> Path<OwnEndpoint> {
    Path { pattern: "/openapi.json", label: metrics::Endpoint::Discovery, methods }
}

/// The listener that a description is for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DescribedListener {
    Main,
    Admin { has_accounts: bool },
}

impl DescribedListener {
    /// Returns the fragments that may describe the listener's routes.
    const fn fragments(self) -> &'static [&'static str] {
        match self {
            Self::Main => &[GATEWAY, ACTIVITY, SESSIONS, DEVICES],
            Self::Admin { .. } => &[GATEWAY, ADMIN, ACCOUNTS],
        }
    }

    /// Returns the fragment whose routes are in a route table only to respond that their feature is off.
    const fn disabled_feature_fragment(self) -> Option<&'static str> {
        match self {
            Self::Admin { has_accounts: false } => Some(ACCOUNTS),
            Self::Admin { has_accounts: true } | Self::Main => None,
        }
    }
}

/// One core's copy of the description, which is built at the first request for it.
#[derive(Debug)]
pub(super) struct ApiDescription {
    listener: DescribedListener,
    json: OnceLock<Vec<u8>>,
}

impl ApiDescription {
    /// Discards the built description, because a reload can change the routes and the tokens.
    pub(super) fn invalidate(&mut self) {
        self.json.take();
    }
}

impl<A: Protocol, B: Protocol, C: Protocol> Gateway<A, B, C> {
    /// Makes the gateway serve `/openapi.json`.
    pub(crate) fn with_openapi(self, listener: DescribedListener) -> Self {
        Self { description: Some(Box::new(ApiDescription { listener, json: OnceLock::new() })), ..self }
    }

    /// Returns the route table of `/openapi.json`. The gateway searches it last, so it hides and slows no other route.
    pub(super) fn openapi_route(&self) -> &'static [Path<OwnEndpoint>] {
        match self.description.as_ref().map(|description| description.listener) {
            None => &[],
            Some(DescribedListener::Main) => PUBLIC_ROUTE,
            Some(DescribedListener::Admin { .. }) => ADMIN_ROUTE,
        }
    }

    /// Responds with the description.
    #[cold]
    pub(super) fn openapi_response(&self) -> Response {
        let description = self.description.as_ref().expect("the route exists only with a description");
        let json = description.json.get_or_init(|| self.build_openapi_document(description.listener));
        json_response(200, Vec::new(), json.clone())
    }

    fn build_openapi_document(&self, listener: DescribedListener) -> Vec<u8> {
        let (first, second, third) = self.protocols.route_tables();
        let served = self
            .served_routes(routes::route_table(self.config.exposition.is_some()))
            .chain(self.served_routes(first))
            .chain(self.served_routes(second))
            .chain(self.served_routes(third))
            .chain(self.served_routes(if self.config.page { page::PATHS } else { &[] }))
            .chain(self.served_routes(if self.config.cell.is_some() { routes::CELLS } else { &[] }))
            .chain(self.served_routes(self.openapi_route()));
        document::build_document_json(listener.fragments(), listener.disabled_feature_fragment(), served)
    }

    /// Lists each method of each path of a route table.
    fn served_routes<E>(&self, table: &'static [Path<E>]) -> impl Iterator<Item = ServedRoute> {
        table.iter().flat_map(move |&Path { pattern, methods, .. }| {
            methods.iter().map(move |&(method, auth, _)| ServedRoute {
                pattern,
                method,
                token: self.token_rule_for_route(pattern, method, auth),
            })
        })
    }

    fn token_rule_for_route(&self, pattern: &str, method: &str, auth: Auth) -> Option<TokenRule> {
        let is_required = match auth {
            Auth::Own => return None,
            Auth::Open => false,
            Auth::Token if pattern == "/metrics" => !self.config.access.opens_metrics(None),
            Auth::Token | Auth::TokenOrAnonymous | Auth::TokenOrForbidden => true,
        };
        let allows_anonymous = auth == Auth::TokenOrAnonymous
            && self.auth.as_ref().is_some_and(|link| link.authority.policy().anonymous_token().is_some());
        let rule = TokenRule { is_required, allows_anonymous, allows_query: self.accepts_query_token(method, pattern) };
        self.config.access.has_token().then_some(rule)
    }
}
