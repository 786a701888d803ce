//! One consumer: its current connection, and its delivery checker, which persists across reconnects.

use std::io::{self, Read as _};
use std::time::Duration;

use mio::{Registry, Token};

use super::ConsumerPlan;
use super::connection::{BufferedConnection, ConnectionStatus};
use super::viewer::{SlowLink, ViewerState};
use crate::load::decode::ServerMessage;
use crate::load::delivery_check::DeliveryChecker;
use crate::load::failure::{Failure, is_out_of_ports};
use crate::load::join_check::JoinCheck;
use crate::load::run_state::RunState;
use crate::load::target_server::{CursorRequest, Subscription, Target};

/// A stalled consumer's receive buffer, kept small so that backpressure reaches the server soon.
const STALLED_RECEIVE_BYTES: usize = 4096;

#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) plan: ConsumerPlan,
    pub(crate) check: DeliveryChecker,
    link: Option<BufferedConnection>,
    /// Index of the current server among the targets.
    server: usize,
    /// Whether it has subscribed before, in which case a new connection resumes.
    pub(crate) was_open: bool,
    /// Whether it is waiting for the server to restart.
    pub(crate) is_in_outage: bool,
    /// Events until the next deliberate disconnect.
    pub(crate) until_disconnect: u64,
    /// When the current connection was started, in nanoseconds of the run.
    pub(crate) began: u64,
    /// Set for a viewer of a crowd.
    pub(super) viewer: Option<Box<ViewerState>>,
    /// Set while each read must be followed by a pause.
    pub(super) slow_link: Option<SlowLink>,
    /// The nanoseconds for which a slow link is busy with its latest read. It reads nothing until this is cleared.
    pub(super) pause_ns: Option<u64>,
}

impl Consumer {
    pub(crate) fn new(plan: ConsumerPlan) -> Self {
        let check = DeliveryChecker::new(plan.follows);
        let until_disconnect = plan.reconnect_every.unwrap_or(u64::MAX);
        Self {
            check,
            link: None,
            server: 0,
            was_open: false,
            is_in_outage: false,
            until_disconnect,
            began: 0,
            viewer: plan.join.map(|_| Box::default()),
            slow_link: plan.join.and_then(|join| join.slow_link),
            pause_ns: None,
            plan,
        }
    }

    /// Starts connecting. With several targets, each reconnect goes to the next one.
    pub(crate) fn connect(
        &mut self,
        target: &Target,
        shared: &RunState,
        now: u64,
        registry: &Registry,
        token: Token,
    ) -> ConnectionStatus {
        self.server = if self.was_open { self.server + 1 } else { target.next_server_index() };
        let last = self.plan.join.map(|join| join.last).filter(|last| *last > 0);
        if let (Some(last), Some(viewer), Some(crowd)) = (last, &mut self.viewer, shared.crowd.get()) {
            viewer.join_check = Some(JoinCheck::new(last, self.plan.follows, |session| crowd.stored_count(session)));
        }

        let cursor = self.plan.uses_cursor.then(|| CursorRequest {
            initial: match last {
                Some(last) => format!("last-{last}"),
                None if self.plan.from_beginning => "start".into(),
                None => "now".into(),
            },
            latest: self.check.resume_by_cursor(target.servers().count() > 1),
        });
        let target = target.server_at_index(self.server);
        let positions = self.check.highest_seq_per_session().map(|(session, seq)| (shared.session_name(session), seq));
        let from = (cursor.is_none() && (self.was_open || self.plan.from_beginning)).then(|| positions.collect());

        let (out, decoder) = target.consumer_handshake(&Subscription {
            websocket: self.plan.websocket,
            identity: &self.plan.identity,
            filters: &self.plan.filters,
            follows: self.plan.follows,
            from,
            cursor,
            compress: self.plan.compress,
            full_capture: shared.replay.is_some(),
            run: shared.run,
            session: self.plan.session_stream.as_ref().map(|watched| &*watched.session),
        });

        self.began = now;
        let receive_bytes =
            self.plan.stalls.then_some(STALLED_RECEIVE_BYTES).or(self.slow_link.map(SlowLink::receive_buffer_bytes));
        match BufferedConnection::connect(target, (out, decoder), receive_bytes, registry, token) {
            Ok(link) => {
                self.link = Some(link);
                ConnectionStatus::Open
            }
            Err(error) => ConnectionStatus::Failed(connection_failure(target, error)),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.open)
    }

    /// Returns whether the server compresses the current connection.
    pub(crate) fn is_compressed(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.decoder.is_compressed())
    }

    /// Returns the bytes read from the current connection since the last call.
    pub(crate) fn take_received_bytes(&mut self) -> u64 {
        self.link.as_mut().map_or(0, |link| link.stream.take_received_bytes())
    }

    /// Returns whether the connection has a partly received message.
    pub(crate) fn is_mid_message(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.decoder.is_mid_message())
    }

    pub(crate) fn mark_open(&mut self) {
        self.was_open = true;
        if let Some(link) = &mut self.link {
            link.mark_open();
        }
    }

    /// Makes a stalled consumer read again.
    pub(crate) fn resume_reading(&mut self) {
        self.plan.stalls = false;
    }

    pub(crate) fn disconnect(&mut self) {
        self.link = None;
    }

    /// Disconnects with a TCP reset, which frees the local port at once for the next run.
    pub(crate) fn disconnect_with_tcp_reset(&mut self) {
        if let Some(link) = self.link.take() {
            let _best_effort = socket2::SockRef::from(link.stream.socket()).set_linger(Some(Duration::ZERO));
        }
    }

    /// Sends queued bytes, and passes received messages to `on`. If the server has `closed`, reads to the end.
    pub(crate) fn on_ready(
        &mut self,
        target: &Target,
        closed: bool,
        buffer: &mut [u8],
        on: &mut dyn FnMut(&mut DeliveryChecker, ServerMessage<'_>),
    ) -> ConnectionStatus {
        let Self { link: Some(link), check, plan, was_open, server, slow_link, pause_ns, .. } = self else {
            return ConnectionStatus::Open;
        };
        let lost = |error: io::Error| {
            if *was_open {
                ConnectionStatus::Ended(error.to_string())
            } else {
                ConnectionStatus::Failed(connection_failure(target.server_at_index(*server), error))
            }
        };
        if plan.stalls && link.open {
            return link.flush().map_or_else(lost, |()| ConnectionStatus::Open);
        }
        let Some(slow_link) = *slow_link else {
            return link.on_ready(closed, buffer, &mut |message| on(check, message)).unwrap_or_else(lost);
        };

        let bytes = slow_link.bytes_per_read().min(buffer.len());
        link.read_once(&mut buffer[..bytes], &mut |message| on(check, message)).map_or_else(lost, |(count, status)| {
            *pause_ns = (count > 0).then(|| slow_link.transfer_ns(count));
            status
        })
    }

    /// Reads a stalled consumer's backlog, subtracting the bytes from the budget `left`, and drops the connection if it
    /// has ended. Returns the number of events reported as dropped.
    pub(crate) fn read_stalled_backlog(&mut self, buffer: &mut [u8], left: &mut usize) -> u64 {
        let mut shed = 0;
        while let Some(link) = &mut self.link
            && *left > 0
        {
            let is_alive = match link.stream.read(buffer) {
                Ok(count @ 1..) => {
                    *left = left.saturating_sub(count);
                    let input = buffer.get(..count).unwrap_or_default();
                    let fed = link.decoder.feed(input, &mut link.out, &mut |message| {
                        if let ServerMessage::Dropped(count) = message {
                            shed += count;
                        }
                    });
                    fed.is_ok() && link.flush().is_ok()
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => error.kind() == io::ErrorKind::Interrupted,
                Ok(_) => false,
            };

            if !is_alive {
                self.link = None;
            }
        }
        shed
    }
}

fn connection_failure(target: &Target, error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset | io::ErrorKind::TimedOut => {
            target.connection_failure(error)
        }
        _ if is_out_of_ports(&error) => target.connection_failure(error),
        _ => Failure::Local("a consumer's connection", error),
    }
}
