//! What the admin API shows of the session transport's streams and stores.

use crate::disk_failures::set_disk_full;
use crate::harness::{Server, Stream, at_least_once_subscription, new_task_event};
use crate::support::operator_view::{admin_list, await_failing_stores, await_recent_failures};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::wait_until;

#[test]
fn a_search_finds_a_sessions_stream_with_its_forwarded_client() {
    let server = Server::start(|options| _ = options.env("AEP_ADMIN", 0).env("AEP_TRUSTED_PROXIES", "127.0.0.1"));
    let _other = Stream::open(&server, "other");
    let _wanted = Stream::open_with(&server, &[("session_id", "wanted")], &[("X-Forwarded-For", "203.0.113.7")]);

    let found = admin_list(&server, "connections", "q=wanted");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!([&found[0]["client"], &found[0]["filter"]], ["203.0.113.7", r#"{"session":"wanted"}"#]);
}

#[test]
fn a_full_disk_is_reported_until_it_has_space() {
    let server = Server::start(|options| _ = options.env("AEP_ADMIN", 0).run_shell_before_start("trap '' XFSZ"));
    let mut stream = Stream::open_for_new_session(&server, "s");
    server.subscribe("s", &mut stream, at_least_once_subscription());

    set_disk_full(&server, true);
    assert_eq!(server.post_to_session("s", new_task_event().to_string()).status, 500);
    await_failing_stores(&server, &["sessions"]);

    set_disk_full(&server, false);
    await_failing_stores(&server, &[]);
    await_recent_failures(&server, &["sessions"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_database_that_refuses_connections_is_reported_until_it_is_back() {
    let postgres = Postgres::start();
    let url = app_role_url(&[postgres.port], "plain?sslmode=disable");
    let server = Server::start(|options| {
        options.env("AEP_ADMIN", 0).env("AEP_SESSION_DATABASE_URL", &url).env("AEP_DATABASE_URL", &url);
        options.env("AEP_DEVICES", "on").env("AEP_DEVICE_LOOK_INTERVAL", 0.1);
    });
    wait_until("the relay is active", || server.get("/healthz/active").status == 200);

    postgres.run_as_superuser("postgres", "ALTER DATABASE plain ALLOW_CONNECTIONS false");
    postgres
        .run_as_superuser("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'plain'");
    await_failing_stores(&server, &["accounts", "lease"]);

    postgres.run_as_superuser("postgres", "ALTER DATABASE plain ALLOW_CONNECTIONS true");
    await_failing_stores(&server, &[]);
}
