//! The arguments of `aep-relay dlq`.

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command, value_parser};

use crate::ops::relay_url::RelayUrl;

/// A `dlq` subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeadLetterCommand {
    /// List dead letters, oldest first.
    List {
        /// Only those of this tenant.
        tenant: Option<String>,
        /// The maximum number of dead letters to list.
        limit: Option<u64>,
        /// Print JSON records instead of a table.
        json: bool,
    },
    /// Print the dead letter with this id.
    Show(String),
    /// Redrive the dead letter with this id.
    Redrive(String),
    /// Delete the dead letter with this id.
    Drop(String),
    /// Redrive the dead letter with this id to every matching tracked subscription of its tenant.
    RedriveToAll(String),
    /// Redrive all dead letters of a session.
    RedriveSession {
        /// The session's name.
        session: String,
        /// Only those of this tenant.
        tenant: Option<String>,
        /// Send them to every matching tracked subscription of their tenant.
        to_all: bool,
    },
    /// Delete all dead letters of a session.
    DropSession {
        /// The session's name.
        session: String,
        /// Only those of this tenant.
        tenant: Option<String>,
    },
}

impl DeadLetterCommand {
    pub(super) fn from_matches(verb: &str, mut args: ArgMatches) -> Option<Self> {
        if verb == "list" {
            let json = args.get_flag("json");
            return Some(Self::List { tenant: args.remove_one("tenant-id"), limit: args.remove_one("limit"), json });
        }
        let to_all = verb == "redrive" && args.get_flag("to-all");
        let Some(id) = args.remove_one("id") else {
            let session = args.remove_one("session")?;
            let tenant = args.remove_one("tenant-id");
            return Some(match verb {
                "redrive" => Self::RedriveSession { session, tenant, to_all },
                _ => Self::DropSession { session, tenant },
            });
        };
        Some(match verb {
            "show" => Self::Show(id),
            "redrive" if to_all => Self::RedriveToAll(id),
            "redrive" => Self::Redrive(id),
            _ => Self::Drop(id),
        })
    }
}

/// Defines `dlq`, without the settings.
pub(super) fn define_dlq_command() -> Command {
    let verb = |name: &'static str, about: &'static str, example: &str| {
        Command::new(name).about(about).after_help(format!("{AFTER_HELP}\n\nExample:\n  aep-relay dlq {example}"))
    };
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help);
    let id = || Arg::new("id").value_name("ID").help("The dead letter's id, as shown by `dlq list`");
    let tenant = || flag("tenant-id", "Select only this tenant's dead letters").value_name("TENANT");
    let selecting = |verb: Command| {
        let session = flag("session", "Select all dead letters of this session").value_name("NAME").alias("session-id");
        verb.args([id(), session, tenant().conflicts_with("id")])
            .group(ArgGroup::new("selection").args(["id", "session"]).required(true))
    };

    let list = verb("list", "List dead letters, oldest first", "list --limit 20").args([
        tenant(),
        flag("session", "Select only this session's dead letters").value_name("NAME").alias("session-id"),
        flag("limit", "Maximum number of dead letters to list").value_name("COUNT").value_parser(value_parser!(u64)),
        flag("json", "Print each complete record as a line of JSON").action(ArgAction::SetTrue),
    ]);
    let to_all = flag(
        "to-all",
        "Resend the event to every matching tracked subscription of the tenant, not only the one that failed",
    );
    let url = flag("url", "Send the request to the relay or load balancer at this URL");
    let url = url.value_name("URL").value_parser(RelayUrl::parse);
    let redrive = verb("redrive", "Deliver dead letters again (needs a running relay)", "redrive --session worker");

    verb(
        "dlq",
        "List, show, resend or drop dead letters (events whose delivery failed)",
        "list --data-dir /var/lib/aep-relay",
    )
    .subcommand_required(true)
    .disable_help_subcommand(true)
    .subcommands(
        [
            list,
            verb("show", "Print one dead letter as JSON", "show dl_01a29b091be20000000201ff9df884")
                .arg(id().required(true)),
            selecting(redrive).arg(to_all.action(ArgAction::SetTrue)),
            selecting(verb("drop", "Delete dead letters", "drop --session worker")),
        ]
        .map(|verb| verb.arg(url.clone())),
    )
}

const AFTER_HELP: &str = "If a relay is running on the data directory (--data-dir), the command contacts it and needs \
                          its token (AEP_TOKEN or --token-file). Otherwise the command opens the database itself, and \
                          no relay can start there until it ends. With AEP_SESSION_DATABASE_URL, list and show \
                          read PostgreSQL, and the other commands contact the active relay. The exit status is 1 on \
                          failure.";
