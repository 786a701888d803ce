//! Detects what the operating system offers, and chooses between Linux's interfaces and the fallbacks for other systems.
//!
//! Branch on [`is_linux`] wherever both branches compile, so that tests on Linux can run the fallbacks too.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::LazyLock;
use std::{env, fs};

use crate::base::listen_address::ListenAddress;

/// Returns whether to use Linux's interfaces. This is a constant in a release build. In a debug build, setting
/// `TEST_AEP_FALLBACKS` selects the fallbacks.
#[inline]
pub(crate) fn is_linux() -> bool {
    static FORCES_FALLBACKS: LazyLock<bool> = LazyLock::new(|| env::var_os("TEST_AEP_FALLBACKS").is_some());
    cfg!(target_os = "linux") && !(cfg!(debug_assertions) && *FORCES_FALLBACKS)
}

/// Reads a file below Linux's `/proc`. Returns `None` if the file is unreadable, and on other systems.
pub(crate) fn read_proc(name: &str) -> Option<String> {
    is_linux().then(|| fs::read_to_string(format!("/proc/{name}")).ok())?
}

/// Returns the address at which a client on this machine reaches a listener.
pub(crate) fn local_address_of(mut listener: ListenAddress) -> ListenAddress {
    // `::` also accepts IPv4, which is the only way in if the loopback interface has no IPv6 address.
    if let ListenAddress::Inet(address) = &mut listener
        && address.ip() == Ipv6Addr::UNSPECIFIED
        && UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_err()
    {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    listener.for_connecting()
}

/// Reads a numeric variable of the macOS kernel. Returns `None` if the variable is unreadable, and on other systems.
#[cfg_attr(not(target_os = "macos"), expect(unused_variables))]
pub(super) fn read_sysctl(name: &str) -> Option<u64> {
    cfg_select! {
        target_os = "macos" => {
            use sysctl::{Ctl, Sysctl};
            Ctl::new(name).ok()?.value_string().ok()?.parse().ok()
        }
        _ => { None }
    }
}
