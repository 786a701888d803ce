//! This relay as a member of the cluster: the contents of its `Join` and its heartbeats, and when a heartbeat is due.

use std::sync::Arc;
use std::time::Duration;

use super::map_standing::MapStanding;
use crate::base::time::whole_ms;
use crate::cluster::ClusterContext;
use crate::cluster::claims::ClaimHolder;
use crate::cluster::cursor_issuers::new_random_cursor_tag;
use crate::cluster::record::{ClusterNote, ReportedMap};
use crate::relay::Shared;
use crate::relay::lapsed_claims::ClientTag;

const TICKS_PER_BEAT: u32 = 4;

/// The members of [`ClusterNote::Beat`] that concern other relays' claimants.
#[derive(Default)]
pub(super) struct ClaimantUpdates {
    pub(super) probe: Vec<ClaimHolder>,
    pub(super) connected: Option<ClientTag>,
    pub(super) disconnected: Option<ClientTag>,
}

pub(super) struct Membership {
    /// `AEP_RELAY_ID`
    id: String,
    /// The tag of this relay's cursors.
    tag: u16,
    /// The loss that this relay's `Join` must report, until it has come back.
    lost_until_ms: Option<u64>,
    /// Ticks since the last regular heartbeat came back. `None` while one is in flight.
    idle_ticks: Option<u32>,
    round_trip: Duration,
    shared: Arc<Shared>,
    map_standing: MapStanding,
}

impl Membership {
    pub(super) fn new(context: &ClusterContext) -> Self {
        Self {
            id: context.relay_id(),
            tag: new_random_cursor_tag(0),
            lost_until_ms: None,
            idle_ticks: Some(0),
            round_trip: Duration::ZERO,
            shared: Arc::clone(&context.shared),
            map_standing: MapStanding::Starting,
        }
    }

    pub(super) fn map_standing(&self) -> MapStanding {
        self.map_standing
    }

    pub(super) fn map_standing_mut(&mut self) -> &mut MapStanding {
        &mut self.map_standing
    }

    pub(super) fn cursor_tag(&self) -> u16 {
        self.tag
    }

    pub(super) fn replace_cursor_tag(&mut self) {
        self.tag = new_random_cursor_tag(self.tag);
    }

    /// Replaces the tag, and makes the next `Join` report that the stream has lost records up to this Unix time.
    pub(super) fn record_loss(&mut self, until_ms: u64) {
        self.lost_until_ms = self.lost_until_ms.max(Some(until_ms));
        self.replace_cursor_tag();
    }

    pub(super) fn has_unreported_loss(&self) -> bool {
        self.lost_until_ms.is_some()
    }

    /// Handles this relay's own `Join` that reports a loss. A `Join` with an earlier tag does not cover the latest
    /// loss.
    pub(super) fn on_loss_report_read_back(&mut self, tag: Option<u16>) {
        if tag == Some(self.tag) {
            self.lost_until_ms = None;
        }
    }

    pub(super) fn join_note(&self, stream: u64) -> ClusterNote {
        let Self { tag, lost_until_ms, .. } = *self;
        ClusterNote::Join { id: self.id.clone(), tag: Some(tag), stream: Some(stream), lost_until_ms }
    }

    pub(super) fn heartbeat_note(&self, stream: u64, updates: ClaimantUpdates) -> ClusterNote {
        let ClaimantUpdates { probe, connected, disconnected } = updates;
        let (id, lag_ms) = (self.id.clone(), whole_ms(self.round_trip));
        let map = self.shared.counts.cell_status.cell().map(|cell| ReportedMap {
            fingerprint: cell.fingerprint,
            has_leaving_key: cell.has_leaving_key,
            is_settled: cell.is_settled(),
            is_unconfirmed: self.map_standing != MapStanding::Member,
        });
        ClusterNote::Beat { id, lag_ms, tag: Some(self.tag), stream: Some(stream), probe, connected, disconnected, map }
    }

    /// Counts a tick. Returns whether a regular heartbeat is due, which then counts as in flight.
    pub(super) fn count_tick_until_heartbeat(&mut self) -> bool {
        self.idle_ticks = self.idle_ticks.map(|ticks| ticks + 1);
        self.idle_ticks.take_if(|ticks| *ticks >= TICKS_PER_BEAT).is_some()
    }

    pub(super) fn on_heartbeat_read_back(&mut self, round_trip: Duration) {
        self.idle_ticks = Some(0);
        self.round_trip = round_trip;
    }
}
