//! Asks Linux how much memory a socket's output holds, and whether its peer still answers, and controls the size of
//! its receive buffer. Other systems do none of this.
//!
//! No safe wrapper offers `SO_MEMINFO`, `TCP_INFO` or `SO_BUF_LOCK`. Without the first two, the relay cannot tell an
//! empty socket from one that holds 256 KiB, nor a peer that reads slowly from one that has vanished. `SO_RCVBUF` cannot
//! replace the third, because it shrinks a buffer to `net.core.rmem_max`, and cannot unlock it again.
//!
//! Linux can abort a healthy connection behind a full traffic shaper. When the shaper drops a packet of a connection
//! that has nothing else in flight, the kernel retries every half second. It gives up after `net.ipv4.tcp_retries2`
//! failures in a row, which takes about 8 seconds by default.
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
/// The position of `tcpi_min_rtt`, which counts microseconds.
const MIN_RTT: usize = 37;

#[derive(Debug, Clone, Copy)]
enum SocketOption {
    MemoryInfo,
    TcpInfo,
}

#[derive(Debug, Clone, Copy)]
enum WritableOption {
    BufferLocks,
    ReceiveLowWaterMark,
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

/// Returns the shortest recent round trip to a TCP peer.
pub(super) fn shortest_round_trip(socket: BorrowedFd<'_>) -> Option<Duration> {
    let info: [u32; MIN_RTT + 1] = read_option(socket, SocketOption::TcpInfo)?;
    Some(Duration::from_micros(info[MIN_RTT].into()))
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

/// Turns the automatic sizing of the receive buffer off or on. Returns false before Linux 5.15, which cannot do that.
pub(super) fn lock_receive_buffer(socket: BorrowedFd<'_>, is_locked: bool) -> bool {
    const SOCK_RCVBUF_LOCK: i32 = 2;

    write_option(socket, WritableOption::BufferLocks, if is_locked { SOCK_RCVBUF_LOCK } else { 0 })
}

/// Grows an unlocked receive buffer until it holds `input_bytes`.
///
/// Linux makes the buffer fit `SO_RCVLOWAT`, regardless of `net.core.rmem_max` (`tcp_set_rcvlowat`). Resetting that
/// option keeps the size, and reports any input that has arrived meanwhile.
pub(super) fn fit_receive_buffer_to(socket: BorrowedFd<'_>, input_bytes: usize) {
    write_option(socket, WritableOption::ReceiveLowWaterMark, i32::try_from(input_bytes).unwrap_or(i32::MAX));
    write_option(socket, WritableOption::ReceiveLowWaterMark, 1);
}

/// Sets an option, and returns whether that succeeded.
#[cfg(target_os = "linux")]
fn write_option(socket: BorrowedFd<'_>, option: WritableOption, value: i32) -> bool {
    use std::os::fd::AsRawFd;

    if !crate::ops::platform::is_linux() {
        return false;
    }
    let name = match option {
        WritableOption::BufferLocks => libc::SO_BUF_LOCK,
        WritableOption::ReceiveLowWaterMark => libc::SO_RCVLOWAT,
    };
    let len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: see the module's safety argument.
    let status =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, name, (&raw const value).cast(), len) };
    status == 0
}

#[cfg(not(target_os = "linux"))]
fn write_option(_: BorrowedFd<'_>, _: WritableOption, _: i32) -> bool {
    false
}
