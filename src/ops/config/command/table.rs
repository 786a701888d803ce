//! The table of subcommands, from which the parser, the help, the man pages and the completions are built.

use clap::ArgMatches;

use super::account::{self, AccountCommand};
use super::dead_letter::{self, DeadLetterOptions};
use super::jwt::{self, JwtCommand};
use super::parsed::Command;
use super::setting_scope::SettingScope as Scope;
#[cfg(feature = "client")]
use super::{
    admin::{self, OperatorCommand},
    client,
    dismiss::{self, DismissCommand},
    erase::{self, EraseCommand},
    generate::{self, GenerateCommand, KubernetesCommand},
    hook::{self, HookCommand},
    notify::{self, NotifyCommand},
    questions::{self, QuestionsCommand},
    setup::{self, SetupCommand},
};

/// Converts a subcommand's name and matched arguments. `None` is an error, except from `serve`.
type Parse = fn(&str, &mut ArgMatches) -> Option<Command>;

pub(in crate::ops::config) struct SubcommandRow {
    /// The settings that the subcommand reads.
    pub(in crate::ops::config) scope: Scope,
    /// Defines the name, the arguments and the help, without the settings.
    pub(in crate::ops::config) define: fn() -> clap::Command,
    pub(in crate::ops::config) parse: Parse,
}

const fn row(scope: Scope, define: fn() -> clap::Command, parse: Parse) -> SubcommandRow {
    SubcommandRow { scope, define, parse }
}

/// Each group's heading and subcommands, in the order of the help.
#[rustfmt::skip]
pub(super) const GROUPS: &[(&str, &[SubcommandRow])] = &[
    ("Get started", &[
        #[cfg(feature = "client")]
        row(Scope::Demo, super::define_demo, |_, _| Some(Command::Demo)),
        #[cfg(feature = "client")]
        row(Scope::Setup, setup::define_setup, |_, args| Some(Command::Setup(SetupCommand::from_matches(args)))),
        #[cfg(feature = "client")]
        row(Scope::Generate, setup::define_doctor, |_, _| Some(Command::Doctor)),
        row(Scope::Server, super::define_serve, |_, _| None),
    ]),
    ("Work with agents", &[
        #[cfg(feature = "client")]
        row(Scope::Client, client::define_tail, parse_client),
        #[cfg(feature = "client")]
        row(Scope::Client, client::define_pub, parse_client),
        #[cfg(feature = "client")]
        row(Scope::Client, client::define_send, parse_client),
        #[cfg(feature = "client")]
        row(Scope::Client, questions::define, |_, args| QuestionsCommand::from_matches(args).map(Command::Questions)),
        #[cfg(feature = "client")]
        row(Scope::Client, dismiss::define, |_, args| DismissCommand::from_matches(args).map(Command::Dismiss)),
        #[cfg(feature = "client")]
        row(Scope::Client, client::define_roster, parse_client),
        #[cfg(feature = "client")]
        row(Scope::Client, notify::define, |_, args| NotifyCommand::from_matches(args).map(Command::Notify)),
        #[cfg(feature = "client")]
        row(Scope::Client, hook::define, |_, args| HookCommand::from_matches(args).map(Command::Hook)),
    ]),
    ("Operate a relay", &[
        #[cfg(feature = "client")]
        row(Scope::Client, client::define_check, parse_client),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_top, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_connections, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_slow, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_sessions, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_disconnect, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_ready, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_drain, parse_operator),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_reload, parse_reload),
        #[cfg(feature = "client")]
        row(Scope::Operator, admin::define_log, parse_operator),
    ]),
    ("Deploy", &[
        row(Scope::Server, super::define_check_config, |_, args| Some(Command::CheckConfig(args.remove_one("file")))),
        #[cfg(feature = "client")]
        row(Scope::Generate, generate::define, parse_generate),
    ]),
    ("Manage data", &[
        row(Scope::Backup, super::define_backup, |_, args| args.remove_one("directory").map(Command::Backup)),
        row(Scope::Backup, super::define_restore, |_, args| args.remove_one("directory").map(Command::Restore)),
        #[cfg(feature = "client")]
        row(Scope::Client, erase::define, |_, args| EraseCommand::from_matches(args).map(Command::Erase)),
        row(Scope::DeadLetters, dead_letter::define, parse_dlq),
        row(Scope::Migrate, super::define_migrate, |_, _| Some(Command::Migrate)),
        row(Scope::CopySessions, super::define_copy_sessions, |_, _| Some(Command::CopySessions)),
    ]),
    ("Manage access", &[
        row(Scope::Accounts, || jwt::add_subcommands(account::define_token()), parse_account),
        row(Scope::Accounts, account::define_account, parse_account),
        row(Scope::Accounts, account::define_key, parse_account),
        row(Scope::Accounts, account::define_device, parse_account),
    ]),
];

pub(in crate::ops::config) fn all_subcommand_rows() -> impl Iterator<Item = &'static SubcommandRow> {
    GROUPS.iter().flat_map(|(_, rows)| *rows)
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
