//! One core's event loop: the order of its steps (listed in the parent module) and its poll timeout.
//!
//! Invariant: a core does not sleep while it has work that no readiness event will announce, such as input or output
//! beyond a budget, messages or service work. It sets its sleeping flag and then checks for work again, so other
//! threads need to wake it only when that flag is set.

pub(super) mod accept;
mod close_queue;
pub(super) mod drain;
mod input;
mod migration;
mod service_host;
mod timer_expiry;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::Receiver;
use mio::event::Event;
use mio::net::TcpListener;
use mio::{Events, Poll};
use tracing::{debug, warn};

use crate::base::time::Deadline;
use crate::base::timer_wheel::TimerWheel;
use crate::engine::clock::Clock;
use crate::engine::connection_handover::Handover;
use crate::engine::connections::core_resources::{CoreResources, NextWakeup};
use crate::engine::connections::flush::batch::SendBatch;
use crate::engine::connections::input_charges::InputCharges;
use crate::engine::connections::log::ConnectionLog;
use crate::engine::connections::outbox::{self, Context};
use crate::engine::connections::output::{CompressedOutput, Output};
use crate::engine::connections::publish_ordering;
use crate::engine::connections::publish_ordering::state::OpeningOrder;
use crate::engine::connections::slow_consumers::SlowConsumers;
use crate::engine::connections::socket_budget::SocketBudget;
use crate::engine::connections::spare_buffers::SpareBuffers;
use crate::engine::core::accept::AcceptState;
use crate::engine::core::drain::{Drain, Outcome};
use crate::engine::core::input::SocketReader;
use crate::engine::core::service_host::ServiceHost;
use crate::engine::core::timer_expiry::TimerExpiry;
use crate::engine::listener::Acceptor;
use crate::engine::mailbox::Mailbox;
use crate::engine::poll_token;
use crate::engine::process_state::ProcessState;
use crate::engine::service::{CoreId, Outbox, Service, Work};
use crate::engine::socket::ring::SendRing;
use crate::ops::metrics::CoreMetrics;

/// The maximum number of readiness events per poll.
const EVENTS_MAX: usize = 1024;

/// The arguments of [`Core::new`].
#[derive(Debug)]
pub(in crate::engine) struct CoreParts<M> {
    pub(in crate::engine) core: CoreId,
    pub(in crate::engine) poll: Poll,
    pub(in crate::engine) listeners: Vec<TcpListener>,
    pub(in crate::engine) process: Arc<ProcessState>,
    pub(in crate::engine) mailbox: Mailbox<M>,
    pub(in crate::engine) handovers: Receiver<Handover>,
    pub(in crate::engine) metrics: Arc<CoreMetrics>,
    pub(in crate::engine) clock: Clock,
    /// Whether to record the details of every connection.
    pub(in crate::engine) is_watched: bool,
}

pub(in crate::engine) struct Core<S: Service> {
    host: ServiceHost<S>,
    poll: Poll,
    accept_state: AcceptState,
    expiry: TimerExpiry,
    reader: SocketReader,
    /// `Some` if small writes go through io_uring.
    batch: Option<SendBatch>,
    /// Set once a graceful shutdown has begun.
    drain: Option<Drain>,
    /// The number of reloads that this core has applied.
    reloads: u64,
    /// When the last poll returned.
    iteration_began: Option<Duration>,
}

impl<S: Service> Core<S> {
    pub(in crate::engine) fn new(parts: CoreParts<S::Mail>, service: S) -> io::Result<Self> {
        let CoreParts { core, poll, listeners, process, mailbox, handovers, metrics, clock, is_watched } = parts;

        let acceptor = Acceptor::new(listeners, poll.registry(), process.is_port_inherited)?;
        process.opening[usize::from(core.0)].listeners.get_or_init(|| acceptor.listeners());

        let wheel = TimerWheel::new();
        let output = Output::default();
        let limits = Arc::new(process.limits.clone());
        let log = ConnectionLog::new(is_watched, process.proxy.forwarding.get().cloned());
        let resources = CoreResources {
            clock,
            core,
            socket_budget: SocketBudget::new(&process),
            input_charges: InputCharges::new(Arc::clone(&process), Arc::clone(&metrics)),
            process,
            metrics,
            compression: CompressedOutput::new(&limits),
            delays_writes: !limits.write_delay.is_zero(),
            limits,
            wheel,
            output,
            spare: SpareBuffers::default(),
            opening: OpeningOrder::default(),
            draining: false,
            accepts_late_input: false,
            log,
            slow_consumers: SlowConsumers::new(is_watched),
            next_wakeup: NextWakeup::default(),
        };

        Ok(Self {
            host: ServiceHost::new(service, Context::new(resources, mailbox)),
            poll,
            accept_state: AcceptState::new(acceptor, handovers),
            expiry: TimerExpiry::default(),
            reader: SocketReader::new(),
            batch: None,
            drain: None,
            reloads: 0,
            iteration_began: None,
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
            if let Some(outcome) = self.run_iteration(&events) {
                self.host.stop_service();
                return Ok(outcome);
            }
        }
    }

    /// Runs one iteration of the event loop. The parent module describes its steps.
    fn run_iteration(&mut self, events: &Events) -> Option<Outcome> {
        let Context { resources, mailbox, .. } = self.host.context();
        resources.metrics.iterations.increment();
        resources.next_wakeup.clear();
        mailbox.inbox().clear_notification();

        events.iter().for_each(|event| self.record_readiness(event));
        self.apply_reloads();
        self.accept_state.accept_batch(&mut self.host, &mut self.reader, self.poll.registry());
        self.begin_drain();
        self.expiry.handle_expired_timers(&mut self.host);

        self.reader.read_ready_connections(&mut self.host);
        migration::perform_requested_moves(&mut self.host, &mut self.reader, self.poll.registry());
        self.host.remove_ended_connections();
        self.host.exchange_mail();
        self.host.remove_ended_connections();

        let Context { connections, resources, .. } = self.host.context_mut();
        connections.flush(resources, self.batch.as_mut());
        self.expiry.fire_postponed_timers(&mut self.host);
        self.host.notify_of_emptied_queues();

        self.host.enforce_backlog_limit();
        self.host.reset_stalled_sockets();
        self.host.enforce_delivery_block_limit();
        let Context { connections, resources, .. } = self.host.context_mut();
        connections.update_lagging_metric(resources);
        connections.update_backpressure(resources);

        self.host.remove_ended_connections();
        self.host.close_sockets();

        let context = self.host.context_mut();
        for publisher in
            publish_ordering::report_progress_and_release_publishes(&context.connections, &mut context.resources)
        {
            context.resume(publisher);
        }

        let outcome = self
            .drain
            .as_mut()
            .and_then(|drain| drain.advance(&mut self.host, self.accept_state.has_sockets_from_other_cores()));
        outbox::end_iteration(self.host.context_mut());
        outcome
    }

    /// Records a readiness event on its connection or listener.
    fn record_readiness(&mut self, event: &Event) {
        match event.token() {
            poll_token::WAKER => {}
            poll_token::LISTENER => self.accept_state.on_ready(),
            connection => {
                let Some(mut conn) = self.host.find_connection(poll_token::to_conn_id(connection)) else { return };
                if event.is_readable() || event.is_read_closed() || event.is_error() {
                    conn.flags.readable = true;
                    conn.flags.peer_ended |= event.is_read_closed();
                    conn.schedule_input_processing();
                }
                if event.is_read_closed() || event.is_error() {
                    conn.schedule_abandonment_check();
                }
                if event.is_writable() || event.is_error() {
                    conn.on_writable();
                }
            }
        }
    }

    /// Starts the graceful shutdown if it was requested, and closes the port when that is due.
    fn begin_drain(&mut self) {
        let context = self.host.context();
        if context.resources.process.control.close_port.load(Ordering::Relaxed) {
            self.accept_state.close_port(self.poll.registry());
        }
        if self.drain.is_none() && context.resources.process.control.drain.load(Ordering::Acquire) {
            debug!(core = context.resources.core.0, connections = context.connections.len(), "core started draining");
            self.drain = Some(Drain::begin(&mut self.host));
        }
        if let Some(drain) = self.drain.as_mut().filter(|drain| drain.should_close_port(&self.host)) {
            self.accept_state.accept_all_and_stop_listening(&mut self.host, &mut self.reader, self.poll.registry());
            drain.enter_sweep_stage(&mut self.host);
        }
    }

    /// Applies new settings if a reload was requested.
    fn apply_reloads(&mut self) {
        let reloads = self.host.context().resources.process.control.reloads.load(Ordering::Acquire);
        if reloads != self.reloads {
            self.reloads = reloads;
            self.host.reload();
        }
    }

    // ── sleeping ──

    fn poll(&mut self, events: &mut Events) -> io::Result<()> {
        let iteration_ended = self.read_clock(Some(Duration::ZERO));
        if let Some(began) = self.iteration_began {
            let Context { connections, resources, .. } = self.host.context_mut();
            resources.metrics.iteration_seconds.observe(iteration_ended.saturating_sub(began));
            connections.record_latency(iteration_ended, resources);
        }

        let begins_round = publish_ordering::begin_requested_sync_rounds(&mut self.host.context_mut().resources);
        let mut timeout = if begins_round { Some(Duration::ZERO) } else { self.poll_timeout() };
        let sleeps = timeout != Some(Duration::ZERO);
        if sleeps {
            self.host.context().mailbox.inbox().before_sleep();
            if self.has_work_from_other_threads() {
                timeout = Some(Duration::ZERO);
            }
        }

        let result = self.poll.poll(events, timeout);
        if sleeps {
            self.host.context().mailbox.inbox().after_sleep();
        }

        // An unlimited sleep has no deadline to miss, so it is never treated as a stall.
        self.iteration_began = Some(self.read_clock(timeout));
        self.host.context_mut().resources.clock.refresh_time_of_day();
        match result {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            result => result,
        }
    }

    fn read_clock(&mut self, asleep: Option<Duration>) -> Duration {
        let resources = &mut self.host.context_mut().resources;
        resources.clock.refresh(resources.core, asleep)
    }

    /// Returns the poll timeout, or `None` to sleep until an event arrives.
    fn poll_timeout(&self) -> Option<Duration> {
        let context = self.host.context();
        let lists = context.connections.work_lists();
        let busy = lists.has_work()
            || self.host.has_sockets_to_close()
            || self.expiry.has_work()
            || self.accept_state.is_ready()
            || self.host.pending_work() == Work::Left
            || (lists.input().has_receive_budget_waiters() && context.resources.process.has_receive_capacity())
            || context.mailbox.has_mail();
        if busy {
            return Some(Duration::ZERO);
        }

        let now = self.host.now();
        let deadline = Deadline::earliest([
            context.resources.wheel.next_deadline(),
            context.connections.next_write_release_at(),
            self.host.service().next_deadline(),
            self.accept_state.retry_at(),
            self.drain.as_ref().map(|drain| drain.deadline(now)),
            context.resources.next_wakeup.get(),
        ]);
        deadline.map(|deadline| Duration::from_millis(deadline.0.saturating_sub(now.0)))
    }

    /// Returns whether another thread has left work for this core.
    fn has_work_from_other_threads(&self) -> bool {
        let context = self.host.context();
        context.mailbox.has_mail()
            || context.mailbox.inbox().is_notified()
            || publish_ordering::is_sync_round_requested(&context.resources)
            || self.accept_state.has_sockets_from_other_cores()
            || (self.drain.is_none() && context.resources.process.control.drain.load(Ordering::Acquire))
            || context.resources.process.control.reloads.load(Ordering::Acquire) != self.reloads
    }
}
