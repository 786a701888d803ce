//! The `notify` command that `setup` runs as a service.

use std::{env, io};

use super::arguments::parse_command;
use super::plan::SetupPlan;
use super::{SetupResult, notification_check};
use crate::cli::{Command, NotifyCommand, SecretSource, SetupCommand};
use crate::client::installation::{Installation, SetupChoices};
use crate::client::user_files::{absolute_path_string, shell_join};
use crate::coding_agents::hook::flag_list::InstalledFlag;
use crate::coding_agents::notify;

/// The variables that name the CAs which `notify` trusts. A service does not inherit them from the user's shell.
const CA_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

/// Returns the notifier's variables: those of this shell, or else the `earlier` ones whose paths still exist.
pub(super) fn notifier_environment(earlier: &[(String, String)]) -> io::Result<Vec<(String, String)>> {
    let mut variables = Vec::new();
    for name in CA_VARIABLES {
        if let Some(value) = env::var_os(name).filter(|value| !value.is_empty()) {
            // A service has another working directory.
            let paths = env::split_paths(&value).filter(|path| !path.as_os_str().is_empty());
            let paths = paths.map(|path| absolute_path_string(&path)).collect::<io::Result<Vec<_>>>()?;
            variables.push((name.to_owned(), paths.join(":")));
        } else {
            let exists = |paths: &str| env::split_paths(paths).any(|path| path.exists());
            variables.extend(earlier.iter().find(|(saved, paths)| saved == name && exists(paths)).cloned());
        }
    }
    Ok(variables)
}

/// Validates the notifier's settings and plans its files. Returns the destination's URL if notifications are on.
pub(super) fn plan_notifier_files(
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
    notify::check_flags_and_destination(&NotifyCommand {
        to: Some(SecretSource::Value(destination.clone())),
        ..parse_notify_command(&words)?
    })?;
    plan.plan_private_file_write(&installation.notify_url, &format!("{destination}\n"), "where notifications go")?;
    Ok(Some(destination))
}

/// Returns a phrase that names the notifier's `earlier` flags which `choices` lack.
pub(super) fn note_on_removed_flags(earlier: Option<&SetupChoices>, choices: &SetupChoices) -> Option<String> {
    let old = InstalledFlag::parse_all(earlier?.notify_flags.as_ref()?);
    let kept = InstalledFlag::parse_all(choices.notify_flags.as_ref()?);

    let words: Vec<String> = old.iter().filter(|flag| !kept.contains(flag)).flat_map(InstalledFlag::to_words).collect();
    (!words.is_empty()).then(|| format!("the notifier loses these flags: {}", shell_join(&words)))
}

/// Returns the arguments of `notify`, without its token. The user's flags come last, so that they take precedence.
pub(super) fn notify_arguments(
    installation: &Installation,
    choices: &SetupChoices,
    destination: &str,
) -> SetupResult<Vec<String>> {
    let format = if destination.starts_with("https://hooks.slack.com/") { "slack" } else { "ntfy" };
    let to = absolute_path_string(&installation.notify_url)?;
    let state = absolute_path_string(&installation.notify_state)?;
    let url = choices.url().to_string();
    let own = ["notify", "--url", &url, "--to-file", &to, "--format", format, "--state", &state];
    let link = choices.link.iter().flat_map(|link| ["--link", link]);
    let flags = choices.notify_flags.iter().flatten().map(String::as_str);
    let mut arguments: Vec<_> = own.into_iter().chain(link).chain(flags).map(str::to_owned).collect();
    let command = parse_notify_command(&[&["aep-relay".to_owned()], &arguments[..]].concat())?;
    // A notifier that is limited to some sessions must still see the event of a test.
    if notification_check::notifier_filter_values(&command, "session").is_some() {
        arguments.extend(["--session".to_owned(), notification_check::test_session_name(&command)]);
    }
    Ok(arguments)
}

pub(super) fn plan_removal(installation: &Installation, plan: &mut SetupPlan) {
    plan.plan_file_deletion(&installation.notify_url, "where notifications go");
    plan.plan_file_deletion(&installation.notify_state, "the notifier's progress");
}

pub(super) fn saved_destination(installation: &Installation) -> Result<String, String> {
    let file = &installation.notify_url;
    let url = notify::read_secret(&SecretSource::File(file.clone()), "--to-file").ok().filter(|url| !url.is_empty());
    url.ok_or_else(|| format!("{} holds no URL; run `aep-relay setup` with --notify or --no-notify", file.display()))
}

pub(super) fn parse_notify_command(words: &[String]) -> Result<NotifyCommand, String> {
    match parse_command(words).map_err(|error| format!("--notify-flags: {error}"))? {
        Command::Notify(command) => Ok(command),
        _ => Err("--notify-flags must hold only flags of `aep-relay notify`".to_owned()),
    }
}
