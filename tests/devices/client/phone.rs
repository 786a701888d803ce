//! A phone client, which calls its desktop and watches the session on its screen.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};

use super::connection_state::{Device, Link, SocketAction};

/// The interval between lease renewals. By default, a lease expires after three such intervals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The protocol state of a phone client.
#[derive(Debug)]
pub struct Phone {
    link: Link,
    outgoing: VecDeque<String>,
    /// The session on the screen.
    watched: Option<String>,
    next_renewal: Duration,
    last_id: u64,
}

impl Phone {
    /// Creates the client for a `device` that is already in the account, and that calls `desktop`. `chance` returns a
    /// random number from 0 to 1.
    pub fn new(device: &str, desktop: &str, chance: fn() -> f64) -> Self {
        Self {
            link: Link::new(device, Some(desktop), chance),
            outgoing: VecDeque::new(),
            watched: None,
            next_renewal: Duration::ZERO,
            last_id: 0,
        }
    }

    /// Queues a call to the desktop. Returns the id that its `rpc.response` will carry.
    pub fn call_desktop(&mut self, method: &str, params: &Value) -> u64 {
        self.last_id += 1;
        let request = json!({"type": "rpc.request", "id": self.last_id, "method": method, "params": params});
        self.outgoing.push_back(request.to_string());
        self.last_id
    }

    /// Changes the watched session. `None` stops watching.
    pub fn watch_session(&mut self, session: Option<&str>) {
        if let (Some(former), None) = (&self.watched, session) {
            self.outgoing.push_back(interest_frame(former, false));
        }
        self.watched = session.map(str::to_owned);
        self.next_renewal = Duration::ZERO;
    }
}

fn interest_frame(session: &str, active: bool) -> String {
    let payload = json!({"appSessionId": session, "active": active});
    json!({"type": "event", "eventType": "chat:timeline-interest", "payload": payload}).to_string()
}

impl Device for Phone {
    fn relay_link_mut(&mut self) -> &mut Link {
        &mut self.link
    }

    fn next_action(&mut self, now: Duration) -> Option<SocketAction> {
        let wish = self.link.next_action(now);
        if !self.link.is_registered() {
            // The lease ended with the connection, so renew it immediately after the next registration.
            self.next_renewal = Duration::ZERO;
            return wish;
        }
        if wish.is_some() {
            return wish;
        }
        if let Some(frame) = self.outgoing.pop_front() {
            return Some(SocketAction::Send(frame));
        }
        if now < self.next_renewal {
            return None;
        }
        self.next_renewal = now + RENEWAL_INTERVAL;
        self.watched.as_ref().map(|session| SocketAction::Send(interest_frame(session, true)))
    }

    fn next_deadline(&self) -> Duration {
        if self.link.is_registered() {
            self.link.next_deadline().min(self.next_renewal)
        } else {
            self.link.next_deadline()
        }
    }

    fn on_frame(&mut self, now: Duration, frame: &Value) {
        self.link.on_frame(now, frame);
    }
}
