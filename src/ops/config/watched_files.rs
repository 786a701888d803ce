//! Remembers the files that the settings were read from, so that the relay can notice when a secret is renewed.
//!
//! A renewal is a reload that reads only some of the watched files again. For all other files it reuses the earlier
//! content. It therefore neither applies an unfinished edit of the configuration file, nor fails because of a file that
//! it was not asked to read.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Config, ReloadError};

/// The settings whose files are not watched. The relay rereads the database URLs and the NATS password when it
/// reconnects.
const UNWATCHED: [&str; 5] =
    ["config", "tls-ca", "database-url-file", "session-database-url-file", "cluster-password-file"];

/// The settings whose files are only valid together.
const TLS_PAIR: [&str; 2] = ["tls-cert", "tls-key"];

/// Identifies one version of a file. It follows symbolic links, so it changes when Kubernetes swaps `..data`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: (u64, u64),
    bytes: u64,
    changed: (i64, i64),
}

impl FileStamp {
    /// Returns `None` for a pipe or a device, which cannot be read twice.
    fn from_metadata(file: &Metadata) -> Option<Self> {
        let inode = (file.dev(), file.ino());
        let changed = (file.ctime(), file.ctime_nsec());
        file.is_file().then_some(Self { inode, bytes: file.len(), changed })
    }

    /// Returns the current version of a file. A missing file has none.
    fn from_path(path: &Path) -> Option<Self> {
        Self::from_metadata(&fs::metadata(path).ok()?)
    }
}

/// Watched files that are renewed together, with their versions: the TLS certificate and key, or any other single file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FileGroup(BTreeMap<PathBuf, Option<FileStamp>>);

impl FileGroup {
    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.keys()
    }

    /// Returns whether the files still have these versions.
    pub(crate) fn are_files_unchanged(&self) -> bool {
        self.0.iter().all(|(path, stamp)| FileStamp::from_path(path) == *stamp)
    }
}

#[derive(Clone)]
struct LoadedFile {
    /// The setting's name as errors show it.
    setting: String,
    path: PathBuf,
    /// Present if the file is watched.
    stamp: Option<FileStamp>,
    content: Vec<u8>,
}

#[derive(Clone, Default)]
pub(super) struct LoadedFiles {
    files: Vec<LoadedFile>,
    tls_paths: Vec<PathBuf>,
    cell_map_path: Option<PathBuf>,
    /// Whether the relay uses an earlier cell map than the one in `files`. That file then always counts as changed.
    pub(super) is_cell_map_refused: bool,
    /// The files to read again, if a reload of this configuration is a renewal.
    renewed: Option<HashSet<PathBuf>>,
}

impl LoadedFiles {
    /// Returns whether a reload is a renewal that does not read the cell map again.
    pub(super) fn reuses_cell_map(&self) -> bool {
        self.renewed.as_ref().zip(self.cell_map_path.as_ref()).is_some_and(|(renewed, map)| !renewed.contains(map))
    }
}

impl fmt::Debug for LoadedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.files.iter().map(|file| &file.path)).finish()
    }
}

/// Reads and records the files while settings are resolved.
#[derive(Default)]
pub(super) struct FileReader {
    /// Keyed by setting and path.
    reused: HashMap<(String, PathBuf), LoadedFile>,
    read: RefCell<Vec<LoadedFile>>,
}

impl FileReader {
    /// Returns the reader for a reload of the configuration that was read from `earlier`.
    pub(super) fn for_reload(earlier: &LoadedFiles) -> Self {
        let is_reused = |file: &&LoadedFile| {
            earlier.renewed.as_ref().is_some_and(|paths| file.stamp.is_none() || !paths.contains(&file.path))
        };
        let entry = |file: &LoadedFile| ((file.setting.clone(), file.path.clone()), file.clone());
        Self { reused: earlier.files.iter().filter(is_reused).map(entry).collect(), read: RefCell::default() }
    }

    /// Reads a whole file. Fails if it is larger than `bytes_max`, without reading the rest.
    pub(super) fn read(&self, setting: &str, path: PathBuf, bytes_max: u64) -> io::Result<Vec<u8>> {
        let file = match self.reused.get(&(setting.to_owned(), path.clone())) {
            Some(reused) => reused.clone(),
            None => {
                let file = File::open(&path)?;
                let stamp = FileStamp::from_metadata(&file.metadata()?);
                let mut content = Vec::new();
                if file.take(bytes_max + 1).read_to_end(&mut content)? as u64 > bytes_max {
                    let problem = format!("the file is larger than {bytes_max} bytes");
                    return Err(io::Error::new(ErrorKind::InvalidData, problem));
                }
                LoadedFile { setting: setting.to_owned(), path, stamp, content }
            }
        };
        let content = file.content.clone();
        self.read.borrow_mut().push(file);
        Ok(content)
    }

    /// Returns the record of the files that have been read. `name_of` maps a flag to its `Setting::name`, if it is set.
    pub(super) fn loaded_files(&self, name_of: impl Fn(&str) -> Option<String>) -> LoadedFiles {
        let unwatched: Vec<_> = UNWATCHED.into_iter().filter_map(&name_of).collect();
        let pair: Vec<_> = TLS_PAIR.into_iter().filter_map(&name_of).collect();
        let mut files = self.read.take();
        for file in &mut files {
            if unwatched.contains(&file.setting) {
                file.stamp = None;
            }
        }
        let tls_paths = files.iter().filter(|file| pair.contains(&file.setting)).map(|file| file.path.clone());
        let cell_map = name_of("cell-map").and_then(|name| files.iter().find(|file| file.setting == name));
        let cell_map_path = cell_map.map(|file| file.path.clone());
        LoadedFiles { tls_paths: tls_paths.collect(), cell_map_path, files, ..LoadedFiles::default() }
    }
}

impl Config {
    /// Returns whether any setting was read from a file.
    pub(crate) fn has_settings_from_files(&self) -> bool {
        !self.files.files.is_empty()
    }

    /// Returns the groups in which a watched file differs from the version that this configuration was read from.
    pub(crate) fn changed_files(&self) -> Vec<FileGroup> {
        // The key is `None` for the TLS pair.
        let mut groups = BTreeMap::<Option<&Path>, (FileGroup, bool)>::new();
        for file in self.files.files.iter().filter(|file| file.stamp.is_some()) {
            let key = (!self.files.tls_paths.contains(&file.path)).then_some(&*file.path);
            let (group, has_changed) = groups.entry(key).or_default();
            let stamp = FileStamp::from_path(&file.path);
            group.0.insert(file.path.clone(), stamp);
            let is_refused = self.files.is_cell_map_refused && self.files.cell_map_path.as_ref() == Some(&file.path);
            *has_changed |= stamp != file.stamp || is_refused;
        }
        groups.into_values().filter_map(|(group, has_changed)| has_changed.then_some(group)).collect()
    }

    /// Like [`Self::reload`], but reads only the files of `groups` again.
    pub(crate) fn reload_changed_files(&self, groups: &[&FileGroup]) -> Result<(Self, Vec<&'static str>), ReloadError> {
        let mut renewing = self.clone();
        renewing.files.renewed = Some(groups.iter().flat_map(|group| group.paths()).cloned().collect());
        renewing.reload()
    }
}
