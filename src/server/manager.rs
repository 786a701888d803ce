//! The service manager, if one has started the process: the sockets it has opened, and what it wants to be told.
//!
//! It speaks systemd's protocol; without its variables in the environment nothing here does anything.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

use listenfd::ListenFd;
use sd_notify::NotifyState;

use crate::ops::config::{AdminSettings, Config};

/// The name of the admin listener's socket; the relay's may have any other.
const ADMIN_SOCKET: &str = "admin";

/// Takes every socket that the service manager passed. Returns the relay's and the admin listener's.
pub(super) fn sockets() -> Result<[Vec<TcpListener>; 2], String> {
    let names = sd_notify::listen_fds_with_names().map(|sockets| sockets.map(|(_, name)| name).collect::<Vec<_>>());
    let names = names.unwrap_or_default();
    let mut sockets = ListenFd::from_env();
    let (mut main, mut admin) = (Vec::new(), Vec::new());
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
pub(super) fn public_address(sockets: &[TcpListener]) -> Option<SocketAddr> {
    sockets.iter().flat_map(TcpListener::local_addr).find(|address| !address.ip().to_canonical().is_loopback())
}

/// Applies the rules for `AEP_ADMIN` to the admin sockets that the service manager passed: a public address needs a
/// token, and each address is an allowed `Host`.
pub(super) fn admin_settings(config: &Config, sockets: &[TcpListener]) -> Result<Option<AdminSettings>, String> {
    let Some(mut admin) = config.admin.clone() else {
        if !sockets.is_empty() {
            tracing::warn!(
                "the service manager passed an admin socket, but the admin listener is disabled; set AEP_ADMIN or \
                 disable the socket"
            );
        }
        return Ok(None);
    };
    if let Some(address) = public_address(sockets).filter(|_| config.admin_token.is_none()) {
        return Err(format!(
            "the admin socket {address} is open to the network; set AEP_ADMIN_TOKEN or use a loopback address"
        ));
    }
    for address in sockets.iter().flat_map(TcpListener::local_addr) {
        admin.hosts = admin.hosts.and(&address.ip().to_string());
    }
    Ok(Some(admin))
}

/// Clients are served.
pub(super) fn ready(status: &str) {
    tell(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// The process drains.
pub(super) fn stopping() {
    tell(&[NotifyState::Stopping, NotifyState::Status("draining")]);
}

/// Settings are read anew, until [`reloaded`].
pub(super) fn reloading() {
    // Newer managers tell two reloads apart by the time.
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        tell(&[NotifyState::Reloading, now]);
    }
}

/// Settings have been read.
pub(super) fn reloaded() {
    tell(&[NotifyState::Ready]);
}

/// How it goes, for who asks the manager.
pub(super) fn running(status: &str) {
    tell(&[NotifyState::Status(status)]);
}

/// Every core takes its turns.
pub(super) fn alive() {
    tell(&[NotifyState::Watchdog]);
}

/// Whether it wants to be told that regularly, or else restarts the process.
pub(super) fn watches() -> bool {
    sd_notify::watchdog_enabled().is_some_and(|time: Duration| !time.is_zero())
}

fn tell(what: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(what) {
        tracing::warn!(%error, "cannot notify the service manager; check NOTIFY_SOCKET");
    }
}
