//! The `aep-relay` program: reads the [`Config`], then runs a subcommand or the server.

use std::process::ExitCode;

use aep_relay::ops::config::Config;
use aep_relay::{commands, server};

/// musl's allocator is slow, and has one lock for all threads.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match Config::from_process() {
        Err(stop) => commands::report(stop),
        Ok(config) => commands::dispatch(&config).unwrap_or_else(|| server::run(config, |_| Ok(String::new()))),
    }
}
