//! Tests of push delivery against a stub server.

mod stub;

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use uuid::Uuid;

use self::stub::{Reply, StubPushServer};
use super::*;
use crate::ops::metrics::PushOutcome;

/// Short retry delays, and timeouts that a slow machine does not reach.
const LIMITS: PushLimits = PushLimits {
    phones_max: 10_000,
    request_timeout: Duration::from_secs(60),
    retry_delay_min: Duration::from_millis(10),
    retry_delay_max: Duration::from_secs(3),
    retry_period: Duration::from_secs(3600),
    shutdown_timeout: Duration::from_secs(60),
};

/// A push thread that the test steps. It has one sender, so that the order of requests is fixed.
struct SteppedPushWorker {
    handle: PushHandle,
    worker: PushWorker,
    metrics: Arc<CoreMetrics>,
}

impl SteppedPushWorker {
    fn new(stub: &StubPushServer, limits: PushLimits) -> Self {
        let (handle, queue) = PushHandle::new(limits.phones_max);
        let metrics = Arc::new(CoreMetrics::default());
        let senders = SenderPool::start(Gorush::new(&stub.url, None), None, 1).unwrap();
        let worker = PushWorker::new(senders, queue, limits, Arc::clone(&metrics));
        Self { handle, worker, metrics }
    }

    fn send_alerts(&self, titles: &[&str]) {
        titles.iter().for_each(|title| send(&self.handle, &alert_push(title, &["phone"])));
    }

    /// Runs until the queue is empty.
    fn run_until_empty(&mut self) {
        let mut wake_at = self.worker.run_iteration(Instant::now()).unwrap();
        while self.metrics.push_queue.value() > 0 {
            wake_at = self.worker.run_iteration(wake_at).unwrap();
        }
    }

    /// Returns how many pushes were sent, refused, given up and dropped.
    fn outcome_counts(&self) -> [u64; 4] {
        [PushOutcome::Sent, PushOutcome::Refused, PushOutcome::GivenUp, PushOutcome::Dropped]
            .map(|outcome| self.metrics.pushes.value(outcome))
    }
}

/// Queues a push. All pushes of these tests come from one desktop of one account.
fn send(handle: &PushHandle, push: &Push) {
    handle.send(UserId::NIL, DeviceId::NIL, push);
}

fn alert_push(title: &str, phones: &[&str]) -> Push {
    let token = |token: &&str| PushToken { platform: Platform::Android, token: (*token).to_owned() };
    let content = PushContent::Alert { session_id: "s".to_owned(), title: title.to_owned(), body: "text".to_owned() };
    Push { to: phones.iter().map(token).collect(), content }
}

#[test]
fn each_platform_gets_its_own_request() {
    let stub = StubPushServer::new([]);
    let mut stepped = SteppedPushWorker::new(&stub, LIMITS);
    let token = |platform, token: &str| PushToken { platform, token: token.to_owned() };
    let to = vec![token(Platform::Android, "a"), token(Platform::Ios, "b\"\n"), token(Platform::Android, "c")];
    let content = PushContent::DesktopOnline { relay_instance_id: Uuid::nil(), generation: 3 };
    send(&stepped.handle, &Push { to: to.clone(), content });
    let content =
        PushContent::Alert { session_id: "s".to_owned(), title: "Done".to_owned(), body: "“all”".to_owned() };
    send(&stepped.handle, &Push { to, content });
    stepped.run_until_empty();
    assert_eq!(stepped.outcome_counts(), [6, 0, 0, 0]);

    let id = "00000000-0000-0000-0000-000000000000";
    let silent = |platform: u8, tokens: &[&str]| {
        json!({
            "platform": platform, "tokens": tokens, "content_available": true, "push_type": "background",
            "priority": "normal",
            "data": { "type": "desktop_online", "relayInstanceId": id, "generation": "3", "desktopDeviceId": id },
        })
    };
    let visible = |platform: u8, tokens: &[&str]| {
        json!({
            "platform": platform, "tokens": tokens, "title": "Done", "message": "“all”",
            "data": { "type": "agent-notification-requested", "sessionId": "s", "desktopDeviceId": id },
        })
    };
    for expected in [visible(1, &["b\"\n"]), visible(2, &["a", "c"]), silent(1, &["b\"\n"]), silent(2, &["a", "c"])] {
        let request = stub.next_request();
        for (member, value) in expected.as_object().unwrap() {
            assert_eq!(&request["notifications"][0][member], value, "{request}");
        }
    }
}

#[test]
fn notifications_stay_within_the_push_servers_token_limit() {
    let stub = StubPushServer::new([]);
    let mut stepped = SteppedPushWorker::new(&stub, LIMITS);
    send(&stepped.handle, &alert_push("many", &["phone"; 1001]));
    stepped.run_until_empty();
    let tokens = [(); 3].map(|()| stub.next_request()["notifications"][0]["tokens"].as_array().unwrap().len());
    assert_eq!(tokens, [500, 500, 1]);
}

#[test]
fn a_refused_push_is_not_retried() {
    let stub = StubPushServer::new([Reply::Status(400), Reply::Status(404)]);
    let mut stepped = SteppedPushWorker::new(&stub, LIMITS);
    stepped.send_alerts(&["a", "b", "c"]);
    stepped.run_until_empty();
    assert_eq!(stub.unread_titles(), ["a", "b", "c"]);
    assert_eq!(stepped.outcome_counts(), [1, 2, 0, 0]);
}

#[test]
fn a_failed_push_is_retried_after_the_queued_ones() {
    let stub = StubPushServer::new([Reply::Status(503), Reply::Close, Reply::Status(302)]);
    let mut stepped = SteppedPushWorker::new(&stub, LIMITS);
    stepped.send_alerts(&["a", "b", "c", "d"]);
    stepped.run_until_empty();
    assert_eq!(stub.unread_titles(), ["a", "b", "c", "d", "a", "b", "c"]);
    assert_eq!(stepped.outcome_counts(), [4, 0, 0, 0]);
}

#[test]
fn a_push_is_retried_after_a_response_timeout() {
    let stub = StubPushServer::new([Reply::Nothing, Reply::Half]);
    let mut stepped =
        SteppedPushWorker::new(&stub, PushLimits { request_timeout: Duration::from_millis(500), ..LIMITS });
    stepped.send_alerts(&["a", "b", "c"]);
    stepped.run_until_empty();
    // A slow machine may cause further retries.
    assert_eq!(stub.unread_titles()[..3], ["a", "b", "c"]);
    assert_eq!(stepped.outcome_counts(), [3, 0, 0, 0]);
}

#[test]
fn a_push_is_abandoned_after_its_retry_period() {
    let stub = StubPushServer::new([const { Reply::Status(500) }; 1000]);
    let mut stepped = SteppedPushWorker::new(&stub, PushLimits { retry_period: Duration::from_millis(40), ..LIMITS });
    stepped.send_alerts(&["a"]);
    stepped.run_until_empty();
    assert_eq!(stepped.outcome_counts(), [0, 0, 1, 0]);
}

#[test]
fn a_full_queue_drops_the_oldest_pushes() {
    let stub = StubPushServer::new([Reply::Status(500), Reply::Status(500)]);
    let mut stepped = SteppedPushWorker::new(&stub, PushLimits { phones_max: 3, ..LIMITS });
    // Eviction from the inbox.
    stepped.send_alerts(&["a", "b", "c"]);
    send(&stepped.handle, &alert_push("d", &["one", "two"]));
    stepped.worker.run_iteration(Instant::now()).unwrap();
    assert_eq!((stub.next_title(), stepped.outcome_counts()), ("c".to_owned(), [0, 0, 0, 2]));
    // Eviction from the thread's queue, which also holds retries.
    stepped.send_alerts(&["e"]);
    stepped.run_until_empty();
    let titles: std::collections::BTreeSet<_> = stub.unread_titles().into_iter().collect();
    assert_eq!(Vec::from_iter(titles), ["c", "e"], "a retry goes to the back of the queue");
    assert_eq!(stepped.outcome_counts(), [2, 0, 0, 4]);
}

#[test]
fn queued_pushes_are_tried_once_more_at_shutdown() {
    let stub = StubPushServer::new([Reply::Status(500), Reply::Status(500)]);
    let limits = PushLimits { retry_delay_min: Duration::from_secs(3600), ..LIMITS };
    let (handle, thread) = start(&stub.url, None, None, limits, Arc::default()).unwrap();
    send(&handle, &alert_push("a", &["phone"]));
    assert_eq!(stub.next_title(), "a");
    send(&handle.clone(), &alert_push("b", &["phone"]));
    assert_eq!(stub.next_title(), "b");
    drop(handle);
    thread.wait();
    let mut titles = stub.unread_titles();
    titles.sort();
    assert_eq!(titles, ["a", "b"]);
}

fn silent_push() -> Push {
    Push {
        content: PushContent::DesktopOnline { relay_instance_id: Uuid::nil(), generation: 1 },
        ..alert_push("", &["phone"])
    }
}

#[test]
fn a_full_queue_drops_an_accounts_silent_pushes_before_its_alerts() {
    let stub = StubPushServer::new([Reply::Nothing]);
    let mut stepped = SteppedPushWorker::new(&stub, PushLimits { phones_max: 3, ..LIMITS });
    let silent_to_two = Push { content: silent_push().content, ..alert_push("", &["one", "two"]) };
    for push in [
        alert_push("in flight", &["phone"]),
        alert_push("old", &["phone"]),
        silent_to_two,
        alert_push("new", &["phone"]),
    ] {
        send(&stepped.handle, &push);
        stepped.worker.run_iteration(Instant::now()).unwrap();
    }
    assert_eq!((stepped.outcome_counts(), stepped.metrics.push_queue.value()), ([0, 0, 0, 2], 3));
}

#[test]
fn requests_are_concurrent_and_neither_silent_pushes_nor_one_account_take_all_senders() {
    let stub = StubPushServer::new([const { Reply::Nothing }; 100]);
    let (handle, _thread) = start(&stub.url, None, None, LIMITS, Arc::default()).unwrap();
    let account = |number| UserId(Uuid::from_u128(number));
    let expect = |count: usize, title: &str| (0..count).for_each(|_| assert_eq!(stub.next_title(), title));
    (10..70).for_each(|number| handle.send(account(number), DeviceId::NIL, &silent_push()));
    expect(8, "silent");
    (0..60).for_each(|_| handle.send(account(1), DeviceId::NIL, &alert_push("flood", &["phone"])));
    expect(20, "flood");
    handle.send(account(2), DeviceId::NIL, &alert_push("single", &["phone"]));
    expect(1, "single");
}

#[test]
fn shutdown_does_not_wait_for_an_unresponsive_server() {
    let stub = StubPushServer::new([const { Reply::Nothing }; 100]);
    let short = Duration::from_millis(10);
    let (handle, thread) = start(
        &stub.url,
        None,
        None,
        PushLimits { request_timeout: short, shutdown_timeout: short, ..LIMITS },
        Arc::default(),
    )
    .unwrap();
    (0..1000).for_each(|_| send(&handle, &alert_push("a", &["phone"])));
    drop(handle);
    thread.wait();
}

#[test]
fn debug_output_hides_tokens_and_alert_text() {
    let push = alert_push("headline", &["address"]);
    let shown = format!("{push:?} {:?} {:?}", push.content, push.to);
    assert!(!["headline", "address", "text"].iter().any(|secret| shown.contains(secret)), "{shown}");
}

#[test]
fn a_request_that_times_out_is_sent_twice_at_most() {
    let stub = StubPushServer::new([const { Reply::Nothing }; 9]);
    let mut stepped =
        SteppedPushWorker::new(&stub, PushLimits { request_timeout: Duration::from_millis(200), ..LIMITS });
    stepped.send_alerts(&["a"]);
    stepped.run_until_empty();
    assert_eq!(stub.next_request(), stub.next_request());
    assert_eq!((stub.unread_titles().len(), stepped.outcome_counts()), (0, [0, 0, 1, 0]));
}

#[test]
fn all_threads_end_after_the_last_handle_even_if_the_server_never_answers() {
    let stub = StubPushServer::new([const { Reply::Nothing }; 100]);
    let limits = PushLimits {
        request_timeout: Duration::from_millis(500),
        shutdown_timeout: Duration::from_millis(10),
        ..LIMITS
    };
    let threads = Arc::<crate::engine::ThreadGroup>::default();
    let (handle, _end) = threads.run_in_group(|| start(&stub.url, None, None, limits, Arc::default())).unwrap();
    (0..10).for_each(|_| send(&handle, &alert_push("a", &["phone"])));
    (0..10).for_each(|_| drop(stub.next_title()));
    drop(handle);
    assert_eq!(threads.wait_for_threads(Duration::from_secs(60)), 0);
}
