//! The `aep-relay` program: reads the [`Config`], then runs a subcommand or the server.

use std::io;
use std::process::ExitCode;

use aep_relay::ops::config::Config;
use aep_relay::{commands, server};

fn main() -> ExitCode {
    match Config::from_process() {
        Err(stop) => stop.report(),
        Ok(config) => match &config.command {
            Some(command) => commands::run(command, &config, &mut io::stdout()),
            None => server::run_with_log(config, |_| Ok(String::new())),
        },
    }
}
