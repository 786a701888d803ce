//! The watch page: `GET /` of a browser. One answer that holds markup, style and script, so that no other path appears;
//! it holds no data and needs no token, which it asks its reader for.
//!
//! Invariant: the policy names the hashes of exactly the style and the script that are sent, so nothing else ever runs
//! on the page, whatever an event says.

use std::borrow::Cow;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use crate::engine::service::Response;
use crate::wire::http1::RequestHead;

/// The script files, concatenated into one JavaScript module.
const SCRIPT: &str = concat!(
    include_str!("script/text.js"),
    include_str!("script/event.js"),
    include_str!("script/token.js"),
    include_str!("script/elements.js"),
    include_str!("script/words.js"),
    include_str!("script/basics.js"),
    include_str!("script/follow.js"),
    include_str!("script/questions.js"),
    include_str!("script/sessions.js"),
    include_str!("script/list.js"),
    include_str!("script/timeline.js"),
    include_str!("script/channel.js"),
    include_str!("script/fields.js"),
    include_str!("script/card.js"),
    include_str!("script/commands.js"),
    include_str!("script/controls.js"),
);
/// What it shares with the page of the admin listener comes first.
const STYLE: &str = concat!(include_str!("look.css"), include_str!("watch.css"));

static PAGE: LazyLock<WatchPage> = LazyLock::new(WatchPage::assemble);

struct WatchPage {
    html: String,
    policy: String,
    etag: String,
}

impl WatchPage {
    fn assemble() -> Self {
        let html = include_str!("watch.html").replacen("/*style*/", STYLE, 1).replacen("/*script*/", SCRIPT, 1);
        let hash = |text: &str| STANDARD.encode(Sha256::digest(text));
        let policy = format!(
            "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; \
             frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
            hash(SCRIPT),
            hash(STYLE)
        );
        let etag = format!("\"{}\"", hash(&html));
        Self { html, policy, etag }
    }
}

/// Whether a request is for the page: `GET` or `HEAD` of `/` by a client that names `text/html` among what it accepts.
/// For all others there is no such path.
pub(super) fn is_meant(head: &RequestHead<'_>, path: &str) -> bool {
    path == "/" && matches!(head.method, "GET" | "HEAD") && head.fields_named("accept").any(names_html)
}

fn names_html(accept: &[u8]) -> bool {
    accept.split(|byte| *byte == b',').any(|range| {
        let mut parts = range.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_html = parts.next().is_some_and(|kind| kind.eq_ignore_ascii_case(b"text/html"));
        // A weight of nothing (RFC 9110 §12.4.2) says that it is not accepted.
        is_html && !parts.any(|part| matches!(part, b"q=0" | b"q=0." | b"q=0.0" | b"q=0.00" | b"q=0.000"))
    })
}

/// The page, or 304 for who has it.
pub(super) fn response(head: &RequestHead<'_>) -> Response {
    let page = &*PAGE;
    let fields = vec![
        ("content-type", Cow::Borrowed("text/html; charset=utf-8")),
        ("content-security-policy", Cow::Borrowed(page.policy.as_str())),
        ("x-content-type-options", Cow::Borrowed("nosniff")),
        ("referrer-policy", Cow::Borrowed("no-referrer")),
        ("cache-control", Cow::Borrowed("no-cache")),
        ("vary", Cow::Borrowed("Accept")),
        ("etag", Cow::Borrowed(page.etag.as_str())),
    ];
    // A proxy that compresses makes the tag a weak one, which is as good here.
    let known = |tag: &[u8]| {
        let tag = tag.trim_ascii();
        tag.strip_prefix(b"W/").unwrap_or(tag) == page.etag.as_bytes()
    };
    let is_known = head.fields_named("if-none-match").any(|tags| tags.split(|byte| *byte == b',').any(known));
    let (status, body) = if is_known { (304, &b""[..]) } else { (200, page.html.as_bytes()) };
    Response { status, fields, body: Cow::Borrowed(body), close: false }
}
