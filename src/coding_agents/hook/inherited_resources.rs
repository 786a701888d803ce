//! Keeps background processes from holding the agent's open files and working directory.
//!
//! A process that retries the backlog outlives its session by ten minutes or more. It would keep a lock such as that
//! of `flock FILE codex`, and keep the project's file system from being unmounted.

use std::env;
use std::ffi::OsString;
use std::os::fd::RawFd;
use std::path::PathBuf;

use crate::ops::config::Config;

/// The first descriptor after standard input, output and error.
const FIRST_INHERITED_DESCRIPTOR: RawFd = 3;
/// The variables with paths that a background process resolves again while it runs.
const PATH_VARIABLES: [&str; 5] = ["HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Keeps child processes from inheriting open files, except those that a setting names, as in `--token-file /dev/fd/3`.
pub(super) fn withhold_descriptors_from_children() {
    let settings = env::args_os().chain(env::vars_os().map(|(_, value)| value));
    let named: Vec<RawFd> = settings.filter_map(named_descriptor).collect();

    close_fds::set_fds_cloexec_threadsafe(FIRST_INHERITED_DESCRIPTOR, &named);
}

fn named_descriptor(setting: OsString) -> Option<RawFd> {
    let (_, rest) = setting.to_str()?.rsplit_once("/fd/")?;
    rest.split('/').next()?.parse::<u16>().ok().map(RawFd::from)
}

/// Changes to the root directory, unless a relative path needs the current one. The process must start no other
/// background process afterwards, because that would resolve the command line's paths again.
pub(super) fn leave_working_directory(config: &Config) {
    let variables = PATH_VARIABLES.into_iter().filter_map(env::var_os).filter(|value| !value.is_empty());
    let mut paths = variables.map(PathBuf::from).chain(config.client_token_file.clone());

    if paths.all(|path| path.is_absolute()) {
        let _still_works_where_it_is = env::set_current_dir("/");
    }
}
