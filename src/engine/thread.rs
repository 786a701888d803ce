//! Starts the threads that a relay depends on.
//!
//! A relay cannot continue without one of its threads: a core's sessions would have no owner, and a request to a
//! database thread would never be answered. A panic therefore aborts the process, unless the thread belongs to a
//! [`ThreadGroup`], which is how an embedded relay stops without ending its host.

use std::cell::RefCell;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::thread::{self, Builder, JoinHandle};
use std::time::Duration;

thread_local! {
    /// The group of the threads that this thread starts.
    static GROUP: RefCell<Option<Arc<ThreadGroup>>> = const { RefCell::new(None) };
}

/// Starts a thread. If it panics, the process aborts, or the embedded relay that the thread belongs to stops.
///
/// # Errors
/// The system is out of memory or at its limit on threads.
pub(crate) fn spawn<T: Send + 'static>(
    name: impl Into<String>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let group = GROUP.with_borrow(Clone::clone);
    let membership = group.clone().map(GroupMembership::new);
    Builder::new().name(name.into()).spawn(move || {
        let _membership = membership;
        let guard = PanicGuard(group.clone());
        GROUP.set(group);
        let outcome = work();
        drop(guard);
        outcome
    })
}

/// The threads of one embedded relay: those started within [`ThreadGroup::run_in_group`], and all that they start in turn.
#[derive(Default)]
pub(crate) struct ThreadGroup {
    running: Mutex<usize>,
    ended: Condvar,
    has_panicked: AtomicBool,
    on_panic: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl ThreadGroup {
    /// Runs `work` on the calling thread. The threads that it starts with [`spawn`] join this group.
    pub(crate) fn run_in_group<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        struct RestoreGroup(Option<Arc<ThreadGroup>>);
        impl Drop for RestoreGroup {
            fn drop(&mut self) {
                GROUP.set(self.0.take());
            }
        }
        let _restore = RestoreGroup(GROUP.replace(Some(Arc::clone(self))));
        work()
    }

    /// Sets the function that stops the relay when a thread panics. Calls it at once if one has already panicked.
    pub(crate) fn on_panic(&self, stop: impl Fn() + Send + Sync + 'static) {
        let stop = self.on_panic.get_or_init(|| Box::new(stop));
        if self.has_panicked() {
            stop();
        }
    }

    pub(crate) fn has_panicked(&self) -> bool {
        self.has_panicked.load(Ordering::SeqCst)
    }

    /// Waits until every thread has finished its work. Returns the number of threads still running after `timeout`.
    pub(crate) fn wait_for_threads(&self, timeout: Duration) -> usize {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.ended.wait_timeout_while(running, timeout, |running| *running > 0);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// Counts a thread as running until it is dropped.
struct GroupMembership(Arc<ThreadGroup>);

impl GroupMembership {
    fn new(group: Arc<ThreadGroup>) -> Self {
        *group.running.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        Self(group)
    }
}

impl Drop for GroupMembership {
    fn drop(&mut self) {
        *self.0.running.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        self.0.ended.notify_all();
    }
}

/// Handles a panic of the thread that owns it.
struct PanicGuard(Option<Arc<ThreadGroup>>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        // Otherwise the thread-local would keep the group, and with it the relay's descriptors, until the thread exits.
        GROUP.take();
        if !thread::panicking() {
            return;
        }
        let Some(group) = &self.0 else { std::process::abort() };
        group.has_panicked.store(true, Ordering::SeqCst);
        if let Some(stop) = group.on_panic.get() {
            stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn group_waits_for_threads_that_its_threads_started() {
        let group = Arc::<ThreadGroup>::default();
        let (release, released) = mpsc::channel::<()>();
        let parent = group.run_in_group(|| spawn("parent", move || spawn("child", move || released.recv()).map(drop)));
        parent.unwrap().join().unwrap().unwrap();
        assert_eq!(group.wait_for_threads(Duration::ZERO), 1);
        drop(release);
        assert_eq!(group.wait_for_threads(Duration::from_secs(60)), 0);
        assert!(!group.has_panicked());
    }

    #[test]
    fn panic_in_a_group_stops_the_relay_instead_of_the_process() {
        let group = Arc::<ThreadGroup>::default();
        let (stop, stopped) = mpsc::channel();
        group.on_panic(move || stop.send(()).unwrap());
        assert!(group.run_in_group(|| spawn("failing", || panic!("expected by the test"))).unwrap().join().is_err());
        assert!(stopped.try_recv().is_ok() && group.has_panicked());
        assert_eq!(group.wait_for_threads(Duration::ZERO), 0);
    }
}
