//! Applies the operations to one relay and to its model.

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::operation::*;
use super::reference::{MEMORY_EVENTS, MEMORY_SESSIONS, Model, Record};
use super::response_checks::{CheckResult, ExpectedReplay, check_equal, check_history_pages, received_events};
use super::store_deployment::{Deployment, Store};
use super::subscription_reader::{ReceivedItem, SubscriptionReader};
use crate::support::DEADLINE;
use crate::support::operator_view::admin_list;

const BODY_BYTES: usize = 32 << 10;
/// A run continues after a wrong answer, until it has found this many.
const DIFFERENCES_MAX: usize = 10;

pub fn relay_settings(store: Store, shape: ProcessSettings) -> Vec<(&'static str, usize)> {
    let mut settings = vec![("AEP_CORES", shape.cores), ("AEP_MAX_FROM", 1000), ("AEP_MAX_BODY", BODY_BYTES)];
    if store == Store::Memory {
        settings.extend([("AEP_BUFFER", MEMORY_EVENTS), ("AEP_MAX_SESSIONS", MEMORY_SESSIONS)]);
    } else {
        settings.extend([("AEP_BUFFER", shape.cached_events), ("AEP_MAX_SESSIONS", shape.cached_sessions)]);
        settings.extend(shape.has_few_bytes.then_some(("AEP_BUFFER_BYTES", 4 * BODY_BYTES * shape.cores)));
    }
    settings
}

#[allow(clippy::print_stderr, reason = "the operations explain a failure")]
pub fn run_operations_against_model(deployment: Deployment, operations: &[Operation]) {
    let store = deployment.store;
    let path = deployment.directory.join("operations.txt");
    eprintln!("the operations on {store:?} are listed in {}", path.display());
    let mut journal = File::create(path).unwrap();
    let mut run = ModelComparison { deployment, model: Model::new(store), cursors: Vec::new() };
    run.check_history_list(&ListRequest::default()).unwrap();
    let mut differences = 0;
    for (step, operation) in operations.iter().enumerate() {
        journal
            .write_all(format!("{step} after {} events: {operation:?}\n", run.model.cursor_at_end()).as_bytes())
            .unwrap();
        if let Err(difference) = run.apply_operation(operation) {
            eprintln!("\n{store:?} differs from the model at step {step}\n{operation:?}\n{difference}");
            differences += 1;
            assert!(differences < DIFFERENCES_MAX, "{store:?} differs from the model");
        }
    }
    assert_eq!(differences, 0, "{store:?} differs from the model");
}

#[derive(Debug, Clone, Default)]
struct SavedCursor {
    text: String,
    /// The model's cursor, or `None` if the relay has since lost all that it knew.
    place: Option<usize>,
}

struct ModelComparison {
    deployment: Deployment,
    model: Model,
    cursors: Vec<SavedCursor>,
}

impl ModelComparison {
    fn apply_operation(&mut self, operation: &Operation) -> CheckResult {
        match operation {
            Operation::Publish(batch) => self.publish_to_relay_and_model(batch),
            Operation::Replay(subscription) => self.check_replay(subscription).map(|items| self.save_cursor(&items)),
            Operation::Interrupt(subscription, count) => self.check_interrupted_replay(subscription, *count),
            Operation::Follow(subscription, event) => self.check_replay_then_live(subscription, event),
            Operation::List(listing) => self.check_history_list(listing),
            Operation::Restart(shape) => self.restart_relay(*shape),
            Operation::Kill(shape) => self.kill_and_restart_relay(*shape),
            Operation::NextDay => self.advance_day_and_await_expiry(),
        }
    }

    fn publish_to_relay_and_model(&mut self, batch: &[Event]) -> CheckResult {
        self.deployment.relay.publish(&batch.iter().map(Event::to_json_text).collect::<Vec<_>>());
        let written = self.model.publish(batch);
        if written < 2 {
            return Ok(());
        }
        // The relay chooses the order of one batch's sessions, and must then keep to it.
        let page = self.fetch_history_page(&ListRequest { limit: written, ..ListRequest::default() }, None);
        let entries = page["sessions"].as_array().unwrap();
        let mut listed: Vec<_> = entries.iter().map(|entry| entry["session"].as_str().unwrap().to_owned()).collect();
        let mut expected: Vec<_> = self.model.sessions().into_iter().rev().take(written).collect();
        listed.iter().rev().for_each(|session| self.model.mark_session_most_recent(session));
        listed.sort();
        expected.sort();
        check_equal("the newest sessions", listed, expected)
    }

    fn restart_relay(&mut self, shape: ProcessSettings) -> CheckResult {
        self.deployment.restart_rolling(&relay_settings(self.deployment.store, shape));
        self.model.record_restart();
        Ok(())
    }

    fn kill_and_restart_relay(&mut self, shape: ProcessSettings) -> CheckResult {
        self.deployment.relay.kill();
        self.model.record_crash();
        if self.deployment.store == Store::Memory {
            self.model = Model::new(Store::Memory);
            self.cursors.iter_mut().for_each(|cursor| cursor.place = None);
        }
        self.restart_relay(shape)
    }

    /// Lets events expire, and waits until the relay has removed them in the background.
    fn advance_day_and_await_expiry(&mut self) -> CheckResult {
        self.deployment.advance_day_to_expire_events();
        self.model.advance_day_and_expire_events();
        if self.deployment.store == Store::Memory {
            return self.check_expired_events_are_gone();
        }
        let began = Instant::now();
        loop {
            match self.check_expired_events_are_gone().and_then(|()| self.check_expired_events_left_cluster_cache()) {
                Err(_) if began.elapsed() < DEADLINE => thread::sleep(Duration::from_millis(200)),
                verdict => return verdict,
            }
        }
    }

    /// Asks for each session's last lost event, which is the most likely to be cached, and then for everything.
    fn check_expired_events_are_gone(&self) -> CheckResult {
        let lost = self.model.records_after_cursor(0).filter(|record| record.is_lost).filter_map(|record| {
            let (epoch, seq) = record.event.position?;
            Some((record.event.session.clone(), (epoch, seq.checked_sub(1)?)))
        });
        let mut positions: Vec<_> = lost.collect::<std::collections::BTreeMap<_, _>>().into_iter().collect();
        positions.push(("unused".to_owned(), (0, 0)));
        let starts =
            positions.chunks(50).map(|some| ReplayStart::Positions(some.to_vec())).chain([ReplayStart::FromAll]);
        starts
            .map(|start| Subscription { view: View::default(), start, transport: Transport::Sse })
            .try_for_each(|subscription| self.check_replay(&subscription).map(drop))
    }

    /// A cluster relay drops expired events from its memory with a later heartbeat. Until then, only a live subscription
    /// from `all` receives them, because every other replay reads NATS.
    fn check_expired_events_left_cluster_cache(&self) -> CheckResult {
        if self.deployment.store != Store::Nats {
            return Ok(());
        }

        let begins_with_expired_event = |entry: &Value| {
            let records = self.model.all_session_records(entry["session"].as_str().unwrap());
            let (lost, kept): (Vec<_>, Vec<_>) = records.partition(|record| record.is_lost);
            let is_lowest = |record: &&Record| {
                record.event.position.is_some_and(|(epoch, seq)| entry["lowest"] == format!("{epoch}:{seq}"))
            };

            entry["events"] != 0 && (kept.is_empty() || lost.iter().any(is_lowest) && !kept.iter().any(is_lowest))
        };

        let mut cached = admin_list(&self.deployment.relay, "sessions", "limit=1000");
        cached.retain(begins_with_expired_event);
        check_equal("the cached sessions with expired events", cached, Vec::new())
    }

    fn cursor_for_subscription(&self, subscription: &Subscription) -> SavedCursor {
        match subscription.start {
            ReplayStart::Cursor(age) => self.cursors[self.cursors.len().saturating_sub(age + 1)].clone(),
            _ => SavedCursor::default(),
        }
    }

    fn save_cursor(&mut self, items: &[ReceivedItem]) {
        let place = Some(self.model.cursor_at_end());
        self.cursors.extend(last_cursor(items).map(|text| SavedCursor { text: text.to_owned(), place }));
    }

    fn check_replay(&self, subscription: &Subscription) -> Result<Vec<ReceivedItem>, String> {
        let cursor = self.cursor_for_subscription(subscription);
        let items =
            SubscriptionReader::open(&self.deployment.relay, subscription, &cursor.text, false).read_until(|_| false);
        let verdict = ExpectedReplay::new(&self.model, subscription, cursor.place).check_events_and_notices(&items);
        verdict.map(|()| items).map_err(|difference| format!("{cursor:?}\n{difference}"))
    }

    fn check_interrupted_replay(&self, subscription: &Subscription, count: usize) -> CheckResult {
        let cursor = self.cursor_for_subscription(subscription);
        let open = |cursor: &str| SubscriptionReader::open(&self.deployment.relay, subscription, cursor, false);
        let should_disconnect = |items: &[ReceivedItem]| {
            matches!(items.last(), Some(ReceivedItem::Cursor(_))) && received_events(items).count() > count
        };
        let first = open(&cursor.text).read_until(should_disconnect);
        let second = open(last_cursor(&first).unwrap()).read_until(|_| false);
        let expected = ExpectedReplay::new(&self.model, subscription, cursor.place);
        expected.check_gap_notice(&first)?;
        expected.check_events(&[first, second].concat())
    }

    fn check_replay_then_live(&mut self, subscription: &Subscription, event: &Event) -> CheckResult {
        let cursor = self.cursor_for_subscription(subscription);
        let mut feed = SubscriptionReader::open(&self.deployment.relay, subscription, &cursor.text, true);
        let reads_only_memory = self.deployment.store == Store::Nats
            && matches!(subscription.start, ReplayStart::FromAll)
            && subscription.view.filter.allowed_values("session").is_none();
        let mut replayed = Ok(());
        if !reads_only_memory {
            let expected = ExpectedReplay::new(&self.model, subscription, cursor.place);
            let has_end_mark = matches!(subscription.start, ReplayStart::Cursor(_) | ReplayStart::CursorAtBeginning);
            let items = feed.read_until(|items| !has_end_mark && expected.is_fully_received_in(items));
            replayed = expected.check_events_and_notices(&items);
            self.save_cursor(&items);
        }
        self.publish_to_relay_and_model(std::slice::from_ref(event))?;
        replayed?;
        let live = ReceivedItem::Event { session: event.session.clone(), text: event.to_json_text() };
        let items = feed.read_until(|items| items.last() == Some(&live));
        if reads_only_memory {
            return ExpectedReplay::new(&self.model, subscription, None).check_no_unexpected_events(&items);
        }
        check_equal("events after the replay", received_events(&items).count(), 1)
    }

    fn check_history_list(&mut self, listing: &ListRequest) -> CheckResult {
        let next = |page: &Value| {
            let next_page = page["next"].as_str()?;
            if listing.limit > 0 { Some(self.fetch_history_page(listing, Some(next_page))) } else { None }
        };
        let pages: Vec<_> =
            std::iter::successors(Some(self.fetch_history_page(listing, None)), next).take(1000).collect();
        self.save_cursor(&[ReceivedItem::Cursor(pages[0]["cursor"].as_str().unwrap().to_owned())]);
        check_history_pages(&self.model, listing, &pages)
    }

    fn fetch_history_page(&self, listing: &ListRequest, before: Option<&str>) -> Value {
        listing.fetch_page(&self.deployment.relay, "/history", &[("before", before)])
    }
}

fn last_cursor(items: &[ReceivedItem]) -> Option<&str> {
    items.iter().rev().find_map(|item| match item {
        ReceivedItem::Cursor(text) => Some(&**text),
        _ => None,
    })
}
