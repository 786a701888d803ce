//! Applies backpressure to publishers (protocol §9).
//!
//! Every queue between a publisher's socket and a consumer's write queue has a limit. Its second half is reserved for
//! low-volume publishers ([`Admits::for_queue_size`], `allowance.rs`). The engine decides who may publish
//! (`engine/connections/backpressure.rs`), using the backlog that this module reports. A blocked POST keeps its unsent
//! batches, and a blocked WebSocket is not read.
//!
//! Blocked publishers are checked in every event loop iteration, in rotating order so that none starves.

use crate::engine::service::{Admits, CoreId, Outbox, Post, UnprocessedBytes};
use crate::protocol::inbound_queue::InboundQueue;
use crate::protocol::shares::ACTIVITY;

use crate::relay::mail::OwnerInput;
use crate::relay::owner::Owner;
use crate::relay::{Relay, RelayMail};

impl Relay {
    /// Reports the bytes that wait for this core's owner and fan-out to the engine.
    pub(in crate::relay) fn report_backlog(&self, out: &mut dyn Outbox) {
        out.report_unprocessed(
            ACTIVITY.group,
            measure_backlog(&self.owner, self.ingest.unsent_websocket_bytes(), &self.inflow),
        );
    }

    /// Sends the batches of validated POSTs to their owners, as far as backpressure allows.
    #[inline(never)]
    pub(in crate::relay) fn send_post_batches(&mut self, out: &mut dyn Post<RelayMail>) {
        let Self { core, ingest, allowances, owner, inflow, cluster, .. } = self;
        let now = out.out().now();
        let websocket_events = ingest.unsent_websocket_bytes();
        ingest.try_send_batches(&mut |conn, to, batch| {
            let bytes = batch.batch.weight();
            if let Some(conn) = conn {
                let admits = match cluster {
                    Some(cluster) => cluster.queue_admission_level().min(out.out().admits(ACTIVITY.group)),
                    None => owner_admission_level(out, to),
                };
                if !allowances.try_admit(admits, conn, bytes, now) {
                    return Some(batch);
                }
            }

            if let Some(cluster) = cluster {
                cluster.publish(*core, to, batch, Default::default());
                return None;
            }

            out.outbox().admitted(ACTIVITY.group, bytes);
            let input = OwnerInput::Events(batch);
            if to == *core {
                owner.push(to, input);
                out.outbox().report_unprocessed(ACTIVITY.group, measure_backlog(owner, websocket_events, inflow));
            } else {
                out.mail_ingest(to, RelayMail::Owner(input));
            }
            None
        });
    }

    /// Returns which WebSockets may publish. Their next events may be for any owner, so the fullest queue decides.
    pub(in crate::relay) fn websocket_admission_level(&self, out: &dyn Post<RelayMail>) -> Admits {
        if let Some(cluster) = &self.cluster {
            return cluster.queue_admission_level().min(out.out().admits(ACTIVITY.group));
        }
        out.least_ingest_capacity(ACTIVITY.group).min(out.out().admits(ACTIVITY.group))
    }

    /// Resumes the parked WebSockets that may publish again.
    pub(in crate::relay) fn resume_parked_websockets(&mut self, out: &mut dyn Post<RelayMail>) {
        if self.flow.has_parked_connections() {
            let admits = self.websocket_admission_level(out);
            let now = out.out().now();
            self.flow.resume_parked(out.outbox(), |conn| self.allowances.may_publish(admits, conn, now));
        }
    }
}

/// Returns which publishers may send events to `owner`, outside a cluster.
pub(in crate::relay) fn owner_admission_level(out: &dyn Post<RelayMail>, owner: CoreId) -> Admits {
    out.ingest_capacity(owner, ACTIVITY.group).min(out.out().admits(ACTIVITY.group))
}

/// Returns the backlog of the owner, plus `websocket_bytes` of unsent WebSocket events, and the backlog of the fan-out.
fn measure_backlog(owner: &Owner, websocket_bytes: usize, inflow: &InboundQueue<RelayMail>) -> UnprocessedBytes {
    UnprocessedBytes { ingest: owner.unprocessed_bytes() + websocket_bytes, fanout: inflow.bytes() }
}
