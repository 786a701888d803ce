//! Records connection details for the log and the admin API: peer address, last request, byte counts and close reason.
//!
//! Details are recorded only for connections accepted while debug logging or the admin API is on. They are stored
//! outside `Connection`, so that they cost nothing otherwise. The peer's address is read at accept time, because the
//! kernel forgets it after a reset.
//!
//! Headers, query strings and bodies are never logged, because they contain tokens and payloads.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tracing::{Level, debug, enabled, info};

use crate::base::excerpt::excerpt;
use crate::base::time::{Now, whole_ms};
use crate::engine::clock::Clock;
use crate::engine::connection::Connection;
use crate::engine::service::{ClientIdentity, ConnId, ConnName, CoreId, DisconnectRecord, Ending, Response};
use crate::engine::socket::Socket;
use crate::wire::http1::RequestHead;
use crate::wire::json;
use crate::wire::url::Target;

/// The released log target, which log filters may name.
const LOG_TARGET: &str = "aep_relay::engine::connections::trails";

/// The details of a core's connections, and its recent disconnects.
#[derive(Debug)]
pub(in crate::engine) struct ConnectionLog {
    by_slot: Vec<Option<Box<ConnectionRecord>>>,
    cuts: VecDeque<DisconnectRecord>,
    is_watched: bool,
}

/// The number of recent disconnects that the admin API can list.
const CUTS_KEPT: usize = 256;

#[derive(Debug, Default)]
pub(in crate::engine) struct ConnectionRecord {
    pub(super) peer: Option<SocketAddr>,
    pub(super) opened: Now,
    /// Method and path of the last request.
    pub(super) request: String,
    /// The reason in our close frame.
    close: String,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
}

impl ConnectionLog {
    /// With `is_watched`, details are recorded at any log level.
    pub(in crate::engine) const fn new(is_watched: bool) -> Self {
        Self { by_slot: Vec::new(), cuts: VecDeque::new(), is_watched }
    }

    /// Starts recording a new connection, if details are wanted.
    pub(in crate::engine) fn start_record(&mut self, id: ConnId, socket: &Socket, now: Now) {
        if self.is_watched || enabled!(target: LOG_TARGET, Level::DEBUG) {
            let record = ConnectionRecord { peer: socket.client_address(), opened: now, ..ConnectionRecord::default() };
            self.insert_record(id, Some(Box::new(record)));
        }
    }

    /// Stores a connection's details, if it has any.
    pub(in crate::engine) fn insert_record(&mut self, id: ConnId, record: Option<Box<ConnectionRecord>>) {
        let Some(record) = record else { return };
        let slot = id.slot as usize;
        if self.by_slot.len() <= slot {
            self.by_slot.resize_with(slot + 1, || None);
        }
        self.by_slot[slot] = Some(record);
    }

    /// Removes a connection's details.
    pub(in crate::engine) fn take_record(&mut self, id: ConnId) -> Option<Box<ConnectionRecord>> {
        self.by_slot.get_mut(id.slot as usize)?.take()
    }

    pub(super) fn get(&self, id: ConnId) -> Option<&ConnectionRecord> {
        self.by_slot.get(id.slot as usize)?.as_deref()
    }

    fn get_mut(&mut self, id: ConnId) -> Option<&mut ConnectionRecord> {
        self.by_slot.get_mut(id.slot as usize)?.as_deref_mut()
    }

    /// Returns whether the connection's end will be logged.
    pub(in crate::engine) fn will_log_close(&mut self, id: ConnId) -> bool {
        enabled!(target: LOG_TARGET, Level::DEBUG) && self.get_mut(id).is_some()
    }

    pub(in crate::engine) fn record_request(&mut self, id: ConnId, head: &RequestHead<'_>) {
        let Some(details) = self.get_mut(id) else { return };
        let path = Target::parse(head.target).path;
        // A publisher repeats its request line, which then costs no allocation.
        if details.request.split_once(' ') != Some((head.method, path)) {
            details.request = excerpt(&format!("{} {path}", head.method));
        }
    }

    pub(super) fn record_close_reason(&mut self, id: ConnId, reason: &str) {
        if let Some(details) = self.get_mut(id) {
            details.close = excerpt(reason);
        }
    }

    #[inline]
    pub(in crate::engine) fn record_bytes_read(&mut self, id: ConnId, bytes: usize) {
        if !self.by_slot.is_empty() {
            self.add_byte_counts(id, bytes, 0);
        }
    }

    #[inline]
    pub(super) fn record_bytes_written(&mut self, id: ConnId, bytes: usize) {
        if !self.by_slot.is_empty() {
            self.add_byte_counts(id, 0, bytes);
        }
    }

    /// Kept out of line, so that unrecorded reads and writes cost only one comparison.
    #[cold]
    fn add_byte_counts(&mut self, id: ConnId, bytes_in: usize, bytes_out: usize) {
        if let Some(details) = self.get_mut(id) {
            details.bytes_in += bytes_in as u64;
            details.bytes_out += bytes_out as u64;
        }
    }

    pub(super) fn log_error_response(&mut self, core: CoreId, id: ConnId, response: &Response) {
        if let Some(details) = self.get_mut(id) {
            debug!(
                target: LOG_TARGET,
                conn = %ConnName(core, id),
                peer = details.peer.map(display),
                request = details.request.as_str(),
                status = response.status,
                code = extract_error_code(&response.body).as_deref(),
                "request refused"
            );
        }
    }

    /// Logs a closed connection and drops its details.
    pub(in crate::engine) fn log_closed(
        &mut self,
        core: CoreId,
        id: ConnId,
        conn: &Connection,
        ending: Ending,
        who: &ClientIdentity,
    ) {
        let Some(details) = self.take_record(id) else { return };
        debug!(
            target: LOG_TARGET,
            conn = %ConnName(core, id),
            peer = details.peer.map(display),
            kind = conn.kind().word(),
            agent = who.agent.as_deref(),
            request = non_empty(&details.request),
            reason = ending.word(),
            close = non_empty(&details.close),
            bytes_in = details.bytes_in,
            bytes_out = details.bytes_out,
            "connection closed"
        );
    }

    /// Captures the state of a connection that is about to be disconnected, if it will be logged or listed. The
    /// client's identity is added later in the iteration.
    pub(super) fn build_disconnect_record(
        &self,
        id: ConnId,
        conn: &Connection,
        ending: Ending,
        clock: &Clock,
    ) -> Option<DisconnectRecord> {
        let since = |then: Now| Duration::from_millis(clock.now().0.saturating_sub(then.0));
        (self.is_watched || enabled!(target: LOG_TARGET, Level::INFO)).then(|| DisconnectRecord {
            conn: id,
            at: clock.time_of_day(),
            peer: conn.socket.client_address(),
            kind: conn.kind(),
            who: ClientIdentity::default(),
            ending,
            queued_bytes: conn.queue.bytes(),
            lag: since(conn.behind_since),
            quiet: since(conn.progress_at),
        })
    }

    /// Logs a disconnect, and keeps it for the admin API.
    pub(in crate::engine) fn log_disconnect(&mut self, core: CoreId, cut: DisconnectRecord) {
        info!(
            target: LOG_TARGET,
            conn = %ConnName(core, cut.conn),
            peer = cut.peer.map(display),
            kind = cut.kind.word(),
            agent = cut.who.agent.as_deref(),
            filter = cut.who.filter.as_deref(),
            queued_bytes = cut.queued_bytes,
            behind_ms = whole_ms(cut.lag),
            quiet_ms = whole_ms(cut.quiet),
            "{} disconnected",
            cut.ending.word().replace('-', " ")
        );
        if self.is_watched {
            if self.cuts.len() == CUTS_KEPT {
                self.cuts.pop_front();
            }
            self.cuts.push_back(cut);
        }
    }

    /// Returns the recent disconnects, oldest first.
    pub(super) const fn recent_disconnects(&self) -> &VecDeque<DisconnectRecord> {
        &self.cuts
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Extracts the code from an error body: `{"error":"…"}` or `{"error":{"code":"…"}}`.
fn extract_error_code(body: &[u8]) -> Option<String> {
    let document = json::scan(body).ok()?;
    let error = document.root.member("error")?;
    let code = error.string().or_else(|| error.member("code")?.string())?;
    Some(excerpt(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_of_an_error_body_is_logged() {
        let code = |body: &str| extract_error_code(body.as_bytes());
        assert_eq!(code(r#"{"error":"invalid-event","detail":"time: required","line":1}"#).unwrap(), "invalid-event");
        assert_eq!(code(r#"{"error":{"code":"busy","message":"m"}}"#).unwrap(), "busy");
        for other in ["", "{}", r#"{"error":7}"#, "text"] {
            assert_eq!(code(other), None, "{other}");
        }
    }
}
