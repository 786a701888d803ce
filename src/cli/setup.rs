//! The arguments of `aep-relay setup` and `aep-relay doctor`.

use std::path::PathBuf;

use clap::{ArgMatches, Args};

use super::hook::{CodingAgent, FlagList, split_flags};
use super::notify::{SecretSource, parse_link};
use super::resolved_arguments::resolved_from;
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
    pub(crate) skips_confirmation: bool,
}

resolved_from!(SetupCommand, SetupArguments);

const NOTIFY_ARGUMENTS: [&str; 5] =
    ["notify", "notify_file", "notify_flags", "add_notify_flags", "remove_notify_flags"];

#[derive(Args)]
#[command(after_help = SETUP_HELP)]
struct SetupArguments {
    /// Address at which your phone reaches the relay. Shows a QR code that signs it in
    #[arg(long, value_name = "URL", value_parser = parse_link)]
    link: Option<RelayUrl>,
    /// Forget that address
    #[arg(long, conflicts_with = "link")]
    no_link: bool,
    /// Send notifications to this ntfy topic or Slack webhook
    #[arg(long, value_name = "URL")]
    notify: Option<String>,
    /// Read that URL from FILE, so that other users cannot see it
    #[arg(long, value_name = "FILE", conflicts_with = "notify")]
    notify_file: Option<PathBuf>,
    /// Replace your flags for `aep-relay notify`, such as '--finished --after 30s'
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    notify_flags: Option<FlagList>,
    /// Add these flags to the notifier, and keep its others
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    add_notify_flags: Vec<FlagList>,
    /// Remove these flags from the notifier, and keep its others
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    remove_notify_flags: Vec<FlagList>,
    /// Stop sending notifications
    #[arg(long, conflicts_with_all = NOTIFY_ARGUMENTS)]
    no_notify: bool,
    /// Connect only this agent (repeatable), or all that are installed [default: all at first, and later those that are
    /// connected]
    #[arg(long, value_parser = [&CodingAgent::ALL.map(CodingAgent::name)[..], &["all"]].concat())]
    agent: Option<Vec<String>>,
    /// Replace the hooks' flags, except those that restrict them [default: '--capture redacted --wait-while-away
    /// --interactive-only', and --allow-cancel for Codex]
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    hook_flags: Option<FlagList>,
    /// Add these flags to the hooks, and keep their others
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    add_hook_flags: Vec<FlagList>,
    /// Remove these flags from the hooks, and keep their others
    #[arg(long, value_name = "FLAGS", allow_hyphen_values = true, value_parser = split_flags)]
    remove_hook_flags: Vec<FlagList>,
    /// Remove the hooks and services. The token and the history stay
    #[arg(long, conflicts_with_all = NOTIFY_ARGUMENTS)]
    #[arg(conflicts_with_all = ["link", "agent", "hook_flags", "add_hook_flags", "remove_hook_flags"])]
    remove: bool,
    /// Only list the changes
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before making the changes
    #[arg(long, short)]
    yes: bool,
}

impl SetupArguments {
    fn resolve(self, _: &ArgMatches) -> SetupCommand {
        // `all` is not an agent's name, so it gives the empty list.
        let agents = |names: Vec<String>| names.iter().map(|name| CodingAgent::from_name(name)).collect::<Option<_>>();

        SetupCommand {
            agents: self.agent.map(|names| agents(names).unwrap_or_default()),
            hook_flags: self.hook_flags,
            added_hook_flags: self.add_hook_flags.concat(),
            removed_hook_flags: self.remove_hook_flags.concat(),
            link: self.link,
            forgets_link: self.no_link,
            notify: self.notify.map(SecretSource::Value).or(self.notify_file.map(SecretSource::File)),
            notify_flags: self.notify_flags,
            added_notify_flags: self.add_notify_flags.concat(),
            removed_notify_flags: self.remove_notify_flags.concat(),
            stops_notifying: self.no_notify,
            removes: self.remove,
            is_dry_run: self.dry_run,
            skips_confirmation: self.yes,
        }
    }
}

const SETUP_HELP: &str = "Examples:
  aep-relay setup
  aep-relay setup --link https://laptop.example.net --notify https://ntfy.example.com/agents

The relay listens only on 127.0.0.1. Run the command again to change a choice; the others are kept.
Exit status: 0 on success, 1 on failure, 2 invalid arguments.";

pub(super) const DOCTOR_HELP: &str = "\
Stops at the first problem and says how to fix it. Runs each agent's hook for a test session, and sends a test \
notification.
Exit status: 0 if everything works, 1 if not.

Example:\n  aep-relay doctor";
