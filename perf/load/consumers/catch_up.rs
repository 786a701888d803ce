//! Lets stalled consumers that have a cursor read again after the load, and checks them against the relay's buffers.
//!
//! Such a consumer must receive every event that the relay still holds. An event that the relay has evicted may be
//! missing only if the consumer got a gap notice. A `dropped` notice excuses nothing.

use std::io;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::ConnectionStatus;
use super::consumer::Consumer;
use crate::load::decode::ServerMessage;
use crate::load::delivery_check::DeliveryCounts;
use crate::load::event::EventVerifier;
use crate::load::failure::Failure;
use crate::load::run_state::RunState;
use crate::load::target_server::Target;

const POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// The combined results of stalled consumers that have a cursor.
#[derive(Debug, Default)]
pub(crate) struct CatchUpStats {
    pub(crate) tally: DeliveryCounts,
    pub(crate) gaps: u64,
    /// Connections that the server ended.
    pub(crate) disconnects: u64,
    /// Events that the server reported as dropped.
    pub(crate) shed: u64,
}

impl CatchUpStats {
    pub(crate) fn add(&mut self, other: &Self) {
        self.tally.add(&other.tally);
        self.gaps += other.gaps;
        self.disconnects += other.disconnects;
        self.shed += other.shed;
    }
}

/// The resources of the consumer thread that runs the catch-up.
pub(super) struct CatchUp<'a> {
    pub(super) target: &'a Target,
    pub(super) shared: &'a RunState,
    pub(super) poll: &'a mut Poll,
    pub(super) verifier: &'a mut EventVerifier,
    pub(super) buffer: &'a mut [u8],
}

/// A consumer that is catching up.
struct CatchUpConsumer<'a> {
    token: Token,
    consumer: &'a mut Consumer,
    stats: CatchUpStats,
}

impl CatchUpConsumer<'_> {
    /// Returns the consumer's counts, given the number of events published and evicted in each session.
    fn delivery_counts(&self, published: &[u64], evicted: &[u64]) -> DeliveryCounts {
        let excused = if self.stats.gaps > 0 { evicted } else { &[] };
        self.consumer.check.final_counts_after_eviction(published, excused)
    }
}

impl CatchUp<'_> {
    /// Reads until no consumer lacks an event, or until none has received one for its plan's `catch_up_timeout`.
    pub(super) fn read_until_caught_up(mut self, consumers: &mut [Consumer]) -> Result<CatchUpStats, Failure> {
        let mut total = CatchUpStats::default();
        let Some(timeout) = consumers.iter().find_map(|consumer| consumer.plan.catch_up_timeout) else {
            return Ok(total);
        };

        let mut readers: Vec<CatchUpConsumer<'_>> = (consumers.iter_mut().enumerate())
            .filter(|(_, consumer)| consumer.plan.catch_up_timeout.is_some() && consumer.was_open)
            .map(|(index, consumer)| CatchUpConsumer { token: Token(index), consumer, stats: CatchUpStats::default() })
            .collect();
        let published = self.shared.published_counts();
        let evicted = self.evicted_counts_per_session(&published)?;

        let mut events = Events::with_capacity(1024);
        let mut progress_at = Instant::now();
        while progress_at.elapsed() < timeout {
            if self.shared.has_received_signal() {
                return Err(Failure::Interrupted);
            }

            let mut is_complete = true;
            for reader in &mut readers {
                if self.read_or_resume_consumer(reader)? {
                    progress_at = Instant::now();
                }
                is_complete &= reader.delivery_counts(&published, &evicted).lost == 0;
            }
            if is_complete {
                break;
            }

            match self.poll.poll(&mut events, Some(POLL_TIMEOUT)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    return Err(Failure::Local("polling", error));
                }
                _ => {}
            }
        }

        // Other publishers may have caused more evictions in the meantime.
        let evicted = self.evicted_counts_per_session(&published)?;
        for reader in &readers {
            total.add(&CatchUpStats { tally: reader.delivery_counts(&published, &evicted), ..reader.stats });
        }
        Ok(total)
    }

    /// Returns how many of each session's events the relay no longer holds. A session loses its oldest events first.
    fn evicted_counts_per_session(&self, published: &[u64]) -> Result<Vec<u64>, Failure> {
        let mut evicted = vec![0; published.len()];
        for server in self.target.servers() {
            let buffered = server.buffered_counts_per_session()?;
            for ((session, published), evicted) in (0..).zip(published).zip(&mut evicted) {
                let held = buffered.get(&self.shared.session_name(session)).copied().unwrap_or(0);
                *evicted = published.saturating_sub(held).max(*evicted);
            }
        }
        Ok(evicted)
    }

    /// Reads what has arrived, and resumes from the cursor if the connection has ended. Returns whether a new event
    /// arrived.
    fn read_or_resume_consumer(
        &mut self,
        CatchUpConsumer { token, consumer, stats }: &mut CatchUpConsumer<'_>,
    ) -> Result<bool, Failure> {
        let mut has_new_event = false;
        let mut refusal = None;
        consumer.resume_reading();
        let status = consumer.on_ready(self.target, true, self.buffer, &mut |check, message| match message {
            ServerMessage::Event(event, labels) => match check
                .on_event(self.verifier.verify_cached(event, labels.as_ref()))
            {
                Ok(mark) => has_new_event |= mark.is_some(),
                Err(why) => self.shared.record_problem(format!("a stalled consumer received an invalid event: {why}")),
            },
            ServerMessage::Cursor(cursor) => check.on_cursor(cursor),
            ServerMessage::Gap => stats.gaps += 1,
            ServerMessage::Dropped(count) => stats.shed += count,
            ServerMessage::Refused(status, answer) => refusal = Some((status, answer)),
            ServerMessage::Open | ServerMessage::Live | ServerMessage::Exhausted(_) | ServerMessage::Closing(_) => {}
        });

        if let Some((status, answer)) = refusal {
            return Err(self.target.failure_from_response("a subscription", status, answer));
        }
        match status {
            ConnectionStatus::Open => return Ok(has_new_event),
            ConnectionStatus::Failed(failure) => return Err(failure),
            ConnectionStatus::Ended(_) => stats.disconnects += 1,
            ConnectionStatus::Broken(why) => {
                consumer.check.on_corrupt_event();
                self.shared.record_problem(format!("a stalled consumer's stream was malformed: {why}"));
            }
        }

        match consumer.connect(self.target, self.shared, self.shared.elapsed_ns(), self.poll.registry(), *token) {
            ConnectionStatus::Failed(failure) => Err(failure),
            _ => Ok(has_new_event),
        }
    }
}
