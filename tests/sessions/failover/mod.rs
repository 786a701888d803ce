//! Sessions on PostgreSQL, with an active relay and a standby. Each test starts its own database server.
//!
//! Most tests use a lease that outlasts them, so that a busy machine cannot cause a takeover. They end the lease in the
//! database when they need one.

mod active_and_standby;
#[cfg(feature = "client")]
mod activity_traffic;
mod alerts;
mod database_proxy;
mod database_settings;
mod database_tls;
mod distant_database;
mod dlq_and_copy_commands;
mod fault_injection;
mod move_from_sqlite;
mod proxies;
mod takeover;
mod uncertain_commits;

use std::time::Instant;

use serde_json::Value;

use crate::harness::{Server, Stream};
use crate::support::postgres::{Postgres, app_role_url};
use crate::support::{DEADLINE, Options, path_with_query, wait_until};

const TOKEN: &str = "sesame";

/// Returns the URL of the test database behind `port`, without TLS.
fn database_url(port: u16) -> String {
    app_role_url(&[port], "plain?sslmode=disable")
}

#[track_caller]
fn start_relay(url: &str, configure: impl FnOnce(&mut Options)) -> Server {
    Server::start(|options| {
        configure(options.token(TOKEN).env("AEP_SESSION_DATABASE_URL", url).env("AEP_LEASE_TIME", 120));
    })
}

/// Starts a relay and waits until it holds the lease.
#[track_caller]
fn start_active_relay(url: &str, configure: impl FnOnce(&mut Options)) -> Server {
    let server = start_relay(url, configure);
    await_active(&server);
    server
}

#[track_caller]
fn is_active(server: &Server) -> bool {
    server.get("/healthz/active").status == 200
}

#[track_caller]
fn await_active(server: &Server) {
    wait_until("the relay becomes active", || is_active(server));
}

#[track_caller]
fn await_log(server: &Server, text: &str) {
    wait_until(&format!("the relay logs {text:?}"), || server.stderr().contains(text));
}

/// Reads a stream to its clean end.
#[track_caller]
fn await_stream_end(stream: &mut Stream) {
    let began = Instant::now();
    while stream.next_message().is_some() {
        assert!(began.elapsed() < DEADLINE, "the stream stays open");
    }
}

const EXPIRE_LEASES: &str = "UPDATE delivery_store SET expires_at = now()";

/// Returns the event ids of the pending deliveries in the database, in sequence order.
#[track_caller]
fn stored_pending_ids(postgres: &Postgres) -> Vec<Value> {
    let sql = "SELECT convert_from(event_id, 'UTF8') FROM delivery_pending ORDER BY sequence";
    postgres.run_as_superuser("plain", sql).lines().map(Value::from).collect()
}

fn event_ids(events: &[Value]) -> Vec<Value> {
    events.iter().map(|event| event["id"].clone()).collect()
}

/// Returns the records on all pages of `/aep/api/{list}`.
#[track_caller]
fn list_all_records(server: &Server, list: &str) -> Vec<Value> {
    let mut found = Vec::new();
    let mut after = None::<String>;
    loop {
        let mut parameters = vec![("limit", "1000")];
        parameters.extend(after.as_deref().map(|after| ("after", after)));
        let page = server.get(&path_with_query(&format!("/aep/api/{list}"), &parameters)).json();
        found.extend_from_slice(page["records"].as_array().unwrap_or_else(|| panic!("{page}")));
        match page["next"].as_str() {
            Some(next) => after = Some(next.to_owned()),
            None => return found,
        }
    }
}
