//! Finds the paths that a source file names, and its code outside tests. It relies on rustfmt's layout instead of
//! parsing Rust.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Fails with a line for each offender.
pub(crate) fn assert_no_violations(offenders: impl Iterator<Item = String>) {
    let offenders: BTreeSet<String> = offenders.collect();
    assert!(offenders.is_empty(), "\n{}", offenders.into_iter().collect::<Vec<_>>().join("\n"));
}

/// A Rust source file.
pub(crate) struct Source {
    /// Relative to the directory of its crate root (`src/` or `perf/`), with `/` as the separator.
    pub(crate) path: String,
    pub(crate) text: String,
}

/// Reads the relay's sources.
pub(crate) fn relay_sources() -> Vec<Source> {
    read_sources("src", "", 11)
}

/// Reads the load generator's sources. Their paths begin with `load/`.
pub(crate) fn load_generator_sources() -> Vec<Source> {
    read_sources("perf", "load", 11)
}

/// Reads a folder's Rust files. Fails if there are fewer than `files_min`, so that moving them cannot disable a check.
fn read_sources(crate_root: &str, folder: &str, files_min: usize) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(crate_root);
    let mut files = Vec::new();
    collect_rust_files(&root.join(folder), &mut files);
    assert!(files.len() >= files_min, "{} has too few Rust files", root.join(folder).display());
    let source = |file: PathBuf| Source {
        path: file.strip_prefix(&root).unwrap().to_str().unwrap().replace('\\', "/"),
        text: fs::read_to_string(&file).unwrap(),
    };
    files.into_iter().map(source).collect()
}

pub(crate) fn collect_rust_files(folder: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("node_modules") && !path.ends_with("target") {
            collect_rust_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

impl Source {
    /// `relay/error.rs` → `relay`; `main.rs` → `main`.
    pub(crate) fn top_level_module(&self) -> &str {
        let first = self.path.split('/').next().unwrap();
        first.strip_suffix(".rs").unwrap_or(first)
    }

    /// `relay/error.rs` → `["relay", "error"]`.
    pub(crate) fn module_path(&self) -> Vec<String> {
        let parts = self.path.trim_end_matches(".rs").split('/').map(str::to_owned);
        parts.filter(|part| part != "mod" && part != "lib" && part != "main").collect()
    }

    /// Returns every path into this crate that the file names, relative to the crate root, with `use` groups expanded.
    pub(crate) fn referenced_crate_paths(&self) -> Vec<String> {
        self.crate_paths_in_code(&without_comments(&self.text))
    }

    /// Returns the paths into this crate that `code`, a part of this file, names.
    fn crate_paths_in_code(&self, code: &str) -> Vec<String> {
        let mut paths = Vec::new();
        // Only the binary names the library from outside; elsewhere the name is a log target.
        let outside = if self.top_level_module() == "main" { "aep_relay::" } else { "crate::" };
        for (root, base) in [(outside, Vec::new()), ("super::", self.module_path())] {
            let mut rest = code;
            while let Some(at) = rest.find(root) {
                let preceded =
                    rest[..at].chars().next_back().is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':');
                rest = &rest[at..];
                let tail = rest.trim_start_matches("super::");
                let ups = (rest.len() - tail.len()) / "super::".len();
                let tail = if ups == 0 { &rest[root.len()..] } else { tail };
                let mut base = base.clone();
                base.truncate(base.len().saturating_sub(ups));
                if !preceded {
                    expand_use_tree(tail, &base.join("::"), &mut paths);
                }
                rest = tail;
            }
        }
        paths
    }

    /// Every path into this crate that the file names outside of the tests in it, those into its child modules
    /// included.
    pub(crate) fn non_test_imports(&self) -> Vec<String> {
        let code = without_comments(&self.text);
        let code = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let mut paths = self.crate_paths_in_code(code);
        let declared =
            code.lines().filter_map(|line| line.trim().strip_suffix(';')?.rsplit_once("mod ").map(|(_, name)| name));
        for child in declared {
            let base = [self.module_path(), vec![child.to_owned()]].concat().join("::");
            let root = format!("{child}::");
            for (at, _) in code.match_indices(&root) {
                let before = code[..at].chars().next_back();
                if !before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':') {
                    expand_use_tree(&code[at + root.len()..], &base, &mut paths);
                }
            }
        }
        paths
    }

    /// The code outside of unit tests and comments.
    pub(crate) fn production_code(&self) -> String {
        let of_tests = ["/tests/", "/simulation/"].iter().any(|room| self.path.contains(room));
        if self.path.ends_with("tests.rs") || of_tests {
            return String::new();
        }
        let code = without_comments(&self.text);
        // A declaration such as `mod tests;` does not start the tests, because production code can follow it.
        let begins = |at: &usize| code[*at..].lines().nth(1).is_some_and(|line| !line.ends_with(';'));
        match code.match_indices("#[cfg(test)]\nmod ").map(|(at, _)| at).find(begins) {
            Some(at) => code[..at].to_owned(),
            None => code,
        }
    }
}

/// `a::{b, c::{d, e}}` under the prefix `p` → `p::a::b`, `p::a::c::d`, `p::a::c::e`. Stops where the path does.
fn expand_use_tree(text: &str, prefix: &str, paths: &mut Vec<String>) -> usize {
    let join = |name: &str| if prefix.is_empty() { name.to_owned() } else { format!("{prefix}::{name}") };
    let trimmed = text.trim_start();
    let skipped = text.len() - trimmed.len();
    if let Some(group) = trimmed.strip_prefix('{') {
        let mut at = 0;
        while let Some(rest) = group.get(at..).filter(|rest| !rest.trim_start().starts_with('}')) {
            at += expand_use_tree(rest, prefix, paths);
            match group[at..].find([',', '}']) {
                Some(end) if group[at + end..].starts_with(',') => at += end + 1,
                _ => break,
            }
        }
        return skipped + 1 + at + group[at..].find('}').map_or(0, |end| end + 1);
    }
    let name_len = trimmed.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(trimmed.len());
    let (name, rest) = trimmed.split_at(name_len);
    match rest.strip_prefix("::") {
        Some(deeper) if !name.is_empty() => skipped + name_len + 2 + expand_use_tree(deeper, &join(name), paths),
        _ => {
            paths.push(if name.is_empty() || name == "self" { prefix.to_owned() } else { join(name) });
            skipped + name_len
        }
    }
}

/// The text without `//` comments; a `//` inside a string hides at most the rest of its line.
fn without_comments(text: &str) -> String {
    text.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}
