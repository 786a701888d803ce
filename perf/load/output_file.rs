//! The files that a run writes besides its printed report.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;

use super::failure::Failure;

#[derive(Debug)]
pub(crate) struct OutputFile<'a>(&'a Path);

impl<'a> OutputFile<'a> {
    /// Checks before the run that `path` is writable, without changing or leaving a file.
    pub(crate) fn open(path: &'a Path) -> Result<Self, Failure> {
        let is_new = !path.exists();
        let opened = OpenOptions::new().create(true).append(true).open(path);
        let tried = opened.and_then(|_| if is_new { fs::remove_file(path) } else { Ok(()) });
        tried.map(|()| Self(path)).map_err(|error| Failure::Output(path.into(), error))
    }

    pub(crate) fn write(&self, content: io::Result<Vec<u8>>) -> Result<(), Failure> {
        content.and_then(|content| fs::write(self.0, content)).map_err(|error| Failure::Output(self.0.into(), error))
    }
}
