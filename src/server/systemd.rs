//! Socket activation and status notifications for systemd.
//!
//! Without systemd's environment variables, there are no sockets and nothing is sent.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

use listenfd::ListenFd;
use sd_notify::NotifyState;

use crate::ops::config::{AdminSettings, Config};

/// The name of the admin listener's socket; the relay's may have any other.
const ADMIN_SOCKET: &str = "admin";
/// The time for which [`ServiceManager::extend_timeout`] asks, in microseconds.
const EXTENSION_US: u32 = 90_000_000;

fn take_activated_sockets() -> Result<[Vec<TcpListener>; 2], String> {
    let names = sd_notify::listen_fds_with_names().map(|sockets| sockets.map(|(_, name)| name).collect::<Vec<_>>());
    let names = names.unwrap_or_default();
    let mut sockets = ListenFd::from_env();
    let mut main = Vec::new();
    let mut admin = Vec::new();
    for index in 0..sockets.len() {
        let socket = sockets.take_tcp_listener(index).or_else(|_| {
            io::Result::Ok(sockets.take_unix_listener(index)?.map(|listener| OwnedFd::from(listener).into()))
        });
        let socket = socket.map_err(|error| {
            format!("cannot use a socket from the service manager: {error}; use only ListenStream=")
        })?;
        let is_admin = names.get(index).is_some_and(|name| name == ADMIN_SOCKET);
        if is_admin { admin.extend(socket) } else { main.extend(socket) }
    }
    Ok([main, admin])
}

/// Returns the address of one of these sockets that other machines can reach.
pub(super) fn find_public_address(sockets: &[TcpListener]) -> Option<SocketAddr> {
    sockets.iter().flat_map(TcpListener::local_addr).find(|address| !address.ip().to_canonical().is_loopback())
}

/// Applies the rules for `AEP_ADMIN` to the admin sockets that the service manager passed: a public address needs a
/// token, and each address is an allowed `Host`.
pub(super) fn admin_settings_for_sockets(
    config: &Config,
    sockets: &[TcpListener],
) -> Result<Option<AdminSettings>, String> {
    let Some(mut admin) = config.admin.clone() else {
        if !sockets.is_empty() {
            tracing::warn!(
                "the service manager passed an admin socket, but the admin listener is disabled; set AEP_ADMIN or \
                 disable the socket"
            );
        }
        return Ok(None);
    };
    if let Some(address) = find_public_address(sockets)
        && config.admin_token.is_none()
    {
        return Err(format!(
            "the admin socket {address} is open to the network; set AEP_ADMIN_TOKEN or use a loopback address"
        ));
    }
    for address in sockets.iter().flat_map(TcpListener::local_addr) {
        admin.hosts = admin.hosts.with_listener_address(address.ip());
    }
    Ok(Some(admin))
}

/// Reports the relay's state to the service manager. An embedded relay reports nothing: the service is its host.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServiceManager {
    is_enabled: bool,
}

impl ServiceManager {
    pub(super) const fn from_config(config: &Config) -> Self {
        Self { is_enabled: !config.is_embedded() }
    }

    /// Takes the sockets that the service manager passed: the relay's, then the admin listener's.
    pub(super) fn take_activated_sockets(self) -> Result<[Vec<TcpListener>; 2], String> {
        if self.is_enabled { take_activated_sockets() } else { Ok(Default::default()) }
    }

    pub(super) fn notify_ready(self, status: &str) {
        self.notify(&[NotifyState::Ready, NotifyState::Status(status)]);
    }

    pub(super) fn notify_stopping(self) {
        self.notify(&[NotifyState::Stopping, NotifyState::Status("draining")]);
    }

    /// Asks the service manager to wait at least 90 more seconds for the start or the stop that is in progress.
    pub(super) fn extend_timeout(self) {
        self.notify(&[NotifyState::ExtendTimeoutUsec(EXTENSION_US)]);
    }

    /// Reports the start of a reload. [`ServiceManager::notify_reloaded`] must follow.
    pub(super) fn notify_reloading(self) {
        // Newer versions of systemd tell two reloads apart by the time.
        if let Ok(now) = NotifyState::monotonic_usec_now() {
            self.notify(&[NotifyState::Reloading, now]);
        }
    }

    pub(super) fn notify_reloaded(self) {
        self.notify(&[NotifyState::Ready]);
    }

    /// Sets the text that `systemctl status` shows.
    pub(super) fn set_status(self, status: &str) {
        self.notify(&[NotifyState::Status(status)]);
    }

    /// Resets the service manager's watchdog timer.
    pub(super) fn ping_watchdog(self) {
        self.notify(&[NotifyState::Watchdog]);
    }

    /// Returns whether the service manager restarts the process unless [`ServiceManager::ping_watchdog`] is called regularly.
    pub(super) fn has_watchdog(self) -> bool {
        self.is_enabled && sd_notify::watchdog_enabled().is_some_and(|time: Duration| !time.is_zero())
    }

    fn notify(self, state: &[NotifyState<'_>]) {
        if self.is_enabled
            && let Err(error) = sd_notify::notify(state)
        {
            tracing::warn!(%error, "cannot notify the service manager; check NOTIFY_SOCKET");
        }
    }
}
