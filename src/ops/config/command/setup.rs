//! The arguments of `aep-relay setup` and `aep-relay doctor`.

use std::path::PathBuf;

use clap::{ArgAction, ArgMatches, Command, value_parser};

use super::client::{switch_argument, value_argument};
use super::hook::{CodingAgent, flags_argument};
use super::notify::{SecretSource, parse_link};
use crate::ops::relay_url::RelayUrl;

/// `aep-relay setup`. A choice that is `None` keeps its earlier value.
#[derive(Debug, Clone)]
pub(crate) struct SetupCommand {
    /// An empty list stands for all agents that are installed.
    pub(crate) agents: Option<Vec<CodingAgent>>,
    pub(crate) hook_flags: Option<Vec<String>>,
    pub(crate) added_hook_flags: Vec<String>,
    pub(crate) removed_hook_flags: Vec<String>,
    /// The address at which a phone reaches the relay.
    pub(crate) link: Option<RelayUrl>,
    pub(crate) forgets_link: bool,
    /// The URL that notifications are posted to.
    pub(crate) notify: Option<SecretSource>,
    pub(crate) notify_flags: Option<Vec<String>>,
    pub(crate) added_notify_flags: Vec<String>,
    pub(crate) removed_notify_flags: Vec<String>,
    pub(crate) stops_notifying: bool,
    pub(crate) removes: bool,
    pub(crate) is_dry_run: bool,
    pub(crate) skips_question: bool,
}

impl SetupCommand {
    pub(super) fn from_matches(given: &ArgMatches) -> Self {
        let agents = given.get_many::<String>("agent");
        let notify_file = given.get_one("notify-file").cloned().map(SecretSource::File);
        let words = |id: &str| given.get_many::<Vec<String>>(id).into_iter().flatten().flatten().cloned().collect();

        Self {
            agents: agents
                .map(|names| names.map(|name| CodingAgent::from_name(name)).collect::<Option<_>>().unwrap_or_default()),
            hook_flags: given.get_one("hook-flags").cloned(),
            added_hook_flags: words("add-hook-flags"),
            removed_hook_flags: words("remove-hook-flags"),
            link: given.get_one("link").cloned(),
            forgets_link: given.get_flag("no-link"),
            notify: given.get_one("notify").cloned().map(SecretSource::Value).or(notify_file),
            notify_flags: given.get_one("notify-flags").cloned(),
            added_notify_flags: words("add-notify-flags"),
            removed_notify_flags: words("remove-notify-flags"),
            stops_notifying: given.get_flag("no-notify"),
            removes: given.get_flag("remove"),
            is_dry_run: given.get_flag("dry-run"),
            skips_question: given.get_flag("yes"),
        }
    }
}

pub(super) fn define_setup() -> Command {
    let flags = flags_argument;
    let notify = ["notify", "notify-file", "notify-flags", "add-notify-flags", "remove-notify-flags"];

    Command::new("setup")
        .about("Connect your coding agents, and run the relay as a user service")
        .args([
            value_argument(
                "link",
                "URL",
                "Address at which your phone reaches the relay. Shows a QR code that signs it in",
            )
            .value_parser(parse_link),
            switch_argument("no-link", "Forget that address").conflicts_with("link"),
            value_argument("notify", "URL", "Send notifications to this ntfy topic or Slack webhook"),
            value_argument("notify-file", "FILE", "Read that URL from FILE, so that other users cannot see it")
                .value_parser(value_parser!(PathBuf))
                .conflicts_with("notify"),
            flags("notify-flags", "Replace your flags for `aep-relay notify`, such as '--finished --after 30s'"),
            flags("add-notify-flags", "Add these flags to the notifier, and keep its others").action(ArgAction::Append),
            flags("remove-notify-flags", "Remove these flags from the notifier, and keep its others")
                .action(ArgAction::Append),
            switch_argument("no-notify", "Stop sending notifications").conflicts_with_all(notify),
            value_argument(
                "agent",
                "AGENT",
                "Connect only this agent (repeatable), or all that are installed [default: all at first, and later \
                 those that are connected]",
            )
            .action(ArgAction::Append)
            .value_parser([&CodingAgent::ALL.map(CodingAgent::name)[..], &["all"]].concat()),
            flags(
                "hook-flags",
                "Replace the hooks' flags, except those that restrict them [default: '--capture redacted \
                 --wait-while-away --interactive-only', and --allow-cancel for Codex]",
            ),
            flags("add-hook-flags", "Add these flags to the hooks, and keep their others").action(ArgAction::Append),
            flags("remove-hook-flags", "Remove these flags from the hooks, and keep their others")
                .action(ArgAction::Append),
            switch_argument("remove", "Remove the hooks and services. The token and the history stay")
                .conflicts_with_all(notify)
                .conflicts_with_all(["link", "agent", "hook-flags", "add-hook-flags", "remove-hook-flags"]),
            switch_argument("dry-run", "Only list the changes"),
            switch_argument("yes", "Do not ask before making the changes").short('y'),
        ])
        .after_help(
            "Examples:\n  aep-relay setup\n  aep-relay setup --link https://laptop.example.net --notify \
             https://ntfy.example.com/agents\n\n\
             The relay listens only on 127.0.0.1. Run the command again to change a choice; the others are kept.\n\
             Exit status: 0 on success, 1 on failure, 2 invalid arguments.",
        )
}

pub(super) fn define_doctor() -> Command {
    Command::new("doctor").about("Check what setup installed, from the hooks to the notifications").after_help(
        "Stops at the first problem and says how to fix it. Runs each agent's hook for a test session, and sends a \
         test notification.\n\
         Exit status: 0 if everything works, 1 if not.\n\n\
         Example:\n  aep-relay doctor",
    )
}
