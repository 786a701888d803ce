//! The subcommands: `table.rs` lists them, and the files beside it define their arguments. Subcommands that need no
//! type for their arguments are defined here.

pub(super) mod account;
#[cfg(feature = "client")]
pub(super) mod admin;
#[cfg(feature = "client")]
pub(super) mod client;
pub(super) mod dead_letter;
#[cfg(feature = "client")]
pub(super) mod dismiss;
#[cfg(feature = "client")]
pub(super) mod erase;
#[cfg(feature = "client")]
pub(super) mod generate;
pub(super) mod help_groups;
#[cfg(feature = "client")]
pub(super) mod hook;
pub(super) mod jwt;
#[cfg(feature = "client")]
pub(super) mod notify;
pub(super) mod parsed;
#[cfg(feature = "client")]
pub(super) mod questions;
pub(super) mod setting_scope;
#[cfg(feature = "client")]
pub(super) mod setup;
pub(super) mod table;
#[cfg(feature = "client")]
pub(super) mod target_url;
#[cfg(test)]
mod tests;
pub(super) mod value_warnings;

use std::path::PathBuf;

use clap::{Arg, Command, value_parser};

/// The subcommand that means the same as none.
pub(super) const SERVE: &str = "serve";

fn define_serve() -> Command {
    Command::new(SERVE)
        .about("Run the relay, as aep-relay does without a command")
        .after_help("Examples:\n  aep-relay serve\n  aep-relay serve --history --port 9000")
}

fn define_check_config() -> Command {
    Command::new("check-config")
        .about("Check the configuration and print every setting")
        .arg(Arg::new("file").value_name("FILE").help("Configuration file, as with --config"))
        .after_help(
            "Checks the settings and the files that they name, without starting the server. Accepts every server \
             flag. Run it as the user that runs the relay. Exit status: 0 if the configuration is usable, 2 if not.\n\n\
             Example:\n  aep-relay check-config /etc/aep-relay/config.toml",
        )
}

fn define_backup() -> Command {
    let directory = Arg::new("directory").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new("backup")
        .about("Copy the databases to a directory, even while the relay runs")
        .arg(directory.help("Directory for the copy. It is created if needed and must not contain a database"))
        .after_help(
            "Copies history.db, delivery.db and accounts.db. The copy is a complete data directory: pass it as \
             --data-dir to inspect it, or to `aep-relay restore`. Accounts in PostgreSQL are not included. \
             Exit status: 0 on success, \
             1 on failure.\n\n\
             Example:\n  aep-relay backup /var/backups/aep-relay/$(date +%F) --data-dir /var/lib/aep-relay",
        )
}

#[cfg(feature = "client")]
fn define_demo() -> Command {
    Command::new("demo").about("Try the relay in a browser, with simulated agents").after_help(
        "Starts a relay on 127.0.0.1 with a generated token and prints a URL that opens the watch page. One simulated \
         agent asks for permission and reacts to your answer. Nothing is stored. Press Ctrl-C to stop.\n\n\
         Examples:\n  aep-relay demo\n  aep-relay demo --port 9000",
    )
}

fn define_copy_sessions() -> Command {
    Command::new("copy-sessions").about("Copy delivery.db into a PostgreSQL store").after_help(
        "Copies the sessions, tasks and dead letters in --data-dir to the database at AEP_SESSION_DATABASE_URL, in one \
         transaction. Stop the relay first. The store must be empty and have no active relay. Exit status: 0 on \
         success, 1 on failure.\n\n\
         Example:\n  aep-relay copy-sessions --data-dir /var/lib/aep-relay",
    )
}

fn define_migrate() -> Command {
    Command::new("migrate").about("Create or upgrade the database tables").after_help(
        "Creates or upgrades the tables at AEP_DATABASE_URL and AEP_SESSION_DATABASE_URL. Use the role that owns them. \
         In place of a URL that is not set, upgrades the existing file in --data-dir. An older relay cannot start on \
         upgraded tables. Exit status: 0 on success, 1 on failure.\n\n\
         Example:\n  AEP_SESSION_DATABASE_URL=postgres://owner@db.example/relay aep-relay migrate",
    )
}

fn define_restore() -> Command {
    let directory = Arg::new("directory").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new("restore")
        .about("Replace the databases with those of a backup")
        .arg(directory.help("Directory that holds the backup"))
        .after_help(
            "Replaces each database in --data-dir that the backup has. Stop the relay first. Clients that resume from \
             an event after the backup are told of the loss. Exit status: 0 on success, 1 on failure.\n\n\
             Example:\n  aep-relay restore /var/backups/aep-relay/2026-12-01 --data-dir /var/lib/aep-relay",
        )
}
