//! The subcommand that a command line names, with all its arguments.

use std::path::PathBuf;

use super::account::AccountCommand;
use super::dead_letter::DeadLetterOptions;
use super::jwt::JwtCommand;
use super::setting_scope::SettingScope;
#[cfg(feature = "client")]
use super::{
    admin::OperatorCommand,
    client::{ClientOptions, ClientTask},
    dismiss::DismissCommand,
    erase::EraseCommand,
    generate::{GenerateCommand, KubernetesCommand},
    hook::HookCommand,
    notify::NotifyCommand,
    questions::QuestionsCommand,
    setup::SetupCommand,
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
