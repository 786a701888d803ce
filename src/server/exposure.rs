//! Decides from the listening sockets who can reach a relay that does not authenticate, and what must protect it.
//!
//! The sockets of a service manager replace the configured address, so the configuration alone cannot tell.

use std::net::{SocketAddr, TcpListener};

use super::systemd::find_public_address;
use crate::base::listen_address::ListenAddress;
use crate::ops::allowed_hosts::Hosts;
use crate::ops::config::Config;

/// The widest reach of the main listener's sockets.
#[derive(Debug, Clone, Copy)]
pub(super) enum Exposure {
    UnixSocket,
    Loopback,
    Network(SocketAddr),
}

impl Exposure {
    /// Classifies the sockets that the service manager passed, or else the configured address.
    pub(super) fn new(config: &Config, passed: &[TcpListener]) -> Self {
        if passed.is_empty() {
            return match config.address() {
                ListenAddress::Unix(_) => Self::UnixSocket,
                ListenAddress::Inet(address) if address.ip().is_loopback() => Self::Loopback,
                ListenAddress::Inet(address) => Self::Network(address),
            };
        }
        match find_public_address(passed) {
            Some(address) => Self::Network(address),
            None if passed.iter().any(|socket| socket.local_addr().is_ok()) => Self::Loopback,
            None => Self::UnixSocket,
        }
    }

    /// Refuses to serve the network without authentication. Returns a warning instead if the operator has allowed that.
    pub(super) fn check(self, config: &Config) -> Result<Option<String>, String> {
        let Self::Network(address) = self else { return Ok(None) };
        if config.full_access_token().is_some() {
            return Ok(None);
        }
        let problem = format!("anyone who can reach {address} can publish and read all events");
        if config.allows_open_network {
            return Ok(Some(format!("without AEP_TOKEN, {problem}")));
        }
        Err(format!(
            "AEP_TOKEN is missing or empty, so {problem}; set AEP_TOKEN or AEP_TOKEN_FILE, or allow that with \
             AEP_REQUIRE_TOKEN=off"
        ))
    }

    /// Returns the allowed `Host` headers, or `None` to allow all.
    ///
    /// DNS rebinding gains nothing from a relay that needs a token, and fails on a certificate or a Unix socket. On the
    /// network, the relay cannot know its names.
    pub(super) fn allowed_hosts(self, config: &Config) -> Option<Hosts> {
        let is_open_to_rebinding =
            matches!(self, Self::Loopback) && !config.limits.tls && config.full_access_token().is_none();
        if config.hosts.is_some() || !is_open_to_rebinding {
            return config.hosts.clone();
        }
        let machine = rustix::system::uname();
        Some(Hosts::local().with_host(&machine.nodename().to_string_lossy()).with_host(&config.host_name))
    }
}
