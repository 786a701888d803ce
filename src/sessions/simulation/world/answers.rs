//! Records the responses and stream messages that clients receive.

use serde_json::Value;

use super::World;
use crate::engine::service::Response;
use crate::sessions::simulation::listener::{Told, first};
use crate::sessions::simulation::model::{Fate, Reply, number};

impl World {
    pub(super) fn hear_answers(&mut self) {
        for post in (0..self.posts.len()).rev() {
            let at = self.posts[post].at;
            let Some(response) = self.machine.socket(at).unwrap().answers.pop_front() else { continue };
            let post = self.posts.swap_remove(post);
            let _unseen = self.machine.disconnect(at);
            self.clock += 1;
            if post.events.is_empty() {
                assert!(matches!(response.status, 202 | 404 | 409 | 500 | 503), "{response:?}");
            } else {
                self.settle_post(&post.events, &response);
            }
        }
    }

    fn settle_post(&mut self, events: &[usize], response: &Response) {
        let body: Value = serde_json::from_slice(&response.body).unwrap();
        let is_closed = self.may_end(self.sent[events[0]].session);
        if is_closed && response.status == 410 {
            for &event in events {
                (self.sent[event].fate, self.sent[event].answered) = (Fate::Rejected, self.clock);
            }
            return;
        }
        assert!(matches!(response.status, 202 | 500), "{response:?}");
        let errors = body["errors"].as_array().unwrap();
        for (index, &event) in events.iter().enumerate() {
            let error = errors.iter().find(|error| error["event_index"] == index);
            let sent = &mut self.sent[event];
            sent.answered = self.clock;
            sent.has_overflowed =
                body["overflowed"].as_array().into_iter().flatten().any(|one| one["event_index"] == index);
            sent.fate = match error.map(|error| error["error"]["code"].as_str().unwrap()) {
                None => Fate::Taken,
                Some("internal_error") => Fate::Failed,
                Some("rate_limited") => Fate::Full,
                Some("session_closed") if is_closed => Fate::Rejected,
                Some("invalid_event_type") if sent.kind == "custom.foo" => Fate::Rejected,
                Some(_) => panic!("{error:?} for {sent:?}"),
            };
        }
        let taken = events.iter().filter(|event| self.sent[**event].fate == Fate::Taken).count();
        assert_eq!((&body["accepted"], &body["rejected"]), (&taken.into(), &errors.len().into()));
        let failed = events.iter().any(|event| self.sent[*event].fate == Fate::Failed);
        assert_eq!(response.status, if failed { 500 } else { 202 });
    }

    /// Records a confirmed subscription, and may plan an ack or nack for a tracked event.
    pub(super) fn learn(&mut self, session: usize, told: &Told) {
        if told.kind == "subscription.created" {
            let cause = first(&told.data, "\"causation_id\":\"").and_then(number).unwrap();
            let id = first(&told.data, "\"subscription_id\":\"").map(str::to_owned);
            if let Some(created) = self.subscriptions.iter_mut().find(|created| created.request == cause) {
                (created.id, created.created) = (id, told.place.clone());
            }
        }
        let is_tracked = !told.data.contains(r#""mode":"best_effort""#);
        if let Some(place) = told.place.as_ref().filter(|_| is_tracked && self.random.chance(2, 3)) {
            let refuses = self.random.chance(1, 4).then(|| self.random.chance(4, 5));
            self.replies.push(Reply {
                session,
                event: told.id.clone(),
                sequence: place.sequence,
                process: self.began,
                is_exact: false,
                refuses,
                sent: None,
            });
        }
    }
}
