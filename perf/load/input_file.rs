//! Reads a trace or a histogram log, within a limit that follows the memory of `aep-load`.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::process_stats::memory_limit_bytes;
use super::unit_format::format_bytes;

/// The memory that each byte of a file may need once it is parsed, with some left for the run.
const MEMORY_PER_BYTE: u64 = 16;
const FILE_BYTES_MAX: u64 = 1 << 30;

/// Reads a whole file or pipe. Fails if it exceeds the limit, without reading the rest.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, String> {
    let bytes_max = (memory_limit_bytes() / MEMORY_PER_BYTE).min(FILE_BYTES_MAX);
    let check = |bytes: u64| {
        if bytes <= bytes_max {
            return Ok(());
        }
        let [limit, highest] = [bytes_max, FILE_BYTES_MAX].map(|bytes| format_bytes(bytes as f64));
        Err(format!(
            "it exceeds the limit of {limit} (1/{MEMORY_PER_BYTE} of aep-load's memory, and at most {highest}); use a \
             part of it"
        ))
    };

    let file = File::open(path).map_err(|error| error.to_string())?;
    check(file.metadata().map_err(|error| error.to_string())?.len())?;
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    check(bytes.len() as u64).map(|()| bytes)
}

/// Half of the memory, for the structures that input files are parsed into. They can be far larger than the files.
pub(crate) struct MemoryShare {
    used_bytes: u64,
    bytes_max: u64,
}

impl MemoryShare {
    pub(crate) fn new() -> Self {
        Self { used_bytes: 0, bytes_max: memory_limit_bytes() / 2 }
    }

    /// Counts `bytes` as used. Fails once the share is exceeded.
    pub(crate) fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.used_bytes += bytes as u64;
        if self.used_bytes <= self.bytes_max {
            return Ok(());
        }
        let limit = format_bytes(self.bytes_max as f64);
        Err(format!("the parsed input exceeds the limit of {limit} (half of aep-load's memory); use a part of it"))
    }
}
