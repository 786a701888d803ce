//! The `notify` command that `setup` runs as a service.

use super::SetupResult;
use super::arguments::parse_command;
use super::plan::SetupPlan;
use super::services::{UserService, notify_arguments};
use crate::commands::client::installation::{Installation, SetupChoices};
use crate::commands::client::notify;
use crate::ops::config::{NotifyCommand, SecretSource, SetupCommand, Subcommand};

/// Validates the notifier's settings and plans its files. Returns the destination's URL if notifications are on.
pub(super) fn plan(
    command: &SetupCommand,
    installation: &Installation,
    choices: &SetupChoices,
    plan: &mut SetupPlan,
) -> SetupResult<Option<String>> {
    if choices.notify_flags.is_none() {
        plan_removal(installation, plan);
        return Ok(None);
    }
    let destination = match &command.notify {
        Some(source) => notify::read_secret(source, "--notify-file")?,
        None => saved_destination(installation)?,
    };
    let words = [vec!["aep-relay".to_owned()], notify_arguments(installation, choices, &destination)?].concat();
    notify::check_settings(&NotifyCommand { to: Some(SecretSource::Value(destination.clone())), ..parse(&words)? })?;
    plan.write(&installation.notify_url, &format!("{destination}\n"), "where notifications go")?;
    Ok(Some(destination))
}

pub(super) fn plan_removal(installation: &Installation, plan: &mut SetupPlan) {
    plan.delete(&installation.notify_url, "where notifications go");
    plan.delete(&installation.notify_state, "the notifier's progress");
}

pub(super) fn saved_destination(installation: &Installation) -> Result<String, String> {
    let file = &installation.notify_url;
    let url = notify::read_secret(&SecretSource::File(file.clone()), "--to-file").ok().filter(|url| !url.is_empty());
    url.ok_or_else(|| format!("{} holds no URL; run `aep-relay setup` with --notify or --no-notify", file.display()))
}

pub(super) fn parse(words: &[String]) -> Result<NotifyCommand, String> {
    match parse_command(words).map_err(|error| format!("--notify-flags: {error}"))? {
        Subcommand::Notify(command) => Ok(command),
        _ => Err("--notify-flags must hold only flags of `aep-relay notify`".to_owned()),
    }
}

/// Sends a test message with the settings of the notifier's service.
pub(super) fn send_test(service: &UserService) -> Result<(), String> {
    notify::send_test(&parse(&service.command)?).map_err(|why| {
        format!("the test notification was not delivered: {why}. To change the URL, run `aep-relay setup --notify URL`")
    })
}
