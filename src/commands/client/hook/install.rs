//! `aep-relay hook install` and `hook uninstall`: edit an agent's settings file and provide the token file.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{self, Path, PathBuf};
use std::time::Duration;
use std::{env, process};

use uuid::Uuid;

use super::probe::{self, TokenVerdict};
use super::settings::AgentSettings;
use super::{HookResult, agents, listener, user_directory};
use crate::base::text;
use crate::commands::client::notice;
use crate::commands::terminal::printable;
use crate::ops::auth::Token;
use crate::ops::config::{CodingAgent, Config, HookCommand};
use crate::ops::relay_url::RelayUrl;
use crate::wire::json::quoted;

/// A larger settings file is refused.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// What the agent allows a question's hook beyond the hook's own limits, before it kills the hook.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);

/// Adds the hooks, whose command gets `flags`, and prints the next steps.
pub(super) fn install(command: &HookCommand, flags: &[String], config: &Config) -> HookResult<()> {
    let token = TokenFile::choose(command.agent, config)?;
    let token_path = shell_path(&token.path)?;
    let mut line = format!("{} hook {}", shell_path(&env::current_exe()?)?, command.agent.name());
    line += &format!(" --url {} --token-file {token_path}", shell_word(&command.url.to_string()));
    if let Some(file) = &command.tls_ca {
        line += &format!(" --tls-ca {}", shell_path(file)?);
    }
    line.extend(flags.iter().map(|word| format!(" {}", shell_word(word))));
    let line = String::from_utf8(quoted(&line))?;
    let is_accepted = !command.skips_check && check_token(command, config, &token)?;

    let url = &command.url;
    let page = if url.socket().is_some() { "the relay's watch page".to_owned() } else { url.join("/") };
    let timeout = agents::timeout_setting(command.agent, command.wait + command.timeout * 2 + TIMEOUT_MARGIN);
    // The agent shows this message while the hook runs.
    let status = String::from_utf8(quoted(&format!("Waiting for an answer on {page}")))?;
    let waiting = format!(r#", "timeout": {timeout}, "statusMessage": {status}"#);
    let (path, is_changed) = edit(command, |settings| {
        for hook in agents::installed_hooks(command.agent) {
            let more = if matches!(hook, "PermissionRequest" | "Elicitation") { waiting.as_str() } else { "" };
            settings.set(hook, &format!(r#"{{ "type": "command", "command": {line}{more} }}"#))?;
        }
        token.write()
    })?;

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
    let steps =
        (!is_accepted).then_some(start).into_iter().chain([open, agents::start_advice(command.agent).to_owned()]);
    let mut lines =
        vec![format!("The hooks {} in {}.", if is_changed { "are now" } else { "were already" }, path.display())];
    lines.extend(is_accepted.then(|| format!("The relay at {url} lets the token publish.")));
    lines.extend([String::new(), "Next steps:".to_owned()]);
    lines.extend(steps.zip(1..).map(|(step, number)| format!("  {number}. {step}")));
    lines.push(String::new());
    if command.capture.is_none() {
        lines.push("To see prompts and commands on the page too, run this again with --capture redacted.".to_owned());
    }
    lines.push(format!("To undo:  aep-relay hook uninstall {}", command.agent.name()));
    Ok(lines.iter().try_for_each(|line| writeln!(io::stdout(), "{}", printable(line)))?)
}

/// Returns whether the relay lets the token publish. Fails if the relay refuses a token that the user has given.
fn check_token(command: &HookCommand, config: &Config, file: &TokenFile) -> HookResult<bool> {
    let token = config.token.clone().or_else(|| file.token());
    let url = &command.url;
    match probe::check_token(command, config, token.as_ref(), listener::hello(command.agent, "install"))? {
        TokenVerdict::Accepted(limitations) => {
            limitations.iter().for_each(|limitation| notice(&format!("warning: {limitation}")));
            return Ok(true);
        }
        TokenVerdict::Refused(reason) if config.token.is_some() => {
            return Err(format!("{url} {reason}. Nothing was installed; --no-check skips this check").into());
        }
        // Without a given token, the next step is to start a relay with the default token file.
        TokenVerdict::Refused(_) => notice(&format!(
            "warning: {url} refuses the token in {}, so the hooks cannot publish yet. Restart the relay with that \
             file, or run this again with the relay's token in --token-file or AEP_TOKEN",
            file.path.display()
        )),
        TokenVerdict::Unknown(reason) => notice(&format!("the token was not checked: {reason}")),
    }
    Ok(false)
}

/// Removes the hooks. The token file stays, because a relay or another agent may use it.
pub(super) fn uninstall(command: &HookCommand) -> HookResult<()> {
    let (path, is_changed) = edit(command, |settings| {
        settings.remove();
        Ok(())
    })?;
    let outcome = if is_changed { "Removed the hooks from" } else { "There are no aep-relay hooks in" };
    Ok(writeln!(io::stdout(), "{outcome} {}.", printable(&path.to_string_lossy()))?)
}

/// Applies `change` to the agent's settings file. Returns its path and whether it has changed.
fn edit(
    command: &HookCommand,
    change: impl FnOnce(&mut AgentSettings<'_>) -> Result<(), String>,
) -> HookResult<(PathBuf, bool)> {
    let path = command.settings.clone().map_or_else(|| agents::settings_path(command.agent), Ok)?;
    let failed = |reason: String| format!("cannot edit {}: {reason}; the file is unchanged", path.display());
    let text = match read_settings(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| failed(error.to_string()))?,
    };
    let (program, arguments) = (shell_path(&env::current_exe()?)?, format!(" hook {} ", command.agent.name()));
    // The program may have moved since the last installation. A longer shell command is the user's own.
    let is_ours = |line: &str| {
        format!("{line} ").split_once(&arguments).is_some_and(|(found, _)| {
            let is_quoted = found.starts_with('\'') && found.ends_with("/aep-relay'");
            found == program || is_quoted || (found.ends_with("aep-relay") && !found.contains(' '))
        })
    };
    let mut settings = AgentSettings::parse(&text, &is_ours).map_err(failed)?;
    let before = settings.text().to_owned();
    change(&mut settings).map_err(failed)?;
    let is_changed = settings.text() != before;
    if is_changed {
        replace(&path, settings.text()).map_err(|error| failed(error.to_string()))?;
    }
    Ok((path, is_changed))
}

/// Reads a settings file. UTF-8 keeps its line endings and whitespace, and loses only a byte order mark.
fn read_settings(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let decoded = text::decode(&bytes)?;
    let utf8 = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    Ok(utf8.map_or(decoded, |text| text.trim_start_matches('\u{feff}').to_owned()))
}

/// Replaces a file atomically, following a symbolic link and keeping the permissions. A new file is private.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let next = path.with_added_extension(format!("{}.next", process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| {
        if let Ok(old) = fs::metadata(&path) {
            file.set_permissions(old.permissions())?;
        }
        file.sync_all()?;
        fs::rename(&next, &path)
    });
    written.inspect_err(|_| drop(fs::remove_file(&next)))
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
        if let Some(path) = config.arguments.token_file.clone().filter(|path| path.is_file()) {
            return Ok(Self { path, content: None });
        }
        let directory = user_directory("XDG_CONFIG_HOME", ".config")?.join("aep-relay");
        if let Some(token) = &config.token {
            let content = token.authorization().split_once(' ').map(|(_, token)| token.to_owned());
            return Ok(Self { path: directory.join(format!("{}.token", agent.name())), content });
        }
        let path = directory.join("token");
        Ok(Self { content: (!path.exists()).then(|| Uuid::new_v4().simple().to_string()), path })
    }

    /// Returns the token that the file will hold.
    fn token(&self) -> Option<Token> {
        let content = self.content.clone().or_else(|| read_settings(&self.path).ok())?;
        Token::parse_outgoing(text::trim(&content))
    }

    fn write(&self) -> Result<(), String> {
        let Some(token) = &self.content else { return Ok(()) };
        replace(&self.path, &format!("{token}\n"))
            .map_err(|error| format!("cannot write the token to {}: {error}", self.path.display()))
    }
}

/// Returns an absolute path as one word of a shell command.
fn shell_path(path: &Path) -> HookResult<String> {
    let path = path::absolute(path)?;
    Ok(shell_word(path.to_str().ok_or_else(|| format!("the path {} is not UTF-8", path.display()))?))
}

fn shell_word(word: &str) -> String {
    if word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
