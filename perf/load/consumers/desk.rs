//! The session transport's part of a consumer thread: checks each stream and acknowledges tracked events.
//!
//! Each session acknowledges over a dedicated connection, with one POST in flight. A POST carries all acknowledgements
//! that are due, up to a limit, so a session that falls behind catches up in large batches.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hdrhistogram::Histogram;
use mio::{Registry, Token};

use super::watch::Watch;
use super::{Plan, Seen};
use crate::load::arguments::Publishing;
use crate::load::decode::Labels;
use crate::load::event::session::{Course, Name};
use crate::load::event::{Reader, Received};
use crate::load::failure::Failure;
use crate::load::publishers::publisher::{Publisher, Turn};
use crate::load::shared::Shared;
use crate::load::target::Target;

/// Maximum acknowledgements per POST, chosen to stay below the relay's request limit.
const ACKS_MAX: usize = 500;

/// The stream checkers and acknowledgement connections of one thread.
#[derive(Debug)]
pub(super) struct Desk {
    target: Arc<Target>,
    shared: Arc<Shared>,
    /// Indexed by consumer; empty on other transports.
    watches: Vec<Watch>,
    /// Indexed by consumer; `None` if it does not acknowledge.
    lines: Vec<Option<Line>>,
    /// Scheduled acknowledgements as (time, consumer, event). The delay is constant, so the times ascend.
    due: VecDeque<(u64, usize, Name)>,
}

/// A session's connection for acknowledgements.
#[derive(Debug)]
struct Line {
    publisher: Publisher,
    course: Arc<Course>,
    session: Arc<str>,
    /// Due but not yet sent.
    waiting: Vec<Name>,
    /// Sent and awaiting the response.
    posted: Vec<Name>,
}

impl Desk {
    /// Opens the acknowledgement connections. Their tokens follow the consumers' tokens.
    pub(super) fn open(
        target: &Arc<Target>,
        shared: &Arc<Shared>,
        plans: &[Plan],
        registry: &Registry,
    ) -> Result<Self, Failure> {
        let (mut watches, mut lines) = (Vec::new(), Vec::new());
        for (index, watched) in plans.iter().filter_map(|plan| plan.watches.clone()).enumerate() {
            watches.push(Watch::new(Arc::clone(&watched.course), watched.acknowledges));
            let connect = || {
                let token = Token(plans.len() + index);
                let publisher =
                    Publisher::connect(target, Publishing::Http, Vec::new(), registry, token, shared.now())?;
                let (course, session) = (watched.course, watched.session);
                Ok(Line { publisher, course, session, waiting: Vec::new(), posted: Vec::new() })
            };
            lines.push(watched.acknowledges.then(connect).transpose()?);
        }
        Ok(Self { target: Arc::clone(target), shared: Arc::clone(shared), watches, lines, due: VecDeque::new() })
    }

    /// Verifies an event and schedules any acknowledgement for it.
    pub(super) fn read(
        &mut self,
        consumer: usize,
        reader: &mut Reader,
        event: &[u8],
        labels: Option<&Labels<'_>>,
    ) -> Received {
        let (Some(watch), Some(labels)) = (self.watches.get_mut(consumer), labels) else {
            return reader.read(event, labels);
        };
        let before = watch.unsettled();
        let received = watch.read(reader, event, labels);
        count(&self.shared, before, watch.unsettled());
        if let Some(Some(line)) = self.lines.get(consumer) {
            let at = self.shared.now() + line.course.ack_delay;
            self.due.extend(watch.to_ack.drain(..).map(|name| (at, consumer, name)));
        }
        received
    }

    /// Returns the time until the next acknowledgement is due.
    pub(super) fn next_due(&self) -> Duration {
        let left = |&(at, ..): &(u64, usize, Name)| Duration::from_nanos(at.saturating_sub(self.shared.now()));
        self.due.front().map_or(Duration::MAX, left)
    }

    /// Sends the acknowledgements that are due. Call it after all consumers have read their input.
    pub(super) fn acknowledge(&mut self) -> Result<(), Failure> {
        let now = self.shared.now();
        let mut ready = Vec::new();
        while let Some((_, consumer, name)) = self.due.pop_front_if(|(at, ..)| *at <= now) {
            let Some(Some(line)) = self.lines.get_mut(consumer) else { continue };
            if line.waiting.is_empty() {
                ready.push(consumer);
            }
            line.waiting.push(name);
        }
        for consumer in ready {
            if let Some(watch) = self.watches.get_mut(consumer) {
                watch.forget(now);
            }
            self.post(consumer, now)?;
        }
        Ok(())
    }

    /// Handles a readiness event of an acknowledgement connection.
    pub(super) fn turn(&mut self, token: usize, closed: bool, answering: &mut Histogram<u64>) -> Result<(), Failure> {
        let (now, consumer) = (self.shared.now(), token - self.watches.len());
        let (Some(Some(line)), Some(watch)) = (self.lines.get_mut(consumer), self.watches.get_mut(consumer)) else {
            return Ok(());
        };
        match line.publisher.turn(now, closed, answering) {
            Turn::On => {}
            Turn::Refused(status, answer) => return Err(self.target.refused("acknowledging", status, answer)),
            Turn::Ended(why) => {
                return Err(Failure::Stuck(format!("the server ended a connection used for acknowledgements: {why}")));
            }
        }
        if line.publisher.is_ready() {
            let before = watch.unsettled();
            line.posted.drain(..).for_each(|name| watch.on_acknowledged(name, now));
            count(&self.shared, before, watch.unsettled());
        }
        self.post(consumer, now)
    }

    /// Sends a consumer's waiting acknowledgements, unless a request is in flight.
    fn post(&mut self, consumer: usize, now: u64) -> Result<(), Failure> {
        let Some(Some(line)) = self.lines.get_mut(consumer) else { return Ok(()) };
        if !line.publisher.is_ready() || line.waiting.is_empty() {
            return Ok(());
        }
        line.posted.extend(line.waiting.drain(..line.waiting.len().min(ACKS_MAX)));
        let acks: Vec<Vec<u8>> = line.posted.iter().map(|name| line.course.ack(*name)).collect();
        self.target.push_session_post(line.publisher.out(), &line.session, acks.iter().map(|ack| &ack[..]));
        line.publisher.on_sent(now, acks.len() as u64, 1, None);
        line.publisher.flush().map_err(|error| Failure::Local("sending acknowledgements", error))
    }

    /// Adds the outcomes to `seen`. An unsettled delivery is an error unless the run was interrupted.
    pub(super) fn close(&mut self, seen: &mut Seen) {
        for watch in &self.watches {
            seen.outcomes.add(&watch.outcomes);
            if watch.unsettled() > 0 && !self.shared.is_winding_up() {
                seen.tally.damaged += watch.unsettled();
                self.shared.trouble("some tracked deliveries were neither acknowledged nor dead-lettered");
            }
        }
    }
}

/// Applies a change in one stream's unsettled deliveries to the run's total.
fn count(shared: &Shared, before: u64, after: u64) {
    // A decrease wraps around, and so does the addition.
    shared.unsettled.fetch_add(after.wrapping_sub(before), Ordering::SeqCst);
}
