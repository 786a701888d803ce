//! Runs several relays as one, on a NATS JetStream stream (`docs/guide/cluster.md`).
//!
//! The NATS stream alone decides the order of events. Each relay appends records to the stream, and processes all
//! records, including its own, in stream order. A write is complete when the relay has read its own record back (the
//! record has *come back*). Each relay also writes heartbeat records, and treats their round-trip time as a measure of
//! its health. Before a replay, the relay waits for one of its heartbeats, to be sure that it has read all earlier
//! events.
//!
//! This module runs on one dedicated thread with a Tokio runtime. The relay's event loops talk to the cluster thread
//! through `relay/mail_dispatch/cluster.rs`.
//!
//! - `record` defines the record format, and `nats` connects to NATS and manages the stream.
//! - `stream_writer` appends records, `stream_follower` reads them (the *feed*), and `record_continuity` finds missing
//!   and repeated ones.
//! - `node` is the cluster thread's main loop, which tracks the other relays (`members`), their agents (`claims`) and
//!   commands in flight (`commands`).
//! - `cursor_issuers` decides which cursors are still valid after NATS has reused sequence numbers.
//! - `end_witnesses` finds where NATS may have lost its newest records without any relay noticing.
//! - `archive` loads old events from NATS when they are no longer in the relay's memory.
//! - `index_copy` spares a starting relay from reading the whole stream.
//! - `erasure` removes a session from every relay and from NATS.
//!
//! Clustering needs the Cargo feature `cluster`, which is on by default.
//!
//! A new consumer may receive a few events from just before it subscribed.

mod archive;
mod claims;
mod commands;
mod cursor_issuers;
mod end_witnesses;
mod erasure;
mod index_copy;
mod members;
mod nats;
mod node;
mod record;
mod record_continuity;
mod sequence_set;
mod stream_follower;
mod stream_writer;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::base::mutex::lock;
use crate::engine::service::CoreId;
use crate::engine::spawn;
use crate::ops::config::ClusterSettings;
use crate::ops::health::{ClusterStatus, RelayHealth};
use crate::ops::metrics::CoreMetrics;
use crate::relay::mail::cluster::{ClusterLink, ClusterRequest};
use crate::relay::mail::notice::RelayNotice;
use crate::relay::mail::suspect_jumps::SuspectJumps;
use crate::relay::mail::{RelayMail, SharedByteCount};
use crate::relay::mail_dispatch::cluster::attach_to_cluster;
use crate::relay::{Relay, Shared};
use archive::catalog::StreamCatalog;
use archive::dropped_session_ends::DroppedSessionEnds;
use erasure::log::ErasureLog;
use nats::{NatsLogin, NatsStream, OpenFailure};
use node::ClusterNode;

/// How long the startup message waits for the buffers to refill. The relay stays not ready until they have.
const REFILL_WAIT: Duration = Duration::from_secs(5);
/// How long shutdown waits for its `Gone` record.
const LEAVE_WAIT: Duration = Duration::from_secs(1);
/// The pause between attempts to open the stream with `AEP_CLUSTER_WAIT`.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often startup checks for a stop request.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Sends a message to a core.
type PostToCore = Box<dyn Fn(CoreId, RelayMail) + Send + Sync>;

/// State shared by the cluster thread's tasks.
struct ClusterContext {
    /// Identifies this process in records.
    instance: u64,
    settings: ClusterSettings,
    stream: NatsStream,
    origin: stream_follower::StreamOrigin,
    /// Only this thread locks these two, and never across an `await`.
    catalog: Mutex<StreamCatalog>,
    erasures: Mutex<ErasureLog>,
    dropped_session_ends: DroppedSessionEnds,
    shared: Arc<Shared>,
    link: Arc<ClusterLink>,
    post: PostToCore,
    metrics: Arc<CoreMetrics>,
    relay_health: Arc<RelayHealth>,
}

impl ClusterContext {
    /// Returns `AEP_RELAY_ID`, or its random default.
    fn relay_id(&self) -> String {
        self.settings.relay_id.clone().unwrap_or_else(|| format!("{:08x}", self.instance >> 32))
    }

    fn catalog(&self) -> MutexGuard<'_, StreamCatalog> {
        lock(&self.catalog)
    }

    fn erasures(&self) -> MutexGuard<'_, ErasureLog> {
        lock(&self.erasures)
    }

    fn send_notice_to_core(&self, core: CoreId, notice: impl Into<RelayNotice>) {
        (self.post)(core, notice.into().into());
    }
}

/// The handle of the cluster thread. Dropping it ends the thread.
pub(crate) struct ClusterThread {
    link: Arc<ClusterLink>,
    /// These channels signal by disconnecting. There is no refill to wait for while the stream is not open.
    refilled: Option<mpsc::Receiver<()>>,
    ended: mpsc::Receiver<()>,
    _stop: oneshot::Sender<()>,
}

impl ClusterThread {
    /// Connects to NATS, creates or checks the stream, attaches `relays` and starts the thread.
    ///
    /// With `AEP_CLUSTER_WAIT`, or once `stop_requested` is set, this succeeds even if NATS is unreachable. The relay
    /// then refuses requests until the thread has opened the stream.
    pub(crate) fn start(
        settings: ClusterSettings,
        publish_bytes: usize,
        relays: &mut [Relay],
        post: PostToCore,
        metrics: Arc<CoreMetrics>,
        relay_health: Arc<RelayHealth>,
        stop_requested: &AtomicBool,
    ) -> Result<Self, String> {
        relay_health.set_cluster_status(ClusterStatus::default());

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot start the cluster thread's event loop: {error}"))?;
        let instance = getrandom::u64().map_err(|error| format!("cannot generate a random instance id: {error}"))?;

        let login = Arc::new(NatsLogin::new(&settings)?);
        let stream = runtime.block_on(open_at_startup(&settings, &login, stop_requested))?;

        // The cores limit this channel: events by `queued`, other requests to one per connection.
        let (sender, requests) = tokio::sync::mpsc::unbounded_channel();
        let link = Arc::new(ClusterLink {
            send: Box::new(move |core, request| drop(sender.send((core, request)))),
            queued: SharedByteCount::default(),
            queued_bytes_max: publish_bytes,
            event_bytes_max: AtomicUsize::new(stream.as_ref().map_or(usize::MAX, NatsStream::event_bytes_max)),
            oversized_posts: Mutex::default(),
            is_available: AtomicBool::new(stream.is_some()),
            is_ready: AtomicBool::new(false),
            first_live_tick: AtomicU64::new(u64::MAX),
            disordered: AtomicU64::new(0),
            suspect_jumps: SuspectJumps::default(),
        });
        let shared = attach_to_cluster(relays, &link).ok_or("the relay has no event-loop threads")?;

        let (refilling, refilled) = mpsc::channel();
        let (alive, ended) = mpsc::channel();
        let refilled = stream.is_some().then_some(refilled);
        let own_link = Arc::clone(&link);

        let serve = async move {
            let stream = match stream {
                Some(stream) => stream,
                None => open_stream_with_retries(&settings, &login).await,
            };
            warn_if_nats_limit_below_max_body(stream.event_bytes_max(), &shared);

            let context = Arc::new(ClusterContext {
                instance,
                settings,
                stream,
                origin: stream_follower::StreamOrigin::default(),
                catalog: Mutex::new(StreamCatalog::new(shared.limits.cluster_cold_bytes_max / 3)),
                erasures: Mutex::default(),
                dropped_session_ends: DroppedSessionEnds::default(),
                shared,
                link,
                post,
                metrics,
                relay_health,
            });

            let limits = Arc::clone(&context);
            tokio::spawn(async move { limits.stream.track_payload_limit(&limits.settings, &login).await });
            ClusterNode::run(context, requests, refilling).await;
        };

        let (stop, stopped) = oneshot::channel();
        let work = move || {
            // Tokio polls for I/O before each run of the main future. A spawned task saves that system call.
            let task = runtime.spawn(serve);
            runtime.block_on(async {
                tokio::select! {
                    _panic_is_already_reported = task => {}
                    _ = stopped => {}
                }
            });
            drop(alive);
        };

        spawn("cluster", work).map_err(|error| format!("cannot start the cluster thread: {error}"))?;
        Ok(Self { link: own_link, refilled, ended, _stop: stop })
    }

    /// Waits briefly for the buffers to refill, so that a relay is usually ready when it prints its startup message.
    pub(crate) fn await_buffer_refill(&self) {
        if let Some(refilled) = &self.refilled {
            let _either_way = refilled.recv_timeout(REFILL_WAIT);
        }
    }

    /// Notifies the other relays that this one has stopped. If that fails, they notice its missing heartbeats.
    pub(crate) fn leave(self) {
        (self.link.send)(CoreId::OUTSIDE, ClusterRequest::Leave);
        let _either_way = self.ended.recv_timeout(LEAVE_WAIT);
    }
}

/// Opens the stream. Returns `None` if startup should continue without it.
async fn open_at_startup(
    settings: &ClusterSettings,
    login: &Arc<NatsLogin>,
    stop_requested: &AtomicBool,
) -> Result<Option<NatsStream>, String> {
    let stopped = async {
        while !stop_requested.load(Ordering::Relaxed) {
            sleep(STOP_CHECK_INTERVAL).await;
        }
    };
    let retry_time = if settings.waits { Duration::ZERO } else { settings.publish_time };
    tokio::select! {
        () = stopped => Ok(None),
        opened = NatsStream::open(settings, login, retry_time) => match opened {
            Ok(stream) => Ok(Some(stream)),
            Err(OpenFailure::Transient(_)) if settings.waits => Ok(None),
            Err(OpenFailure::Transient(cause)) => Err(format!("{cause}; to wait for NATS, set AEP_CLUSTER_WAIT=on")),
            Err(OpenFailure::Permanent(cause)) => Err(cause),
        },
    }
}

/// Tries to open the stream until that succeeds, and logs each new cause of failure.
async fn open_stream_with_retries(settings: &ClusterSettings, login: &Arc<NatsLogin>) -> NatsStream {
    let mut logged = String::new();
    loop {
        match NatsStream::open(settings, login, Duration::ZERO).await.map_err(String::from) {
            Ok(stream) => return stream,
            Err(cause) if cause == logged => {}
            Err(cause) => {
                tracing::warn!("this relay is not ready and is waiting for NATS: {cause}");
                logged = cause;
            }
        }
        sleep(OPEN_RETRY_DELAY).await;
    }
}

fn warn_if_nats_limit_below_max_body(event_bytes_max: usize, shared: &Shared) {
    if event_bytes_max < shared.limits.body_bytes_max {
        tracing::warn!(
            "NATS limits one event to {event_bytes_max} bytes, which is less than AEP_MAX_BODY; to accept larger \
             events, raise max_payload of the NATS server and account, and max_msg_size of the stream"
        );
    }
}
