//! Service timers that belong to no connection (`Service::next_deadline`).

use std::sync::Arc;
use std::time::Duration;

use crate::engine::tests::harness::{start_demo_server_with, wait_until};
use crate::limits::TIMER_TICK_MS;

#[test]
fn service_deadline_wakes_an_idle_core_once_and_on_time() {
    const COUNT: usize = 20;
    let mut dues = Arc::default();
    let server = start_demo_server_with(1, |_, settings| {
        settings.deadline_interval = Some(Duration::from_millis(40));
        dues = Arc::clone(&settings.dues);
    });
    wait_until("deadlines come", || dues.lock().unwrap().len() >= COUNT);
    // An early wake-up would add an iteration. Allow two extra ones: the first, and one in progress.
    let iterations = server.metrics.sum(|core| core.iterations.value());
    let dues = dues.lock().unwrap().clone();
    assert!(iterations <= dues.len() as u64 + 2, "{iterations} iterations for {} deadlines", dues.len());
    // A busy machine can delay any one wake-up, so check only the most punctual.
    let late = dues.iter().map(|(due, now)| now.0 - due.0).min();
    assert!(late.is_some_and(|late| late <= TIMER_TICK_MS), "{late:?} ms late at the best");
}
