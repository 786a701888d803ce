//! Access to the watch page, and its response headers. `tests/web/watch/mod.rs` tests its content in a browser.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use crate::support::*;

/// The `Accept` header of a browser's navigation request.
const ACCEPT: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

#[track_caller]
fn request_without_token(relay: &Relay, method: &str, path: &str, fields: &[(&str, &str)]) -> Response {
    let mut http = Http::connect(relay);
    http.send(request_bytes(method, path, fields, b""));
    if method == "HEAD" { http.read_response_to_head_request() } else { http.read_response() }
}

#[test]
fn page_is_served_to_clients_that_accept_html_and_others_get_404() {
    let relay = Relay::start_default();
    for accept in [ACCEPT, "TEXT/HTML", "application/json, text/html;level=1"] {
        assert_eq!(request_without_token(&relay, "GET", "/", &[("Accept", accept)]).status, 200, "{accept}");
    }
    for accept in ["*/*", "text/*", "application/json", "text/html;q=0", "text/htmlx", ""] {
        let refusal = request_without_token(&relay, "GET", "/", &[("Accept", accept)]);
        assert_eq!((refusal.status, refusal.json()["error"].as_str()), (404, Some("not-found")), "{accept}");
    }
    for (method, path) in [("POST", "/"), ("OPTIONS", "/"), ("GET", "/watch.js"), ("GET", "/index.html")] {
        assert_eq!(request_without_token(&relay, method, path, &[("Accept", ACCEPT)]).status, 404, "{method} {path}");
    }
    assert_eq!(request_without_token(&relay, "GET", "/", &[]).status, 404);
}

#[test]
fn disabled_page_is_not_served() {
    let relay = Relay::start(|options| {
        options.env("AEP_PAGE", "off");
    });
    let refusal = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    assert_eq!((refusal.status, refusal.text()), (404, request_without_token(&relay, "GET", "/nowhere", &[]).text()));
    assert_eq!(request_without_token(&relay, "GET", "/client.js", &[]).status, 404);
    assert_eq!(request_without_token(&relay, "GET", "/answers.js", &[]).status, 404);
}

#[test]
fn page_needs_an_allowed_host_but_no_token() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_HOSTS", "relay.internal");
    });
    assert_eq!(request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT)]).status, 200);
    let foreign = b"GET / HTTP/1.1\r\nHost: evil.test\r\nAccept: text/html\r\n\r\n";
    assert_eq!(Http::send_on_new_connection(&relay, foreign).1.status, 421);
}

#[test]
fn unchanged_page_is_not_sent_again() {
    let relay = Relay::start_default();
    let page = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    let head = request_without_token(&relay, "HEAD", "/", &[("Accept", ACCEPT)]);
    assert_eq!((head.status, &head.fields), (200, &page.fields));
    for (name, value) in [
        ("content-type", "text/html; charset=utf-8"),
        ("cache-control", "no-cache"),
        ("vary", "Accept"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
    ] {
        assert_eq!(page.header(name), Some(value), "{name}");
    }
    let etag = page.header("etag").expect("a tag");
    for known in [etag.to_owned(), format!("\"other\", W/{etag}")] {
        let again = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT), ("If-None-Match", &known)]);
        assert_eq!((again.status, again.header("etag"), again.body.len()), (304, Some(etag), 0), "{known}");
    }
    let changed = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT), ("If-None-Match", "\"other\"")]);
    assert_eq!(changed.body, page.body);
}

#[test]
fn the_client_module_needs_no_token_and_is_the_one_in_the_page() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let client = request_without_token(&relay, "GET", "/client.js?v=1", &[("Origin", "https://dashboard.test")]);
    assert_eq!((client.status, client.header("content-type")), (200, Some("text/javascript; charset=utf-8")));
    assert_eq!(client.header("access-control-allow-origin"), Some("*"));
    let text = client.text();
    let (declarations, exports) = text.split_once("\nexport ").expect("exports");
    assert_eq!(exports, "{ RelayClient, RelayError };\n");
    // The page leaves out the lines that hold only a comment.
    let page = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT)]).text();
    let code = |text: &str| -> String {
        let is_comment = |line: &&str| ["//", "*"].iter().any(|start| line.starts_with(start));
        let is_doc = |line: &&str| *line == "/**" || (line.starts_with("/**") && line.ends_with("*/"));
        text.lines().map(str::trim).filter(|line| !is_comment(line) && !is_doc(line)).collect()
    };
    assert!(code(text_between(&page, "<script type=\"module\">", "</script>")).starts_with(&code(declarations)));
    let again =
        request_without_token(&relay, "GET", "/client.js", &[("If-None-Match", client.header("etag").expect("a tag"))]);
    assert_eq!((again.status, again.body.len()), (304, 0));
}

#[test]
fn the_answers_module_needs_no_token_and_imports_only_the_client() {
    let relay = Relay::start(|options| _ = options.token("sesame"));
    let module = request_without_token(&relay, "GET", "/answers.js", &[("Origin", "https://chat.test")]);
    assert_eq!((module.status, module.header("content-type")), (200, Some("text/javascript; charset=utf-8")));
    assert_eq!(module.header("access-control-allow-origin"), Some("*"));

    let text = module.text();
    let imports: Vec<_> = text.lines().filter(|line| line.starts_with("import ")).collect();
    assert_eq!(imports, [r#"import { RelayError } from "./client.js";"#]);
    let tag = module.header("etag").expect("a tag");
    assert_eq!(request_without_token(&relay, "GET", "/answers.js", &[("If-None-Match", tag)]).status, 304);
}

/// Returns the text between two markers, each of which must occur exactly once.
#[track_caller]
fn text_between<'a>(text: &'a str, before: &str, behind: &str) -> &'a str {
    assert_eq!((text.matches(before).count(), text.matches(behind).count()), (1, 1), "{before} and {behind}");
    text.split_once(before).unwrap().1.split_once(behind).unwrap().0
}

#[test]
fn content_security_policy_allows_exactly_the_page_content() {
    let relay = Relay::start_default();
    let page = request_without_token(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    let html = page.text();
    let hash = |text: &str| format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text)));
    let script = hash(text_between(&html, "<script type=\"module\">", "</script>"));
    let style = hash(text_between(&html, "<style>", "</style>"));
    let policy = page.header("content-security-policy").expect("a policy");
    assert_eq!(
        policy,
        format!(
            "default-src 'none'; script-src {script}; style-src {style}; connect-src 'self'; img-src data:; \
             frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
        )
    );
    let (markup, _) = html.split_once("<script").unwrap();
    let names = markup.split([' ', '\n']).filter_map(|word| word.split_once('=')).map(|(name, _)| name);
    let inline: Vec<&str> = names.filter(|name| *name == "style" || name.starts_with("on")).collect();
    assert!(inline.is_empty(), "the policy would stop {inline:?}");
    assert!(html.len() <= 320 << 10, "{} bytes", html.len());
}
