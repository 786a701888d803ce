//! The released types for the arguments of client subcommands, and their conversions.

#![allow(clippy::needless_update, unused_variables, reason = "a new argument of one subcommand needs no change here")]

use std::path::PathBuf;
use std::time::Duration;

use crate::ops::config::{
    CheckLimits, ClientOptions, ClientTask, EventFlags, EventLines, EventSelection, PublishInput, SendArgs, TailFrom,
    TailOptions,
};
use crate::ops::relay_url::RelayUrl;

/// A client subcommand with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCommand {
    /// The relay to connect to.
    pub url: RelayUrl,
    /// Print JSON lines, even on a terminal.
    pub json: bool,
    /// Disable colours.
    pub colorless: bool,
    /// The subcommand.
    pub action: ClientAction,
}

/// A client subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientAction {
    /// Follows events.
    Tail(TailArgs),
    /// Publishes events.
    Publish(PublishArgs),
    /// Sends a command to a session's agent.
    Send(SendArgs),
    /// Lists agents and their sessions.
    Roster,
    /// Tests the relay end to end.
    Check {
        /// A step that takes longer than this gives the status WARNING.
        warn: Option<Duration>,
        /// A step that takes longer than this gives the status CRITICAL.
        critical: Option<Duration>,
    },
}

/// The arguments of `tail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TailArgs {
    /// The accepted values of `session`, `type` and `agent`.
    pub having: Vec<(&'static str, Vec<String>)>,
    /// The lowest severity to show.
    pub severity: Option<String>,
    /// Further conditions, as a JSON filter.
    pub filter: Option<String>,
    /// Where to begin.
    pub from: TailFrom,
    /// The capture ceiling.
    pub capture: Option<String>,
    /// Use WebSocket instead of SSE.
    pub ws: bool,
    /// Exit after this many events.
    pub count: Option<u64>,
    /// The file that saves the resume positions.
    pub positions: Option<PathBuf>,
    /// Print the stream as received.
    pub raw: bool,
}

/// The arguments of `pub`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublishArgs {
    /// Complete JSON events.
    Lines {
        /// The input file, or `None` for standard input.
        file: Option<PathBuf>,
        /// Maximum events per second.
        rate: Option<u64>,
    },
    /// One event built from flags.
    Event {
        /// Its type.
        kind: String,
        /// Its `agent`.
        agent: String,
        /// Other attributes.
        attributes: Vec<(&'static str, String)>,
        /// Its `data`.
        data: Option<String>,
    },
}

impl ClientCommand {
    /// Returns the released form of a subcommand, if it has one.
    pub(super) fn from_parsed(options: &ClientOptions, task: &ClientTask) -> Option<Self> {
        #[allow(unreachable_patterns, reason = "new subcommands have no released form")]
        let action = match task.clone() {
            ClientTask::Tail(tail) => ClientAction::Tail(TailArgs::from_parsed(tail)),
            ClientTask::Publish(PublishInput::Lines(EventLines { file, rate, .. })) => {
                ClientAction::Publish(PublishArgs::Lines { file, rate })
            }
            ClientTask::Publish(PublishInput::Event(EventFlags { kind, agent, attributes, data, .. })) => {
                ClientAction::Publish(PublishArgs::Event { kind, agent, attributes, data })
            }
            ClientTask::Send(args) => ClientAction::Send(args),
            ClientTask::Roster => ClientAction::Roster,
            ClientTask::Check(limits) => ClientAction::Check { warn: limits.warn, critical: limits.critical },
            _ => return None,
        };
        Some(Self { url: options.url.clone(), json: options.json, colorless: options.colorless, action })
    }

    /// Converts this command. The arguments that it cannot hold come from `parsed`, if that is the same subcommand.
    pub(super) fn complete(self, parsed: Option<ClientTask>) -> (ClientOptions, ClientTask) {
        let task = match self.action {
            ClientAction::Tail(args) => {
                let tail = if let Some(ClientTask::Tail(tail)) = parsed { tail } else { TailOptions::default() };
                ClientTask::Tail(args.complete(tail))
            }
            ClientAction::Publish(args) => {
                let input = if let Some(ClientTask::Publish(input)) = parsed { Some(input) } else { None };
                ClientTask::Publish(args.complete(input))
            }
            ClientAction::Send(args) => ClientTask::Send(args),
            ClientAction::Roster => ClientTask::Roster,
            ClientAction::Check { warn, critical } => {
                let limits = if let Some(ClientTask::Check(limits)) = parsed { limits } else { CheckLimits::default() };
                ClientTask::Check(CheckLimits { warn, critical, ..limits })
            }
        };
        (ClientOptions { url: self.url, json: self.json, colorless: self.colorless }, task)
    }
}

impl TailArgs {
    fn from_parsed(tail: TailOptions) -> Self {
        let TailOptions { selection, from, ws, count, positions, raw, .. } = tail;
        let EventSelection { having, severity, filter, capture, .. } = selection;
        Self { having, severity, filter, from, capture, ws, count, positions, raw }
    }

    fn complete(self, parsed: TailOptions) -> TailOptions {
        let Self { having, severity, filter, from, capture, ws, count, positions, raw } = self;
        let selection = EventSelection { having, severity, filter, capture, ..parsed.selection };
        TailOptions { selection, from, ws, count, positions, raw, ..parsed }
    }
}

impl PublishArgs {
    fn complete(self, parsed: Option<PublishInput>) -> PublishInput {
        match self {
            Self::Lines { file, rate } => {
                let lines = if let Some(PublishInput::Lines(lines)) = parsed { lines } else { EventLines::default() };
                PublishInput::Lines(EventLines { file, rate, ..lines })
            }
            Self::Event { kind, agent, attributes, data } => {
                let flags = if let Some(PublishInput::Event(flags)) = parsed { flags } else { EventFlags::default() };
                PublishInput::Event(EventFlags { kind, agent, attributes, data, ..flags })
            }
        }
    }
}
