//! The arguments of `aep-relay erase`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgMatches, Command};

use super::client::url_argument;
use crate::ops::relay_url::RelayUrl;

#[derive(Debug, Clone)]
pub(crate) struct EraseCommand {
    pub(crate) url: RelayUrl,
    pub(crate) session: String,
}

impl EraseCommand {
    pub(super) fn from_matches(given: &ArgMatches) -> Option<Self> {
        let url = given.get_one("url").cloned().or_else(|| RelayUrl::parse("").ok())?;
        Some(Self { url, session: given.get_one("session").cloned()? })
    }
}

pub(super) fn define() -> Command {
    let session = Arg::new("session").value_name("SESSION").required(true).help("Name of the session");
    Command::new("erase")
        .about("Erase a session from a relay's memory and disk, or from its whole cluster")
        .arg(session.value_parser(NonEmptyStringValueParser::new()))
        .arg(url_argument().long("url"))
        .after_help(
            "Needs the relay's main token, or a token with the erase grant. Backups keep the session. Exit status: 0 \
             if the session was erased, 1 if the relay has no such session or the request failed.\n\n\
             Example:\n  aep-relay erase s1 --token-file token",
        )
}
