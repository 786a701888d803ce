//! Passes pushes from the cores to the push thread. Never waits for the push server.
//!
//! Invariant: the queue holds pushes for at most `phones_max` phones. Above that, the account with the most queued
//! loses its oldest push, which is counted.

use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_channel::{Receiver, Sender, TryRecvError, bounded};
use uuid::Uuid;

use super::{Push, PushBatch};
use crate::store::accounts::fairness::FairQueue;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::rows::Platform;

/// Maximum tokens per notification. Gorush accepts more for Android, and then drops them all.
const TOKENS_MAX: usize = 500;

/// Queues pushes. The push thread ends when the last handle is dropped.
#[derive(Debug, Clone)]
pub(crate) struct PushHandle {
    inbox: Arc<Mutex<PushInbox>>,
    wake: Sender<()>,
    phones_max: usize,
}

/// New pushes that the thread has not taken yet.
#[derive(Debug, Default)]
pub(super) struct PushInbox {
    pub(super) batches: FairQueue<PushBatch>,
    /// The number of phones whose pushes were dropped.
    pub(super) dropped: usize,
}

impl PushHandle {
    /// Creates both ends of a queue.
    pub(super) fn new(phones_max: usize) -> (Self, PushQueue) {
        let (wake, woken) = bounded(1);
        let queue = PushQueue { inbox: Arc::default(), woken };
        (Self { inbox: Arc::clone(&queue.inbox), wake, phones_max }, queue)
    }

    /// Queues a push from `desktop` to phones of `user`.
    pub(crate) fn send(&self, user: UserId, desktop: DeviceId, push: &Push) {
        let id = Uuid::new_v4();
        for platform in [Platform::Ios, Platform::Android] {
            let mut tokens = push.to.iter().filter(|to| to.platform == platform).peekable();
            while tokens.peek().is_some() {
                let to: Vec<_> = tokens.by_ref().take(TOKENS_MAX).cloned().collect();
                let phones = to.len();
                let batch = PushBatch { id, user, desktop, platform, to, content: push.content.clone() };
                let mut inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner);
                inbox.batches.push(user.0, batch, phones);
                while let Some(evicted) = inbox.batches.evict_if_over_limit(self.phones_max) {
                    inbox.dropped += evicted.to.len();
                }
            }
        }
        let _already_woken = self.wake.try_send(());
    }
}

/// The push thread's end of the queue.
#[derive(Debug)]
pub(super) struct PushQueue {
    inbox: Arc<Mutex<PushInbox>>,
    woken: Receiver<()>,
}

impl PushQueue {
    /// Returns the channel that becomes ready when a push arrives or the last handle is dropped.
    pub(super) const fn wake_receiver(&self) -> &Receiver<()> {
        &self.woken
    }

    /// Takes all queued pushes. Returns `None` once all handles are dropped.
    pub(super) fn take_queued_pushes(&self) -> Option<PushInbox> {
        let is_open = self.woken.try_recv() != Err(TryRecvError::Disconnected);
        is_open.then(|| std::mem::take(&mut *self.inbox.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}
