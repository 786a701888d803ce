//! Remembers the files that the settings were read from, so that the relay can notice when a secret is renewed.
//!
//! A renewal is a reload that reads only the watched files again. For the others it reuses the earlier content, so it
//! neither applies an unfinished edit of the configuration file nor fails because such an edit needs a restart.

use std::cell::RefCell;
use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use super::{Config, ReloadError};

/// The settings whose files are not watched. The relay rereads the database URLs and the NATS password when it
/// reconnects.
const UNWATCHED: [&str; 5] =
    ["config", "tls-ca", "database-url-file", "session-database-url-file", "cluster-password-file"];

/// Identifies one version of a file. It follows symbolic links, so it changes when Kubernetes swaps `..data`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileStamp {
    inode: (u64, u64),
    bytes: u64,
    changed: (i64, i64),
}

impl FileStamp {
    /// Returns `None` for a pipe or a device, which cannot be read twice.
    fn of(file: &Metadata) -> Option<Self> {
        let (inode, changed) = ((file.dev(), file.ino()), (file.ctime(), file.ctime_nsec()));
        file.is_file().then_some(Self { inode, bytes: file.len(), changed })
    }
}

#[derive(Clone)]
struct ReadFile {
    /// The setting's name as errors show it.
    setting: String,
    path: PathBuf,
    /// Present if the file is watched.
    stamp: Option<FileStamp>,
    content: Vec<u8>,
}

#[derive(Clone, Default)]
pub(super) struct ReadFiles {
    files: Vec<ReadFile>,
    /// Whether a reload of this configuration is a renewal.
    is_renewal: bool,
}

impl fmt::Debug for ReadFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.files.iter().map(|file| &file.path)).finish()
    }
}

/// Reads and records the files while settings are resolved.
#[derive(Default)]
pub(super) struct FileReader {
    reused: Vec<ReadFile>,
    read: RefCell<Vec<ReadFile>>,
}

impl FileReader {
    /// Returns the reader for a reload of the configuration that was read from `earlier`.
    pub(super) fn after(earlier: &ReadFiles) -> Self {
        let reused = earlier.files.iter().filter(|file| earlier.is_renewal && file.stamp.is_none());
        Self { reused: reused.cloned().collect(), read: RefCell::default() }
    }

    /// Reads a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
    pub(super) fn read(&self, setting: &str, path: PathBuf, bytes_max: u64) -> io::Result<Vec<u8>> {
        let file = match self.reused.iter().find(|file| file.setting == setting && file.path == path) {
            Some(reused) => reused.clone(),
            None => {
                let file = File::open(&path)?;
                let (stamp, mut content) = (FileStamp::of(&file.metadata()?), Vec::new());
                if file.take(bytes_max + 1).read_to_end(&mut content)? as u64 > bytes_max {
                    let problem = format!("the file is larger than {bytes_max} bytes");
                    return Err(io::Error::new(ErrorKind::InvalidData, problem));
                }
                ReadFile { setting: setting.to_owned(), path, stamp, content }
            }
        };
        let content = file.content.clone();
        self.read.borrow_mut().push(file);
        Ok(content)
    }

    /// Returns the record of the files that have been read. `name_of` maps a flag to its `Setting::name`, if it is set.
    pub(super) fn finish(&self, name_of: impl Fn(&str) -> Option<String>) -> ReadFiles {
        let unwatched: Vec<_> = UNWATCHED.into_iter().filter_map(name_of).collect();
        let mut files = self.read.take();
        for file in &mut files {
            file.stamp.take_if(|_| unwatched.contains(&file.setting));
            if file.stamp.is_some() {
                file.content = Vec::new();
            }
        }
        ReadFiles { files, is_renewal: false }
    }
}

impl Config {
    /// Returns whether any setting was read from a file.
    pub(crate) fn has_files(&self) -> bool {
        !self.files.files.is_empty()
    }

    /// Returns the versions of the watched files that this configuration was read from.
    pub(crate) fn stamps_read(&self) -> Vec<Option<FileStamp>> {
        self.files.files.iter().filter_map(|file| file.stamp).map(Some).collect()
    }

    /// Returns the current versions of the same files. A missing file has none.
    pub(crate) fn stamps_now(&self) -> Vec<Option<FileStamp>> {
        let watched = self.files.files.iter().filter(|file| file.stamp.is_some());
        watched.map(|file| FileStamp::of(&fs::metadata(&file.path).ok()?)).collect()
    }

    /// Like [`Self::read_anew`], but reads only the watched files again.
    pub(crate) fn read_renewed(&self) -> Result<(Self, Vec<&'static str>), ReloadError> {
        let mut renewing = self.clone();
        renewing.files.is_renewal = true;
        renewing.read_anew()
    }
}
