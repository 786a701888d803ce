//! The watch page as an answer: who gets it, and what it says of itself. What is on it is tried in a browser
//! (`tests/interop/watch.rs`).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use crate::support::*;

/// What browsers send when somebody opens an address.
const ACCEPT: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

/// The answer to a request that bears no token.
#[track_caller]
fn answer(relay: &Relay, method: &str, path: &str, fields: &[(&str, &str)]) -> Response {
    let mut http = Http::connect(relay);
    http.send(request(method, path, fields, b""));
    if method == "HEAD" { http.response_to_head() } else { http.response() }
}

#[test]
fn whoever_names_html_gets_the_page_and_all_others_a_404() {
    let relay = Relay::plain();
    for accept in [ACCEPT, "TEXT/HTML", "application/json, text/html;level=1"] {
        assert_eq!(answer(&relay, "GET", "/", &[("Accept", accept)]).status, 200, "{accept}");
    }
    for accept in ["*/*", "text/*", "application/json", "text/html;q=0", "text/htmlx", ""] {
        let refusal = answer(&relay, "GET", "/", &[("Accept", accept)]);
        assert_eq!((refusal.status, refusal.json()["error"].as_str()), (404, Some("not-found")), "{accept}");
    }
    for (method, path) in [("POST", "/"), ("OPTIONS", "/"), ("GET", "/watch.js"), ("GET", "/index.html")] {
        assert_eq!(answer(&relay, method, path, &[("Accept", ACCEPT)]).status, 404, "{method} {path}");
    }
    assert_eq!(answer(&relay, "GET", "/", &[]).status, 404);
}

#[test]
fn with_the_page_off_there_is_none() {
    let relay = Relay::start(|options| {
        options.env("AEP_PAGE", "off");
    });
    let refusal = answer(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    assert_eq!((refusal.status, refusal.text()), (404, answer(&relay, "GET", "/nowhere", &[]).text()));
    assert_eq!(answer(&relay, "GET", "/client.js", &[]).status, 404);
}

#[test]
fn the_page_needs_no_token_but_its_host() {
    let relay = Relay::start(|options| {
        options.token("sesame").env("AEP_HOSTS", "relay.test");
    });
    assert_eq!(answer(&relay, "GET", "/", &[("Accept", ACCEPT)]).status, 200);
    let foreign = b"GET / HTTP/1.1\r\nHost: evil.test\r\nAccept: text/html\r\n\r\n";
    assert_eq!(Http::exchange(&relay, foreign).1.status, 421);
}

#[test]
fn the_page_is_sent_once_as_long_as_it_stays_the_same() {
    let relay = Relay::plain();
    let page = answer(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    let head = answer(&relay, "HEAD", "/", &[("Accept", ACCEPT)]);
    assert_eq!((head.status, &head.fields), (200, &page.fields));
    for (name, value) in [
        ("content-type", "text/html; charset=utf-8"),
        ("cache-control", "no-cache"),
        ("vary", "Accept"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
    ] {
        assert_eq!(page.field(name), Some(value), "{name}");
    }
    let etag = page.field("etag").expect("a tag");
    for known in [etag.to_owned(), format!("\"other\", W/{etag}")] {
        let again = answer(&relay, "GET", "/", &[("Accept", ACCEPT), ("If-None-Match", &known)]);
        assert_eq!((again.status, again.field("etag"), again.body.len()), (304, Some(etag), 0), "{known}");
    }
    let changed = answer(&relay, "GET", "/", &[("Accept", ACCEPT), ("If-None-Match", "\"other\"")]);
    assert_eq!(changed.body, page.body);
}

#[test]
fn the_client_module_needs_no_token_and_is_the_one_in_the_page() {
    let relay = Relay::start(|options| {
        options.token("sesame");
    });
    let client = answer(&relay, "GET", "/client.js?v=1", &[("Origin", "https://dashboard.test")]);
    assert_eq!((client.status, client.field("content-type")), (200, Some("text/javascript; charset=utf-8")));
    assert_eq!(client.field("access-control-allow-origin"), Some("*"));
    assert!(client.text().contains("export class RelayClient"));
    // The page leaves out the lines that hold only a comment.
    let page = answer(&relay, "GET", "/", &[("Accept", ACCEPT)]).text();
    let code = |text: &str| -> String {
        let is_comment = |line: &&str| ["//", "*"].iter().any(|start| line.starts_with(start));
        let is_doc = |line: &&str| *line == "/**" || (line.starts_with("/**") && line.ends_with("*/"));
        text.lines().map(str::trim).filter(|line| !is_comment(line) && !is_doc(line)).collect()
    };
    assert!(code(between(&page, "<script type=\"module\">", "</script>")).starts_with(&code(&client.text())));
    let again = answer(&relay, "GET", "/client.js", &[("If-None-Match", client.field("etag").expect("a tag"))]);
    assert_eq!((again.status, again.body.len()), (304, 0));
}

/// What stands between these two, which occur once.
#[track_caller]
fn between<'a>(text: &'a str, before: &str, behind: &str) -> &'a str {
    assert_eq!((text.matches(before).count(), text.matches(behind).count()), (1, 1), "{before} and {behind}");
    text.split_once(before).unwrap().1.split_once(behind).unwrap().0
}

#[test]
fn the_policy_allows_exactly_what_is_on_the_page() {
    let relay = Relay::plain();
    let page = answer(&relay, "GET", "/", &[("Accept", ACCEPT)]);
    let html = page.text();
    let hash = |text: &str| format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text)));
    let script = hash(between(&html, "<script type=\"module\">", "</script>"));
    let style = hash(between(&html, "<style>", "</style>"));
    let policy = page.field("content-security-policy").expect("a policy");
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
    assert!(html.len() <= 177 << 10, "{} bytes", html.len());
}
