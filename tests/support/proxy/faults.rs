//! The faults that apply to all connections of a proxy.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::connection::{Connection, Direction};

/// The most bytes that are sent at once under a rate limit.
const THROTTLED_PACKET_BYTES: usize = 4096;

/// The fault controls of a proxy.
#[derive(Default)]
pub struct Faults {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) receive_buffer: Option<usize>,
    pub(super) bytes_max: Option<u64>,
    pub(super) closes_both_directions: bool,
    pub(super) is_rejecting: bool,
    pub(super) has_connected: bool,
    pub(super) connections: Vec<Weak<Connection>>,
    /// Keeps silenced connections open after their threads have exited.
    silenced: Vec<Arc<Connection>>,
    /// Indexed by [`Direction`].
    held: [bool; 2],
    delay: Duration,
    /// The bytes that may still pass to clients, if limited.
    allowance: Option<usize>,
    /// The rate that all connections share, or 0 for no limit.
    bytes_per_second: u64,
    /// When the packets that are queued at that rate will have passed.
    busy_until: Option<Instant>,
}

impl Faults {
    /// Returns whether a connection has reached the server since the last cut.
    pub fn has_connected_since_disconnect(&self) -> bool {
        self.lock_state().has_connected
    }

    /// Closes every connection. New connections are not affected.
    pub fn disconnect_all(&self) {
        let mut state = self.lock_state();
        for connection in state.connections.drain(..).filter_map(|connection| connection.upgrade()) {
            connection.close();
        }
        state.silenced.clear();
        state.has_connected = false;
    }

    /// Closes every connection, and closes new ones right after the TCP handshake until `Proxy::resume_accepting` is called.
    pub fn disconnect_all_and_reject_new(&self) {
        self.lock_state().is_rejecting = true;
        self.disconnect_all();
    }

    /// Makes the existing connections discard everything, including a FIN. New connections are not affected.
    pub fn blackhole_connections(&self) {
        let mut state = self.lock_state();
        state.silenced = state.connections.iter().filter_map(Weak::upgrade).collect();
        for connection in &state.silenced {
            connection.is_silenced.store(true, Ordering::SeqCst);
        }
    }

    /// Sets which directions are held, as in a network partition. Held bytes and FINs arrive after the release.
    pub fn hold_traffic(&self, to_server: bool, to_client: bool) {
        self.lock_state().held = [to_server, to_client];
        self.changed.notify_all();
    }

    /// Ends a [`Self::hold_traffic`].
    pub fn release_traffic(&self) {
        self.hold_traffic(false, false);
    }

    /// Holds both directions until `action` has returned.
    pub fn hold_traffic_during(&self, action: impl FnOnce()) {
        self.hold_traffic(true, true);
        action();
        self.release_traffic();
    }

    /// Pauses before forwarding each read of up to 64 KiB. This also limits the throughput.
    pub fn set_delay_ms(&self, milliseconds: u64) {
        self.lock_state().delay = Duration::from_millis(milliseconds);
    }

    /// Limits the rate of all connections together. 0 removes the limit.
    pub fn limit_bytes_per_second(&self, bytes_per_second: u64) {
        self.lock_state().bytes_per_second = bytes_per_second;
    }

    /// Lets `bytes` more pass to all clients together, and holds the rest until the next call.
    pub fn stall_after_bytes(&self, bytes: usize) {
        self.lock_state().allowance = Some(bytes);
        self.changed.notify_all();
    }

    /// Returns whether the bytes that [`Self::stall_after_bytes`] allowed have passed.
    pub fn is_byte_allowance_used_up(&self) -> bool {
        self.lock_state().allowance == Some(0)
    }

    pub(super) fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Waits for the delay, and then until `direction` is not held.
    pub(super) fn wait_while_traffic_is_held(&self, direction: Direction) {
        let delay = self.lock_state().delay;
        thread::sleep(delay);
        drop(self.changed.wait_while(self.lock_state(), |state| state.held[direction as usize]).unwrap());
    }

    /// Waits until the rate limit lets some of `count` bytes pass, and returns how many.
    pub(super) fn wait_for_rate_limit(&self, count: usize) -> usize {
        let mut state = self.lock_state();
        if state.bytes_per_second == 0 {
            return count;
        }
        let count = count.min(THROTTLED_PACKET_BYTES);
        let duration = Duration::from_micros(count as u64 * 1_000_000 / state.bytes_per_second);
        let now = Instant::now();
        let passed_at = state.busy_until.unwrap_or(now).max(now) + duration;
        state.busy_until = Some(passed_at);
        drop(state);
        thread::sleep(passed_at - now);
        count
    }

    /// Waits until the allowance lets some of `count` bytes pass to a client, and returns how many.
    pub(super) fn wait_for_byte_allowance(&self, count: usize) -> usize {
        let mut state = self.changed.wait_while(self.lock_state(), |state| state.allowance == Some(0)).unwrap();
        let Some(allowance) = &mut state.allowance else { return count };
        let count = count.min(*allowance);
        *allowance -= count;
        count
    }
}
