//! Sends messages to the cores from other threads, such as database threads.
//!
//! These messages use the cores' lanes and rules: an *ingest* sender checks capacity first, and a *fan-out* sender
//! never waits. Sending never blocks, and wakes a sleeping core.
//!
//! Order is kept only for one thread, one core and one lane. Such threads send no end marker, so a shutdown waits for
//! their messages only while the service is not quiescent. Messages for a core that has exited are dropped.

mod compat;

use std::sync::Arc;

use smallvec::smallvec;

use crate::engine::mailbox::lane_depths::{LaneDepths, MailDepths};
use crate::engine::mailbox::{Inbox, MailBatch, Senders, WeightedMail};
use crate::engine::service::{CoreId, Mail};

/// Sends messages to the cores from another thread. Their sender is [`CoreId::OUTSIDE`].
#[derive(Debug)]
pub struct Poster<M> {
    inboxes: Arc<[Inbox]>,
    ingest: Senders<M>,
    fanout: Senders<M>,
    depths: Arc<MailDepths>,
}

impl<M> Clone for Poster<M> {
    fn clone(&self) -> Self {
        Self {
            inboxes: Arc::clone(&self.inboxes),
            ingest: Arc::clone(&self.ingest),
            fanout: Arc::clone(&self.fanout),
            depths: Arc::clone(&self.depths),
        }
    }
}

impl<M: Mail> Poster<M> {
    pub(in crate::engine) fn new(
        inboxes: Arc<[Inbox]>,
        ingest: Senders<M>,
        fanout: Senders<M>,
        depths: Arc<MailDepths>,
    ) -> Self {
        Self { inboxes, ingest, fanout, depths }
    }

    /// Sends a message to a core's fan-out lane.
    pub fn send_fanout(&self, to: CoreId, mail: M) {
        self.send_on_lane(&self.fanout, &self.depths.fanout, to, mail);
    }

    fn send_on_lane(&self, lane: &Senders<M>, depths: &LaneDepths, to: CoreId, mail: M) {
        let index = usize::from(to.0);
        let (Some(inbox), Some(channel)) = (self.inboxes.get(index), lane.get(index)) else { return };
        let bytes = mail.weight();
        depths.add(to, mail.group(), bytes);
        let _gone = channel.send(MailBatch::Mail(CoreId::OUTSIDE, smallvec![WeightedMail { mail, bytes }]));
        inbox.wake_if_sleeping();
    }
}
