//! Credential files that are read again for each connection to NATS or PostgreSQL.

use std::fs::File;
use std::path::PathBuf;
use std::{fmt, io};

use crate::base::text_encoding;

const FILE_BYTES_MAX: u64 = 4 << 20;

/// The path of a file whose content may be replaced while the relay runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RenewableFile(PathBuf);

impl RenewableFile {
    pub(crate) const fn new(path: PathBuf) -> Self {
        Self(path)
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn path(&self) -> &std::path::Path {
        &self.0
    }

    /// Returns the file's content, which need not be text.
    #[cfg(feature = "cluster")]
    pub(crate) fn read_bytes(&self) -> io::Result<Vec<u8>> {
        text_encoding::read_limited(File::open(&self.0)?, FILE_BYTES_MAX)
    }

    /// Returns the file's text without surrounding whitespace.
    pub(crate) fn read(&self) -> io::Result<String> {
        Ok(text_encoding::trim_bom_and_whitespace(&text_encoding::read_and_decode(
            File::open(&self.0)?,
            FILE_BYTES_MAX,
        )?)
        .to_owned())
    }

    /// Returns the text, unless the file is empty, is unreadable, or is a pipe, which could block.
    pub(crate) fn read_again(&self) -> Option<String> {
        self.0.is_file().then(|| self.read().ok())?.filter(|text| !text.is_empty())
    }
}

impl fmt::Display for RenewableFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(f)
    }
}
