//! Serves the watch page at `/`, the browser client at `/client.js`, and its reader of conversations at `/answers.js`.
//! They hold no data, so they need no token. Their sources are in `src/web/`.
//!
//! The page is one response with its markup, style and script. Its Content Security Policy names the hashes of exactly
//! that style and script, so nothing else runs on the page, whatever an event contains.
//!
//! The page shows event content only as text, and loads nothing from other sites.

pub(crate) mod bundle;

use std::borrow::Cow;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use self::bundle::{Module, SHARED_MODULES, modules};
use super::routes::OwnEndpoint;
use crate::engine::service::Response;
use crate::ops::metrics;
use crate::protocol::routes::{Auth, Path};
use crate::wire::http1::RequestHead;
use crate::wire::url::Target;

/// The page's routes. They apply only to a request that [`is_page_or_script_request`] accepts.
pub(super) const PATHS: &[Path<OwnEndpoint>] =
    &[public_page_route("/"), public_page_route(CLIENT_PATH), public_page_route(ANSWERS_PATH)];

const CLIENT_PATH: &str = "/client.js";
const ANSWERS_PATH: &str = "/answers.js";
/// The modules of `/client.js`. Each follows those that it imports.
const CLIENT_MODULES: &[Module] = modules![
    "library/client/types.js",
    "library/client/timing.js",
    "library/client/protocol.js",
    "library/client/options.js",
    "library/client/join.js",
    "library/client/relay-error.js",
    "library/client/http.js",
    "library/client/parsers.js",
    "library/client/link-monitor.js",
    "library/client/connector.js",
    "library/client/reconnector.js",
    "library/client/position.js",
    "library/client/request-queue.js",
    "library/client/commands.js",
    "library/client/question-watcher.js",
    "library/client/relay-client.js",
];
/// The page's own modules, which follow the client's and the shared ones. Each follows those that it imports.
const MODULES: &[Module] = modules![
    "library/answers/format.js",
    "library/answers/branch.js",
    "watch/base/types.js",
    "watch/base/state.js",
    "watch/base/live.js",
    "watch/base/address.js",
    "watch/base/frames.js",
    "watch/base/confirmation.js",
    "watch/base/history.js",
    "watch/base/hooks.js",
    "watch/base/channel.js",
    "watch/events/search.js",
    "watch/events/store.js",
    "watch/events/list.js",
    "watch/events/preview.js",
    "watch/questions/request.js",
    "watch/questions/numbers.js",
    "watch/questions/constraints.js",
    "watch/questions/fields.js",
    "watch/questions/prompt.js",
    "watch/questions/questions.js",
    "watch/questions/reader.js",
    "watch/questions/loss.js",
    "watch/questions/closed.js",
    "watch/questions/notify.js",
    "watch/questions/verdict.js",
    "watch/questions/details.js",
    "watch/questions/card.js",
    "watch/questions/inbox.js",
    "watch/sessions/evidence.js",
    "watch/sessions/claims.js",
    "watch/sessions/activity.js",
    "watch/sessions/task.js",
    "watch/sessions/conversation.js",
    "watch/sessions/sessions.js",
    "watch/sessions/listing.js",
    "watch/sessions/loader.js",
    "watch/sessions/timeline.js",
    "watch/sessions/summary.js",
    "watch/sessions/streams.js",
    "watch/sessions/passages.js",
    "watch/sessions/transcript.js",
    "watch/sessions/commands.js",
    "watch/sessions/download.js",
    "watch/sessions/view.js",
    "watch/follow.js",
    "watch/main.js",
];
/// The modules of `/answers.js`. Each follows those that it imports.
const ANSWERS_MODULES: &[Module] = modules![
    "library/client/timing.js",
    "library/answers/format.js",
    "library/answers/branch.js",
    "library/answers/retries.js",
    "library/answers/conversation-turn.js",
    "library/answers/turn-timers.js",
    "library/answers/losses.js",
    "library/answers/conversation.js",
    "library/answers/ui-messages.js",
    "library/answers/ui-chunks.js",
    "library/answers/page-tools.js",
    "library/answers/turn-chunks.js",
    "library/answers/page-action.js",
    "library/answers/chat-request.js",
    "library/answers/cut-off.js",
    "library/answers/failed-requests.js",
    "library/answers/regeneration.js",
    "library/answers/chat-view.js",
    "library/answers/chat-transport.js",
];
/// `/answers.js` must recognize the errors that `/client.js` throws, so it has no copy of their class.
const ANSWERS_IMPORT: &str = "import { RelayError } from \"./client.js\";\n";
/// The scripts export the same classes as the package's `index.mjs` and `answers.mjs`.
const CLIENT_EXPORTS: &str = "export { RelayClient, RelayError };\n";
const ANSWERS_EXPORTS: &str = "export { ChatRequestError, Conversation, ConversationTurn, RelayChatTransport };\n";
/// The page's style, starting with the rules that it shares with the admin page.
const STYLE: &str = concat!(include_str!("../../web/shared/look.css"), include_str!("../../web/watch/watch.css"));

static PAGE: LazyLock<BrowserFile> = LazyLock::new(|| {
    let script = [CLIENT_MODULES, SHARED_MODULES, MODULES].map(bundle::join).concat();
    let markup = include_str!("../../web/watch/watch.html");
    let html = markup.replacen("/*style*/", STYLE, 1).replacen("/*script*/", &script, 1);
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
    LazyLock::new(|| BrowserFile::script(bundle::join_with_comments(CLIENT_MODULES) + CLIENT_EXPORTS));
static ANSWERS: LazyLock<BrowserFile> =
    LazyLock::new(|| BrowserFile::script(ANSWERS_IMPORT.to_owned() + &bundle::join(ANSWERS_MODULES) + ANSWERS_EXPORTS));

const fn public_page_route(pattern: &'static str) -> Path<OwnEndpoint> {
    let methods = &[("GET", Auth::Open, OwnEndpoint::Page), ("HEAD", Auth::Open, OwnEndpoint::Page)];
    Path { pattern, label: metrics::Endpoint::Page, methods }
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

    fn script(source: String) -> Self {
        Self::new("text/javascript; charset=utf-8", source, Vec::new())
    }
}

pub(crate) fn sha256_base64(text: &str) -> String {
    STANDARD.encode(Sha256::digest(text))
}

/// Returns whether `path` names a script, which any page may load.
pub(super) fn is_script_path(path: &str) -> bool {
    matches!(path, CLIENT_PATH | ANSWERS_PATH)
}

/// Returns whether a request is for a script or the page. The page is served only to requests that accept
/// `text/html`.
pub(super) fn is_page_or_script_request(head: &RequestHead<'_>, path: &str) -> bool {
    matches!(head.method, "GET" | "HEAD")
        && (is_script_path(path) || (path == "/" && head.fields_named("accept").any(accepts_html)))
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
    let file: &'static BrowserFile = match Target::parse(head.target).path {
        CLIENT_PATH => &CLIENT,
        ANSWERS_PATH => &ANSWERS,
        _ => &PAGE,
    };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_module_follows_its_imports() {
        assert_eq!(bundle::unmet_import(&[CLIENT_MODULES, SHARED_MODULES, MODULES].concat()), None);
        assert_eq!(bundle::unmet_import(&[&[("library/client/relay-error.js", "")], ANSWERS_MODULES].concat()), None);
    }
}
