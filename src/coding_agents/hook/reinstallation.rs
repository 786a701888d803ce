//! Decides what `hook install` keeps of the installed hooks: their relay, their token file and their restricting flags.
//!
//! Only a flag moves the hooks to another relay. A token file never follows them there, unless it is given.
//!
//! Another spelling of the loopback host is no move. With `http`, the hooks keep theirs, because the names of their
//! backlog and their sessions' files depend on it. With `https`, they take the given one, which the certificate names.

use std::env;
use std::path::PathBuf;

use super::HookResult;
use super::content_filter::short_hash;
use super::flag_list::{InstalledFlag, edit_flags, replace_flags};
use super::installation_record::recorded_commands;
use super::installed_hook::{InstalledHook, flags_of_hook};
use super::settings_file::HookSettingsFile;
use crate::cli::{HookAction, HookCommand};
use crate::client::atomic_file::{FileKind, replace_atomically};
use crate::client::installation::{Installation, new_token, read_token};
use crate::client::user_files::shell_join;
use crate::ops::auth::Token;
use crate::ops::config::{Config, Source};
use crate::ops::relay_url::RelayUrl;

/// The flags with which a handwritten command can name its relay in place of `--url`.
const ADDRESS_FLAGS: [&str; 4] = ["--host", "--port", "--listen", "--config"];

/// A `hook install` command, with the hooks that it replaces. There are none at the first installation.
pub(super) struct Reinstallation<'a> {
    given: &'a HookCommand,
    installed: Vec<InstalledHook>,
    url: RelayUrl,
}

impl<'a> Reinstallation<'a> {
    pub(super) fn new(given: &'a HookCommand, file: &HookSettingsFile) -> HookResult<Self> {
        let installed = file.installed_or_wrapped_hooks()?;
        let Some(first) = installed.first().filter(|_| !is_removed(given, "--url")) else {
            return Ok(Self { given, installed, url: given.url.clone() });
        };

        let refusal = |reason: &str| {
            format!("the hooks in {} {reason}. Nothing was installed; name the relay with --url", file.path.display())
        };
        let has_first_url = |hook: &InstalledHook| {
            let flags = InstalledFlag::parse_all(&hook.flags);
            hook.url == first.url && !flags.iter().any(|flag| ADDRESS_FLAGS.contains(&flag.name.as_str()))
        };
        let url = RelayUrl::parse(&first.url).ok().filter(|_| installed.iter().all(has_first_url));
        if given.url_source == Some(Source::Flag) {
            let url = url.filter(|url| url.can_replace(&given.url)).unwrap_or_else(|| given.url.clone());
            return Ok(Self { given, installed, url });
        }
        let url = url.ok_or_else(|| refusal("do not have one plain --url"))?;

        // The token in this environment is probably meant for the relay that the environment names.
        if given.url_source.is_some() && !url.can_replace(&given.url) {
            let reason = format!("publish to {url}, but AEP_URL or the configuration file names {}", given.url);
            return Err(refusal(&reason).into());
        }
        Ok(Self { given, installed, url })
    }

    /// Returns the given command, with the flags that stay in the hook `name`.
    pub(super) fn command_for_hook(&self, name: &str) -> HookResult<HookCommand> {
        let Self { given, installed, url } = self;
        let HookAction::Install(given_flags) = &given.action else { return Ok((*given).clone()) };

        let old_flags = edit_flags(&flags_of_hook(installed, name).unwrap_or_default(), &given.removed_flags, &[]);
        let flags = replace_flags(&old_flags, given_flags);
        let start = ["hook", "install", given.agent.name(), "--url", &url.to_string()].map(str::to_owned);
        let (merged, _) = HookCommand::parse_installed(&[&start[..], &flags[..]].concat()).ok_or_else(|| {
            let kept = shell_join(&replace_flags(&old_flags, &[]));
            format!("an installed flag of {name} is invalid: {kept}. Give it again, or name it in --remove-hook-flags")
        })?;

        let kept_ca = merged.tls_ca.as_ref().map(|file| expand_home(&file.to_string_lossy()));
        Ok(HookCommand { tls_ca: given.tls_ca.clone().or(kept_ca), ..merged })
    }

    /// Returns whether the installed hooks may be able to publish. `is_refused` asks a command's relay about a token.
    pub(super) fn may_installed_hooks_work(&self, is_refused: impl Fn(&HookCommand, &Token) -> bool) -> bool {
        let Some(hook) = self.installed.first() else { return false };
        // An edited command can get its flags or its token from the agent's environment.
        let Some((command, Some(file))) = HookCommand::parse_installed(&hook.arguments) else { return true };

        let expand = |path: PathBuf| expand_home(&path.to_string_lossy());
        let command = HookCommand { tls_ca: command.tls_ca.clone().map(expand), ..command };
        let file = expand(file);
        read_token(&file).map_or(!file.is_absolute(), |token| !is_refused(&command, &token))
    }

    /// Chooses the given token file, a private copy of a given token, or the installed file. Otherwise it chooses the
    /// shared `aep-relay/token`. A file that holds the token of another relay is neither used nor overwritten.
    pub(super) fn choose_token_file(&self, config: &Config) -> HookResult<TokenFile> {
        let Self { given, installed, url } = self;
        if let Some(path) = config.client_token_file.clone().filter(|path| path.is_file()) {
            return Ok(TokenFile { path, content: None });
        }

        let installation = Installation::locate()?;
        let shared = &installation.token;
        let agent = given.agent.name();
        let for_this_relay =
            shared.with_file_name(format!("{agent}-{:.8}.token", short_hash(url.to_string().as_bytes())));

        let relay_and_token =
            |hook: &InstalledHook| Some((RelayUrl::parse(&hook.url).ok()?, expand_home(hook.token_file.as_ref()?)));
        let (here, mut elsewhere): (Vec<_>, Vec<_>) =
            installed.iter().filter_map(relay_and_token).partition(|(relay, _)| relay.is_same_relay(url));

        if let Some(token) = &config.token {
            // Other settings files and open sessions read the agent's file too.
            let recorded = recorded_commands(given.agent);
            let recorded = recorded.iter().filter_map(|entry| HookCommand::parse_installed(entry.arguments()?));
            elsewhere.extend(recorded.filter_map(|(command, file)| Some((command.url, file?))));

            let usual = shared.with_file_name(format!("{agent}.token"));
            let is_taken = elsewhere.iter().any(|(relay, file)| !relay.is_same_relay(url) && *file == usual);
            let content = token.authorization().split_once(' ').map(|(_, token)| token.to_owned());
            return Ok(TokenFile { path: if is_taken { for_this_relay } else { usual }, content });
        }

        let kept = here.into_iter().next().filter(|_| !is_removed(given, "--token-file"));
        let is_shared_taken = match installation.read_choices() {
            Ok(Some(choices)) => !choices.is_relay_url(&url.to_string()),
            _ => elsewhere.iter().any(|(_, file)| file == shared),
        };
        let path = match kept {
            Some((_, path)) => path,
            None if is_shared_taken => for_this_relay.clone(),
            None => shared.clone(),
        };
        let is_ours = path == *shared || path == for_this_relay;
        Ok(TokenFile { content: (is_ours && !path.exists()).then(new_token), path })
    }
}

fn is_removed(given: &HookCommand, name: &str) -> bool {
    InstalledFlag::parse_all(&given.removed_flags).iter().any(|flag| flag.name == name)
}

/// Returns the path that a shell makes of a word in a command that the user has edited.
fn expand_home(word: &str) -> PathBuf {
    let relative = ["~/", "$HOME/", "${HOME}/"].into_iter().find_map(|home| word.strip_prefix(home));
    relative.zip(env::home_dir()).map_or_else(|| word.into(), |(relative, home)| home.join(relative))
}

/// The file from which the hooks read their token.
pub(super) struct TokenFile {
    pub(super) path: PathBuf,
    /// The token to store in it, unless it is there already.
    content: Option<String>,
}

impl TokenFile {
    /// Returns the token that the file will hold.
    pub(super) fn token(&self) -> Option<Token> {
        self.content.as_deref().map_or_else(|| read_token(&self.path), Token::parse_for_client_command)
    }

    pub(super) fn write(&self) -> Result<(), String> {
        let Some(token) = &self.content else { return Ok(()) };
        replace_atomically(&self.path, format!("{token}\n"), FileKind::Settings { mode: None })
            .map_err(|error| format!("cannot write the token to {}: {error}", self.path.display()))
    }
}
