//! The arguments of `aep-relay account`, `token`, `key` and `device`.

use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use crate::ops::config::setting::value::parse_duration;
use crate::ops::config::unit_warnings::has_capital_m;

/// An account management subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccountCommand {
    /// Creates the named account.
    Add(String),
    /// Issues a token for the named account.
    IssueToken(String),
    /// Revokes the token with this id.
    RevokeToken(String),
    /// Issues an API key.
    IssueKey {
        /// The account's name.
        account: String,
        /// Any of `rpc`, `read` and `write`.
        scopes: Vec<String>,
    },
    /// Revokes the key with this id.
    RevokeKey(String),
    /// Lists the named account's devices.
    ListDevices(String),
    /// Lists all accounts.
    List,
    /// Deletes the named account.
    Delete(String),
    /// Revokes every token and key of the named account.
    RevokeAll(String),
    /// Lists the tokens of the named account.
    ListTokens(String),
    /// Lists the keys of the named account.
    ListKeys(String),
    /// Issues a credential that expires.
    IssueExpiring {
        /// The account's name.
        account: String,
        /// The scopes of an API key, or `None` for a user token.
        scopes: Option<Vec<String>>,
        /// How long the credential is valid.
        lifetime: Duration,
    },
}

impl AccountCommand {
    pub(super) fn from_matches(noun: &str, verb: &str, mut args: ArgMatches) -> Option<Self> {
        let mut operand = |name| args.remove_one::<String>(name);
        Some(match (noun, verb) {
            ("account", "add") => Self::Add(operand("name")?),
            ("account", "list") => Self::List,
            ("account", "delete") => Self::Delete(operand("name")?),
            ("account", "revoke-all") => Self::RevokeAll(operand("name")?),
            ("token", "list") => Self::ListTokens(operand("name")?),
            ("token", "revoke") => Self::RevokeToken(operand("id")?),
            ("key", "list") => Self::ListKeys(operand("name")?),
            ("key", "revoke") => Self::RevokeKey(operand("id")?),
            ("device", "list") => Self::ListDevices(operand("name")?),
            (_, "issue") => {
                let account = operand("name")?;
                let scopes = if noun == "key" { Some(args.remove_many("scopes")?.collect()) } else { None };
                match (args.remove_one("expires-in"), scopes) {
                    (Some(lifetime), scopes) => Self::IssueExpiring { account, scopes, lifetime },
                    (None, Some(scopes)) => Self::IssueKey { account, scopes },
                    (None, None) => Self::IssueToken(account),
                }
            }
            _ => return None,
        })
    }
}

pub(super) fn define_account() -> Command {
    let new_name = name_argument().help("A unique name of 1 to 256 bytes, without control characters");

    define_group("account", "Add, list and delete device relay accounts", "account add ann").subcommands([
        define_command("add", "Create an account", "account add ann --data-dir /var/lib/aep-relay").arg(new_name),
        define_command("list", "List all accounts", "account list"),
        define_command("delete", "Delete an account with its devices, tokens and keys", "account delete ann")
            .arg(name_argument()),
        define_command("revoke-all", "Revoke every token and key of an account", "account revoke-all ann")
            .arg(name_argument()),
    ])
}

pub(super) fn define_token() -> Command {
    define_group("token", "Issue, list and revoke user tokens", "token issue ann").subcommands([
        define_command("issue", "Create a token and print its id and secret", "token issue ann --expires-in 30d")
            .args([name_argument(), expires_in_argument()]),
        define_command("list", "List an account's valid tokens and their devices", "token list ann")
            .arg(name_argument()),
        define_command("revoke", "Revoke a token and disconnect its devices", "token revoke \"$id\"")
            .arg(id_argument()),
    ])
}

pub(super) fn define_key() -> Command {
    let scopes = Arg::new("scopes")
        .long("scopes")
        .value_name("SCOPES")
        .required(true)
        .value_delimiter(',')
        .value_parser(["rpc", "read", "write"])
        .help(
            "Comma-separated permissions of the key. 'read' lists devices and receives broadcasts, and 'write' adds \
             and changes devices. Making calls or sending events needs 'read,rpc,write'",
        );

    define_group("key", "Issue, list and revoke API keys", "key list ann").subcommands([
        define_command("issue", "Create a key and print its id and secret", "key issue ann --scopes read,write")
            .args([name_argument(), scopes, expires_in_argument()]),
        define_command("list", "List an account's valid keys", "key list ann").arg(name_argument()),
        define_command("revoke", "Revoke a key and disconnect its devices", "key revoke \"$id\"").arg(id_argument()),
    ])
}

pub(super) fn define_device() -> Command {
    define_group("device", "List and delete an account's devices", "device list ann").subcommands([
        define_command("list", "List an account's devices and their status", "device list ann").arg(name_argument()),
        define_command(
            "delete",
            "Delete a device and revoke the tokens that only it uses",
            "device delete ann \"$id\"",
        )
        .args([name_argument(), id_argument().help("The id shown by `device list`")]),
    ])
}

fn name_argument() -> Arg {
    Arg::new("name").value_name("NAME").required(true).help("Name of the account")
}

fn id_argument() -> Arg {
    Arg::new("id").value_name("ID").required(true).help("The id shown by `issue` or `list` (not the secret)")
}

fn define_group(name: &'static str, about: &'static str, example: &str) -> Command {
    define_command(name, about, example).subcommand_required(true).disable_help_subcommand(true)
}

fn define_command(name: &'static str, about: &'static str, example: &str) -> Command {
    Command::new(name).about(about).after_help(format!("Example:\n  aep-relay {example}\n\n{AFTER_HELP}"))
}

/// Parses an `--expires-in` like any other duration, except that `M` keeps its released meaning of months.
pub(super) fn parse_lifetime(text: &str) -> Result<Duration, humantime::DurationError> {
    match parse_duration(text) {
        Some(lifetime) if !has_capital_m(text) => Ok(lifetime),
        _ => text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text)),
    }
}

fn expires_in_argument() -> Arg {
    Arg::new("expires-in")
        .long("expires-in")
        .value_name("DURATION")
        .value_parser(parse_lifetime)
        .help("Time until the credential expires, in seconds or with a unit, such as 12h or 30d [default: no expiry]")
}

const AFTER_HELP: &str = "Account commands open the database in --data-dir, or the PostgreSQL database in \
                          AEP_DATABASE_URL. They work whether or not a relay is running. A running relay notices a \
                          revocation within 10 seconds by default. A secret is shown only once, on the last line.";
