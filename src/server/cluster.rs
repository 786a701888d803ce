//! Connects the cores' activity relays to the cluster thread.

#![cfg_attr(not(feature = "cluster"), allow(unused, reason = "without the feature, no cluster can be configured"))]

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::AllMail;
#[cfg(feature = "cluster")]
use crate::cluster::ClusterThread;
use crate::engine::Poster;
use crate::gateway::OneOf;
use crate::ops::config::Config;
use crate::ops::health::RelayHealth;
use crate::ops::metrics::CoreMetrics;
use crate::relay::Relay;

/// The cluster thread, if there is one. For a lone relay, the methods do nothing.
#[derive(Default)]
pub(super) struct ClusterMembership {
    #[cfg(feature = "cluster")]
    thread: Option<ClusterThread>,
}

impl ClusterMembership {
    pub(super) fn wait_for_buffer_refill(&self) {
        #[cfg(feature = "cluster")]
        self.thread.iter().for_each(ClusterThread::await_buffer_refill);
    }

    pub(super) fn leave(self) {
        #[cfg(feature = "cluster")]
        self.thread.into_iter().for_each(ClusterThread::leave);
    }
}

/// Joins the cluster, if one is configured. Fails if NATS or the stream cannot be used. Stops waiting for NATS
/// once `stop_requested` is set.
pub(super) fn join(
    config: &Config,
    relays: &mut [Relay],
    poster: Poster<AllMail>,
    metrics: Arc<CoreMetrics>,
    health: &Arc<RelayHealth>,
    stop_requested: &AtomicBool,
) -> Result<ClusterMembership, String> {
    #[cfg(feature = "cluster")]
    if let Some(settings) = config.cluster.clone() {
        let post = move |core, mail| poster.send_fanout(core, OneOf::First(mail));
        let publish_bytes = config.limits.cluster_publish_bytes_max;
        let thread = ClusterThread::start(
            settings,
            publish_bytes,
            relays,
            Box::new(post),
            metrics,
            Arc::clone(health),
            stop_requested,
        )
        .map_err(|error| format!("cannot join the cluster: {error}"))?;
        return Ok(ClusterMembership { thread: Some(thread) });
    }
    Ok(ClusterMembership::default())
}
