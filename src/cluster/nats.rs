//! The connection to NATS and the operations on the stream. Errors are worded for the operator.

use std::fmt::Display;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use async_nats::jetstream::context::{CreateStreamErrorKind, GetStreamErrorKind};
use async_nats::jetstream::{self, ErrorCode, stream};
use async_nats::{Client, ConnectErrorKind, ConnectOptions};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::record::{HEAD_BYTES_MAX, RecordTopic};
use crate::ops::config::ClusterSettings;

/// How long one request to NATS may take before it is retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a reader waits for a record. Heartbeats arrive every second, so a longer silence means a broken consumer.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The part of `max_payload` reserved for a record's first line and a note.
const OVERHEAD_BYTES: usize = 1024;

/// Why an attempt to open the stream failed.
pub(super) enum OpenFailure {
    /// NATS may still be starting or electing a leader.
    Transient(String),
    Permanent(String),
}

impl From<OpenFailure> for String {
    fn from(failure: OpenFailure) -> Self {
        let (OpenFailure::Transient(message) | OpenFailure::Permanent(message)) = failure;
        message
    }
}

/// The cluster's stream.
pub(super) struct NatsStream {
    client: Client,
    jetstream: jetstream::Context,
    config: stream::Config,
}

impl NatsStream {
    /// Connects, and creates or checks the stream. Retries transient failures for `AEP_CLUSTER_PUBLISH_TIME`.
    pub(super) async fn open(settings: &ClusterSettings) -> Result<Self, String> {
        let started = Instant::now();
        loop {
            match Self::try_open(settings).await {
                Err(OpenFailure::Transient(_)) if started.elapsed() < settings.publish_time => sleep(RETRY_DELAY).await,
                result => return Ok(result?),
            }
        }
    }

    async fn try_open(settings: &ClusterSettings) -> Result<Self, OpenFailure> {
        let client = connect(settings).await?;
        let least = 4 * client.max_payload();
        if settings.stream_bytes < least {
            return Err(OpenFailure::Permanent(format!(
                "AEP_CLUSTER_BYTES must be at least {least} bytes, which is four times the NATS server's max_payload"
            )));
        }
        let mut jetstream = jetstream::new(client.clone());
        jetstream.set_timeout(REQUEST_TIMEOUT);
        let config = stream::Config {
            name: format!("AEP_{}", settings.name),
            subjects: vec![format!("aep.{}.log.>", settings.name)],
            max_bytes: i64::try_from(settings.stream_bytes).unwrap_or(i64::MAX),
            max_age: settings.age,
            storage: if settings.in_memory { stream::StorageType::Memory } else { stream::StorageType::File },
            num_replicas: settings.replicas.unwrap_or(if client.server_info().cluster.is_some() { 3 } else { 1 }),
            deny_delete: true,
            ..stream::Config::default()
        };
        let mut this = Self { client, jetstream, config };
        let found = this.ensure().await?.config;
        this.config.num_replicas = settings.replicas.unwrap_or(found.num_replicas);
        compare(&found, &this.config).map_err(OpenFailure::Permanent)?;
        if let Some(id) = &settings.relay_id {
            this.reserve_id(&settings.name, id).await?;
        }
        // The releases up to 2.12 fixed several causes (nats-io/nats-server pull requests 4365, 5939, 6459 and 6944).
        if this.is_replicated() && !this.client.is_server_compatible(2, 12, 0) {
            tracing::warn!(
                "nats-server {} has known replication bugs that can lose accepted events when a NATS server fails; \
                 upgrade to the latest nats-server, or at least to 2.12",
                this.client.server_info().version
            );
        }
        Ok(this)
    }

    /// Fails if a running relay answers to `id`. Otherwise this relay answers to it from now on. A crashed relay does
    /// not answer, so its replacement can reuse the id at once.
    async fn reserve_id(&self, cluster: &str, id: &str) -> Result<(), OpenFailure> {
        let (client, subject) = (self.client.clone(), format!("aep.{cluster}.relay.{id}"));
        if client.request(subject.clone(), Bytes::new()).await.is_ok() {
            return Err(OpenFailure::Permanent(format!(
                "another running relay already has the id {id}; give each relay its own AEP_RELAY_ID, or unset \
                 AEP_RELAY_ID to get a random id"
            )));
        }
        let failed = |error| OpenFailure::Transient(format!("cannot subscribe to the NATS subject {subject}: {error}"));
        let mut requests = client.subscribe(subject.clone()).await.map_err(failed)?;
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                if let Some(reply) = request.reply {
                    let _best_effort = client.publish(reply, Bytes::new()).await;
                }
            }
        });
        Ok(())
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.config.num_replicas > 1
    }

    /// Returns the stream's configuration and state. Creates the stream if it does not exist.
    pub(super) async fn ensure(&self) -> Result<stream::Info, OpenFailure> {
        let error = match self.jetstream.get_stream(&self.config.name).await {
            Ok(stream) => return Ok(stream.cached_info().clone()),
            Err(error) => error,
        };
        match error.kind() {
            GetStreamErrorKind::JetStream(error) if error.error_code() == ErrorCode::STREAM_NOT_FOUND => {}
            GetStreamErrorKind::JetStream(error) => return Err(self.explain(&error, Some(error.error_code()))),
            _ => return Err(self.explain(&error, None)),
        }
        let created = self.jetstream.create_stream(self.config.clone()).await;
        created.map(|stream| stream.cached_info().clone()).map_err(|error| match error.kind() {
            CreateStreamErrorKind::JetStream(error) => self.explain(&error, Some(error.error_code())),
            _ => self.explain(&error, None),
        })
    }

    fn explain(&self, error: &dyn Display, code: Option<ErrorCode>) -> OpenFailure {
        let stream::Config { name, max_bytes, .. } = &self.config;
        let disabled = || {
            OpenFailure::Permanent(
                "JetStream is disabled; start nats-server with -js, and enable JetStream for the relay's account"
                    .to_owned(),
            )
        };
        match code {
            Some(ErrorCode::JETSTREAM_NOT_ENABLED | ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT) => disabled(),
            None if !self.client.server_info().jetstream => disabled(),
            Some(
                ErrorCode::STORAGE_RESOURCES_EXCEEDED
                | ErrorCode::MEMORY_RESOURCES_EXCEEDED
                | ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
            ) => OpenFailure::Permanent(format!(
                "NATS has too little storage for a stream of {max_bytes} bytes ({error}); lower AEP_CLUSTER_BYTES or \
                 raise the JetStream limits"
            )),
            _ => OpenFailure::Transient(format!("cannot open the NATS stream {name}: {error}")),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.client.connection_state() == async_nats::connection::State::Connected
    }

    /// Returns the size of the largest event that fits in a record.
    pub(super) fn event_bytes_max(&self) -> usize {
        self.client.max_payload().saturating_sub(OVERHEAD_BYTES)
    }

    /// Returns the maximum total size of a record's lines.
    pub(super) fn lines_bytes_max(&self) -> usize {
        self.client.max_payload().saturating_sub(HEAD_BYTES_MAX)
    }

    /// Sends a record without asking for an acknowledgement. Returns `false` if the connection cannot take it now.
    pub(super) fn try_send(&self, subject: String, payload: Bytes) -> bool {
        let publish = tokio::task::unconstrained(self.client.publish(subject, payload));
        self.is_connected() && publish.now_or_never().is_some_and(|result| result.is_ok())
    }

    /// Stores a record and returns its sequence number. After an error, the record may still be stored.
    pub(super) async fn append(&self, subject: String, payload: Bytes) -> Result<u64, String> {
        if !self.is_connected() {
            return Err("not connected to NATS".to_owned());
        }
        let sent = self.jetstream.publish(subject, payload).await.map_err(text)?;
        Ok(sent.await.map_err(text)?.sequence)
    }

    /// Returns the sequence number of a subject's newest record.
    pub(super) async fn last_of(&self, subject: &str) -> Result<Option<u64>, String> {
        let stream = self.jetstream.get_stream_no_info(&self.config.name).await.map_err(text)?;
        match stream.get_last_raw_message_by_subject(subject).await {
            Ok(message) => Ok(Some(message.sequence)),
            Err(error) if error.kind() == stream::LastRawMessageErrorKind::NoMessageFound => Ok(None),
            Err(error) => Err(text(error)),
        }
    }

    /// Starts reading at `start_sequence`. An empty `filter_subject` reads every record.
    pub(super) async fn read(&self, start_sequence: u64, filter_subject: String) -> Result<StreamReader, String> {
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence { start_sequence },
            ack_policy: AckPolicy::None,
            filter_subject,
            inactive_threshold: Duration::from_secs(30),
            num_replicas: 1,
            memory_storage: true,
            ..pull::Config::default()
        };
        let consumer = self.jetstream.create_consumer_on_stream(config, &self.config.name).await.map_err(text)?;
        // Only bytes limit a pull. The client's accounting drifts when the message count can end one too.
        let window = (3 * self.client.max_payload()).max(3 << 20);
        let pulls = consumer.stream().max_messages_per_batch(1 << 24).max_bytes_per_batch(window);
        Ok(StreamReader {
            messages: pulls.messages().await.map_err(text)?,
            is_empty: consumer.cached_info().num_pending == 0,
            delivered: 0,
            consumer: (self.jetstream.clone(), self.config.name.clone(), consumer.cached_info().name.clone()),
        })
    }
}

/// A message in the stream.
pub(super) struct StoredRecord {
    pub sequence: u64,
    pub topic: Option<RecordTopic>,
    /// When NATS stored it, in Unix milliseconds.
    pub time_ms: u64,
    /// How many records follow it.
    pub pending: u64,
    pub payload: Bytes,
}

/// A temporary JetStream consumer. Unlike the client's ordered consumer, it never recreates itself, so that the caller
/// can check what happened to the stream in between.
pub(super) struct StreamReader {
    messages: pull::Stream,
    is_empty: bool,
    delivered: u64,
    /// The context, stream name and consumer name, for deleting it.
    consumer: (jetstream::Context, String, String),
}

impl StreamReader {
    /// Returns whether there was no record to read when the reader was created.
    pub(super) fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Returns the next record. After an error, the reader must be replaced.
    pub(super) async fn next(&mut self) -> Result<StoredRecord, String> {
        let next = timeout(READ_TIMEOUT, self.messages.next()).await.ok().flatten();
        let message = next.ok_or("timed out waiting for the next record from NATS")?.map_err(text)?;
        let info = message.info().map_err(text)?;
        self.delivered += 1;
        if info.consumer_sequence != self.delivered {
            return Err("a record was lost on the connection from NATS".to_owned());
        }
        let time_ms = u64::try_from(info.published.unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
        Ok(StoredRecord {
            sequence: info.stream_sequence,
            topic: RecordTopic::of_subject(&message.subject),
            time_ms,
            pending: info.pending,
            payload: message.payload.clone(),
        })
    }
}

impl Drop for StreamReader {
    fn drop(&mut self) {
        let (jetstream, stream, name) = self.consumer.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            // If this fails, NATS deletes the consumer when it has been inactive.
            runtime.spawn(async move {
                drop(timeout(REQUEST_TIMEOUT, jetstream.delete_consumer_from_stream(name, stream)).await)
            });
        }
    }
}

async fn connect(settings: &ClusterSettings) -> Result<Client, OpenFailure> {
    // Frequent pings detect a frozen server in time to move to another before publishers time out.
    let mut options = ConnectOptions::new()
        .name(settings.relay_id.as_deref().unwrap_or("aep-relay"))
        .ping_interval(Duration::from_secs(1))
        .connection_timeout(REQUEST_TIMEOUT)
        .request_timeout(Some(REQUEST_TIMEOUT))
        .reconnect_delay_callback(|attempts| if attempts <= 1 { Duration::ZERO } else { RETRY_DELAY })
        .require_tls(settings.ca.is_some() || settings.urls.iter().any(|url| url.starts_with("tls:")))
        .event_callback(log_events());
    options = match (settings.user.clone(), settings.password.clone().map(|password| password.0)) {
        (Some(user), password) => options.user_and_password(user, password.unwrap_or_default()),
        (None, Some(token)) => options.token(token),
        (None, None) => options,
    };
    if let Some(path) = &settings.creds {
        let unusable =
            |error| OpenFailure::Permanent(format!("cannot use AEP_CLUSTER_CREDS {}: {error}", path.display()));
        options = options.credentials_file(path).await.map_err(unusable)?;
    }
    if let Some(path) = &settings.ca {
        options = options.add_root_certificates(path.clone());
    }
    options.connect(&settings.urls).await.map_err(|error| {
        let failed = format!("cannot connect to NATS at {}: {error}", settings.urls.join(","));
        match error.kind() {
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                OpenFailure::Permanent(format!(
                    "{failed}; check the credentials in AEP_CLUSTER_USER and AEP_CLUSTER_PASSWORD, or AEP_CLUSTER_CREDS"
                ))
            }
            kind if kind == ConnectErrorKind::Tls || failed.contains("certificate") => {
                OpenFailure::Permanent(format!("{failed}; check AEP_CLUSTER_CA"))
            }
            _ => OpenFailure::Transient(format!("{failed}; check AEP_CLUSTER_URL and that nats-server is running")),
        }
    })
}

/// Returns a callback that logs connection errors, such as revoked credentials, without repeating itself.
fn log_events() -> impl Fn(async_nats::Event) -> std::future::Ready<()> + Send + Sync + 'static {
    let last = std::sync::Mutex::new(String::new());
    move |event| {
        let message = event.to_string();
        let is_new = last.lock().is_ok_and(|mut last| std::mem::replace(&mut *last, message.clone()) != message);
        if is_new && !matches!(event, async_nats::Event::Connected | async_nats::Event::Closed) {
            tracing::warn!("NATS connection: {message}");
        }
        std::future::ready(())
    }
}

/// Fails with the first difference that matters between an existing stream and the settings.
fn compare(found: &stream::Config, wanted: &stream::Config) -> Result<(), String> {
    let describe = |config: &stream::Config| {
        [
            ("subjects", config.subjects.join(",")),
            ("max_bytes (AEP_CLUSTER_BYTES)", config.max_bytes.to_string()),
            ("max_age (AEP_CLUSTER_AGE)", format!("{:?}", config.max_age)),
            ("storage (AEP_CLUSTER_STORAGE)", format!("{:?}", config.storage)),
            ("replicas (AEP_CLUSTER_REPLICAS)", config.num_replicas.to_string()),
            ("retention", format!("{:?}", config.retention)),
            ("discard", format!("{:?}", config.discard)),
            ("no_ack", config.no_ack.to_string()),
            ("max_msgs_per_subject", config.max_messages_per_subject.max(0).to_string()),
            ("max_msg_size", config.max_message_size.max(0).to_string()),
        ]
    };
    match describe(found).into_iter().zip(describe(wanted)).find(|(found, wanted)| found != wanted) {
        None => Ok(()),
        Some(((setting, actual), (_, expected))) => Err(format!(
            "the NATS stream {} has {setting} set to {actual}, but this relay needs {expected}; change the \
             relay's setting, edit the \
             stream with the NATS tools, or choose another AEP_CLUSTER_NAME",
            found.name
        )),
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}
