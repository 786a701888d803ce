//! `aep-relay move`: copies a marked key to another cell, or removes the old copy once the key belongs to that cell.
//!
//! Invariant: a copy erases nothing in either cell. A mistake in the map can name any cell as the destination, so the
//! command reports what it did not expect to find there, and leaves it.

mod batches;
mod cell;
mod copy;

use std::error::Error;
use std::io::Write;

use super::erase;
use crate::cli::MoveCommand;
use crate::client::backoff::Backoff;
use crate::ops::config::Config;
use cell::{ALL, CellKey, SessionHashes};

/// How often the relays are asked whether they have applied their map. The pauses add up to about 10 seconds.
const MAP_CHECKS_MAX: usize = 8;

type MoveResult<T> = Result<T, Box<dyn Error>>;

pub(super) fn run(command: &MoveCommand, config: &Config, out: &mut dyn Write) -> MoveResult<u8> {
    let source = CellKey::new(&command.from, command, config, command.remove_old_copy);
    let destination = CellKey::new(&command.to, command, config, false);
    check_maps(command, &source, &destination)?;

    if command.remove_old_copy {
        check_owner_has_copy(&source, &destination)?;
        erase::erase_old_copy(&source.link, &source.prefix, out)?;
        return Ok(0);
    }

    let (sessions, events) = copy::copy_and_verify(&source, &destination)?;
    // Without the mark, clients may have written to the source after its last read.
    check_maps(command, &source, &destination)?;
    writeln!(out, "copied and verified {}: {sessions} sessions, {events} events", command.key)?;
    Ok(0)
}

/// Fails unless both relays have the map that the command needs. Waits until they have applied it.
fn check_maps(command: &MoveCommand, source: &CellKey<'_>, destination: &CellKey<'_>) -> MoveResult<()> {
    let mut backoff = Backoff::default();

    for _ in 0..MAP_CHECKS_MAX {
        let (from, to) = (source.fetch_assignment()?, destination.fetch_assignment()?);
        let (owner, moving_to, line) = if command.remove_old_copy {
            (&to.cell, None, to.cell.clone())
        } else {
            (&from.cell, Some(&to.cell), format!("{} moving-to {} by PRINCIPAL", from.cell, to.cell))
        };

        if from.cell == to.cell {
            return Err(format!("--from and --to both name the cell {}", from.cell).into());
        }
        if let Some(other) = [&from, &to].iter().find(|it| (&it.owner, it.moving_to.as_ref()) != (owner, moving_to)) {
            let (cell, key) = (&other.cell, &command.key);
            return Err(format!("the cell {cell} has not loaded a map with the line `{key} {line}`").into());
        }
        if from.settled && to.settled {
            return Ok(());
        }
        backoff.sleep(None);
    }
    Err("a relay is still storing events that its previous map admitted; try again".into())
}

/// Checks that the owner has the last event of each session of the old copy, or has evicted it. Clients may have
/// continued the sessions there, even if they were never copied.
fn check_owner_has_copy(old: &CellKey<'_>, owner: &CellKey<'_>) -> MoveResult<()> {
    // This checks that the token can see all of the old copy.
    old.list_names(|_| {})?;
    let missing = owner.find_ends_of(&old.summarize(ALL, &SessionHashes::new(), |_| true)?)?.missing;
    missing.first().map_or(Ok(()), |name| {
        let count = missing.len();
        owner.report_loss(&format!("it lacks {count} sessions of the old copy, such as {name}, or their last events"))
    })
}
