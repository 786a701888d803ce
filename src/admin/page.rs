//! The admin page: three static files that hold no data and need no token. The page prompts for the token, keeps it in
//! `sessionStorage` and uses it for its API requests.

use std::borrow::Cow;
use std::sync::LazyLock;

use crate::engine::service::Response;
use crate::gateway::page::bundle::{self, Module, SHARED_MODULES, modules};
use crate::gateway::page::sha256_base64;
use crate::wire::http1::RequestHead;

use super::endpoints::PageFile;

/// The Content Security Policy, which forbids other origins, framing, and all inline code but [`INLINE_SCRIPT`].
static POLICY: LazyLock<String> = LazyLock::new(|| {
    format!(
        "default-src 'none'; script-src 'self' 'sha256-{}'; style-src 'self'; connect-src 'self'; img-src data:; \
         frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
        sha256_base64(&INLINE_SCRIPT)
    )
});
/// The style, starting with the rules that it shares with the watch page.
const STYLE: &str = concat!(include_str!("../web/shared/look.css"), include_str!("../web/admin/page.css"));
/// The page's own modules, which follow the shared ones.
const MODULES: &[Module] = modules!["admin/page.js",];
static SCRIPT: LazyLock<String> = LazyLock::new(|| bundle::join(SHARED_MODULES) + &bundle::join(MODULES));
static INLINE_SCRIPT: LazyLock<String> = LazyLock::new(|| bundle::join(modules!["admin/prefix.js",]));
static MARKUP: LazyLock<String> =
    LazyLock::new(|| include_str!("../web/admin/page.html").replacen("/*script*/", &INLINE_SCRIPT, 1));
/// The ETag of all three files, which changes when any of them does.
static TAG: LazyLock<String> = LazyLock::new(|| {
    let sum = [MARKUP.as_str(), STYLE, SCRIPT.as_str()].map(|text| format!("{:08x}", crc32fast::hash(text.as_bytes())));
    format!("\"{}\"", sum.concat())
});

/// Returns a file, or 304 if the browser's copy is current.
pub(super) fn file_response(file: PageFile, head: &RequestHead<'_>) -> Response {
    let (kind, text) = match file {
        PageFile::Html => ("text/html; charset=utf-8", MARKUP.as_str()),
        PageFile::Css => ("text/css; charset=utf-8", STYLE),
        PageFile::Js => ("text/javascript; charset=utf-8", SCRIPT.as_str()),
    };
    let mut fields = vec![("etag", Cow::Borrowed(TAG.as_str())), ("cache-control", Cow::Borrowed("no-cache"))];
    if head.field("if-none-match") == Some(TAG.as_bytes()) {
        return Response { status: 304, fields, body: Cow::Borrowed(b""), close: false };
    }
    fields.extend([
        ("content-type", Cow::Borrowed(kind)),
        ("content-security-policy", Cow::Borrowed(POLICY.as_str())),
        ("x-content-type-options", Cow::Borrowed("nosniff")),
        ("referrer-policy", Cow::Borrowed("no-referrer")),
    ]);
    Response { status: 200, fields, body: Cow::Borrowed(text.as_bytes()), close: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_module_follows_its_imports() {
        assert_eq!(bundle::unmet_import(&[SHARED_MODULES, MODULES].concat()), None);
    }

    #[test]
    fn page_is_small_and_has_no_external_urls() {
        let html = MARKUP.as_str();
        let css = STYLE;
        let js = SCRIPT.as_str();
        assert!(html.len() + css.len() + js.len() <= 64 << 10);
        for text in [html, css, js] {
            // The command line that the page displays contains the relay's own URL.
            assert!(!text.replace("://${", "").contains("://"), "the page refers to an external URL");
        }
    }
}
