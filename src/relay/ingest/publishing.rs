//! Which publishers go on and which wait (contract §9).
//!
//! Everything from a socket to a write queue has a bound, and of every bound the first half is anybody's and the second
//! is kept for those who publish little ([`Admits::of`], `allowance.rs`). The engine judges
//! (`engine/connections/pacing.rs`), and is told here what this core's owner and its reader have before them. A POST
//! waits as a job, batch by batch; a WebSocket is not read on.
//!
//! Invariant: who waits is looked at again each turn, in another order each time, so that nobody is always the last.

use crate::engine::service::{Admits, Outbox, Post, Undone};
use crate::protocol::inflow::Inflow;
use crate::protocol::shares::ACTIVITY;

use crate::relay::mail::OwnerInput;
use crate::relay::owner::Owner;
use crate::relay::{Relay, RelayMail};

impl Relay {
    /// Tells what this core was sent and has not dealt with: events before its owner, and mail before its reader.
    pub(in crate::relay) fn tell_undone(&self, out: &mut dyn Outbox) {
        out.tell_undone(ACTIVITY.group, undone(&self.owner, self.ingest.live_bytes(), &self.inflow));
    }

    /// Hands over what bodies hold, as far as owners and consumers take it.
    pub(in crate::relay) fn hand_over(&mut self, out: &mut dyn Post<RelayMail>) {
        if !self.ingest.has_ready() {
            return;
        }
        let Self { core, ingest, allowances, owner, inflow, cluster, .. } = self;
        let (now, live) = (out.out().now(), ingest.live_bytes());
        ingest.hand_over(&mut |conn, to, batch| {
            let bytes = batch.batch.weight();
            let room = cluster.as_ref().map_or_else(|| out.ingest_room(to, ACTIVITY.group), |cluster| cluster.room());
            if !allowances.passes(out.out().admits(ACTIVITY.group).min(room), conn, bytes, now) {
                return Some(batch);
            }
            if let Some(cluster) = cluster {
                cluster.publish(*core, to, batch, Default::default());
                return None;
            }
            out.outbox().admitted(ACTIVITY.group, bytes);
            let input = OwnerInput::Events(batch);
            if to == *core {
                owner.push(to, input);
                out.outbox().tell_undone(ACTIVITY.group, undone(owner, live, inflow));
            } else {
                out.mail_ingest(to, RelayMail::Owner(input));
            }
            None
        });
    }

    /// What WebSockets may send: every owner has room for it, and no consumer that reads is behind.
    pub(in crate::relay) fn room(&self, out: &dyn Post<RelayMail>) -> Admits {
        if let Some(cluster) = &self.cluster {
            return cluster.room().min(out.out().admits(ACTIVITY.group));
        }
        let rooms = self.shared.owners.every_core().map(|core| out.ingest_room(core, ACTIVITY.group));
        rooms.fold(out.out().admits(ACTIVITY.group), Admits::min)
    }

    /// Reads on from parked WebSockets as far as there is room.
    pub(in crate::relay) fn release(&mut self, out: &mut dyn Post<RelayMail>) {
        if self.parked.is_empty() {
            return;
        }
        let room = self.room(out);
        let (allowances, now) = (&mut self.allowances, out.out().now());
        // The first that is read on may take all the room there is: another one each time.
        self.parked.rotate_left(1);
        self.parked.retain(|conn| {
            let goes_on = allowances.may_publish(room, *conn, now);
            if goes_on {
                out.outbox().resume(*conn);
            }
            !goes_on
        });
    }
}

/// Events before the owner, `live_bytes` that are still to be handed over to one, and what waits for the reader.
fn undone(owner: &Owner, live_bytes: usize, inflow: &Inflow<RelayMail>) -> Undone {
    Undone { ingest: owner.undone_bytes() + live_bytes, fanout: inflow.bytes() }
}
