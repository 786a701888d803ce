//! Merges fragments into the OpenAPI document for the routes that a listener serves.

use serde::Serialize;
use simd_json::OwnedValue;

use super::fragment::{ApiFragment, ApiOperation, SecurityRequirement, SortedMembers};

/// The names of the security schemes in `gateway.json`.
const HEADER_SCHEME: &str = "token";
const QUERY_SCHEME: &str = "tokenInQuery";

/// One method of one path in a route table.
pub(super) struct ServedRoute {
    pub(super) pattern: &'static str,
    pub(super) method: &'static str,
    /// `None` if the listener has no token, or if the route authenticates its clients itself.
    pub(super) token: Option<TokenRule>,
}

/// How a route uses the listener's token.
#[derive(Clone, Copy)]
pub(super) struct TokenRule {
    pub(super) is_required: bool,
    /// Whether `[auth.anonymous]` admits a request without a token. An invalid token still gets 401.
    pub(super) allows_anonymous: bool,
    pub(super) allows_query: bool,
}

#[derive(Default, Serialize)]
struct ApiDocument {
    openapi: &'static str,
    info: SortedMembers,
    servers: Vec<ApiServer>,
    tags: Vec<OwnedValue>,
    paths: SortedMembers<SortedMembers<ApiOperation>>,
    components: SortedMembers<SortedMembers>,
}

#[derive(Serialize)]
struct ApiServer {
    url: &'static str,
}

/// Builds the document as JSON, without the routes that the fragment `disabled` describes.
///
/// A fragment that describes none of the routes adds nothing.
pub(super) fn build_document_json(
    fragments: &[&str],
    disabled: Option<&str>,
    routes: impl Iterator<Item = ServedRoute>,
) -> Vec<u8> {
    let disabled = disabled.map(ApiFragment::parse);
    let is_disabled = |route: &ServedRoute| {
        disabled.as_ref().is_some_and(|fragment| fragment.find_operation(route.pattern, route.method).is_some())
    };
    let mut routes: Vec<_> = routes.filter(|route| !is_disabled(route)).collect();
    // A client resolves this URL against the document's own, so it also holds behind a proxy.
    let servers = vec![ApiServer { url: "/" }];
    let mut document = ApiDocument { openapi: "3.1.0", servers, ..ApiDocument::default() };
    for fragment in fragments {
        routes = document.merge(ApiFragment::parse(fragment), routes);
    }
    for undescribed in &routes {
        document.add_operation(undescribed.pattern.to_owned(), undescribed, ApiOperation::default());
    }
    document.remove_unused_security_schemes();
    document.info.insert("version".to_owned(), env!("CARGO_PKG_VERSION").into());
    simd_json::to_vec(&document).expect("the document was parsed from JSON")
}

impl ApiDocument {
    /// Adds the routes that the fragment describes, and returns the others.
    fn merge(&mut self, fragment: ApiFragment, routes: Vec<ServedRoute>) -> Vec<ServedRoute> {
        let route_count = routes.len();
        let mut remaining = Vec::new();
        for route in routes {
            match fragment.find_operation(route.pattern, route.method) {
                Some((template, operation)) => self.add_operation(template, &route, operation),
                None => remaining.push(route),
            }
        }
        if remaining.len() < route_count {
            self.info.extend(fragment.info);
            self.tags.extend(fragment.tags);
            for (kind, components) in fragment.components {
                self.components.entry(kind).or_default().extend(components);
            }
        }
        remaining
    }

    fn add_operation(&mut self, template: String, route: &ServedRoute, mut operation: ApiOperation) {
        let is_token_optional = operation.security.iter().any(SecurityRequirement::is_empty);
        if let Some(rule) = route.token.filter(|rule| rule.is_required || is_token_optional) {
            operation.security.push(security_requirement(HEADER_SCHEME));
            operation.security.extend(rule.allows_query.then(|| security_requirement(QUERY_SCHEME)));
            operation.security.extend(rule.allows_anonymous.then(SecurityRequirement::default));
        }
        if operation.security.is_empty() || is_token_optional {
            operation.responses.remove("401");
        }
        self.paths.entry(template).or_default().insert(route.method.to_ascii_lowercase(), operation);
    }

    fn remove_unused_security_schemes(&mut self) {
        let operations = self.paths.values().flat_map(SortedMembers::values);
        let requirements: Vec<_> = operations.flat_map(|operation| &operation.security).collect();
        if let Some(schemes) = self.components.get_mut("securitySchemes") {
            schemes.retain(|name, _| requirements.iter().any(|requirement| requirement.contains_key(name)));
        }
    }
}

fn security_requirement(scheme: &str) -> SecurityRequirement {
    SecurityRequirement::from([(scheme.to_owned(), Vec::new())])
}
