//! The state that all cores share: atomic counts for the process-wide limits, and control flags.
//! The only lock guards the upload priority, which is unused until the receive budget is full.
//!
//! The modules that read a count enforce its limit (`core/accept.rs`, `connections/input_budgets.rs`,
//! `connections/backpressure.rs`).
//!
//! Invariants: whatever is added to a count is subtracted again, so the counts return to 0 when all connections have
//! closed and their input is processed.
//! A core may see a slightly stale count; every limit tolerates one extra connection per core.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use crossbeam_channel::Sender;
use mio::net::TcpListener;
use rustls::ServerConfig;

use crate::base::mutex::lock;
use crate::base::time::{Deadline, Now};
use crate::engine::backlog_totals::BacklogTotals;
use crate::engine::clock::EngineClock;
use crate::engine::connection_handover::{Handover, MovedConnectionCounts};
use crate::engine::core_signal::CoreSignal;
use crate::engine::delivery_blocks::lending;
use crate::engine::group_backpressure::GroupBackpressure;
use crate::engine::limit_warnings::{LimitWarnings, ProcessLimit};
use crate::engine::mailbox::Inbox;
use crate::engine::mailbox::wakeup::{WakeCondition, adjust_total_and_check_eased, wake_waiting_cores};
use crate::engine::receive_buffer::GrowthBudget;
use crate::engine::service::{Admits, ClientPolicy, ConnId, CoreId, GROUPS, Group};
use crate::engine::socket::proxy_protocol::ProxyPolicy;
use crate::engine::waiting_input::{InputSource, SourceCounts, WaitingBytes};
use crate::limits::{BORROWERS_MAX, CORES_MAX, FAVOUR_BYTES_PER_SECOND_MIN, FAVOUR_TIME, Limits, RECEIVE_BYTES_FREE};

/// A core hands new sockets over once it has this many more connections than the least loaded core.
const IMBALANCE_MAX: usize = 8;

/// How long a core waits before it takes receive priority again. Without the wait, it would always beat the other
/// cores.
const PRIORITY_BACKOFF_MS: u64 = 2;

#[derive(Debug)]
pub(super) struct ProcessState {
    /// The limits at startup. Each core has its own copy for the values that a reload can change.
    pub(super) limits: Limits,
    pub(super) inboxes: Arc<[Inbox]>,
    loads: Vec<CoreLoad>,
    connections: AtomicUsize,
    /// The connections that the service may admit beyond the limit. Set before the cores start.
    pub(super) connection_reserve: OnceLock<usize>,
    /// The cores lend pages while there are fewer connections than this. It is 0 if lending is off.
    lending_connections_max: AtomicUsize,
    receiving_bytes: AtomicUsize,
    /// The part of `receiving_bytes` whose source is known.
    pub(super) receiving_by_source: SourceCounts,
    pub(super) receive_buffers: GrowthBudget,
    pub(super) waiting_bytes: WaitingBytes,
    /// The number of waiting POSTs whose connections have ended.
    pub(super) abandoned_requests: SourceCounts,
    /// The connection that has receive priority, or had it last (`connections/input_budgets.rs`).
    priority_holder: AtomicU64,
    /// The time in milliseconds from which a waiting connection may take over the priority. `priority_holder` changes
    /// only under this lock. Otherwise a core could see a new holder with the previous one's time, and displace it.
    priority_until: Mutex<u64>,
    /// The number of connections that hold memory beyond the receive budget.
    borrowers: AtomicUsize,
    /// The connection with priority cannot borrow, because there are too many borrowers.
    needs_borrower_slot: AtomicBool,
    pub(super) backlogs: BacklogTotals,
    paces: [GroupBackpressure; GROUPS],
    pub(super) control: ControlFlags,
    /// The listener was inherited.
    pub(super) is_port_inherited: bool,
    /// One bit per core that has not reported being idle during the shutdown.
    busy_cores: AtomicU64,
    pub(super) limit_warnings: LimitWarnings,
    /// Connections that were closed during the drain with bytes still queued.
    pub(super) disconnected_in_drain: AtomicUsize,
    /// Set before the cores start if TCP connections must use TLS.
    pub(super) tls: OnceLock<Arc<ServerConfig>>,
    pub(super) proxy: ProxyPolicy,
    /// Passes connections to each core. Set when the cores start.
    pub(super) handover_senders: OnceLock<Vec<Sender<Handover>>>,
    /// Set when the cores start.
    pub(super) clock: OnceLock<EngineClock>,
    pub(super) moves: MovedConnectionCounts,
    /// Indexed by core.
    pub(super) opening: Vec<OpeningStatus>,
    /// A core has written an HTTP response (`connections/flush/crowd_pace.rs`).
    pub(super) responded: CoreSignal,
    /// A core waits for another thread to store events (`connections/flush/cpu_yield.rs`).
    pub(super) commit_pending: CoreSignal,
}

/// What other cores can see of one core's new connections; see `connections/publish_ordering/mod.rs`.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct OpeningStatus {
    /// Weak, so that the core can close them.
    pub(super) listeners: OnceLock<Vec<Weak<TcpListener>>>,
    /// The core is accepting, or has unread connections or unanswered stream requests.
    pub(super) is_opening: AtomicBool,
    /// The number of the latest round that was requested from the core.
    pub(super) requested: AtomicU64,
    /// The number of the latest round that the core has finished.
    pub(super) finished: AtomicU64,
}

/// Requests from an `EngineHandle`, which wakes every core after setting one.
#[derive(Debug, Default)]
pub(super) struct ControlFlags {
    pub(super) drain: AtomicBool,
    pub(super) close_port: AtomicBool,
    /// The number of reloads requested.
    pub(super) reloads: AtomicU64,
}

/// One core's load, on a dedicated cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CoreLoad {
    connections: AtomicUsize,
    highest_backlog_cost: AtomicU64,
}

/// How much the receive budget lets a connection read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiveGrant {
    /// The budget has capacity.
    All,
    /// Only this many bytes, which are exempt from the budget.
    Exempt(usize),
    /// Any amount, as borrowed memory, because the connection has priority.
    Borrowed,
    Nothing,
}

/// Identifies a connection across all cores, in one atomic word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GlobalConnId(u64);

impl GlobalConnId {
    /// Packs the core into 6 bits, the low bits of the generation into 26, the slot into 32.
    pub(super) const fn new(core: CoreId, conn: ConnId) -> Self {
        Self((core.0 as u64) << Self::CORE_SHIFT | (conn.generation as u64 & 0x3ff_ffff) << 32 | conn.slot as u64)
    }

    const CORE_SHIFT: u32 = 58;

    const fn core(self) -> u64 {
        self.0 >> Self::CORE_SHIFT
    }

    /// Returns an id on the same core that matches no connection, because no slab uses the last slot.
    const fn unused_id_on_same_core(self) -> Self {
        Self(self.0 | ((1 << Self::CORE_SHIFT) - 1))
    }
}

impl ProcessState {
    pub(super) fn new(limits: Limits, inboxes: Arc<[Inbox]>, is_port_inherited: bool) -> Self {
        assert!((1..=CORES_MAX).contains(&inboxes.len()), "a process must have 1 to {CORES_MAX} cores");
        Self {
            paces: std::array::from_fn(|_| GroupBackpressure::new(&limits)),
            receive_buffers: GrowthBudget::new(limits.receiving_bytes_max),
            waiting_bytes: WaitingBytes::new(&limits),
            abandoned_requests: SourceCounts::default(),
            backlogs: BacklogTotals::new(limits.backlog_bytes_max),
            limits,
            loads: inboxes.iter().map(|_| CoreLoad::default()).collect(),
            opening: inboxes.iter().map(|_| OpeningStatus::default()).collect(),
            responded: CoreSignal::default(),
            commit_pending: CoreSignal::default(),
            moves: MovedConnectionCounts::new(inboxes.len()),
            inboxes,
            connections: AtomicUsize::new(0),
            connection_reserve: OnceLock::new(),
            lending_connections_max: AtomicUsize::new(0),
            receiving_bytes: AtomicUsize::new(0),
            receiving_by_source: SourceCounts::default(),
            priority_holder: AtomicU64::new(GlobalConnId(0).unused_id_on_same_core().0),
            priority_until: Mutex::new(0),
            borrowers: AtomicUsize::new(0),
            needs_borrower_slot: AtomicBool::new(false),
            control: ControlFlags::default(),
            is_port_inherited,
            busy_cores: AtomicU64::new(u64::MAX),
            disconnected_in_drain: AtomicUsize::new(0),
            limit_warnings: LimitWarnings::default(),
            tls: OnceLock::new(),
            proxy: ProxyPolicy::default(),
            handover_senders: OnceLock::new(),
            clock: OnceLock::new(),
        }
    }

    pub(super) fn cores(&self) -> usize {
        self.loads.len()
    }

    /// Lets the cores lend pages, except while connections may soon need the files' share of `descriptors`.
    pub(super) fn allow_lending(&self, descriptors: usize) {
        self.lending_connections_max.store(self.connections_beside_lending(descriptors), Ordering::Relaxed);
    }

    /// Records that a connection has found no descriptor. From then on, lending assumes that the process has only as
    /// many descriptors as it has connections now.
    pub(super) fn on_descriptors_exhausted(&self, now: Now) {
        self.limit_warnings.record_limit_hit(ProcessLimit::Descriptors, now);

        let descriptors = self.connections.load(Ordering::Relaxed);
        self.lending_connections_max.fetch_min(self.connections_beside_lending(descriptors), Ordering::Relaxed);
    }

    fn connections_beside_lending(&self, descriptors: usize) -> usize {
        // The second half is for the connections that the cores accept before their next flush closes the files.
        descriptors.saturating_sub(2 * lending::FILES_MAX * self.cores())
    }

    #[inline]
    pub(super) fn has_descriptors_for_lending(&self) -> bool {
        self.connections.load(Ordering::Relaxed) < self.lending_connections_max.load(Ordering::Relaxed)
    }

    /// Records whether a draining core is busy. Returns whether any core is. If none is, the caller sees the messages
    /// that the others sent while they were busy.
    pub(super) fn set_core_busy_and_check_any(&self, core: CoreId, is_busy: bool) -> bool {
        let all = u64::MAX >> (64 - self.cores());
        let own = 1 << core.0;
        let before = if is_busy {
            self.busy_cores.fetch_or(own, Ordering::AcqRel)
        } else {
            self.busy_cores.fetch_and(!own, Ordering::AcqRel)
        };
        is_busy || before & all & !own != 0
    }

    /// Counts a new connection and returns its core: `here`, or the least loaded core if `here` has too many. Returns
    /// `None` at the connection limit.
    pub(super) fn assign_core(&self, here: CoreId) -> Option<CoreId> {
        if self.connections.fetch_add(1, Ordering::Relaxed) >= self.limits.connections_max {
            self.connections.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let count = |load: &CoreLoad| load.connections.load(Ordering::Relaxed);
        let own = self.core_load(here).map_or(0, count);
        let smallest = (0..).map(CoreId).zip(&self.loads).min_by_key(|(_, load)| count(load));
        let core = match smallest {
            Some((core, load)) if own >= count(load) + IMBALANCE_MAX => core,
            _ => here,
        };
        if let Some(load) = self.core_load(core) {
            load.connections.fetch_add(1, Ordering::Relaxed);
        }
        Some(core)
    }

    /// Counts an excess connection of `core` as a connection. Fails if the reserve is full, or `held` exceeds half of
    /// it.
    pub(super) fn try_take_reserved_connection_slot(&self, core: CoreId, held: usize) -> bool {
        // Without a reserve, an excess connection below the limit means that the descriptors have run out.
        let Some(reserve) = self.connection_reserve.get().filter(|reserve| **reserve > 0) else { return false };
        if held > reserve.div_ceil(2) {
            return false;
        }
        let add_one = |count| (count < self.limits.connections_max + reserve).then_some(count + 1);
        let is_counted = self.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add_one).is_ok();
        if is_counted && let Some(load) = self.core_load(core) {
            load.connections.fetch_add(1, Ordering::Relaxed);
        }
        is_counted
    }

    /// Returns whether a group must refuse new bodies. The memory budget has one small body per connection, so no more
    /// POSTs may be abandoned than there can be connections.
    pub(super) fn has_too_many_abandoned_requests(&self, group: Group) -> bool {
        let reserve = self.connection_reserve.get().copied().unwrap_or(0);
        self.abandoned_requests.is_full_for(InputSource::Bodies(group), self.limits.connections_max + reserve)
    }

    /// Reverses [`Self::assign_core`] or [`Self::try_take_reserved_connection_slot`].
    pub(super) fn release_connection(&self, core: CoreId) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        if let Some(load) = self.core_load(core) {
            load.connections.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Counts a connection for the core `to` instead of `from`.
    pub(super) fn move_connection_count(&self, from: CoreId, to: CoreId) {
        if let Some((from, to)) = self.core_load(from).zip(self.core_load(to)) {
            from.connections.fetch_sub(1, Ordering::Relaxed);
            to.connections.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Passes a connection to the core that it is counted for. If that core has exited, closes it and returns false.
    pub(super) fn hand_connection_to_core(&self, core: CoreId, handover: Handover) -> bool {
        let index = usize::from(core.0);
        let sender = self.handover_senders.get().and_then(|senders| senders.get(index));
        let is_sent = sender.is_some_and(|sender| sender.send(handover).is_ok());
        if is_sent {
            self.inboxes[index].wake_if_sleeping();
        } else {
            self.release_connection(core);
        }
        is_sent
    }

    /// Changes a connection's share of the receive budget from `before` to `now` bytes.
    pub(super) fn update_receive_usage(&self, before: usize, now: usize) {
        if adjust_total_and_check_eased(&self.receiving_bytes, before, now, |bytes| {
            bytes < self.limits.receiving_bytes_max
        }) {
            wake_waiting_cores(&self.inboxes, WakeCondition::RECEIVING);
        }
    }

    /// Wakes the cores that wait for events. It may miss a core that is about to wait.
    #[cold]
    pub(super) fn wake_sleeping_cores(&self) {
        for inbox in &*self.inboxes {
            inbox.wake_if_sleeping();
        }
    }

    /// Registers a core for a wakeup when more may be received. The core must then check once more.
    pub(super) fn wait_for_receive_budget(&self, core: CoreId) {
        if let Some(inbox) = self.inboxes.get(usize::from(core.0)) {
            inbox.register_for_wakeup(WakeCondition::RECEIVING);
        }
    }

    /// Returns whether the receive budget has capacity.
    pub(super) fn has_receive_capacity(&self) -> bool {
        self.receiving_bytes.load(Ordering::Relaxed) < self.limits.receiving_bytes_max
    }

    /// Returns whether anonymous clients may keep their input, and a further `bytes`.
    pub(super) fn has_capacity_for_anonymous_input(&self, bytes: usize) -> bool {
        let source = InputSource::Anonymous;
        let held = self.receiving_by_source.get(source) + self.waiting_bytes.get(source);
        held + bytes <= self.limits.receiving_bytes_max / 2
            && self.has_receive_capacity()
            && !self.waiting_bytes.is_at_limit()
    }

    /// Returns whether a source may receive even if the receive budget is full. The paused uploads of a stalled source
    /// can keep it full, which would otherwise make all other uploads take turns until the stall ends.
    #[inline]
    pub(super) fn has_guaranteed_receive_capacity(&self, source: Option<InputSource>) -> bool {
        self.waiting_bytes.is_at_limit()
            && source
                .is_some_and(|source| !self.receiving_by_source.has_used_share(source, self.limits.receiving_bytes_max))
    }

    /// Returns how much a connection may read after `received` bytes of its upload, and gives it priority if possible.
    /// `borrows` means that it already holds borrowed memory.
    pub(super) fn grant_receive_budget(
        &self,
        received: usize,
        borrows: bool,
        conn: GlobalConnId,
        now: Now,
    ) -> ReceiveGrant {
        if self.has_receive_capacity() {
            return ReceiveGrant::All;
        }
        if received < RECEIVE_BYTES_FREE {
            return ReceiveGrant::Exempt(RECEIVE_BYTES_FREE - received);
        }
        if !self.has_upload_priority(conn) && !self.take_upload_priority(conn, now) {
            return ReceiveGrant::Nothing;
        }
        let lends = borrows || self.borrowers.load(Ordering::Relaxed) < BORROWERS_MAX;
        if self.needs_borrower_slot.load(Ordering::Relaxed) == lends {
            self.needs_borrower_slot.store(!lends, Ordering::Relaxed);
        }
        if lends { ReceiveGrant::Borrowed } else { ReceiveGrant::Nothing }
    }

    /// Updates the number of borrowers for one connection's change.
    pub(super) fn update_over_budget_upload_count(&self, before: bool, now: bool) {
        if adjust_total_and_check_eased(&self.borrowers, before.into(), now.into(), |borrowers| {
            borrowers < BORROWERS_MAX
        }) {
            wake_waiting_cores(&self.inboxes, WakeCondition::RECEIVING);
        }
    }

    /// Returns whether this borrower must give up its memory for the connection with priority. Only one caller gets
    /// true; the request is repeated if that is not enough.
    pub(super) fn must_release_memory(&self, conn: GlobalConnId) -> bool {
        !self.has_upload_priority(conn) && self.needs_borrower_slot.swap(false, Ordering::Relaxed)
    }

    pub(super) fn has_upload_priority(&self, conn: GlobalConnId) -> bool {
        self.priority_holder.load(Ordering::Relaxed) == conn.0
    }

    /// Takes the priority if it has been released or has expired.
    fn take_upload_priority(&self, conn: GlobalConnId, now: Now) -> bool {
        let mut until = lock(&self.priority_until);
        if now.0 < *until + self.upload_priority_backoff_ms(conn) {
            return false;
        }

        self.priority_holder.store(conn.0, Ordering::Relaxed);
        *until = now.after(FAVOUR_TIME).0;
        true
    }

    /// Extends a connection's priority by the time that `bytes` take at the minimum rate, to at most [`FAVOUR_TIME`]
    /// from now.
    pub(super) fn extend_upload_priority(&self, conn: GlobalConnId, bytes: usize, now: Now) {
        let mut until = lock(&self.priority_until);
        if self.has_upload_priority(conn) {
            let earned_ms = bytes * 1000 / FAVOUR_BYTES_PER_SECOND_MIN;
            let extended = now.0.max(*until) + earned_ms as u64;
            *until = extended.min(now.after(FAVOUR_TIME).0);
        }
    }

    /// Releases the priority, if this connection has it.
    pub(super) fn release_upload_priority(&self, conn: GlobalConnId, now: Now) {
        // This runs after every read, so only the holder takes the lock.
        if self.has_upload_priority(conn) {
            self.release_upload_priority_unless_taken_over(conn, now);
            wake_waiting_cores(&self.inboxes, WakeCondition::RECEIVING);
        }
    }

    #[cold]
    fn release_upload_priority_unless_taken_over(&self, conn: GlobalConnId, now: Now) {
        let mut until = lock(&self.priority_until);
        if self.has_upload_priority(conn) {
            self.priority_holder.store(conn.unused_id_on_same_core().0, Ordering::Relaxed);
            *until = now.0;
        }
    }

    /// Returns when a waiting connection may take over the priority, or `None` if it already has it.
    pub(super) fn upload_priority_free_at(&self, conn: GlobalConnId) -> Option<Deadline> {
        let until = *lock(&self.priority_until) + self.upload_priority_backoff_ms(conn);
        (!self.has_upload_priority(conn)).then_some(Deadline(until))
    }

    /// Returns the extra milliseconds that a connection must wait if its core was the last to have priority.
    fn upload_priority_backoff_ms(&self, conn: GlobalConnId) -> u64 {
        let holder = GlobalConnId(self.priority_holder.load(Ordering::Relaxed));
        if holder.core() == conn.core() { PRIORITY_BACKOFF_MS } else { 0 }
    }

    /// Changes a connection's share of the backlog totals from `before` to `now` bytes. `group` is the one whose
    /// publishers the connection can delay.
    pub(super) fn update_backlog_totals(&self, group: Option<Group>, policy: ClientPolicy, before: usize, now: usize) {
        self.backlogs.update(policy, before, now);
        let Some(group) = group else { return };
        let admits = |bytes| Admits::for_queue_size(bytes, self.limits.group_backlog_bytes_max());
        if adjust_total_and_check_eased(self.group_backpressure(group).backlog_bytes_counter(), before, now, admits) {
            wake_waiting_cores(&self.inboxes, WakeCondition::backpressure_eased(group));
        }
    }

    /// Publishes the cost of a core's costliest backlog, and returns whether it is the highest in the process. If
    /// another core has a higher one, wakes that core.
    pub(super) fn has_costliest_backlog(&self, core: CoreId, cost: u64) -> bool {
        if let Some(load) = self.core_load(core) {
            load.highest_backlog_cost.store(cost, Ordering::Relaxed);
        }
        let highest = |load: &CoreLoad| load.highest_backlog_cost.load(Ordering::Relaxed);
        let holder = (0..).map(CoreId).zip(&self.loads).max_by_key(|(_, load)| highest(load));
        match holder {
            Some((other, load)) if other != core && highest(load) > cost => {
                if let Some(inbox) = self.inboxes.get(usize::from(other.0)) {
                    inbox.wake_if_sleeping();
                }
                false
            }
            _ => cost > 0,
        }
    }

    pub(super) fn group_backpressure(&self, group: Group) -> &GroupBackpressure {
        &self.paces[group.index()]
    }

    fn core_load(&self, core: CoreId) -> Option<&CoreLoad> {
        self.loads.get(usize::from(core.0))
    }
}

#[cfg(test)]
mod tests {
    use mio::{Poll, Token, Waker};

    use super::*;

    fn test_process(cores: usize, change: impl FnOnce(&mut Limits)) -> ProcessState {
        let mut limits = Limits::default();
        change(&mut limits);
        let inbox = || Inbox::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap());
        ProcessState::new(limits, (0..cores).map(|_| inbox()).collect(), false)
    }

    #[test]
    fn overloaded_core_hands_new_connections_over() {
        let process = test_process(3, |_| {});
        for _ in 0..IMBALANCE_MAX {
            assert_eq!(process.assign_core(CoreId(1)), Some(CoreId(1)));
        }
        assert_eq!(process.assign_core(CoreId(1)), Some(CoreId(0)));
        assert_eq!(process.assign_core(CoreId(1)), Some(CoreId(2)));
        assert_eq!(process.assign_core(CoreId(1)), Some(CoreId(1)), "the least loaded core now has a connection");
    }

    #[test]
    fn process_is_busy_until_every_core_reports_idle() {
        let process = test_process(2, |_| {});
        assert!(process.set_core_busy_and_check_any(CoreId(0), false), "the other core has not reported yet");
        assert!(
            process.set_core_busy_and_check_any(CoreId(1), true)
                && process.set_core_busy_and_check_any(CoreId(0), false)
        );
        assert!(
            !process.set_core_busy_and_check_any(CoreId(1), false)
                && !process.set_core_busy_and_check_any(CoreId(0), false)
        );
    }

    #[test]
    fn connection_limit_is_exact_and_a_close_frees_a_slot() {
        let process = test_process(1, |limits| limits.connections_max = 2);
        assert!(process.assign_core(CoreId(0)).is_some());
        assert!(process.assign_core(CoreId(0)).is_some());
        assert_eq!(process.assign_core(CoreId(0)), None);
        process.release_connection(CoreId(0));
        assert!(process.assign_core(CoreId(0)).is_some());
    }

    /// Returns a process whose receive budget is full.
    fn process_with_full_receive_budget(cores: usize) -> ProcessState {
        let process = test_process(cores, |limits| limits.receiving_bytes_max = 10);
        process.update_receive_usage(0, 10);
        process
    }

    fn global_conn_id(core: u16, slot: u32) -> GlobalConnId {
        GlobalConnId::new(CoreId(core), ConnId { slot, generation: 3 })
    }

    const LARGE: usize = RECEIVE_BYTES_FREE;

    #[test]
    fn full_receive_budget_lets_one_connection_continue() {
        let process = process_with_full_receive_budget(1);
        let may = |slot, now| process.grant_receive_budget(LARGE, false, global_conn_id(0, slot), Now(now));
        assert_eq!(may(1, 10), ReceiveGrant::Borrowed);
        assert_eq!(may(2, 10), ReceiveGrant::Nothing);
        process.release_upload_priority(global_conn_id(0, 2), Now(11));
        assert_eq!((may(1, 11), may(2, 11)), (ReceiveGrant::Borrowed, ReceiveGrant::Nothing));
        process.release_upload_priority(global_conn_id(0, 1), Now(12));
        assert_eq!(may(2, 12 + PRIORITY_BACKOFF_MS), ReceiveGrant::Borrowed);
        process.update_receive_usage(10, 9);
        assert_eq!((may(1, 20), may(2, 20)), (ReceiveGrant::All, ReceiveGrant::All));
    }

    #[test]
    fn small_uploads_are_exempt_from_the_receive_budget() {
        let process = process_with_full_receive_budget(2);
        assert_eq!(process.grant_receive_budget(LARGE, false, global_conn_id(0, 1), Now(10)), ReceiveGrant::Borrowed);
        process.update_receive_usage(10, 1000);
        for (received, grant) in
            [(0, ReceiveGrant::Exempt(LARGE)), (LARGE - 1, ReceiveGrant::Exempt(1)), (LARGE, ReceiveGrant::Nothing)]
        {
            assert_eq!(process.grant_receive_budget(received, false, global_conn_id(1, 2), Now(10)), grant);
        }
    }

    #[test]
    fn one_over_budget_upload_releases_memory_for_the_priority_upload() {
        let process = process_with_full_receive_budget(1);
        let may = |slot, borrows, now| process.grant_receive_budget(LARGE, borrows, global_conn_id(0, slot), Now(now));
        for slot in 0..BORROWERS_MAX as u32 {
            assert_eq!(may(slot, false, 10_000 * u64::from(slot + 1)), ReceiveGrant::Borrowed);
            process.update_over_budget_upload_count(false, true);
        }
        assert!(!process.must_release_memory(global_conn_id(0, 0)), "no other connection needs the memory");
        // The next connection gets priority, but must wait for a borrower to give way.
        assert_eq!(may(7, false, 50_000), ReceiveGrant::Nothing);
        assert!(
            process.has_upload_priority(global_conn_id(0, 7)) && !process.must_release_memory(global_conn_id(0, 7))
        );
        assert!(
            process.must_release_memory(global_conn_id(0, 0)) && !process.must_release_memory(global_conn_id(0, 1)),
            "only one borrower should give way"
        );
        process.update_over_budget_upload_count(true, false);
        assert_eq!(may(7, false, 50_001), ReceiveGrant::Borrowed);
        process.update_over_budget_upload_count(false, true);
        assert_eq!(may(7, true, 50_002), ReceiveGrant::Borrowed);
        assert!(!process.must_release_memory(global_conn_id(0, 1)));
    }

    #[test]
    fn upload_keeps_priority_only_while_it_meets_the_minimum_rate() {
        let process = process_with_full_receive_budget(2);
        let may = |core, slot, now| {
            process.grant_receive_budget(LARGE, false, global_conn_id(core, slot), Now(now)) == ReceiveGrant::Borrowed
        };
        assert!(may(0, 1, 1_000));
        assert!(!may(1, 1, 1_999));
        // A second's worth at the minimum rate earns one more second. More data earns no more.
        for (now, bytes) in [(1_900, FAVOUR_BYTES_PER_SECOND_MIN), (2_800, 1 << 30)] {
            process.extend_upload_priority(global_conn_id(0, 1), bytes, Now(now));
            assert!(!may(1, 1, now + 999));
        }
        // Too little data does not keep the priority.
        process.extend_upload_priority(global_conn_id(0, 1), FAVOUR_BYTES_PER_SECOND_MIN / 20, Now(3_700));
        assert!(may(0, 1, 3_900), "priority lasts until another connection takes it");
        assert!(may(1, 1, 3_900));
        assert!(!may(0, 1, 3_900));
        process.extend_upload_priority(global_conn_id(0, 1), 1 << 30, Now(3_900));
        assert!(may(0, 1, 4_900), "a connection must not extend another connection's priority");
    }

    #[test]
    fn released_priority_goes_to_other_cores_first() {
        let process = process_with_full_receive_budget(2);
        let may = |core, slot, now| {
            process.grant_receive_budget(LARGE, false, global_conn_id(core, slot), Now(now)) == ReceiveGrant::Borrowed
        };
        assert!(may(0, 1, 10));
        process.release_upload_priority(global_conn_id(0, 1), Now(20));
        assert!(!may(0, 1, 20) && !may(0, 2, 21), "released priority must not be granted again at once");
        assert!(may(1, 7, 21));
        process.release_upload_priority(global_conn_id(1, 7), Now(21));
        assert!(may(0, 2, 21));
    }

    #[test]
    fn only_one_of_several_racing_cores_takes_an_expired_priority() {
        const ROUNDS: u32 = 300_000;
        let process = &process_with_full_receive_budget(4);

        // Each round begins long after the previous round's priority has expired.
        let takes = |core, round: u32| {
            process.take_upload_priority(global_conn_id(core, round), Now(10_000 * u64::from(round)))
        };
        let handovers: usize = std::thread::scope(|scope| {
            let race = |core| scope.spawn(move || (1..=ROUNDS).filter(|round| takes(core, *round)).count());
            [0, 1, 2, 3].map(race).into_iter().map(|thread| thread.join().unwrap()).sum()
        });

        assert_eq!(handovers, ROUNDS as usize);
    }

    #[test]
    fn waiting_input_counts_towards_the_half_of_anonymous_clients() {
        let process = test_process(1, |limits| limits.receiving_bytes_max = 100);
        process.waiting_bytes.add(InputSource::Anonymous, 30);
        process.waiting_bytes.add(InputSource::Messages(Group(0)), 69);
        assert!(process.has_capacity_for_anonymous_input(20));
        assert!(!process.has_capacity_for_anonymous_input(21));

        // At the limit of all waiting input, anonymous clients give way even within their half.
        process.waiting_bytes.add(InputSource::Messages(Group(0)), 1);
        assert!(!process.has_capacity_for_anonymous_input(0));
    }

    #[test]
    fn only_the_core_with_the_costliest_backlog_disconnects_a_consumer() {
        let process = test_process(2, |limits| limits.backlog_bytes_max = 100);
        process.update_backlog_totals(None, ClientPolicy::Trusted, 0, 101);
        assert!(process.backlogs.excess().is_some());
        assert!(process.has_costliest_backlog(CoreId(0), 60));
        assert!(process.has_costliest_backlog(CoreId(1), 61));
        assert!(!process.has_costliest_backlog(CoreId(0), 60));
    }
}
