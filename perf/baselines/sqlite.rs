//! `aep-sqlite`: the baseline for the cost of storing tracked events.
//!
//! One connection inserts the same rows as the relay's store, `--group` events per commit, without any networking. The
//! results are printed in the format of `aep-load --json`.

use std::error::Error;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use aep_relay::internals::OpenStore;
use clap::Parser;
use hdrhistogram::Histogram;
use rusqlite::{Connection, params};
use serde_json::{Value, json};

/// Baseline for tracked delivery benchmarks. Writes the session transport's rows directly to SQLite.
#[derive(Debug, Parser)]
#[command(name = "aep-sqlite", after_help = "Example:\n  aep-sqlite \"$(mktemp -d)\" --group 50 --settle")]
struct Arguments {
    /// Directory in which to create the database
    directory: PathBuf,
    /// Events per commit
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i64).range(1..=100_000))]
    group: i64,
    /// Size of each event in bytes
    #[arg(long, default_value_t = 300)]
    size: usize,
    /// Simulate acknowledgements: each commit also deletes the events of the previous commit
    #[arg(long)]
    settle: bool,
    /// How long to write, such as 500ms or 2s
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration, value_name = "TIME")]
    duration: Duration,
}

fn main() -> ExitCode {
    let result = measure(&Arguments::parse()).and_then(|report| Ok(writeln!(io::stdout(), "{report:#}")?));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _unread = writeln!(io::stderr(), "aep-sqlite: {error}");
            ExitCode::FAILURE
        }
    }
}

fn measure(arguments: &Arguments) -> Result<Value, Box<dyn Error>> {
    let connection = open(&arguments.directory)?;
    let mut save = connection.prepare(
        "INSERT INTO event (session, sequence, event_id, mode, arrived_at_ms, expires_at_ms, replayable, posted)
         VALUES (1, ?1, ?2, 'at_least_once', ?3, NULL, 0, ?4)",
    )?;
    let mut track = connection
        .prepare("INSERT INTO pending (session, sequence, subscription, event_id, previous_sequence, attempts, last_attempt_at_ms)
         VALUES (1, ?1, 1, ?2, ?1 - 1, 1, ?3)")?;
    let mut settle =
        connection.prepare("DELETE FROM pending WHERE session = 1 AND sequence = ?1 AND subscription = 1")?;
    let mut drop = connection.prepare("DELETE FROM event WHERE session = 1 AND sequence = ?1")?;

    let posted = "x".repeat(arguments.size);
    let mut commits = Histogram::<u64>::new(3)?;
    let began = Instant::now();
    let mut last = 0;
    while began.elapsed() < arguments.duration {
        let commit = Instant::now();
        connection.execute_batch("BEGIN IMMEDIATE")?;
        for sequence in last + 1..=last + arguments.group {
            let id = format!("01234567-0-{sequence}");
            let time = 1_790_000_000_000_i64 + sequence;
            save.execute(params![sequence, id, time, posted])?;
            track.execute(params![sequence, id, time])?;
            if arguments.settle && sequence > arguments.group {
                settle.execute([sequence - arguments.group])?;
                drop.execute([sequence - arguments.group])?;
            }
        }
        connection.execute_batch("COMMIT")?;

        last += arguments.group;
        commits.record(u64::try_from(commit.elapsed().as_nanos())?)?;
    }

    let micros = |percentile| commits.value_at_percentile(percentile) as f64 / 1e3;
    let figures = json!({
        "published": last,
        "events_per_s": last as f64 / began.elapsed().as_secs_f64(),
        "answer_p50_us": micros(50.0),
        "answer_p99_us": micros(99.0),
    });
    Ok(json!({ "sound": true, "figures": figures, "notes": [] }))
}

/// Creates the relay's database schema and opens a connection to it.
fn open(directory: &Path) -> Result<Connection, Box<dyn Error>> {
    drop(OpenStore::open(directory, 1, 0)?);
    let connection = Connection::open(directory.join("delivery.db"))?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    Ok(connection)
}
