//! The state that all cores share: atomic counts for the process-wide limits, and control flags. There are no locks.
//!
//! The modules that read a count enforce its limit (`core/accept.rs`, `connections/receiving.rs`,
//! `connections/pacing.rs`).
//!
//! Invariants: whatever is added to a count is subtracted again, so the counts return to 0 when all connections have
//! closed. A core may see a slightly stale count; every limit tolerates one extra connection per core.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use crossbeam_channel::Sender;
use mio::net::{TcpListener, TcpStream};
use rustls::ServerConfig;

use crate::base::time::{Deadline, Now};
use crate::engine::mailbox::Inbox;
use crate::engine::mailbox::ring::{Awaited, recount, ring};
use crate::engine::pace::GroupPace;
use crate::engine::reached::Reached;
use crate::engine::service::{Admits, ConnId, CoreId, GROUPS, Group};
use crate::engine::socket::proxy::ProxyPolicy;
use crate::limits::{BORROWERS_MAX, CORES_MAX, FAVOUR_BYTES_PER_SECOND_MIN, FAVOUR_TIME, Limits, RECEIVE_BYTES_FREE};

/// A core hands new sockets over once it has this many more connections than the least loaded core.
const IMBALANCE_MAX: usize = 8;

/// How long a core waits before it takes receive priority again. Without the wait, it would always beat the other
/// cores.
const FAVOUR_REST_MS: u64 = 2;

#[derive(Debug)]
pub(super) struct Process {
    /// The limits at startup. Each core has its own copy for the values that a reload can change.
    pub(super) limits: Limits,
    pub(super) inboxes: Arc<[Inbox]>,
    loads: Vec<Load>,
    connections: AtomicUsize,
    receiving_bytes: AtomicUsize,
    /// The connection that has receive priority, or had it last (`connections/receiving.rs`).
    favoured: AtomicU64,
    /// The time in milliseconds from which a waiting connection may take over the priority.
    favoured_until: AtomicU64,
    /// The number of connections that hold memory beyond the receive budget.
    borrowers: AtomicUsize,
    /// The connection with priority cannot borrow, because there are too many borrowers.
    wants_back: AtomicBool,
    backlog_bytes: AtomicUsize,
    paces: [GroupPace; GROUPS],
    pub(super) orders: Orders,
    /// The listener was inherited.
    pub(super) is_port_given: bool,
    /// One bit per core that has not reported being idle during the shutdown.
    at_work: AtomicU64,
    pub(super) reached: Reached,
    /// Connections that were closed during the drain with bytes still queued.
    pub(super) cut_in_drain: AtomicUsize,
    /// Set before the cores start if TCP connections must use TLS.
    pub(super) tls: OnceLock<Arc<ServerConfig>>,
    pub(super) proxy: ProxyPolicy,
    /// Passes new connections to each core. Set when the cores start.
    pub(super) entrances: OnceLock<Vec<Sender<TcpStream>>>,
    /// Indexed by core.
    pub(super) opening: Vec<OpeningStatus>,
}

/// What other cores can see of one core's new connections; see `connections/opening.rs`.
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
pub(super) struct Orders {
    pub(super) drain: AtomicBool,
    pub(super) close_port: AtomicBool,
    /// The number of reloads requested.
    pub(super) reloads: AtomicU64,
}

/// One core's load, on a dedicated cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Load {
    connections: AtomicUsize,
    largest_backlog_bytes: AtomicUsize,
}

/// How much the receive budget lets a connection read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grant {
    /// The budget has capacity.
    All,
    /// Only this many bytes, which are exempt from the budget.
    Few(usize),
    /// Any amount, as borrowed memory, because the connection has priority.
    Lent,
    Nothing,
}

/// Identifies a connection across all cores, in one atomic word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Favour(u64);

impl Favour {
    /// Packs the core into 6 bits, the low bits of the generation into 26, the slot into 32.
    pub(super) const fn of(core: CoreId, conn: ConnId) -> Self {
        Self((core.0 as u64) << Self::CORE_SHIFT | (conn.generation as u64 & 0x3ff_ffff) << 32 | conn.slot as u64)
    }

    const CORE_SHIFT: u32 = 58;

    const fn core(self) -> u64 {
        self.0 >> Self::CORE_SHIFT
    }

    /// Returns an id on the same core that matches no connection, because no slab uses the last slot.
    const fn nobody(self) -> Self {
        Self(self.0 | ((1 << Self::CORE_SHIFT) - 1))
    }
}

impl Process {
    pub(super) fn new(limits: Limits, inboxes: Arc<[Inbox]>, is_port_given: bool) -> Self {
        assert!((1..=CORES_MAX).contains(&inboxes.len()), "a process has 1 to {CORES_MAX} cores");
        Self {
            paces: std::array::from_fn(|_| GroupPace::new(&limits)),
            limits,
            loads: inboxes.iter().map(|_| Load::default()).collect(),
            opening: inboxes.iter().map(|_| OpeningStatus::default()).collect(),
            inboxes,
            connections: AtomicUsize::new(0),
            receiving_bytes: AtomicUsize::new(0),
            favoured: AtomicU64::new(Favour(0).nobody().0),
            favoured_until: AtomicU64::new(0),
            borrowers: AtomicUsize::new(0),
            wants_back: AtomicBool::new(false),
            backlog_bytes: AtomicUsize::new(0),
            orders: Orders::default(),
            is_port_given,
            at_work: AtomicU64::new(u64::MAX),
            cut_in_drain: AtomicUsize::new(0),
            reached: Reached::default(),
            tls: OnceLock::new(),
            proxy: ProxyPolicy::default(),
            entrances: OnceLock::new(),
        }
    }

    pub(super) fn cores(&self) -> usize {
        self.loads.len()
    }

    /// Records whether a draining core is busy. Returns whether any core is.
    pub(super) fn tell_work(&self, core: CoreId, is_at_work: bool) -> bool {
        let (all, own) = (u64::MAX >> (64 - self.cores()), 1 << core.0);
        let before = if is_at_work {
            self.at_work.fetch_or(own, Ordering::Relaxed)
        } else {
            self.at_work.fetch_and(!own, Ordering::Relaxed)
        };
        is_at_work || before & all & !own != 0
    }

    /// Counts a new connection and returns its core: `here`, or the least loaded core if `here` has too many. Returns
    /// `None` at the connection limit.
    pub(super) fn place(&self, here: CoreId) -> Option<CoreId> {
        if self.connections.fetch_add(1, Ordering::Relaxed) >= self.limits.connections_max {
            self.connections.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let count = |load: &Load| load.connections.load(Ordering::Relaxed);
        let own = self.load(here).map_or(0, count);
        let smallest = (0..).map(CoreId).zip(&self.loads).min_by_key(|(_, load)| count(load));
        let core = match smallest {
            Some((core, load)) if own >= count(load) + IMBALANCE_MAX => core,
            _ => here,
        };
        if let Some(load) = self.load(core) {
            load.connections.fetch_add(1, Ordering::Relaxed);
        }
        Some(core)
    }

    /// Reverses [`Self::place`].
    pub(super) fn unplace(&self, core: CoreId) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
        if let Some(load) = self.load(core) {
            load.connections.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Changes a connection's share of the receive budget from `before` to `now` bytes.
    pub(super) fn count_receiving(&self, before: usize, now: usize) {
        if recount(&self.receiving_bytes, before, now, |bytes| bytes < self.limits.receiving_bytes_max) {
            ring(&self.inboxes, Awaited::RECEIVING);
        }
    }

    /// Registers a core for a wakeup when more may be received. The core must then check once more.
    pub(super) fn wait_to_receive(&self, core: CoreId) {
        if let Some(inbox) = self.inboxes.get(usize::from(core.0)) {
            inbox.wait_for(Awaited::RECEIVING);
        }
    }

    /// Returns whether the receive budget has capacity.
    pub(super) fn has_room(&self) -> bool {
        self.receiving_bytes.load(Ordering::Relaxed) < self.limits.receiving_bytes_max
    }

    /// Returns how much a connection may read after `received` bytes of its upload, and gives it priority if possible.
    /// `borrows` means that it already holds borrowed memory.
    pub(super) fn may_receive(&self, received: usize, borrows: bool, favour: Favour, now: Now) -> Grant {
        if self.has_room() {
            return Grant::All;
        }
        if received < RECEIVE_BYTES_FREE {
            return Grant::Few(RECEIVE_BYTES_FREE - received);
        }
        if !self.is_favoured(favour) && !self.take_favour(favour, now) {
            return Grant::Nothing;
        }
        let lends = borrows || self.borrowers.load(Ordering::Relaxed) < BORROWERS_MAX;
        if self.wants_back.load(Ordering::Relaxed) == lends {
            self.wants_back.store(!lends, Ordering::Relaxed);
        }
        if lends { Grant::Lent } else { Grant::Nothing }
    }

    /// Updates the number of borrowers for one connection's change.
    pub(super) fn count_borrower(&self, before: bool, now: bool) {
        if recount(&self.borrowers, before.into(), now.into(), |borrowers| borrowers < BORROWERS_MAX) {
            ring(&self.inboxes, Awaited::RECEIVING);
        }
    }

    /// Returns whether this borrower must give up its memory for the connection with priority. Only one caller gets
    /// true; the request is repeated if that is not enough.
    pub(super) fn takes_back(&self, favour: Favour) -> bool {
        !self.is_favoured(favour) && self.wants_back.swap(false, Ordering::Relaxed)
    }

    pub(super) fn is_favoured(&self, favour: Favour) -> bool {
        self.favoured.load(Ordering::Relaxed) == favour.0
    }

    /// Takes the priority if it has been released or has expired. Two racing cores may both have it for one read, and
    /// the later one keeps it.
    fn take_favour(&self, favour: Favour, now: Now) -> bool {
        let holder = Favour(self.favoured.load(Ordering::Relaxed));
        let is_held = now.0 < self.favoured_until.load(Ordering::Relaxed) + self.rest_of(favour);
        if is_held || !self.pass_favour(holder, favour) {
            return false;
        }
        self.favoured_until.store(now.after(FAVOUR_TIME).0, Ordering::Relaxed);
        true
    }

    fn pass_favour(&self, from: Favour, to: Favour) -> bool {
        self.favoured.compare_exchange(from.0, to.0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }

    /// Extends a connection's priority by the time that `bytes` take at the minimum rate, to at most [`FAVOUR_TIME`]
    /// from now.
    pub(super) fn extend_favour(&self, favour: Favour, bytes: usize, now: Now) {
        if self.is_favoured(favour) {
            let earned_ms = bytes * 1000 / FAVOUR_BYTES_PER_SECOND_MIN;
            let until = self.favoured_until.load(Ordering::Relaxed).max(now.0) + earned_ms as u64;
            self.favoured_until.store(until.min(now.after(FAVOUR_TIME).0), Ordering::Relaxed);
        }
    }

    /// Releases the priority, if this connection has it.
    pub(super) fn unfavour(&self, favour: Favour, now: Now) {
        // This runs after every read, so it avoids needless writes to the shared cache line.
        if self.is_favoured(favour) && self.pass_favour(favour, favour.nobody()) {
            self.favoured_until.store(now.0, Ordering::Relaxed);
            ring(&self.inboxes, Awaited::RECEIVING);
        }
    }

    /// Returns when a waiting connection may take over the priority, or `None` if it already has it.
    pub(super) fn favour_free_at(&self, favour: Favour) -> Option<Deadline> {
        let until = self.favoured_until.load(Ordering::Relaxed) + self.rest_of(favour);
        (!self.is_favoured(favour)).then_some(Deadline(until))
    }

    /// Returns the extra milliseconds that a connection must wait if its core was the last to have priority.
    fn rest_of(&self, favour: Favour) -> u64 {
        let holder = Favour(self.favoured.load(Ordering::Relaxed));
        if holder.core() == favour.core() { FAVOUR_REST_MS } else { 0 }
    }

    /// Changes a connection's share of the backlog totals from `before` to `now` bytes.
    pub(super) fn count_backlog(&self, group: Option<Group>, before: usize, now: usize) {
        recount(&self.backlog_bytes, before, now, |_| ());
        let Some(group) = group else { return };
        let admits = |bytes| Admits::of(bytes, self.limits.group_backlog_bytes_max());
        if recount(self.pace(group).backlog(), before, now, admits) {
            ring(&self.inboxes, Awaited::room(group));
        }
    }

    /// Returns whether the total of all backlogs exceeds its limit.
    pub(super) fn is_backlog_over(&self) -> bool {
        self.backlog_bytes.load(Ordering::Relaxed) > self.limits.backlog_bytes_max
    }

    /// Publishes the size of a core's largest backlog, and returns whether it is the largest in the process. If another
    /// core has a larger one, wakes that core.
    pub(super) fn has_largest_backlog(&self, core: CoreId, bytes: usize) -> bool {
        if let Some(load) = self.load(core) {
            load.largest_backlog_bytes.store(bytes, Ordering::Relaxed);
        }
        let largest = |load: &Load| load.largest_backlog_bytes.load(Ordering::Relaxed);
        let holder = (0..).map(CoreId).zip(&self.loads).max_by_key(|(_, load)| largest(load));
        match holder {
            Some((other, load)) if other != core && largest(load) > bytes => {
                if let Some(inbox) = self.inboxes.get(usize::from(other.0)) {
                    inbox.wake();
                }
                false
            }
            _ => bytes > 0,
        }
    }

    pub(super) fn pace(&self, group: Group) -> &GroupPace {
        &self.paces[group.index()]
    }

    fn load(&self, core: CoreId) -> Option<&Load> {
        self.loads.get(usize::from(core.0))
    }
}

#[cfg(test)]
mod tests {
    use mio::{Poll, Token, Waker};

    use super::*;

    fn process(cores: usize, change: impl FnOnce(&mut Limits)) -> Process {
        let mut limits = Limits::default();
        change(&mut limits);
        let inbox = || Inbox::new(Waker::new(Poll::new().unwrap().registry(), Token(0)).unwrap());
        Process::new(limits, (0..cores).map(|_| inbox()).collect(), false)
    }

    #[test]
    fn a_core_with_too_many_hands_over() {
        let process = process(3, |_| {});
        for _ in 0..IMBALANCE_MAX {
            assert_eq!(process.place(CoreId(1)), Some(CoreId(1)));
        }
        assert_eq!(process.place(CoreId(1)), Some(CoreId(0)));
        assert_eq!(process.place(CoreId(1)), Some(CoreId(2)));
        assert_eq!(process.place(CoreId(1)), Some(CoreId(1)), "the smallest has one by now");
    }

    #[test]
    fn nothing_is_worked_at_when_every_core_has_said_so() {
        let process = process(2, |_| {});
        assert!(process.tell_work(CoreId(0), false), "the other has not been asked yet");
        assert!(process.tell_work(CoreId(1), true) && process.tell_work(CoreId(0), false));
        assert!(!process.tell_work(CoreId(1), false) && !process.tell_work(CoreId(0), false));
    }

    #[test]
    fn the_limit_is_exact_and_comes_free_again() {
        let process = process(1, |limits| limits.connections_max = 2);
        assert!(process.place(CoreId(0)).is_some());
        assert!(process.place(CoreId(0)).is_some());
        assert_eq!(process.place(CoreId(0)), None);
        process.unplace(CoreId(0));
        assert!(process.place(CoreId(0)).is_some());
    }

    /// Returns a process whose receive budget is full.
    fn crowded(cores: usize) -> Process {
        let process = process(cores, |limits| limits.receiving_bytes_max = 10);
        process.count_receiving(0, 10);
        process
    }

    fn conn(core: u16, slot: u32) -> Favour {
        Favour::of(CoreId(core), ConnId { slot, generation: 3 })
    }

    const LARGE: usize = RECEIVE_BYTES_FREE;

    #[test]
    fn over_the_receiving_bound_one_connection_goes_on() {
        let process = crowded(1);
        let may = |slot, now| process.may_receive(LARGE, false, conn(0, slot), Now(now));
        assert_eq!(may(1, 10), Grant::Lent);
        assert_eq!(may(2, 10), Grant::Nothing);
        process.unfavour(conn(0, 2), Now(11));
        assert_eq!((may(1, 11), may(2, 11)), (Grant::Lent, Grant::Nothing));
        process.unfavour(conn(0, 1), Now(12));
        assert_eq!(may(2, 12 + FAVOUR_REST_MS), Grant::Lent);
        process.count_receiving(10, 9);
        assert_eq!((may(1, 20), may(2, 20)), (Grant::All, Grant::All));
    }

    #[test]
    fn what_is_small_never_waits() {
        let process = crowded(2);
        assert_eq!(process.may_receive(LARGE, false, conn(0, 1), Now(10)), Grant::Lent);
        process.count_receiving(10, 1000);
        for (received, grant) in [(0, Grant::Few(LARGE)), (LARGE - 1, Grant::Few(1)), (LARGE, Grant::Nothing)] {
            assert_eq!(process.may_receive(received, false, conn(1, 2), Now(10)), grant);
        }
    }

    #[test]
    fn what_is_borrowed_is_asked_back_from_one_who_is_not_favoured() {
        let process = crowded(1);
        let may = |slot, borrows, now| process.may_receive(LARGE, borrows, conn(0, slot), Now(now));
        for slot in 0..BORROWERS_MAX as u32 {
            assert_eq!(may(slot, false, 10_000 * u64::from(slot + 1)), Grant::Lent);
            process.count_borrower(false, true);
        }
        assert!(!process.takes_back(conn(0, 0)), "nobody needs it");
        // The next connection gets priority, but must wait for a borrower to give way.
        assert_eq!(may(7, false, 50_000), Grant::Nothing);
        assert!(process.is_favoured(conn(0, 7)) && !process.takes_back(conn(0, 7)));
        assert!(process.takes_back(conn(0, 0)) && !process.takes_back(conn(0, 1)), "of one, not of all");
        process.count_borrower(true, false);
        assert_eq!(may(7, false, 50_001), Grant::Lent);
        process.count_borrower(false, true);
        assert_eq!(may(7, true, 50_002), Grant::Lent);
        assert!(!process.takes_back(conn(0, 1)));
    }

    #[test]
    fn the_favour_is_kept_by_what_comes_and_else_taken_over() {
        let process = crowded(2);
        let may = |core, slot, now| process.may_receive(LARGE, false, conn(core, slot), Now(now)) == Grant::Lent;
        assert!(may(0, 1, 1_000));
        assert!(!may(1, 1, 1_999));
        // A second's worth at the minimum rate earns one more second. More data earns no more.
        for (now, bytes) in [(1_900, FAVOUR_BYTES_PER_SECOND_MIN), (2_800, 1 << 30)] {
            process.extend_favour(conn(0, 1), bytes, Now(now));
            assert!(!may(1, 1, now + 999));
        }
        // Too little data does not keep the priority.
        process.extend_favour(conn(0, 1), FAVOUR_BYTES_PER_SECOND_MIN / 20, Now(3_700));
        assert!(may(0, 1, 3_900), "as long as nobody takes it");
        assert!(may(1, 1, 3_900));
        assert!(!may(0, 1, 3_900));
        process.extend_favour(conn(0, 1), 1 << 30, Now(3_900));
        assert!(may(0, 1, 4_900), "nobody extends another's");
    }

    #[test]
    fn other_cores_come_first_when_a_core_lets_the_favour_go() {
        let process = crowded(2);
        let may = |core, slot, now| process.may_receive(LARGE, false, conn(core, slot), Now(now)) == Grant::Lent;
        assert!(may(0, 1, 10));
        process.unfavour(conn(0, 1), Now(20));
        assert!(!may(0, 1, 20) && !may(0, 2, 21), "not even to the same connection");
        assert!(may(1, 7, 21));
        process.unfavour(conn(1, 7), Now(21));
        assert!(may(0, 2, 21));
    }

    #[test]
    fn the_core_with_the_largest_backlog_is_the_one_to_cut() {
        let process = process(2, |limits| limits.backlog_bytes_max = 100);
        process.count_backlog(None, 0, 101);
        assert!(process.is_backlog_over());
        assert!(process.has_largest_backlog(CoreId(0), 60));
        assert!(process.has_largest_backlog(CoreId(1), 61));
        assert!(!process.has_largest_backlog(CoreId(0), 60));
    }
}
