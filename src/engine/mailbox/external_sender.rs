//! Sends messages to the cores from other threads, such as database threads.
//!
//! These messages use the cores' fan-out lanes. Sending never blocks, and wakes a sleeping core.
//!
//! Order is kept only for one thread and one core. Such threads send no end marker, so a shutdown waits for
//! their messages only while the service is not quiescent. Messages for a core that has exited are dropped.

use std::sync::Arc;

use smallvec::smallvec;

use crate::engine::mailbox::lane_depths::MailDepths;
use crate::engine::mailbox::{Inbox, MailBatch, Senders, WeightedMail};
use crate::engine::service::{CoreId, Mail};

/// Sends messages to the cores from another thread. Their sender is [`CoreId::OUTSIDE`].
#[derive(Debug)]
pub(crate) struct Poster<M> {
    inboxes: Arc<[Inbox]>,
    fanout: Senders<M>,
    depths: Arc<MailDepths>,
}

impl<M> Clone for Poster<M> {
    fn clone(&self) -> Self {
        Self { inboxes: Arc::clone(&self.inboxes), fanout: Arc::clone(&self.fanout), depths: Arc::clone(&self.depths) }
    }
}

impl<M: Mail> Poster<M> {
    pub(in crate::engine) fn new(inboxes: Arc<[Inbox]>, fanout: Senders<M>, depths: Arc<MailDepths>) -> Self {
        Self { inboxes, fanout, depths }
    }

    /// Sends a message to a core's fan-out lane.
    pub(crate) fn send_fanout(&self, to: CoreId, mail: M) {
        let index = usize::from(to.0);
        let (Some(inbox), Some(channel)) = (self.inboxes.get(index), self.fanout.get(index)) else { return };
        let bytes = mail.weight();
        self.depths.fanout.add(to, mail.group(), bytes);
        let _gone = channel.send(MailBatch::Mail(CoreId::OUTSIDE, smallvec![WeightedMail { mail, bytes }]));
        inbox.announce_mail();
    }
}
