//! Groups the subcommands by task, for the top-level help.

use clap::Command;

use super::table::{HelpGroup, SUBCOMMANDS, SubcommandRow};

/// The last group whose commands `-h` describes. For later groups, it lists only the names.
const LAST_EVERYDAY_GROUP: HelpGroup = HelpGroup::Agents;

/// Returns the subcommands in the order of the help.
pub(in crate::ops::config) fn rows_in_help_order() -> Vec<&'static SubcommandRow> {
    let mut rows: Vec<_> = SUBCOMMANDS.iter().collect();
    rows.sort_by_key(|row| row.place);
    rows
}

/// Replaces clap's flat list of subcommands with the groups. `is_brief` selects the form for `-h`.
pub(in crate::ops::config) fn with_grouped_help(parser: Command, is_brief: bool) -> Command {
    let mut sections = Vec::new();
    let mut summaries = Vec::new();
    for rows in rows_in_help_order().chunk_by(|one, next| one.place.0 == next.place.0) {
        let (group, _) = rows[0].place;
        let heading = heading(group);
        let commands: Vec<Command> = rows.iter().map(|row| (row.define)()).collect();
        if is_brief && group > LAST_EVERYDAY_GROUP {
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

const fn heading(group: HelpGroup) -> &'static str {
    match group {
        HelpGroup::Start => "Get started",
        HelpGroup::Agents => "Work with agents",
        HelpGroup::Operate => "Operate a relay",
        HelpGroup::Deploy => "Deploy",
        HelpGroup::Data => "Manage data",
        HelpGroup::Access => "Manage access",
    }
}

fn subcommand_help_line(command: &Command) -> String {
    format!("  {:<15}  {}", command.get_name(), command.get_about().unwrap_or_default())
}
