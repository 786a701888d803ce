//! Serves the watch page at `/` and the browser client at `/client.js`. Neither holds data, so neither needs a token.
//!
//! The page is one response with its markup, style and script. Its Content Security Policy names the hashes of exactly
//! that style and script, so nothing else runs on the page, whatever an event contains.

use std::borrow::Cow;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use super::routes::OwnEndpoint;
use crate::engine::service::Response;
use crate::ops::metrics;
use crate::protocol::routes::{Auth, Path};
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

/// The page's routes. They apply only to a request that [`is_page_or_script_request`] accepts.
pub(super) const PATHS: &[Path<OwnEndpoint>] = &[public_page_route("/"), public_page_route(CLIENT_PATH)];

const CLIENT_PATH: &str = "/client.js";
const CLIENT_SOURCE: &str = include_str!("client.js");
/// The page's own files, which follow the client in one JavaScript module.
const SCRIPT: &str = concat!(
    include_str!("script/text.js"),
    include_str!("script/event.js"),
    include_str!("script/token.js"),
    include_str!("script/elements.js"),
    include_str!("script/words.js"),
    include_str!("script/basics.js"),
    include_str!("script/search.js"),
    include_str!("script/questions.js"),
    include_str!("script/activity.js"),
    include_str!("script/sessions.js"),
    include_str!("script/notify.js"),
    include_str!("script/store.js"),
    include_str!("script/list.js"),
    include_str!("script/timeline.js"),
    include_str!("script/channel.js"),
    include_str!("script/request.js"),
    include_str!("script/prompt.js"),
    include_str!("script/fields.js"),
    include_str!("script/card.js"),
    include_str!("script/inbox.js"),
    include_str!("script/commands.js"),
    include_str!("script/view.js"),
    include_str!("script/loader.js"),
    include_str!("script/preview.js"),
    include_str!("script/reader.js"),
    include_str!("script/closed.js"),
    include_str!("script/follow.js"),
    include_str!("script/controls.js"),
);
/// The page's style, starting with the rules that it shares with the admin page.
const STYLE: &str = concat!(include_str!("look.css"), include_str!("watch.css"));

static PAGE: LazyLock<BrowserFile> = LazyLock::new(|| {
    let script = without_comment_lines(CLIENT_SOURCE) + &without_comment_lines(SCRIPT);
    let html = include_str!("watch.html").replacen("/*style*/", STYLE, 1).replacen("/*script*/", &script, 1);
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; \
         frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
        sha256_base64(&script),
        sha256_base64(STYLE)
    );
    let headers = vec![
        ("content-security-policy", policy),
        ("referrer-policy", "no-referrer".to_owned()),
        ("vary", "Accept".to_owned()),
    ];
    BrowserFile::new("text/html; charset=utf-8", html, headers)
});
static CLIENT: LazyLock<BrowserFile> =
    LazyLock::new(|| BrowserFile::new("text/javascript; charset=utf-8", CLIENT_SOURCE.to_owned(), Vec::new()));

const fn public_page_route(pattern: &'static str) -> Path<OwnEndpoint> {
    let methods = &[("GET", Auth::Open, OwnEndpoint::Page), ("HEAD", Auth::Open, OwnEndpoint::Page)];
    Path { pattern, label: metrics::Endpoint::Page, methods }
}

/// Removes the lines of JavaScript that hold only a comment, which keeps a page small.
pub(crate) fn without_comment_lines(script: &str) -> String {
    let mut is_in_block = false;
    let is_code = |line: &&str| {
        let line = line.trim();
        let was_in_block = is_in_block;
        is_in_block = if was_in_block { !line.ends_with("*/") } else { line == "/**" };
        !was_in_block && !is_in_block && !is_comment(line)
    };
    script.split_inclusive('\n').filter(is_code).collect()
}

/// Returns whether a line of JavaScript holds only a comment.
fn is_comment(line: &str) -> bool {
    let after_block = line.strip_prefix("/** ").and_then(|rest| rest.split_once("*/"));
    line.starts_with("// ") || after_block.is_some_and(|(_, code)| code.is_empty())
}

/// A fixed response that browsers cache and revalidate.
struct BrowserFile {
    body: String,
    etag: String,
    headers: Vec<(&'static str, String)>,
}

impl BrowserFile {
    fn new(content_type: &str, body: String, mut headers: Vec<(&'static str, String)>) -> Self {
        let etag = format!("\"{}\"", sha256_base64(&body));
        let common = [
            ("content-type", content_type),
            ("x-content-type-options", "nosniff"),
            ("cache-control", "no-cache"),
            ("etag", &etag),
        ];
        headers.extend(common.map(|(name, value)| (name, value.to_owned())));
        Self { body, etag, headers }
    }
}

fn sha256_base64(text: &str) -> String {
    STANDARD.encode(Sha256::digest(text))
}

/// Returns whether a request is for `/client.js` or the page. The page is served only to requests that accept
/// `text/html`.
pub(super) fn is_page_or_script_request(head: &RequestHead<'_>, path: &str) -> bool {
    matches!(head.method, "GET" | "HEAD")
        && (path == CLIENT_PATH || (path == "/" && head.fields_named("accept").any(accepts_html)))
}

fn accepts_html(accept: &[u8]) -> bool {
    accept.split(|byte| *byte == b',').any(|range| {
        let mut parts = range.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_html = parts.next().is_some_and(|kind| kind.eq_ignore_ascii_case(b"text/html"));
        // A weight of zero means "not acceptable" (RFC 9110 §12.4.2).
        is_html && !parts.any(|part| matches!(part, b"q=0" | b"q=0." | b"q=0.0" | b"q=0.00" | b"q=0.000"))
    })
}

/// Returns the requested file, or 304 if the browser's copy is current.
pub(super) fn file_response(head: &RequestHead<'_>) -> Response {
    let file: &'static BrowserFile = if Target::parse(head.target).path == CLIENT_PATH { &CLIENT } else { &PAGE };
    let fields = file.headers.iter().map(|(name, value)| (*name, Cow::Borrowed(value.as_str()))).collect();
    // A compressing proxy turns the ETag into a weak one, which also matches.
    let known = |tag: &[u8]| {
        let tag = tag.trim_ascii();
        tag.strip_prefix(b"W/").unwrap_or(tag) == file.etag.as_bytes()
    };
    let is_known = head.fields_named("if-none-match").any(|tags| tags.split(|byte| *byte == b',').any(known));
    let (status, body) = if is_known { (304, &b""[..]) } else { (200, file.body.as_bytes()) };
    Response { status, fields, body: Cow::Borrowed(body), close: false }
}
