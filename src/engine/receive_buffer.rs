//! Limits the kernel memory that unread input can take.
//!
//! Linux grows the receive buffer of a socket that is read quickly, up to several MiB. If the relay then reads slowly,
//! because of a rate limit or backpressure, the peer fills that buffer, and nothing can free it. The growth is therefore
//! limited in advance: all sockets share a budget, and none may take more of it than it leaves free.
//!
//! Setting a buffer's size ends the kernel's tuning for good, so a socket within the budget is only measured.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::socket::Socket;
use crate::ops::platform::is_linux;

/// The size that any buffer may have, which is Linux's default.
const INITIAL_BYTES: usize = 128 << 10;
/// The unit of [`ReceiveBuffer::growth`].
const UNIT_BYTES: usize = 32 << 10;

/// The bytes by which all receive buffers have grown, and may grow.
#[derive(Debug)]
pub(super) struct GrowthBudget {
    used: AtomicUsize,
    limit: usize,
}

impl GrowthBudget {
    pub(super) const fn new(limit: usize) -> Self {
        Self { used: AtomicUsize::new(0), limit }
    }
}

/// What is known of one socket's receive buffer.
#[derive(Debug, Default)]
pub(super) struct ReceiveBuffer {
    /// The socket's part of the budget.
    growth: u16,
    /// The bytes read since the last check. A buffer grows only when it is read.
    unchecked: u16,
    /// Whether the relay has set the size.
    is_fixed: bool,
}

impl ReceiveBuffer {
    /// Counts bytes that were read, and checks the buffer after 64 KiB, or if the socket's input now piles up.
    #[inline]
    pub(super) fn on_read(&mut self, bytes: usize, piles_up: bool, socket: &Socket, budget: &GrowthBudget) {
        match u16::try_from(usize::from(self.unchecked) + bytes) {
            Ok(unchecked) if unchecked == 0 || !piles_up => self.unchecked = unchecked,
            _ => self.check(socket, budget),
        }
    }

    #[inline(never)]
    fn check(&mut self, socket: &Socket, budget: &GrowthBudget) {
        self.unchecked = 0;
        if !is_linux() {
            return;
        }
        let held = self.growth_bytes();
        let free = budget.limit.saturating_sub(budget.used.load(Ordering::Relaxed));
        // A smaller buffer than before would drop data that the peer has been invited to send.
        let allowed = INITIAL_BYTES + held.max(usize::midpoint(free, held) / UNIT_BYTES * UNIT_BYTES);
        let mut size = socket.receive_buffer_bytes();
        if size > allowed || (self.is_fixed && size < allowed) {
            socket.set_receive_buffer_bytes(allowed.min(2 * size));
            self.is_fixed = true;
            size = socket.receive_buffer_bytes();
        }
        let growth = u16::try_from(size.saturating_sub(INITIAL_BYTES).div_ceil(UNIT_BYTES)).unwrap_or(u16::MAX);
        if growth > self.growth {
            self.growth = growth;
            budget.used.fetch_add(self.growth_bytes() - held, Ordering::Relaxed);
        }
    }

    /// Returns a closed socket's part to the budget.
    pub(super) fn release(&self, budget: &GrowthBudget) {
        if self.growth > 0 {
            budget.used.fetch_sub(self.growth_bytes(), Ordering::Relaxed);
        }
    }

    fn growth_bytes(&self) -> usize {
        usize::from(self.growth) * UNIT_BYTES
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_buffer_is_left_to_the_kernel_while_it_fits_and_grows_again_when_there_is_room() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let budget = GrowthBudget::new(512 << 10);
        let mut sockets = [(); 3].map(|()| {
            let socket = Socket::new(mio::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            socket.set_receive_buffer_bytes(384 << 10);
            let mut buffer = ReceiveBuffer::default();
            buffer.on_read(1, true, &socket, &budget);
            (socket, buffer)
        });
        let states = sockets.each_ref().map(|(socket, buffer)| (socket.receive_buffer_bytes() >> 10, buffer.is_fixed));
        assert_eq!(states, [(384, false), (256, true), (192, true)]);

        sockets[..2].iter().for_each(|(_, buffer)| buffer.release(&budget));
        let (socket, buffer) = &mut sockets[2];
        buffer.on_read(64 << 10, false, socket, &budget);
        assert_eq!(socket.receive_buffer_bytes(), 384 << 10);
        buffer.release(&budget);
        assert_eq!(budget.used.into_inner(), 0);
    }
}
