//! Finds out whether purging one subject could destroy the rest of the stream.
//!
//! A restarting replica replays its recent operations. Before nats-server 2.9.18, it replays any purge as a purge of
//! all subjects (nats-io/nats-server issue 4196). Before 2.9.21, some replays can still purge everything (pull request
//! 4357). One such replica is enough, because it can become the leader.
//!
//! Before each erasure, the relay waits up to 2 s for the versions of the servers in `AEP_CLUSTER_URL` and those that
//! NATS advertises. It also refuses if the stream's leader runs 2.9 and it reaches no replica of that series, as behind
//! a leaf node.

use std::collections::{BTreeMap, BTreeSet};

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{ClusterInfo, Config};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Deserialize;
use tokio::time::timeout;

use super::greeting::fetch_greeting;
use super::{NatsStream, REQUEST_TIMEOUT, error_text};
use crate::ops::config::ClusterSettings;

const FIRST_SAFE_VERSION: [u32; 3] = [2, 9, 21];
const RISK: &str = "before 2.9.21, a replica that restarts after a purge can lose the events of all sessions";

/// The members of the reply to `STREAM.INFO` that describe the stream's servers.
#[derive(Deserialize)]
struct StreamPlacement {
    config: Config,
    #[serde(default)]
    cluster: ClusterInfo,
    /// A timestamp, which NATS 2.9 does not send.
    ts: Option<String>,
}

impl NatsStream {
    /// Returns why a purge is unsafe with the stream's current replicas, if it is.
    pub(in crate::cluster) async fn find_purge_risk(
        &self,
        settings: &ClusterSettings,
    ) -> Result<Option<String>, String> {
        let reply = self.jetstream.request(format!("STREAM.INFO.{}", self.config.name), &()).await;
        let StreamPlacement { config, cluster, ts } = match reply.map_err(error_text)? {
            Response::Ok(placement) => placement,
            Response::Err { error } => return Err(error_text(error)),
        };
        if config.num_replicas <= 1 && cluster.replicas.is_empty() {
            return Ok(None);
        }

        let leader = cluster.leader.ok_or("the stream has no leader")?;
        let replicas = cluster.replicas.into_iter().map(|replica| replica.name).chain([leader]).collect();
        let versions = self.fetch_server_versions(&replicas, settings).await;

        if let Some((name, version)) = versions.iter().find(|(_, version)| parse_version(version) < FIRST_SAFE_VERSION)
        {
            return Ok(Some(format!(
                "the NATS server {name} has version {version}; {RISK}, so upgrade every NATS server"
            )));
        }

        // A leaf node or a balancer can hide the leader. Another replica of the same series then stands in for it.
        let has_seen_series = versions.values().any(|version| version.starts_with("2.9."));
        if ts.is_none() && !has_seen_series {
            return Ok(Some(format!(
                "the stream's leader runs NATS 2.9, and this relay cannot ask it for its exact version; {RISK}, so \
                 upgrade every NATS server, or use a relay whose AEP_CLUSTER_URL lists the stream's servers"
            )));
        }

        Ok(None)
    }

    /// Returns the version of each of the named servers that answers at a configured or advertised address.
    ///
    /// Only the system account may ask NATS for the versions of other servers, so this reads their greetings.
    async fn fetch_server_versions(
        &self,
        names: &BTreeSet<String>,
        settings: &ClusterSettings,
    ) -> BTreeMap<String, String> {
        let connected = self.client.server_info();
        let mut versions = BTreeMap::new();
        if names.contains(&connected.server_name) {
            versions.insert(connected.server_name, connected.version);
        }

        let mut greetings = FuturesUnordered::new();
        for url in settings.urls.iter().chain(&connected.connect_urls) {
            greetings.push(timeout(REQUEST_TIMEOUT, fetch_greeting(url, settings)));
        }

        while versions.len() < names.len()
            && let Some(result) = greetings.next().await
        {
            if let Ok(Ok(greeting)) = result
                && names.contains(&greeting.server_name)
            {
                versions.insert(greeting.server_name, greeting.version);
            }
        }
        versions
    }
}

/// Returns the numbers of a version such as `2.10.0-beta.1`. A missing number is 0.
fn parse_version(version: &str) -> [u32; 3] {
    let mut numbers = version.trim_start_matches('v').split(['.', '-', '+']);
    std::array::from_fn(|_| numbers.next().and_then(|number| number.parse().ok()).unwrap_or(0))
}
