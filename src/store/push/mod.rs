//! Sends push notifications to phones through a Gorush server, on dedicated threads.
//!
//! Cores queue pushes with `handle.rs`. The push thread (`worker.rs`) schedules them. Sender threads (`senders.rs`)
//! encode them (`notification.rs`) and send them (`gorush.rs`). Limits and metrics count a push once per phone. Tokens
//! and alert text are never logged.

mod gorush;
mod handle;
mod notification;
mod senders;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use uuid::Uuid;

use self::gorush::Gorush;
use self::senders::SenderPool;
use self::worker::PushWorker;
use crate::engine::spawn;
use crate::ops::metrics::CoreMetrics;
use crate::store::accounts::handle::AccountsHandle;
use crate::store::accounts::ids::{DeviceId, UserId};
use crate::store::accounts::rows::{Platform, PushToken};
use crate::store::error::StoreError;

pub(crate) use handle::PushHandle;

/// Maximum concurrent requests to the push server. Further pushes wait in the queue.
const REQUESTS_MAX: usize = 32;

/// The content of a push notification.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum PushContent {
    /// Silent: a desktop of the account has registered.
    DesktopOnline {
        /// The relay process's id.
        relay_instance_id: Uuid,
        /// How many times the desktop has registered with that process.
        generation: u64,
    },
    /// A visible alert from an agent.
    Alert {
        /// The agent's session.
        session_id: String,
        /// The title.
        title: String,
        /// The body.
        body: String,
    },
}

/// One push to the phones of an account.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Push {
    /// The recipients. Must not be empty.
    pub to: Vec<PushToken>,
    /// The content.
    pub content: PushContent,
}

/// The part of a push that one request carries. It has one platform, so that `counts` in the response is unambiguous.
#[derive(Debug)]
struct PushBatch {
    /// Identifies the push across retries.
    id: Uuid,
    user: UserId,
    /// The desktop that caused the push.
    desktop: DeviceId,
    platform: Platform,
    to: Vec<PushToken>,
    content: PushContent,
}

impl PushBatch {
    const fn is_alert(&self) -> bool {
        matches!(self.content, PushContent::Alert { .. })
    }
}

impl fmt::Debug for PushContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DesktopOnline { .. } => "DesktopOnline",
            Self::Alert { .. } => "Alert",
        })
    }
}

impl fmt::Debug for Push {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Tokens and alert text must not be logged.
        write!(f, "Push to {}", self.to.len())
    }
}

/// Limits and timeouts for push notifications.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PushLimits {
    /// Maximum queued recipients, in the inbox and again in the push thread. Above it, pushes are dropped.
    pub(crate) phones_max: usize,
    /// The timeout for each step of a request: connecting, sending and receiving.
    pub(crate) request_timeout: Duration,
    /// The first retry delay, which doubles after each failure.
    pub(crate) retry_delay_min: Duration,
    /// The maximum retry delay.
    pub(crate) retry_delay_max: Duration,
    /// How long a push is retried.
    pub(crate) retry_period: Duration,
    /// How long remaining pushes are tried at shutdown.
    pub(crate) shutdown_timeout: Duration,
}

impl Default for PushLimits {
    fn default() -> Self {
        Self {
            phones_max: 10_000,
            request_timeout: Duration::from_secs(5),
            retry_delay_min: Duration::from_secs(1),
            retry_delay_max: Duration::from_secs(300),
            retry_period: Duration::from_secs(3600),
            shutdown_timeout: Duration::from_secs(1),
        }
    }
}

/// A handle for waiting until the push thread has ended.
#[derive(Debug)]
pub(crate) struct PushJoinHandle {
    ended: Receiver<()>,
    time: Duration,
}

impl PushJoinHandle {
    /// Waits for the thread to end, for at most `shutdown_timeout`.
    pub(crate) fn wait(self) {
        // Nothing is sent: the thread drops the sender when it ends.
        let _gone = self.ended.recv_timeout(self.time);
    }
}

/// Starts the push thread for the Gorush server at the URL `server`. The thread ends soon after the last handle is
/// dropped. `topic` is the APNs topic. `accounts` is used to recheck recipients and to remove dead push tokens.
pub(crate) fn start(
    server: &str,
    topic: Option<String>,
    accounts: Option<AccountsHandle>,
    limits: PushLimits,
    metrics: Arc<CoreMetrics>,
) -> Result<(PushHandle, PushJoinHandle), StoreError> {
    let (handle, queue) = PushHandle::new(limits.phones_max);
    let senders = SenderPool::start(Gorush::new(server, topic), accounts, REQUESTS_MAX).map_err(StoreError::Thread)?;
    let worker = PushWorker::new(senders, queue, limits, metrics);
    let (running, ended) = bounded(0);
    let run = move || {
        worker.run();
        drop(running);
    };
    spawn("push", run).map_err(StoreError::Thread)?;
    Ok((handle, PushJoinHandle { ended, time: limits.shutdown_timeout }))
}

#[cfg(test)]
mod tests;
