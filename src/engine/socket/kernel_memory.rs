//! Asks Linux how much memory a socket's send queue holds.
//!
//! No safe wrapper offers `SO_MEMINFO`. Without it, the relay cannot tell a socket that holds nothing from one that
//! holds 256 KiB for a peer that has vanished (`connections/socket_budget.rs`).
//!
//! # Safety argument
//!
//! `getsockopt` writes at most `len` bytes to the array, and the number written to `len`. Both are local variables that
//! outlive the call, and every bit pattern is a valid `u32`. The descriptor is borrowed, so it stays open.

#![allow(unsafe_code, reason = "`getsockopt` takes raw pointers; see the safety argument")]

use std::os::fd::BorrowedFd;

/// Returns the bytes of kernel memory that are charged to the socket's unsent and unacknowledged output, or 0 if the
/// system does not report them.
#[cfg(target_os = "linux")]
pub(super) fn output_bytes(socket: BorrowedFd<'_>) -> u32 {
    use std::os::fd::AsRawFd;

    /// Where a Unix socket and a TCP socket report their output.
    const UNIX: usize = libc::SK_MEMINFO_WMEM_ALLOC as usize;
    const TCP: usize = libc::SK_MEMINFO_WMEM_QUEUED as usize;

    if !crate::ops::platform::is_linux() {
        return 0;
    }
    let mut values = [0_u32; TCP + 1];
    let mut len = size_of_val(&values) as libc::socklen_t;
    let into = values.as_mut_ptr().cast();
    // SAFETY: see the module's safety argument.
    let status =
        unsafe { libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_MEMINFO, into, &raw mut len) };
    if status == 0 { values[UNIX].max(values[TCP]) } else { 0 }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn output_bytes(_: BorrowedFd<'_>) -> u32 {
    0
}
