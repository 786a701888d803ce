//! The connection to NATS and the operations on the stream. Errors are worded for the operator.

mod capacity;
mod greeting;
mod login;
mod payload_limit;
mod purge;
mod purge_safety;
mod reader;
mod stream_config;
mod subject_lists;
mod subject_scan;
mod tls;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::jetstream::context::{CreateStreamErrorKind, GetStreamErrorKind};
use async_nats::jetstream::{self, ErrorCode, stream};
use async_nats::{AuthError, Client, ConnectErrorKind, ConnectOptions};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::time::sleep;

pub(super) use self::login::NatsLogin;
use self::payload_limit::{PayloadLimits, RECORDS_PER_STREAM_MIN};
pub(super) use self::reader::{StoredRecord, StreamReader};
use self::stream_config::AccountInfo;
pub(super) use self::subject_lists::SUBJECTS_MAX;
pub(super) use self::subject_scan::SubjectScan;
use super::record::HEAD_BYTES_MAX;
use crate::base::mutex::lock;
use crate::base::time::whole_ms;
use crate::ops::cell_report::StoreCapacity;
use crate::ops::config::ClusterSettings;
use crate::relay::questions::StoreRemoval;

/// How long one request to NATS may take before it is retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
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

pub(super) struct NatsStream {
    client: Client,
    jetstream: jetstream::Context,
    config: stream::Config,
    domain: Option<String>,
    limits: Arc<PayloadLimits>,
    /// Changes with each connection to NATS.
    connections: watch::Sender<()>,
    removal: Mutex<StoreRemoval>,
    capacity: Mutex<StoreCapacity>,
    /// Whether the stream has been full since [`NatsStream::take_removal`].
    was_full: AtomicBool,
    is_replicated: AtomicBool,
    /// How long the latest requests for the stream's state took.
    request_times: Mutex<[Option<Duration>; 8]>,
    subject_list_failure: Mutex<Option<Instant>>,
}

impl NatsStream {
    /// Connects, and creates or checks the stream. Retries transient failures for `retry_time`.
    pub(super) async fn open(
        settings: &ClusterSettings,
        login: &Arc<NatsLogin>,
        retry_time: Duration,
    ) -> Result<Self, OpenFailure> {
        let started = Instant::now();
        loop {
            match Self::try_open(settings, login).await {
                Err(OpenFailure::Transient(_)) if started.elapsed() < retry_time => sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    async fn try_open(settings: &ClusterSettings, login: &Arc<NatsLogin>) -> Result<Self, OpenFailure> {
        let limits = Arc::new(PayloadLimits::probe_from_server(settings, login).await);
        let connections = watch::Sender::new(());
        let client = connect(settings, Arc::clone(login), Arc::clone(&limits), connections.clone()).await?;

        let mut jetstream = match &settings.domain {
            Some(domain) => jetstream::with_domain(client.clone(), domain),
            None => jetstream::new(client.clone()),
        };
        jetstream.set_timeout(REQUEST_TIMEOUT);

        let server = client.server_info();
        // A leaf node does not report whether the JetStream of another domain is clustered.
        let is_remote = settings.domain.is_some() && settings.domain != server.domain;
        let replicas = if server.cluster.is_some() || is_remote { 3 } else { 1 };
        let config =
            stream_config::config_from_settings(settings, &stream_config::default_config(&settings.name, replicas));

        let mut this = Self {
            client,
            jetstream,
            config,
            domain: settings.domain.clone(),
            limits,
            connections,
            removal: Mutex::default(),
            capacity: Mutex::default(),
            was_full: AtomicBool::new(false),
            is_replicated: AtomicBool::new(false),
            request_times: Mutex::default(),
            subject_list_failure: Mutex::default(),
        };

        let least = RECORDS_PER_STREAM_MIN * this.payload_bytes_max();
        if settings.stream_bytes.is_some_and(|bytes| bytes < least) {
            return Err(OpenFailure::Permanent(format!(
                "AEP_CLUSTER_BYTES must be at least {least} bytes, which is four times the max_payload of NATS"
            )));
        }

        let found = this.find_or_create(settings).await?;
        let is_clustered = found.cluster.is_some_and(|cluster| cluster.name.is_some()) && replicas > 1;
        if is_clustered && !this.is_replicated() && settings.replicas.is_none() {
            tracing::warn!(
                "the NATS stream {} has only one replica although NATS is clustered, so the failure of one NATS server \
                 stops all relays; edit the stream to have 3 replicas, or set AEP_CLUSTER_REPLICAS=1 to accept this",
                this.config.name
            );
        }

        if let Some(id) = &settings.relay_id {
            this.reserve_relay_id(&settings.name, id).await?;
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

    /// Adopts an existing stream's values for the settings that are unset, or else creates the stream.
    async fn find_or_create(&mut self, settings: &ClusterSettings) -> Result<stream::Info, OpenFailure> {
        let mut existing = self.fetch_info_if_exists().await?;
        let account = self.jetstream.request::<_, _, AccountInfo>("INFO", &()).await;
        let account = account.inspect_err(|error| {
            tracing::warn!(%error, "cannot check the NATS account's limits; allow publishing to $JS.API.INFO");
        });

        loop {
            if let Some(found) = &existing {
                self.config = stream_config::config_from_settings(settings, &found.config);
                stream_config::check_config_matches(&found.config, &self.config).map_err(OpenFailure::Permanent)?;
            }

            if let Ok(account) = &account {
                let checked = account.check_stream_fits(
                    &self.config,
                    self.payload_bytes_max(),
                    self.client.is_server_compatible(2, 10, 0),
                );
                checked.map_err(OpenFailure::Permanent)?;
            }

            if let Some(found) = existing {
                return Ok(found);
            }
            match self.create().await {
                Ok(created) => existing = Some(created),
                Err((Some(ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED), _))
                    if settings.replicas.is_none() && self.config.num_replicas > 1 =>
                {
                    self.config.num_replicas = 1;
                }
                Err((_, failure)) => return Err(failure),
            }
        }
    }

    /// Keeps the limit on a record's size current, for as long as the relay runs.
    pub(super) async fn track_payload_limit(&self, settings: &ClusterSettings, login: &NatsLogin) {
        loop {
            let before = self.event_bytes_max();
            self.limits.stale.notified().await;
            self.limits.probe_again_if_reconnected(settings, login, self.payload_bytes_max()).await;
            let _repeated_after_the_next_failed_write = self.fetch_info_if_exists().await;
            if self.event_bytes_max() != before {
                tracing::warn!("the limits in NATS have changed: one event may have {} bytes", self.event_bytes_max());
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Fails if a running relay responds to requests for `id`. Otherwise this relay responds to them from now on. A
    /// crashed relay does not respond, so its replacement can reuse the id at once.
    async fn reserve_relay_id(&self, cluster: &str, id: &str) -> Result<(), OpenFailure> {
        let client = self.client.clone();
        let subject = format!("aep.{cluster}.relay.{id}");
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

    /// Returns the subject of a JetStream operation on the stream.
    fn api_subject(&self, operation: &str) -> String {
        match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.{operation}.{}", self.config.name),
            None => format!("$JS.API.{operation}.{}", self.config.name),
        }
    }

    /// Returns the connection, for messages between relays that NATS does not store.
    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns whether NATS has ever reported several replicas to this relay. An operator can add them at any time.
    pub(super) fn is_replicated(&self) -> bool {
        self.is_replicated.load(Ordering::Relaxed)
    }

    /// Returns the stream's configuration and state. Creates the stream if it does not exist.
    pub(super) async fn ensure_exists(&self) -> Result<stream::Info, OpenFailure> {
        match self.fetch_info_if_exists().await? {
            Some(found) => Ok(found),
            None => self.create().await.map_err(|(_, failure)| failure),
        }
    }

    /// Returns the shortest recent round trip to the stream's leader.
    pub(super) fn round_trip_time(&self) -> Duration {
        lock(&self.request_times).iter().flatten().min().copied().unwrap_or_default()
    }

    fn record_request_time(&self, time: Duration) {
        let mut times = lock(&self.request_times);
        times.rotate_right(1);
        times[0] = Some(time);
    }

    async fn fetch_info_if_exists(&self) -> Result<Option<stream::Info>, OpenFailure> {
        let started = Instant::now();
        let reply = self.jetstream.get_stream(&self.config.name).await;
        self.record_request_time(started.elapsed());

        match reply {
            Ok(stream) => Ok(Some(self.store_limits_and_return_info(&stream))),
            Err(error) => match error.kind() {
                GetStreamErrorKind::JetStream(error) if error.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(None),
                GetStreamErrorKind::JetStream(error) => Err(self.describe_open_error(&error, Some(error.error_code()))),
                _ => Err(self.describe_open_error(&error, None)),
            },
        }
    }

    async fn create(&self) -> Result<stream::Info, (Option<ErrorCode>, OpenFailure)> {
        let created = self.jetstream.create_stream(self.config.clone()).await;
        created.map(|stream| self.store_limits_and_return_info(&stream)).map_err(|error| match error.kind() {
            CreateStreamErrorKind::JetStream(error) => {
                (Some(error.error_code()), self.describe_open_error(&error, Some(error.error_code())))
            }
            _ => (None, self.describe_open_error(&error, None)),
        })
    }

    fn store_limits_and_return_info(&self, stream: &stream::Stream) -> stream::Info {
        let info = stream.cached_info();
        self.limits.apply_stream_config(&info.config);

        // A stream with one replica has a second one while it moves to another server.
        let has_followers = info.cluster.as_ref().is_some_and(|cluster| !cluster.replicas.is_empty());
        self.is_replicated.fetch_or(info.config.num_replicas > 1 || has_followers, Ordering::Relaxed);

        let removal = self.infer_removal(info);
        self.was_full.fetch_or(removal.is_for_size, Ordering::Relaxed);
        *lock(&self.removal) = removal;
        *lock(&self.capacity) = capacity::stream_capacity(info, self.stored_record_bytes_max(), removal.is_for_size);
        info.clone()
    }

    /// Infers why a stream lacks its oldest records, which NATS does not report. It is full if a record may not fit.
    fn infer_removal(&self, stream::Info { config, state, .. }: &stream::Info) -> StoreRemoval {
        let exceeds = |amount: u64, limit: i64| limit > 0 && amount > limit.unsigned_abs();
        let record_bytes = self.stored_record_bytes_max();
        let is_for_size =
            exceeds(state.bytes + record_bytes, config.max_bytes) || exceeds(state.messages + 1, config.max_messages);

        let first_ms = u64::try_from(state.first_timestamp.unix_timestamp()).unwrap_or(0) * 1000;
        let age_ms = if config.max_age.is_zero() { u64::MAX } else { whole_ms(config.max_age) };
        StoreRemoval { is_for_size, aged_out_ms: first_ms.saturating_add(age_ms) }
    }

    fn stored_record_bytes_max(&self) -> u64 {
        (self.payload_bytes_max() + OVERHEAD_BYTES) as u64
    }

    /// Returns the stream's limits and usage when NATS last described it.
    pub(super) fn capacity(&self) -> StoreCapacity {
        *lock(&self.capacity)
    }

    /// Returns whether the stream was full when NATS last described it.
    pub(super) fn is_full(&self) -> bool {
        lock(&self.removal).is_for_size
    }

    /// Records that another relay has found the stream full.
    pub(super) fn mark_as_having_been_full(&self) {
        self.was_full.store(true, Ordering::Relaxed);
    }

    /// Returns why NATS has removed records since the last call. A purge does not hide that the stream was full before.
    pub(super) fn take_removal(&self) -> StoreRemoval {
        let latest = *lock(&self.removal);
        StoreRemoval { is_for_size: self.was_full.swap(latest.is_for_size, Ordering::Relaxed), ..latest }
    }

    fn describe_open_error(&self, error: &dyn Display, code: Option<ErrorCode>) -> OpenFailure {
        use OpenFailure::{Permanent, Transient};
        let stream::Config { name, max_bytes, num_replicas, .. } = &self.config;
        let failed = |advice: &str| format!("cannot open the NATS stream {name}: {error}{advice}");
        let disabled = || {
            Permanent(
                "JetStream is disabled; start nats-server with -js, and enable JetStream for the relay's account. If \
                 JetStream runs behind a leaf node, set AEP_CLUSTER_DOMAIN"
                    .to_owned(),
            )
        };
        let replicas = || failed(&format!("; check that NATS allows {num_replicas} replicas (AEP_CLUSTER_REPLICAS)"));

        match code {
            Some(ErrorCode::JETSTREAM_NOT_ENABLED | ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT) => disabled(),
            None if self.domain.is_some() => Transient(failed("; check AEP_CLUSTER_DOMAIN and the user's permissions")),
            None if !self.client.server_info().jetstream => disabled(),
            None => Transient(failed("; check that JetStream has a leader and that the user may use $JS.API")),
            Some(
                ErrorCode::STORAGE_RESOURCES_EXCEEDED
                | ErrorCode::MEMORY_RESOURCES_EXCEEDED
                | ErrorCode::ACCOUNT_RESOURCES_EXCEEDED
                | ErrorCode::STREAM_MAX_STREAM_BYTES_EXCEEDED,
            ) => Permanent(format!(
                "NATS has too little storage for a stream of {max_bytes} bytes ({error}); lower AEP_CLUSTER_BYTES or \
                 raise the JetStream limits"
            )),
            Some(ErrorCode::MAXIMUM_STREAMS_LIMIT) => Permanent(failed("; raise the account's max_streams")),
            Some(ErrorCode::STREAM_SUBJECT_OVERLAP) => Permanent(failed("; choose another AEP_CLUSTER_NAME")),
            Some(ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED | ErrorCode::NO_LIMITS) => Permanent(replicas()),
            Some(ErrorCode::CLUSTER_NO_PEERS | ErrorCode::INSUFFICIENT_RESOURCES) => {
                Transient(replicas() + ", each with room for AEP_CLUSTER_BYTES")
            }
            Some(_) => Transient(failed("")),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.client.connection_state() == async_nats::connection::State::Connected
    }

    /// Returns the size of the largest record that NATS accepts.
    pub(super) fn payload_bytes_max(&self) -> usize {
        self.client.max_payload().min(self.limits.bytes_max())
    }

    /// Returns the size of the largest event that fits in a record.
    pub(super) fn event_bytes_max(&self) -> usize {
        self.payload_bytes_max().saturating_sub(OVERHEAD_BYTES)
    }

    /// Returns the maximum total size of a record's lines.
    pub(super) fn record_content_bytes_max(&self) -> usize {
        self.payload_bytes_max().saturating_sub(HEAD_BYTES_MAX)
    }

    /// Sends a record without asking for an acknowledgement. Returns `false` if the connection cannot take it now.
    pub(super) fn try_publish_without_ack(&self, subject: String, payload: Bytes) -> bool {
        let fits = payload.len() <= self.payload_bytes_max();
        let publish = tokio::task::unconstrained(self.client.publish(subject, payload));
        fits && self.is_connected() && publish.now_or_never().is_some_and(|result| result.is_ok())
    }

    /// Stores a record and returns its sequence number. After an error, the record may still be stored.
    pub(super) async fn append(&self, subject: String, payload: Bytes) -> Result<u64, String> {
        if !self.is_connected() {
            return Err("not connected to NATS".to_owned());
        }
        let sent = self.jetstream.publish(subject, payload).await.map_err(error_text)?;
        // The stream may have refused the record because its limits were edited.
        Ok(sent.await.inspect_err(|_| self.limits.stale.notify_one()).map_err(error_text)?.sequence)
    }

    /// Returns the sequence number of the oldest record that NATS has not discarded.
    pub(super) async fn first_sequence(&self) -> Result<u64, String> {
        Ok(self.fetch_info_if_exists().await?.ok_or("the stream has been deleted")?.state.first_sequence)
    }
}

async fn connect(
    settings: &ClusterSettings,
    login: Arc<NatsLogin>,
    limits: Arc<PayloadLimits>,
    connections: watch::Sender<()>,
) -> Result<Client, OpenFailure> {
    let log_in = move |nonce: Vec<u8>| std::future::ready(login.auth_for_nonce(&nonce).map_err(AuthError::new));
    // Frequent pings detect a frozen server in time to move to another before publishers time out.
    let mut options = ConnectOptions::with_auth_callback(log_in)
        .name(settings.relay_id.as_deref().unwrap_or("aep-relay"))
        .ping_interval(Duration::from_secs(1))
        .connection_timeout(REQUEST_TIMEOUT)
        .request_timeout(Some(REQUEST_TIMEOUT))
        .reconnect_delay_callback(|attempts| if attempts <= 1 { Duration::ZERO } else { RETRY_DELAY })
        .require_tls(settings.requires_tls())
        .event_callback(connection_event_callback(limits, connections));
    options = tls::add_tls_files(options, settings);
    if settings.is_handshake_first {
        options = options.tls_first();
    }

    options.connect(&settings.urls).await.map_err(|error| {
        let failed = format!("cannot connect to NATS at {}: {error}", settings.urls.join(","));
        if let Some(problem) = tls::find_file_problem(&failed) {
            return OpenFailure::Permanent(problem.to_owned());
        }

        match error.kind() {
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                OpenFailure::Permanent(format!(
                    "{failed}; check the credentials in AEP_CLUSTER_USER and AEP_CLUSTER_PASSWORD, or AEP_CLUSTER_CREDS"
                ))
            }
            _ if failed.contains("CaUsedAsEndEntity") => {
                OpenFailure::Permanent(format!("{failed}; {}", crate::ops::tls::CA_AS_SERVER_ADVICE))
            }
            kind if kind == ConnectErrorKind::Tls || failed.to_lowercase().contains("certificate") => {
                OpenFailure::Permanent(format!(
                    "{failed}; check AEP_CLUSTER_CA, and AEP_CLUSTER_CERT and AEP_CLUSTER_KEY if NATS verifies clients"
                ))
            }
            _ if settings.requires_tls() => OpenFailure::Transient(format!(
                "{failed}; check AEP_CLUSTER_URL and that nats-server is running, and that AEP_CLUSTER_CERT and \
                 AEP_CLUSTER_HANDSHAKE_FIRST match its TLS settings"
            )),
            _ => OpenFailure::Transient(format!("{failed}; check AEP_CLUSTER_URL and that nats-server is running")),
        }
    })
}

/// Returns a callback that passes every event to `limits`, reports connections, and logs errors without repeats.
fn connection_event_callback(
    limits: Arc<PayloadLimits>,
    connections: watch::Sender<()>,
) -> impl Fn(async_nats::Event) -> std::future::Ready<()> + Send + Sync + 'static {
    let last = std::sync::Mutex::new(String::new());
    move |event| {
        limits.on_connection_event(&event);
        if event == async_nats::Event::Connected {
            connections.send_replace(());
        }

        let message = event.to_string();
        let is_new = last.lock().is_ok_and(|mut last| std::mem::replace(&mut *last, message.clone()) != message);
        if is_new && !matches!(event, async_nats::Event::Connected | async_nats::Event::Closed) {
            tracing::warn!("NATS connection: {message}");
        }
        std::future::ready(())
    }
}

fn error_text(error: impl Display) -> String {
    error.to_string()
}
