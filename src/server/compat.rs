//! Released functions that only other programs call.

use std::process::ExitCode;

use super::standalone::serve_until_shutdown;
use crate::ops::config::Config;

/// Serves like [`run_with_log`](super::run_with_log), but does not start the log.
#[must_use]
pub fn run(config: Config) -> ExitCode {
    serve_until_shutdown(config, |_| Ok(String::new()))
}
