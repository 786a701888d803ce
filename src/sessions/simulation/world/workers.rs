//! Workers that are slow, share a queue, and stay away for long.

use std::collections::BTreeSet;

use super::World;
use super::requests::QUEUES;
use crate::limits::Limits;
use crate::store::Edit;

const WORKER: usize = 0;
const PUBLISHER: usize = 1;
const TASKS_PER_BATCH: usize = 20;

impl World {
    /// Disconnects all clients, and advances the clock by 1 to 61 minutes.
    pub(super) fn disconnect_all_and_wait(&mut self) {
        (0..self.listeners.len()).rev().for_each(|listener| self.disconnect_sse_client(listener));
        self.clock += 60_000 + self.random.number_below(3_600_000);
    }

    /// Checks that workers that need up to 20 s per task finish every task once, with the default timeouts.
    pub(in crate::sessions::simulation) fn work_through_a_backlog(&mut self) {
        let Limits { write_queue_bytes_max, buffer_events_max, .. } = self.limits;
        self.limits = Limits { write_queue_bytes_max, buffer_events_max, ..Limits::default() };
        self.crash_and_restart();

        let queue = if self.random.is_true_with_odds(1, 3) { "" } else { self.random.pick_one(&QUEUES) };
        let workers = if queue.contains("shared") || queue.contains("prefetch") { 3 } else { 1 };
        let filter = format!(r#"{{"types":"task.*","delivery_mode":"at_least_once"{queue}}}"#);
        for _ in 0..workers {
            self.post_to_session(WORKER, |world, body| {
                _ = world.append_event(body, WORKER, "subscription.requested", &filter, "")
            });
        }
        self.complete_all_posts();

        self.disconnect_all_and_wait();
        self.run_due_work();
        self.post_tasks();
        if self.random.is_true_with_odds(1, 2) {
            self.restart();
        }

        (0..workers).for_each(|_| self.open_session_stream(WORKER, None));
        self.post_tasks();

        let mut done = BTreeSet::new();
        while done.len() < 2 * TASKS_PER_BATCH {
            assert_eq!(self.listeners.len(), workers, "no worker should be disconnected");
            // In a shared queue, a disconnection is a failure. `fleet.rs` covers those.
            if workers == 1 && self.random.is_true_with_odds(1, 8) {
                self.disconnect_sse_client(0);
                self.open_session_stream(WORKER, None);
                self.run_due_work();
            }

            self.clock += self.random.number_below(20_000);
            self.run_due_work();
            let tasks: Vec<_> = self.listeners.iter_mut().filter_map(|worker| worker.tasks.pop_front()).collect();
            assert!(!tasks.is_empty(), "the workers received no task after {done:?}");

            for task in tasks {
                let ack = format!(r#"{{"acknowledged_event_id":"{task}"}}"#);
                assert!(done.insert(task), "handled twice: {ack}");
                self.post_to_session(WORKER, |world, body| {
                    _ = world.append_event(body, WORKER, "event.acknowledged", &ack, "")
                });
            }
            self.run_due_work();
        }

        assert_eq!((self.store.count_rows("pending"), self.store.count_rows("subscription")), (0, 1));
        assert!(!self.store.received_edits().iter().any(|edit| matches!(edit, Edit::SaveDeadLetter(_))));
    }

    fn post_tasks(&mut self) {
        self.post_to_session(PUBLISHER, |world, body| {
            (0..TASKS_PER_BATCH).for_each(|_| _ = world.append_event(body, PUBLISHER, "task.started", "1", ""));
        });
        self.run_due_work();
    }

    /// Does everything that is due by now.
    pub(super) fn run_due_work(&mut self) {
        self.complete_all_posts();
        while self.next_deadline().is_some_and(|next| next <= self.clock) {
            self.run_until_idle();
        }
    }
}
