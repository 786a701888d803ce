//! The arguments of `aep-relay dlq`.

use clap::{ArgGroup, Args, Subcommand};

use crate::ops::relay_url::RelayUrl;

#[derive(Debug, Clone, Args)]
#[command(arg_required_else_help = false, disable_help_subcommand = true)]
#[command(after_help = help("list --data-dir /var/lib/aep-relay"))]
pub(crate) struct DeadLetterCommand {
    /// Send the request to the relay or load balancer at this URL
    #[arg(long, global = true, display_order = 400, value_parser = RelayUrl::parse)]
    pub(crate) url: Option<RelayUrl>,
    #[command(subcommand)]
    pub(crate) action: DeadLetterAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum DeadLetterAction {
    /// List dead letters, oldest first
    #[command(after_help = help("list --limit 20"))]
    List {
        /// Select only this tenant's dead letters
        #[arg(long = "tenant-id")]
        tenant: Option<String>,
        /// Select only this session's dead letters
        #[arg(long, value_name = "NAME")]
        session: Option<String>,
        /// Maximum number of dead letters to list
        #[arg(long, value_name = "COUNT")]
        limit: Option<u64>,
        /// Print each complete record as a line of JSON
        #[arg(long)]
        json: bool,
    },
    /// Print one dead letter as JSON
    #[command(after_help = help("show dl_01a29b091be20000000201ff9df884"))]
    Show {
        /// The dead letter's id, as shown by `dlq list`
        id: String,
    },
    /// Deliver dead letters again (needs a running relay)
    #[command(after_help = help("redrive --session worker"))]
    Redrive {
        #[command(flatten)]
        selection: DeadLetterSelection,
        /// Resend the event to every matching tracked subscription of the tenant, not only the one that failed
        #[arg(long)]
        to_all: bool,
    },
    /// Delete dead letters
    #[command(after_help = help("drop --session worker"))]
    Drop(DeadLetterSelection),
}

// The dead letters that a command changes. Exactly one of `id` and `session` is set.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(group = ArgGroup::new("selection").args(["id", "session"]).required(true))]
pub(crate) struct DeadLetterSelection {
    /// The dead letter's id, as shown by `dlq list`
    pub(crate) id: Option<String>,
    /// Select all dead letters of this session
    #[arg(long, value_name = "NAME")]
    pub(crate) session: Option<String>,
    /// Select only this tenant's dead letters
    #[arg(long = "tenant-id", conflicts_with = "id")]
    pub(crate) tenant: Option<String>,
}

fn help(example: &str) -> String {
    format!("{AFTER_HELP}\n\nExample:\n  aep-relay dlq {example}")
}

const AFTER_HELP: &str = "If a relay is running on the data directory (--data-dir), the command contacts it and needs \
                          its token (AEP_TOKEN or --token-file). Otherwise the command opens the database itself, and \
                          no relay can start there until it ends. With AEP_SESSION_DATABASE_URL, list and show \
                          read PostgreSQL, and the other commands contact the active relay. The exit status is 1 on \
                          failure.";
