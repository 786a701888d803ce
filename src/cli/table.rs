//! Lists the settings that each subcommand reads, and groups the subcommands by task for the top-level help.

use clap::Command;

use crate::ops::config::SettingScope::{
    self, Accounts, Backup, Client, CopySessions, DeadLetters, Demo, Generate, Migrate, Move, Operator, Server, Setup,
};

/// Each group's heading and subcommands, in the order of the help.
#[rustfmt::skip]
const GROUPS: &[(&str, &[(&str, SettingScope)])] = &[
    ("Get started", &[("demo", Demo), ("setup", Setup), ("doctor", Generate), ("serve", Server)]),
    ("Work with agents", &[
        ("tail", Client), ("pub", Client), ("send", Client), ("questions", Client), ("dismiss", Client),
        ("roster", Client), ("notify", Client), ("hook", Client),
    ]),
    ("Operate a relay", &[
        ("check", Client), ("top", Operator), ("connections", Operator), ("slow", Operator), ("sessions", Operator),
        ("disconnect", Operator), ("ready", Operator), ("drain", Operator), ("reload", Operator), ("log", Operator),
    ]),
    ("Deploy", &[("check-config", Server), ("generate", Generate)]),
    ("Manage data", &[
        ("backup", Backup), ("restore", Backup), ("erase", Client), ("move", Move), ("dlq", DeadLetters),
        ("migrate", Migrate), ("copy-sessions", CopySessions),
    ]),
    ("Manage access", &[("token", Accounts), ("account", Accounts), ("key", Accounts), ("device", Accounts)]),
];

/// The ids of the arguments that give the URL of the relay or admin listener to connect to, in place of the settings.
/// `check` has both, and every other subcommand at most the first.
#[cfg(feature = "client")]
pub(super) const RELAY_URL_ARGUMENTS: [&str; 2] = ["url", "url_flag"];

/// The number of groups whose commands `-h` describes. For the other groups, it lists only the names.
const EVERYDAY_GROUPS: usize = 2;

/// Returns the settings that a subcommand reads, or `None` if no subcommand has this name.
pub(super) fn setting_scope(name: &str) -> Option<SettingScope> {
    GROUPS.iter().flat_map(|(_, rows)| *rows).find(|(listed, _)| *listed == name).map(|(_, scope)| *scope)
}

/// Replaces clap's flat list of subcommands with the groups. `is_brief` selects the form for `-h`.
pub(super) fn with_grouped_help(parser: Command, is_brief: bool) -> Command {
    let mut sections = Vec::new();
    let mut summaries = Vec::new();
    for (index, (heading, rows)) in GROUPS.iter().enumerate() {
        // A build without the `client` feature lacks some commands.
        let commands: Vec<&Command> = rows.iter().filter_map(|(name, _)| parser.find_subcommand(name)).collect();
        if commands.is_empty() {
            continue;
        }

        if is_brief && index >= EVERYDAY_GROUPS {
            let names: Vec<&str> = commands.into_iter().map(Command::get_name).collect();
            summaries.push(format!("  {heading:<15}  {}", names.join(", ")));
        } else {
            let lines: Vec<String> = commands.into_iter().map(subcommand_help_line).collect();
            sections.push(format!("{heading}:\n{}", lines.join("\n")));
        }
    }
    if !summaries.is_empty() {
        sections.push(format!("More commands:\n{}", summaries.join("\n")));
    }
    let sections = sections.join("\n\n");
    let template = format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{sections}\n\n{{all-args}}{{after-help}}");
    parser.override_usage("aep-relay [OPTIONS] [COMMAND]").help_template(template).mut_subcommands(|it| it.hide(true))
}

fn subcommand_help_line(command: &Command) -> String {
    format!("  {:<15}  {}", command.get_name(), command.get_about().unwrap_or_default())
}
