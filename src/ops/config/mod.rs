//! Resolves flags, environment variables and the configuration file into a [`Config`].
//!
//! A flag overrides a variable, and a variable overrides the file. An empty variable counts as unset. `table/mod.rs`
//! defines the settings, `setting/mod.rs` reads one of them, and `reload.rs` compares a new configuration with the
//! running one. `cli/` parses the command line into [`Flags`].
//!
//! A [`Config`] satisfies every relation between limits that `limits/mod.rs` states. A value that breaks one is refused
//! with exit status 2, never adjusted. Errors never contain a secret.

mod admin_listener;
mod database_url;
mod embedded;
mod failover;
mod file;
mod flags;
mod memory_budget;
mod reload;
mod setting;
mod setting_scope;
mod settings_listing;
mod table;
#[cfg(feature = "client")]
pub(crate) mod target_url;
mod token;
pub(crate) mod unit_warnings;
mod unknown_variables;
pub(crate) mod watched_files;

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use admin_listener::AdminSettings;
pub(crate) use database_url::DatabaseUrl;
pub(crate) use embedded::EmbeddedSettings;
pub(crate) use flags::Flags;
pub(crate) use reload::ReloadError;
#[cfg(feature = "client")]
pub(crate) use setting::value::parse_switch;
pub use setting::value::{parse_bytes, parse_duration};
pub(crate) use setting::{ConfigError, Settings, Source, without_url_secrets};
pub(crate) use setting_scope::SettingScope;
pub(crate) use settings_listing::ListedSetting;
pub(crate) use table::cluster::ClusterSettings;
#[cfg(feature = "client")]
pub(crate) use table::example_file;
pub(crate) use table::{SettingRow, ValueType, all_setting_rows};

use crate::base::listen_address::{ListenAddress, UNIX, unix_path};
use crate::limits::{Limits, MemoryBudget};
use crate::ops::allowed_hosts::Hosts;
use crate::ops::auth::Token;
use crate::ops::auth_settings::{AuthSettings, ClientLimits};
use crate::ops::cells::Cell;
use crate::ops::log::{self, LogFormat};
use crate::ops::machine_resources::Machine;
use crate::ops::origins::{Origins, is_origin};
use crate::ops::tls::{TlsIdentity, TlsSettings};
use failover::{FailoverSettings, SESSION_DATABASE};
use memory_budget::BudgetedLimits;
use setting::Setting;
use table::history::{HISTORY, HistorySettings};
use table::{DEVICES, SESSIONS};
use unknown_variables::UnknownVariables;
use watched_files::{FileReader, LoadedFiles};

pub(crate) const PORT_DEFAULT: u16 = 8787;
/// The relay warns if the descriptor limit allows fewer connections.
const FEW_CONNECTIONS: usize = 1000;
const UNUSED_HISTORY: &str = "--data-dir has a history.db, which this relay does not serve, expire or erase without \
                              --history; keep --data-dir, so that the history can report the events that it misses";

/// Looks up an environment variable.
pub(crate) type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<OsString>;
/// Reads the settings that a subcommand's own arguments depend on.
type SettingsReader<'a> = &'a mut dyn FnMut(&Settings<'_>) -> Result<(), ConfigError>;

const PUSH_URL_ACCEPTED: &str =
    "http://HOST[:PORT] or https://HOST[:PORT], in lower case, without a path or the default port";

/// The resolved configuration.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// The flags, which a reload starts from.
    flags: Flags,
    /// The file from which a client command's token was read.
    #[cfg(feature = "client")]
    pub(crate) client_token_file: Option<PathBuf>,
    /// The address to listen on.
    pub host: Host,
    /// The port to listen on; 0 picks a free one.
    pub port: u16,
    /// A Unix socket to listen on instead.
    pub socket: Option<PathBuf>,
    /// The token that grants full access.
    pub token: Option<Token>,
    /// The number of event-loop threads.
    pub cores: usize,
    /// Origins that browsers may use the relay from.
    pub(crate) origins: Origins,
    /// The `Host` headers that `AEP_HOSTS` allows, including the listen address.
    pub hosts: Option<Hosts>,
    /// `host` as it was written, which can be a name.
    pub(crate) host_name: String,
    /// Whether `require-token` is explicitly off, which lets the relay serve the network without authentication.
    pub(crate) allows_open_network: bool,
    /// Whether `GET /metrics` is served.
    pub metrics: bool,
    /// Whether browsers get the watch page.
    pub page: bool,
    /// The directory for databases.
    pub data_dir: PathBuf,
    /// The PostgreSQL database, if one is used.
    pub(crate) database_url: Option<DatabaseUrl>,
    /// The file that lists the allowed device protocol versions.
    pub(crate) device_policy: Option<PathBuf>,
    /// Whether the session transport accepts events of any type.
    pub(crate) any_session_type: bool,
    /// The URL of the push notification server.
    pub(crate) push_url: Option<String>,
    /// The APNs topic of push notifications: the iOS app's bundle id.
    pub(crate) push_topic: Option<String>,
    /// The file that keeps the replay buffers across a restart.
    pub(crate) snapshot: Option<PathBuf>,
    /// The admin listener, if enabled.
    pub(crate) admin: Option<AdminSettings>,
    /// The admin token. Without one, the admin listener is read-only.
    pub(crate) admin_token: Option<Token>,
    /// The token that reads only `/metrics`, on either listener.
    pub(crate) metrics_token: Option<Token>,
    /// The log filter.
    pub log: String,
    /// The log format.
    pub(crate) log_format: LogFormat,
    /// The resource limits.
    pub limits: Limits,
    /// The Unix socket on which the process takes reload requests.
    pub(crate) reload_socket: Option<PathBuf>,
    pub(crate) cluster: Option<ClusterSettings>,
    pub(crate) history: Option<HistorySettings>,
    pub(crate) cell: Option<Arc<Cell>>,
    /// The map before the last reload. It is kept until the next one, so that no core spends its time freeing it.
    _previous_cell: Option<Arc<Cell>>,
    pub(crate) failover: FailoverSettings,
    pub(crate) tls: TlsSettings,
    /// The `[auth]` table. Even an empty one turns authentication on.
    pub(crate) auth: Option<AuthSettings>,
    pub(crate) clients: ClientLimits,
    /// Whether to use io_uring; `None` for `auto`.
    pub(crate) io_uring: Option<bool>,
    /// Whether to send large broadcasts with `sendfile`; `None` for `auto`.
    pub(crate) sendfile: Option<bool>,
    listed: Vec<ListedSetting>,
    files: LoadedFiles,
    /// The memory budget, in bytes.
    memory: usize,
    /// Whether defaults were reduced to fit `memory`.
    is_scaled: bool,
    /// The most replay memory that any release has had with these settings, and so may have saved in a snapshot.
    pub(crate) snapshot_bytes_max: usize,
    pub(crate) machine: Machine,
    unknown: UnknownVariables,
    /// Warnings about values that probably do not mean what the user intended.
    pub(crate) value_warnings: Vec<String>,
    /// An embedded relay's settings, whose secrets a reload reads again.
    embedded: Option<EmbeddedSettings>,
}

/// A bind address: an IP address or `localhost`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    /// An IP address.
    Address(IpAddr),
    /// `localhost`: 127.0.0.1.
    Localhost,
}

impl Host {
    const DEFAULT: Self = Self::Address(IpAddr::V4(Ipv4Addr::LOCALHOST));
    const ACCEPTED: &'static str = "an IPv4 or IPv6 address, or a host name that resolves";

    fn parse(text: &str) -> Option<Self> {
        if text.eq_ignore_ascii_case("localhost") {
            return Some(Self::Localhost);
        }
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let address = match bare {
            Some(bare) => bare.parse().ok().map(IpAddr::V6),
            None => text.parse().ok().or_else(|| Self::resolve_name(text)),
        };
        // Treat `::ffff:127.0.0.1` as 127.0.0.1.
        address.map(|address| Self::Address(address.to_canonical()))
    }

    /// Resolves a host name, preferring IPv4.
    fn resolve_name(name: &str) -> Option<IpAddr> {
        // The resolver also reads numbers: a mistyped `0` or `0x0` would listen on every interface.
        let is_number = name.split('.').all(|label| {
            label.bytes().all(|byte| byte.is_ascii_digit()) || label.to_ascii_lowercase().starts_with("0x")
        });
        if is_number || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
            return None;
        }
        (name, 0).to_socket_addrs().ok()?.map(|address| address.ip()).min_by_key(IpAddr::is_ipv6)
    }

    /// Returns the address to bind.
    #[must_use]
    pub(crate) fn ip(self) -> IpAddr {
        match self {
            Self::Address(ip) => ip,
            Self::Localhost => IpAddr::V4(Ipv4Addr::LOCALHOST),
        }
    }
}

/// Brackets an IPv6 address, as in a URL.
impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(IpAddr::V6(v6)) => write!(f, "[{v6}]"),
            Self::Address(IpAddr::V4(v4)) => v4.fmt(f),
            Self::Localhost => f.write_str("localhost"),
        }
    }
}

impl Config {
    /// Resolves `flags` with the process's environment.
    ///
    /// # Errors
    /// A setting is invalid.
    pub(crate) fn from_process(flags: &Flags, read_more: SettingsReader<'_>) -> Result<Self, ConfigError> {
        let machine = Machine::raise_limit_and_detect();
        let config = Self::resolve_with_reader(flags, &|name| std::env::var_os(name), machine, read_more)?;
        Ok(Self { unknown: Self::unknown_variables(), ..config })
    }

    /// Reloads the configuration, blocking while it reads files. Also returns the names of the changed settings.
    ///
    /// # Errors
    /// A setting is invalid, or needs a restart.
    pub(crate) fn reload(&self) -> Result<(Self, Vec<&'static str>), ReloadError> {
        let (config, changed) = match &self.embedded {
            Some(given) => self.resolve_reload(&self.flags, &|name| given.secret(name))?,
            None => self.resolve_reload(&self.flags, &|name| std::env::var_os(name))?,
        };
        Ok((Self { unknown: self.unknown.clone(), embedded: self.embedded.clone(), ..config }, changed))
    }

    fn unknown_variables() -> UnknownVariables {
        let given = std::env::vars_os().filter(|(_, value)| !value.is_empty());
        UnknownVariables::from_names(given.map(|(name, _)| name.to_string_lossy().into_owned()))
    }

    /// Resolves `flags`, with `variable` as the environment.
    ///
    /// The last of a repeated flag counts. `~` in a path means `$HOME`, unless that path exists under `./~`.
    ///
    /// Configuration and secret files can be UTF-8 or UTF-16, with a byte order mark, CRLF line endings or trailing
    /// blank lines. The configuration file has at most 1 MiB, and no duplicate keys. A missing or empty token file is
    /// an error.
    ///
    /// # Errors
    /// The first invalid setting.
    pub(crate) fn resolve(flags: &Flags, variable: EnvLookup<'_>, machine: Machine) -> Result<Self, ConfigError> {
        Self::resolve_with_reader(flags, variable, machine, &mut |_| Ok(()))
    }

    /// Resolves like [`Self::resolve`], and passes the settings to `read_more`, so that each file is read only once.
    pub(crate) fn resolve_with_reader(
        flags: &Flags,
        variable: EnvLookup<'_>,
        machine: Machine,
        read_more: SettingsReader<'_>,
    ) -> Result<Self, ConfigError> {
        Self::resolve_with_running_values(flags, variable, machine, HashMap::new(), &LoadedFiles::default(), read_more)
    }

    /// Resolves the settings. The values in `running` replace the defaults of their settings.
    fn resolve_with_running_values(
        flags: &Flags,
        variable: EnvLookup<'_>,
        machine: Machine,
        running: HashMap<&'static str, Setting>,
        earlier_files: &LoadedFiles,
        read_more: SettingsReader<'_>,
    ) -> Result<Self, ConfigError> {
        let flag = |flag: &str| flags.values.get(flag).cloned();
        let settings =
            Settings::new(&flag, variable).with_scope(flags.scope).with_files(FileReader::for_reload(earlier_files));
        let (file, auth) = file::read_config_file(&settings)?;
        let mut settings = settings.with_fallback_values(running.into_iter().chain(file).collect());
        settings.has_anonymous_clients = auth.as_ref().is_some_and(|auth| auth.anonymous.is_some());

        let cores = memory_budget::resolve_cores(&settings, machine)?;
        let (socket, host) = listen_address(&settings)?;
        let (token, token_source) = token::resolve_token_setting(&settings, "AEP_TOKEN", "token-file")?;
        let port = settings.read_port("port", if flags.scope == SettingScope::Demo { 0 } else { PORT_DEFAULT })?;
        let (admin, admin_token, admin_source) =
            admin_listener::resolve_admin_settings(&settings, token.as_ref(), socket.is_none().then_some(port))?;
        let BudgetedLimits { limits, memory, is_scaled, snapshot_bytes_max } =
            memory_budget::resolve_limits(&settings, flags.scope, cores, machine)?;
        token::reject_named_token_equal_to_unrestricted(auth.as_ref(), [&token, &admin_token])?;
        let (metrics_token, metrics_source) =
            token::resolve_metrics_token(&settings, auth.as_ref(), [&token, &admin_token])?;
        let authenticates = token.is_some() || auth.is_some();
        token::check_required_token(&settings, authenticates)?;
        let default_origins = if authenticates { Origins::Any } else { Origins::Local };
        let host_name =
            settings.find_by_precedence("host").map_or_else(|| host.to_string(), |host| host.value.trim().to_owned());
        let database_url = database_url::resolve_database_url(&settings, "database-url")?;
        let failover = FailoverSettings::resolve(&settings, &limits, database_url.as_ref())?;

        let secrets = [
            ("token", token.is_some(), token_source),
            ("admin-token", admin_token.is_some(), admin_source),
            ("metrics-token", metrics_token.is_some(), metrics_source),
            database_url::settings_listing_entry("database-url", database_url.as_ref()),
            database_url::settings_listing_entry(SESSION_DATABASE, failover.session_database_url.as_ref()),
        ];

        read_more(&settings)?;

        Ok(Self {
            listed: settings_listing::list_settings(
                &settings,
                secrets,
                &limits,
                [("cores", cores), ("memory", memory)],
            ),
            flags: flags.clone(),
            #[cfg(feature = "client")]
            client_token_file: token::client_token_file(&settings, flags.scope)?,
            host,
            port,
            socket,
            token,
            admin,
            admin_token,
            metrics_token,
            cluster: table::cluster::resolve_cluster_settings(&settings)?,
            history: table::history::resolve_history_settings(&settings)?,
            cell: table::cells::resolve_cell(&settings, cores)?,
            _previous_cell: None,
            failover,
            io_uring: resolve_auto_switch(&settings, "io-uring", None)?,
            sendfile: resolve_auto_switch(&settings, "sendfile", Some(false))?,
            tls: table::tls::resolve_tls_settings(&settings)?,
            snapshot: settings.read_path("snapshot")?,
            reload_socket: settings.read_path("reload-socket")?,
            cores,
            origins: settings
                .parse_setting_with("origins", Origins::ACCEPTED, Origins::parse)?
                .unwrap_or(default_origins),
            hosts: resolve_allowed_hosts(&settings, host, &host_name)?,
            host_name,
            allows_open_network: !settings.read_switch("require-token", true)?,
            metrics: settings.read_switch("metrics", true)?,
            page: settings.read_switch("page", true)?,
            data_dir: settings.read_path("data-dir")?.unwrap_or_else(|| PathBuf::from("./aep-relay-data")),
            database_url,
            device_policy: settings.read_path("device-policy")?,
            any_session_type: settings.read_binary_choice("session-types", "standard", "open")?,
            push_url: resolve_push_url(&settings)?,
            push_topic: settings.parse_setting_with(
                "push-topic",
                "the iOS app's bundle id, such as com.example.app",
                parse_bundle_id,
            )?,
            log: resolve_log_filter(&settings)?,
            log_format: settings
                .parse_setting_with("log-format", LogFormat::ACCEPTED, LogFormat::parse)?
                .unwrap_or_default(),
            limits: Limits { logs_commands: auth.is_some(), ..limits },
            auth,
            clients: table::client_limits::resolve_client_limits(&settings)?,
            memory,
            is_scaled,
            snapshot_bytes_max,
            machine,
            // Must come after every setting that reads a file.
            files: settings.loaded_files(),
            unknown: UnknownVariables::default(),
            value_warnings: [unit_warnings::unitless_duration_warnings(&settings), flags.warnings.clone()].concat(),
            embedded: None,
        })
    }

    /// Returns every setting with its value and source: those with flags in help order, then the secrets.
    #[must_use]
    pub(crate) fn settings(&self) -> &[ListedSetting] {
        &self.listed
    }

    /// Returns the token that grants everything, or `None` if authentication is off. With `[auth]` and no `AEP_TOKEN`
    /// it is a random one, which keeps clients without a token out and lets the admin listener read events.
    pub(crate) fn full_access_token(&self) -> Option<&Token> {
        self.token.as_ref().or_else(|| self.auth.as_ref().map(|_| Token::random_process_token()))
    }

    /// Returns the address to bind.
    #[must_use]
    pub(crate) fn address(&self) -> ListenAddress {
        let port = || SocketAddr::new(self.host.ip(), self.port).into();
        self.socket.clone().map_or_else(port, ListenAddress::Unix)
    }

    /// Returns the URL of the session transport's database, if the transport is enabled and uses PostgreSQL.
    pub(crate) fn session_database(&self) -> Option<&DatabaseUrl> {
        if self.limits.sessions { self.failover.session_database_url.as_ref() } else { None }
    }

    /// Returns whether the relay competes with other relays for a lease.
    pub(crate) fn uses_failover_lease(&self) -> bool {
        self.session_database().is_some() || self.failover.includes_devices
    }

    /// Returns the warnings to log at startup.
    #[must_use]
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<String> = self
            .unknown
            .warnings()
            .chain(self.listed.iter().filter_map(|setting| self.unused_flag_warning(setting)))
            .collect();
        warnings.extend_from_slice(&self.value_warnings);
        if self.data_dir.starts_with("~") {
            warnings.push(format!(
                "the data directory ./{} already exists, so its ~ is not expanded to your home directory; to use \
                 your home directory, stop the relay and move the data there",
                self.data_dir.display()
            ));
        }

        warnings.extend(self.auth.iter().flat_map(AuthSettings::warnings));
        let has_only_viewers =
            |auth: &AuthSettings| auth.anonymous.is_some() && auth.tokens.is_empty() && auth.issuers.is_empty();
        if self.token.is_none() && self.cluster.is_none() && self.auth.as_ref().is_some_and(has_only_viewers) {
            warnings.push(
                "[auth.anonymous] turns authentication on, but there is no token, so no client can publish; set \
                 AEP_TOKEN, or add [[auth.token]] or [auth.jwt]"
                    .to_owned(),
            );
        }
        warnings.extend(self.cell.as_deref().and_then(table::cells::unnamed_cell_warning));
        warnings.extend(self.tls.identity.as_ref().and_then(TlsIdentity::validity_problem));
        if self.limits.tls && self.socket.is_some() && !self.tls.admin {
            warnings.push("AEP_TLS_CERT has no effect on AEP_LISTEN: a Unix socket never uses TLS".to_owned());
        }

        let connections = self.machine.connection_capacity(self.cores);
        if self.limits.connections_max > connections {
            warnings.push(format!(
                "AEP_MAX_CONNECTIONS is {}, but the limit of {} file descriptors allows only {connections} \
                 connections; raise ulimit -n",
                self.limits.connections_max, self.machine.descriptors
            ));
        }
        if connections < FEW_CONNECTIONS {
            warnings.push(format!(
                "the file descriptor limit ({}) is very low and allows only {}; raise ulimit -n",
                self.machine.descriptors,
                if connections == 1 { "1 connection".to_owned() } else { format!("{connections} connections") }
            ));
        }

        let budget = self.budget();
        if budget.total_bytes() > self.memory {
            warnings.push(format!(
                "AEP_MEMORY is {} MiB, but the other limits let the relay use more ({budget}); lower those limits \
                 or raise AEP_MEMORY",
                self.memory >> 20
            ));
        }
        warnings
    }

    /// Returns a warning if the relay uses the default host inside a container, where published ports cannot reach it.
    pub(crate) fn default_host_in_container_warning(&self) -> Option<&'static str> {
        if self.is_embedded() {
            return None;
        }
        let is_default = !self.is_demo() && !self.is_explicitly_set("host") && !self.is_explicitly_set("listen");
        let in_container = ["container", "KUBERNETES_SERVICE_HOST"].iter().any(|name| std::env::var_os(name).is_some())
            || ["/.dockerenv", "/run/.containerenv"].iter().any(|marker| Path::new(marker).exists());
        (is_default && in_container).then_some(
            "listening on 127.0.0.1 inside a container; to accept connections from outside it, set AEP_HOST=0.0.0.0 and \
             AEP_TOKEN",
        )
    }

    /// Returns whether the settings are those of the relay that `aep-relay demo` runs.
    pub(crate) fn is_demo(&self) -> bool {
        self.flags.scope == SettingScope::Demo
    }

    /// Whether a flag, a variable or the file sets the setting with this name.
    pub(crate) fn is_explicitly_set(&self, name: &str) -> bool {
        self.listed.iter().any(|setting| setting.name == name && setting.source != Source::Default)
    }

    /// Returns a warning if `setting` was given as a flag that other settings make ineffective.
    fn unused_flag_warning(&self, setting: &ListedSetting) -> Option<String> {
        let row = all_setting_rows().find(|row| row.flag == setting.name && setting.source == Source::Flag)?;
        let sessions = self.limits.sessions;
        let devices = self.limits.devices.on;
        let condition = match row.flag {
            "host" | "port" if self.socket.is_some() => "with --listen",
            "data-dir" if !sessions && !devices && self.history.is_none() => {
                if self.data_dir.join("history.db").exists() {
                    return Some(UNUSED_HISTORY.to_owned());
                }
                "without --history, --sessions or --devices"
            }
            "data-dir" | "history" | "sessions" | "devices" => return None,
            "store-name" | "lease-time" if self.uses_failover_lease() => return None,
            "store-name" | "lease-time" => "without AEP_SESSION_DATABASE_URL or --device-failover",
            flag if flag.starts_with("admin-") && self.admin.is_none() => "without --admin",
            _ if row.heading == table::cluster::CLUSTER && self.cluster.is_none() => "without --cluster-url",
            _ if row.heading == HISTORY && self.history.is_none() => "without --history",
            _ if row.heading == SESSIONS && !sessions => "without --sessions",
            _ if row.heading == DEVICES && !devices => "without --devices",
            _ => return None,
        };
        Some(format!("--{} has no effect {condition}", row.flag))
    }

    /// Returns how many publishers may connect beyond the connection limit.
    pub(crate) fn reserved_publisher_connections(&self) -> usize {
        self.machine.reserved_publisher_connections(self.cores, self.limits.connections_max)
    }

    /// Returns the most memory that the limits allow.
    #[must_use]
    pub(crate) fn budget(&self) -> MemoryBudget {
        self.limits.memory_budget(self.cores)
    }

    /// Returns the informational messages to log at startup.
    #[must_use]
    pub(crate) fn notices(&self) -> Vec<String> {
        let open = (self.address().is_local() && self.full_access_token().is_none())
            .then(|| "without AEP_TOKEN, every program on this machine can publish and read all events".to_owned());
        let memory = (self.is_scaled && self.budget().total_bytes() <= self.memory).then(|| {
            format!(
                "default limits were reduced to fit the memory budget of {} MiB (AEP_MEMORY); the relay will use {}",
                self.memory >> 20,
                self.budget()
            )
        });
        let cores = (self.cores < self.machine.cores && !self.is_explicitly_set("cores")).then(|| {
            format!(
                "using {} of {} CPUs to fit the memory budget; raise AEP_MEMORY for more",
                self.cores, self.machine.cores
            )
        });
        open.into_iter().chain(cores).chain(memory).chain(self.unknown.notice()).collect()
    }
}

/// Reads the Unix socket, if one is set, and the host.
fn listen_address(settings: &Settings<'_>) -> Result<(Option<PathBuf>, Host), ConfigError> {
    let socket = settings.parse_setting_with("listen", UNIX, |text| unix_path(text).map(Path::to_owned))?;
    let host = match settings.parse_setting_with("host", Host::ACCEPTED, Host::parse)? {
        Some(host) if socket.is_none() => host,
        _ => Host::DEFAULT,
    };
    Ok((socket, host))
}

fn resolve_allowed_hosts(settings: &Settings<'_>, host: Host, name: &str) -> Result<Option<Hosts>, ConfigError> {
    let hosts = settings.parse_setting_with("hosts", Hosts::ACCEPTED, Hosts::parse)?;
    Ok(hosts.map(|hosts| hosts.with_host(name).with_host(&host.ip().to_string())))
}

fn resolve_log_filter(settings: &Settings<'_>) -> Result<String, ConfigError> {
    let log = settings
        .parse_setting_with("log", log::FILTER_ACCEPTED, |text| log::is_filter(text).then(|| text.to_owned()))?;
    Ok(log.unwrap_or_else(|| "info".to_owned()))
}

fn resolve_push_url(settings: &Settings<'_>) -> Result<Option<String>, ConfigError> {
    settings.parse_setting_with("push-url", PUSH_URL_ACCEPTED, |text| {
        (matches!(text.split_once("://"), Some(("http" | "https", _))) && is_origin(text)).then(|| text.to_owned())
    })
}

/// Resolves a setting that is `on`, `off` or `auto`, which is `None`.
fn resolve_auto_switch(
    settings: &Settings<'_>,
    flag: &'static str,
    default: Option<bool>,
) -> Result<Option<bool>, ConfigError> {
    let parse = |text: &str| {
        if text.eq_ignore_ascii_case("auto") { Some(None) } else { setting::value::parse_switch(text).map(Some) }
    };
    Ok(settings.parse_setting_with(flag, "auto, on or off", parse)?.unwrap_or(default))
}

fn parse_bundle_id(text: &str) -> Option<String> {
    let is_valid = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    (is_valid && (1..=255).contains(&text.len())).then(|| text.to_owned())
}

#[cfg(test)]
mod tests;
