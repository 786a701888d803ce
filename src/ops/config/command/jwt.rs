//! The arguments of `aep-relay token sign` and `aep-relay token inspect`.

use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use super::account::parse_lifetime;

/// A subcommand that works with JWTs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JwtCommand {
    /// Signs a JWT with the configured secret.
    Sign {
        /// The `sub` claim.
        subject: String,
        /// The `aep` claim, as JSON.
        grants: Option<String>,
        /// How long the token is valid.
        lifetime: Duration,
    },
    /// Decodes and checks this JWT or named token, or the one on standard input.
    Inspect(Option<String>),
}

impl JwtCommand {
    pub(super) fn from_matches(verb: &str, args: &mut ArgMatches) -> Option<Self> {
        match verb {
            "sign" => Some(Self::Sign {
                subject: args.remove_one("sub")?,
                grants: args.remove_one("grants"),
                lifetime: args.remove_one("expires-in")?,
            }),
            "inspect" => Some(Self::Inspect(args.remove_one::<String>("jwt").filter(|token| token != "-"))),
            _ => None,
        }
    }
}

/// Adds the two subcommands to the `token` group.
pub(super) fn add_subcommands(group: Command) -> Command {
    let option = |name, value, help| Arg::new(name).long(name).value_name(value).help(help);
    let sign = Command::new("sign")
        .about("Print a JWT signed with the secret-file from the configuration's [auth.jwt] table")
        .arg(
            option("sub", "NAME", "Name of the token's holder (the sub claim), used in logs and per-client limits")
                .required(true),
        )
        .arg(option(
            "grants",
            "JSON",
            "The token's permissions, as a JSON object [default: the relay's default-grants]",
        ))
        .arg(
            option("expires-in", "DURATION", "Time until the token expires, in seconds or with a unit, such as 12h")
                .default_value("1h")
                .value_parser(parse_lifetime),
        )
        .after_help("Example:\n  aep-relay token sign --config relay.toml --sub ann --grants '{\"read\":true}'");

    let inspect = Command::new("inspect")
        .about("Show the grants of a named token or a JWT, or why the relay would refuse it")
        .arg(Arg::new("jwt").value_name("TOKEN").help("The token [default: read from standard input]"))
        .after_help(
            "For a JWT, the output includes its claims and matching rules. It is verified if the configuration has \
             [auth.jwt]. The exit status is 1 if the token is invalid.\n\n\
             Example:\n  aep-relay token inspect --config relay.toml < ann.jwt",
        );

    group.about("Sign JWTs, inspect scoped tokens, and manage device relay tokens").subcommands([sign, inspect])
}
