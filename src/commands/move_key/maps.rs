//! Waits until every relay of both cells acts on the map that a step of a move needs.

use std::thread;
use std::time::{Duration, Instant};

use super::MoveResult;
use super::cell::CellKey;
use crate::cli::MoveCommand;
use crate::client::print_notice;
use crate::ops::cell_report::{KeyReport, UnsettledReason};
use crate::ops::test_timeouts::test_override_or_default;

/// A relay loads a map within six seconds, and one that has crashed counts as live for about seven.
const SETTLING_TIME: Duration = Duration::from_secs(30);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter wait is not reported.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Returns how long the command waits for a cell to settle, or to measure its store.
pub(super) fn settling_time() -> Duration {
    test_override_or_default("MAP_SETTLING", SETTLING_TIME)
}

/// Returns the names of the source's and the destination's cell, once both have settled on the right map.
pub(super) fn wait_for_maps(
    command: &MoveCommand,
    source: &mut CellKey<'_>,
    destination: &mut CellKey<'_>,
) -> MoveResult<(String, String)> {
    let (began, mut reported) = (Instant::now(), String::new());
    loop {
        let (from, to) = (source.fetch_report()?, destination.fetch_report()?);
        if from.cell == to.cell {
            return Err(format!("--from and --to both name the cell {}", from.cell).into());
        }

        // In a cell that has not settled, a relay that has yet to load the map may have responded.
        for report in [&from, &to].into_iter().filter(|report| report.settled) {
            check_placement(command, report, &from.cell, &to.cell)?;
        }
        let Some(unsettled) = [&from, &to].into_iter().find(|report| !report.settled) else {
            return Ok((from.cell, to.cell));
        };

        let obstacle = describe_unsettled(unsettled);
        if began.elapsed() > settling_time() {
            return Err(format!("{obstacle}; then try again").into());
        }
        if began.elapsed() > QUIET_TIME && obstacle != reported {
            print_notice(&format!("waiting because {obstacle}"));
            reported = obstacle;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Fails unless a cell's map places the key as the command needs it.
fn check_placement(command: &MoveCommand, report: &KeyReport, from: &str, to: &str) -> Result<(), String> {
    let (key, KeyReport { cell, owner, moving_to, .. }) = (&command.key, report);
    let mark = format!("`{key} {from} moving-to {to} by PRINCIPAL`");
    let lacks =
        |line: &str| format!("the cell {cell} has not loaded a map with the line {line}; give every relay that map");

    Err(match (owner.as_str(), moving_to.as_deref()) {
        (owner, None) if command.remove_old_copy && owner == to => return Ok(()),
        _ if command.remove_old_copy => format!("{} once the key is copied", lacks(&format!("`{key} {to}`"))),
        (owner, Some(next)) if owner == from && next == to => return Ok(()),
        (owner, None) if owner == from && command.check => return Ok(()),
        (owner, None) if owner == to => format!(
            "the map of the cell {cell} already assigns {key} to {to}; if the key was never copied, load a map with \
             the line {mark}, and copy it"
        ),
        (owner, None) if owner != from => {
            format!("the map of the cell {cell} assigns {key} to {owner}, not to {from}; pass its URL as --from")
        }
        _ => lacks(&mark),
    })
}

/// Names the relay that keeps a cell from settling, and the remedy.
fn describe_unsettled(report: &KeyReport) -> String {
    let cell = &report.cell;
    // A relay that is applying the map needs no action, so any other comes first.
    let Some(first) = report.unsettled.iter().min_by_key(|it| it.reason == UnsettledReason::Applying) else {
        return format!(
            "a relay of the cell {cell} has not applied the map; give every relay the same map, and reload"
        );
    };
    let state = match first.reason {
        UnsettledReason::Applying => "is still storing events that its previous map admitted; wait for it",
        UnsettledReason::OtherMap => {
            "has a different map than the relay that responded; give every relay the same map, and reload"
        }
        UnsettledReason::NoMap => "reports no map; upgrade it, and set its cell and cell-map",
        UnsettledReason::Silent => {
            "reported no map, and has stopped responding; wait five minutes, or upgrade it and keep its relay-id"
        }
        UnsettledReason::NotReady => "is starting or is behind NATS; wait for it, or stop it",
    };
    format!("the relay {} of the cell {cell} {state}", first.relay)
}
