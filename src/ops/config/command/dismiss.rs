//! The arguments of `aep-relay dismiss`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command};

use super::client::define_client_command;
use crate::ops::relay_url::RelayUrl;

#[derive(Debug, Clone)]
pub(crate) struct DismissCommand {
    pub(crate) url: RelayUrl,
    /// Print JSON lines, even on a terminal.
    pub(crate) json: bool,
    pub(crate) session: String,
    /// `None` selects all of the session's questions.
    pub(crate) id: Option<String>,
}

impl DismissCommand {
    pub(super) fn from_matches(given: &ArgMatches) -> Option<Self> {
        Some(Self {
            url: given.get_one("url").cloned()?,
            json: given.get_flag("json"),
            session: given.get_one("session").cloned()?,
            id: given.get_one("id").cloned(),
        })
    }
}

pub(super) fn define() -> Command {
    let examples = "Examples:
  aep-relay dismiss s1 q-17
  aep-relay dismiss s1

The token must be allowed to read and answer the question. An agent that still waits gets no answer.";
    let session = Arg::new("session").value_name("SESSION").required(true).help("Name of the session");
    let id = Arg::new("id").value_name("ID").help("Id of the question [default: all questions of the session]");

    define_client_command("dismiss", "Close a question for all users without answering it", examples)
        .arg(session.value_parser(NonEmptyStringValueParser::new()))
        .arg(id)
}
