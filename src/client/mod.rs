//! The client commands (`tail`, `pub`, `send`, `questions`, `dismiss`, `roster`, `check`, `erase`, `hook`, `notify`,
//! `setup` and `doctor`) and the simulated agents of `demo`.
//!
//! They use only the wire protocol in `docs/reference/protocol-activity.md`, so they work with any AEP relay. `relay_link.rs`
//! and `socket.rs` connect over HTTP and WebSocket. `sse_reader.rs`, `feed/` and `event_attributes.rs` parse what arrives, and
//! `event_output.rs` formats events. Each command has its own module.
//!
//! Invariants: the token is sent only in `Authorization`, and text from a relay cannot control the terminal.

mod atomic_file;
mod backoff;
mod demo;
pub(super) mod dismiss;
pub(super) mod erase;
pub(super) mod error;
mod event_attributes;
mod event_builder;
pub(super) mod event_output;
mod feed;
pub(super) mod hook;
pub(super) mod installation;
pub(super) mod interrupt;
pub(super) mod notify;
mod publish;
mod question_pages;
pub(super) mod questions;
mod relay_check;
pub(super) mod relay_link;
mod roster;
mod send_command;
pub(super) mod setup;
mod socket;
mod sse_reader;
mod tail;
mod user_files;

use std::error::Error;
use std::io::{self, Write};

use super::terminal_escaping::escape_unprintable;
use crate::commands::relay_access::RelayAccess;
use crate::ops::auth::Token;
use crate::ops::config::{ClientAction, ClientCommand, Config};
use crate::ops::relay_url::RelayUrl;
use event_output::OutputFormat;
pub(super) use installation::new_token;
use relay_link::RelayLink;

/// Runs a client command and returns its exit status.
pub(super) fn run(command: &ClientCommand, config: &Config, out: &mut dyn Write) -> Result<u8, Box<dyn Error>> {
    interrupt::install_signal_handlers()?;
    let link = RelayLink::new(RelayAccess::find_with_localhost_alias(&command.url, config));
    let format = OutputFormat::for_stdout(command.json, command.colorless);
    match &command.action {
        ClientAction::Tail(args) => tail::run(&link, args, &config.arguments, format, out),
        ClientAction::Publish(publication) => {
            publish::run(&link, publication, config.arguments.capture.as_deref(), format, out)
        }
        ClientAction::Send(steering) => send_command::run(&link, steering, format, out),
        ClientAction::Roster => roster::run(&link, format, out),
        ClientAction::Check { warn, critical } => relay_check::run(&link, [*warn, *critical], command.json, out),
    }
}

/// Connects the simulated agents to a running relay. They run in the background until the relay stops.
pub(super) fn start_demo_agents(url: &RelayUrl, token: &Token) -> Result<(), Box<dyn Error>> {
    demo::start(&RelayLink::new(RelayAccess::new(url, Some(token))))
}

/// Prints a line on standard error.
pub(super) fn print_notice(text: &str) {
    let _unread = writeln!(io::stderr(), "aep-relay: {}", escape_unprintable(text));
}
