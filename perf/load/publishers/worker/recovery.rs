//! Reconnects publishers after a restart of the server, and repeats the batches that it has not confirmed.

use std::time::Instant;

use super::PublisherWorker;
use crate::load::failure::Failure;
use crate::load::publishers::connection::ConnectionError;
use crate::load::publishers::publisher::Publisher;
use crate::load::restart::{RETRY_PAUSE, is_temporary_refusal};

impl PublisherWorker {
    /// Schedules a reconnect if the run continues through restarts and the error may be due to one. Fails otherwise.
    pub(super) fn on_connection_error(&mut self, index: usize, error: ConnectionError) -> Result<(), Failure> {
        let is_permanent = matches!(error, ConnectionError::Refused(status, _) if !is_temporary_refusal(status));
        let restart = match self.shared.restart.get() {
            Some(restart) if !is_permanent => restart,
            _ => return Err(error.into_failure(&self.target, "publishing")),
        };

        let publisher = &mut self.publishers[index];
        publisher.connection.abandon();
        let events = publisher.unconfirmed.iter().flat_map(|(_, events)| events);
        restart.add_unconfirmed(events.map(|event| (event.session, event.seq)));

        self.retries.push_back((Instant::now() + RETRY_PAUSE, index));
        restart.check_timeout(*publisher.failed_at.get_or_insert_with(Instant::now))
    }

    /// Starts the reconnects that are due.
    pub(super) fn retry_connections(&mut self) -> Result<(), Failure> {
        // Attempts that fail at once are queued again, and must not keep this loop running.
        let due = self.retries.partition_point(|(at, _)| *at <= Instant::now());
        for (_, index) in self.retries.drain(..due).collect::<Vec<_>>() {
            match self.open_connection(self.publishers[index].number) {
                Ok(mut connection) => {
                    connection.reconnects = self.publishers[index].connection.reconnects;
                    self.publishers[index].connection = connection;
                }
                Err(failure) => self.on_connection_error(index, ConnectionError::Ended(failure.to_string()))?,
            }
        }
        Ok(())
    }

    /// Sends the unconfirmed batches of a publisher whose new connection is established.
    pub(super) fn resend_unconfirmed(&mut self, index: usize) -> Result<(), Failure> {
        let Publisher { connection, unconfirmed, failed_at, .. } = &mut self.publishers[index];
        connection.reconnects += u64::from(failed_at.is_some());
        if unconfirmed.is_empty() {
            *failed_at = None;
            return Ok(());
        }

        for (batch, events) in &*unconfirmed {
            connection.queue_batch(*batch, |server, out| {
                server.push_batch_requests(out, self.plan.transport, self.shared.run, events)
            });
        }
        connection.send_queued(self.poll.registry()).or_else(|error| self.on_connection_error(index, error))
    }
}
