//! Route tables, which map a path and a method to an endpoint and its authentication requirement.
//!
//! Paths are matched byte for byte, and methods are case-sensitive. A pattern may have one variable segment, written
//! `{}`, which the handler must percent-decode. The first matching row wins, so list `/a/b` before `/a/{}`.

use crate::ops::metrics;

/// A row of a route table, with endpoints of type `E`.
#[derive(Debug)]
pub(crate) struct Path<E: 'static> {
    /// The path, with at most one `{}`.
    pub(crate) pattern: &'static str,
    /// The metric label of the responses.
    pub label: metrics::Endpoint,
    /// The supported methods, except `OPTIONS`.
    pub(crate) methods: &'static [(&'static str, Auth, E)],
}

/// A route's authentication requirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Auth {
    /// No token is required.
    Open,
    /// The token is required if one is configured (401 without it).
    Token,
    /// Like `Token`, but `[auth.anonymous]` admits a request that presents none.
    TokenOrAnonymous,
    /// The token is required. If none is configured, every request gets 403.
    TokenOrForbidden,
    /// The protocol authenticates the client itself.
    Own,
}

/// The result of looking up a known path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Match<'a, E> {
    /// The variable segment, which is never empty.
    pub segment: Option<&'a str>,
    /// The route for the request's method.
    pub route: Route<E>,
}

/// How a path handles a method.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route<E> {
    /// Pass the request to this endpoint.
    To(Auth, E),
    /// An `OPTIONS` request. Holds the `Allow` header's value.
    Preflight(String),
    /// Status 405. Holds the `Allow` header's value.
    NotAllowed(String),
}

/// Returns `None` if `path` does not match. Otherwise returns the variable segment, if the pattern has one.
#[inline]
pub(crate) fn match_pattern<'a>(pattern: &str, path: &'a str) -> Option<Option<&'a str>> {
    // Most rows differ from the path within a few bytes, so compare before searching for `{}`.
    let same = pattern.bytes().zip(path.bytes()).take_while(|&(own, other)| own == other && own != b'{').count();
    let Some(after) = pattern.get(same..)?.strip_prefix("{}") else {
        return (same == pattern.len() && same == path.len()).then_some(None);
    };
    let segment = path.get(same..)?.strip_suffix(after)?;
    (!segment.is_empty() && !segment.contains('/')).then_some(Some(segment))
}

impl<E: Copy> Path<E> {
    fn route_for_method(&self, method: &str) -> Route<E> {
        if method == "OPTIONS" {
            return Route::Preflight(self.allow_header());
        }
        let found = self.methods.iter().find(|(name, ..)| *name == method);
        found.map_or_else(|| Route::NotAllowed(self.allow_header()), |&(_, auth, endpoint)| Route::To(auth, endpoint))
    }

    fn allow_header(&self) -> String {
        let served = self.methods.iter().map(|(name, ..)| *name);
        served.chain(std::iter::once("OPTIONS")).collect::<Vec<_>>().join(", ")
    }
}

/// Looks up a path and a method. Returns `None` for an unknown path.
#[must_use]
pub(crate) fn find<'a, E: Copy>(paths: &'static [Path<E>], path: &'a str, method: &str) -> Option<Match<'a, E>> {
    paths.iter().find_map(|known| {
        Some(Match { segment: match_pattern(known.pattern, path)?, route: known.route_for_method(method) })
    })
}

/// Returns a path's metric label, or `None` for an unknown path.
#[must_use]
pub(crate) fn metric_label<E: Copy>(paths: &'static [Path<E>], path: &str) -> Option<metrics::Endpoint> {
    paths.iter().find(|known| match_pattern(known.pattern, path).is_some()).map(|known| known.label)
}

impl<'a, E> Match<'a, E> {
    /// Converts the endpoint to another type.
    pub(crate) fn map<F>(self, convert: impl FnOnce(E) -> F) -> Match<'a, F> {
        let route = match self.route {
            Route::To(auth, endpoint) => Route::To(auth, convert(endpoint)),
            Route::Preflight(allow) => Route::Preflight(allow),
            Route::NotAllowed(allow) => Route::NotAllowed(allow),
        };
        Match { segment: self.segment, route }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATHS: &[Path<u8>] = &[
        Path { pattern: "/a/b", label: metrics::Endpoint::Events, methods: &[("GET", Auth::Open, 1)] },
        Path {
            pattern: "/a/{}",
            label: metrics::Endpoint::Stream,
            methods: &[("GET", Auth::Token, 2), ("DELETE", Auth::TokenOrForbidden, 3)],
        },
        Path { pattern: "/a/{}/c", label: metrics::Endpoint::Socket, methods: &[("POST", Auth::Own, 4)] },
    ];

    fn resolve_route(path: &str, method: &str) -> Option<(Option<String>, Auth, u8)> {
        match find(PATHS, path, method)? {
            Match { segment, route: Route::To(auth, endpoint) } => Some((segment.map(str::to_owned), auth, endpoint)),
            _ => None,
        }
    }

    #[test]
    fn first_matching_route_wins() {
        assert_eq!(resolve_route("/a/b", "GET"), Some((None, Auth::Open, 1)));
        assert_eq!(resolve_route("/a/x", "GET"), Some((Some("x".to_owned()), Auth::Token, 2)));
        assert_eq!(resolve_route("/a/x", "DELETE"), Some((Some("x".to_owned()), Auth::TokenOrForbidden, 3)));
        assert_eq!(resolve_route("/a/b/c", "POST"), Some((Some("b".to_owned()), Auth::Own, 4)));
    }

    #[test]
    fn variable_segment_matches_one_undecoded_segment() {
        assert_eq!(resolve_route("/a/%2Fx%20", "GET"), Some((Some("%2Fx%20".to_owned()), Auth::Token, 2)));
        for path in ["/a/", "/a/x/", "/a/x/y", "/a//c", "/A/x", "/a", "", "/a/x/c/"] {
            assert_eq!(find(PATHS, path, "GET"), None, "{path}");
            assert_eq!(metric_label(PATHS, path), None, "{path}");
        }
    }

    #[test]
    fn allow_header_lists_exactly_the_served_methods() {
        let route = |path, method| find(PATHS, path, method).map(|found| found.route);
        assert_eq!(route("/a/x", "OPTIONS"), Some(Route::Preflight("GET, DELETE, OPTIONS".to_owned())));
        assert_eq!(route("/a/x", "get"), Some(Route::NotAllowed("GET, DELETE, OPTIONS".to_owned())));
        assert_eq!(route("/a/b", "POST"), Some(Route::NotAllowed("GET, OPTIONS".to_owned())));
    }

    #[test]
    fn each_path_has_its_metric_label() {
        assert_eq!(metric_label(PATHS, "/a/b"), Some(metrics::Endpoint::Events));
        assert_eq!(metric_label(PATHS, "/a/x/c"), Some(metrics::Endpoint::Socket));
    }

    #[test]
    fn mapping_an_endpoint_keeps_segment_and_auth() {
        let found = find(PATHS, "/a/x", "GET").unwrap().map(|endpoint| u32::from(endpoint) + 100);
        assert_eq!(found, Match { segment: Some("x"), route: Route::To(Auth::Token, 102) });
    }
}
