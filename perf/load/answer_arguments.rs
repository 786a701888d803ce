//! The options of the `answers` scenario, and of `capacity --answers`.

use std::time::Duration;

use clap::Args;

use super::jwt::JwtArgs;
use super::values::{parse_duration, parse_size};

pub(crate) const ANSWERS_MAX: u32 = 1_000_000;
const ANSWER_BYTES_MAX: usize = 1 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(1);
const TIME_MAX: Duration = Duration::from_secs(3600);

/// Options of the `answers` scenario.
#[derive(Debug, Clone, Args)]
pub(crate) struct AnswerArgs {
    /// Number of answers that run at once. Each has its own user and viewer
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=i64::from(ANSWERS_MAX)))]
    pub(crate) answers: u32,
    /// How long to measure, such as 500ms or 2s
    #[arg(long, default_value = "10s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) duration: Duration,
    /// How long to run before measuring, such as 500ms or 2s
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) warmup: Duration,
    #[command(flatten)]
    pub(crate) turns: TurnArgs,
    #[command(flatten)]
    pub(crate) jwt: JwtArgs,
}

/// What each user's turns publish, and to which cell.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of answers")]
pub(crate) struct TurnArgs {
    /// How long each answer streams
    #[arg(long, default_value = "10s", value_parser = parse_time, value_name = "TIME")]
    pub(crate) answer_time: Duration,
    /// Size of each answer's text, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 1200, value_parser = parse_answer_size, value_name = "SIZE")]
    pub(crate) answer_size: usize,
    /// Time between the events that carry an answer's deltas, like the npm package's joinMs
    #[arg(long, default_value = "100ms", value_parser = parse_time, value_name = "TIME")]
    pub(crate) delta_interval: Duration,
    /// Turns per conversation. Each turn first reads the earlier ones
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) turns: u32,
    /// Send the deltas of all answers of a key at the same moment, so that the server's batches have a fixed size
    #[arg(long)]
    pub(crate) bursts: bool,
    /// Spread the users over these keys, separated by commas. With several keys and several URLs in --target, the first
    /// key goes to the first URL, and so on; repeat a key for each relay of its cluster
    #[arg(long, value_delimiter = ',', value_parser = parse_key)]
    pub(crate) keys: Vec<String>,
    /// Treat --target as the proxy of the cells, and connect to /k/KEY/ below it
    #[arg(long, requires = "keys")]
    pub(crate) proxy: bool,
}

impl TurnArgs {
    /// Returns the number of events that carry an answer's deltas.
    pub(crate) fn deltas_per_answer(&self) -> u32 {
        (self.answer_time.div_duration_f64(self.delta_interval).round() as u32).max(1)
    }

    /// Returns the size of the text in each of those events.
    pub(crate) fn delta_bytes(&self) -> usize {
        (self.answer_size / self.deltas_per_answer() as usize).max(1)
    }
}

fn parse_time(text: &str) -> Result<Duration, &'static str> {
    let is_allowed = |time: &Duration| (INTERVAL_MIN..=TIME_MAX).contains(time);
    Some(parse_duration(text)?).filter(is_allowed).ok_or("expected a time from 1ms to 1h")
}

fn parse_answer_size(text: &str) -> Result<usize, &'static str> {
    Some(parse_size(text)?).filter(|size| (1..=ANSWER_BYTES_MAX).contains(size)).ok_or("expected 1 byte to 1 MiB")
}

fn parse_key(text: &str) -> Result<String, &'static str> {
    let is_forbidden = |character: char| character.is_control() || matches!(character, '"' | '\\' | '*' | '/');
    if text.is_empty() || text.contains(is_forbidden) {
        return Err("expected a key without `/`, `*`, quotes, backslashes or control characters, such as acme");
    }
    Ok(text.to_owned())
}
