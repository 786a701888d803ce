//! Reports progress through the snapshot file, so that the service manager's timeouts do not limit its size.
//!
//! A snapshot can have eight times the size of the replay buffers. A relay whose disk has stalled reports nothing, and
//! is still killed.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

/// The bytes between two reports.
const STEP_BYTES: usize = if cfg!(test) { 1000 } else { 256 << 20 };

/// A file that calls `report` when it is created, and after each step of bytes read or written.
pub(super) struct ReportingFile<F> {
    file: File,
    report: F,
    unreported_bytes: usize,
}

impl<F: FnMut()> ReportingFile<F> {
    pub(super) fn new(file: File, mut report: F) -> Self {
        report();
        Self { file, report, unreported_bytes: 0 }
    }

    pub(super) fn into_file(self) -> File {
        self.file
    }

    /// Counts bytes, and reports if they complete a step. Returns whether they do.
    fn advance(&mut self, bytes: usize) -> bool {
        self.unreported_bytes += bytes;
        let is_due = self.unreported_bytes >= STEP_BYTES;
        if is_due {
            self.unreported_bytes = 0;
            (self.report)();
        }
        is_due
    }
}

impl<F: FnMut()> Read for ReportingFile<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.file.read(out).inspect(|bytes| _ = self.advance(*bytes))
    }
}

impl<F> Seek for ReportingFile<F> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

impl<F: FnMut()> Write for ReportingFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if self.advance(written) {
            // Otherwise the last sync could wait for gigabytes, without a report.
            self.file.sync_data()?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn progress_is_reported_at_the_start_and_for_each_step_written_or_read() {
        let path = std::env::temp_dir().join(format!("aep-snapshot-progress-{}", std::process::id()));
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        let reports = Cell::new(0);
        let mut file = ReportingFile::new(file, || reports.set(reports.get() + 1));
        let mut half_step = [0; STEP_BYTES / 2];

        for expected in [1, 2, 2, 3] {
            file.write_all(&half_step).unwrap();
            assert_eq!(reports.get(), expected);
        }

        file.rewind().unwrap();
        for expected in [3, 4, 4, 5] {
            file.read_exact(&mut half_step).unwrap();
            assert_eq!(reports.get(), expected);
        }
    }
}
