//! Compares a generated page of the manual with its file, and formats help texts as Markdown for such pages.

use std::path::Path;
use std::{env, fs};

/// If this variable is set, [`assert_generated_page_is_current`] rewrites the page.
const UPDATE_VARIABLE: &str = "UPDATE_DOCS";
const TEST_COMMAND: &str = "cargo test --lib reference_page";

/// Fails unless the file at `path` holds `body`, after a comment that names `source` as its origin.
pub(super) fn assert_generated_page_is_current(path: &str, source: &str, body: &str) {
    let command = format!("{UPDATE_VARIABLE}=1 {TEST_COMMAND}");
    let expected = format!("<!-- Generated from {source}. Edit the source, then run: {command} -->\n{body}");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    if env::var_os(UPDATE_VARIABLE).is_some() {
        fs::write(&file, &expected).unwrap();
    }
    let actual = fs::read_to_string(&file).unwrap_or_default();
    assert!(actual.lines().eq(expected.lines()), "{path} does not match {source}. To regenerate it, run: {command}");
}

/// Formats plain text for a table cell. Flags, variables, metric names and URLs become code.
pub(super) fn markdown_cell(text: &str) -> String {
    let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
    // Every second part is code already.
    for prose in parts.iter_mut().step_by(2) {
        *prose = prose.split(' ').map(backtick_word_if_code).collect::<Vec<_>>().join(" ");
    }
    parts.join("`").replace('|', "\\|")
}

fn backtick_word_if_code(word: &str) -> String {
    let name = word.trim_end_matches(['.', ',', ';', ':']);
    let punctuation = &word[name.len()..];
    let is_code = ["--", "_", "://", "*", "{"].iter().any(|mark| name.contains(mark));
    if is_code { format!("`{name}`{punctuation}") } else { word.to_owned() }
}

#[test]
fn a_cell_marks_names_as_code_and_escapes_pipes() {
    assert_eq!(markdown_cell("See --max-body, * or AEP_<name>."), "See `--max-body`, `*` or `AEP_<name>`.");
    assert_eq!(markdown_cell("Run `reload --socket` with ON|OFF"), "Run `reload --socket` with ON\\|OFF");
}
