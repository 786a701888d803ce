//! Asks Linux how much memory a socket's output holds, and whether its peer still answers, and locks the size of its
//! receive buffer. Other systems do none of this.
//!
//! No safe wrapper offers `SO_MEMINFO`, `TCP_INFO` or `SO_BUF_LOCK`. Without the first two, the relay cannot tell an
//! empty socket from one that holds 256 KiB, nor a peer that reads slowly from one that has vanished. `SO_RCVBUF` cannot
//! replace the third, because it shrinks a buffer to `net.core.rmem_max`, and cannot be undone.
//!
//! # Safety argument
//!
//! `getsockopt` writes at most `len` bytes to the array, and the number written to `len`. Both are local variables that
//! outlive the call, and every bit pattern is a valid `u32`. `setsockopt` only reads a local integer, whose size it is
//! given. The descriptor is borrowed, so it stays open.

#![allow(unsafe_code, reason = "socket options take raw pointers; see the safety argument")]

use std::os::fd::BorrowedFd;
use std::time::Duration;

/// Positions in the result of `SO_MEMINFO`: the output of a Unix socket, and of a TCP socket.
const WMEM_ALLOC: usize = 2;
const WMEM_QUEUED: usize = 5;
/// The position of `tcpi_last_ack_recv` in `struct tcp_info`, in 32-bit words.
const LAST_ACK_RECEIVED: usize = 14;

#[derive(Debug, Clone, Copy)]
enum SocketOption {
    MemoryInfo,
    TcpInfo,
}

/// Returns the bytes of kernel memory that are charged to the socket's unsent and unacknowledged output.
pub(super) fn output_bytes(socket: BorrowedFd<'_>) -> Option<u32> {
    let values: [u32; WMEM_QUEUED + 1] = read_option(socket, SocketOption::MemoryInfo)?;
    Some(values[WMEM_ALLOC].max(values[WMEM_QUEUED]))
}

/// Returns the time since a TCP peer's last acknowledgement if it has missed a retransmission or a window probe, and
/// zero otherwise.
pub(super) fn unacknowledged_time(socket: BorrowedFd<'_>) -> Option<Duration> {
    let info: [u32; LAST_ACK_RECEIVED + 1] = read_option(socket, SocketOption::TcpInfo)?;
    let [_state, _congestion_state, retransmissions, window_probes] = info[0].to_ne_bytes();
    // The latest of either may still be on its way.
    let has_missed_one = retransmissions > 1 || window_probes > 1;
    Some(Duration::from_millis(if has_missed_one { info[LAST_ACK_RECEIVED].into() } else { 0 }))
}

#[cfg(target_os = "linux")]
fn read_option<const WORDS: usize>(socket: BorrowedFd<'_>, option: SocketOption) -> Option<[u32; WORDS]> {
    use std::os::fd::AsRawFd;

    if !crate::ops::platform::is_linux() {
        return None;
    }
    let (level, name) = match option {
        SocketOption::MemoryInfo => (libc::SOL_SOCKET, libc::SO_MEMINFO),
        SocketOption::TcpInfo => (libc::IPPROTO_TCP, libc::TCP_INFO),
    };
    let mut values = [0_u32; WORDS];
    let mut len = size_of_val(&values) as libc::socklen_t;
    // SAFETY: see the module's safety argument.
    let status = unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, values.as_mut_ptr().cast(), &raw mut len) };
    (status == 0).then_some(values)
}

#[cfg(not(target_os = "linux"))]
fn read_option<const WORDS: usize>(_: BorrowedFd<'_>, _: SocketOption) -> Option<[u32; WORDS]> {
    None
}

/// Turns the automatic sizing of the receive buffer off or on. This has no effect before Linux 5.15.
#[cfg(target_os = "linux")]
pub(super) fn lock_receive_buffer(socket: BorrowedFd<'_>, is_locked: bool) {
    use std::os::fd::AsRawFd;

    const SOCK_RCVBUF_LOCK: libc::c_int = 2;

    if !crate::ops::platform::is_linux() {
        return;
    }
    let locks = if is_locked { SOCK_RCVBUF_LOCK } else { 0 };
    let value = (&raw const locks).cast();
    let len = size_of_val(&locks) as libc::socklen_t;
    // SAFETY: see the module's safety argument.
    let _unsupported = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_BUF_LOCK, value, len) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn lock_receive_buffer(_: BorrowedFd<'_>, _: bool) {}
