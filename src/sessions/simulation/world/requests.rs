//! The requests that simulated clients post.

use super::{Post, World};
use crate::protocol::moment::format_rfc3339;
use crate::protocol::simulation::socket::SimRequest;
use crate::sessions::simulation::model::{PostOutcome, PostedEvent, Subscription, saved_dead_letter};
use crate::sessions::simulation::sse_client::ParsedCursor;

const KINDS: [&str; 3] = ["task.started", "task.failed", "tool.call.started"];
const FILTERS: [&str; 5] = ["task.*", "task.started", "tool.*", "tool.call.started", "*"];
const MODES: [&str; 4] = ["best_effort", "at_least_once", "at_least_once", "replayable"];
pub(super) const QUEUES: [&str; 4] = [
    r#","max_in_flight":2"#,
    r#","prefetch":2"#,
    r#","distribution":"shared""#,
    r#","distribution":"shared","max_in_flight":3"#,
];

impl World {
    /// Appends an event to `body` and returns its index.
    pub(super) fn append_event(
        &mut self,
        body: &mut String,
        session: usize,
        kind: &'static str,
        payload: &str,
        more: &str,
    ) -> usize {
        let index = self.sent.len();
        let source = index % 3;
        body.push_str(&format!(
            r#"{{"aep_version":"0.1","id":"e{index}","type":"{kind}","source":"p{source}","created_at":"2026-01-01T00:00:00Z","payload":{payload}{more}}}"#,
        ));
        body.push('\n');

        let expires = more.contains("expires_at");
        self.sent.push(PostedEvent {
            session,
            kind,
            begun: self.clock,
            answered: 0,
            outcome: PostOutcome::Unknown,
            expires,
            wants_retries: more.contains(r#""retry""#),
            has_overflowed: false,
        });
        index
    }

    /// Posts events into a session, which is opened if it does not exist.
    pub(super) fn post_to_session(&mut self, session: usize, write: impl FnOnce(&mut Self, &mut String)) {
        self.clock += 1;
        let mut body = String::new();
        let first = self.sent.len();
        self.append_event(&mut body, session, "session.opened", "{}", "");
        write(self, &mut body);
        let line = format!("POST /aep/events?{}", self.sessions[session].query_string());
        let at =
            self.connect(SimRequest::with_body(&line, "Content-Type: application/x-ndjson\r\n", [body.into_bytes()]));
        self.posts.push(Post { at, events: (first..self.sent.len()).collect(), letter: None });
    }

    pub(super) fn post_events(&mut self) {
        let session = self.pick_session();
        let events = 1 + self.random.index_below(5);
        self.post_to_session(session, |world, body| {
            for _ in 0..events {
                let more = world.random_expiry_and_retry_members();
                let kind =
                    if world.random.is_true_with_odds(1, 15) { "custom.foo" } else { world.random.pick_one(&KINDS) };
                world.append_event(body, session, kind, "1", &more);
            }
        });
    }

    /// Draws an event's optional expiry time and retry policy.
    fn random_expiry_and_retry_members(&mut self) -> String {
        let mut more = String::new();
        if self.random.is_true_with_odds(1, 12) {
            let at = super::WALL_MS + self.clock + self.random.number_below(3000);
            more.push_str(&format!(r#","expires_at":"{}""#, format_rfc3339(at)));
        }
        if self.random.is_true_with_odds(1, 2) {
            let most = 1 + self.random.number_below(4);
            let wait = 10 + self.random.number_below(500);
            let backoff = self.random.number_below(200);
            let by = 1 + self.random.number_below(3);
            more.push_str(&format!(
                r#","delivery":{{"retry":{{"max_attempts":{most},"ack_timeout_ms":{wait},"backoff_ms":{backoff},"backoff_multiplier":{by}}}}}"#,
            ));
        }
        more
    }

    pub(super) fn subscribe(&mut self) {
        if self.subscriptions.len() >= 12 {
            return;
        }

        let session = self.pick_session();
        let types = self.random.pick_one(&FILTERS);
        let mode = self.random.pick_one(&MODES);

        let places: Vec<&ParsedCursor> = self.logs[session].keys().collect();
        let wants_replay = mode != "best_effort" && !places.is_empty() && self.random.is_true_with_odds(2, 3);
        let after = wants_replay.then(|| self.random.pick_one(&places).clone());
        let from = after
            .as_ref()
            .map_or(String::new(), |place| format!(r#","from_cursor":"{}.{}""#, place.incarnation, place.sequence));

        let is_queued = mode != "best_effort" && self.random.is_true_with_odds(1, 4);
        let queue = if is_queued { self.random.pick_one(&QUEUES) } else { "" };
        // The second type matches nothing. It keeps the relay from merging this request with an earlier one.
        let unique = self.subscriptions.len();
        let payload = format!(r#"{{"types":["{types}","unique.n{unique}"],"delivery_mode":"{mode}"{from}{queue}}}"#);

        self.post_to_session(session, |world, body| {
            let request = world.append_event(body, session, "subscription.requested", &payload, "");
            let id = None;
            let created = None;
            let cancelled = None;
            world.subscriptions.push(Subscription {
                request,
                session,
                types,
                mode,
                is_queued,
                after,
                id,
                created,
                cancelled,
            });
        });
    }

    pub(super) fn close_session(&mut self, session: usize) {
        self.post_to_session(session, |world, body| {
            let closed = world.append_event(body, session, "session.closed", "{}", "");
            world.sessions[session].closed = Some(closed);
            let all = world.subscriptions.iter_mut().filter(|one| one.session == session);
            all.for_each(|one| _ = one.cancelled.get_or_insert(closed));
        });
    }

    pub(super) fn redrive(&mut self) {
        let letter = |edit| saved_dead_letter(edit).map(|(row, event)| (row.id.clone(), event));
        let letters: Vec<_> = self.store.received_edits().iter().filter_map(letter).collect();
        if !letters.is_empty() {
            let (id, event) = letters[self.random.index_below(letters.len())].clone();
            let to = self.random.pick_one(&["", "?to=all"]);
            let at = self.connect(SimRequest::new(&format!("POST /aep/api/dlq/{id}/redrive{to}"), ""));
            self.redriven.insert(event);
            self.posts.push(Post { at, events: Vec::new(), letter: Some(id) });
        }
    }

    pub(super) fn cancel_subscription(&mut self) {
        let known =
            |index: &usize| self.subscriptions[*index].id.is_some() && self.subscriptions[*index].cancelled.is_none();
        let known: Vec<usize> = (0..self.subscriptions.len()).filter(known).collect();
        if known.is_empty() || self.random.is_true_with_odds(1, 2) {
            return;
        }
        let index = self.random.pick_one(&known);
        let session = self.subscriptions[index].session;
        let id = self.subscriptions[index].id.clone().unwrap();
        self.post_to_session(session, |world, body| {
            let payload = format!(r#"{{"subscription_id":"{id}"}}"#);
            world.subscriptions[index].cancelled =
                Some(world.append_event(body, session, "subscription.cancelled", &payload, ""));
        });
    }

    /// Posts up to 20 planned acks and nacks of one session.
    pub(super) fn post_planned_acks_and_nacks(&mut self) {
        let open: Vec<usize> = (0..self.replies.len()).filter(|reply| self.replies[*reply].sent.is_none()).collect();
        if open.is_empty() {
            return;
        }

        let session = self.replies[self.random.pick_one(&open)].session;
        let some: Vec<usize> =
            open.into_iter().filter(|reply| self.replies[*reply].session == session).take(20).collect();

        self.post_to_session(session, |world, body| {
            for reply in some {
                let event = world.replies[reply].event.clone();
                let refuses = world.replies[reply].refuses;
                let (kind, more) = match refuses {
                    None => ("event.acknowledged", String::new()),
                    Some(retryable) => ("event.rejected", format!(r#","error":{{"retryable":{retryable}}}"#)),
                };

                // A crash may lose the record that an event was sent. Then only its sequence identifies it.
                let is_exact = world.replies[reply].process != world.began || reply % 2 == 0;
                world.replies[reply].is_exact = is_exact;
                let sequence =
                    if is_exact { format!(r#","sequence":{}"#, world.replies[reply].sequence) } else { String::new() };
                let payload = format!(r#"{{"acknowledged_event_id":"{event}"{sequence}{more}}}"#);
                world.replies[reply].sent = Some(world.append_event(body, session, kind, &payload, ""));
            }
        });
    }
}
