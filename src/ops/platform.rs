//! Detects what the operating system offers, and chooses between Linux's interfaces and the fallbacks for other systems.
//!
//! Branch on [`is_linux`] wherever both branches compile, so that tests on Linux can run the fallbacks too.
//!
//! On macOS, the fallbacks have these effects, which follow from the code and have not been checked on a Mac:
//!
//! - File locations are as on Linux.
//! - Without a free descriptor, a new client gets no response.
//! - A consumer receives at most one send buffer of 256 KiB per round trip.
//! - A vanished, idle SSE consumer stays connected until the kernel stops retransmitting.
//! - A Unix socket whose accept queue is full looks unused, so a second relay would replace it.
//! - The only `process_` metric is `process_max_fds`.
//! - SIGHUP reloads even under `nohup`.
//! - `pub --type` shares one lock among all sessions, so one waiting command delays the others.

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

/// Returns a text that changes whenever the machine starts, or `None` if the system does not reveal one.
pub(crate) fn boot_id() -> Option<String> {
    cfg_select! {
        target_os = "macos" => {
            use sysctl::{Ctl, Sysctl};
            Ctl::new("kern.bootsessionuuid").ok()?.value_string().ok()
        }
        _ => { fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().filter(|id| !id.is_empty()) }
    }
}

/// Returns whether a seccomp filter may apply. A process cannot read its filter, and the filter can answer any probe,
/// including the `fork` for one, by killing it.
pub(crate) fn may_have_seccomp_filter() -> bool {
    let Some(status) = read_proc("self/status") else { return is_linux() };
    status.lines().filter_map(|line| line.strip_prefix("Seccomp:")).any(|mode| mode.trim() != "0")
}

/// Returns whether `status`, the content of `/proc/PID/status`, lists `signal` as ignored.
pub(crate) fn is_signal_ignored(status: &str, signal: i32) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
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

#[cfg(test)]
mod tests {
    use signal_hook::consts::{SIGHUP, SIGINT};

    use super::*;

    #[test]
    fn ignored_signals_are_read_from_their_mask() {
        let status = "Name:\taep-relay\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t0\n";
        assert!(
            is_signal_ignored(status, SIGHUP) && !is_signal_ignored(status, SIGINT) && !is_signal_ignored("", SIGHUP)
        );
    }
}
