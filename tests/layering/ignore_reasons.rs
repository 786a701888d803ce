//! CI selects ignored tests by their reason, so each reason must be in the contributors' table.

use std::fs;
use std::path::Path;

use crate::source_scanner::{assert_no_violations, collect_rust_files};

const PAGE: &str = include_str!("../../docs/contributing/development.md");

/// Returns the reason of an `ignore` attribute, which is empty if the attribute has none.
fn ignore_reason(line: &str) -> Option<&str> {
    let attribute = line.trim_start().strip_prefix("#[")?;
    let rest = attribute.strip_prefix("ignore").or_else(|| Some(attribute.split_once(", ignore")?.1))?;
    Some(rest.split('"').nth(1).unwrap_or(""))
}

#[test]
fn every_ignored_test_gives_a_listed_reason() {
    let table = PAGE.lines().skip_while(|line| !line.starts_with("| Reason |")).take_while(|line| !line.is_empty());
    let listed: Vec<&str> = table.filter_map(|row| row.split('`').nth(1)).collect();
    let mut files = Vec::new();
    for directory in ["src", "perf", "tests"] {
        collect_rust_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut files);
    }
    let mut violations = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).unwrap();
        let unlisted = text.lines().filter_map(ignore_reason).filter(|reason| !listed.contains(reason));
        violations.extend(unlisted.map(|reason| format!("{}: {reason:?} is not listed", file.display())));
    }
    assert_no_violations(violations.into_iter());
}
