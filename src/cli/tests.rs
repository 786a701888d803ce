//! Tests the rules for subcommands that the compiler does not enforce.

use clap::{Arg, ArgGroup, Command, Subcommand};

use super::{CommandLine, SERVE, table};

fn definition() -> Command {
    super::Command::augment_subcommands(Command::new("aep-relay").disable_help_subcommand(true))
}

/// Defines the deferred arguments.
fn built(mut command: Command) -> Command {
    command.build();
    command
}

/// Returns the shortest valid command line for `command`, or one for each of its nested subcommands.
fn shortest_lines(command: &Command) -> Vec<String> {
    let name = command.get_name();
    if command.has_subcommands() {
        return command.get_subcommands().flat_map(shortest_lines).map(|line| format!("{name} {line}")).collect();
    }

    let required_groups: Vec<&ArgGroup> = command.get_groups().filter(|group| group.is_required_set()).collect();
    let is_needed = |argument: &&Arg| {
        argument.is_required_set() || required_groups.iter().any(|it| it.get_args().next() == Some(argument.get_id()))
    };
    let words: Vec<String> = command.get_arguments().filter(is_needed).map(example_word).collect();
    vec![format!("{name} {}", words.join(" "))]
}

fn example_word(argument: &Arg) -> String {
    let choices = argument.get_possible_values();
    let value = match argument.get_value_names().map(|names| names[0].as_str()) {
        Some("TYPE") => "cancel",
        Some("URL") => "http://127.0.0.1",
        Some("on|off") => "on",
        _ => choices.first().map_or("x", |choice| choice.get_name()),
    };
    argument.get_long().map_or_else(|| value.to_owned(), |flag| format!("--{flag}={value}"))
}

/// Parses a shortest command line for every subcommand, including nested ones.
fn parse_every_subcommand() -> impl Iterator<Item = (String, CommandLine)> {
    let lines: Vec<String> = built(definition()).get_subcommands().flat_map(shortest_lines).collect();
    lines.into_iter().map(|line| {
        let words = ["aep-relay"].into_iter().chain(line.split_whitespace());
        let parsed = CommandLine::parse(words).unwrap_or_else(|error| panic!("{line}: {error}"));
        (line.trim().to_owned(), parsed)
    })
}

#[test]
fn every_subcommand_is_in_the_table() {
    for command in definition().get_subcommands() {
        assert!(table::setting_scope(command.get_name()).is_some(), "{}", command.get_name());
    }
}

#[test]
fn doc_comments_of_structs_do_not_replace_a_summary() {
    for command in definition().get_subcommands() {
        assert_eq!(built(command.clone()).get_about(), command.get_about(), "{}", command.get_name());
    }
}

#[cfg(feature = "client")]
#[test]
fn parsing_a_hook_defines_no_arguments_of_other_subcommands() {
    let mut parser = definition();
    parser.try_get_matches_from_mut(["aep-relay", "hook", "codex"]).unwrap();

    let verbs = parser.get_subcommands().flat_map(Command::get_subcommands);
    let defined = parser.get_subcommands().chain(verbs).filter(|command| command.get_arguments().next().is_some());
    assert_eq!(defined.map(Command::get_name).collect::<Vec<_>>(), ["hook", "codex"]);
}

#[test]
fn every_subcommand_is_parsed_and_only_serve_starts_the_server() {
    let servers: Vec<String> =
        parse_every_subcommand().filter(|(_, parsed)| parsed.command.is_none()).map(|(line, _)| line).collect();
    assert_eq!(servers, [SERVE]);
}

#[cfg(feature = "client")]
#[test]
fn a_subcommand_that_accepts_address_settings_has_a_url_for_them_to_replace() {
    for (line, parsed) in parse_every_subcommand() {
        let accepts_address = !parsed.flags.scope.relay_address_setting_names().is_empty();
        let has_url = parsed.command.is_some_and(|mut command| command.url_mut().is_some());
        assert_eq!(has_url, accepts_address, "{line}: check its arm in `url_mut`");
    }
}

#[cfg(feature = "client")]
#[test]
fn the_url_flag_of_every_subcommand_is_listed_as_one() {
    for (line, parsed) in parse_every_subcommand() {
        let flag = match parsed.flags.scope.relay_address_setting_names() {
            _ if line.starts_with("hook uninstall") => continue,
            [] => continue,
            ["admin"] => "--admin-url=http://relay",
            _ => "--url=http://relay",
        };
        let parsed = CommandLine::parse(["aep-relay"].into_iter().chain(line.split_whitespace()).chain([flag]));
        let source = parsed.unwrap().url_source;
        assert_eq!(source, Some(crate::ops::config::Source::Flag), "{line}: check `RELAY_URL_ARGUMENTS`");
    }
}

#[cfg(feature = "client")]
#[test]
fn an_installed_hook_reads_the_unit_capital_m_as_minutes() {
    for verb in ["codex", "install codex"] {
        let words: Vec<_> = format!("hook {verb} --wait 5M").split(' ').map(str::to_owned).collect();
        let (command, _) = super::hook::HookCommand::parse_installed(&words).unwrap();
        assert_eq!(command.wait.as_secs(), 300, "{verb}");
    }
    assert_eq!(super::hook::check_typed_durations(&["--machine", "5M", "--wait=5m"].map(str::to_owned)), Ok(()));
}
