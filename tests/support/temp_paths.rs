//! Temporary paths. Every call returns a new path, so no two tests, and no two runs, share a file.

use std::path::{Path, PathBuf};

/// Returns an unused path in Cargo's directory for test files. The file name ends with `name`.
pub fn scratch_path(name: &str) -> PathBuf {
    unused_path_in(Path::new(env!("CARGO_TARGET_TMPDIR")), name)
}

/// Creates an empty directory at a [`scratch_path`] path.
pub fn scratch_directory(name: &str) -> PathBuf {
    let directory = scratch_path(name);
    std::fs::create_dir_all(&directory).unwrap();
    directory
}

/// Returns an unused path in the system's temporary directory, which other users can reach and which is short enough for
/// a Unix socket.
pub fn system_scratch_path(name: &str) -> PathBuf {
    unused_path_in(&std::env::temp_dir(), name)
}

fn unused_path_in(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("aep-{:016x}-{name}", getrandom::u64().unwrap()))
}

/// Overwrites the first byte of every copy of `text` in a file.
pub fn damage_file(path: &Path, text: &str, byte: u8) {
    let mut bytes = std::fs::read(path).unwrap();
    let offsets: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).collect();
    assert!(!offsets.is_empty(), "{} does not contain {text}", path.display());
    offsets.into_iter().for_each(|at| bytes[at] = byte);
    std::fs::write(path, bytes).unwrap();
}
