//! Prints which tests did not run and what to install for them. Cargo runs the suites in alphabetical order, so this
//! one comes last.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "this program is a test report")]

#[allow(dead_code, reason = "only the other suites skip tests")]
#[path = "support/skip.rs"]
mod skip;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

fn main() {
    let Ok(records) = fs::read_to_string(skip::records_path()) else { return };
    fs::remove_file(skip::records_path()).unwrap();
    let mut needs: BTreeMap<(&str, &str), BTreeMap<&str, BTreeSet<&str>>> = BTreeMap::new();
    let mut tests = BTreeSet::new();
    for record in records.lines() {
        let [what, remedy, suite, test] = record.split('\t').collect::<Vec<_>>()[..] else { continue };
        needs.entry((what, remedy)).or_default().entry(suite).or_default().insert(test);
        tests.insert((suite, test));
    }
    println!("\n{} tests that are counted as passed above did NOT run, or ran only in part:\n", tests.len());
    for ((what, remedy), suites) in needs {
        let suites: Vec<String> = suites.iter().map(|(suite, tests)| format!("{suite} ({})", tests.len())).collect();
        println!("  missing:  {what}\n  suites:   {}\n  to fix:   {remedy}\n", suites.join(", "));
    }
    println!(
        "Unless its data is not public, such a test fails with AEP_INTEROP=require, and `bash .ci/run` runs it.\n"
    );
}
