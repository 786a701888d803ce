//! The flags of the `devices` scenario.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::ServerKind;
use crate::load::event::EVENT_BYTES_MAX;
use crate::load::failure::Failure;
use crate::load::values::{parse_duration, parse_size};

/// How often an action is repeated.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Frequency {
    Never,
    /// As soon as the previous one has completed.
    Always,
    PerSecond(f64),
}

fn parse_frequency(text: &str) -> Result<Frequency, String> {
    match text {
        "none" => Ok(Frequency::Never),
        "max" => Ok(Frequency::Always),
        rate => match rate.parse() {
            Ok(rate) if rate > 0.0 && f64::is_finite(rate) => Ok(Frequency::PerSecond(rate)),
            _ => Err("expected none, max or a positive rate per second".into()),
        },
    }
}

/// Options of the `devices` scenario.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeviceArgs {
    /// Number of test accounts to create in the relay's database
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) accounts: u32,
    /// Desktops per account
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub(crate) desktops: u32,
    /// Phones per account, spread over the account's desktops
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub(crate) phones: u32,
    /// Total calls per second: a number, none, or max (each phone calls again as soon as it has a reply)
    #[arg(long, default_value = "max", value_parser = parse_frequency)]
    pub(crate) calls: Frequency,
    /// Timeline updates per second from each desktop to its phones
    #[arg(long, value_name = "RATE", default_value_t = 0.0)]
    pub(crate) updates: f64,
    /// Events per second that an account's first desktop broadcasts to the account: a number, none, or max (send the
    /// next event as soon as all devices have the previous one)
    #[arg(long, value_parser = parse_frequency, default_value = "none")]
    pub(crate) events: Frequency,
    /// Connections to drop and reopen per second
    #[arg(long, value_name = "RATE", default_value_t = 0.0)]
    pub(crate) drops: f64,
    /// Make phones send filler frames continuously, to measure the cost of rate limiting
    #[arg(long)]
    pub(crate) flood: bool,
    /// Size of each call and event, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 300, value_parser = parse_size)]
    pub(crate) size: usize,
    /// Size of each reply, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 300, value_parser = parse_size)]
    pub(crate) reply_size: usize,
    /// Size of each timeline update, in bytes or with a unit such as 4KiB
    #[arg(long, default_value_t = 2048, value_parser = parse_size)]
    pub(crate) update_size: usize,
    /// How long to measure, such as 500ms or 2s
    #[arg(long, default_value = "10s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) duration: Duration,
    /// How long to run before measuring, such as 500ms or 2s
    #[arg(long, default_value = "0s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) warmup: Duration,
    /// The relay's data directory, where the accounts are created (default: AEP_DATA_DIR)
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// The aep-relay binary that creates the accounts (default: the one in the same directory as aep-load)
    #[arg(long, value_name = "FILE")]
    pub(crate) relay: Option<PathBuf>,
}

impl DeviceArgs {
    /// Returns the total number of devices.
    pub(crate) fn connection_count(&self) -> u64 {
        u64::from(self.accounts) * (u64::from(self.desktops) + u64::from(self.phones))
    }

    /// Validates these options for a server of this kind.
    pub(crate) fn validate(&self, kind: ServerKind) -> Result<(), Failure> {
        let usage = |what: &str| Err(Failure::Usage(what.into()));
        let is_relay = match kind {
            ServerKind::Aep => true,
            ServerKind::Bare => false,
            _ => return usage("the devices scenario requires --kind aep or --kind bare"),
        };
        if ![self.updates, self.drops].iter().all(|rate| (0.0..1e6).contains(rate)) {
            return usage("--updates, --drops: must be at least 0 and below 1000000 per second");
        }

        let [calls, events] = [self.calls, self.events].map(|frequency| frequency != Frequency::Never);
        if !is_relay && (events || self.drops > 0.0) {
            return usage(
                "--events and --drops require --kind aep, because the baseline server (--kind bare) does not \
                 support them",
            );
        }
        if self.phones == 0 && (self.desktops == 0 || self.flood) {
            return usage("--phones: must be at least 1 without desktops, or with --flood");
        }
        if self.desktops == 0 && (calls || events || self.updates > 0.0) {
            return usage("--desktops: must be at least 1 to use --calls, --updates or --events");
        }
        if self.drops > 0.0 && events {
            return usage(
                "--drops cannot be used with --events: --drops disconnects devices, which would then \
                 miss the events",
            );
        }

        let most = |size: usize, least: usize| (least..=EVENT_BYTES_MAX * 2).contains(&size);
        if !most(self.size, 200) || !most(self.reply_size, 120) || !most(self.update_size, 240) {
            return usage(
                "sizes must be at most 32 MiB, and at least 200 bytes for --size, 120 for --reply-size and 240 \
                 for --update-size",
            );
        }
        Ok(())
    }
}
