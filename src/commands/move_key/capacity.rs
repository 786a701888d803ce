//! Checks that the destination can hold a key, and keeps it for as long as the source would.

use std::thread;
use std::time::Instant;

use super::MoveResult;
use super::cell::CellKey;
use super::maps::{POLL_INTERVAL, settling_time};
use crate::client::print_notice;
use crate::ops::cell_report::{StoreCapacity, StoreKind, StoreReport};

/// A store that is already full removes its oldest events all the time, a history in steps of this part of its size. A
/// copy may displace as much.
const FULL_STORE_SHARE: u64 = 64;

/// A cell's store, with its measured capacity.
pub(super) struct Store {
    report: StoreReport,
    pub(super) capacity: StoreCapacity,
}

impl Store {
    /// Returns `None` for a relay that keeps events only in memory.
    pub(super) fn fetch(cell: &mut CellKey<'_>) -> MoveResult<Option<Self>> {
        let began = Instant::now();
        while began.elapsed() <= settling_time() {
            let report = cell.fetch_report()?.store.ok_or_else(|| {
                cell.describe(
                    "it does not report its store; upgrade its relays if they run 0.11.0 or older, or else give the \
                     token the inspect grant",
                )
            })?;
            match report.capacity {
                Some(capacity) => return Ok(Some(Self { report, capacity })),
                None if report.kind == StoreKind::Memory => return Ok(None),
                None => thread::sleep(POLL_INTERVAL),
            }
        }
        Err(cell.describe("it has not measured its store; check its log, and try again").into())
    }

    /// Fetches the store of a destination, which must be able to tell what a copy would evict.
    pub(super) fn fetch_destination(cell: &mut CellKey<'_>) -> MoveResult<Self> {
        let refusal = "it keeps events only in memory, where a copy could evict other keys; turn its history on";
        Ok(Self::fetch(cell)?.ok_or_else(|| cell.describe(refusal))?)
    }

    /// Names this store's setting `history-SUFFIX` or `cluster-SUFFIX` for a remedy. A relay never changes an existing
    /// NATS stream, and does not start if its setting differs from the stream's.
    fn setting(&self, suffix: &str) -> String {
        if self.report.kind == StoreKind::Cluster {
            format!("cluster-{suffix} (first raise its stream's max_{suffix} with the NATS tools)")
        } else {
            format!("history-{suffix}")
        }
    }

    /// Returns for how many seconds the store keeps an event.
    fn retention_s(&self) -> u64 {
        let StoreCapacity { is_full, oldest_age_s, age_max_s, .. } = self.capacity;
        age_max_s.unwrap_or(u64::MAX).min(if is_full { oldest_age_s } else { u64::MAX })
    }

    /// Reports a loss if this store, the destination's, would remove events sooner than the source's.
    pub(super) fn check_retention(&self, source: &Self, destination: &CellKey<'_>) -> MoveResult<()> {
        let needed = source.retention_s();
        let (kept, setting) = match self.capacity.age_max_s {
            Some(age) if age < needed => (age, "age"),
            // The retention of a full store varies with its traffic, so a small difference means nothing.
            _ if self.capacity.is_full && self.retention_s() < needed / 2 => (self.retention_s(), "bytes"),
            _ => return Ok(()),
        };
        let loss = format!("it keeps events for {}, but the source for {}", format_age(kept), format_age(needed));
        destination.report_loss(&loss, &format!("raise its {}", self.setting(setting)))
    }

    /// Fails unless this store accepts an event of `bytes`, which is in `session`.
    pub(super) fn check_event_size(&self, bytes: u64, session: &str) -> Result<(), String> {
        let StoreReport { event_bytes_max, body_bytes_max, .. } = self.report;
        if bytes <= event_bytes_max {
            return Ok(());
        }
        let setting = match (bytes > body_bytes_max, self.report.kind) {
            (false, _) => "the max_payload of its NATS servers",
            (true, StoreKind::Cluster) => "its max-body and the max_payload of its NATS servers",
            (true, _) => "its max-body",
        };
        Err(format!(
            "it accepts events of up to {event_bytes_max} bytes, but {session} has one of {bytes}; raise {setting}, or \
             erase that session"
        ))
    }

    /// Fails if adding `bytes` would make this store evict events, unless its ordinary traffic already evicts as much.
    pub(super) fn check_room(&self, bytes: u64, destination: &CellKey<'_>) -> Result<(), String> {
        let StoreCapacity { used_bytes, free_bytes, delta_bytes, disk_free_bytes, is_full, .. } = self.capacity;
        let lacks =
            |room| format!("the key needs about {}, but only {} are free", format_size(bytes), format_size(room));
        if let Some(room) = disk_free_bytes.filter(|room| bytes > *room) {
            return Err(format!("{} on its disk; free or add disk space", lacks(room)));
        }

        let Some(free) = free_bytes.filter(|free| bytes > *free) else { return Ok(()) };
        let excess = bytes - free;
        if !is_full || excess > delta_bytes + used_bytes / FULL_STORE_SHARE {
            let setting = self.setting("bytes");
            return Err(format!(
                "{}, so a copy would evict other keys' events; raise its {setting}, or choose another cell",
                lacks(free)
            ));
        }
        let notice = format!("it is full, so the copy makes it evict about {} a little earlier", format_size(excess));
        print_notice(&format!("warning: {}", destination.describe(notice)));
        Ok(())
    }
}

pub(super) fn format_size(bytes: u64) -> String {
    if bytes < 10 << 20 {
        format!("{} KiB", bytes.div_ceil(1 << 10))
    } else {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    }
}

fn format_age(seconds: u64) -> String {
    match seconds {
        u64::MAX => "an unlimited time".to_owned(),
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
