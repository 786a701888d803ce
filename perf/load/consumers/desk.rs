//! What a thread of consumers has beside on the session transport: an account per stream, and a connection per session on
//! which it acknowledges.
//!
//! On each connection one POST is on its way at a time; it takes all that has become due, so that a session that is
//! behind catches up in large steps.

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

/// Acknowledgements of one POST: below what every relay takes.
const ACKS_MAX: usize = 500;

/// See the module.
#[derive(Debug)]
pub(super) struct Desk {
    target: Arc<Target>,
    shared: Arc<Shared>,
    /// By consumer; empty on other transports.
    watches: Vec<Watch>,
    /// By consumer: where it acknowledges, if it does.
    lines: Vec<Option<Line>>,
    /// When which consumer is to acknowledge what. All take as long, so that the times ascend.
    due: VecDeque<(u64, usize, Name)>,
}

/// Where a session acknowledges.
#[derive(Debug)]
struct Line {
    publisher: Publisher,
    course: Arc<Course>,
    session: Arc<str>,
    /// Due, and not posted.
    waiting: Vec<Name>,
    /// Posted, and not answered.
    posted: Vec<Name>,
}

impl Desk {
    /// The desk of consumers with these plans; its tokens are those behind the consumers'.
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

    /// Reads an event that a consumer was sent.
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

    /// How long nothing is due.
    pub(super) fn next_due(&self) -> Duration {
        let left = |&(at, ..): &(u64, usize, Name)| Duration::from_nanos(at.saturating_sub(self.shared.now()));
        self.due.front().map_or(Duration::MAX, left)
    }

    /// Acknowledges what is due. To be called when all consumers have read what was there.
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

    /// Something has happened to the connection with that token.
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

    /// Posts what waits, if the last answer has come.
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

    /// Closes the accounts: what has no outcome is a fault, unless the run was ended before.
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

/// Carries a change of what is unsettled over to the run.
fn count(shared: &Shared, before: u64, after: u64) {
    // Wraps around where it falls, and so does the sum.
    shared.unsettled.fetch_add(after.wrapping_sub(before), Ordering::SeqCst);
}
