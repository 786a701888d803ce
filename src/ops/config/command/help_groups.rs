//! Groups the subcommands by task, for the top-level help.

use clap::Command;

/// Each group's heading and subcommands, in the order of the help.
const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["demo", "setup", "doctor", "serve"]),
    ("Work with agents", &["tail", "pub", "send", "questions", "dismiss", "roster", "notify", "hook"]),
    (
        "Operate a relay",
        &["check", "top", "connections", "slow", "sessions", "disconnect", "ready", "drain", "reload", "log"],
    ),
    ("Deploy", &["check-config", "generate"]),
    ("Manage data", &["backup", "restore", "erase", "dlq", "migrate", "copy-sessions"]),
    ("Manage access", &["token", "account", "key", "device"]),
];

/// The number of groups whose commands `-h` describes. For the other groups, it lists only the names.
const EVERYDAY_GROUPS: usize = 2;

/// Returns a subcommand's position in the help.
#[cfg(feature = "client")]
pub(in crate::ops::config) fn position_in_help(command: &Command) -> Option<usize> {
    GROUPS.iter().flat_map(|(_, names)| *names).position(|name| *name == command.get_name())
}

/// Replaces clap's flat list of subcommands with the groups. `is_brief` selects the form for `-h`.
pub(in crate::ops::config) fn with_grouped_help(parser: Command, is_brief: bool) -> Command {
    let mut sections = Vec::new();
    let mut summaries = Vec::new();
    for (index, (heading, names)) in GROUPS.iter().enumerate() {
        // A build without the `client` feature lacks some commands.
        let commands: Vec<&Command> = names.iter().filter_map(|name| parser.find_subcommand(name)).collect();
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
