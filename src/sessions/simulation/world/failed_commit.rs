//! Several commits, of which only the first fails.

use super::World;
use crate::limits::Limits;
use crate::sessions::simulation::model::PostOutcome;
use crate::store::Edit;

const WORKER: usize = 0;
const PUBLISHER: usize = 1;
/// With these counts, the events fit in one part, but their deliveries exceed one iteration's work limit.
const SUBSCRIPTIONS: usize = 40;
const EVENTS: usize = 120;

impl World {
    /// Checks that a task is not accepted on behalf of a subscription whose own commit fails.
    pub(in crate::sessions::simulation) fn fail_commit_of_a_tasks_subscription(&mut self) {
        self.limits = Limits::default();
        self.crash_and_restart();
        [WORKER, PUBLISHER].into_iter().for_each(|session| self.post_to_session(session, |_, _| {}));
        self.complete_all_posts();

        let filter = r#"{"types":"task.*","delivery_mode":"at_least_once"}"#;
        for (session, kind, payload) in [(WORKER, "subscription.requested", filter), (PUBLISHER, "task.submitted", "1")]
        {
            self.post_to_session(session, |world, body| _ = world.append_event(body, session, kind, payload, ""));
            self.machine.run_until_idle(&mut self.random);
        }
        self.store.set_failing(true);
        self.step_store(1);
        self.complete_all_posts();

        assert_eq!(self.store.count_rows("pending"), 0);
        assert_eq!(self.sent.last().unwrap().outcome, PostOutcome::Failed);
    }

    /// Checks that a dead letter stays if it is redriven to a subscription whose own commit fails.
    pub(in crate::sessions::simulation) fn fail_commit_of_a_redrives_subscription(&mut self) {
        self.limits = Limits::default();
        self.crash_and_restart();
        self.post_to_session(WORKER, |_, _| {});
        self.post_to_session(PUBLISHER, |world, body| {
            world.append_event(body, PUBLISHER, "task.submitted", "1", "");
        });
        self.complete_all_posts();

        // The store reads the letter first, so the subscription exists in memory when the redrive reaches it.
        self.redrive();
        self.machine.run_until_idle(&mut self.random);
        let filter = r#"{"types":"task.*","delivery_mode":"at_least_once"}"#;
        self.post_to_session(WORKER, |world, body| {
            world.append_event(body, WORKER, "subscription.requested", filter, "");
        });
        self.machine.run_until_idle(&mut self.random);
        self.step_store(1);
        self.machine.run_until_idle(&mut self.random);
        self.store.set_failing(true);
        self.step_store(1);
        self.complete_all_posts();

        assert!(self.store.received_edits().iter().any(|edit| matches!(edit, Edit::Track(_))));
        assert_eq!(["pending", "dead_letter"].map(|table| self.store.count_rows(table)), [0, 1]);
    }

    /// Checks that the response accepts exactly the events that were stored. Depending on the seed, the subscriptions
    /// are on the publisher's core or on another.
    pub(in crate::sessions::simulation) fn fail_first_commit_of_a_post(&mut self) {
        self.limits = Limits::default();
        self.crash_and_restart();
        self.post_to_session(WORKER, |world, body| {
            for unique in 0..SUBSCRIPTIONS {
                let filter = format!(r#"{{"types":["task.*","unique.n{unique}"],"delivery_mode":"at_least_once"}}"#);
                world.append_event(body, WORKER, "subscription.requested", &filter, "");
            }
        });
        self.post_to_session(PUBLISHER, |_, _| {});
        self.complete_all_posts();

        self.post_to_session(PUBLISHER, |world, body| {
            (0..EVENTS).for_each(|_| _ = world.append_event(body, PUBLISHER, "task.started", "1", ""));
        });
        self.machine.run_until_idle(&mut self.random);
        self.store.set_failing(true);
        self.step_store(1);
        self.complete_all_posts();

        let count =
            |outcome| self.sent.iter().filter(|sent| sent.kind == "task.started" && sent.outcome == outcome).count();
        let accepted = count(PostOutcome::Accepted);
        let failed = count(PostOutcome::Failed);
        assert!(accepted > 0 && failed > 0 && accepted + failed == EVENTS, "{accepted} accepted, {failed} failed");
        assert_eq!(
            self.store.query_strings("SELECT sequence || ' ' || subscription FROM pending").len(),
            accepted * SUBSCRIPTIONS
        );
    }
}
