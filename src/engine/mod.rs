//! The event loop. This is the only module that uses `mio`.
//!
//! A *core* is a thread with its own poll instance, listener, connections, timers, message queues and [`Service`].
//! Cores share a few atomic counters (`process_state.rs`) and exchange messages (`mailbox/`). The event loop itself takes no
//! locks. Protocols use the engine only through [`service`].
//!
//! # One iteration of the event loop
//!
//! An iteration has these steps:
//!
//! 1. *Poll.* Read the clock before and after polling, and record each readiness event on its connection.
//! 2. *Accept* new connections. A core with many more connections than another passes new ones to that core.
//! 3. *Expire.* Fire the expired timers. Postpone those whose connection has pending I/O, so that a client whose data
//!    has just arrived is not disconnected.
//! 4. *Read* from readable connections, and pass decoded requests and messages to the service. Then move the
//!    connections that the service wants to continue on another core.
//! 5. *Exchange* messages with other cores. Process all incoming events for consumers, and a limited amount of client
//!    input that other cores have forwarded.
//! 6. *Work.* Call [`Service::on_iteration`], then send the messages that the service has produced for other cores.
//! 7. *Flush.* Write responses first, then each consumer's queued data. Then fire the postponed timers.
//! 8. *Enforce limits* on queued output, update backpressure, and free the shared buffers that no write queue refers
//!    to.
//!
//! The engine and the service limit the work that they do in one iteration, so that no client can block a core for more
//! than a few milliseconds. The `turn_seconds` metric records the duration of iterations.
//!
//! Unfinished work is left for the next iteration, which then starts without sleeping. A lightly loaded core sends each
//! event at once, while a busy core combines several events into one write.
//!
//! Most steps have no work when a lone event arrives, and the CPU's caches are then cold. Each such step therefore has a
//! short inline check, and keeps its work in a function that is not inlined. The benchmark is `everyday-ws`.
//!
//! # Files
//!
//! | Topic | Files |
//! |---|---|
//! | The loop and its steps | `core/mod.rs`, `core/accept.rs`, `core/timer_expiry.rs`, `core/input/mod.rs`, `core/close_queue.rs`, `core/drain.rs` |
//! | Calls into the service | `core/service_host/mod.rs`, `core/service_host/input_dispatch.rs`, `core/service_host/timeouts.rs` |
//! | Per-connection state machines | `connection/http.rs`, `connection/websocket/`, `connection/event_stream.rs` |
//! | A core's connections, and the service's operations on them | `connections/mod.rs`, `connections/outbox/mod.rs` |
//! | Sharing one copy of an event among consumers | `delivery_blocks/mod.rs`, `write_queue/mod.rs`, `connections/message_queueing.rs`, `connections/flush/mod.rs` |
//! | Upload limits and backpressure | `connections/input_budgets.rs`, `connections/input_queues.rs`, `connections/backpressure.rs` |
//! | What viewers and anonymous clients may cost | `service/client_policy.rs`, `backlog_totals.rs`, `connections/anonymous_input.rs` |
//! | The bytes sent to each principal | `connections/principals.rs` |
//! | The kernel memory of sockets | `connections/socket_budget.rs`, `connections/socket_memory_scan.rs` |
//! | Handling a new subscription before a publish request that arrives with it | `connections/publish_ordering/mod.rs` |
//! | Moving a connection to another core | `core/migration.rs`, `connections/migration.rs`, `connection_handover.rs` |
//! | Compression and the write delay | `compression/mod.rs`, `connections/flush/compressed.rs`, `connections/write_delay.rs` |
//! | TLS | `socket/tls.rs`, `core/input/tls.rs`, `connections/output/tls.rs` |
//! | Batched sends through io_uring | `connections/flush/batch.rs`, `socket/ring.rs` |
//! | Large broadcasts through `sendfile` | `delivery_blocks/lending.rs` |
//! | Messages from background threads to the cores | `mailbox/external_sender.rs` |

mod backlog_totals;
mod clock;
mod compression;
mod connection;
mod connection_handover;
mod connections;
mod core;
mod core_signal;
mod delivery_blocks;
mod group_backpressure;
mod limit_warnings;
mod listener;
mod mailbox;
mod poll_token;
mod process_state;
mod receive_buffer;
pub(crate) mod service;
mod socket;
#[cfg(test)]
pub(crate) mod tests;
mod thread;
mod waiting_input;
mod write_queue;

use std::fmt;
use std::io::{Error, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use ::mio::net::{TcpListener, TcpStream};
use ::mio::{Poll, Waker};
use crossbeam_channel::unbounded;

pub(crate) use self::core::drain::Outcome;
pub(crate) use self::listener::listen_unix;
pub(crate) use clock::EngineClock;
pub(crate) use mailbox::external_sender::Poster;
pub(crate) use thread::ThreadGroup;
pub(crate) use thread::spawn;

use self::clock::Clock;
use self::connection_handover::Handover;
use self::core::{Core, CoreParts};
use self::mailbox::lane_depths::MailDepths;
use self::mailbox::{Inbox, Mailbox};
use self::process_state::ProcessState;
use self::service::{CoreId, Mail, Service, UnprocessedBytes};
use self::socket::ring::SendRing;
use crate::base::listen_address::ListenAddress;
use crate::base::time::Now;
use crate::limits::Limits;
use crate::ops::metrics::Metrics;
use crate::ops::trusted_proxies::TrustedProxies;

/// Where an engine listens.
#[derive(Debug)]
pub enum Port {
    /// Bind this address. Port 0 selects a free port. A Unix socket gets mode 0600.
    At(ListenAddress),
    /// Use a listener inherited from the parent process. Clients that are still in its accept queue at exit stay there.
    Given(std::net::TcpListener),
}

/// An engine's startup settings.
#[derive(Debug)]
pub struct EngineConfig {
    /// Where to listen.
    pub port: Port,
    /// The number of cores, from 1 to [`crate::limits::CORES_MAX`].
    pub cores: usize,
    /// The limits and timeouts.
    pub limits: Limits,
    /// Whether to record the details of every connection, for [`service::Survey`].
    pub is_watched: bool,
}

/// The running cores.
#[derive(Debug)]
pub struct Engine {
    address: ListenAddress,
    process: Arc<ProcessState>,
    threads: Vec<JoinHandle<Outcome>>,
    clock: EngineClock,
}

/// Controls an engine from other threads, before and after its start.
#[derive(Debug, Clone)]
pub struct EngineHandle(Arc<ProcessState>);

impl EngineHandle {
    /// Starts a graceful shutdown. Further calls have no effect.
    pub fn stop(&self) {
        self.0.control.drain.store(true, Ordering::Release);
        self.0.inboxes.iter().for_each(Inbox::wake_if_sleeping);
    }

    /// Makes every core call [`Service::on_reload`] in its next iteration.
    pub(crate) fn reload(&self) {
        self.0.control.reloads.fetch_add(1, Ordering::Release);
        self.0.inboxes.iter().for_each(Inbox::wake_if_sleeping);
    }

    /// Returns the time on the cores' clock, which is 0 until they start.
    pub(crate) fn now(&self) -> Now {
        self.0.clock.get().map_or(Now(0), |clock| clock.now())
    }

    /// Returns whether a graceful shutdown has been requested.
    #[must_use]
    pub(crate) fn is_draining(&self) -> bool {
        self.0.control.drain.load(Ordering::Acquire)
    }

    /// Closes the listeners. Open connections are still served.
    pub(crate) fn close_port(&self) {
        self.0.control.close_port.store(true, Ordering::Release);
        self.0.inboxes.iter().for_each(Inbox::force_wake);
    }

    /// Returns how many connections the drain has closed because their peers did not read the last bytes in time.
    pub(crate) fn drain_disconnect_count(&self) -> usize {
        self.0.disconnected_in_drain.load(Ordering::Relaxed)
    }

    /// Returns whether TCP connections must use TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        self.0.tls.get().is_some()
    }

    /// Opens a connection from within the process. It needs no TLS, and is otherwise served like any other.
    pub(crate) fn connect_in_process(&self) -> Result<UnixStream, Error> {
        let (client, server) = UnixStream::pair()?;
        server.set_nonblocking(true)?;
        if self.is_draining() || self.0.handover_senders.get().is_none() {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let core = self.0.assign_core(CoreId(0)).ok_or(ErrorKind::ConnectionRefused)?;
        if !self.0.hand_connection_to_core(core, Handover::Accepted(TcpStream::from(OwnedFd::from(server)))) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        Ok(client)
    }

    /// Makes a core run another event-loop iteration. Returns false if the core does not exist or has exited.
    pub(crate) fn wake_core(&self, core: CoreId) -> bool {
        let inbox = self.0.inboxes.get(usize::from(core.0)).filter(|inbox| !inbox.has_ended());
        inbox.inspect(|inbox| inbox.force_wake()).is_some()
    }
}

/// Why an engine did not start.
#[derive(Debug)]
pub enum StartError {
    /// The address is in use, does not belong to this machine, or cannot be bound for another reason.
    Listen(ListenAddress, Error),
    /// A core could not be set up, usually for lack of file descriptors.
    Core(Error),
    /// Threads for this many cores could not be started, because of a limit on memory or threads.
    Thread(usize, Error),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listen(address, error) => write!(f, "cannot listen on {address}: {error}"),
            Self::Core(error) => write!(f, "cannot create an event loop: {error}"),
            Self::Thread(cores, error) => {
                write!(
                    f,
                    "cannot start a thread for each of AEP_CORES={cores} cores: {error}; lower AEP_CORES, or raise the \
                 limits on threads and memory"
                )
            }
        }
    }
}

impl std::error::Error for StartError {}

/// An engine that has bound its port but has not started. It queues messages, and accepts no clients yet.
#[derive(Debug)]
pub struct BoundEngine<M> {
    address: ListenAddress,
    process: Arc<ProcessState>,
    core_io: Vec<CoreIo<M>>,
    /// One for each core, or none.
    rings: Vec<SendRing>,
    poster: Poster<M>,
    metrics: Metrics,
    is_watched: bool,
}

#[derive(Debug)]
struct CoreIo<M> {
    poll: Poll,
    listeners: Vec<TcpListener>,
    mailbox: Mailbox<M>,
}

impl<M: Mail> BoundEngine<M> {
    /// Returns the listen address. The kernel already queues clients that connect to it.
    #[must_use]
    pub const fn address(&self) -> &ListenAddress {
        &self.address
    }

    /// Accepts clients on these inherited sockets too, in addition to the [`Port::Given`] one.
    pub(crate) fn with_listeners(
        mut self,
        sockets: impl Iterator<Item = std::net::TcpListener>,
    ) -> Result<Self, StartError> {
        for socket in sockets {
            let (address, listeners) =
                listener::adopt_listener(&socket, self.core_io.len()).map_err(StartError::Core)?;
            tracing::info!("also listening on {address}");
            self.core_io.iter_mut().zip(listeners).for_each(|(core, listener)| core.listeners.push(listener));
        }
        Ok(self)
    }

    /// Makes the cores write to consumers through io_uring. A seccomp filter may kill the process for this call.
    ///
    /// # Errors
    /// io_uring is unavailable or forbidden. The cores then use `send`.
    pub(crate) fn use_io_uring(&mut self) -> Result<(), Error> {
        self.rings = self.core_io.iter().map(|_| SendRing::new()).collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Lets the cores send large broadcasts with `sendfile`, from files that share `descriptors` with the connections.
    /// The process must ignore SIGPIPE, and have no limit on the size of files.
    pub(crate) fn allow_lending(&self, descriptors: usize) {
        self.process.allow_lending(descriptors);
    }

    /// Accepts `X-Forwarded-For` from `proxies`, and PROXY protocol headers if they are configured to send them.
    pub(crate) fn with_proxies(self, proxies: &TrustedProxies) -> Self {
        if !proxies.is_empty() {
            self.process.proxy.forwarding.get_or_init(|| proxies.clone());
        }
        if proxies.use_proxy_protocol {
            self.process.proxy.trusted.get_or_init(|| proxies.clone());
        }
        self
    }

    /// Lets the service admit this many connections beyond the connection limit.
    pub(crate) fn with_connection_reserve(self, connections: usize) -> Self {
        self.process.connection_reserve.get_or_init(|| connections);
        self
    }

    /// Requires TLS on TCP connections if there is a `config`.
    pub(crate) fn with_tls(self, config: Option<Arc<rustls::ServerConfig>>) -> Self {
        if let Some(config) = config {
            self.process.tls.get_or_init(|| config);
        }
        self
    }

    /// Returns a handle that controls the engine.
    #[must_use]
    pub fn handle(&self) -> EngineHandle {
        EngineHandle(self.process.clone())
    }

    /// Returns a sender of messages to the cores, for other threads. Messages sent before the start are queued.
    #[must_use]
    pub(crate) fn poster(&self) -> Poster<M> {
        self.poster.clone()
    }

    /// Starts one thread per core, each with its own service.
    ///
    /// # Errors
    /// A core or its thread could not be created. Cores that have already started run until the process exits.
    pub fn start<S: Service<Mail = M> + Send + 'static>(
        self,
        mut service: impl FnMut(CoreId) -> S,
    ) -> Result<Engine, StartError> {
        let Self { address, process, core_io, mut rings, metrics, is_watched, .. } = self;
        let cores = core_io.len();
        let (to, incoming): (Vec<_>, Vec<_>) = (0..cores).map(|_| unbounded()).unzip();
        process.handover_senders.get_or_init(|| to);

        let clock = Clock::start();
        process.clock.get_or_init(|| clock.engine_clock());

        let mut ready = Vec::with_capacity(cores);
        for (core, (core_io, handovers)) in (0..).map(CoreId).zip(core_io.into_iter().zip(incoming)) {
            let CoreIo { poll, listeners, mailbox } = core_io;
            let metrics = metrics.core(usize::from(core.0));
            let process = process.clone();
            let parts = CoreParts { core, poll, listeners, process, mailbox, handovers, metrics, clock, is_watched };
            ready.push(Core::new(parts, service(core)).map_err(StartError::Core)?);
        }

        let spawn = |(index, core)| {
            let ring = rings.pop();
            thread::spawn(format!("core-{index}"), move || run_core(core, ring))
        };
        let threads = ready.into_iter().enumerate().map(spawn).collect::<Result<Vec<_>, Error>>();
        let threads = threads.map_err(|error| StartError::Thread(cores, error))?;
        Ok(Engine { address, process, threads, clock: clock.engine_clock() })
    }
}

impl Engine {
    pub(crate) const fn clock(&self) -> EngineClock {
        self.clock
    }

    /// Binds the port, and creates each core's poll instance and message queues.
    ///
    /// # Errors
    /// The address cannot be bound, or a core cannot be set up.
    ///
    /// # Panics
    /// If the number of cores is 0 or above [`crate::limits::CORES_MAX`].
    pub fn bind<M: Mail>(config: EngineConfig, metrics: &Metrics) -> Result<BoundEngine<M>, StartError> {
        let cores = config.cores;
        let (address, listeners) = match &config.port {
            Port::At(address) => {
                listener::bind(address, cores).map_err(|error| StartError::Listen(address.clone(), error))?
            }
            Port::Given(listener) => listener::adopt_listener(listener, cores).map_err(StartError::Core)?,
        };

        let polls = (0..cores).map(|_| Poll::new()).collect::<Result<Vec<_>, Error>>().map_err(StartError::Core)?;
        let inboxes = polls.iter().map(|poll| Ok(Inbox::new(Waker::new(poll.registry(), poll_token::WAKER)?)));
        let inboxes: Arc<[Inbox]> = inboxes.collect::<Result<Vec<_>, Error>>().map_err(StartError::Core)?.into();
        let is_port_inherited = matches!(config.port, Port::Given(_));
        let process = Arc::new(ProcessState::new(config.limits, inboxes.clone(), is_port_inherited));

        let limits = &process.limits;
        let bounds = UnprocessedBytes { ingest: limits.stage_bytes(), fanout: limits.fanout_bytes_max() };
        let depths = Arc::new(MailDepths::new(cores, bounds));
        let (mailboxes, fanout) = mailbox::create_mailboxes(&inboxes, &depths);
        let poster = Poster::new(inboxes, fanout, depths);

        let core_io = polls.into_iter().zip(listeners).zip(mailboxes);
        let core_io =
            core_io.map(|((poll, listener), mailbox)| CoreIo { poll, listeners: vec![listener], mailbox }).collect();
        Ok(BoundEngine {
            address,
            process,
            core_io,
            rings: Vec::new(),
            poster,
            metrics: metrics.clone(),
            is_watched: config.is_watched,
        })
    }

    /// Returns the listen address.
    #[must_use]
    pub const fn address(&self) -> &ListenAddress {
        &self.address
    }

    /// Returns a handle that controls the engine.
    #[must_use]
    pub fn handle(&self) -> EngineHandle {
        EngineHandle(self.process.clone())
    }

    /// Waits until all cores have exited.
    #[must_use]
    pub fn join(self) -> Outcome {
        let outcomes = self.threads.into_iter().map(|thread| thread.join().unwrap_or(Outcome::TimedOut));
        let timed_out = outcomes.filter(|outcome| *outcome == Outcome::TimedOut).count();
        if timed_out == 0 { Outcome::Drained } else { Outcome::TimedOut }
    }
}

fn run_core<S: Service>(core: Core<S>, ring: Option<SendRing>) -> Outcome {
    // Panic rather than log: a panic's message is written before the process exits, but a log line could be lost.
    core.run(ring).unwrap_or_else(|error| panic!("cannot poll for socket events: {error}"))
}
