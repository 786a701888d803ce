//! The released names of renamed items, which keep callers compiling. New code uses the current names.

#![allow(missing_docs, reason = "each method is documented under its current name")]

use std::io;
use std::io::Write;

use crate::limits::Limits;
use crate::ops::config::{Config, ReloadError};
use crate::ops::health::{LifePhase, RelayHealth, Watchdog};
use crate::ops::log::LogQueue;
use crate::ops::metrics::{Format, LimitUsage, Metrics, StatusClass};
use crate::ops::relay_url::RelayUrl;

pub(super) mod root {
    pub use crate::ops::health as vitals;
}

pub(super) mod auth {
    pub use crate::ops::auth::presented_token as presented;
}

pub(super) mod config {
    pub use crate::ops::config::EarlyExit as Stop;
    #[cfg(feature = "client")]
    pub use crate::ops::config::GeneratedFilesKind as KitKind;
    #[cfg(feature = "client")]
    pub use crate::ops::config::PublishArgs as Publication;
    #[cfg(feature = "client")]
    pub use crate::ops::config::SendArgs as Steering;
    #[cfg(feature = "client")]
    pub use crate::ops::config::TailArgs as TailWish;
}

pub(super) mod health {
    pub use crate::ops::health::RelayHealth as Vitals;
}

pub(super) mod log {
    pub use crate::ops::log::LogQueue as Lines;
    pub use crate::ops::log::dropped_lines as left_out;
    pub use crate::ops::log::set_filter as refilter;
    pub use crate::ops::log::write_unfiltered as say;
}

pub(super) mod metrics {
    pub use crate::ops::metrics::LimitUsage as BoundLevel;
}

impl Config {
    pub fn read_anew(&self) -> Result<(Self, Vec<&'static str>), ReloadError> {
        self.reload()
    }
}

impl LogQueue {
    pub fn to(stream: impl Write + Send + 'static, thread: &str) -> io::Result<Self> {
        Self::spawn(stream, thread)
    }

    #[must_use]
    pub fn left_out(&self) -> u64 {
        self.dropped_lines()
    }
}

impl Metrics {
    #[must_use]
    pub fn within(self, limits: &Limits) -> Self {
        self.with_limits(limits)
    }

    pub fn relimit(&self, limits: &Limits) {
        self.set_limits(limits);
    }

    pub fn levels(&self) -> impl Iterator<Item = LimitUsage> {
        self.limit_usage()
    }
}

impl Format {
    pub fn accepted<'a>(accept: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self::from_accept_headers(accept)
    }
}

impl StatusClass {
    #[must_use]
    pub fn of(status: u16) -> Self {
        Self::from_status(status)
    }
}

impl RelayUrl {
    #[must_use]
    pub fn of_listener(address: &str) -> Self {
        Self::from_listen_address(address)
    }
}

impl LifePhase {
    #[must_use]
    pub const fn word(self) -> &'static str {
        self.as_str()
    }
}

impl RelayHealth {
    pub fn enter(&self, phase: LifePhase) -> bool {
        self.enter_phase(phase)
    }

    pub fn want(&self, clients: bool) {
        self.set_operator_ready(clients);
    }

    pub fn hanging(&self) -> impl Iterator<Item = usize> + use<> {
        self.stuck_cores()
    }
}

impl Watchdog {
    pub fn look(&mut self, vitals: &RelayHealth, turns_of: impl Fn(usize) -> Option<u64>) -> Vec<usize> {
        self.check_cores(vitals, turns_of)
    }
}
