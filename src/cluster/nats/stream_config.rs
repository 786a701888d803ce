//! Decides the stream's configuration, and checks it against an existing stream and the account's limits.

use std::collections::HashMap;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, StorageType};
use serde::Deserialize;

use crate::ops::config::ClusterSettings;

const STREAM_BYTES_DEFAULT: i64 = 4 << 30;
const AGE_DEFAULT: Duration = Duration::from_secs(86_400);

/// Returns the default configuration for a new stream.
pub(super) fn default_config(name: &str, num_replicas: usize) -> Config {
    Config {
        name: format!("AEP_{name}"),
        subjects: vec![format!("aep.{name}.log.>")],
        max_bytes: STREAM_BYTES_DEFAULT,
        max_age: AGE_DEFAULT,
        storage: StorageType::File,
        num_replicas,
        deny_delete: true,
        ..Config::default()
    }
}

/// Returns the configuration that the settings ask for. Values that are not set are taken from `unset`.
pub(super) fn config_from_settings(settings: &ClusterSettings, unset: &Config) -> Config {
    let storage = |in_memory| if in_memory { StorageType::Memory } else { StorageType::File };
    Config {
        max_bytes: settings.stream_bytes.map_or(unset.max_bytes, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX)),
        max_age: settings.age.unwrap_or(unset.max_age),
        storage: settings.in_memory.map_or(unset.storage, storage),
        max_message_size: unset.max_message_size,
        ..default_config(&settings.name, settings.replicas.unwrap_or(unset.num_replicas))
    }
}

/// Fails with the first difference that matters between an existing stream and the settings.
pub(super) fn check_config_matches(found: &Config, wanted: &Config) -> Result<(), String> {
    let describe = |config: &Config| {
        [
            ("subjects", config.subjects.join(",")),
            ("max_bytes (AEP_CLUSTER_BYTES)", config.max_bytes.to_string()),
            ("max_age (AEP_CLUSTER_AGE)", format!("{:?}", config.max_age)),
            ("storage (AEP_CLUSTER_STORAGE)", format!("{:?}", config.storage)),
            ("replicas (AEP_CLUSTER_REPLICAS)", config.num_replicas.to_string()),
            ("sealed", config.sealed.to_string()),
            ("retention", format!("{:?}", config.retention)),
            ("discard", format!("{:?}", config.discard)),
            ("no_ack", config.no_ack.to_string()),
            ("max_msgs_per_subject", config.max_messages_per_subject.max(0).to_string()),
        ]
    };

    match describe(found).into_iter().zip(describe(wanted)).find(|(found, wanted)| found != wanted) {
        None => Ok(()),
        Some(((setting, actual), (_, expected))) => Err(format!(
            "the NATS stream {} has {setting} set to {actual}, but this relay needs {expected}; {}edit the stream \
             with the NATS tools, or choose another AEP_CLUSTER_NAME",
            found.name,
            if setting.contains("AEP_") { "unset the variable to follow the stream, " } else { "" },
        )),
    }
}

/// The reply to `$JS.API.INFO`, or one of its tiers. The client's own type cannot parse the reply of NATS 2.9.
#[derive(Deserialize)]
pub(super) struct AccountInfo {
    limits: AccountLimits,
    /// Limits by the number of replicas: `R1`, `R3` and so on.
    #[serde(default)]
    tiers: HashMap<String, AccountInfo>,
}

/// An account's JetStream limits. The relay treats zero or a negative value as no limit.
#[derive(Deserialize)]
struct AccountLimits {
    max_memory: i64,
    max_storage: i64,
    max_consumers: i64,
}

impl AccountInfo {
    /// Fails if the account cannot hold the full stream and one more record.
    ///
    /// NATS checks the account's limit before it discards a full stream's oldest record, and counts every replica. A
    /// stream that fills its account would refuse all writes from then on. Since NATS 2.10, a tier's limit applies to
    /// each replica (`has_limit_per_replica`).
    ///
    /// The error gives the largest size that fits. Other streams' storage and `max_file_store` cannot be checked. While
    /// NATS is out of storage, publishers get 503 and the log names the cause.
    pub(super) fn check_stream_fits(
        &self,
        stream: &Config,
        record_bytes: usize,
        has_limit_per_replica: bool,
    ) -> Result<(), String> {
        let tier = self.tiers.get(&format!("R{}", stream.num_replicas));
        let limits = &tier.unwrap_or(self).limits;
        if limits.max_consumers == 1 {
            tracing::warn!(
                "the NATS account allows only one consumer, so no second relay can join and no history can be loaded; \
                 allow at least three consumers for each relay"
            );
        }

        let limit = if stream.storage == StorageType::Memory { limits.max_memory } else { limits.max_storage };
        let copies = if tier.is_some() && has_limit_per_replica { 1 } else { stream.num_replicas.max(1) };
        // The second record's size leaves space for the stream's overhead per message.
        let fitting = limit / copies as i64 - 2 * record_bytes as i64;
        if limit <= 0 || (1..=fitting).contains(&stream.max_bytes) {
            return Ok(());
        }

        Err(format!(
            "NATS has too little storage for the stream {} (max_bytes {}, replicas {}): the account's limit is {limit} \
             bytes, and NATS refuses all writes once the stream reaches it; raise the limit, or lower \
             AEP_CLUSTER_BYTES (and the max_bytes of an existing stream) to at most {}",
            stream.name,
            stream.max_bytes,
            stream.num_replicas,
            fitting.max(0)
        ))
    }
}
