//! Several relays on real `nats-server` processes.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

mod commands;
mod credentials;
mod cursors;
mod deployment;
mod distance;
mod erasure;
mod events;
mod failed_writes;
mod failures;
mod faults;
#[cfg(feature = "client")]
mod history_lists;
mod index_copy;
#[cfg(feature = "client")]
mod lagging_replicas;
mod large_records;
mod lost_records;
mod model;
#[cfg(feature = "client")]
#[allow(dead_code, unreachable_pub, reason = "this suite uses a part of it")]
#[path = "../cells/moved_key.rs"]
mod moved_key;
#[cfg(feature = "client")]
mod moving;
mod nats;
mod nats_restrictions;
mod nginx;
mod operator_view;
mod purge_safety;
mod questions;
mod released_index_copy;
mod remaining_events;
mod restarts;
mod stream_identity;
mod stream_rollback;
#[allow(dead_code, unreachable_pub, unused_imports, reason = "this suite uses a part of it")]
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "client")]
mod tail_and_pub;
mod tls_files;
mod unlinked_records;
mod unvouched_end;

use std::ops::Range;

use support::operator_view::admin_response as admin_get;
use support::{Message, Relay, Sse, event, numbered_events as events};

fn large_events(session: &str, seqs: Range<u64>, bytes: usize) -> Vec<String> {
    let data = format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes));
    seqs.map(|seq| event(session, seq).data(&data).build()).collect()
}

/// Returns a `from` parameter that resumes each session after `seq`.
fn resume_after_param(sessions: &[&str], seq: u64) -> String {
    let positions = sessions.iter().map(|session| serde_json::json!({ "session": session, "epoch": 0, "seq": seq }));
    positions.collect::<serde_json::Value>().to_string()
}

/// Returns the events and gap notices of a replay.
#[track_caller]
fn replay_events_and_notices(relay: &Relay, from: &str) -> Vec<String> {
    let text = |(Message::Event { data: text, .. } | Message::Comment(text))| text;
    Sse::replay(relay, &[("from", from)]).into_iter().map(text).collect()
}

fn is_ready(relay: &Relay) -> bool {
    let status = admin_get(relay, "/readyz").status;
    assert!(status == 200 || status == 503, "{status}");
    status == 200
}

/// Stops a relay so that the next one can vouch for the stream's end.
#[track_caller]
fn stop_gracefully(mut relay: Relay) {
    assert!(relay.terminate().success());
}

impl nats::Nats {
    /// Starts a relay, and waits until it is ready.
    #[track_caller]
    fn start_ready_relay(&self, settings: &[(&str, &str)]) -> Relay {
        let relay = nats::start_clustered_relay(&self.url(), settings);
        support::wait_until("the relay is ready", || is_ready(&relay));
        relay
    }
}
