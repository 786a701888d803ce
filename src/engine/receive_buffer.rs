//! Limits the kernel memory that unread input can take.
//!
//! Linux grows the receive buffer of a socket that is read quickly, up to several MiB. If the relay then reads slowly,
//! because of a rate limit or backpressure, the peer fills that buffer, and nothing can free it. The growth is therefore
//! limited in advance: all sockets share a budget, and a buffer is frozen while it has taken as much as is still free.
//!
//! A buffer is never made smaller. The kernel would drop data that it has invited the peer to send, and the peer's
//! retransmissions would stall it for seconds.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::socket::Socket;

/// The size that any buffer may have, which is Linux's default.
const INITIAL_BYTES: usize = 128 << 10;
/// The unit of [`ReceiveBuffer::growth`].
const UNIT_BYTES: usize = 32 << 10;

/// The bytes by which all receive buffers have grown, and may grow. Every read loads it, so it has its own cache line.
#[derive(Debug)]
#[repr(align(128))]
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
    /// The bytes read since the last measurement. A buffer grows only when it is read.
    unchecked: u16,
    is_frozen: bool,
}

impl ReceiveBuffer {
    /// Freezes or thaws the buffer, because the read that follows may make it grow.
    #[inline]
    pub(super) fn before_read(&mut self, socket: &Socket, budget: &GrowthBudget) {
        let must_freeze = self.growth_bytes() + budget.used.load(Ordering::Relaxed) >= budget.limit;
        if must_freeze != self.is_frozen {
            self.is_frozen = must_freeze;
            socket.freeze_receive_buffer(must_freeze);
        }
    }

    /// Counts bytes that were read, and measures the buffer after 64 KiB, or if input has piled up.
    #[inline]
    pub(super) fn after_read(&mut self, bytes: usize, piles_up: bool, socket: &Socket, budget: &GrowthBudget) {
        match u16::try_from(usize::from(self.unchecked) + bytes) {
            Ok(unchecked) if !piles_up => self.unchecked = unchecked,
            _ => self.measure_and_charge_growth(socket, budget),
        }
    }

    #[inline(never)]
    fn measure_and_charge_growth(&mut self, socket: &Socket, budget: &GrowthBudget) {
        self.unchecked = 0;
        let units = socket.receive_buffer_bytes().saturating_sub(INITIAL_BYTES).div_ceil(UNIT_BYTES);
        let growth = u16::try_from(units).unwrap_or(u16::MAX);
        if growth > self.growth {
            budget.used.fetch_add(usize::from(growth - self.growth) * UNIT_BYTES, Ordering::Relaxed);
            self.growth = growth;
        }
    }

    /// Returns a closed socket's part to the budget.
    pub(super) fn return_growth_to_budget(&self, budget: &GrowthBudget) {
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
    fn receive_buffer_size_is_frozen_only_while_the_growth_budget_is_low() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let budget = GrowthBudget::new(640 << 10);
        let [(_, first), (socket, mut second)] = [(); 2].map(|()| {
            let stream = mio::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            // Linux doubles this size.
            socket2::SockRef::from(&stream).set_recv_buffer_size(192 << 10).unwrap();
            let socket = Socket::new(stream);
            let mut buffer = ReceiveBuffer::default();
            buffer.after_read(64 << 10, false, &socket, &budget);
            buffer.before_read(&socket, &budget);
            (socket, buffer)
        });
        assert_eq!([first.is_frozen, second.is_frozen], [false, true]);
        assert_eq!(socket.receive_buffer_bytes(), 384 << 10);

        first.return_growth_to_budget(&budget);
        second.before_read(&socket, &budget);
        assert!(!second.is_frozen);
        second.return_growth_to_budget(&budget);
        assert_eq!(budget.used.into_inner(), 0);
    }
}
