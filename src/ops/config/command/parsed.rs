//! The subcommand that a command line names, with all its arguments.

use std::path::PathBuf;

use clap::ArgMatches;

use super::CHECK_CONFIG;
use super::account::AccountCommand;
#[cfg(feature = "client")]
use super::admin::OperatorCommand;
#[cfg(feature = "client")]
use super::client::{ClientOptions, ClientTask, parse_client_command};
use super::dead_letter::DeadLetterOptions;
#[cfg(feature = "client")]
use super::generate::{GenerateCommand, KUBERNETES, KubernetesCommand};
use super::jwt::JwtCommand;
use super::setting_scope::SettingScope;
#[cfg(feature = "client")]
use super::{
    dismiss::DismissCommand, erase::EraseCommand, hook::HookCommand, notify::NotifyCommand,
    questions::QuestionsCommand, setup::SetupCommand,
};
#[cfg(feature = "client")]
use crate::ops::relay_url::RelayUrl;

/// A subcommand with all its arguments. The server is not one.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "a process has only one command")]
pub(crate) enum Command {
    /// Prints every setting, optionally of this configuration file.
    CheckConfig(Option<String>),
    /// Copies the databases to this directory.
    Backup(PathBuf),
    /// Restores the backup in this directory.
    Restore(PathBuf),
    Migrate,
    CopySessions,
    DeadLetters(DeadLetterOptions),
    Accounts(AccountCommand),
    DeleteDevice {
        account: String,
        id: String,
    },
    Jwt(JwtCommand),
    #[cfg(feature = "client")]
    Demo,
    #[cfg(feature = "client")]
    Setup(SetupCommand),
    #[cfg(feature = "client")]
    Doctor,
    #[cfg(feature = "client")]
    Hook(HookCommand),
    #[cfg(feature = "client")]
    Notify(NotifyCommand),
    /// `tail`, `pub`, `send`, `roster` or `check`.
    #[cfg(feature = "client")]
    Client(ClientOptions, ClientTask),
    #[cfg(feature = "client")]
    Questions(QuestionsCommand),
    #[cfg(feature = "client")]
    Dismiss(DismissCommand),
    #[cfg(feature = "client")]
    Erase(EraseCommand),
    /// Uses a relay's admin listener.
    #[cfg(feature = "client")]
    Operator(OperatorCommand),
    /// `reload --socket`.
    #[cfg(feature = "client")]
    ReloadThrough(PathBuf),
    #[cfg(feature = "client")]
    Generate(GenerateCommand),
    #[cfg(feature = "client")]
    Kubernetes(KubernetesCommand),
}

impl Command {
    /// Returns `None` if the command line starts the server.
    pub(in crate::ops::config) fn from_matches(mut matches: ArgMatches) -> Option<Self> {
        let (name, mut args) = matches.remove_subcommand()?;
        match name.as_str() {
            CHECK_CONFIG => Some(Self::CheckConfig(args.remove_one("file"))),
            "backup" => args.remove_one("directory").map(Self::Backup),
            "restore" => args.remove_one("directory").map(Self::Restore),
            "migrate" => Some(Self::Migrate),
            "copy-sessions" => Some(Self::CopySessions),
            "dlq" => {
                let (verb, args) = args.remove_subcommand()?;
                DeadLetterOptions::from_matches(&verb, args).map(Self::DeadLetters)
            }
            "account" | "token" | "key" | "device" => Self::from_account_matches(&name, args),
            #[cfg(feature = "client")]
            _ => Self::from_client_matches(&name, args),
            #[cfg(not(feature = "client"))]
            _ => None,
        }
    }

    fn from_account_matches(noun: &str, mut matches: ArgMatches) -> Option<Self> {
        let (verb, mut args) = matches.remove_subcommand()?;
        match (noun, verb.as_str()) {
            ("token", "sign" | "inspect") => JwtCommand::from_matches(&verb, &mut args).map(Self::Jwt),
            ("device", "delete") => {
                Some(Self::DeleteDevice { account: args.remove_one("name")?, id: args.remove_one("id")? })
            }
            _ => AccountCommand::from_matches(noun, &verb, args).map(Self::Accounts),
        }
    }

    /// Parses the subcommands that need the feature `client`.
    #[cfg(feature = "client")]
    fn from_client_matches(name: &str, mut args: ArgMatches) -> Option<Self> {
        match name {
            "demo" => Some(Self::Demo),
            "setup" => Some(Self::Setup(SetupCommand::from_matches(&args))),
            "doctor" => Some(Self::Doctor),
            "hook" => HookCommand::from_matches(&args).map(Self::Hook),
            "notify" => NotifyCommand::from_matches(&args).map(Self::Notify),
            "questions" => QuestionsCommand::from_matches(&mut args).map(Self::Questions),
            "dismiss" => DismissCommand::from_matches(&args).map(Self::Dismiss),
            "erase" => EraseCommand::from_matches(&args).map(Self::Erase),
            "reload" if let Some(socket) = args.remove_one("socket") => Some(Self::ReloadThrough(socket)),
            "generate" => match args.remove_subcommand()? {
                (verb, args) if verb == KUBERNETES => Some(Self::Kubernetes(KubernetesCommand::from_matches(args))),
                (verb, args) => GenerateCommand::from_matches(&verb, args).map(Self::Generate),
            },
            _ if let Some((options, task)) = parse_client_command(name, &mut args) => Some(Self::Client(options, task)),
            _ => OperatorCommand::from_matches(name, &mut args).map(Self::Operator),
        }
    }

    /// Returns the settings that this command reads, if they differ from those of the other commands of its name.
    pub(in crate::ops::config) const fn own_setting_scope(&self) -> Option<SettingScope> {
        match self {
            Self::Jwt(_) => Some(SettingScope::Jwt),
            // The relay itself must judge the configuration, so that it logs and counts a refusal.
            #[cfg(feature = "client")]
            Self::ReloadThrough(_) => Some(SettingScope::Generate),
            _ => None,
        }
    }

    /// Returns the URL that settings may replace, if the command connects to a relay or its admin listener.
    #[cfg(feature = "client")]
    pub(in crate::ops::config) const fn url_mut(&mut self) -> Option<&mut RelayUrl> {
        match self {
            Self::Hook(command) => Some(&mut command.url),
            Self::Notify(command) => Some(&mut command.url),
            Self::Client(options, _) => Some(&mut options.url),
            Self::Questions(command) => Some(&mut command.url),
            Self::Dismiss(command) => Some(&mut command.url),
            Self::Erase(command) => Some(&mut command.url),
            Self::Operator(command) => Some(&mut command.url),
            Self::CheckConfig(_)
            | Self::Backup(_)
            | Self::Restore(_)
            | Self::Migrate
            | Self::CopySessions
            | Self::DeadLetters(_)
            | Self::Accounts(_)
            | Self::DeleteDevice { .. }
            | Self::Jwt(_)
            | Self::Demo
            | Self::Setup(_)
            | Self::Doctor
            | Self::ReloadThrough(_)
            | Self::Generate(_)
            | Self::Kubernetes(_) => None,
        }
    }
}
