//! Reads several subjects through one consumer, on servers that can.

use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::{self, DeliverPolicy, IntoConsumerConfig, pull};
use async_nats::jetstream::response::Response;
use serde::{Deserialize, Serialize};

use super::reader::{StreamReader, temporary_consumer};
use super::{NatsStream, error_text};
use crate::base::mutex::lock;

/// The subjects that one reader can select.
pub(in crate::cluster) const SUBJECTS_MAX: usize = 256;
/// The size of a session's subject in a JSON list, without the cluster's name.
const SUBJECT_BYTES: usize = 40;
/// How long lists are avoided after a failure. Each load could otherwise wait for a timeout first.
const SUSPENSION_TIME: Duration = Duration::from_secs(60);

/// The client has `filter_subjects` only with a feature that requires NATS 2.10.
#[derive(Serialize)]
struct ListConfig {
    #[serde(flatten)]
    common: consumer::Config,
    filter_subjects: Vec<String>,
}

#[derive(Serialize)]
struct CreateRequest<'a> {
    stream_name: &'a str,
    config: ListConfig,
}

#[derive(Deserialize)]
struct CreatedConsumer {
    name: String,
    num_pending: u64,
    config: CreatedConfig,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreatedConfig {
    max_batch: i64,
    filter_subjects: Vec<String>,
}

impl NatsStream {
    /// Returns how many sessions' subjects one reader can select now, or 0 if it cannot have a list.
    pub(in crate::cluster) fn subjects_per_reader_max(&self) -> usize {
        let is_suspended = lock(&self.subject_list_failure).is_some_and(|at| at.elapsed() < SUSPENSION_TIME);
        // NATS has lists since 2.10, but the relay is tested with them only from 2.12 on.
        if is_suspended || !self.client.is_server_compatible(2, 12, 0) {
            return 0;
        }

        // The reply repeats the list, and must fit in `max_payload` too.
        SUBJECTS_MAX.min(self.event_bytes_max() / 2 / (SUBJECT_BYTES + self.config.name.len()))
    }

    /// Records that a read of several subjects has failed.
    pub(in crate::cluster) fn suspend_subject_lists(&self) {
        *lock(&self.subject_list_failure) = Some(Instant::now());
    }

    /// Starts reading distinct subjects at `start_sequence`.
    pub(in crate::cluster) async fn open_reader_of_subjects(
        &self,
        start_sequence: u64,
        filter_subjects: Vec<String>,
    ) -> Result<StreamReader, String> {
        if let [subject] = &filter_subjects[..] {
            return self.open_reader(start_sequence, subject.clone()).await;
        }

        let deliver_policy = DeliverPolicy::ByStartSequence { start_sequence };
        let common =
            temporary_consumer(pull::Config { deliver_policy, ..pull::Config::default() }).into_consumer_config();
        let request = CreateRequest { stream_name: &self.config.name, config: ListConfig { common, filter_subjects } };

        let inbox = self.subscribe_to_new_inbox().await?;
        let reply = self.jetstream.request(format!("CONSUMER.CREATE.{}", self.config.name), &request).await;
        let CreatedConsumer { name, num_pending, config } = match reply.map_err(error_text)? {
            Response::Ok(created) => created,
            Response::Err { error } => return Err(error_text(error)),
        };
        let reader = self.reader_for_consumer(inbox, &name, config.max_batch, num_pending);

        // The stream can be on an older server than the one that the relay is connected to.
        if config.filter_subjects.is_empty() {
            reader.close().await;
            return Err("the stream's NATS server ignores lists of subjects".to_owned());
        }
        Ok(reader)
    }
}
