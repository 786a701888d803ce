//! The table of subcommands. It also defines [`Command`], which `commands/mod.rs` runs.

use std::path::PathBuf;

use clap::ArgMatches;

use super::account::{self, AccountCommand};
use super::dead_letter::{self, DeadLetterOptions};
use super::jwt::{self, JwtCommand};
use super::setting_scope::SettingScope;
#[cfg(feature = "client")]
use super::{
    admin::{self, OperatorCommand},
    client::{self, ClientOptions, ClientTask},
    dismiss::{self, DismissCommand},
    erase::{self, EraseCommand},
    generate::{self, GenerateCommand, KubernetesCommand},
    hook::{self, HookCommand},
    notify::{self, NotifyCommand},
    questions::{self, QuestionsCommand},
    setup::{self, SetupCommand},
};
#[cfg(feature = "client")]
use crate::ops::relay_url::RelayUrl;

/// A row of [`SUBCOMMANDS`].
pub(in crate::ops::config) struct SubcommandRow {
    /// The group in the help, and the position in that group.
    pub(super) place: (HelpGroup, u8),
    pub(in crate::ops::config) scope: SettingScope,
    /// Defines the name, the arguments and the help, without the settings.
    pub(in crate::ops::config) define: fn() -> clap::Command,
    /// Converts the name and the matched arguments. `None` is an error, except from `serve`.
    pub(in crate::ops::config) parse: fn(&str, &mut ArgMatches) -> Option<Command>,
}

/// Expands rows of the form `(GROUP, POSITION), SCOPE, DEFINE, PARSE => VARIANT;`.
///
/// Each `=> VARIANT` declares a variant of [`Command`], which later rows can use too. Add `with url` if the variant's
/// first field has a `url` that address settings, such as `--port`, replace.
macro_rules! subcommands {
    ($(#[$condition:meta] {$(
        ($group:ident, $position:literal), $scope:ident, $define:expr, $parse:expr
        $(=> $variant:ident $(($($tuple:tt)+))? $({$($named:tt)+})? $(with $url:ident)?)*;
    )+})+) => {
        /// Every subcommand. If two names are equally close to a mistyped one, the error suggests the later row.
        pub(in crate::ops::config) const SUBCOMMANDS: &[SubcommandRow] = &[$($(
            #[$condition]
            SubcommandRow {
                place: (HelpGroup::$group, $position),
                scope: SettingScope::$scope,
                define: $define,
                parse: $parse,
            },
        )+)+];

        /// A subcommand with all its arguments. The server is not one.
        #[derive(Debug, Clone)]
        #[allow(clippy::large_enum_variant, reason = "a process has only one command")]
        pub(crate) enum Command {
            $($($(#[$condition] $variant $(($($tuple)+))? $({$($named)+})?,)*)+)+
        }

        impl Command {
            /// Returns the URL that settings may replace, if the command connects to a relay or its admin listener.
            #[cfg(feature = "client")]
            pub(in crate::ops::config) const fn url_mut(&mut self) -> Option<&mut RelayUrl> {
                match self {
                    $($($($(Self::$variant(first, ..) => Some(&mut first.$url),)?)*)+)+
                    _ => None,
                }
            }
        }
    };
}

subcommands! {
    #[cfg(feature = "client")] {
        (Start, 1), Demo, super::demo_command, |_, _| Some(Command::Demo) => Demo;
        (Start, 2), Setup, setup::define_setup, |_, args| Some(Command::Setup(SetupCommand::from_matches(args)))
            => Setup(SetupCommand);
        (Start, 3), Generate, setup::define_doctor, |_, _| Some(Command::Doctor) => Doctor;
        (Agents, 8), Client, hook::define, |_, args| HookCommand::from_matches(args).map(Command::Hook)
            => Hook(HookCommand) with url;
        (Agents, 7), Client, notify::define, |_, args| NotifyCommand::from_matches(args).map(Command::Notify)
            => Notify(NotifyCommand) with url;
        (Agents, 4), Client, questions::define, |_, args| QuestionsCommand::from_matches(args).map(Command::Questions)
            => Questions(QuestionsCommand) with url;
        (Agents, 5), Client, dismiss::define, |_, args| DismissCommand::from_matches(args).map(Command::Dismiss)
            => Dismiss(DismissCommand) with url;
        (Data, 3), Client, erase::define, |_, args| EraseCommand::from_matches(args).map(Command::Erase)
            => Erase(EraseCommand) with url;
    }
    #[cfg(true)] {
        (Data, 6), CopySessions, super::copy_sessions_command, |_, _| Some(Command::CopySessions) => CopySessions;
        (Data, 5), Migrate, super::migrate_command, |_, _| Some(Command::Migrate) => Migrate;
        (Data, 2), Backup, super::restore_command, |_, args| args.remove_one("directory").map(Command::Restore)
            => Restore(PathBuf);
    }
    #[cfg(feature = "client")] {
        (Agents, 1), Client, client::define_tail, parse_client => Client(ClientOptions, ClientTask) with url;
        (Agents, 2), Client, client::define_pub, parse_client;
        (Agents, 3), Client, client::define_send, parse_client;
        (Agents, 6), Client, client::define_roster, parse_client;
        (Operate, 1), Client, client::define_check, parse_client;
        (Operate, 2), Operator, admin::define_top, parse_operator => Operator(OperatorCommand) with url;
        (Operate, 3), Operator, admin::define_connections, parse_operator;
        (Operate, 4), Operator, admin::define_slow, parse_operator;
        (Operate, 5), Operator, admin::define_sessions, parse_operator;
        (Operate, 6), Operator, admin::define_disconnect, parse_operator;
        (Operate, 8), Operator, admin::define_drain, parse_operator;
        (Operate, 7), Operator, admin::define_ready, parse_operator;
        (Operate, 9), Operator, admin::define_reload, parse_reload => ReloadThrough(PathBuf);
        (Operate, 10), Operator, admin::define_log, parse_operator;
        (Deploy, 2), Generate, generate::define, parse_generate
            => Generate(GenerateCommand)
            => Kubernetes(KubernetesCommand);
    }
    #[cfg(true)] {
        (Start, 4), Server, super::serve_command, |_, _| None;
        (Deploy, 1), Server, super::check_config_command, |_, args| Some(Command::CheckConfig(args.remove_one("file")))
            => CheckConfig(Option<String>);
        (Data, 1), Backup, super::backup_command, |_, args| args.remove_one("directory").map(Command::Backup)
            => Backup(PathBuf);
        (Data, 4), DeadLetters, dead_letter::define, parse_dlq => DeadLetters(DeadLetterOptions);
        (Access, 2), Accounts, account::define_account, parse_account => Accounts(AccountCommand);
        (Access, 1), Accounts, || jwt::add_subcommands(account::define_token()), parse_account => Jwt(JwtCommand);
        (Access, 3), Accounts, account::define_key, parse_account;
        (Access, 4), Accounts, account::define_device, parse_account => DeleteDevice { account: String, id: String };
    }
}

/// The groups of the top-level help, in its order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "some groups need the feature"))]
pub(super) enum HelpGroup {
    Start,
    Agents,
    Operate,
    Deploy,
    Data,
    Access,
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
}

#[cfg(feature = "client")]
fn parse_client(name: &str, args: &mut ArgMatches) -> Option<Command> {
    client::parse_client_command(name, args).map(|(options, task)| Command::Client(options, task))
}

#[cfg(feature = "client")]
fn parse_operator(name: &str, args: &mut ArgMatches) -> Option<Command> {
    OperatorCommand::from_matches(name, args).map(Command::Operator)
}

#[cfg(feature = "client")]
fn parse_reload(name: &str, args: &mut ArgMatches) -> Option<Command> {
    args.remove_one("socket").map(Command::ReloadThrough).or_else(|| parse_operator(name, args))
}

#[cfg(feature = "client")]
fn parse_generate(_: &str, matches: &mut ArgMatches) -> Option<Command> {
    let (verb, args) = matches.remove_subcommand()?;
    match verb.as_str() {
        generate::KUBERNETES => Some(Command::Kubernetes(KubernetesCommand::from_matches(args))),
        _ => GenerateCommand::from_matches(&verb, args).map(Command::Generate),
    }
}

fn parse_dlq(_: &str, matches: &mut ArgMatches) -> Option<Command> {
    let (verb, args) = matches.remove_subcommand()?;
    DeadLetterOptions::from_matches(&verb, args).map(Command::DeadLetters)
}

fn parse_account(noun: &str, matches: &mut ArgMatches) -> Option<Command> {
    let (verb, mut args) = matches.remove_subcommand()?;
    match (noun, verb.as_str()) {
        ("token", "sign" | "inspect") => JwtCommand::from_matches(&verb, &mut args).map(Command::Jwt),
        ("device", "delete") => {
            Some(Command::DeleteDevice { account: args.remove_one("name")?, id: args.remove_one("id")? })
        }
        _ => AccountCommand::from_matches(noun, &verb, args).map(Command::Accounts),
    }
}
