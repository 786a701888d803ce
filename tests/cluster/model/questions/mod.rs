//! Compares `GET /questions` on each store with a plain model, through seeded events, requests and faults.

mod examples;
mod reference;
mod script;

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::check::{Verdict, events, same};
use super::feed::{Feed, Item};
use super::operation::{Listing, Shape, Start, Subscription, Token, Transport, View};
use super::run::settings;
use super::script::FIRST_SHAPE;
use super::store::{Deployment, Store};
use crate::large_events;
use crate::random::setting;
use crate::support::{DEADLINE, Relay, event, wait_until};
use reference::{Model, text};
use script::{Operation, Query, Script};

const ROUND_OPERATIONS: usize = 150;

#[test]
#[ignore = "needs nats-server and libfaketime"]
fn every_store_answers_like_the_model() {
    thread::scope(|scope| {
        for store in Store::chosen() {
            let deployment = Deployment::start(store, &settings(store, FIRST_SHAPE));
            scope.spawn(|| compare(deployment));
        }
    });
}

fn compare(deployment: Deployment) {
    let store = deployment.store;
    let path = deployment.directory.join("operations.txt");
    let mut journal = File::create(&path).unwrap();
    let expect = |verdict: Verdict| {
        let file = path.display();
        verdict.unwrap_or_else(|difference| panic!("{store:?} differs from the model after {file}\n{difference}"));
    };
    let mut script = Script::new(setting("MODEL_SEED", 1));
    let mut run = Run { deployment, model: Model::default(), shape: FIRST_SHAPE, day: 0 };
    for day in 0..setting("MODEL_ROUNDS", 4) {
        journal.write_all(format!("Day {day}\n").as_bytes()).unwrap();
        script.begin(day);
        expect(run.begin(day));
        for _ in 0..ROUND_OPERATIONS {
            let operation = script.operation(run.deployment.now());
            journal.write_all(format!("{operation:?}\n").as_bytes()).unwrap();
            expect(run.apply(&operation));
        }
    }
    if store == Store::Nats {
        expect(run.list_from_index());
    }
}

struct Run {
    deployment: Deployment,
    model: Model,
    shape: Shape,
    day: u64,
}

impl Run {
    fn apply(&mut self, operation: &Operation) -> Verdict {
        match operation {
            Operation::Publish(batch) => {
                self.publish(batch);
                let session = batch.first().map(|event| text(event, "session").to_owned());
                return self.list(&Query { listing: everything_of(session), ..Query::default() });
            }
            Operation::List(query) => return self.list(query),
            Operation::Race(events) => self.race(events)?,
            // Purged records slow every later start of a cluster relay, until the records around them expire.
            Operation::Erase(_) if self.deployment.store == Store::Nats && self.day % 4 != 3 => {}
            Operation::Erase(session) => {
                self.deployment.erase(session, &settings(self.deployment.store, self.shape));
                self.model.erase(session);
            }
            Operation::Restart(shape) => self.restart(*shape),
            Operation::Kill(shape) => {
                self.deployment.relay.kill();
                if self.deployment.store == Store::Memory {
                    self.model = Model::default();
                }
                self.restart(*shape);
            }
        }
        self.list_all()
    }

    /// Lets the events of the day before yesterday expire, and waits until the list and the metric show that.
    fn begin(&mut self, day: u64) -> Verdict {
        self.day = day;
        self.deployment.next_day();
        // The history thread reads the clock before it takes the waiting events, so the first can get yesterday's time.
        self.deployment.relay.publish(&[event("clock", day).build()]);
        if self.deployment.store != Store::Memory {
            self.model.expire_before(day.saturating_sub(1));
        }
        let began = Instant::now();
        loop {
            match self.list_all().and_then(|()| self.check_metric()) {
                Err(_) if began.elapsed() < DEADLINE => thread::sleep(Duration::from_millis(100)),
                verdict => return verdict,
            }
        }
    }

    fn check_metric(&self) -> Verdict {
        // The clock of this store jumps, and the metric can take a minute to notice the deadlines that it skips.
        if self.deployment.store == Store::Disk {
            return Ok(());
        }
        same("the metric", self.deployment.relay.metric("open_questions", ""), self.all_items().len() as u64)
    }

    fn restart(&mut self, shape: Shape) {
        // With few bytes, the table would overflow.
        self.shape = Shape { has_few_bytes: false, ..shape };
        self.deployment.restart(&settings(self.deployment.store, self.shape));
    }

    /// Checks a cluster relay whose buffers are so small that it only indexes the records of all questions.
    fn list_from_index(&mut self) -> Verdict {
        let filler = large_events("filler", 0..40, 30_000);
        filler.chunks(1).for_each(|event| self.deployment.relay.publish(event));
        self.deployment.restart(&settings(Store::Nats, Shape { cores: 7, has_few_bytes: true, ..self.shape }));
        let mut page = everything_of(None).page(&self.deployment.relay, "/questions", &[]);
        let mut expected = self.all_items();
        if page["incomplete"].take() == true {
            let open = expected.len();
            expected.retain(|item| page["questions"].as_array().unwrap().contains(item));
            let missing = (open - expected.len()).max(1) as u64;
            let dropped = || self.deployment.relay.metric("questions_dropped", "");
            wait_until("every missing question is counted as dropped", || dropped() >= missing);
        }
        check_page(&page, &expected)
    }

    fn all_items(&self) -> Vec<Value> {
        let open = self.model.open(&Listing::default(), self.deployment.now());
        open.iter().map(|question| question.item(Token::Main, None)).collect()
    }

    fn publish(&mut self, batch: &[Value]) {
        publish(&self.deployment.relay, batch);
        self.model.publish(batch, self.day);
    }

    fn list_all(&mut self) -> Verdict {
        self.list(&Query { listing: everything_of(None), ..Query::default() })
    }

    /// Compares each page with the questions that are open by then, and older than those of the pages before it.
    fn list(&mut self, query: &Query) -> Verdict {
        let Query { listing, capture, meanwhile } = query;
        let mut before = None;
        let mut last_arrival = usize::MAX;
        loop {
            let parameters = [("capture", *capture), ("before", before.as_deref())];
            let page = listing.page(&self.deployment.relay, "/questions", &parameters);
            let mut expected = self.model.open(listing, self.deployment.now());
            expected.retain(|question| question.arrival < last_arrival);
            let has_more = listing.limit > 0 && expected.len() > listing.limit;
            expected.truncate(listing.limit);
            check_page(&page, &Vec::from_iter(expected.iter().map(|one| one.item(listing.view.token, *capture))))?;
            same("whether there is a next page", page["next"].is_string(), has_more)?;
            last_arrival = expected.last().map_or(0, |question| question.arrival);
            if before.is_none() {
                self.publish(meanwhile);
            }
            let Some(next) = page["next"].as_str() else { return Ok(()) };
            before = Some(next.to_owned());
        }
    }

    /// Checks that a page reflects all events that the stream from its cursor lacks.
    fn race(&mut self, sent: &[Value]) -> Verdict {
        let relay = &self.deployment.relay;
        let (first, second) = sent.split_at(sent.len() / 3);
        first.chunks(1).for_each(|event| publish(relay, event));
        let page = thread::scope(|scope| {
            scope.spawn(|| second.chunks(1).for_each(|event| publish(relay, event)));
            everything_of(None).page(relay, "/questions", &[])
        });
        let resume = Subscription { view: View::default(), start: Start::Cursor(0), transport: Transport::Sse };
        let items = Feed::open(relay, &resume, text(&page, "cursor"), false).read(|_| false);
        let streamed: Vec<Value> = events(&items).map(|(_, event)| serde_json::from_str(event).unwrap()).collect();
        let skipped = sent.len().saturating_sub(streamed.len());

        let mut verdict = Err(String::new());
        for applied in 0..=sent.len() {
            self.model.publish(&sent[..applied], self.day);
            if applied >= skipped.max(first.len()) && verdict.is_err() {
                verdict = check_page(&page, &self.all_items());
            }
        }
        same("the gap", items.iter().find(|item| matches!(item, Item::Gap(_))), None)?;
        same("the stream from the page's cursor", &streamed[..], &sent[skipped..])?;
        verdict.map_err(|difference| format!("no state from event {skipped} on fits the page\n{difference}"))
    }
}

fn everything_of(session: Option<String>) -> Listing {
    Listing { session, limit: 1000, ..Listing::default() }
}

fn publish(relay: &Relay, batch: &[Value]) {
    if !batch.is_empty() {
        relay.publish(&Vec::from_iter(batch.iter().map(Value::to_string)));
    }
}

fn check_page(page: &Value, expected: &[Value]) -> Verdict {
    let listed = page["questions"].as_array().unwrap();
    let labels = |items: &[Value]| {
        let label = |item: &Value| format!("{} #{}", text(&item["event"], "session"), text(&item["event"], "id"));
        Vec::from_iter(items.iter().map(label))
    };
    same("the questions", labels(listed), labels(expected))?;
    listed.iter().zip(expected).try_for_each(|(relay, model)| same("a question", relay, model))?;
    same("incomplete", &page["incomplete"], &Value::Null)
}
