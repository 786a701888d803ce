//! Compares `GET /questions` on each store with a plain model, through seeded events, requests and faults.

mod generator;
mod handwritten_cases;
mod reference;

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::generator::FIRST_SHAPE;
use super::operation::{ListRequest, ProcessSettings, ReplayStart, Subscription, Token, Transport, View};
use super::operation_runner::relay_settings;
use super::response_checks::{CheckResult, check_equal, received_events};
use super::store_deployment::{Deployment, Settings, Store};
use super::subscription_reader::{ReceivedItem, SubscriptionReader};
use crate::large_events;
use crate::support::random::number_from_env;
use crate::support::{DEADLINE, Relay, event, wait_until};
use generator::{Operation, OperationGenerator, Query};
use reference::{Model, string_member};

const ROUND_OPERATIONS: usize = 150;

#[test]
#[ignore = "needs nats-server"]
fn every_store_answers_like_the_model() {
    thread::scope(|scope| {
        for store in Store::selected_by_env() {
            let deployment = Deployment::start(store, &relay_settings(store, FIRST_SHAPE));
            scope.spawn(|| compare_with_model(deployment));
        }
    });
}

fn compare_with_model(deployment: Deployment) {
    let store = deployment.store;
    let path = deployment.directory.join("operations.txt");
    let mut journal = File::create(&path).unwrap();
    let expect = |verdict: CheckResult| {
        let file = path.display();
        verdict.unwrap_or_else(|difference| panic!("{store:?} differs from the model after {file}\n{difference}"));
    };
    let mut script = OperationGenerator::new(number_from_env("MODEL_SEED", 1));
    let mut run =
        ModelComparison { deployment, model: Model::default(), shape: FIRST_SHAPE, day: 0, is_unvouched: false };
    for day in 0..number_from_env("MODEL_ROUNDS", 4) {
        journal.write_all(format!("Day {day}\n").as_bytes()).unwrap();
        script.begin_simulated_day(day);
        expect(run.advance_day_and_await_expiry(day));
        for _ in 0..ROUND_OPERATIONS {
            let operation = script.next_operation(run.deployment.relay_clock_time());
            journal.write_all(format!("{operation:?}\n").as_bytes()).unwrap();
            expect(run.apply_operation(&operation));
        }
    }
    if store == Store::Nats {
        expect(run.check_list_on_index_only_relay());
    }
}

#[test]
#[ignore = "needs nats-server"]
fn a_full_store_answers_like_the_model() {
    thread::scope(|scope| {
        for store in Store::selected_by_env() {
            let mut settings = relay_settings(store, FIRST_SHAPE);
            match store {
                Store::Memory => continue,
                Store::Disk => settings.push(("AEP_HISTORY_BYTES", 1 << 20)),
                Store::Nats => settings.push(("AEP_CLUSTER_BYTES", 4 << 20)),
            }
            let deployment = Deployment::start(store, &settings);
            scope.spawn(move || {
                compare_full_store_with_model(deployment, &settings)
                    .unwrap_or_else(|difference| panic!("{store:?} differs from the model\n{difference}"));
            });
        }
    });
}

/// Lets the size limit remove all events after each round, which the model ignores. Then restarts the relay.
fn compare_full_store_with_model(deployment: Deployment, settings: &Settings) -> CheckResult {
    let mut script = OperationGenerator::new(number_from_env("MODEL_SEED", 1));
    let mut run =
        ModelComparison { deployment, model: Model::default(), shape: FIRST_SHAPE, day: 0, is_unvouched: false };
    for round in 0..number_from_env("MODEL_ROUNDS", 3) {
        script.begin_simulated_day(round);
        for _ in 0..ROUND_OPERATIONS {
            match script.next_operation(run.deployment.relay_clock_time()) {
                Operation::Restart(_) | Operation::Kill(_) => {}
                operation => run.apply_operation(&operation)?,
            }
        }

        let relay = &run.deployment.relay;
        relay.publish(&[event("marker", round).build()]);
        large_events("filler", round * 150..(round + 1) * 150, 30_000).chunks(1).for_each(|one| relay.publish(one));
        wait_until("the round's events are removed", || {
            relay.get("/history?session=marker").json()["events"][0].is_null()
        });
        run.check_unfiltered_question_list()?;
    }

    assert!(!run.expected_list_items().is_empty());
    run.deployment.restart(settings);
    let mut page = unfiltered_list_request(None).fetch_page(&run.deployment.relay, "/questions", &[]);
    check_equal("incomplete after the restart", page["incomplete"].take(), Value::Bool(true))?;
    check_page_lists_expected_questions(&page, &[])
}

struct ModelComparison {
    deployment: Deployment,
    model: Model,
    shape: ProcessSettings,
    day: u64,
    /// Whether a cluster's only relay has crashed, after which lists may say `incomplete`.
    is_unvouched: bool,
}

impl ModelComparison {
    fn apply_operation(&mut self, operation: &Operation) -> CheckResult {
        match operation {
            Operation::Publish(batch) => {
                self.publish_to_relay_and_model(batch);
                let session = batch.first().map(|event| string_member(event, "session").to_owned());
                return self
                    .check_question_list(&Query { listing: unfiltered_list_request(session), ..Query::default() });
            }
            Operation::List(query) => return self.check_question_list(query),
            Operation::Race(events) => self.check_list_during_publish(events)?,
            Operation::Erase(session) => {
                self.deployment.erase_session(session);
                self.model.erase_session(session);
            }
            Operation::Restart(shape) => self.restart_relay(*shape),
            Operation::Kill(shape) => {
                self.deployment.relay.kill();
                self.is_unvouched = self.deployment.store == Store::Nats;
                if self.deployment.store == Store::Memory {
                    self.model = Model::default();
                }
                self.restart_relay(*shape);
            }
        }
        self.check_unfiltered_question_list()
    }

    /// Lets the events of the day before yesterday expire, and waits until the list and the metric show that.
    fn advance_day_and_await_expiry(&mut self, day: u64) -> CheckResult {
        self.day = day;
        self.deployment.advance_day_to_expire_events();
        // The history thread reads the clock before it takes the waiting events, so the first can get yesterday's time.
        self.deployment.relay.publish(&[event("clock", day).build()]);
        if self.deployment.store != Store::Memory {
            self.model.expire_events_before_day(day.saturating_sub(1));
        }
        let began = Instant::now();
        loop {
            match self.check_unfiltered_question_list().and_then(|()| self.check_open_questions_metric()) {
                Err(_) if began.elapsed() < DEADLINE => thread::sleep(Duration::from_millis(100)),
                verdict => return verdict,
            }
        }
    }

    fn check_open_questions_metric(&self) -> CheckResult {
        // The clock of this store jumps, and the metric can take a minute to notice the deadlines that it skips.
        if self.deployment.store == Store::Disk {
            return Ok(());
        }
        check_equal(
            "the metric",
            self.deployment.relay.metric_sum("open_questions", ""),
            self.expected_list_items().len() as u64,
        )
    }

    fn restart_relay(&mut self, shape: ProcessSettings) {
        // With few bytes, the table would overflow.
        self.shape = ProcessSettings { has_few_bytes: false, ..shape };
        self.deployment.restart_rolling(&relay_settings(self.deployment.store, self.shape));
    }

    /// Checks a cluster relay whose buffers are so small that it only indexes the records of all questions.
    fn check_list_on_index_only_relay(&mut self) -> CheckResult {
        let filler = large_events("filler", 0..40, 30_000);
        filler.chunks(1).for_each(|event| self.deployment.relay.publish(event));
        self.deployment
            .restart(&relay_settings(Store::Nats, ProcessSettings { cores: 7, has_few_bytes: true, ..self.shape }));
        let mut page = unfiltered_list_request(None).fetch_page(&self.deployment.relay, "/questions", &[]);
        let mut expected = self.expected_list_items();
        if page["incomplete"].take() == true {
            let open = expected.len();
            expected.retain(|item| page["questions"].as_array().unwrap().contains(item));
            let missing = (open - expected.len()).max(usize::from(!self.is_unvouched)) as u64;
            let dropped = || self.deployment.relay.metric_sum("questions_dropped", "");
            wait_until("every missing question is counted as dropped", || dropped() >= missing);
        }
        check_page_lists_expected_questions(&page, &expected)
    }

    fn fetch_questions(&self, listing: &ListRequest, parameters: &[(&str, Option<&str>)]) -> Value {
        let mut page = listing.fetch_page(&self.deployment.relay, "/questions", parameters);
        if self.is_unvouched {
            page["incomplete"].take();
        }
        page
    }

    fn expected_list_items(&self) -> Vec<Value> {
        let open = self.model.open_questions(&ListRequest::default(), self.deployment.relay_clock_time());
        open.iter().map(|question| question.to_list_item(Token::Main, None)).collect()
    }

    fn publish_to_relay_and_model(&mut self, batch: &[Value]) {
        publish_unless_empty(&self.deployment.relay, batch);
        self.model.publish(batch, self.day);
    }

    fn check_unfiltered_question_list(&mut self) -> CheckResult {
        self.check_question_list(&Query { listing: unfiltered_list_request(None), ..Query::default() })
    }

    /// Compares each page with the questions that are open by then, and older than those of the pages before it.
    fn check_question_list(&mut self, query: &Query) -> CheckResult {
        let Query { listing, capture, meanwhile } = query;
        let mut before = None;
        let mut last_arrival = usize::MAX;
        loop {
            let parameters = [("capture", *capture), ("before", before.as_deref())];
            let page = self.fetch_questions(listing, &parameters);
            let mut expected = self.model.open_questions(listing, self.deployment.relay_clock_time());
            expected.retain(|question| question.arrival < last_arrival);
            let has_more = listing.limit > 0 && expected.len() > listing.limit;
            expected.truncate(listing.limit);
            check_page_lists_expected_questions(
                &page,
                &Vec::from_iter(expected.iter().map(|one| one.to_list_item(listing.view.token, *capture))),
            )?;
            check_equal("whether there is a next page", page["next"].is_string(), has_more)?;
            last_arrival = expected.last().map_or(0, |question| question.arrival);
            if before.is_none() && listing.limit > 0 {
                let whole =
                    listing.fetch_page(&self.deployment.relay, "/questions", &[parameters[0], ("digest", Some("all"))]);
                check_equal(
                    "whether the page has the digest of the list",
                    page["digest"] == whole["digest"],
                    !has_more,
                )?;
            }
            if before.is_none() {
                self.publish_to_relay_and_model(meanwhile);
            }
            let Some(next) = page["next"].as_str() else { return Ok(()) };
            before = Some(next.to_owned());
        }
    }

    /// Checks that a page reflects all events that the stream from its cursor lacks.
    fn check_list_during_publish(&mut self, sent: &[Value]) -> CheckResult {
        let relay = &self.deployment.relay;
        let (first, second) = sent.split_at(sent.len() / 3);
        first.chunks(1).for_each(|event| publish_unless_empty(relay, event));
        let page = thread::scope(|scope| {
            scope.spawn(|| second.chunks(1).for_each(|event| publish_unless_empty(relay, event)));
            self.fetch_questions(&unfiltered_list_request(None), &[])
        });
        let resume = Subscription { view: View::default(), start: ReplayStart::Cursor(0), transport: Transport::Sse };
        let items =
            SubscriptionReader::open(relay, &resume, string_member(&page, "cursor"), false).read_until(|_| false);
        let streamed: Vec<Value> =
            received_events(&items).map(|(_, event)| serde_json::from_str(event).unwrap()).collect();
        let skipped = sent.len().saturating_sub(streamed.len());

        let mut verdict = Err(String::new());
        for applied in 0..=sent.len() {
            self.model.publish(&sent[..applied], self.day);
            if applied >= skipped.max(first.len()) && verdict.is_err() {
                verdict = check_page_lists_expected_questions(&page, &self.expected_list_items());
            }
        }
        check_equal("the gap", items.iter().find(|item| matches!(item, ReceivedItem::Gap(_))), None)?;
        check_equal("the stream from the page's cursor", &streamed[..], &sent[skipped..])?;
        verdict.map_err(|difference| format!("no state from event {skipped} on fits the page\n{difference}"))
    }
}

fn unfiltered_list_request(session: Option<String>) -> ListRequest {
    ListRequest { session, limit: 1000, ..ListRequest::default() }
}

fn publish_unless_empty(relay: &Relay, batch: &[Value]) {
    if !batch.is_empty() {
        relay.publish(&Vec::from_iter(batch.iter().map(Value::to_string)));
    }
}

fn check_page_lists_expected_questions(page: &Value, expected: &[Value]) -> CheckResult {
    let listed = page["questions"].as_array().unwrap();
    let labels = |items: &[Value]| {
        let label = |item: &Value| {
            format!("{} #{}", string_member(&item["event"], "session"), string_member(&item["event"], "id"))
        };
        Vec::from_iter(items.iter().map(label))
    };
    check_equal("the questions", labels(listed), labels(expected))?;
    listed.iter().zip(expected).try_for_each(|(relay, model)| check_equal("a question", relay, model))?;
    check_equal("incomplete", &page["incomplete"], &Value::Null)
}
