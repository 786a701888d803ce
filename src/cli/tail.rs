//! The arguments of `aep-relay tail` and `questions`, which select events in the same way.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Args, value_parser};

use super::client::{CAPTURE_LEVELS, ClientOptions, SEVERITIES, client_help, parse_session_prefix};
use crate::client::subscription::EventSelection;

#[derive(Debug, Clone, Args)]
#[command(after_help = client_help(TAIL_EXAMPLES))]
pub(crate) struct TailCommand {
    #[command(flatten)]
    pub(crate) client: ClientOptions,
    /// Show only this session (repeatable)
    #[arg(long)]
    session: Vec<String>,
    /// Show only the sessions whose names begin with PREFIX
    #[arg(long, value_parser = parse_session_prefix, conflicts_with = "session")]
    pub(crate) prefix: Option<String>,
    /// Show only these event types, such as run.failed or 'tool.*' (comma-separated or repeated)
    #[arg(long = "type", value_name = "TYPE", value_delimiter = ',')]
    #[arg(value_parser = |kind: &str| Ok::<_, Infallible>(kind.trim().to_owned()))]
    types: Vec<String>,
    #[command(flatten)]
    conditions: EventConditions,
    /// Where to start: latest (only new events, the default), all (every retained event), or SESSION:EPOCH:SEQ (after
    /// that event, such as s1:0:7; repeatable)
    #[arg(long, value_parser = parse_tail_start_position)]
    from: Vec<TailFrom>,
    /// Start with the latest COUNT matching events
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..))]
    #[arg(conflicts_with_all = ["from", "positions", "raw"])]
    pub(crate) last: Option<u64>,
    /// Exit after the retained events; prints all of them unless told where to start
    #[arg(long, conflicts_with = "ws")]
    pub(crate) no_follow: bool,
    /// Exit after COUNT events
    #[arg(long, short = 'n', value_parser = value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// Save progress in FILE and resume from it; --from applies only the first time that tail uses FILE
    #[arg(long, value_name = "FILE")]
    pub(crate) positions: Option<PathBuf>,
    /// Use WebSocket instead of server-sent events
    #[arg(long)]
    pub(crate) ws: bool,
    /// Print the stream as received, including comments and protocol frames
    #[arg(long)]
    pub(crate) raw: bool,
}

impl TailCommand {
    pub(crate) fn selection(&self) -> EventSelection {
        self.conditions.selection(&self.session, &self.types)
    }

    /// Returns the last `--from`, which decides where sessions without a position start.
    pub(crate) fn start(&self) -> &TailFrom {
        self.from.last().unwrap_or(&TailFrom::Latest)
    }

    /// Returns the session, epoch and seq of each `--from SESSION:EPOCH:SEQ`.
    pub(crate) fn start_positions(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        self.from.iter().filter_map(|from| match from {
            TailFrom::Position(session, epoch, seq) => Some((session.as_str(), *epoch, *seq)),
            TailFrom::Latest | TailFrom::All => None,
        })
    }
}

#[derive(Debug, Clone, Args)]
#[command(after_help = client_help(QUESTIONS_EXAMPLES))]
pub(crate) struct QuestionsCommand {
    #[command(flatten)]
    pub(crate) client: ClientOptions,
    /// Show only this session (repeatable)
    #[arg(long)]
    session: Vec<String>,
    #[command(flatten)]
    conditions: EventConditions,
}

impl QuestionsCommand {
    pub(crate) fn selection(&self) -> EventSelection {
        self.conditions.selection(&self.session, &[])
    }
}

#[derive(Debug, Clone, Args)]
struct EventConditions {
    /// Show only this agent (repeatable)
    #[arg(long)]
    agent: Vec<String>,
    /// Show only this severity and higher
    #[arg(long, value_name = "LEVEL", value_parser = SEVERITIES)]
    severity: Option<String>,
    /// Filter on other attributes, such as '{"run":"r1"}'
    #[arg(long, value_name = "JSON")]
    filter: Option<String>,
    /// How much event content to receive. The relay removes content above this capture level
    #[arg(long, value_name = "LEVEL", value_parser = CAPTURE_LEVELS)]
    capture: Option<String>,
}

impl EventConditions {
    fn selection(&self, sessions: &[String], types: &[String]) -> EventSelection {
        let Self { agent, severity, filter, capture } = self.clone();
        let mut having = vec![("session", sessions.to_vec()), ("type", types.to_vec()), ("agent", agent)];
        having.retain(|(_, values)| !values.is_empty());
        EventSelection { having, severity, filter, capture }
    }
}

/// Where `tail` starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TailFrom {
    /// With new events.
    Latest,
    /// With all retained events.
    All,
    /// After the event with this session, epoch and seq.
    Position(String, u64, u64),
}

/// Parses `all`, `latest` or `SESSION:EPOCH:SEQ`. The session may contain colons.
fn parse_tail_start_position(text: &str) -> Result<TailFrom, &'static str> {
    let position = || {
        let mut parts = text.rsplitn(3, ':');
        let seq = parts.next()?.parse().ok()?;
        let epoch = parts.next()?.parse().ok()?;
        let session = parts.next().filter(|session| !session.is_empty())?;
        Some(TailFrom::Position(session.to_owned(), epoch, seq))
    };
    match text {
        "all" => Ok(TailFrom::All),
        "latest" => Ok(TailFrom::Latest),
        _ => position().ok_or("expected all, latest or a position written as SESSION:EPOCH:SEQ, such as s1:0:7"),
    }
}

const TAIL_EXAMPLES: &str = "Examples:
  aep-relay tail --session s1 --from all
  aep-relay tail --type 'tool.*' --severity warning
  aep-relay tail --last 20
  aep-relay tail --session s1 --no-follow > s1.jsonl
  aep-relay tail --positions tail.json >> events.ndjson";

const QUESTIONS_EXAMPLES: &str = "Examples:
  aep-relay questions
  aep-relay questions --agent claude-code --json

To answer one: aep-relay send SESSION respond --subject ID --option OPTION
To close one without an answer: aep-relay dismiss SESSION ID";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_split_at_its_last_two_colons() {
        assert_eq!(parse_tail_start_position("a:b:1:2"), Ok(TailFrom::Position("a:b".to_owned(), 1, 2)));
        assert_eq!(parse_tail_start_position("all"), Ok(TailFrom::All));
        for text in ["", "s", "s:1", ":1:2", "s:x:1", "s:1:-1"] {
            assert!(parse_tail_start_position(text).is_err(), "{text}");
        }
    }
}
