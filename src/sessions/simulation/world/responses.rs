//! Records the responses and stream messages that clients receive.

use serde_json::Value;

use super::World;
use crate::engine::service::Response;
use crate::sessions::simulation::model::{PostOutcome, Reply, event_index_from_id};
use crate::sessions::simulation::sse_client::{SseMessage, text_after_first};
use crate::store::Edit;

impl World {
    pub(super) fn collect_responses(&mut self) {
        for post in (0..self.posts.len()).rev() {
            let at = self.posts[post].at;
            let Some(response) = self.machine.socket(at).unwrap().answers.pop_front() else { continue };
            let post = self.posts.swap_remove(post);
            let _unseen = self.machine.disconnect(at);
            self.clock += 1;
            if let Some(letter) = post.letter {
                assert!(matches!(response.status, 202 | 404 | 409 | 500 | 503), "{response:?}");
                if response.status == 202 {
                    let held = self.store.query_strings("SELECT id FROM dead_letter");
                    assert!(!held.contains(&letter), "the redrive of {letter} was answered before its commit");
                    self.removed_letters.insert(letter);
                }
            } else {
                self.record_post_response(&post.events, &response);
            }
        }
    }

    fn record_post_response(&mut self, events: &[usize], response: &Response) {
        let body: Value = serde_json::from_slice(&response.body).unwrap();
        let is_closed = self.may_session_have_ended(self.sent[events[0]].session);
        if is_closed && response.status == 410 {
            for &event in events {
                (self.sent[event].outcome, self.sent[event].answered) = (PostOutcome::Rejected, self.clock);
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
            sent.outcome = match error.map(|error| error["error"]["code"].as_str().unwrap()) {
                None => PostOutcome::Accepted,
                Some("internal_error") => PostOutcome::Failed,
                Some("rate_limited") => PostOutcome::Full,
                Some("session_closed") if is_closed => PostOutcome::Rejected,
                Some("invalid_event_type") if sent.kind == "custom.foo" => PostOutcome::Rejected,
                Some(_) => panic!("{error:?} for {sent:?}"),
            };
        }

        let taken = events.iter().filter(|event| self.sent[**event].outcome == PostOutcome::Accepted).count();
        assert_eq!((&body["accepted"], &body["rejected"]), (&taken.into(), &errors.len().into()));
        let failed = events.iter().any(|event| self.sent[*event].outcome == PostOutcome::Failed);
        assert_eq!(response.status, if failed { 500 } else { 202 });
    }

    /// Records a confirmed subscription, and may plan an ack or nack for a tracked event.
    pub(super) fn handle_stream_message(&mut self, session: usize, message: &SseMessage) {
        if message.kind == "subscription.created" {
            let cause = text_after_first(&message.data, "\"causation_id\":\"").and_then(event_index_from_id).unwrap();
            let id = text_after_first(&message.data, "\"subscription_id\":\"").map(str::to_owned);
            if let Some(created) = self.subscriptions.iter_mut().find(|created| created.request == cause) {
                created.id = id;
                created.created = message.place.clone();
            }
        }

        let is_tracked = !message.data.contains(r#""mode":"best_effort""#);
        if let Some(place) = &message.place
            && is_tracked
            && event_index_from_id(&message.id).is_some()
        {
            let is_stored = |edit: &Edit| match edit {
                Edit::SaveEvent(row) => row.sequence == place.sequence && row.event_id == message.id,
                _ => false,
            };
            // A replay may track an event that was logged as best effort.
            let may_replay = self.subscriptions.iter().any(|one| one.session == session && one.after.is_some());
            assert!(
                may_replay || self.store.received_edits().iter().any(is_stored),
                "sent before its commit: {message:?}"
            );
        }

        if let Some(place) = &message.place
            && is_tracked
            && self.random.is_true_with_odds(2, 3)
        {
            let refuses = self.random.is_true_with_odds(1, 4).then(|| self.random.is_true_with_odds(4, 5));
            self.replies.push(Reply {
                session,
                event: message.id.clone(),
                sequence: place.sequence,
                process: self.began,
                is_exact: false,
                refuses,
                sent: None,
            });
        }
    }
}
