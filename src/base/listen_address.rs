//! The address of a listener.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// A TCP address or the path of a Unix socket. It is displayed in the syntax of the settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// An IP address and a port.
    Inet(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// The syntax of a Unix socket address, for messages.
pub(crate) const UNIX: &str = "unix:/PATH";

/// Returns the absolute path in an address of the form `unix:/PATH`.
#[must_use]
pub fn unix_path(text: &str) -> Option<&Path> {
    // The replacement character stands for invalid UTF-8, so the path would differ from the intended one.
    let is_path = |path: &&str| path.starts_with('/') && !path.contains(char::REPLACEMENT_CHARACTER);
    text.strip_prefix("unix:").filter(is_path).map(Path::new)
}

impl ListenAddress {
    /// Returns the address at which a local client reaches this listener: a wildcard becomes the loopback address.
    #[must_use]
    pub(crate) fn for_connecting(mut self) -> Self {
        match &mut self {
            Self::Inet(SocketAddr::V4(address)) if address.ip().is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST),
            Self::Inet(SocketAddr::V6(address)) if address.ip().is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST),
            _ => {}
        }
        self
    }

    /// Returns whether only this machine can connect to the address.
    #[must_use]
    pub(crate) const fn is_local(&self) -> bool {
        match self {
            Self::Inet(address) => address.ip().is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

impl From<SocketAddr> for ListenAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Inet(address)
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inet(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_address_requires_an_absolute_path() {
        let path = unix_path("unix:/run/a b.sock").unwrap();
        assert_eq!(ListenAddress::Unix(path.into()).to_string(), "unix:/run/a b.sock");
        for text in ["unix:", "unix:a", "/run/a", "127.0.0.1:1", "UNIX:/a", "unix:/\u{fffd}"] {
            assert_eq!(unix_path(text), None, "{text}");
        }
    }
}
