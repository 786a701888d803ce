//! Groups the subcommands by task, for the top-level help.

use clap::Command;

use super::table::GROUPS;

/// The number of groups whose commands `-h` describes. For the other groups, it lists only the names.
const EVERYDAY_GROUPS: usize = 2;

/// Replaces clap's flat list of subcommands with the groups. `is_brief` selects the form for `-h`.
pub(in crate::ops::config) fn with_grouped_help(parser: Command, is_brief: bool) -> Command {
    let mut sections = Vec::new();
    let mut summaries = Vec::new();
    // A build without the `client` feature lacks some commands.
    for (index, (heading, rows)) in GROUPS.iter().enumerate().filter(|(_, (_, rows))| !rows.is_empty()) {
        let commands: Vec<Command> = rows.iter().map(|row| (row.define)()).collect();
        if is_brief && index >= EVERYDAY_GROUPS {
            let names: Vec<&str> = commands.iter().map(Command::get_name).collect();
            summaries.push(format!("  {heading:<15}  {}", names.join(", ")));
        } else {
            let lines: Vec<String> = commands.iter().map(subcommand_help_line).collect();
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
