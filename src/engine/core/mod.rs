//! One core's event loop: the order of its steps (listed in the parent module) and its poll timeout.
//!
//! Invariant: a core does not sleep while it has work that no readiness event will announce, such as input or output
//! beyond a budget, messages or service work. It sets its sleeping flag and then checks for work again, so other
//! threads need to wake it only when that flag is set.

pub(super) mod accept;
mod closing;
pub(super) mod drain;
mod expiry;
mod feed;
mod hosted;
mod input;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mio::event::Event;
use mio::net::TcpListener;
use mio::{Events, Poll};
use tracing::{debug, warn};

use crate::base::time::Deadline;
use crate::base::timer_wheel::TimerWheel;
use crate::engine::clock::Clock;
use crate::engine::connections::flush::batch::SendBatch;
use crate::engine::connections::means::{LookAt, Means};
use crate::engine::connections::opening;
use crate::engine::connections::opening::state::OpeningOrder;
use crate::engine::connections::outbox::{Context, end_turn};
use crate::engine::connections::output::{CompressedOutput, Output};
use crate::engine::connections::trails::Trails;
use crate::engine::core::accept::{Acceptance, Migration};
use crate::engine::core::drain::{Drain, Outcome};
use crate::engine::core::expiry::Expiry;
use crate::engine::core::hosted::Hosted;
use crate::engine::core::input::Intake;
use crate::engine::listener::Acceptor;
use crate::engine::mailbox::Mailbox;
use crate::engine::process::Process;
use crate::engine::service::extra::AnyMail;
use crate::engine::service::{CoreId, Outbox, Service, Work};
use crate::engine::socket::ring::SendRing;
use crate::engine::token;
use crate::ops::metrics::{CoreMetrics, ExtraMetrics};

/// The maximum number of readiness events per poll.
const EVENTS_MAX: usize = 1024;

/// The arguments of [`Core::new`].
#[derive(Debug)]
pub(in crate::engine) struct Parts<M> {
    pub(in crate::engine) core: CoreId,
    pub(in crate::engine) poll: Poll,
    pub(in crate::engine) listeners: Vec<TcpListener>,
    pub(in crate::engine) process: Arc<Process>,
    pub(in crate::engine) mailbox: Mailbox<AnyMail<M>>,
    pub(in crate::engine) migration: Migration,
    pub(in crate::engine) metrics: Arc<CoreMetrics>,
    pub(in crate::engine) extra_metrics: Arc<ExtraMetrics>,
    pub(in crate::engine) clock: Clock,
    /// Whether to record the details of every connection.
    pub(in crate::engine) is_watched: bool,
}

pub(in crate::engine) struct Core<S: Service> {
    hosted: Hosted<S>,
    poll: Poll,
    acceptance: Acceptance,
    expiry: Expiry,
    intake: Intake,
    /// `Some` if consumers are written through io_uring.
    batch: Option<SendBatch>,
    /// Set once a graceful shutdown has begun.
    drain: Option<Drain>,
    /// The number of reloads that this core has applied.
    reloads: u64,
    /// When the last poll returned.
    turn_began: Option<Duration>,
}

impl<S: Service> Core<S> {
    pub(in crate::engine) fn new(parts: Parts<S::Mail>, service: S) -> io::Result<Self> {
        let Parts { core, poll, listeners, process, mailbox, migration, metrics, extra_metrics, clock, is_watched } =
            parts;
        let acceptor = Acceptor::new(listeners, poll.registry(), process.is_port_given)?;
        process.opening[usize::from(core.0)].listeners.get_or_init(|| acceptor.listeners());
        let (wheel, output) = (TimerWheel::new(), Output::default());
        let extra_limits = service.extra_limits();
        let means = Means {
            clock,
            core,
            limits: Arc::new(process.limits.clone()),
            process,
            metrics,
            extra_metrics,
            compression: CompressedOutput::new(extra_limits.compressors_max),
            delays_writes: !extra_limits.write_delay.is_zero(),
            extra_limits,
            wheel,
            output,
            opening: OpeningOrder::default(),
            draining: false,
            hears_late: false,
            trails: Trails::new(is_watched),
            cuts: Vec::new(),
            look_at: LookAt::default(),
        };
        Ok(Self {
            hosted: Hosted::new(service, Context::new(means, mailbox)),
            poll,
            acceptance: Acceptance::new(acceptor, migration),
            expiry: Expiry::default(),
            intake: Intake::new(),
            batch: None,
            drain: None,
            reloads: 0,
            turn_began: None,
        })
    }

    /// Runs the event loop until the graceful shutdown ends.
    ///
    /// # Errors
    /// Polling failed, so the core cannot continue.
    pub(in crate::engine) fn run(mut self, ring: Option<SendRing>) -> io::Result<Outcome> {
        match ring.map(SendRing::enable).transpose() {
            Ok(ring) => self.batch = ring.map(SendBatch::new),
            Err(error) => warn!("cannot enable io_uring on this thread, so socket writes use send(): {error}"),
        }
        let mut events = Events::with_capacity(EVENTS_MAX);
        self.read_clock(None);
        loop {
            self.poll(&mut events)?;
            if let Some(outcome) = self.turn(&events) {
                self.hosted.end();
                return Ok(outcome);
            }
        }
    }

    /// Runs one iteration of the event loop. The parent module describes its steps.
    fn turn(&mut self, events: &Events) -> Option<Outcome> {
        let Context { means, mailbox, .. } = self.hosted.context();
        means.metrics.turns.increment();
        means.look_at.clear();
        mailbox.inbox().answer_ring();
        events.iter().for_each(|event| self.note(event));
        self.follow_reloads();
        self.acceptance.accept(&mut self.hosted, &mut self.intake, self.poll.registry());
        self.begin_drain();
        self.expiry.expire(&mut self.hosted);
        self.intake.read(&mut self.hosted);
        self.hosted.remove_ended();
        self.hosted.exchange_mail();
        self.hosted.remove_ended();
        let Context { connections, means, .. } = self.hosted.context_mut();
        connections.flush(means, self.batch.as_mut());
        self.expiry.judge_late(&mut self.hosted);
        self.hosted.tell_drained();
        self.hosted.cut_backlogs();
        let Context { connections, means, .. } = self.hosted.context_mut();
        connections.reclaim_blocks(means);
        connections.count_lagging(means);
        connections.pace(means);
        self.hosted.remove_ended();
        self.hosted.close_sockets();
        let context = self.hosted.context_mut();
        for publisher in opening::end_turn(&context.connections, &mut context.means) {
            context.resume(publisher);
        }
        let expects_more = self.acceptance.is_given_connections();
        let outcome = self.drain.as_mut().and_then(|drain| drain.go_on(&mut self.hosted, expects_more));
        end_turn(self.hosted.context_mut());
        outcome
    }

    /// Records a readiness event on its connection or listener.
    fn note(&mut self, event: &Event) {
        match event.token() {
            token::WAKER => {}
            token::LISTENER => self.acceptance.on_ready(),
            connection => {
                let Some(mut conn) = self.hosted.find(token::connection(connection)) else { return };
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    conn.flags.readable = true;
                    conn.flags.peer_ended |= event.is_read_closed();
                    conn.schedule_input();
                }
                if event.is_writable() || event.is_error() {
                    conn.on_writable();
                }
            }
        }
    }

    /// Starts the graceful shutdown if it was requested, and closes the port when that is due.
    fn begin_drain(&mut self) {
        let context = self.hosted.context();
        if context.means.process.orders.close_port.load(Ordering::Relaxed) {
            self.acceptance.close_port(self.poll.registry());
        }
        if self.drain.is_none() && context.means.process.orders.drain.load(Ordering::Acquire) {
            debug!(core = context.means.core.0, connections = context.connections.len(), "core started draining");
            self.drain = Some(Drain::begin(&mut self.hosted));
        }
        if let Some(drain) = self.drain.as_mut().filter(|drain| drain.closes_port(&self.hosted)) {
            self.acceptance.accept_all(&mut self.hosted, &mut self.intake, self.poll.registry());
            drain.sweep(&mut self.hosted);
        }
    }

    /// Applies new settings if a reload was requested.
    fn follow_reloads(&mut self) {
        let reloads = self.hosted.context().means.process.orders.reloads.load(Ordering::Acquire);
        if reloads != self.reloads {
            self.reloads = reloads;
            self.hosted.reload();
        }
    }

    // ── sleeping ──

    fn poll(&mut self, events: &mut Events) -> io::Result<()> {
        let turn_ended = self.read_clock(Some(Duration::ZERO));
        if let Some(began) = self.turn_began {
            let Context { connections, means, .. } = self.hosted.context_mut();
            means.metrics.turn_seconds.observe(turn_ended.saturating_sub(began));
            connections.count_waits(turn_ended, means);
        }
        let begins_round = opening::begin_round(&mut self.hosted.context_mut().means);
        let mut timeout = if begins_round { Some(Duration::ZERO) } else { self.timeout() };
        let sleeps = timeout != Some(Duration::ZERO);
        if sleeps {
            self.hosted.context().mailbox.inbox().before_sleep();
            if self.has_outside_work() {
                timeout = Some(Duration::ZERO);
            }
        }
        let result = self.poll.poll(events, timeout);
        if sleeps {
            self.hosted.context().mailbox.inbox().after_sleep();
        }
        // An unlimited sleep has no deadline to miss, so it is never treated as a stall.
        self.turn_began = Some(self.read_clock(timeout));
        self.hosted.context_mut().means.clock.read_time_of_day();
        match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            result => result,
        }
    }

    fn read_clock(&mut self, asleep: Option<Duration>) -> Duration {
        let means = &mut self.hosted.context_mut().means;
        means.clock.read(means.core, asleep)
    }

    /// Returns the poll timeout, or `None` to sleep until an event arrives.
    fn timeout(&self) -> Option<Duration> {
        let context = self.hosted.context();
        let lists = context.connections.lists();
        let busy = lists.has_work()
            || self.hosted.has_sockets_to_close()
            || self.expiry.has_work()
            || self.acceptance.is_ready()
            || self.hosted.work() == Work::Left
            || (lists.is_starving() && context.means.process.has_room())
            || context.mailbox.has_mail();
        if busy {
            return Some(Duration::ZERO);
        }
        let now = self.hosted.now();
        let timers = [
            context.means.wheel.next_deadline(),
            context.connections.next_release(),
            self.hosted.service().next_deadline(),
        ];
        let drain = self.drain.as_ref().map(|drain| drain.deadline(now));
        let deadlines = [self.acceptance.retry_at(), drain, context.means.look_at.get()].into_iter().chain(timers);
        let sleep = |deadline: Deadline| Duration::from_millis(deadline.0.saturating_sub(now.0));
        deadlines.flatten().min().map(sleep)
    }

    /// Returns whether another thread has left work for this core.
    fn has_outside_work(&self) -> bool {
        let context = self.hosted.context();
        context.mailbox.has_mail()
            || context.mailbox.inbox().is_rung()
            || opening::is_round_requested(&context.means)
            || self.acceptance.is_given_connections()
            || (self.drain.is_none() && context.means.process.orders.drain.load(Ordering::Acquire))
            || context.means.process.orders.reloads.load(Ordering::Acquire) != self.reloads
    }
}
