//! The event loop of one thread, which runs a share of the users.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mio::{Events, Poll};

use super::Workload;
use super::thread_state::{AnswerStats, ThreadState};
use super::user::{Link, User};
use crate::load::failure::Failure;

/// Maximum users of a thread whose first answer is starting, to stay below any server's accept backlog.
const STARTING_MAX: usize = 64;
/// Maximum tasks between two polls, so that a thread that is behind still reads.
const TASKS_PER_POLL: usize = 1024;
/// How soon a thread notices that the run has failed.
const POLL_TIMEOUT_MAX: Duration = Duration::from_millis(50);
const BUFFER_BYTES: usize = 64 << 10;

/// Runs the users with these numbers until they have finished, or the run is stopped. A failure stops the run.
pub(super) fn run_users(workload: &Workload<'_>, numbers: impl Iterator<Item = usize>) -> AnswerStats {
    let poll = match Poll::new() {
        Ok(poll) => poll,
        Err(error) => {
            workload.shared.abort_with_failure(Failure::Local("creating an event loop", error));
            return AnswerStats::new();
        }
    };
    let mut thread = ThreadState { poll, tasks: BinaryHeap::new(), stats: AnswerStats::new(), started: 0, finished: 0 };
    let mut users: Vec<_> = numbers.enumerate().map(|(index, number)| User::new(workload, index, number)).collect();

    if let Err(failure) = run_until_finished(workload, &mut users, &mut thread) {
        workload.shared.abort_with_failure(failure);
    }
    users.iter_mut().for_each(|user| user.close_viewer(&mut thread));
    thread.stats
}

fn run_until_finished(
    workload: &Workload<'_>,
    users: &mut [User<'_>],
    thread: &mut ThreadState,
) -> Result<(), Failure> {
    let shared = workload.shared;
    let mut events = Events::with_capacity(1024);
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut admitted = 0;

    while thread.finished < users.len() && !shared.stop.load(Ordering::Relaxed) {
        while admitted < users.len().min(thread.started + STARTING_MAX) {
            users[admitted].begin(thread)?;
            admitted += 1;
        }

        let now = shared.elapsed_ns();
        for _ in 0..TASKS_PER_POLL {
            let Some(&Reverse((due, index, task))) = thread.tasks.peek().filter(|next| next.0.0 <= now) else { break };
            thread.tasks.pop();
            users[index].run_task(task, due, thread)?;
        }

        let next = thread.tasks.peek().map_or(u64::MAX, |Reverse((due, ..))| *due);
        let timeout = Duration::from_nanos(next.saturating_sub(shared.elapsed_ns())).min(POLL_TIMEOUT_MAX);
        match thread.poll.poll(&mut events, Some(timeout)) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(Failure::Local("polling", error)),
            _ => {}
        }
        for event in &events {
            let (index, link) = Link::from_token(event.token());
            users[index].on_ready(link, event.is_read_closed(), &mut buffer, thread)?;
        }
    }
    Ok(())
}
