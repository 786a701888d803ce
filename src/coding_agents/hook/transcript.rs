//! Searches the end of an agent's transcript, which has one JSON record per line.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use memchr::{memchr, memmem, memrchr};

/// How much of the transcript's end is read first. The records that end a turn must lie within it.
pub(super) const TAIL_BYTES: u64 = 128 << 10;

/// Opens a regular file. Opening a pipe could block.
pub(super) fn open_regular_file(path: &str) -> Option<File> {
    Path::new(path).is_file().then(|| File::open(path).ok())?
}

/// Returns the last `bytes_max` of what follows `offset`, and where they start.
pub(super) fn read_tail(path: &str, offset: u64, bytes_max: u64) -> Option<(u64, Vec<u8>)> {
    let file = open_regular_file(path)?;
    let length = file.metadata().ok()?.len();
    let start = length.saturating_sub(bytes_max).max(offset);

    let mut tail = vec![0; usize::try_from(length.checked_sub(start)?).ok()?];
    file.read_exact_at(&mut tail, start).ok()?;
    Some((start, tail))
}

/// Returns the last line that contains `marker` and that `parse` accepts. Reads the last `bytes_max`.
pub(super) fn find_last_line<T>(
    path: &str,
    bytes_max: u64,
    marker: &str,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    let (_, tail) = read_tail(path, 0, bytes_max)?;

    let mut rest = tail.as_slice();
    loop {
        let found = memmem::rfind(rest, marker.as_bytes())?;
        let line_start = memrchr(b'\n', &rest[..found]).map_or(0, |end| end + 1);
        let line_end = memchr(b'\n', &rest[found..]).map_or(rest.len(), |end| found + end);
        if let Some(record) = parse(&rest[line_start..line_end]) {
            return Some(record);
        }
        rest = &rest[..line_start];
    }
}
