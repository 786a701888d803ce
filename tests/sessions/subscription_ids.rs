//! The ids that a subscription gets when its options change, and which cancellations end it.

use serde_json::{Value, json};

use crate::harness::{Server, Stream, at_least_once_subscription, new_event, new_task_event, with_json_member};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::wait_until;

fn shared_queue_subscription(max_in_flight: u32) -> Value {
    with_json_member(
        with_json_member(at_least_once_subscription(), "distribution", "shared"),
        "max_in_flight",
        max_in_flight,
    )
}

fn cancel_subscription(server: &Server, id: &str) {
    server.post_expecting_accepted("s", &[new_event("subscription.cancelled", json!({"subscription_id": id}))]);
}

#[test]
fn a_queue_survives_until_each_of_its_subscription_ids_is_cancelled() {
    for (cancelled, restarts) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut server = Server::start(|options| _ = options.token("sesame"));
        let mut stream = Stream::open_for_new_session(&server, "s");
        let options = [shared_queue_subscription(16), shared_queue_subscription(32)];
        let ids = options.clone().map(|options| server.subscribe("s", &mut stream, options));
        assert_ne!(ids[0], ids[1]);
        // Workers of both versions reconnect during a deploy.
        assert_eq!(options.clone().map(|options| server.subscribe("s", &mut stream, options)), ids);
        drop(stream);
        let tasks = [new_task_event(), new_task_event()];
        server.post_from_publisher_session(&tasks[..1]);
        let restart = |server: &mut Server| {
            if restarts {
                server.crash_and_restart_with(|options| _ = options.token("sesame"));
            }
        };
        restart(&mut server);
        (0..2).for_each(|_| cancel_subscription(&server, &ids[cancelled]));
        restart(&mut server);
        server.post_from_publisher_session(&tasks[1..]);
        let left: Vec<_> =
            server.list_subscriptions().iter().map(|one| (one["id"].clone(), one["filter"].clone())).collect();
        assert_eq!(left, [(json!(ids[1 - cancelled]), options[1 - cancelled].clone())]);
        Stream::open(&server, "s").expect_tasks(&tasks);
        cancel_subscription(&server, &ids[1 - cancelled]);
        assert_eq!((server.list_subscriptions().len(), server.fetch_stats_counter("deadLettered")), (0, 2));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn superseded_subscription_ids_survive_restarts_on_postgresql() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain?sslmode=disable");
    let start = || {
        let server =
            Server::start(|options| _ = options.env("AEP_SESSION_DATABASE_URL", &url).env("AEP_LEASE_TIME", 120));
        wait_until("the relay becomes active", || server.get("/healthz/active").status == 200);
        server
    };
    let mut server = start();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let ids = [1, 2, 3].map(|limit| server.subscribe("s", &mut stream, shared_queue_subscription(limit)));
    drop(stream);
    server.post_from_publisher_session(&[new_task_event()]);
    // Each step gives the id that it cancels and the id that is current afterwards.
    for (cancelled, current) in [(0, Some(2)), (2, Some(1)), (1, None)] {
        assert!(server.terminate().success());
        server = start();
        cancel_subscription(&server, &ids[cancelled]);
        let left: Vec<_> = server.list_subscriptions().iter().map(|one| one["id"].clone()).collect();
        assert_eq!(left, Vec::from_iter(current.map(|index: usize| json!(ids[index]))));
        assert_eq!(server.fetch_stats_counter("pending"), u64::from(current.is_some()));
    }
    assert_eq!(postgres.run_as_superuser("plain", "SELECT count(*) FROM delivery_subscription"), "0");
}

#[test]
fn deleting_a_superseded_subscription_id_keeps_the_queue_and_the_current_id_ends_it() {
    let server = Server::start(|options| _ = options.token("sesame"));
    let mut stream = Stream::open_for_new_session(&server, "s");
    let ids = [1, 2, 3].map(|limit| server.subscribe("s", &mut stream, shared_queue_subscription(limit)));
    let delete = |id: &str| server.request("DELETE", &format!("/aep/api/subscriptions/{id}"), &[], b"").status;
    assert_eq!((delete(&ids[0]), delete(&ids[0]), server.list_subscriptions().len()), (204, 404, 1));
    assert_eq!((delete(&ids[2]), delete(&ids[1]), server.list_subscriptions().len()), (204, 404, 0));
}

#[test]
fn a_queue_with_prefetch_keeps_its_id_and_ends_with_one_cancellation() {
    let server = Server::start_default();
    let mut stream = Stream::open_for_new_session(&server, "s");
    let first = server.subscribe("s", &mut stream, shared_queue_subscription(16));
    let ids = [1, 2].map(|prefetch| {
        server.subscribe("s", &mut stream, with_json_member(at_least_once_subscription(), "prefetch", prefetch))
    });
    cancel_subscription(&server, &first);
    assert_eq!((&ids[0], server.list_subscriptions().len()), (&ids[1], 1));
    cancel_subscription(&server, &ids[0]);
    assert!(server.list_subscriptions().is_empty());
}
