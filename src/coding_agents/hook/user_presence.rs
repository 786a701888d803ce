//! Decides from a terminal's last input whether the user is at the desk.
//!
//! The kernel sets a terminal's access time when a program reads input from it, as `w` shows. Linux does that at most
//! once in each period of 8 seconds, which is why `--away-after` has a minimum.
//! The last input can therefore be dated up to 9 seconds too early.
//!
//! Mouse and focus reports count as input. With Codex's daemon, input in any Codex terminal counts, and the user is
//! away once the last one has closed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use serde::{Deserialize, Serialize};

use super::process::{SessionProcesses, codex_terminals};
use crate::ops::platform::is_linux;

/// How often the terminals of Codex's daemon are searched again.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Linux records only the first input in each such period of the clock.
const PERIOD_SECONDS: u64 = 8;

/// The state of the desk when a question was asked.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PresenceSnapshot {
    /// Input after this time is a reaction to the question.
    pub(super) last_input: SystemTime,
    /// The ids of the agent's child processes. Another child may be the approved command.
    pub(super) children: Vec<u32>,
}

/// The terminals in which an agent's user types.
pub(super) struct AgentTerminals {
    devices: Vec<PathBuf>,
    /// When `devices` was filled, if the user can also return in a new terminal.
    searched: Option<Instant>,
}

impl AgentTerminals {
    pub(super) fn new(devices: Vec<PathBuf>, has_clients: bool) -> Self {
        Self { devices, searched: has_clients.then(Instant::now) }
    }

    pub(super) fn for_session(processes: &SessionProcesses) -> Self {
        Self::new(processes.terminals(), processes.is_codex_daemon_with_terminal())
    }

    /// Returns the time of the latest input, or `None` if there is no terminal. Codex's daemon outlives its terminals,
    /// so without one its user counts as long gone.
    pub(super) fn last_input_time(&mut self) -> Option<SystemTime> {
        if self.searched.is_some_and(|searched| searched.elapsed() > SEARCH_INTERVAL) {
            *self = Self::new(codex_terminals(), true);
        }
        self.devices.iter().filter_map(|device| access_time(device)).max().or(self.searched.map(|_| UNIX_EPOCH))
    }

    /// Returns a time that [`Self::last_input_time`] exceeds as soon as there is more input.
    pub(super) fn record_input_baseline(&mut self) -> Option<SystemTime> {
        if is_linux() {
            self.devices.iter().for_each(|device| backdate_access_time(device));
        }
        self.last_input_time()
    }
}

fn access_time(device: &Path) -> Option<SystemTime> {
    device.metadata().ok()?.accessed().ok()
}

/// Moves a terminal's access time out of the current period. Otherwise Linux would not record a key that answers a
/// question soon after the key that sent the prompt.
fn backdate_access_time(device: &Path) {
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let period_start = seconds(SystemTime::now()) / PERIOD_SECONDS * PERIOD_SECONDS;
    if access_time(device).is_some_and(|time| seconds(time) >= period_start) {
        let times = Timestamps {
            last_access: Timespec { tv_sec: period_start.cast_signed() - 1, tv_nsec: 0 },
            last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        };
        // Only the terminal's owner may do this. Without it, that key is missed and the phone rings.
        let _unchanged = utimensat(CWD, device, &times, AtFlags::empty());
    }
}
