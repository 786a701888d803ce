//! Events that expire or leave the log while their session waits for an output grant (protocol §3).

mod held_posts;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::sse_client::{SseClient, SseMessage, StreamProgress};
use super::start_process;
use super::world::WALL_MS;
use crate::base::time::Now;
use crate::engine::service::{Admits, ConnId, CoreId};
use crate::limits::{HEAVY_BYTES, Limits};
use crate::protocol::moment::{format_rfc3339, unix_millis};
use crate::protocol::simulation::random::Random;
use crate::protocol::simulation::server_wrapper::WrappedEngine;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::Sessions;
use crate::sessions::mail::{LogPage, MailForClients, SessionMail};
use crate::sessions::output_window::UnwrittenTexts;
use crate::store::{RecoveredState, SteppedStore};

/// An event of this size takes a whole grant and a whole page.
const LARGE: usize = 100_000;
const SMALL: usize = 10;
/// These events exceed a worker's flow control window, but cause no backpressure on their publisher.
const BURST: [usize; 7] = [LARGE, LARGE, LARGE, LARGE, LARGE, LARGE, SMALL];
/// Much longer than the steps of a test, each of which takes about a simulated second.
const LIFETIME_MS: u64 = 60_000;
const LOG_EVENTS: usize = 32;
/// Enough event-loop iterations to finish any step of these tests. A relay with a waiting session is never idle.
const ITERATIONS: usize = 100;

/// A relay with one core, and the client of its session `reader`.
struct Scenario {
    machine: WrappedEngine<Sessions>,
    store: SteppedStore,
    random: Random,
    client: Option<SseClient>,
    last_id: Option<String>,
    received: Vec<SseMessage>,
    posts: usize,
    /// The type of the expiring events.
    kind: &'static str,
}

impl Scenario {
    /// Starts with a live stream that is subscribed to `context.*`.
    fn new() -> Self {
        let limits = Limits {
            backlog_bytes_max: 2 * HEAVY_BYTES,
            delivery_bytes_max: HEAVY_BYTES / 4,
            session_grace_time: Duration::from_millis(10 * LIFETIME_MS),
            buffer_events_max: LOG_EVENTS,
            ..Limits::default()
        };
        let store = SteppedStore::new();
        let nothing = RecoveredState::default();
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(WALL_MS);
        let machine = start_process((1, 2), 1, &limits, &store, nothing, time);

        let mut scenario = Self {
            machine,
            store,
            random: Random(1),
            client: None,
            last_id: None,
            received: Vec::new(),
            posts: 0,
            kind: "context.updated",
        };
        scenario.connect();
        scenario.subscribe(&json!({"types": "context.*"}));
        scenario
    }

    fn run(&mut self) {
        for _ in 0..ITERATIONS {
            self.machine.run_iteration(0, &mut self.random);
            for (_, response) in self.store.step(usize::MAX) {
                self.machine.post_from_database(CoreId(0), SessionMail::from(response));
            }
        }

        if let Some(client) = &mut self.client {
            let bytes = std::mem::take(&mut self.machine.socket(client.at).unwrap().received);
            self.received.extend(client.parse(&bytes));
        }
    }

    fn let_events_expire(&mut self) {
        self.machine.cores[0].out.advance_time(2 * LIFETIME_MS);
        self.run();
    }

    fn connect(&mut self) {
        let header = self.last_id.as_ref().map_or(String::new(), |id| format!("Last-Event-ID: {id}\r\n"));
        let at = self.machine.connect(0, SimRequest::new("GET /aep/events?session_id=reader", &header));
        self.client = Some(SseClient::new(at, 0, self.last_id.take()));
        self.run();
    }

    fn disconnect(&mut self) {
        let client = self.client.take().unwrap();
        self.machine.disconnect(client.at);
        self.last_id = client.last_id;
        self.run();
    }

    fn stop_reading(&mut self) {
        self.machine.socket(self.client.as_ref().unwrap().at).unwrap().window = 0;
    }

    fn resume_reading(&mut self) {
        self.machine.socket(self.client.as_ref().unwrap().at).unwrap().window = usize::MAX;
        self.run();
    }

    /// Counts a text in the output window, as the slow streams of other sessions would.
    fn fill_output_window(&self) {
        let page = LogPage { text: vec![0; HEAVY_BYTES], next: None };
        let mail = MailForClients::Page { conn: ConnId { slot: 0, generation: 0 }, page }.into();
        self.machine.protocol(0).shared.output_window.on_mail_sent(CoreId(0), &mail);
    }

    fn end_wait(&mut self) {
        let relay = self.machine.protocol_mut(0);
        assert!(relay.owner.state_mut().table.has_sessions_awaiting_grant(), "the session must be waiting");

        let mut texts = UnwrittenTexts::new(CoreId(0), Arc::clone(&relay.shared.output_window));
        texts.on_text_received(&vec![0; HEAVY_BYTES], Now(0), || None);
        self.run();
    }

    /// Publishes events that expire while backpressure holds their POSTs. Returns their ids.
    fn publish_under_backpressure(&mut self, sizes: &[usize]) -> Vec<String> {
        self.machine.cores[0].out.admits = Admits::Nothing;
        let events = self.publish(sizes);
        self.let_events_expire();
        self.assert_received(&[]);

        self.machine.cores[0].out.admits = Admits::Everything;
        self.run();
        events
    }

    /// Completes an event's envelope and posts it. Returns its id.
    fn post(&mut self, session: &str, event: Value) -> String {
        self.post_batch(session, vec![event]).remove(0)
    }

    /// Completes the events' envelopes and posts them on a new connection. Returns their ids.
    fn post_batch(&mut self, session: &str, events: Vec<Value>) -> Vec<String> {
        let mut ids = Vec::new();
        let mut lines = Vec::new();
        for mut event in events {
            self.posts += 1;
            let id = format!("e{}", self.posts);
            event["id"] = json!(id);
            event["aep_version"] = json!("0.1");
            event["source"] = json!(event["source"].as_str().unwrap_or("test"));
            event["created_at"] = json!(format_rfc3339(WALL_MS));
            ids.push(id);
            lines.push(event.to_string());
        }

        let line = format!("POST /aep/events?session_id={session}");
        let body = [lines.join("\n").into_bytes()];
        self.machine.connect(0, SimRequest::with_body(&line, "Content-Type: application/x-ndjson\r\n", body));
        self.run();
        ids
    }

    fn has_held_post(&self) -> bool {
        !self.machine.protocol(0).intake.is_idle()
    }

    fn subscribe(&mut self, payload: &Value) {
        self.post("reader", json!({"type": "subscription.requested", "payload": payload}));
    }

    /// Adds enough subscriptions that a new large event must fit in the output window.
    fn pace_new_events(&mut self) {
        for index in 0..=HEAVY_BYTES / LARGE {
            self.subscribe(&json!({"types": "context.*", "source": ["test", format!("other-{index}")]}));
        }
    }

    /// Publishes an expiring event of each size. Returns their ids.
    fn publish(&mut self, sizes: &[usize]) -> Vec<String> {
        let publish_one = |bytes: &usize| {
            let expires_at = format_rfc3339(unix_millis(self.machine.cores[0].out.time_of_day) + LIFETIME_MS);
            let event = json!({"type": self.kind, "payload": "x".repeat(*bytes), "expires_at": expires_at});
            self.post("local", event)
        };
        sizes.iter().map(publish_one).collect()
    }

    /// Pushes all earlier events out of the log in memory.
    fn overflow_log(&mut self) {
        for _ in 0..LOG_EVENTS {
            self.post("local", json!({"type": "context.invalidated", "payload": {}}));
        }
    }

    /// Gives the session a pending delivery, so that flow control pauses its stream.
    fn become_busy_worker(&mut self) {
        self.subscribe(&json!({"types": "task.*", "delivery_mode": "at_least_once", "ack_timeout_ms": 600_000}));
        self.post("local", json!({"type": "task.submitted", "payload": {}}));
        assert_eq!(self.received_ids("task.submitted").len(), 1);
    }

    /// Forgets the received events, and requests them again.
    fn replay(&mut self) {
        let first = self.received.drain(..).find_map(|message| message.place).unwrap();
        let cursor = format!("{}.{}", first.incarnation, first.sequence);
        self.subscribe(&json!({"types": self.kind, "delivery_mode": "at_least_once", "from_cursor": cursor}));
    }

    fn received_ids(&self, kind: &str) -> Vec<String> {
        self.received.iter().filter(|message| message.kind == kind).map(|message| message.id.clone()).collect()
    }

    fn skipped_expired_count(&self) -> u64 {
        self.machine.protocol(0).shared.metrics.core(0).session_expired_skipped.value()
    }

    #[track_caller]
    fn assert_received(&self, ids: &[String]) {
        assert_eq!(self.received_ids(self.kind), ids);
    }

    /// Publishes events while the client is away, and resumes its stream with a full output window.
    fn resume_into_wait(&mut self, sizes: &[usize]) -> Vec<String> {
        self.disconnect();
        let events = self.publish(sizes);
        self.fill_output_window();
        self.connect();
        events
    }
}

#[test]
fn live_stream_gets_the_events_that_expire_during_its_wait() {
    let mut scenario = Scenario::new();
    scenario.pace_new_events();
    scenario.fill_output_window();
    let events = scenario.publish(&[LARGE, SMALL, LARGE, SMALL]);

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&events);
}

#[test]
fn backpressure_holds_only_the_posts_that_add_to_the_waiting_events() {
    let mut scenario = Scenario::new();
    scenario.pace_new_events();
    scenario.post("other&tenant_id=blue", json!({"type": "session.opened", "payload": {}}));
    scenario.fill_output_window();
    let mut events = scenario.publish(&[HEAVY_BYTES]);

    scenario.post("local", json!({"type": "task.submitted", "payload": "x".repeat(LARGE)}));
    scenario.post("other&tenant_id=blue", json!({"type": scenario.kind, "payload": "x".repeat(LARGE)}));
    assert!(!scenario.has_held_post());

    events.extend(scenario.publish(&[LARGE]));
    assert!(scenario.has_held_post());

    scenario.end_wait();
    scenario.assert_received(&events);
}

#[test]
fn live_stream_that_reconnects_during_its_wait_gets_the_expired_events() {
    let mut scenario = Scenario::new();
    scenario.pace_new_events();
    scenario.fill_output_window();
    let events = scenario.publish(&[LARGE, SMALL]);

    scenario.let_events_expire();
    scenario.disconnect();
    scenario.connect();
    scenario.end_wait();
    scenario.assert_received(&events);
}

#[test]
fn expired_events_are_counted_if_their_client_is_away_for_its_grant() {
    let mut scenario = Scenario::new();
    scenario.pace_new_events();
    scenario.fill_output_window();
    scenario.publish(&[LARGE, SMALL]);

    scenario.disconnect();
    scenario.let_events_expire();
    scenario.end_wait();
    scenario.connect();

    scenario.assert_received(&[]);
    assert_eq!(scenario.skipped_expired_count(), 2);
}

#[test]
fn post_under_backpressure_loses_only_the_events_that_arrived_expired() {
    let mut scenario = Scenario::new();
    scenario.machine.cores[0].out.admits = Admits::Nothing;
    scenario.post("local", json!({"type": scenario.kind, "payload": {}, "expires_at": format_rfc3339(WALL_MS)}));

    let events = scenario.publish_under_backpressure(&[LARGE, SMALL]);
    scenario.assert_received(&events);
    // The publisher's own session has no stream, and skips all three.
    assert_eq!(scenario.skipped_expired_count(), 1 + 3);
}

#[test]
fn events_that_expire_under_backpressure_also_survive_a_wait() {
    for is_live in [true, false] {
        let mut scenario = Scenario::new();
        scenario.pace_new_events();
        let mut events = Vec::new();
        if is_live {
            scenario.fill_output_window();
        } else {
            events = scenario.resume_into_wait(&[LARGE]);
        }
        events.extend(scenario.publish_under_backpressure(&[LARGE, SMALL]));

        scenario.let_events_expire();
        scenario.end_wait();
        scenario.assert_received(&events);
    }
}

#[test]
fn later_streams_and_replays_skip_the_events_that_expired_under_backpressure() {
    let mut scenario = Scenario::new();
    let start = scenario.client.as_ref().unwrap().last_id.clone();
    let events = scenario.publish_under_backpressure(&[LARGE, SMALL]);
    scenario.assert_received(&events);

    scenario.replay();
    scenario.disconnect();
    scenario.last_id = start;
    scenario.connect();

    scenario.assert_received(&[]);
    assert!(!scenario.received_ids("event.replayed").is_empty());
    assert!(scenario.received_ids("event.dead_lettered").is_empty());
}

#[test]
fn session_without_a_stream_skips_the_events_that_expire_under_backpressure() {
    let mut scenario = Scenario::new();
    scenario.disconnect();
    scenario.publish_under_backpressure(&[LARGE]);

    scenario.connect();
    scenario.assert_received(&[]);
}

#[test]
fn tracked_event_that_expires_under_backpressure_becomes_a_dead_letter() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": "context.updated", "delivery_mode": "at_least_once"}));
    scenario.publish_under_backpressure(&[LARGE]);

    scenario.assert_received(&[]);
    assert_eq!(scenario.received_ids("event.dead_lettered").len(), 1);
}

#[test]
fn resuming_stream_gets_the_events_that_expire_during_several_waits() {
    let mut scenario = Scenario::new();
    let mut events = scenario.resume_into_wait(&[SMALL, LARGE, SMALL, LARGE, SMALL]);
    scenario.let_events_expire();
    events.extend(scenario.publish(&[SMALL]));

    scenario.stop_reading();
    scenario.end_wait();
    scenario.fill_output_window();
    scenario.resume_reading();
    scenario.assert_received(&events[..3]);

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&events);
}

#[test]
fn stream_that_resumes_during_a_wait_skips_the_events_that_have_already_expired() {
    let mut scenario = Scenario::new();
    scenario.resume_into_wait(&[LARGE, SMALL]);
    scenario.let_events_expire();

    scenario.disconnect();
    let fresh = scenario.publish(&[LARGE, SMALL]);
    scenario.connect();

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&fresh);
}

#[test]
fn stream_that_stalls_after_its_wait_skips_the_events_that_expire_meanwhile() {
    let mut scenario = Scenario::new();
    let events = scenario.resume_into_wait(&[LARGE, SMALL]);
    scenario.stop_reading();
    scenario.end_wait();

    scenario.let_events_expire();
    scenario.resume_reading();
    scenario.assert_received(&events[..1]);
    assert_eq!(scenario.skipped_expired_count(), 1);
}

#[test]
fn events_that_expire_during_a_wait_are_also_read_from_the_database() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": "task.*", "delivery_mode": "replayable"}));
    scenario.disconnect();
    scenario.publish(&[LARGE, SMALL]);
    scenario.let_events_expire();

    let fresh = scenario.publish(&[LARGE, SMALL]);
    scenario.fill_output_window();
    scenario.connect();
    scenario.overflow_log();

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&fresh);
}

#[test]
fn time_under_backpressure_does_not_count_for_a_stream_that_is_behind() {
    for is_read_from_database in [false, true] {
        for blocked_ms in [LIFETIME_MS * 3 / 4, 2 * LIFETIME_MS] {
            let mut scenario = Scenario::new();
            scenario.subscribe(&json!({"types": "task.*", "delivery_mode": "replayable"}));
            let mut events = scenario.resume_into_wait(&[LARGE]);

            // The stream stalls on its first page, so it has no waits for output grants to its credit.
            scenario.stop_reading();
            scenario.end_wait();

            scenario.machine.cores[0].out.admits = Admits::Nothing;
            events.extend(scenario.publish(&[LARGE, SMALL]));
            scenario.machine.cores[0].out.advance_time(blocked_ms);
            scenario.machine.cores[0].out.admits = Admits::Everything;
            scenario.run();

            if is_read_from_database {
                scenario.overflow_log();
            } else {
                scenario.machine.cores[0].out.advance_time(LIFETIME_MS / 2);
            }
            scenario.resume_reading();
            scenario.assert_received(&events);
        }
    }
}

#[test]
fn worker_that_is_paused_after_its_wait_gets_the_expired_events() {
    let mut scenario = Scenario::new();
    scenario.become_busy_worker();
    scenario.pace_new_events();
    scenario.fill_output_window();
    let mut events = scenario.publish(&BURST);
    // Flow control pauses the stream at this task, so the last event comes from the log.
    scenario.post("local", json!({"type": "task.submitted", "payload": {}}));
    events.extend(scenario.publish(&[SMALL]));

    scenario.let_events_expire();
    scenario.stop_reading();
    scenario.end_wait();
    scenario.resume_reading();
    scenario.assert_received(&events);
}

#[test]
fn paused_worker_gets_expired_events_only_until_it_has_caught_up() {
    let mut scenario = Scenario::new();
    scenario.become_busy_worker();
    scenario.stop_reading();
    let events = scenario.publish(&BURST);
    scenario.fill_output_window();
    scenario.resume_reading();

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&events);

    scenario.stop_reading();
    let later = scenario.publish(&BURST);
    scenario.let_events_expire();
    scenario.resume_reading();
    assert!(!scenario.received_ids("context.updated").contains(later.last().unwrap()));
}

#[test]
fn tracked_event_that_expires_during_a_wait_becomes_a_dead_letter() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": "context.updated", "delivery_mode": "at_least_once"}));
    scenario.resume_into_wait(&[LARGE, SMALL]);

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&[]);
    assert_eq!(scenario.received_ids("event.dead_lettered").len(), 2);
}

/// Replays two expired events, and two that expire while the replay waits. Returns the ids of the latter.
fn replay_with_wait(scenario: &mut Scenario) -> Vec<String> {
    scenario.publish(&[LARGE, SMALL]);
    scenario.let_events_expire();
    let fresh = scenario.publish(&[LARGE, SMALL]);

    scenario.fill_output_window();
    scenario.replay();
    scenario.let_events_expire();
    scenario.end_wait();
    fresh
}

#[test]
fn replay_sends_the_untracked_events_that_expire_during_its_wait() {
    let mut scenario = Scenario::new();
    // A replay needs a tracked subscription, but this type is never tracked.
    scenario.kind = "capabilities.changed";
    scenario.subscribe(&json!({"types": scenario.kind}));

    let fresh = replay_with_wait(&mut scenario);
    scenario.assert_received(&fresh);
    assert_eq!(scenario.skipped_expired_count(), 2);
}

#[test]
fn replay_dead_letters_the_tracked_events_that_expire_during_its_wait() {
    let mut scenario = Scenario::new();
    let fresh = replay_with_wait(&mut scenario);
    scenario.assert_received(&[]);
    assert_eq!(scenario.received_ids("event.dead_lettered").len(), fresh.len());
}

#[test]
fn pending_event_that_expires_while_its_replay_waits_gets_one_dead_letter() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": scenario.kind, "delivery_mode": "at_least_once"}));
    let events = scenario.publish(&[LARGE, SMALL]);
    scenario.fill_output_window();
    scenario.replay();

    scenario.let_events_expire();
    scenario.end_wait();
    assert_eq!(scenario.received_ids("event.dead_lettered").len(), events.len());
    assert_eq!(scenario.received_ids("event.replayed").len(), 1);
}

#[test]
fn resuming_stream_gets_the_acknowledged_events_that_expire_during_its_wait() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": scenario.kind, "delivery_mode": "replayable"}));
    let start = scenario.client.as_ref().unwrap().last_id.clone();
    let events = scenario.publish(&[LARGE, SMALL]);
    for id in &events {
        scenario.post("reader", json!({"type": "event.acknowledged", "payload": {"acknowledged_event_id": id}}));
    }

    scenario.disconnect();
    scenario.received.clear();
    scenario.last_id = start;
    scenario.fill_output_window();
    scenario.connect();

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&events);
}

#[test]
fn resuming_stream_gets_the_acknowledged_events_between_expired_dead_letters() {
    let mut scenario = Scenario::new();
    scenario.subscribe(&json!({"types": scenario.kind, "delivery_mode": "replayable"}));
    let start = scenario.client.as_ref().unwrap().last_id.clone();
    let events = scenario.publish(&[LARGE, SMALL, LARGE, SMALL]);
    let acknowledged = [events[0].clone(), events[2].clone()];
    for id in &acknowledged {
        scenario.post("reader", json!({"type": "event.acknowledged", "payload": {"acknowledged_event_id": id}}));
    }

    scenario.disconnect();
    scenario.received.clear();
    scenario.last_id = start;
    scenario.fill_output_window();
    scenario.connect();

    // The dead letters are written while the stream is between two pages.
    scenario.let_events_expire();
    scenario.stop_reading();
    scenario.end_wait();
    scenario.resume_reading();
    scenario.assert_received(&acknowledged);
    assert_eq!(scenario.received_ids("event.dead_lettered").len(), 2);
}

#[test]
fn stream_is_notified_of_an_eviction_during_its_wait() {
    let mut scenario = Scenario::new();
    scenario.resume_into_wait(&[LARGE]);
    scenario.overflow_log();
    scenario.end_wait();

    assert!(scenario.client.unwrap().marks.iter().any(|mark| matches!(mark, StreamProgress::Exhausted)));
}

#[test]
fn replay_reports_an_eviction_during_its_wait_as_a_gap() {
    let mut scenario = Scenario::new();
    scenario.publish(&[LARGE]);
    scenario.fill_output_window();
    scenario.replay();
    scenario.overflow_log();
    scenario.end_wait();

    let end = scenario.received.iter().find(|message| message.kind == "event.replayed").unwrap();
    assert!(end.data.contains(r#""gap":true"#), "{end:?}");
}

#[test]
fn resuming_stream_gets_its_events_if_the_session_closes_during_its_wait() {
    let mut scenario = Scenario::new();
    let events = scenario.resume_into_wait(&[LARGE, SMALL]);
    scenario.post("reader", json!({"type": "session.closed", "payload": {}}));

    scenario.let_events_expire();
    scenario.end_wait();
    scenario.assert_received(&events);
}
