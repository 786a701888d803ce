//! A work queue that is cancelled while one of its tasks waits for its commit.

use super::World;
use crate::limits::Limits;
use crate::sessions::simulation::model::Subscription;

const WORKER: usize = 0;
const PUBLISHER: usize = 1;

impl World {
    /// Checks that a stream which catches up before the commit does not take the task for an ordinary event.
    pub(in crate::sessions::simulation) fn cancel_a_queue_before_its_task_is_stored(&mut self) {
        self.limits = Limits::default();
        self.crash_and_restart();
        self.post_to_session(WORKER, |_, _| {});
        self.complete_all_posts();
        // The session may be older than this scenario, and a stream then starts at the end of its log.
        self.open_session_stream(WORKER, None);
        self.run_until_idle();
        self.post_to_session(WORKER, |world, body| {
            let payload = r#"{"types":["task.*"],"delivery_mode":"at_least_once","prefetch":2}"#;
            let request = world.append_event(body, WORKER, "subscription.requested", payload, "");
            world.subscriptions.push(Subscription {
                request,
                session: WORKER,
                types: "task.*",
                mode: "at_least_once",
                is_queued: true,
                after: None,
                id: None,
                created: None,
                cancelled: None,
            });
        });
        self.post_to_session(PUBLISHER, |_, _| {});
        self.complete_all_posts();
        let last_id = self.listeners[0].last_id.clone();
        self.disconnect_sse_client(0);

        // From here on, the store does not run.
        self.post_to_session(PUBLISHER, |world, body| _ = world.append_event(body, PUBLISHER, "task.started", "1", ""));
        self.machine.run_until_idle(&mut self.random);
        let cancellation = format!(r#"{{"subscription_id":"{}"}}"#, self.subscriptions[0].id.clone().unwrap());
        self.post_to_session(WORKER, |world, body| {
            world.append_event(body, WORKER, "subscription.cancelled", &cancellation, "");
        });
        self.machine.run_until_idle(&mut self.random);
        self.open_session_stream(WORKER, last_id);
        self.machine.run_until_idle(&mut self.random);
        self.receive_all();
        assert!(self.logs[WORKER].values().all(|entry| entry.kind != "task.started"));
    }
}
