//! Requests from pages of other origins, as they reach the relay directly and through a sign-on proxy.

use serde_json::json;

use crate::fixture::*;
use crate::support::*;

type Headers = &'static [(&'static str, &'static str)];

const HOST: (&str, &str) = ("Host", "relay.example");
const OWN: (&str, &str) = ("Origin", "https://relay.example");
const OTHER: (&str, &str) = ("Origin", "https://relay.example:8443");
const COOKIE: (&str, &str) = ("Cookie", "_oauth2_proxy=session");
const BROWSER: (&str, &str) = ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64)");
const LANGUAGE: (&str, &str) = ("Accept-Language", "en-US,en;q=0.9");
const ELECTRON: (&str, &str) = ("User-Agent", "Mozilla/5.0 (X11) desk/1.0 Chrome/140.0 Electron/38.0.0 Safari/537.36");
const SAME_SITE: (&str, &str) = ("Sec-Fetch-Site", "same-site");
const TYPED: (&str, &str) = ("Sec-Fetch-Site", "none");

/// Every route of the three protocols and the gateway that needs a token.
const ROUTES: &[&str] = &[
    "GET /events",
    "POST /events",
    "GET /.well-known/aep",
    "GET /stream",
    "GET /socket",
    "GET /history",
    "GET /connections",
    "GET /metrics",
    "GET /aep/events",
    "POST /aep/events",
    "GET /aep/api/stats",
    "GET /aep/api/pending",
    "GET /aep/api/subscriptions",
    "DELETE /aep/api/subscriptions/x",
    "GET /aep/api/dlq",
    "POST /aep/api/dlq/x/redrive",
    "DELETE /aep/api/dlq/x",
    "GET /devices/socket",
    "GET /api/devices",
    "POST /api/devices",
    "PUT /api/devices/push-token",
    "PATCH /api/devices/x",
    "DELETE /api/devices/x",
    "POST /api/logout",
];

fn start_relay_with_all_protocols(settings: &str) -> AuthRelay {
    AuthRelay::start(&format!("{settings}\nsessions = true\ndevices = true\n{HS256}devices = true"))
}

/// Returns a new JWT that may do everything.
fn user_token() -> String {
    let grants = json!({"read": true, "publish": true, "command": true, "inspect": true, "tenant": true});
    signed_token(json!({"aep": grants, "jti": unix_time_seconds().to_string()}))
}

/// Sends a request with exactly these headers, and [`HOST`] unless they have a `Host`. An empty token sends none.
fn send_request_with_headers(mut http: Http, token: &str, line: &str, headers: &[(&str, &str)]) -> Http {
    let bearer = format!("Bearer {token}");
    let mut headers = headers.to_vec();
    headers.extend(headers.iter().all(|(name, _)| *name != "Host").then_some(HOST));
    headers.extend((!token.is_empty()).then_some(("Authorization", &*bearer)));
    if line.contains("/socket") {
        headers.extend_from_slice(UPGRADE);
    }
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    http.send(format!("{line} HTTP/1.1\r\n{headers}Content-Length: 0\r\n\r\n"));
    http
}

fn request_status(server: &AuthRelay, token: &str, line: &str, headers: &[(&str, &str)]) -> u16 {
    send_request_with_headers(Http::connect(&server.relay), token, line, headers).read_response_head().status
}

#[test]
fn no_route_accepts_the_token_that_a_proxy_adds_for_another_origin() {
    let server = start_relay_with_all_protocols("");
    let foreign: [Headers; 4] = [
        &[OTHER, COOKIE, BROWSER],
        &[("Origin", "null"), COOKIE, BROWSER],
        &[OTHER, COOKIE, SAME_SITE, ("Sec-Fetch-Mode", "cors")],
        // A form or an image, through a proxy that removes its cookie.
        &[SAME_SITE, ("Sec-Fetch-Mode", "no-cors")],
    ];
    for line in ROUTES {
        let token = user_token();
        for headers in foreign {
            assert_eq!(request_status(&server, &token, line, headers), 403, "{line} {headers:?}");
            let guess = format!("{line}?access_token=guess&page_key=guess");
            assert!(matches!(request_status(&server, &token, &guess, headers), 401 | 403), "{guess} {headers:?}");
        }
        assert_eq!(request_status(&server, "", line, &[]), 401, "{line} exists and needs a token");
        assert!(!matches!(request_status(&server, &token, line, &[OWN, COOKIE]), 401 | 403), "{line}");
    }
    let get = |line| {
        send_request_with_headers(Http::connect(&server.relay), &user_token(), line, &[OTHER, COOKIE]).read_response()
    };
    let refusal = get("GET /history").expect_error(403, "forbidden-origin");
    assert!(refusal["detail"].as_str().unwrap().contains("AEP_ORIGINS"), "{refusal}");
    let health = get("GET /healthz");
    assert_eq!((health.json(), health.header("aep-page-key")), (json!({"ok": true}), None));
}

#[test]
fn a_websocket_accepts_a_header_token_only_from_non_browsers_and_same_origin_pages() {
    let server = start_relay_with_all_protocols("");
    let token = user_token();
    let cases: [(Headers, u16); 26] = [
        (&[], 101),
        (&[OTHER], 101),
        (&[("Origin", "app://desktop"), BROWSER], 101),
        (&[OWN, COOKIE, BROWSER], 101),
        (&[OWN, COOKIE, BROWSER, ("Host", "Relay.example:443")], 101),
        (&[OWN, COOKIE, BROWSER, ("Host", "127.0.0.1:8787"), ("X-Forwarded-Host", "relay.example, inner")], 101),
        (&[OTHER, COOKIE, BROWSER, ("Sec-Fetch-Site", "same-origin")], 101),
        (&[OTHER, COOKIE, BROWSER, ("X-Forwarded-Host", "relay.example:8443")], 101),
        (&[OTHER, COOKIE, BROWSER, ("Host", "relay.example:8443"), ("X-Forwarded-Host", "relay.example")], 101),
        (&[OWN, COOKIE, BROWSER, ("X-Forwarded-Host", "relay.example:8443")], 403),
        (&[OTHER, BROWSER], 403),
        (&[OTHER, SAME_SITE], 403),
        (&[("Origin", "null"), BROWSER], 403),
        (&[("Origin", "file://"), COOKIE, BROWSER], 403),
        (&[("Origin", "https://relay.example.test"), COOKIE, BROWSER], 403),
        (&[OWN, COOKIE, BROWSER, ("Host", "relay.example:8443")], 403),
        (&[("Origin", "http://relay.example"), COOKIE, BROWSER, ("X-Forwarded-Proto", "https")], 403),
        // Python's websocket-client, behind a proxy that drops the port from `Host`.
        (&[OTHER, COOKIE], 101),
        // A browser whose user has replaced its user agent.
        (&[OTHER, COOKIE, LANGUAGE, ("User-Agent", "private")], 403),
        (&[("Origin", "http://localhost:5173"), ELECTRON, LANGUAGE], 101),
        (&[("Origin", "http://127.0.0.1"), ELECTRON, ("Sec-Fetch-Site", "cross-site")], 101),
        (&[("Origin", "http://localhost:5173"), ELECTRON, COOKIE], 403),
        (&[("Origin", "http://localhost:5173"), BROWSER], 403),
        (&[("Origin", "http://localhost.other.example"), ELECTRON], 403),
        (&[("Origin", "null"), ELECTRON], 403),
        (&[OTHER, ELECTRON], 403),
    ];
    for (headers, expected) in cases {
        for line in ["GET /socket", "GET /devices/socket"] {
            let headers = [headers, &[("X-Client-Type", "desktop")]].concat();
            assert_eq!(request_status(&server, &token, line, &headers), expected, "{line} {headers:?}");
        }
    }
}

#[test]
fn a_page_of_another_origin_gets_the_grants_of_its_own_token() {
    let server = start_relay_with_all_protocols("");
    let user = user_token();
    let fetch = [OTHER, BROWSER, SAME_SITE, ("Sec-Fetch-Mode", "cors")];
    for line in ROUTES.iter().filter(|line| !line.contains("/socket")) {
        assert!(!matches!(request_status(&server, &user_token(), line, &fetch), 401 | 403), "{line}");
    }
    let reader = token_with_grants(json!({"read": true}));
    // The browser sends the cookie with or without a proxy that turns it into a header.
    for added in ["", &user] {
        for (path, expected) in [("/socket", 101), ("/devices/socket", 101), ("/stream", 200), ("/metrics", 403)] {
            let line = format!("GET {path}?access_token={reader}");
            let headers = [OTHER, COOKIE, BROWSER, ("X-Client-Type", "desktop")];
            assert_eq!(request_status(&server, added, &line, &headers), expected, "{path}");
        }
    }
}

#[test]
fn the_page_key_identifies_the_relays_own_page_if_a_proxy_rewrites_the_host() {
    let server = start_relay_with_all_protocols("");
    let token = user_token();
    let health =
        send_request_with_headers(Http::connect(&server.relay), &token, "GET /healthz", &[COOKIE]).read_response();
    assert_eq!(health.header("access-control-expose-headers"), None);
    let line = format!("GET /socket?page_key={}", health.header("aep-page-key").unwrap());
    let headers = [OWN, COOKIE, BROWSER, ("Host", "127.0.0.1:8787")];
    assert_eq!(request_status(&server, &token, "GET /socket", &headers), 403);
    assert_eq!(request_status(&server, &token, &line, &headers), 101);
    assert_eq!(
        request_status(&server, &signed_token(json!({"sub": "bob"})), &line, &headers),
        403,
        "the key is another user's"
    );
}

#[test]
fn cross_site_navigation_may_open_history_but_not_an_iframe_or_a_session_stream() {
    let server = start_relay_with_all_protocols("");
    let token = user_token();
    let open = |line, destination| {
        let headers = [COOKIE, SAME_SITE, ("Sec-Fetch-Mode", "navigate"), ("Sec-Fetch-Dest", destination)];
        request_status(&server, &token, line, &headers)
    };
    assert_eq!([open("GET /history", "document"), open("GET /history", "iframe")], [200, 403]);
    assert_eq!([open("GET /aep/events", "document"), open("POST /api/logout", "document")], [403, 403]);
}

#[test]
fn an_image_or_a_prefetch_cannot_open_a_session_stream() {
    let server = start_relay_with_all_protocols("");
    let token = user_token();
    // Over plain HTTP, a browser sends neither `Sec-Fetch-Site` nor `Origin` with these requests.
    let cases: [(Headers, u16); 12] = [
        (&[COOKIE, BROWSER, LANGUAGE], 403),
        (&[COOKIE, BROWSER, ("Accept-Language", "")], 403),
        (&[COOKIE, BROWSER, ("Accept-Language", "*")], 403),
        // Workers that imitate a browser's user agent, the second with Node's `fetch`.
        (&[COOKIE, BROWSER], 200),
        (&[COOKIE, BROWSER, ("Accept-Language", "*"), ("Sec-Fetch-Mode", "cors")], 200),
        (&[COOKIE, BROWSER, ("Referer", "http://relay.example:3000/")], 403),
        (&[COOKIE, BROWSER, ("Referer", "http://other.example/http://relay.example/")], 403),
        (&[COOKIE, BROWSER, ("Referer", "http://relay.example/app/?a=b")], 200),
        (&[COOKIE, BROWSER, TYPED, ("Sec-Purpose", "prefetch")], 403),
        (&[COOKIE, BROWSER, TYPED], 200),
        (&[COOKIE], 200),
        (&[BROWSER], 200),
    ];
    for (index, (headers, expected)) in cases.into_iter().enumerate() {
        let line = format!("GET /aep/events?session_id=s{index}");
        assert_eq!(request_status(&server, &token, &line, headers), expected, "{headers:?}");
        assert_eq!(request_status(&server, &token, "GET /history", headers), 200, "{headers:?}");
    }
}

#[test]
fn a_page_can_post_json_through_a_plain_http_proxy_that_reports_no_port() {
    let server = start_relay_with_all_protocols("");
    let token = user_token();
    let cases = [
        ("http://relay.example:8080", "application/json; charset=utf-8", false),
        ("http://relay.example:8080", "application/x-ndjson", false),
        ("http://relay.example:8080", "text/plain; application/json", true),
        ("http://relay.example:8080", "application/json, text/plain", true),
        ("http://other.example:8080", "application/json", true),
    ];
    for (origin, kind, is_refused) in cases {
        let headers = [("Origin", origin), ("Content-Type", kind), COOKIE, BROWSER];
        assert_eq!(request_status(&server, &token, "POST /events", &headers) == 403, is_refused, "{origin} {kind}");
    }
}

#[test]
fn an_origin_list_blocks_a_cross_site_session_stream_request_that_has_no_cookie() {
    let server = start_relay_with_all_protocols("origins = 'https://relay.example'");
    let token = user_token();
    let open = |headers: &[(&str, &str)]| request_status(&server, &token, "GET /aep/events?session_id=s", headers);
    assert_eq!(open(&[OTHER, BROWSER, SAME_SITE, ("Sec-Fetch-Mode", "cors")]), 403);
    assert_eq!(open(&[OTHER]), 200, "a program may send any origin");
}

#[test]
fn listed_origins_and_relays_without_a_token_ignore_where_a_header_comes_from() {
    let server = start_relay_with_all_protocols("origins = 'https://relay.example:8443'");
    let token = user_token();
    assert_eq!(request_status(&server, &token, "GET /socket", &[OTHER, COOKIE, BROWSER]), 101);
    assert_eq!(request_status(&server, &token, "GET /history", &[("Origin", "https://unlisted.example"), COOKIE]), 403);
    let open = AuthRelay::start("origins = '*'\nhosts = 'relay.example'");
    assert_eq!(request_status(&open, "added", "GET /socket", &[OTHER, COOKIE, BROWSER]), 101);
}

#[test]
fn the_shared_and_admin_tokens_are_refused_in_headers_of_cross_origin_requests() {
    let server = AuthRelay::start("admin = 0\ntoken-file = 'DIR/one'\nadmin-token-file = 'DIR/two'");
    assert_eq!(request_status(&server, "secret-one", "GET /socket", &[OTHER, COOKIE, BROWSER]), 403);
    assert_eq!(request_status(&server, "added", "GET /socket?access_token=secret-one", &[OTHER, COOKIE, BROWSER]), 101);

    let local = ("Host", "localhost");
    let ask = |line, headers: &[(&str, &str)]| {
        send_request_with_headers(
            Http::connect_to(server.relay.admin_address()),
            "secret-two",
            line,
            &[headers, &[local]].concat(),
        )
        .read_response_head()
        .status
    };
    assert_eq!(ask("GET /state", &[("Origin", "http://localhost"), COOKIE, ("Sec-Fetch-Site", "same-origin")]), 200);
    for line in ["GET /state", "GET /tail", "GET /metrics", "GET /accounts", "POST /drain", "DELETE /tokens/x"] {
        assert_eq!(ask(line, &[("Origin", "http://localhost:3000")]), 403, "{line}");
        assert_eq!(ask(line, &[COOKIE, SAME_SITE, ("Sec-Fetch-Mode", "no-cors")]), 403, "{line}");
    }
}
