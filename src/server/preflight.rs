//! Checks the paths in the configuration before they are needed. Startup and `check-config` both run these checks,
//! which leave nothing behind.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::SocketAddr;
use std::path::{self, Path};

use uuid::Uuid;

use crate::base::listen_address::ListenAddress;
use crate::ops::config::Config;
use crate::store::backup::{ACCOUNTS_FILE, DELIVERY_FILE};
use crate::store::history::{HISTORY_FILE, RetentionLimits, SIZED_FILES};
use crate::store::{DeliveryFile, DiskSpace};

const MIB: u64 = 1 << 20;

/// Checks the data directory and the snapshot path. Returns a warning if the directory is unusable but not needed, or
/// is too small for the history.
pub(super) fn check_storage(config: &Config) -> Result<Option<String>, String> {
    let warning = if database_files(config).next().is_some() {
        check_data_directory(config)?;
        history_space_warning(config)
    } else {
        config.is_explicitly_set("data-dir").then(|| check_data_directory(config)).and_then(Result::err)
    };
    if database_files(config).any(|name| name == DELIVERY_FILE)
        && let Some(file) = DeliveryFile::find(&config.data_dir)
    {
        file.check_not_copied().map_err(|error| error.to_string())?;
    }
    if let Some(path) = &config.snapshot {
        let checked = check_file(config, path, fs::FileType::is_file);
        checked.map_err(|error| {
            unusable_path_message("AEP_SNAPSHOT", path, &error, "choose a regular file in a writable directory")
        })?;
    }
    Ok(warning)
}

/// Checks that the Unix sockets can be created. At startup, binding them is the check.
pub(super) fn check_sockets(config: &Config) -> Result<(), String> {
    let admin = config.admin.as_ref().map(|admin| ("AEP_ADMIN", admin.address.clone()));
    let reload = config.reload_socket.clone().map(|path| ("AEP_RELOAD_SOCKET", ListenAddress::Unix(path)));
    for (setting, address) in [("AEP_LISTEN", config.address())].into_iter().chain(admin).chain(reload) {
        let ListenAddress::Unix(path) = address else { continue };
        let checked = SocketAddr::from_pathname(&path).and_then(|_| check_file(config, &path, FileTypeExt::is_socket));
        checked.map_err(|error| {
            unusable_path_message(setting, &path, &error, "choose a socket path in a writable directory")
        })?;
    }
    Ok(())
}

/// Returns the databases that the relay will open in the data directory.
pub(super) fn database_files(config: &Config) -> impl Iterator<Item = &'static str> {
    let has_accounts = config.limits.devices.on && config.database_url.is_none();
    let has_sessions = config.limits.sessions && config.session_database().is_none();
    let files =
        [(has_sessions, DELIVERY_FILE), (has_accounts, ACCOUNTS_FILE), (config.history.is_some(), HISTORY_FILE)];
    files.into_iter().filter_map(|(is_used, name)| is_used.then_some(name))
}

fn check_data_directory(config: &Config) -> Result<(), String> {
    let directory = &config.data_dir;
    check_writable(existing_ancestor(directory))
        .map_err(|error| unusable_path_message("AEP_DATA_DIR", directory, &error, "choose a writable directory"))?;
    for path in database_files(config).map(|name| directory.join(name)).filter(|path| !is_missing(path)) {
        let opened = File::options().read(true).write(true).open(&path);
        opened.map_err(|error| {
            unusable_path_message("AEP_DATA_DIR", &path, &error, "check the file's owner and permissions")
        })?;
    }
    Ok(())
}

fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Returns the part of a directory's path that exists. Startup creates the rest.
fn existing_ancestor(directory: &Path) -> &Path {
    directory.ancestors().find(|path| !is_missing(path)).unwrap_or(Path::new("."))
}

/// Returns a warning if the disk would be full before the history reaches its size limit.
fn history_space_warning(config: &Config) -> Option<String> {
    let history = config.history?;
    let directory = &config.data_dir;

    let files = SIZED_FILES.iter().filter_map(|name| fs::metadata(directory.join(name)).ok());
    let occupied: u64 = files.map(|file| file.len()).sum();
    let available = DiskSpace::measure(existing_ancestor(directory))?.free_bytes.saturating_add(occupied);

    let required_for = |bytes| RetentionLimits { bytes, age: history.age }.required_disk_bytes();
    let required = required_for(history.bytes as u64);
    if required <= available {
        return None;
    }

    // A smaller history needs no more working space than one of the available size.
    let working_space = required_for(available) - available;
    let remedy = match available.saturating_sub(working_space) / MIB {
        0 => "use a larger volume".to_owned(),
        fitting => format!("set AEP_HISTORY_BYTES to {fitting}MiB or less, or use a larger volume"),
    };

    Some(format!(
        "the history needs {} MiB for AEP_HISTORY_BYTES and its working space, but {} has room for {} MiB, so all \
         publishers will get 503 when the disk is full; {remedy}",
        required.div_ceil(MIB),
        directory.display(),
        available / MIB,
    ))
}

/// Checks that a file can be created at `path`, replacing nothing but a file of the expected type.
fn check_file(config: &Config, path: &Path, is_expected: fn(&fs::FileType) -> bool) -> io::Result<()> {
    let path = path::absolute(path)?;
    let data_directory = path::absolute(&config.data_dir)?;
    let is_created_at_startup =
        |path: &Path| database_files(config).next().is_some() && data_directory.starts_with(path) && !path.exists();
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") || is_created_at_startup(&path) {
        return Err(io::Error::other("the path is a directory"));
    }
    if fs::metadata(&path).is_ok_and(|found| !is_expected(&found.file_type())) {
        return Err(io::Error::other("the path exists but has the wrong file type"));
    }
    path.parent().filter(|parent| !is_created_at_startup(parent)).map_or(Ok(()), check_writable)
}

/// Creates and removes a file, because permission bits do not reveal ACLs or read-only mounts.
fn check_writable(directory: &Path) -> io::Result<()> {
    let probe = directory.join(format!(".aep-relay-check-{}", Uuid::new_v4()));
    match File::create_new(&probe) {
        Ok(_) => fs::remove_file(probe),
        // The relay must start on a full disk, so that acknowledgements can free space.
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        Err(error) => Err(error),
    }
}

fn unusable_path_message(setting: &str, path: &Path, error: &io::Error, advice: &str) -> String {
    format!("cannot use {} ({setting}): {error}; {advice}", path.display())
}
