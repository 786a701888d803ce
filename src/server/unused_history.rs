//! Handles a `history.db` that remains in the data directory while the history is off.

use std::io;
use std::thread::JoinHandle;

use crossbeam_channel::bounded;

use super::AllMail;
use crate::engine::{Poster, spawn};
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::relay::Relay;
use crate::relay::mail::notice::RelayNotice;
use crate::store::history::{RunWithoutHistory, has_unused_history, unused_history_has_session};

/// The erasures that may wait for their check. Further ones get 503.
const WAITING_ERASURES_MAX: usize = 256;

fn runs_beside_unused_history(config: &Config) -> bool {
    // A demo's events are not meant for the history.
    !config.is_demo() && config.history.is_none() && has_unused_history(&config.data_dir)
}

/// Notes beside an unused history that it will lack this process's events.
pub(super) fn record_run_without_history(config: &Config, relays: &mut [Relay]) -> Option<RunWithoutHistory> {
    if !runs_beside_unused_history(config) {
        return None;
    }

    let process = relays.first_mut()?.owner_mut().timeline().id();
    RunWithoutHistory::record_in_off_file(&config.data_dir, process).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot record that the history is off; delete history.db before you turn it on again");
        None
    })
}

/// Starts a thread that checks whether erased sessions remain in an unused history. It ends after the relays.
pub(super) fn start_erasure_checks(
    config: &Config,
    relays: &mut [Relay],
    poster: Poster<AllMail>,
) -> io::Result<Option<JoinHandle<()>>> {
    if !runs_beside_unused_history(config) {
        return Ok(None);
    }

    let (link, erasures) = bounded(WAITING_ERASURES_MAX);
    relays.iter_mut().for_each(|relay| relay.attach_unused_history(link.clone()));

    let data_dir = config.data_dir.clone();
    let run = move || {
        for (client, mut erasure) in erasures {
            let found = unused_history_has_session(&data_dir, &erasure.session);
            if let Err(error) = &found {
                tracing::error!(%error, "cannot check that the unused history.db lacks an erased session; delete the file");
                erasure.has_failed = true;
            }

            erasure.is_in_unused_history = Some(found.unwrap_or(true));
            poster.send_fanout(client, OneOf::First(RelayNotice::Erased(erasure).into()));
        }
    };
    spawn("unused-history", run).map(Some)
}
