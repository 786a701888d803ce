//! Checks that the manual's links and file names resolve, and so do the references to the manual in the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::readme::{files_under, manual_pages, read_page, repository_root};

#[test]
fn linked_pages_headings_and_named_files_exist() {
    let mut missing = Vec::new();
    for (path, text) in manual_pages() {
        let broken = repository_link_targets(&text).into_iter().filter(|link| !link_resolves(&path, link));
        missing.extend(broken.map(|link| format!("{path} links to {link}")));
        let exists = |name: &String| {
            ["", "src", "docs", "src/sessions", "src/devices"]
                .iter()
                .any(|home| repository_root().join(home).join(name).exists())
        };
        let named =
            file_paths_in_backticks(&text).into_iter().filter(|name| !name.starts_with("target/") && !exists(name));
        missing.extend(named.map(|name| format!("{path} names {name}")));
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

#[test]
fn summary_lists_every_page() {
    let listed = repository_link_targets(&read_page("docs/SUMMARY.md"));
    let is_unlisted = |page: &str| page != "SUMMARY.md" && !listed.iter().any(|link| link == page);
    let unlisted: Vec<_> =
        manual_pages().into_keys().filter(|path| path.strip_prefix("docs/").is_some_and(is_unlisted)).collect();
    assert!(unlisted.is_empty(), "add these pages to docs/SUMMARY.md: {unlisted:?}");
}

/// The pages that the packages and the API documentation of 0.4.0 and later name. Those files cannot be corrected.
const PAGES_NAMED_BY_RELEASES: &[&str] = &[
    "docs/changelog.md",
    "docs/contributing/architecture.md",
    "docs/contributing/development.md",
    "docs/guide/clients.md",
    "docs/guide/cluster.md",
    "docs/guide/deployment.md",
    "docs/guide/durability.md",
    "docs/guide/monitoring.md",
    "docs/guide/security.md",
    "docs/guide/work-queues.md",
    "docs/reference/access-control.md",
    "docs/reference/admin-api.md",
    "docs/reference/aep-load.md",
    "docs/reference/answers.md",
    "docs/reference/benchmarks.md",
    "docs/reference/cells.md",
    "docs/reference/chats.md",
    "docs/reference/cluster.md",
    "docs/reference/configuration.md",
    "docs/reference/device-relay.md",
    "docs/reference/history.md",
    "docs/reference/javascript-client.md",
    "docs/reference/metrics.md",
    "docs/reference/operations.md",
    "docs/reference/protocol-activity.md",
    "docs/reference/protocol-devices.md",
    "docs/reference/protocol-sessions.md",
    "docs/reference/session-store.md",
    "docs/reference/settings.md",
];

#[test]
fn pages_that_releases_name_still_exist() {
    for page in PAGES_NAMED_BY_RELEASES {
        assert!(link_resolves("README.md", page), "{page} must stay, if only to link to its successor");
    }
}

/// Checks that a link on the page `from` leads to an existing file and, if it has an anchor, to a heading in that file.
fn link_resolves(from: &str, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let from = repository_root().join(from);
    let target = if file.is_empty() { from } else { from.with_file_name(file) };
    target.exists() && (anchor.is_empty() || heading_anchors(&fs::read_to_string(target).unwrap()).contains(anchor))
}

/// Returns the lines outside code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// Returns the anchors that GitHub generates for a page's headings.
fn heading_anchors(text: &str) -> BTreeSet<String> {
    let headings =
        prose_lines(text).filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_punctuation = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(is_punctuation, "").replace(' ', "-")).collect()
}

/// Returns the targets of a page's links within the repository.
fn repository_link_targets(text: &str) -> Vec<String> {
    let targets = prose_lines(text).flat_map(|line| line.split("](").skip(1)).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

/// Returns the source files and folders named in backticks, such as `engine/mod.rs` or `tests/fuzz/`.
fn file_paths_in_backticks(text: &str) -> Vec<String> {
    let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let plain = |name: &&str| {
        !name.starts_with(['/', '.']) && name.chars().all(|c| c.is_ascii_lowercase() || "_/.-".contains(c))
    };
    let files = quoted.filter(plain).filter(|name| name.ends_with(".rs") || name.ends_with('/'));
    files.map(str::to_owned).collect()
}

#[test]
fn links_and_file_names_are_extracted_from_text() {
    let text = "See [a](b/c.md#d), [e](https://f) and [g](#h); `i/j.rs` and `k/`, not `l` nor `/`.";
    assert_eq!(repository_link_targets(text), ["b/c.md#d", "#h"]);
    assert_eq!(file_paths_in_backticks(text), ["i/j.rs", "k/"]);
}

#[test]
fn links_to_missing_files_or_headings_do_not_resolve() {
    let text = "## 3. Ingest, fan-out\n```sh\n# a comment\n```\n### `GET /stream`";
    assert_eq!(Vec::from_iter(heading_anchors(text)), ["3-ingest-fan-out", "get-stream"]);
    for (link, expected) in
        [("#logs", true), ("../../README.md#limits", true), ("#limits", false), ("absent.md", false)]
    {
        assert_eq!(link_resolves("docs/guide/monitoring.md", link), expected, "{link}");
    }
}

#[test]
fn pages_that_the_code_and_its_messages_name_exist() {
    // `releases.rs` reads the manual of the latest release.
    let files = ["src", "perf", "benches", "tests", ".ci", ".github"].into_iter().flat_map(files_under);
    let files = files.filter(|path| !["tests/sessions/releases.rs", file!()].contains(&path.as_str()));
    let mut found = 0;
    let mut missing = Vec::new();
    for path in files {
        let Ok(text) = fs::read_to_string(repository_root().join(&path)) else { continue };
        for named in mentioned_docs_paths(&text) {
            found += 1;
            missing.extend((!link_resolves("README.md", named)).then(|| format!("{path} names {named}")));
        }
    }
    assert!(found > 50, "only {found} references were found");
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

/// Returns each `docs/….md` in a text, with its anchor.
fn mentioned_docs_paths(text: &str) -> Vec<&str> {
    let rests = text.match_indices("docs/").map(|(start, _)| &text[start..]);
    let names =
        rests.filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-_".contains(c)).next());
    names.map(|name| name.trim_end_matches('.')).filter(|name| name.contains(".md")).collect()
}

#[test]
fn page_references_are_extracted_from_comments_and_paths() {
    let text = r#"See docs/a.md. Also (`docs/b/c.md#d-1`), "../../docs/e.md" and docs/examples/f.py."#;
    assert_eq!(mentioned_docs_paths(text), ["docs/a.md", "docs/b/c.md#d-1", "docs/e.md"]);
}

const ACTIVITY_PAGE: &str = "docs/reference/protocol-activity.md";
const SESSIONS_PAGE: &str = "docs/reference/protocol-sessions.md";
const DEVICES_PAGE: &str = "docs/reference/protocol-devices.md";
const PROTOCOL_PAGES: [&str; 3] = [ACTIVITY_PAGE, SESSIONS_PAGE, DEVICES_PAGE];

#[test]
fn every_section_that_the_sources_cite_exists_in_the_protocol_reference() {
    let pages = BTreeMap::from(PROTOCOL_PAGES.map(|page| (page, read_page(page))));
    let mut cited_pages = BTreeSet::new();
    let mut missing = Vec::new();
    for file in files_under("src").into_iter().filter(|file| file.ends_with(".rs")) {
        for (page, section) in cited_protocol_sections(&file, &read_page(&file)) {
            cited_pages.insert(page);
            if !pages[page].lines().filter_map(section_number).any(|number| number == section) {
                missing.push(format!("{file} cites §{section}, which is not in {page}"));
            }
        }
    }
    assert_eq!(cited_pages, BTreeSet::from(PROTOCOL_PAGES));
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

/// Returns a heading's number, such as `4` for `## 4. HTTP` or `6.1` for `### 6.1 Hello`.
fn section_number(line: &str) -> Option<&str> {
    let number = line.strip_prefix('#')?.trim_start_matches('#').trim_start().split(' ').next()?.trim_end_matches('.');
    number.starts_with(|c: char| c.is_ascii_digit()).then_some(number)
}

/// Returns the page that a source file means when it cites a section without naming a document.
fn default_protocol_page(file: &str) -> Option<&'static str> {
    match file.split('/').nth(1) {
        Some("sessions") => Some(SESSIONS_PAGE),
        Some("devices") => Some(DEVICES_PAGE),
        // The codecs cite the standards that they implement.
        Some("wire") => None,
        _ => Some(ACTIVITY_PAGE),
    }
}

/// Returns the page and number of each protocol section that a source file cites.
///
/// A `§` refers to the last document named before it in the same sentence or parenthesis, or else to the file's
/// default page. Sections of external standards are omitted.
fn cited_protocol_sections(file: &str, text: &str) -> Vec<(&'static str, String)> {
    let text = text.lines().map(|line| line.trim_start().trim_start_matches(['/', '!'])).collect::<Vec<_>>().join(" ");
    let mut cited = Vec::new();
    for (at, sign) in text.match_indices('§') {
        let before = &text[..at];
        let clause_start = before.rfind('(').max(before.rfind(". ")).unwrap_or(0);

        let mut page = default_protocol_page(file);
        for word in before[clause_start..].split([' ', '(', '`']) {
            if let Some(named) = PROTOCOL_PAGES.into_iter().find(|named| word.contains(named)) {
                page = Some(named);
            } else if word == "protocol" {
                page = default_protocol_page(file);
            } else if word == "RFC" || word == "WHATWG" || word.starts_with("AEP-") {
                page = None;
            }
        }
        let Some(page) = page else { continue };

        let number: String = text[at + sign.len()..].chars().take_while(|c| c.is_ascii_digit() || *c == '.').collect();
        cited.push((page, number.trim_end_matches('.').to_owned()));
    }
    cited
}

#[test]
fn a_citation_that_names_a_page_refers_to_it_from_any_file() {
    let text = "//! Calls (`docs/reference/protocol-devices.md`\n//! §4; AEP-0004 §6).";
    for file in ["src/relay/a.rs", "src/sessions/a.rs", "src/wire/a.rs"] {
        assert_eq!(cited_protocol_sections(file, text), [(DEVICES_PAGE, "4".to_owned())], "{file}");
    }
}

#[test]
fn cited_sections_are_extracted_from_text() {
    let text = "//! Frames (protocol §6.1, §7; RFC 6455 §5.5).\n/// As §4 says.\n// RFC 9112 §2.2, protocol §3.";
    for (file, page) in
        [("src/relay/a.rs", ACTIVITY_PAGE), ("src/sessions/a.rs", SESSIONS_PAGE), ("src/devices/a.rs", DEVICES_PAGE)]
    {
        let expected = ["6.1", "7", "4", "3"].map(|section| (page, section.to_owned()));
        assert_eq!(cited_protocol_sections(file, text), expected, "{file}");
    }
    assert!(cited_protocol_sections("src/wire/a.rs", text).is_empty());
    assert_eq!(
        ["## 4. HTTP", "### 6.1 Hello", "## Choices", "4."].map(section_number),
        [Some("4"), Some("6.1"), None, None]
    );
}
