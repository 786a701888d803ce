//! `aep-relay move`: checks that a key can move to another cell, copies it once it is marked, or removes the old copy
//! once the key belongs to that cell.
//!
//! Invariants:
//! - A copy erases nothing in either cell. A mistake in the map can name any cell as the destination, so the command
//!   reports what it did not expect to find there, and leaves it.
//! - `--accept-loss` accepts only a loss of this key's events or questions. It never makes a key fit.
//!
//! The command plans the copy from a replay of each cell and the destination's report of its store
//! (`ops/cell_report.rs`). It is an ordinary client, apart from these extensions:
//! - `GET /history?erasable=1&copy=1` adds `sessions`, with the `evicted`, `last` and `lost` of the names that need no
//!   further read. `lost` is the position below which a resume misses an event. For the other names,
//!   `/history?session=…&copy=1` adds `lost`. The token must be allowed to read the whole prefix at `full`.
//! - `POST /events?copy=1` stores commands without sending them to an agent. Only the mover may use it, at the
//!   destination.
//! - An event of type `x.aep-relay.session.evicted` records that its session has lost the events up to its position.
//!   With the `subject` `unsequenced`, the loss includes the events without `seq` after it. No consumer receives the
//!   event, and only such a POST may publish it.
//!
//! If the event that asked an open question has expired, the command stores it again at the destination.

mod batches;
mod capacity;
mod cell;
mod copy;
mod maps;
mod plan;
mod summary;

use std::error::Error;
use std::io::Write;

use super::erase;
use crate::cli::MoveCommand;
use crate::client::backoff::retry_time;
use crate::client::print_notice;
use crate::ops::config::Config;
use capacity::format_size;
use cell::CellKey;
use maps::wait_for_maps;
use plan::{CopyPlan, plan_copy};
use summary::Summaries;

type MoveResult<T> = Result<T, Box<dyn Error>>;

pub(super) fn run(command: &MoveCommand, config: &Config, out: &mut dyn Write) -> MoveResult<u8> {
    let source = &mut CellKey::new(&command.from, command, config);
    let destination = &mut CellKey::new(&command.to, command, config);
    let (from, to) = wait_for_maps(command, source, destination)?;
    let key = &command.key;

    if command.remove_old_copy {
        // The lists check that the token can see all of the key.
        source.list_sessions(|_| {})?;
        destination.list_sessions(|_| {})?;
        let remedy = format!(
            "unless they were erased or have expired there, load a map with the line `{key} {from} moving-to {to} by \
             PRINCIPAL` and run move with --merge"
        );
        destination.check_has_events_of(source, &remedy)?;
        copy::check_owner_has_questions(source, destination, &remedy)?;

        if command.check {
            writeln!(out, "{to} has every event of the old copy of {key}")?;
        } else {
            erase::erase_old_copy(source.link(), source.prefix(), out)?;
        }
    } else if command.check {
        let plan = plan_copy(command, source, destination)?;
        warn_if_slow(&plan);
        let (counts, size) = (count_events(&plan.sessions), format_size(plan.bytes));
        writeln!(out, "{key} can move from {from} to {to}: {counts}, about {size} to copy")?;
    } else {
        let sessions = plan_copy(command, source, destination)
            .and_then(|plan| copy::copy_and_verify(command, source, destination, plan))
            .inspect_err(|_| {
                print_notice(&format!(
                    "clients cannot use {key} until a move succeeds, or you cancel it with the line `{key} {from}`"
                ));
            })?;
        // Without the mark, clients may have written to the source after its last read.
        wait_for_maps(command, source, destination)?;
        writeln!(out, "copied and verified {key}: {}", count_events(&sessions))?;
    }
    Ok(0)
}

fn count_events(sessions: &Summaries) -> String {
    format!("{} sessions, {} events", sessions.len(), sessions.values().map(|summary| summary.events).sum::<u64>())
}

/// Warns if the copy would take over half of the time for which clients retry. Loading the maps takes time too.
fn warn_if_slow(plan: &CopyPlan) {
    if plan.copy_time > retry_time() / 2 {
        let [copy, list, retry] = [plan.copy_time, plan.list_time, retry_time()].map(|time| time.as_secs());
        print_notice(&format!(
            "warning: the copy may take {copy} s, of which {list} s find the key's sessions, but clients give up after \
             {retry} s; pause them, or raise the mover's read-rate, or raise a cluster's cluster-cold-bytes so that it \
             need not search its stream"
        ));
    }
}
