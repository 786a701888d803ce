//! The arguments of `aep-relay questions`.

use clap::{ArgMatches, Command};

use super::client::{EventSelection, define_client_command, selection_arguments};
use crate::ops::relay_url::RelayUrl;

#[derive(Debug, Clone)]
pub(crate) struct QuestionsCommand {
    pub(crate) url: RelayUrl,
    /// Print JSON lines, even on a terminal.
    pub(crate) json: bool,
    /// The filter and the capture ceiling.
    pub(crate) selection: EventSelection,
}

impl QuestionsCommand {
    pub(super) fn from_matches(given: &mut ArgMatches) -> Option<Self> {
        let selection = EventSelection::from_matches(given, &["session", "agent"]);
        Some(Self { url: given.get_one("url").cloned()?, json: given.get_flag("json"), selection })
    }
}

pub(super) fn define() -> Command {
    let examples = "Examples:
  aep-relay questions
  aep-relay questions --agent claude-code --json

To answer one: aep-relay send SESSION respond --subject ID --option OPTION
To close one without an answer: aep-relay dismiss SESSION ID";
    let arguments = selection_arguments().into_iter().filter(|argument| argument.get_id() != "type");
    define_client_command("questions", "List the questions that wait for an answer", examples).args(arguments)
}
