//! The end of a process, by markers and not by time (contract §1, Shutdown).
//!
//! Owns the stages of one core; each is entered when the one before is complete, and none is skipped:
//!
//! 1. *Work*: where there is time for that ([`Limits::drain_work_time`]), the port stays open while any core works at
//!    something, and what the service hears late ([`Service::hears_late`]) is answered. All else is refused from now
//!    on.
//! 2. *Sweep*: the accept queue is emptied, the listener closed; what has already come in is read once more. Requests
//!    that are not served yet are refused, also those that come from now on. Connections without one are kept a moment
//!    longer, whatever the stage: a request may be on its way, and closing would answer it with a reset.
//! 3. *Answer*: bodies in flight may come to their end for half of the drain time, as long as they bring something; one
//!    that stands still is refused at once, for everybody else's goodbye waits for it. Everything taken in is answered.
//!    Then this core ends its ingest lane.
//! 4. *Own*: mail of other cores is still admitted, until every core has ended its ingest lane, no work is left and
//!    nothing here waits for another core (answers arrive also behind the end of a lane). Then this core ends its
//!    fan-out lane.
//! 5. *Deliver*: until every core has ended its fan-out lane and no work is left. Then the service says goodbye, to
//!    some in each turn, so that everyone's time to leave begins when it is told.
//! 6. *Leave*: queues are written, peers have their time to close, be it beyond the drain time. The core is done when
//!    its last connection is over. The drain fails if this stage is not reached within the drain time, which begins
//!    when that for work is over, or if a peer goes on reading for longer than that.
//!
//! A service's part is in [`Service`]: after the beginning no request and no message is handed over but what it hears
//! late, and bodies.
//!
//! [`Limits::drain_work_time`]: crate::limits::Limits::drain_work_time

use std::time::Duration;

use tracing::debug;

use crate::base::time::{Deadline, Now};
use crate::engine::connection::http::{Http, WaitingFor};
use crate::engine::connection::membership::OnList;
use crate::engine::connection::{Connection, Half};
use crate::engine::connections::Connections;
use crate::engine::core::hosted::Hosted;
use crate::engine::service::{ConnId, Ending, HttpFault, Service, WebSocketClose, Work};
use crate::limits::CLOSE_TIME;

/// How often a draining core looks at what it waits for, where no event would tell it.
const LOOK: Duration = Duration::from_millis(5);

/// For how long connections without a request are kept, so that one on its way is refused and not cut off; half of the
/// drain time, if that is less.
const IDLE_TIME: Duration = Duration::from_millis(100);
/// The part of the drain time in which a request that has begun has to bring something.
const STANDING_SHARE: u32 = 50;
/// How long peers have from the goodbye on at the least: to be told, to answer, and for this core to see that they do
/// not.
const LEAVE_TIME: Duration = CLOSE_TIME.saturating_add(Duration::from_millis(500));

/// How a core, or all of them, came to an end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Everybody was told, and gone.
    Drained,
    /// The drain time was over before.
    TimedOut,
}

/// How far the drain of a core has come.
#[derive(Debug)]
pub(super) struct Drain {
    stage: DrainStage,
    /// When connections without a request are closed; none before the port is, and once they are.
    idle_until: Option<Deadline>,
    bodies_until: Deadline,
    /// Requests that have not come in whole, and how much had come of them when they were last looked at; ascending.
    unfinished: Vec<(ConnId, usize)>,
    /// How often they are looked at, and when next.
    look_interval: Duration,
    look_at: Deadline,
    until: Deadline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainStage {
    /// At most until then.
    Work(Deadline),
    /// At most until then: who goes on sending without a pause does not hold up the others.
    Sweep(Deadline),
    Answer,
    Own,
    Deliver,
    Leave,
}

impl DrainStage {
    /// Describes what a core does in this stage, for the log.
    const fn activity(self) -> &'static str {
        match self {
            Self::Work(_) => "finishing pending work before closing the listener",
            Self::Sweep(_) => "reading the data that clients have already sent",
            Self::Answer => "responding to the requests in flight",
            Self::Own => "processing the remaining messages from other cores",
            Self::Deliver => "delivering the remaining events to consumers",
            Self::Leave => "waiting for clients to disconnect",
        }
    }
}

/// What a look at the present stage tells.
enum DrainStep {
    /// It is complete.
    To(DrainStage),
    /// It is not.
    Wait,
    /// It was the last.
    Done(Outcome),
}

/// What is done to the connections of a core at some point of the drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Measure {
    /// Those without a request go.
    CloseIdle,
    /// Those with a request that has not come in whole are refused.
    RefuseUnfinished,
    /// Everyone goes.
    CloseAll,
}

impl Drain {
    /// Begins it, with the port open.
    pub(super) fn begin<S: Service>(hosted: &mut Hosted<S>) -> Self {
        let now = hosted.now();
        let means = &mut hosted.context_mut().means;
        let (drain_time, work_time) = (means.limits.drain_time, means.limits.drain_work_time());
        means.draining = true;
        means.hears_late = work_time.is_some();
        hosted.call(|service, context| service.on_drain(context));
        let work_until = now.after(work_time.unwrap_or_default());
        let behind = |time| Now(work_until.0).after(time);
        Self {
            stage: DrainStage::Work(work_until),
            idle_until: None,
            bodies_until: behind(drain_time / 2),
            unfinished: Vec::new(),
            look_interval: drain_time / STANDING_SHARE,
            look_at: Deadline(now.0),
            until: behind(drain_time),
        }
    }

    /// Whether the port is to be closed now.
    pub(super) fn closes_port<S: Service>(&self, hosted: &Hosted<S>) -> bool {
        let DrainStage::Work(until) = self.stage else { return false };
        let means = &hosted.context().means;
        until.is_due(hosted.now()) || !means.process.tell_work(means.core, is_at_work(hosted))
    }

    /// The port is closed by now.
    pub(super) fn sweep<S: Service>(&mut self, hosted: &mut Hosted<S>) {
        let now = hosted.now();
        let means = &mut hosted.context_mut().means;
        means.hears_late = false;
        let drain_time = means.limits.drain_time;
        self.stage = DrainStage::Sweep(now.after(drain_time / 10));
        self.idle_until = Some(now.after(IDLE_TIME.min(drain_time / 2)));
        for id in ids(&hosted.context().connections) {
            let Some(mut conn) = hosted.find(id) else { continue };
            if let Some(linger) = conn.course.linger_mut() {
                linger.shorten(CLOSE_TIME);
                let until = linger.deadline(now);
                conn.set_deadline(until);
            } else if conn.course.is_open() && matches!(conn.half, Half::Http(_)) {
                // Its edge may not have been seen yet: what it has sent before now is to be answered.
                conn.flags.readable = true;
            }
            conn.schedule_input();
        }
    }

    /// Goes on through the stages, as far as each is complete. `expects_more`: connections are on their way to this
    /// core. Some once the core is done.
    pub(super) fn go_on<S: Service>(&mut self, hosted: &mut Hosted<S>, expects_more: bool) -> Option<Outcome> {
        loop {
            hosted.remove_ended();
            match self.next_stage(hosted, expects_more) {
                DrainStep::To(stage) => {
                    debug!(core = hosted.context().means.core.0, ?stage, "shutting down: {}", stage.activity());
                    self.stage = stage;
                    if stage == DrainStage::Leave {
                        let (now, drain_time) = (hosted.now(), hosted.context().means.limits.drain_time);
                        self.until = self.until.min(now.after(drain_time)).max(now.after(LEAVE_TIME));
                    }
                }
                DrainStep::Wait => return None,
                DrainStep::Done(outcome) => return Some(outcome),
            }
        }
    }

    /// When it has to be looked at next, apart from events.
    pub(super) fn deadline(&self, now: Now) -> Deadline {
        match self.stage {
            DrainStage::Leave => self.until,
            _ => now.after(LOOK).min(self.until),
        }
    }

    fn next_stage<S: Service>(&mut self, hosted: &mut Hosted<S>, expects_more: bool) -> DrainStep {
        let now = hosted.now();
        if self.idle_until.take_if(|until| until.is_due(now)).is_some() {
            take_measure(hosted, Measure::CloseIdle);
        }
        self.refuse_standing(hosted);
        let context = hosted.context();
        let (cores, connections) = (context.means.process.cores(), context.connections.len());
        if self.stage == DrainStage::Leave && connections == 0 && !expects_more {
            return DrainStep::Done(Outcome::Drained);
        }
        if self.until.is_due(now) {
            debug!(core = context.means.core.0, connections, "graceful shutdown timed out on this thread");
            return DrainStep::Done(Outcome::TimedOut);
        }
        let work_left = has_work_left(hosted);
        match self.stage {
            DrainStage::Sweep(until) if context.connections.lists().inputs() == (0, 0) || until.is_due(now) => {
                DrainStep::To(DrainStage::Answer)
            }
            DrainStage::Answer => {
                if self.bodies_until.is_due(now) {
                    take_measure(hosted, Measure::RefuseUnfinished);
                }
                if is_at_work(hosted) {
                    return DrainStep::Wait;
                }
                hosted.context_mut().mailbox.end_ingest();
                DrainStep::To(DrainStage::Own)
            }
            DrainStage::Own if hosted.ends().ingest == cores && !work_left && hosted.service().is_quiescent() => {
                hosted.context_mut().mailbox.end_fanout();
                DrainStep::To(DrainStage::Deliver)
            }
            DrainStage::Deliver
                if hosted.ends().fanout == cores
                    && !work_left
                    && (self.idle_until.is_none()
                        || !is_any_http(hosted, |half| half.waiting() == WaitingFor::Request)) =>
            {
                if hosted.say_goodbye() != Work::Idle {
                    return DrainStep::Wait;
                }
                take_measure(hosted, Measure::CloseAll);
                DrainStep::To(DrainStage::Leave)
            }
            DrainStage::Work(_) | DrainStage::Sweep(_) | DrainStage::Own | DrainStage::Deliver | DrainStage::Leave => {
                DrainStep::Wait
            }
        }
    }

    /// Refuses requests that have not come in whole and have brought nothing since the last look, if that is due. What
    /// has arrived and was not read yet counts as brought.
    fn refuse_standing<S: Service>(&mut self, hosted: &mut Hosted<S>) {
        let now = hosted.now();
        if !self.look_at.is_due(now) {
            return;
        }
        self.look_at = now.after(self.look_interval);
        let before = std::mem::take(&mut self.unfinished);
        let mut standing = Vec::new();
        for (id, conn) in hosted.context().connections.iter() {
            let Some(bytes) = conn.unfinished_bytes() else { continue };
            if !has_unread(conn) && before.binary_search(&(id, bytes)).is_ok() {
                standing.push(id);
            } else {
                self.unfinished.push((id, bytes));
            }
        }
        for id in standing {
            hosted.refuse(id, HttpFault::Draining);
        }
    }
}

fn has_work_left<S: Service>(hosted: &Hosted<S>) -> bool {
    hosted.work() != Work::Idle || hosted.context().mailbox.has_mail()
}

/// Whether something is to be answered, or is coming in.
fn is_at_work<S: Service>(hosted: &Hosted<S>) -> bool {
    has_work_left(hosted) || !hosted.service().is_quiescent() || is_any_http(hosted, Http::is_receiving)
}

fn has_unread(conn: &Connection) -> bool {
    conn.membership.is_on(OnList::Input) || conn.membership.is_on(OnList::Starved)
}

fn is_any_http<S: Service>(hosted: &Hosted<S>, is: impl Fn(&Http) -> bool) -> bool {
    let mut connections = hosted.context().connections.iter().filter(|(_, conn)| conn.course.is_open());
    connections.any(|(_, conn)| matches!(&conn.half, Half::Http(half) if is(half)))
}

fn take_measure<S: Service>(hosted: &mut Hosted<S>, measure: Measure) {
    for id in ids(&hosted.context().connections) {
        apply(hosted, measure, id);
    }
}

fn apply<S: Service>(hosted: &mut Hosted<S>, measure: Measure, id: ConnId) {
    let Some(mut conn) = hosted.find(id).filter(|conn| conn.course.is_open()) else { return };
    let waiting = match &conn.half {
        Half::Http(half) => half.waiting(),
        // Who is ending anyway has its own time for it.
        Half::EventStream(_) | Half::WebSocket(_) if measure != Measure::CloseAll || !conn.takes_pushes() => return,
        Half::EventStream(_) => return conn.end_event_stream(b""),
        Half::WebSocket(_) => {
            return conn.close_websocket(WebSocketClose { code: 1001, reason: "" }, Ending::Service);
        }
    };
    match (measure, waiting) {
        (_, WaitingFor::Request) if conn.queue.is_empty() => conn.end(Ending::Drain),
        (_, WaitingFor::Request | WaitingFor::Discard) => conn.finish(Ending::Drain),
        (Measure::CloseIdle, _) | (Measure::RefuseUnfinished, WaitingFor::Answer) => {}
        (Measure::CloseAll, WaitingFor::Answer) => {
            // It would keep its connection, and the drain, for nobody can send an answer any more.
            debug_assert!(false, "a quiescent service has answered every request");
            hosted.refuse(id, HttpFault::Draining);
        }
        (_, WaitingFor::Head | WaitingFor::Body) => hosted.refuse(id, HttpFault::Draining),
    }
}

fn ids(connections: &Connections) -> Vec<ConnId> {
    connections.iter().map(|(id, _)| id).collect()
}
