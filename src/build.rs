//! Provides the commit and target for `--version` and `aep_relay_build_info`.
//!
//! The commit is `AEP_COMMIT` if set, as in builds without the repository. Otherwise release builds ask git, which adds
//! `-dirty` for modified files. Development builds do not, so that a commit causes no rebuild.

#![allow(clippy::print_stdout, reason = "it is how a build script speaks to cargo")]

use std::env;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=AEP_COMMIT");
    println!("cargo::rerun-if-changed=src/build.rs");
    let target = env::var("TARGET").unwrap_or_default();
    let given = env::var("AEP_COMMIT").ok().filter(|commit| !commit.is_empty());
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = given.or_else(|| if is_release { commit_of_repository() } else { None });
    if let Some(commit) = &commit {
        println!("cargo::rustc-env=AEP_COMMIT={commit}");
    }
    let build = commit.into_iter().chain([target]).collect::<Vec<_>>().join(", ");
    println!("cargo::rustc-env=AEP_BUILD={build}");
}

/// Returns the commit of this directory's own repository, ignoring any enclosing one.
fn commit_of_repository() -> Option<String> {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").arg("--git-dir=.git").args(arguments).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
        (output.status.success() && !text.is_empty()).then_some(text)
    };
    let head = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    // Cargo would search a whole directory, including the JavaScript library's `node_modules`.
    let sources = git(&["ls-files", "src", "Cargo.toml", "Cargo.lock"]).unwrap_or_default();
    for path in sources.lines().chain([head.as_str()]) {
        println!("cargo::rerun-if-changed={path}");
    }
    git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"])
}
