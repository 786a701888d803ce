//! The arguments of `aep-relay account`, `token`, `key` and `device`.

use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};

use crate::ops::config::parse_duration;

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
#[command(defer = true, arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("account add ann"))]
pub(crate) enum AccountCommand {
    /// Create an account
    #[command(after_help = help("account add ann --data-dir /var/lib/aep-relay"))]
    Add {
        /// A unique name of 1 to 256 bytes, without control characters
        name: String,
    },
    /// List all accounts
    #[command(after_help = help("account list"))]
    List,
    /// Delete an account with its devices, tokens and keys
    #[command(after_help = help("account delete ann"))]
    Delete {
        /// Name of the account
        name: String,
    },
    /// Revoke every token and key of an account
    #[command(after_help = help("account revoke-all ann"))]
    RevokeAll {
        /// Name of the account
        name: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
#[command(defer = true, arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("token issue ann"))]
pub(crate) enum TokenCommand {
    /// Create a token and print its id and secret
    #[command(after_help = help("token issue ann --expires-in 30d"))]
    Issue(NewCredential),
    /// List an account's valid tokens and their devices
    #[command(after_help = help("token list ann"))]
    List {
        /// Name of the account
        name: String,
    },
    /// Revoke a token and disconnect its devices
    #[command(after_help = help("token revoke \"$id\""))]
    Revoke {
        /// The id shown by `issue` or `list` (not the secret)
        id: String,
    },
    #[command(flatten)]
    Jwt(JwtCommand),
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
#[command(defer = true)]
pub(crate) enum JwtCommand {
    /// Print a JWT signed with the secret-file from the configuration's [auth.jwt] table
    #[command(after_help = "Example:\n  aep-relay token sign --config relay.toml --sub ann --grants '{\"read\":true}'")]
    Sign {
        /// Name of the token's holder (the sub claim), used in logs and per-client limits
        #[arg(long = "sub", value_name = "NAME")]
        subject: String,
        /// The token's permissions, as a JSON object [default: the relay's default-grants]
        #[arg(long, value_name = "JSON")]
        grants: Option<String>,
        /// Time until the token expires, in seconds or with a unit, such as 12h
        #[arg(long = "expires-in", value_name = "DURATION", default_value = "1h", value_parser = parse_lifetime)]
        lifetime: Duration,
    },
    /// Show the grants of a named token or a JWT, or why the relay would refuse it
    #[command(after_help = INSPECT_HELP)]
    Inspect {
        /// The token [default: read from standard input]
        token: Option<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
#[command(defer = true, arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("key list ann"))]
pub(crate) enum KeyCommand {
    /// Create a key and print its id and secret
    #[command(after_help = help("key issue ann --scopes read,write"))]
    Issue {
        /// Comma-separated permissions of the key. 'read' lists devices and receives broadcasts, and 'write' adds and
        /// changes devices. Making calls or sending events needs 'read,rpc,write'
        #[arg(long, required = true, action = ArgAction::Set, value_delimiter = ',')]
        #[arg(value_parser = ["rpc", "read", "write"])]
        scopes: Vec<String>,
        #[command(flatten)]
        credential: NewCredential,
    },
    /// List an account's valid keys
    #[command(after_help = help("key list ann"))]
    List {
        /// Name of the account
        name: String,
    },
    /// Revoke a key and disconnect its devices
    #[command(after_help = help("key revoke \"$id\""))]
    Revoke {
        /// The id shown by `issue` or `list` (not the secret)
        id: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
#[command(defer = true, arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("device list ann"))]
pub(crate) enum DeviceCommand {
    /// List an account's devices and their status
    #[command(after_help = help("device list ann"))]
    List {
        /// Name of the account
        name: String,
    },
    /// Delete a device and revoke the tokens that only it uses
    #[command(after_help = help("device delete ann \"$id\""))]
    Delete {
        /// Name of the account
        name: String,
        /// The id shown by `device list`
        id: String,
    },
}

// The arguments that `token issue` and `key issue` share.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct NewCredential {
    /// Name of the account
    #[arg(value_name = "NAME")]
    pub(crate) account: String,
    /// Time until the credential expires, in seconds or with a unit, such as 12h or 30d [default: no expiry]
    #[arg(long = "expires-in", value_name = "DURATION", value_parser = parse_lifetime)]
    pub(crate) lifetime: Option<Duration>,
}

fn parse_lifetime(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text)?.ok_or("expected seconds, or a duration such as 12h or 30d")
}

fn help(example: &str) -> String {
    format!("Example:\n  aep-relay {example}\n\n{AFTER_HELP}")
}

const AFTER_HELP: &str = "Account commands open the database in --data-dir, or the PostgreSQL database in \
                          AEP_DATABASE_URL. They work whether or not a relay is running. A running relay notices a \
                          revocation within 10 seconds by default. A secret is shown only once, on the last line.";

const INSPECT_HELP: &str = "\
For a JWT, the output includes its claims and matching rules. It is verified if the configuration has [auth.jwt]. The \
exit status is 1 if the token is invalid.

Example:\n  aep-relay token inspect --config relay.toml < ann.jwt";
