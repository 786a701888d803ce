//! `aep-relay hook install` and `hook uninstall`: edit an agent's settings file and provide the token file.
//!
//! Hooks read the token file each time they run. `AEP_TOKEN` is copied to `~/.config/aep-relay/AGENT.token`, so that
//! the settings hold no secret. Only the refusal of a token that the user gave stops the installation. An unreachable
//! relay causes a warning, as does a refusal of the default token, of some types of event, or of the WebSocket for
//! answers. Each flag that the new command lacks is named.

use std::io::{self, Write};
use std::path::PathBuf;

use super::installation_record::record_change;
use super::settings_file::{HookSettingsFile, describe_where_to_answer};
use super::token_probe::{self, TokenVerdict};
use super::{HookResult, agent_differences, answer_listener};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::installation::{Installation, new_token, read_token, stable_program_path};
use crate::client::print_notice;
use crate::client::terminal_escaping::escape_unprintable;
use crate::client::user_files::shell_quote_path;
use crate::ops::auth::Token;
use crate::ops::config::{CodingAgent, Config, HookCommand};
use crate::ops::relay_url::RelayUrl;

/// Adds the hooks, and prints the next steps.
pub(super) fn install(command: &HookCommand, config: &Config) -> HookResult<()> {
    let token = TokenFile::choose(command.agent, config)?;
    let token_path = shell_quote_path(&token.path)?;
    let file = HookSettingsFile::read(command.agent, command.settings.clone())?;
    let installed = file.text_with_hooks(&stable_program_path()?, &token.path, |_| Ok(command.clone()))?;
    let is_accepted = !command.skips_check && check_token_may_publish(command, config, &token)?;
    token.write()?;
    let path = &file.path;
    let is_changed = file.write(installed.as_deref())?;
    let note_on_open_sessions = record_change(&file);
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
    lines.extend(note_on_open_sessions);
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

/// Returns whether the relay lets the token publish. Fails if the relay refuses a token that the user has given.
fn check_token_may_publish(command: &HookCommand, config: &Config, file: &TokenFile) -> HookResult<bool> {
    let token = config.token.clone().or_else(|| file.token());
    let url = &command.url;

    match token_probe::check_token(
        command,
        config,
        token.as_ref(),
        answer_listener::hello_frame(command.agent, "install", &[]),
    )? {
        TokenVerdict::Accepted(limitations) => {
            limitations.iter().for_each(|limitation| print_notice(&format!("warning: {limitation}")));
            return Ok(true);
        }
        TokenVerdict::Refused(reason) if config.token.is_some() => {
            return Err(format!("{url} {reason}. Nothing was installed; --no-check skips this check").into());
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
    lines.extend(record_change(&file));
    lines.extend(file.note_on_user_wrapped_hooks()?);
    Ok(lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", escape_unprintable(line)))?)
}

/// The file from which the hooks read their token.
struct TokenFile {
    path: PathBuf,
    /// The token to store in it, unless it is there already.
    content: Option<String>,
}

impl TokenFile {
    /// Chooses the given token file if there is one. A token from another source is stored in a file for this agent.
    /// Without a token, uses the shared `aep-relay/token` file, with a random token if that file is missing.
    fn choose(agent: CodingAgent, config: &Config) -> HookResult<Self> {
        if let Some(path) = config.client_token_file.clone().filter(|path| path.is_file()) {
            return Ok(Self { path, content: None });
        }
        let path = Installation::locate()?.token;
        if let Some(token) = &config.token {
            let content = token.authorization().split_once(' ').map(|(_, token)| token.to_owned());
            return Ok(Self { path: path.with_file_name(format!("{}.token", agent.name())), content });
        }
        Ok(Self { content: (!path.exists()).then(new_token), path })
    }

    /// Returns the token that the file will hold.
    fn token(&self) -> Option<Token> {
        self.content.as_deref().map_or_else(|| read_token(&self.path), Token::parse_for_client_command)
    }

    fn write(&self) -> Result<(), String> {
        let Some(token) = &self.content else { return Ok(()) };
        replace_atomically(&self.path, format!("{token}\n"), FileKind::Settings { mode: None })
            .map_err(|error| format!("cannot write the token to {}: {error}", self.path.display()))
    }
}
