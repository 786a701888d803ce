//! The arguments of `aep-relay dlq`.

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Command, value_parser};

use crate::ops::relay_url::RelayUrl;

/// The arguments of `dlq`.
#[derive(Debug, Clone)]
pub(crate) struct DeadLetterOptions {
    /// The relay to ask, instead of the one that the database names.
    pub(crate) relay_url: Option<RelayUrl>,
    pub(crate) action: DeadLetterAction,
}

/// A `dlq` subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeadLetterAction {
    List(DeadLetterListing),
    /// Prints the dead letter with this id.
    Show(String),
    /// With `to_all`, sends to every matching tracked subscription of the tenant.
    Redrive {
        selection: DeadLetterSelection,
        to_all: bool,
    },
    Drop(DeadLetterSelection),
}

/// The arguments of `dlq list`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeadLetterListing {
    pub(crate) tenant: Option<String>,
    pub(crate) session: Option<String>,
    pub(crate) limit: Option<u64>,
    /// Print JSON records instead of a table.
    pub(crate) json: bool,
}

/// The dead letters that a command changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeadLetterSelection {
    Id(String),
    Session { session: String, tenant: Option<String> },
}

impl DeadLetterOptions {
    pub(super) fn from_matches(verb: &str, mut args: ArgMatches) -> Option<Self> {
        let action = match verb {
            "list" => DeadLetterAction::List(DeadLetterListing {
                tenant: args.remove_one("tenant-id"),
                session: args.remove_one("session"),
                limit: args.remove_one("limit"),
                json: args.get_flag("json"),
            }),
            "show" => DeadLetterAction::Show(args.remove_one("id")?),
            "redrive" => {
                DeadLetterAction::Redrive { selection: take_selection(&mut args)?, to_all: args.get_flag("to-all") }
            }
            "drop" => DeadLetterAction::Drop(take_selection(&mut args)?),
            _ => return None,
        };
        Some(Self { relay_url: args.remove_one("url"), action })
    }
}

fn take_selection(args: &mut ArgMatches) -> Option<DeadLetterSelection> {
    Some(match args.remove_one("id") {
        Some(id) => DeadLetterSelection::Id(id),
        None => {
            DeadLetterSelection::Session { session: args.remove_one("session")?, tenant: args.remove_one("tenant-id") }
        }
    })
}

/// Defines `dlq`, without the settings.
pub(super) fn define() -> Command {
    let verb = |name: &'static str, about: &'static str, example: &str| {
        Command::new(name).about(about).after_help(format!("{AFTER_HELP}\n\nExample:\n  aep-relay dlq {example}"))
    };
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help);
    let id = || Arg::new("id").value_name("ID").help("The dead letter's id, as shown by `dlq list`");
    let tenant = || flag("tenant-id", "Select only this tenant's dead letters").value_name("TENANT");
    let selecting = |verb: Command| {
        let session = flag("session", "Select all dead letters of this session").value_name("NAME");
        verb.args([id(), session, tenant().conflicts_with("id")])
            .group(ArgGroup::new("selection").args(["id", "session"]).required(true))
    };

    let list = verb("list", "List dead letters, oldest first", "list --limit 20").args([
        tenant(),
        flag("session", "Select only this session's dead letters").value_name("NAME"),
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
