//! `aep-relay hook install` and `hook uninstall`: edit an agent's settings file and provide the token file.
//!
//! Hooks read the token file each time they run. `AEP_TOKEN` is copied to `~/.config/aep-relay/AGENT.token`, so that
//! the settings hold no secret. A refused token stops the installation if the user gave it, or if the installed hooks
//! may work. Otherwise it causes a warning, as does an unreachable relay, or a refusal of some types of event or of the
//! WebSocket for answers. `reinstallation.rs` decides which installed flags stay, and each one that goes is named.

use std::fs;
use std::io::{self, Write};

use super::command_builder::CommandBuilder;
use super::installation_record::record_change;
use super::reinstallation::{Reinstallation, TokenFile};
use super::settings_file::{HookSettingsFile, command_arguments, describe_where_to_answer};
use super::token_probe::{self, TokenVerdict};
use super::{HookResult, agent_differences, answer_listener};
use crate::cli::HookCommand;
use crate::client::installation::stable_program_path;
use crate::client::print_notice;
use crate::client::terminal_escaping::escape_unprintable;
use crate::client::user_files::shell_quote_path;
use crate::ops::auth::Token;
use crate::ops::config::{Config, Source};
use crate::ops::relay_url::RelayUrl;
use crate::ops::tls::parse_certificates;

/// Adds the hooks, and prints the next steps.
pub(super) fn install(given: &HookCommand, config: &Config) -> HookResult<()> {
    let file = HookSettingsFile::read(given.agent, given.settings.clone())?;
    let reinstallation = Reinstallation::new(given, &file)?;
    let token = reinstallation.choose_token_file(config)?;
    let token_path = shell_quote_path(&token.path)?;
    let builder = CommandBuilder::new(&file, &stable_program_path()?, &token.path)?;
    let installed = file.text_with_hooks(|hook| {
        let command = reinstallation.command_for_hook(hook)?;
        let line = builder.line(&command)?;
        Ok(Some((command, line)))
    })?;

    // Every agent has this hook.
    let command = &reinstallation.command_for_hook("SessionStart")?;
    let is_accepted = !given.skips_check && check_token_may_publish(command, config, &token, &reinstallation)?;
    token.write()?;
    let path = &file.path;
    let is_changed = file.write(installed.as_deref())?;
    let note_on_open_sessions = record_change(&file, Some(&command_arguments(&builder.line(command)?)));
    if let Some(text) = &installed
        && let Some(note) = file.note_on_removed_flags(text)?
    {
        print_notice(&format!("warning: {note}. To keep them, add them to this command and run it again"));
    }

    let url = &command.url;
    let page = describe_where_to_answer(&command.url);
    let start = if url.to_string() == RelayUrl::DEFAULT {
        format!("Start the relay, unless it is running:  aep-relay --token-file {token_path}")
    } else {
        format!("Run this again when the relay at {url} is ready, to check the token in {token_path}.")
    };
    let open = if command.session_prefix.is_empty() {
        format!("Open {page} and enter the token (cat {token_path}).")
    } else {
        format!("Open {page} and sign in, or enter a token that may read these sessions.")
    };
    let steps = (!is_accepted)
        .then_some(start)
        .into_iter()
        .chain([open, agent_differences::post_install_advice(command.agent).to_owned()]);
    let mut lines =
        vec![format!("The hooks {} in {}.", if is_changed { "are now" } else { "were already" }, path.display())];
    if given.url_source == Some(Source::Flag) && *url != given.url {
        lines.push(format!("They keep {url}, which is the same relay. To change it, add --remove-hook-flags=--url."));
    }
    lines.extend(note_on_open_sessions);
    lines.extend(file.note_on_version()?);
    lines.extend(file.note_on_user_wrapped_hooks()?);
    lines.extend(is_accepted.then(|| format!("The relay at {url} lets the token publish.")));
    lines.extend([String::new(), "Next steps:".to_owned()]);
    lines.extend(steps.zip(1..).map(|(step, number)| format!("  {number}. {step}")));
    lines.push(String::new());
    if command.capture.is_none() {
        lines.push("To see prompts and commands on the page too, add --capture redacted to this command.".to_owned());
    }
    lines.push(format!("To undo:  aep-relay hook uninstall {}", command.agent.name()));
    Ok(lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", escape_unprintable(line)))?)
}

/// Asks a command's relay whether it lets a token publish.
fn ask_relay(command: &HookCommand, config: &Config, token: Option<&Token>) -> HookResult<TokenVerdict> {
    let mut config = config.clone();
    if let Some(kept) = command.tls_ca.as_ref().filter(|_| config.tls.ca.is_none()) {
        let cas = fs::read(kept).map_err(|error| error.to_string()).and_then(|pem| Ok(parse_certificates(pem)?));
        let remedy = "give --tls-ca again, or name it in --remove-hook-flags";
        config.tls.ca =
            Some(cas.map_err(|why| format!("cannot use the installed {}: {why}; {remedy}", kept.display()))?);
    }

    let hello = answer_listener::hello_frame(command.agent, "install", &[]);
    Ok(token_probe::check_token(command, &config, token, hello)?)
}

/// Returns whether the relay lets the token publish. Fails if it refuses a token that the user has given, or one that
/// would replace working hooks, or if another cell owns the hooks' sessions.
fn check_token_may_publish(
    command: &HookCommand,
    config: &Config,
    file: &TokenFile,
    reinstallation: &Reinstallation<'_>,
) -> HookResult<bool> {
    let token = config.token.clone().or_else(|| file.token());
    let url = &command.url;
    let is_refused = |installed: &HookCommand, token: &Token| {
        matches!(ask_relay(installed, config, Some(token)), Ok(TokenVerdict::Refused(_)))
    };

    match ask_relay(command, config, token.as_ref())? {
        TokenVerdict::Accepted(limitations) => {
            limitations.iter().for_each(|limitation| print_notice(&format!("warning: {limitation}")));
            return Ok(true);
        }
        TokenVerdict::Refused(reason) if config.token.is_some() => {
            return Err(format!("{url} {reason}. Nothing was installed; --no-check skips this check").into());
        }
        TokenVerdict::Refused(reason) if reinstallation.may_installed_hooks_work(is_refused) => {
            let remedy = "give the relay's token in --token-file or AEP_TOKEN, or skip this check with --no-check";
            return Err(format!("{url} {reason}. The installed hooks stay as they are; {remedy}").into());
        }
        TokenVerdict::WrongCell(refusal) => {
            let rule = "The hooks' sessions have a key only with --session-prefix KEY/";
            let outcome = "Nothing was installed; --no-check skips this check";
            return Err(format!("{url} refuses the hooks' sessions: {refusal}. {rule}. {outcome}").into());
        }
        // Without a given token, the next step is to start a relay with the default token file.
        TokenVerdict::Refused(_) => print_notice(&format!(
            "warning: {url} refuses the token in {}, so the hooks cannot publish yet. Restart the relay with that \
             file, or run this again with the relay's token in --token-file or AEP_TOKEN",
            file.path.display()
        )),
        TokenVerdict::Unknown(reason) => print_notice(&format!("the token was not checked: {reason}")),
    }

    Ok(false)
}

/// Removes the hooks. The token file stays, because a relay or another agent may use it.
pub(super) fn uninstall(command: &HookCommand) -> HookResult<()> {
    let file = HookSettingsFile::read(command.agent, command.settings.clone())?;
    let path = &file.path;
    let is_changed = file.write(file.text_without_hooks()?.as_deref())?;
    let outcome = if is_changed { "Removed the hooks from" } else { "There are no aep-relay hooks in" };

    let mut lines = vec![format!("{outcome} {}.", path.display())];
    lines.extend(record_change(&file, None));
    lines.extend(file.note_on_user_wrapped_hooks()?);
    Ok(lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", escape_unprintable(line)))?)
}
