//! A desktop client, which answers calls and sends snapshots of the watched sessions.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};

use super::connection_state::{Device, Link, SocketAction};
use super::queue::{EventQueue, QueueOutcome, Snapshot};
use super::session_interests::{Interests, normalize_session_id};

/// The minimum interval between two events. It does not apply to replies.
const EVENT_INTERVAL: Duration = Duration::from_millis(350);

/// The thread and version of a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Update<'a> {
    pub session: &'a str,
    pub thread: Option<&'a str>,
    pub settlement_epoch: u64,
    pub revision: u64,
}

/// The protocol state of a desktop client.
#[derive(Debug)]
pub struct Desktop {
    link: Link,
    interests: Interests,
    replies: VecDeque<String>,
    events: EventQueue,
    next_event: Duration,
}

impl Desktop {
    /// Creates the client for a `device` that is already in the account. `chance` returns a random number from 0 to 1.
    pub fn new(device: &str, chance: fn() -> f64) -> Self {
        Self {
            link: Link::new(device, None, chance),
            interests: Interests::default(),
            replies: VecDeque::new(),
            events: EventQueue::default(),
            next_event: Duration::ZERO,
        }
    }

    /// Returns the sessions that a phone is watching.
    pub fn watched_sessions(&self, now: Duration) -> Vec<String> {
        self.interests.watched_sessions(now)
    }

    /// Queues the final reply to an `rpc.request`.
    pub fn send_final_reply(&mut self, request: &Value, result: &Value) {
        let id = &request["id"];
        let route = &request["route"];
        let reply = json!({"type": "rpc.response", "id": id, "route": route, "final": true, "result": result});
        self.replies.push_back(reply.to_string());
    }

    /// Queues a thread's snapshot for the phones that watch its session. If there are none, `snapshot` is not called.
    pub fn queue_snapshot(
        &mut self,
        now: Duration,
        update: Update<'_>,
        snapshot: impl FnOnce() -> Value,
    ) -> QueueOutcome {
        let session = normalize_session_id(update.session);
        let Some(generation) = self.interests.authorization_generation(now, session) else {
            return QueueOutcome::Unwatched;
        };
        let payload = json!({
            "appSessionId": update.session, "threadId": update.thread, "authorizationGeneration": generation,
            "settlementEpoch": update.settlement_epoch, "revision": update.revision,
        });
        // The snapshot is the last member, so that the queue can compare two snapshots without parsing their frames.
        let payload = payload.to_string();
        let payload = payload.trim_end_matches('}');
        let mut frame =
            format!(r#"{{"type":"event","eventType":"chat:timeline-updated","payload":{payload},"snapshot":"#);
        let snapshot_of = Snapshot {
            session: session.to_owned(),
            thread: update.thread.map(str::to_owned),
            version: (update.settlement_epoch, update.revision),
            at: frame.len(),
        };
        frame.push_str(&snapshot().to_string());
        frame.push_str("}}");
        self.events.push_snapshot(snapshot_of, frame)
    }

    /// Queues an event for the account's other devices. Unlike a snapshot, it is never evicted to free capacity.
    pub fn queue_event(&mut self, event_type: &str, payload: &Value) -> QueueOutcome {
        self.events.push(json!({"type": "event", "eventType": event_type, "payload": payload}).to_string())
    }
}

impl Device for Desktop {
    fn relay_link_mut(&mut self) -> &mut Link {
        &mut self.link
    }

    fn next_action(&mut self, now: Duration) -> Option<SocketAction> {
        let wish = self.link.next_action(now);
        if !self.link.is_registered() {
            // Queued output belongs to the lost connection. The phones will repeat their requests.
            self.replies.clear();
            self.events = EventQueue::default();
            return wish;
        }
        if self.events.is_closed() {
            return Some(SocketAction::Drop);
        }
        let wish = wish.or_else(|| self.replies.pop_front().map(SocketAction::Send));
        if wish.is_some() {
            return wish;
        }
        if now < self.next_event {
            return None;
        }
        self.next_event = now + EVENT_INTERVAL;
        self.events.pop().map(SocketAction::Send)
    }

    fn next_deadline(&self) -> Duration {
        if self.link.is_registered() {
            self.link.next_deadline().min(self.next_event)
        } else {
            self.link.next_deadline()
        }
    }

    fn on_frame(&mut self, now: Duration, frame: &Value) {
        self.link.on_frame(now, frame);
        if frame["eventType"] == "chat:timeline-interest-updated"
            && let Some(session) = self.interests.apply_update(&frame["payload"])
        {
            self.events.discard_session_frames(session);
        }
    }
}
