//! The public API for running a relay inside another program.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::{ServerError, ServerErrorKind, ShutdownReport, StartedRelay, auth, start_relay};
use crate::base::listen_address::ListenAddress;
use crate::engine::{Outcome, ThreadGroup};
use crate::ops::config::{Config, EmbeddedSettings};

/// How long a shutdown waits for background threads after the drain. One may be in a request to another server.
const THREADS_TIMEOUT: Duration = Duration::from_secs(30);

/// A relay that runs on background threads of this process.
///
/// Dropping the handle stops the relay like [`Server::shutdown`], but ignores errors.
#[must_use = "dropping the handle stops the relay"]
pub struct Server {
    /// `None` once the relay has stopped.
    running: Option<StartedRelay>,
    threads: Arc<ThreadGroup>,
    address: ServerAddress,
    admin_address: Option<ServerAddress>,
}

impl Server {
    /// Returns a builder with the same defaults as the `aep-relay` binary.
    pub fn builder() -> ServerBuilder {
        ServerBuilder { settings: EmbeddedSettings::default() }
    }

    /// Returns the address that the relay listens on. With port 0, it has the port that the system chose.
    #[must_use]
    pub const fn address(&self) -> &ServerAddress {
        &self.address
    }

    /// Returns the address of the admin listener, if the `admin` setting enables it.
    #[must_use]
    pub const fn admin_address(&self) -> Option<&ServerAddress> {
        self.admin_address.as_ref()
    }

    /// Drains the connections, writes the snapshot, closes the databases and waits for the relay's threads. Blocks
    /// until then, which usually takes at most `drain-spread` plus `drain-time`.
    ///
    /// # Errors
    /// The snapshot could not be written, the drain timed out, or a thread panicked or did not end. The relay has
    /// stopped serving in every case.
    pub fn shutdown(mut self) -> Result<(), ServerError> {
        self.stop()
    }

    fn stop(&mut self) -> Result<(), ServerError> {
        let Some(running) = self.running.take() else { return Ok(()) };
        let ShutdownReport { outcome, snapshot } = self.threads.run_in_group(|| {
            running.shutdown.begin_shutdown(None);
            running.wait_for_shutdown()
        });
        let threads_left = self.threads.wait_for_threads(THREADS_TIMEOUT);

        let failures = [
            self.threads
                .has_panicked()
                .then(|| ServerError::new(ServerErrorKind::Thread, "a thread of the relay panicked")),
            snapshot.err().map(|message| ServerError::new(ServerErrorKind::Snapshot, message)),
            (outcome == Outcome::TimedOut).then(|| {
                let message = "the drain timed out and open connections were closed; consider raising drain-time";
                ServerError::new(ServerErrorKind::DrainTimeout, message)
            }),
            (threads_left > 0).then(|| {
                let message = format!("{threads_left} of the relay's threads did not end in time");
                ServerError::new(ServerErrorKind::Thread, message)
            }),
        ];
        failures.into_iter().flatten().reduce(ServerError::followed_by).map_or(Ok(()), Err)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            tracing::warn!("the relay did not shut down cleanly: {error}");
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

/// The settings for a [`Server`]. They are checked by [`ServerBuilder::start`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until it is started"]
pub struct ServerBuilder {
    settings: EmbeddedSettings,
}

impl ServerBuilder {
    /// Sets a setting by its key in the configuration file, such as `port` or `max-body`. The last value of a key
    /// counts. The key `config` names a configuration file, which the other settings override.
    pub fn set(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.settings.values.push((key.into(), value.into()));
        self
    }

    /// Requires this bearer token from clients and enables commands to agents, like `AEP_TOKEN`.
    pub fn token(self, token: impl Into<String>) -> Self {
        self.with_secret_setting("AEP_TOKEN", token.into())
    }

    /// Requires this bearer token on the admin listener, like `AEP_ADMIN_TOKEN`.
    pub fn admin_token(self, token: impl Into<String>) -> Self {
        self.with_secret_setting("AEP_ADMIN_TOKEN", token.into())
    }

    /// Stores the device relay's accounts in this PostgreSQL database, like `AEP_DATABASE_URL`.
    pub fn database_url(self, url: impl Into<String>) -> Self {
        self.with_secret_setting("AEP_DATABASE_URL", url.into())
    }

    /// Stores the session transport's data in this PostgreSQL database, like `AEP_SESSION_DATABASE_URL`.
    pub fn session_database_url(self, url: impl Into<String>) -> Self {
        self.with_secret_setting("AEP_SESSION_DATABASE_URL", url.into())
    }

    fn with_secret_setting(mut self, name: &'static str, value: String) -> Self {
        self.settings.secrets.push((name, value));
        self
    }

    /// Starts the relay, and blocks until it accepts connections.
    ///
    /// # Errors
    /// A setting is unknown or invalid, or a port, file or database cannot be opened. [`ServerError::kind`] tells
    /// which.
    pub fn start(self) -> Result<Server, ServerError> {
        let config = Config::from_embedded_settings(self.settings).map_err(ServerError::invalid_setting)?;
        auth::check_auth_config(&config).map_err(ServerError::invalid_setting)?;
        let threads = Arc::<ThreadGroup>::default();
        let running = threads.run_in_group(|| start_relay(config, &AtomicBool::new(false))).map_err(|error| {
            // Lets the caller retry at once with the same ports and data directory.
            threads.wait_for_threads(THREADS_TIMEOUT);
            ServerError::from_start_failure(&*error)
        })?;
        let engine = running.engine.handle();
        threads.on_panic(move || engine.stop());
        let address = ServerAddress(running.engine.address().clone());
        let admin_address = running.admin.as_ref().map(|admin| ServerAddress(admin.address().clone()));
        Ok(Server { running: Some(running), threads, address, admin_address })
    }
}

/// The address of a listener. It is displayed as `127.0.0.1:8787` or `unix:/PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerAddress(ListenAddress);

impl ServerAddress {
    /// Returns the IP address and port, or `None` for a Unix socket.
    #[must_use]
    pub const fn socket_addr(&self) -> Option<SocketAddr> {
        match self.0 {
            ListenAddress::Inet(address) => Some(address),
            ListenAddress::Unix(_) => None,
        }
    }

    /// Returns the path of a Unix socket, or `None` for an IP address.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            ListenAddress::Inet(_) => None,
            ListenAddress::Unix(path) => Some(path),
        }
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    use super::*;
    use crate::engine::spawn;

    #[test]
    fn a_panic_decides_the_kind_of_a_shutdown_with_several_failures() {
        let directory = env::temp_dir().join(format!("aep-panic-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&directory).unwrap();
        let builder = Server::builder().set("port", "0").set("cores", "1");
        let relay = builder.set("snapshot", directory.join("snapshot").to_str().unwrap()).start().unwrap();

        fs::remove_dir_all(&directory).unwrap();
        let failing = relay.threads.run_in_group(|| spawn("failing", || panic!("expected by the test")));
        assert!(failing.unwrap().join().is_err());

        let error = relay.shutdown().unwrap_err();
        assert_eq!(error.kind(), ServerErrorKind::Thread);
        assert!(error.to_string().starts_with("a thread of the relay panicked; cannot write the snapshot"), "{error}");
    }
}
