//! The subcommands and arguments that are not part of the public API. New ones go here.
//!
//! [`super::CliCommand`] and the types of its arguments are released, so they cannot gain variants or fields. The types
//! here are private to the crate. `Config::arguments` carries them to `commands/`.

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, value_parser};

#[cfg(feature = "client")]
use super::dismiss::{self, DismissCommand};
#[cfg(feature = "client")]
use super::erase::{self, EraseCommand};
#[cfg(feature = "client")]
use super::hook::{self, HookCommand};
#[cfg(feature = "client")]
use super::notify::{self, NotifyCommand};
#[cfg(feature = "client")]
use super::questions::{self, QuestionsCommand};
use super::setting_scope::SettingScope;
#[cfg(feature = "client")]
use super::setup::{self, SetupCommand};
#[cfg(feature = "client")]
use crate::ops::config::generate_command_args::KubernetesCommand;
#[cfg(feature = "client")]
use crate::ops::config::setting::{ConfigError, Settings, Source};
use crate::ops::relay_url::RelayUrl;

/// A subcommand that is not a `CliCommand`.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a process has only one command")]
pub(crate) enum Subcommand {
    #[cfg(feature = "client")]
    Setup(SetupCommand),
    #[cfg(feature = "client")]
    Doctor,
    #[cfg(feature = "client")]
    Hook(HookCommand),
    #[cfg(feature = "client")]
    Erase(EraseCommand),
    #[cfg(feature = "client")]
    Notify(NotifyCommand),
    #[cfg(feature = "client")]
    Questions(QuestionsCommand),
    #[cfg(feature = "client")]
    Dismiss(DismissCommand),
    #[cfg(feature = "client")]
    Kubernetes(KubernetesCommand),
    /// `reload --socket`.
    #[cfg(feature = "client")]
    ReloadThrough(PathBuf),
    CopySessions,
    DeleteDevice {
        account: String,
        id: String,
    },
    Migrate,
    /// Restores the backup in this directory.
    Restore(PathBuf),
}

impl Subcommand {
    /// Returns the URL of the relay that a client command connects to.
    #[cfg(feature = "client")]
    pub(in crate::ops::config) fn url_mut(&mut self) -> Option<&mut RelayUrl> {
        match self {
            Self::Hook(command) => Some(&mut command.url),
            Self::Erase(command) => Some(&mut command.url),
            Self::Notify(command) => Some(&mut command.url),
            Self::Questions(command) => Some(&mut command.url),
            Self::Dismiss(command) => Some(&mut command.url),
            Self::Setup(_)
            | Self::Doctor
            | Self::Kubernetes(_)
            | Self::ReloadThrough(_)
            | Self::CopySessions
            | Self::DeleteDevice { .. }
            | Self::Migrate
            | Self::Restore(_) => None,
        }
    }
}

/// The parts of the command line that the released types cannot hold.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommandArguments {
    pub(crate) command: Option<Subcommand>,
    /// `dlq list --session`.
    pub(crate) listed_session: Option<String>,
    /// `dlq --url`.
    pub(crate) relay_url: Option<RelayUrl>,
    /// `tail --last`.
    #[cfg(feature = "client")]
    pub(crate) last: Option<u64>,
    /// `tail --no-follow`.
    #[cfg(feature = "client")]
    pub(crate) no_follow: bool,
    /// `pub --capture`.
    #[cfg(feature = "client")]
    pub(crate) capture: Option<String>,
    /// The file from which a client command's token was read.
    #[cfg(feature = "client")]
    pub(crate) token_file: Option<PathBuf>,
}

/// Defines each [`Subcommand`], with the settings that it reads.
pub(super) fn define_internal_subcommands() -> Vec<(Command, SettingScope)> {
    vec![
        #[cfg(feature = "client")]
        (setup::define_setup_command(), SettingScope::Setup),
        #[cfg(feature = "client")]
        (setup::doctor_command(), SettingScope::Generate),
        #[cfg(feature = "client")]
        (hook::define_hook_command(), SettingScope::Client),
        #[cfg(feature = "client")]
        (notify::define_notify_command(), SettingScope::Client),
        #[cfg(feature = "client")]
        (questions::define_questions_command(), SettingScope::Client),
        #[cfg(feature = "client")]
        (dismiss::define_dismiss_command(), SettingScope::Client),
        #[cfg(feature = "client")]
        (erase::define_erase_command(), SettingScope::Client),
        (copy_sessions_command(), SettingScope::CopySessions),
        (migrate_command(), SettingScope::Migrate),
        (restore_command(), SettingScope::Backup),
    ]
}

fn copy_sessions_command() -> Command {
    Command::new("copy-sessions").about("Copy delivery.db into a PostgreSQL store").after_help(
        "Copies the sessions, tasks and dead letters in --data-dir to the database at AEP_SESSION_DATABASE_URL, in one \
         transaction. Stop the relay first. The store must be empty and have no active relay. Exit status: 0 on \
         success, 1 on failure.\n\n\
         Example:\n  aep-relay copy-sessions --data-dir /var/lib/aep-relay",
    )
}

fn migrate_command() -> Command {
    Command::new("migrate").about("Create or upgrade the database tables").after_help(
        "Creates or upgrades the tables at AEP_DATABASE_URL and AEP_SESSION_DATABASE_URL. Use the role that owns them. \
         In place of a URL that is not set, upgrades the existing file in --data-dir. An older relay cannot start on \
         upgraded tables. Exit status: 0 on success, 1 on failure.\n\n\
         Example:\n  AEP_SESSION_DATABASE_URL=postgres://owner@db.example/relay aep-relay migrate",
    )
}

fn restore_command() -> Command {
    let directory = Arg::new("directory").value_name("DIR").required(true).value_parser(value_parser!(PathBuf));
    Command::new("restore")
        .about("Replace the databases with those of a backup")
        .arg(directory.help("Directory that holds the backup"))
        .after_help(
            "Replaces each database in --data-dir that the backup has. Stop the relay first. Clients that resume from \
             an event after the backup are told of the loss. Exit status: 0 on success, 1 on failure.\n\n\
             Example:\n  aep-relay restore /var/backups/aep-relay/2026-12-01 --data-dir /var/lib/aep-relay",
        )
}

impl CommandArguments {
    pub(in crate::ops::config) fn from_matches(matches: &ArgMatches) -> Self {
        let none = Self::default();
        match matches.subcommand() {
            #[cfg(feature = "client")]
            Some(("setup", given)) => {
                Self { command: Some(Subcommand::Setup(SetupCommand::from_matches(given))), ..none }
            }
            #[cfg(feature = "client")]
            Some(("doctor", _)) => Self { command: Some(Subcommand::Doctor), ..none },
            #[cfg(feature = "client")]
            Some(("hook", given)) => Self { command: HookCommand::from_matches(given).map(Subcommand::Hook), ..none },
            #[cfg(feature = "client")]
            Some(("erase", given)) => {
                Self { command: EraseCommand::from_matches(given).map(Subcommand::Erase), ..none }
            }
            #[cfg(feature = "client")]
            Some(("notify", given)) => {
                Self { command: NotifyCommand::from_matches(given).map(Subcommand::Notify), ..none }
            }
            #[cfg(feature = "client")]
            Some(("dismiss", given)) => {
                Self { command: DismissCommand::from_matches(given).map(Subcommand::Dismiss), ..none }
            }
            #[cfg(feature = "client")]
            Some(("questions", given)) => {
                Self { command: QuestionsCommand::from_matches(given).map(Subcommand::Questions), ..none }
            }
            #[cfg(feature = "client")]
            Some(("tail", given)) => {
                Self { last: given.get_one("last").copied(), no_follow: given.get_flag("no-follow"), ..none }
            }
            #[cfg(feature = "client")]
            Some(("pub", given)) => Self { capture: given.get_one("capture").cloned(), ..none },
            #[cfg(feature = "client")]
            Some(("reload", given)) => {
                Self { command: given.get_one("socket").cloned().map(Subcommand::ReloadThrough), ..none }
            }
            #[cfg(feature = "client")]
            Some(("generate", given)) => {
                Self { command: KubernetesCommand::from_matches(given).map(Subcommand::Kubernetes), ..none }
            }
            Some(("dlq", given)) => {
                let list = given.subcommand_matches("list");
                let relay_url = given.subcommand().and_then(|(_, verb)| verb.get_one("url").cloned());
                Self { listed_session: list.and_then(|list| list.get_one("session").cloned()), relay_url, ..none }
            }
            Some(("copy-sessions", _)) => Self { command: Some(Subcommand::CopySessions), ..none },
            Some(("device", given)) => {
                let command = given.subcommand_matches("delete").and_then(|delete| {
                    let account = delete.get_one("name").cloned()?;
                    Some(Subcommand::DeleteDevice { account, id: delete.get_one("id").cloned()? })
                });
                Self { command, ..none }
            }
            Some(("migrate", _)) => Self { command: Some(Subcommand::Migrate), ..none },
            Some(("restore", given)) => {
                Self { command: given.get_one("directory").cloned().map(Subcommand::Restore), ..none }
            }
            _ => none,
        }
    }

    /// Adds the values that a client command takes from settings.
    #[cfg(feature = "client")]
    pub(in crate::ops::config) fn with_client_settings(&self, settings: &Settings<'_>) -> Result<Self, ConfigError> {
        let mut this = self.clone();
        // `AEP_TOKEN` overrides a file that only the configuration file names.
        let is_used = |source| source == Source::Flag || settings.env_variable("AEP_TOKEN").is_none();
        let token_file = settings.find_by_precedence("token-file").filter(|file| is_used(file.source));
        this.token_file = token_file.map(|file| settings.parse_path(&file)).transpose()?;
        if let Some(Subcommand::Hook(command)) = &mut this.command {
            command.tls_ca = settings.read_path("tls-ca")?;
        }
        Ok(this)
    }
}
