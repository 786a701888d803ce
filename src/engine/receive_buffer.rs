//! Limits the kernel memory that unread input can take.
//!
//! Linux grows the receive buffer of a socket that is read quickly, up to several MiB. If the relay then reads slowly,
//! because of a rate limit or backpressure, the peer fills that buffer, and nothing can free it. The growth is therefore
//! limited in advance: all sockets share a budget, and a buffer is frozen while it has taken as much as is still free.
//! An anonymous WebSocket's buffer is always frozen.
//!
//! A distant peer needs a large buffer, because it can send only one buffer per round trip. If the budget denies it one,
//! the cores shrink idle buffers (`connections/receive_buffer_scan.rs`). Merely not counting those would let them all
//! fill at once. A shrunk buffer is restored when its peer uploads again.
//!
//! Buffers shrink at no other time, because the kernel then drops data that it has invited the peer to send. An idle
//! peer must retransmit its next burst if that outruns the relay, which costs 200 ms nearby and over a second at a
//! distance. A busy one would stall for seconds.
//!
//! From Linux 5.15, a socket holds about 128 KiB of unread input, and all together about `AEP_RECEIVE_BYTES` more.
//! Older kernels apply only `net.ipv4.tcp_rmem`.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::time::Now;
use crate::engine::socket::Socket;
use crate::ops::test_timeouts::test_override_or_default;

/// The size that any buffer may have, which is Linux's default.
const INITIAL_BYTES: usize = 128 << 10;
/// The unit of [`ReceiveBuffer::growth`].
const UNIT_BYTES: usize = 32 << 10;
/// The round trip from which a peer is distant. A nearer one can send over 30 MB/s through the initial buffer.
const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(2);
/// The growth from which a buffer is too large to make others shrink.
const SUFFICIENT_GROWTH_BYTES: usize = 2 << 20;
/// The length of a tick. Shrinking is requested at most once per tick.
const TICK_MS: u64 = 250;
/// A buffer is idle if it has not been measured for this many ticks. Its peer may still send small events.
const IDLE_TICKS: u8 = 4;

/// The bytes by which all receive buffers have grown, and may grow. Every read loads it, so it has its own cache line.
#[derive(Debug)]
#[repr(align(128))]
pub(super) struct GrowthBudget {
    used: AtomicUsize,
    limit: usize,
    /// The tick of the last request to shrink idle buffers.
    shrink_request: AtomicU64,
}

impl GrowthBudget {
    pub(super) const fn new(limit: usize) -> Self {
        Self { used: AtomicUsize::new(0), limit, shrink_request: AtomicU64::new(0) }
    }

    /// Requests that idle buffers shrink, if the peer that uploads through `socket` is distant. Returns whether the
    /// request is new, in which case the caller must wake the cores.
    pub(super) fn request_shrinking_for(&self, socket: &Socket, now: Now) -> bool {
        let tick = now.0 / TICK_MS;
        if !self.is_over_half_used() || self.last_shrink_request() >= tick {
            return false;
        }

        let threshold = test_override_or_default("DISTANT_ROUND_TRIP", DISTANT_ROUND_TRIP);
        let is_distant = socket.shortest_round_trip().is_some_and(|round_trip| round_trip >= threshold);
        is_distant && self.shrink_request.fetch_max(tick, Ordering::Relaxed) < tick
    }

    #[inline]
    pub(super) fn last_shrink_request(&self) -> u64 {
        self.shrink_request.load(Ordering::Relaxed)
    }

    fn is_over_half_used(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.limit / 2
    }
}

/// What is known of one socket's receive buffer.
#[derive(Debug, Default)]
pub(super) struct ReceiveBuffer {
    /// The socket's part of the budget.
    growth: u16,
    /// The bytes read since the last measurement. A buffer grows only when it is read.
    unchecked: u16,
    /// The growth that a shrunk buffer has lost, up to 8 MiB. The buffer stays frozen until that is restored.
    growth_to_restore: u8,
    /// The tick of the last measurement.
    measured_at: u8,
    is_frozen: bool,
}

impl ReceiveBuffer {
    /// Freezes or thaws the buffer, because the read that follows may make it grow.
    #[inline]
    pub(super) fn before_read(&mut self, socket: &Socket, budget: &GrowthBudget) {
        self.set_frozen(socket, self.must_freeze(budget));
    }

    /// Stops or allows the buffer's growth.
    #[inline]
    pub(super) fn set_frozen(&mut self, socket: &Socket, is_frozen: bool) {
        if is_frozen != self.is_frozen {
            self.is_frozen = is_frozen;
            socket.freeze_receive_buffer(is_frozen);
        }
    }

    fn must_freeze(&self, budget: &GrowthBudget) -> bool {
        let has_its_share = self.growth_bytes() + budget.used.load(Ordering::Relaxed) >= budget.limit;
        has_its_share || self.growth_to_restore > 0
    }

    /// Returns whether the budget keeps a buffer small that has just been measured.
    pub(super) fn is_starved(&self, budget: &GrowthBudget) -> bool {
        self.growth_bytes() < SUFFICIENT_GROWTH_BYTES && self.must_freeze(budget)
    }

    /// Counts bytes that were read. Returns whether the buffer must be measured: after 64 KiB, or if input has piled up.
    #[inline]
    pub(super) fn count_read(&mut self, bytes: usize, piles_up: bool) -> bool {
        if !piles_up && let Ok(unchecked) = u16::try_from(usize::from(self.unchecked) + bytes) {
            self.unchecked = unchecked;
            return false;
        }
        self.unchecked = 0;
        true
    }

    /// Charges the buffer's growth to the budget, after restoring it if it was shrunk.
    #[inline(never)]
    pub(super) fn measure_and_charge_growth(&mut self, socket: &Socket, budget: &GrowthBudget, now: Now) {
        self.measured_at = wrapping_tick(now);
        if self.growth_to_restore > 0 {
            self.restore(socket, budget);
        }

        let units = socket.receive_buffer_bytes().saturating_sub(INITIAL_BYTES).div_ceil(UNIT_BYTES);
        let growth = u16::try_from(units).unwrap_or(u16::MAX);
        if growth > self.growth {
            budget.used.fetch_add(usize::from(growth - self.growth) * UNIT_BYTES, Ordering::Relaxed);
            self.growth = growth;
        }
    }

    /// Grows a shrunk buffer as far as its share allows. Linux would not: it grows a buffer only when the peer exceeds
    /// its highest rate so far, which a smaller buffer prevents.
    fn restore(&mut self, socket: &Socket, budget: &GrowthBudget) {
        let wanted = usize::from(self.growth_to_restore) * UNIT_BYTES;
        let free = budget.limit.saturating_sub(budget.used.load(Ordering::Relaxed));
        let allowed = wanted.min(free.midpoint(self.growth_bytes()));

        if allowed > self.growth_bytes() {
            socket.grow_frozen_receive_buffer(INITIAL_BYTES + allowed);
        }
        if allowed == wanted {
            self.growth_to_restore = 0;
        }
    }

    /// Gives an idle and empty buffer its initial size, if over half of the budget is used.
    pub(super) fn shrink_if_idle(&mut self, socket: &Socket, budget: &GrowthBudget, now: Now) {
        let is_idle = wrapping_tick(now).wrapping_sub(self.measured_at) >= IDLE_TICKS;
        if self.growth == 0 || !is_idle || !budget.is_over_half_used() || socket.has_input() {
            return;
        }

        if socket.shrink_and_freeze_receive_buffer(INITIAL_BYTES) {
            self.return_growth_to_budget(budget);
            self.growth_to_restore = self.growth_to_restore.max(u8::try_from(self.growth).unwrap_or(u8::MAX));
            self.growth = 0;
            self.is_frozen = true;
        }
    }

    /// Returns the socket's part to the budget.
    pub(super) fn return_growth_to_budget(&self, budget: &GrowthBudget) {
        if self.growth > 0 {
            budget.used.fetch_sub(self.growth_bytes(), Ordering::Relaxed);
        }
    }

    fn growth_bytes(&self) -> usize {
        usize::from(self.growth) * UNIT_BYTES
    }
}

/// Returns the current tick's lowest byte. An idle buffer therefore seems busy for one second in 64.
const fn wrapping_tick(now: Now) -> u8 {
    (now.0 / TICK_MS) as u8
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::engine::clock::Clock;

    const IDLE_AT: Now = Now(1000);

    fn wait_for_input(socket: &Socket) {
        let clock = Clock::start();
        while !socket.has_input() {
            assert!(clock.elapsed_since(Duration::ZERO) < Duration::from_secs(60), "the input has not arrived");
            std::thread::yield_now();
        }
    }

    /// Returns a socket whose buffer has grown by 256 KiB, and its peer.
    fn grown_socket(budget: &GrowthBudget) -> (Socket, ReceiveBuffer, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = mio::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // Linux doubles this size.
        socket2::SockRef::from(&stream).set_recv_buffer_size(192 << 10).unwrap();

        let socket = Socket::new(stream);
        let mut buffer = ReceiveBuffer::default();
        buffer.measure_and_charge_growth(&socket, budget, Now(0));
        buffer.before_read(&socket, budget);
        (socket, buffer, listener.accept().unwrap().0)
    }

    #[test]
    #[ignore = "needs a kernel feature"]
    fn only_idle_and_empty_buffers_shrink_until_half_of_the_budget_is_free() {
        let budget = GrowthBudget::new(1 << 20);
        let mut sockets = [(); 3].map(|()| grown_socket(&budget));
        let (throttled, _, peer) = &mut sockets[0];
        peer.write_all(b"unread").unwrap();
        wait_for_input(throttled);

        for (now, expected_kib) in [(Now(999), [384, 384, 384]), (IDLE_AT, [384, 128, 384])] {
            let sizes_kib = sockets.each_mut().map(|(socket, buffer, _)| {
                buffer.shrink_if_idle(socket, &budget, now);
                socket.receive_buffer_bytes() >> 10
            });
            assert_eq!(sizes_kib, expected_kib);
        }
        assert_eq!(budget.used.into_inner(), 512 << 10);
    }

    #[test]
    #[ignore = "needs a kernel feature"]
    fn a_shrunk_buffer_is_restored_only_when_the_budget_allows_it() {
        let budget = GrowthBudget::new(512 << 10);
        let (socket, mut buffer, _peer) = grown_socket(&budget);
        let others = [(); 2].map(|()| grown_socket(&budget));
        buffer.shrink_if_idle(&socket, &budget, IDLE_AT);

        buffer.measure_and_charge_growth(&socket, &budget, IDLE_AT);
        assert_eq!(socket.receive_buffer_bytes(), INITIAL_BYTES);

        others.iter().for_each(|(_, other, _)| other.return_growth_to_budget(&budget));
        buffer.measure_and_charge_growth(&socket, &budget, IDLE_AT);
        assert!(socket.receive_buffer_bytes() > INITIAL_BYTES);
        assert!(socket.receive_buffer_bytes() <= INITIAL_BYTES + budget.used.into_inner());
    }

    #[test]
    #[ignore = "needs a kernel feature"]
    fn a_buffer_keeps_its_size_through_repeated_shrinking() {
        let budget = GrowthBudget::new(1 << 20);
        let (mut socket, mut buffer, mut peer) = grown_socket(&budget);
        let _others = [(); 2].map(|()| grown_socket(&budget));

        // Linux derives its overhead from the packets that arrive.
        let mut bytes = [0; 16 << 10];
        peer.write_all(&bytes).unwrap();
        wait_for_input(&socket);
        socket.read(&mut bytes).unwrap();

        for _ in 0..3 {
            buffer.shrink_if_idle(&socket, &budget, IDLE_AT);
            assert_eq!(socket.receive_buffer_bytes(), INITIAL_BYTES);

            buffer.measure_and_charge_growth(&socket, &budget, Now(0));
            assert_eq!(buffer.growth_bytes(), 256 << 10);
        }
    }

    #[test]
    fn a_buffer_is_starved_only_when_the_budget_stops_its_growth() {
        let budget = GrowthBudget::new(900 << 10);
        let [(_, buffer, _), _] = [(); 2].map(|()| grown_socket(&budget));
        assert!(budget.is_over_half_used() && !buffer.is_starved(&budget));

        grown_socket(&budget);
        assert!(buffer.is_starved(&budget));
    }

    #[test]
    fn receive_buffer_size_is_frozen_only_while_the_growth_budget_is_low() {
        let budget = GrowthBudget::new(640 << 10);
        let [(_, first, _), (socket, mut second, _peer)] = [(); 2].map(|()| grown_socket(&budget));
        assert_eq!([first.is_frozen, second.is_frozen], [false, true]);
        assert_eq!(socket.receive_buffer_bytes(), 384 << 10);

        first.return_growth_to_budget(&budget);
        second.before_read(&socket, &budget);
        assert!(!second.is_frozen);
        second.return_growth_to_budget(&budget);
        assert_eq!(budget.used.into_inner(), 0);
    }
}
