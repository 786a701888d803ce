//! The cluster's settings: their table rows and how they are read.

use std::fmt;
use std::time::Duration;

use super::{BYTES_MAX, DURATION_OR_ZERO_RANGE, SettingKind, SettingRow, ValueType};
use crate::ops::config::setting::{ConfigError, Settings};
use crate::ops::config::token;
use crate::ops::relay_url::has_invalid_port;
use crate::ops::renewable_credential_file::RenewableFile;

pub(in crate::ops::config) const CLUSTER: &str = "Cluster";

const URL_ACCEPTED: &str = "nats://HOST[:PORT] or tls://HOST[:PORT], with a port of up to 65535, or several separated by \
                            commas; put credentials in AEP_CLUSTER_USER and AEP_CLUSTER_PASSWORD";
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

const fn setting_row(flag: &'static str, value: ValueType, default: &'static str, help: &'static str) -> SettingRow {
    SettingRow {
        flag,
        heading: CLUSTER,
        help,
        default: Some(default),
        reloadable: false,
        kind: SettingKind::Custom(value),
    }
}

pub(super) const CLUSTER_ROWS: &[SettingRow] = &[
    setting_row(
        "cluster-url",
        ValueType::UrlList,
        "default: no cluster",
        "Comma-separated NATS servers through which relays share events: nats://host:port or tls://host:port",
    ),
    setting_row(
        "cluster-name",
        ValueType::Text("NAME"),
        "default aep",
        "Relays with the same cluster name share the NATS stream AEP_<name>",
    ),
    setting_row(
        "relay-id",
        ValueType::Text("NAME"),
        "default: random",
        "This relay's name in the cluster. Startup fails if a running relay has the same name",
    ),
    setting_row(
        "cluster-domain",
        ValueType::Text("NAME"),
        "default: none",
        "JetStream domain that holds the stream. Set it when connecting through a leaf node",
    ),
    setting_row(
        "cluster-wait",
        ValueType::Switch,
        "default off",
        "If NATS is unreachable at startup, answer 503 until it is reachable, instead of exiting",
    ),
    setting_row("cluster-user", ValueType::Text("NAME"), "default: none", "NATS user name"),
    setting_row(
        "cluster-password-file",
        ValueType::Path,
        "default: none",
        "File with the NATS password, instead of AEP_CLUSTER_PASSWORD. Without --cluster-user, it is sent as a NATS \
         token",
    ),
    setting_row(
        "cluster-creds",
        ValueType::Path,
        "default: none",
        "NATS credentials file with a user JWT and NKey seed, or only a seed",
    ),
    setting_row(
        "cluster-ca",
        ValueType::Path,
        "default: the system's CAs",
        "PEM file with the CAs to trust for NATS. Setting it makes TLS mandatory",
    ),
    setting_row(
        "cluster-cert",
        ValueType::Path,
        "default: none",
        "PEM file with the TLS client certificate for NATS. Setting it makes TLS mandatory",
    ),
    setting_row("cluster-key", ValueType::Path, "default: none", "PEM file with the private key of --cluster-cert"),
    setting_row(
        "cluster-handshake-first",
        ValueType::Switch,
        "default off",
        "Begin TLS before the greeting of NATS, for a server with handshake_first",
    ),
    setting_row(
        "cluster-replicas",
        ValueType::Count,
        "default: 3 if NATS is clustered, otherwise 1",
        "Number of NATS servers that keep a copy of the cluster's events",
    ),
    setting_row(
        "cluster-storage",
        ValueType::Text("KIND"),
        "default file",
        "Where NATS keeps the cluster's events: file or memory",
    ),
    setting_row(
        "cluster-bytes",
        ValueType::Bytes,
        "default 4GiB",
        "Maximum size of the NATS stream, at least four times the max_payload of NATS. Above it, the oldest events \
         are discarded. Unset size, age, storage and replicas follow an existing stream",
    ),
    setting_row("cluster-age", ValueType::Seconds, "default 86400", "How long NATS keeps the cluster's events"),
    setting_row(
        "cluster-publish-time",
        ValueType::Seconds,
        "default 10",
        "How long to wait for NATS at startup, and before answering requests with 503",
    ),
    SettingRow {
        flag: "cluster-publish-bytes",
        heading: CLUSTER,
        help: "Memory for events waiting to be stored in NATS. Above half, high-volume publishers wait. At the limit, \
               all publishers wait",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory {
            field: |limits| &mut limits.cluster_publish_bytes_max,
            min: |_, _| 1 << 20,
            why: "",
        },
    },
    setting_row(
        "cluster-isolation-time",
        ValueType::Seconds,
        "default 15",
        "Close all SSE and WebSocket connections when this relay lags this far behind NATS; 0 keeps them open",
    ),
    SettingRow {
        flag: "cluster-cold-bytes",
        heading: CLUSTER,
        help: "Memory for old events loaded from NATS and for the session index, which may use a third",
        default: None,
        reloadable: false,
        kind: SettingKind::Memory { field: |limits| &mut limits.cluster_cold_bytes_max, min: |_, _| 3 << 20, why: "" },
    },
];

/// A NATS password or token. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct NatsPassword(pub(crate) String);

impl fmt::Debug for NatsPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NatsPassword")
    }
}

/// The resolved settings. [`CLUSTER_ROWS`] describes each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterSettings {
    pub(crate) urls: Vec<String>,
    pub(crate) name: String,
    pub(crate) relay_id: Option<String>,
    pub(crate) domain: Option<String>,
    pub(crate) waits: bool,
    pub(crate) user: Option<String>,
    /// The password as it was when the settings were read.
    pub(crate) password: Option<NatsPassword>,
    pub(crate) password_file: Option<RenewableFile>,
    pub(crate) creds: Option<RenewableFile>,
    pub(crate) ca: Option<RenewableFile>,
    /// The certificate chain and its private key.
    pub(crate) client_certificate: Option<(RenewableFile, RenewableFile)>,
    pub(crate) is_handshake_first: bool,
    /// `None` keeps an existing stream's value, as it does for `in_memory`, `stream_bytes` and `age`.
    pub(crate) replicas: Option<usize>,
    pub(crate) in_memory: Option<bool>,
    pub(crate) stream_bytes: Option<usize>,
    pub(crate) age: Option<Duration>,
    pub(crate) publish_time: Duration,
    pub(crate) isolation_time: Duration,
}

impl ClusterSettings {
    #[cfg(feature = "cluster")]
    pub(crate) fn requires_tls(&self) -> bool {
        self.ca.is_some()
            || self.client_certificate.is_some()
            || self.is_handshake_first
            || self.urls.iter().any(|url| url.starts_with("tls:"))
    }

    /// Returns the settings without a password that came from a file, because the relay rereads that file on reconnect.
    pub(in crate::ops::config) fn without_file_password(&self) -> Self {
        let mut settings = self.clone();
        if settings.password_file.is_some() {
            settings.password = None;
        }
        settings
    }
}

/// Reads the settings. Returns `None` if no cluster is configured.
pub(in crate::ops::config) fn resolve_cluster_settings(
    settings: &Settings<'_>,
) -> Result<Option<ClusterSettings>, ConfigError> {
    let name = |flag| {
        settings.parse_setting_with(flag, "1 to 63 letters, digits, hyphens or underscores", |text| {
            (text.len() < 64 && is_alphanumeric_or_given_punctuation(text, b"-_")).then(|| text.to_owned())
        })
    };
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let (password, _) =
        token::read_secret(settings, "AEP_CLUSTER_PASSWORD", "cluster-password-file", "a password", text)?;
    let is_set = |flag| settings.find_by_precedence(flag).is_some();

    let resolved = ClusterSettings {
        urls: resolve_urls(settings)?,
        name: name("cluster-name")?.unwrap_or_else(|| "aep".to_owned()),
        relay_id: name("relay-id")?,
        user: settings.parse_setting_with("cluster-user", "a user name", text)?,
        password: password.map(NatsPassword),
        password_file: token::secret_file(settings, "AEP_CLUSTER_PASSWORD", "cluster-password-file")?,
        creds: settings.read_path("cluster-creds")?.map(RenewableFile::new),
        ca: settings.read_path("cluster-ca")?.map(RenewableFile::new),
        client_certificate: resolve_client_certificate(settings)?,
        is_handshake_first: settings.read_switch("cluster-handshake-first", false)?,
        domain: name("cluster-domain")?,
        waits: settings.read_switch("cluster-wait", false)?,
        replicas: Some(settings.read_count("cluster-replicas", 0, 1..=5)?).filter(|count| *count > 0),
        in_memory: is_set("cluster-storage").then_some(settings.read_binary_choice(
            "cluster-storage",
            "file",
            "memory",
        )?),
        stream_bytes: is_set("cluster-bytes").then_some(settings.read_size(
            "cluster-bytes",
            0,
            4 << 20..=BYTES_MAX,
            "",
        )?),
        age: is_set("cluster-age").then_some(settings.read_duration("cluster-age", DAY, [60 * SECOND, 3650 * DAY])?),
        publish_time: settings.read_duration("cluster-publish-time", 10 * SECOND, [SECOND, DAY])?,
        isolation_time: settings.read_duration("cluster-isolation-time", 15 * SECOND, DURATION_OR_ZERO_RANGE)?,
    };
    Ok(Some(resolved).filter(|resolved| !resolved.urls.is_empty()))
}

fn resolve_client_certificate(settings: &Settings<'_>) -> Result<Option<(RenewableFile, RenewableFile)>, ConfigError> {
    match (settings.read_path("cluster-cert")?, settings.read_path("cluster-key")?) {
        (Some(cert), Some(key)) => Ok(Some((RenewableFile::new(cert), RenewableFile::new(key)))),
        (None, None) => Ok(None),
        _ if settings.find_by_precedence("cluster-url").is_none() => Ok(None),
        _ => Err(ConfigError::new(
            "a client certificate for NATS needs both AEP_CLUSTER_CERT and AEP_CLUSTER_KEY".to_owned(),
        )),
    }
}

fn resolve_urls(settings: &Settings<'_>) -> Result<Vec<String>, ConfigError> {
    let Some(setting) = settings.find_by_precedence("cluster-url") else { return Ok(Vec::new()) };
    let name = &setting.name;
    if !cfg!(feature = "cluster") {
        return Err(ConfigError::new(format!("{name} is set, but this binary was built without the cluster feature")));
    }
    if let Some(snapshot) = settings.find_by_precedence("snapshot") {
        return Err(ConfigError::new(format!(
            "{name} and {0} cannot be combined, because a cluster keeps its events in NATS instead of a snapshot file; \
             unset {0} (under systemd, add the line Environment=AEP_SNAPSHOT= to the service)",
            snapshot.name
        )));
    }
    let parse = |url: &str| {
        let url = url.trim().trim_end_matches('/').to_ascii_lowercase();
        let host = url.strip_prefix("nats://").or_else(|| url.strip_prefix("tls://"))?;
        (is_alphanumeric_or_given_punctuation(host, b"-_.:[]") && !has_invalid_port(host)).then_some(url)
    };
    // The error omits the value, which may contain a password.
    let urls: Option<_> = setting.value.split(',').map(parse).collect();
    urls.ok_or_else(|| ConfigError::invalid_secret(name, "is invalid", URL_ACCEPTED))
}

fn is_alphanumeric_or_given_punctuation(text: &str, punctuation: &[u8]) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}
