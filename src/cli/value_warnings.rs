//! Warns of a subcommand's argument that is valid, but probably does not mean what the user intended.

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use simd_json::prelude::*;

use super::CommandLine;
use crate::ops::config::parse_duration;
use crate::ops::config::unit_warnings::{DAY, duration_problem, threshold_problem};
use crate::ops::log::TEMPORARY_FILTER_TIME;

/// Checks the arguments of `command`, or of its subcommand if it has one.
pub(super) fn warnings(command: &Command, given: &ArgMatches) -> Vec<String> {
    if let Some((name, given)) = given.subcommand() {
        // An agent runs its hooks for every event, so only `hook install` warns.
        let is_agent_hook = command.get_name() == "hook" && name != "install";
        return match command.find_subcommand(name) {
            Some(subcommand) if !is_agent_hook => warnings(subcommand, given),
            _ => Vec::new(),
        };
    }
    let is_typed = |argument: &&Arg| given.value_source(argument.get_id().as_str()) == Some(ValueSource::CommandLine);
    let mut warnings = Vec::new();
    // The settings, which have headings, are checked when they are resolved.
    for argument in command.get_arguments().filter(|argument| argument.get_help_heading().is_none()).filter(is_typed) {
        let id = argument.get_id().as_str();
        match id {
            "hook_flags" | "add_hook_flags" => {
                warnings.extend(installed_flag_warnings(&["hook", "install", "codex"], given, id))
            }
            "notify_flags" | "add_notify_flags" => {
                warnings.extend(installed_flag_warnings(&["notify", "--format=json"], given, id))
            }
            _ => {
                let values = given.get_raw(id).into_iter().flatten();
                warnings.extend(values.filter_map(|value| value_warning(command, argument, value.to_str()?)));
            }
        }
    }
    warnings
}

/// Checks the flags that `setup` passes on to another command.
fn installed_flag_warnings(command: &[&str], given: &ArgMatches, id: &str) -> Vec<String> {
    let flags = given.get_many::<Vec<String>>(id).into_iter().flatten().flatten().map(String::as_str);
    let words = ["aep-relay"].into_iter().chain(command.iter().copied()).chain(flags);
    CommandLine::parse(words).map(|line| line.flags.warnings).unwrap_or_default()
}

fn value_warning(command: &Command, argument: &Arg, value: &str) -> Option<String> {
    let flag = argument.get_long()?;
    let placeholder = argument.get_value_names()?.first()?.as_str();
    let default = || parse_duration(argument.get_default_values().first()?.to_str()?).ok()?;
    let is_repeatable = matches!(argument.get_action(), ArgAction::Append);
    let selects_dead_letters = matches!(command.get_name(), "list" | "redrive" | "drop");
    let problem = match (flag, placeholder) {
        ("expires-in", _) => duration_problem(value, default().unwrap_or(DAY)),
        ("for", _) => duration_problem(value, TEMPORARY_FILTER_TIME),
        (_, "DURATION") => duration_problem(value, default().unwrap_or_default()),
        (_, "MS") => threshold_problem(value),
        ("type", _) if is_repeatable => type_problem(value.trim()),
        ("session" | "agent", _) if is_repeatable => name_problem(value, &format!("repeat --{flag}")),
        ("session" | "tenant-id", _) if selects_dead_letters => name_problem(value, "run the command once"),
        ("from", _) => position_problem(value),
        ("filter", _) => return filter_warning(value),
        ("secret-env", _) => return variable_name_warning(value),
        _ => None,
    };
    let shown = if value.is_empty() { "empty" } else { value };
    Some(format!("--{flag} is {shown}, {}", problem?))
}

/// Finds a type that no event can have. The relay itself refuses an invalid pattern with `*`.
fn type_problem(kind: &str) -> Option<String> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
    let is_dotted = kind.split('.').all(|word| !word.is_empty() && word.bytes().all(is_allowed));
    if kind.contains('*') || (is_dotted && kind.contains('.')) {
        return None;
    }
    Some(if is_dotted {
        format!("which matches no event, because it is not a whole type; write '{kind}.*' for a category")
    } else {
        "which matches no event; a type is lowercase words joined by dots, such as tool.failed".to_owned()
    })
}

/// Finds a list or an empty value in place of a name. A name may contain commas, so it is never split.
fn name_problem(name: &str, remedy: &str) -> Option<String> {
    if name.is_empty() {
        return Some("which does not select everything; omit the flag, or give a name".to_owned());
    }
    name.contains(',').then(|| format!("which is one name, not a list; {remedy} for each name"))
}

/// Finds a list of positions, which would be read as one position in a session with a long name.
fn position_problem(position: &str) -> Option<String> {
    let (first, _) = position.split_once(',')?;
    let numbers = first.rsplit(':').take_while(|part| part.parse::<u64>().is_ok());
    (numbers.count() >= 2).then(|| "which is one position, not a list; repeat --from for each position".to_owned())
}

/// Checks the types in a JSON filter.
fn filter_warning(filter: &str) -> Option<String> {
    let filter = simd_json::to_owned_value(&mut filter.as_bytes().to_vec()).ok()?;
    let types = filter.get("type")?;
    let types = types.as_array().map_or(std::slice::from_ref(types), Vec::as_slice);
    types.iter().filter_map(|kind| kind.as_str()).find_map(|kind| {
        let problem = type_problem(kind)?;
        let hint = if kind.contains(',') { ", and several types need a JSON array" } else { "" };
        Some(format!("a type in --filter is {kind:?}, {problem}{hint}"))
    })
}

/// Does not show the value, which is probably the secret itself.
fn variable_name_warning(list: &str) -> Option<String> {
    let is_name = |name: &str| name.trim().bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let has_only_names = list.split(',').all(is_name);
    let warning = "--secret-env is not a variable's name, so it may mask nothing; write API_KEY, not $API_KEY";
    (!has_only_names).then(|| warning.to_owned())
}
