//! Records tests that cannot run on this machine, for the report that `tests/summary.rs` prints at the end of a run.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The path endings of the data files that no public repository has.
const UNPUBLISHED: [&str; 3] = ["-recorded.jsonl", "traces/metadata.jsonl", "sessions/types.json"];

/// Reports that the current test needs `what`, which `remedy` provides. Fails the test if `AEP_INTEROP=require`.
#[track_caller]
pub fn skip(what: &str, remedy: &str) {
    assert_ne!(std::env::var("AEP_INTEROP").as_deref(), Ok("require"), "this test needs {what}: {remedy}");
    record(what, remedy);
}

/// Reads a file below `AEP_TEST_SHARED`, or skips the current test. `AEP_INTEROP=require` does not demand an unpublished
/// file if that directory is absent or comes from `.ci/fetch-test-data`.
#[track_caller]
pub fn shared_file(path: &str) -> Option<String> {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../shared/data");
    let directory = std::env::var_os("AEP_TEST_SHARED").map_or_else(default, PathBuf::from);
    if let Ok(text) = std::fs::read_to_string(directory.join(path)) {
        return Some(text);
    }
    let has_full_data = directory.exists() && !directory.join("PUBLIC_ONLY").exists();
    if !has_full_data && UNPUBLISHED.iter().any(|ending| path.ends_with(ending)) {
        record(&format!("{path}, which is not public"), "if you have the full test data, set AEP_TEST_SHARED");
    } else {
        skip(path, "set AEP_TEST_SHARED; see docs/contributing/development.md");
    }
    None
}

fn record(what: &str, remedy: &str) {
    let suite = module_path!().split("::").next().unwrap().replace("aep_relay", "unit tests");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // Unlike `eprintln!`, this is shown even though the test passes.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: needs {what}");
    let mut records = File::options().append(true).create(true).open(records_path()).unwrap();
    records.write_all(format!("{what}\t{remedy}\t{suite}\t{test}\n").as_bytes()).unwrap();
}

/// Returns the file that the test binaries of one `cargo test` share. They all have Cargo as their parent process.
pub fn records_path() -> PathBuf {
    std::env::current_exe().unwrap().with_file_name(format!("skipped-tests-{}", std::os::unix::process::parent_id()))
}
