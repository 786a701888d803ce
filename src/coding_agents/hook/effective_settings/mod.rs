//! Decides what a process may publish and accept: only what both its own command and the installed one allow.
//!
//! A hook checks when it starts, and a monitor and a listener whenever they lock their session. A hook and a monitor
//! check again before they store events. A replaced command restricts only the sessions that loaded it before the
//! change, because another settings file may still have it. Claude Code runs the new commands within seconds, so there
//! this table applies only to the processes that the old ones have started.
//!
//! | Change of the installed command | Effect on an open session |
//! |---|---|
//! | A lower `--capture`, a new `--secret-env`, or `--wait 0` | It follows the change. |
//! | A new `--secret-env` whose variable the agent lacks | It publishes `metadata` instead of `redacted`. |
//! | `--tool-output`, `--keep-pii` or `--allow-cancel` is removed | It follows the change. |
//! | Another token file | It masks the new token too, and publishes with its own. |
//! | A new `--machine` | It names the sessions that the agent begins afterwards. |
//! | Another relay or session prefix, or the hooks are removed | It is disconnected ([`Disconnection`]). |
//! | The record of the changes is unreadable | It is disconnected, if it is from before that time. |
//! | The session's own command is installed again | The restriction is lifted. |
//! | Any other change | None until a restart. |
//!
//! Commands are recognized by their arguments, and a word such as `$FLAGS` stands for any arguments.
//! `command_builder.rs` makes those of each settings file differ. A copy that the user has put in another file or
//! within their own command is restricted too, if its agent was started before the change. In Codex's daemon, the time
//! at which the session was first opened counts. If the agent's process is not recognized, a session counts as earlier
//! unless it began after the change, at an agent's startup and with a replaced command.

#[cfg(test)]
mod tests;

use std::env;
use std::io;
use std::path::PathBuf;

use uuid::Uuid;

use super::content_filter::ContentPolicy;
use super::event_mapping::HookInput;
use super::installation_record::{RecordedCommand, recorded_commands};
use super::process::AgentProcess;
use super::session::SessionFiles;
use crate::cli::{CodingAgent, HookCommand};
use crate::client::installation::read_token;
use crate::ops::clock::now_ms;
use crate::ops::config::Config;

/// How much two readings of a process's start time can differ. `ps` prints whole seconds.
const START_TIME_ERROR_MS: u64 = 1000;

/// Why a session publishes only a warning and its end.
#[derive(Clone, Copy)]
pub(super) struct Disconnection {
    /// The `error.type` of the warning.
    pub(super) kind: &'static str,
    pub(super) message: &'static str,
}

const REMOVED: Disconnection =
    Disconnection { kind: "hooks_removed", message: "the hooks were removed, so this session publishes only its end" };
const MOVED: Disconnection = Disconnection {
    kind: "hooks_moved",
    message: "the hooks now have another relay or session prefix; restart this session to publish there",
};
const UNKNOWN: Disconnection = Disconnection {
    kind: "hooks_unknown",
    message: "the hooks may have changed, and their record in ~/.local/state/aep-relay/installed is unreadable or \
              incomplete; restart this session to publish again",
};

pub(super) struct EffectiveSettings {
    pub(super) command: HookCommand,
    pub(super) policy: ContentPolicy,
    pub(super) disconnection: Option<Disconnection>,
    /// When the latest change was made that restricts this process, if there is one.
    pub(super) restricted_ms: Option<u64>,
    /// Whether any of the agent's commands has been replaced.
    pub(super) has_installation_changed: bool,
    /// Whether this process's command is among those, even if its session is too new to be restricted.
    pub(super) is_command_replaced: bool,
}

/// What [`EffectiveSettings::find`] knows about a process and the installation.
#[derive(Clone, Copy)]
struct ProcessInputs<'a> {
    /// The words after the program's name.
    arguments: &'a [String],
    record: &'a [RecordedCommand],
    /// Returns whether the process has a value for an environment variable.
    has_variable: &'a dyn Fn(&str) -> bool,
    /// Returns the policy of a command, which also masks the tokens in some files.
    policy_of: &'a dyn Fn(&HookCommand, &[PathBuf]) -> ContentPolicy,
}

impl EffectiveSettings {
    /// Returns the settings of a hook, and when its session loaded its commands if that had to be found out.
    pub(super) fn for_hook(command: &HookCommand, config: &Config, input: &HookInput<'_>) -> (Self, Option<u64>) {
        let begins_session = input.name == "SessionStart" && !input.is_compaction();
        let mut loaded_ms = begins_session.then(|| load_time_by_process_ms(input)).flatten();

        // After `/clear`, `/resume` or a fork, only the process can show that the agent has reloaded its commands.
        if input.is_startup() {
            loaded_ms = loaded_ms.or_else(|| codex_session_creation_ms(input)).or_else(|| Some(now_ms()));
        }

        let mut settings = Self::for_this_process(command, config, || {
            *loaded_ms.get_or_insert_with(|| open_session_load_time_ms(command, input))
        });
        if let Some(directory) = &input.directory {
            settings.policy.show_words_of_directory(directory);
        }
        (settings, loaded_ms)
    }

    /// Returns the settings of this process, whose session loaded the command `own` at the time from `loaded_ms`.
    pub(super) fn for_this_process(own: &HookCommand, config: &Config, loaded_ms: impl FnMut() -> u64) -> Self {
        let arguments: Vec<String> = env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
        let record = recorded_commands(own.agent);
        let policy_of = |command: &HookCommand, token_files: &[PathBuf]| {
            let tokens = token_files.iter().filter_map(|file| read_token(file)).collect();
            ContentPolicy::with_further_tokens(command, config, tokens)
        };

        let inputs = ProcessInputs {
            arguments: &arguments,
            record: &record,
            has_variable: &has_variable,
            policy_of: &policy_of,
        };
        Self::find(own, inputs, loaded_ms)
    }

    /// Restricts `own` by the changes since the time that `loaded_ms` returns.
    fn find(own: &HookCommand, inputs: ProcessInputs<'_>, mut loaded_ms: impl FnMut() -> u64) -> Self {
        let ProcessInputs { arguments, record, has_variable, policy_of } = inputs;
        let replaced = || record.iter().filter(|entry| entry.is_replaced());
        let applies = |entry: &&RecordedCommand| entry.matches(arguments) && loaded_ms() < entry.replaced_ms();

        let mut command = own.clone();
        let mut token_files = Vec::new();
        let mut disconnection = None;
        let mut restricted_ms = None;
        for entry in replaced().filter(applies) {
            let (successor, token_file) = entry.successor().and_then(HookCommand::parse_installed).unzip();
            token_files.extend(token_file.flatten());

            match successor.as_ref().map(|successor| command.restricted_by(successor)) {
                Some(Some(restricted)) => command = restricted,
                Some(None) => disconnection = Some(MOVED),
                None if entry.is_removed() => disconnection = Some(REMOVED),
                None => disconnection = Some(UNKNOWN),
            }
            if disconnection.is_some() || command.privacy_flags() != own.privacy_flags() {
                restricted_ms = restricted_ms.max(Some(entry.restricted_ms()));
            }
        }

        // A running agent cannot receive a new variable, and without its value no text can be masked.
        let lacks_new_secret = command
            .secret_variables
            .iter()
            .any(|name| !name.is_empty() && !own.secret_variables.contains(name) && !has_variable(name));
        if lacks_new_secret && matches!(command.capture.as_deref(), None | Some("redacted")) {
            command.capture = Some("metadata".to_owned());
        }
        command.allows_cancel &= disconnection.is_none();

        let policy = policy_of(&command, &token_files);
        let has_installation_changed = replaced().next().is_some();
        let is_command_replaced = replaced().any(|entry| entry.matches(arguments));
        Self { command, policy, disconnection, restricted_ms, has_installation_changed, is_command_replaced }
    }

    /// Returns whether a change has ended the answers through the relay.
    pub(super) const fn refuses_answers(&self) -> bool {
        self.disconnection.is_some() || (self.restricted_ms.is_some() && self.command.wait.is_zero())
    }
}

/// The command with which a monitor or a listener was started.
pub(super) struct BackgroundCommand<'a> {
    command: &'a HookCommand,
    config: &'a Config,
    /// It is read only once, because a restarted agent can resume the session with other commands.
    loaded_ms: u64,
}

impl<'a> BackgroundCommand<'a> {
    pub(super) fn new(command: &'a HookCommand, config: &'a Config, files: &SessionFiles) -> io::Result<Self> {
        Ok(Self { command, config, loaded_ms: files.lock(false)?.commands_loaded_ms().unwrap_or(0) })
    }

    pub(super) fn current_settings(&self) -> EffectiveSettings {
        EffectiveSettings::for_this_process(self.command, self.config, || self.loaded_ms)
    }
}

/// Returns the variables of `--secret-env` that have no value in this process.
pub(super) fn unset_secret_variables(command: &HookCommand) -> impl Iterator<Item = &String> {
    command.secret_variables.iter().filter(|name| !name.is_empty() && !has_variable(name))
}

fn has_variable(name: &str) -> bool {
    env::var(name).is_ok_and(|value| !value.is_empty())
}

/// Returns the earliest time at which a hook's session can have loaded its commands, or 0 if nothing shows it.
fn open_session_load_time_ms(command: &HookCommand, input: &HookInput<'_>) -> u64 {
    let own_ms = load_time_by_process_ms(input);
    let files = SessionFiles::new(command, &input.session).ok();
    let session = files.as_ref().and_then(|files| files.lock(false).ok());

    // A second agent may have resumed the session, and stored its own time.
    let stored_ms = session.and_then(|session| match own_ms {
        Some(own_ms) => session.commands_loaded_ms().filter(|stored_ms| *stored_ms <= own_ms + START_TIME_ERROR_MS),
        None => session.replaced_command_loaded_ms(),
    });
    stored_ms.or(own_ms).unwrap_or(0)
}

/// Returns that time if the agent's process is recognized. An agent keeps its commands across `/clear` and `/resume`,
/// but Codex's server loads them for each session.
fn load_time_by_process_ms(input: &HookInput<'_>) -> Option<u64> {
    let agent = AgentProcess::find(input)?;
    let started_ms = agent.start_time_ms()?;

    let opened_ms = codex_session_creation_ms(input).filter(|_| agent.is_codex_server());
    Some(started_ms.max(opened_ms.unwrap_or(0)))
}

/// Returns the time in a Codex session's id. Codex runs `SessionStart` only with the first prompt.
fn codex_session_creation_ms(input: &HookInput<'_>) -> Option<u64> {
    let id = input.identifier_member("session_id").filter(|_| input.agent == CodingAgent::Codex)?;
    let (seconds, nanos) = Uuid::try_parse(&id).ok()?.get_timestamp()?.to_unix();

    Some(seconds * 1000 + u64::from(nanos) / 1_000_000)
}
