//! Records connection details for the log and the admin API: peer address, last request, byte counts and close reason.
//!
//! Details are recorded only for connections accepted while debug logging or the admin API is on. They are stored
//! outside `Connection`, so that they cost nothing otherwise. The peer's address is read at accept time, because the
//! kernel forgets it after a reset.
//!
//! Headers, query strings and bodies are never logged, because they contain tokens and payloads. The exception is
//! the address that a trusted proxy forwards.
//!
//! A PROXY protocol header replaces the peer's address and port. In the admin API, a connection has a `principal` only
//! after a valid scoped token or JWT, or an anonymous read. Its `agent` is the name in a WebSocket's hello, or a
//! device's id and account.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tracing::{Level, debug, enabled};

use crate::base::excerpt::excerpt;
use crate::base::time::{Deadline, Now};
use crate::engine::connection::Connection;
use crate::engine::connections::forwarded_addresses::ForwardedAddresses;
use crate::engine::connections::principals::ConnectionPrincipals;
use crate::engine::service::{ClientIdentity, ClientReport, ConnId, ConnName, CoreId, Ending, Response};
use crate::engine::socket::Socket;
use crate::ops::principals::PrincipalUsage;
use crate::ops::trusted_proxies::TrustedProxies;
use crate::wire::http1::RequestHead;
use crate::wire::json;
use crate::wire::url::Target;

/// The name that the log and the admin API show as the principal of the subscription behind `/tail`.
const ADMIN_TAIL_PRINCIPAL: &str = "admin:tail";

/// The details of a core's connections.
#[derive(Debug)]
pub(in crate::engine) struct ConnectionLog {
    by_slot: Vec<Option<Box<ConnectionRecord>>>,
    forwarded: ForwardedAddresses,
    principals: ConnectionPrincipals,
    /// Whether any connection has had details or a principal. Until then, a write costs only a test of this field.
    counts_writes: bool,
    /// The rate-limited client that closed last. The service logs its unpublished event after the connection is gone.
    closed_while_throttled: Option<(ConnId, ClientReport)>,
    proxies: Option<TrustedProxies>,
    is_watched: bool,
}

/// The details of a connection that is on its way to another core.
#[derive(Debug)]
pub(in crate::engine) struct MovedRecord {
    record: Option<Box<ConnectionRecord>>,
    forwarded: Option<IpAddr>,
    principal: Option<Arc<PrincipalUsage>>,
}

// With the admin API, each idle consumer has a record.
const _: () = assert!(size_of::<ConnectionRecord>() <= 96);

#[derive(Debug, Default)]
pub(in crate::engine) struct ConnectionRecord {
    pub(super) peer: Option<SocketAddr>,
    pub(super) opened: Now,
    /// Method and path of the last request.
    pub(super) request: Box<str>,
    /// The reason in our close frame.
    close: Box<str>,
    /// Whether a proxy has forwarded requests of several clients.
    is_shared: bool,
    /// Whether this is the subscription behind the admin listener's `/tail`.
    is_admin_tail: bool,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
}

impl ConnectionLog {
    /// With `is_watched`, details are recorded at any log level.
    pub(in crate::engine) fn new(is_watched: bool, proxies: Option<TrustedProxies>) -> Self {
        Self {
            by_slot: Vec::new(),
            forwarded: ForwardedAddresses::default(),
            principals: ConnectionPrincipals::default(),
            counts_writes: false,
            closed_while_throttled: None,
            proxies,
            is_watched,
        }
    }

    /// Starts recording a new connection, if details are wanted.
    pub(in crate::engine) fn start_record(&mut self, id: ConnId, socket: &Socket, now: Now) {
        if self.is_watched || enabled!(Level::DEBUG) {
            let record = ConnectionRecord { peer: socket.client_address(), opened: now, ..ConnectionRecord::default() };
            self.insert_record(id, Some(Box::new(record)));
        }
    }

    /// Stores a connection's details, if it has any.
    fn insert_record(&mut self, id: ConnId, record: Option<Box<ConnectionRecord>>) {
        let Some(record) = record else { return };
        let slot = id.slot as usize;
        if self.by_slot.len() <= slot {
            self.by_slot.resize_with(slot + 1, || None);
        }
        self.by_slot[slot] = Some(record);
        self.counts_writes = true;
    }

    pub(in crate::engine) fn take_for_move(&mut self, id: ConnId) -> MovedRecord {
        MovedRecord {
            record: self.take_record(id),
            forwarded: self.forwarded.take(id),
            principal: self.principals.take(id),
        }
    }

    pub(in crate::engine) fn insert_after_move(&mut self, id: ConnId, moved: MovedRecord) {
        self.insert_record(id, moved.record);
        self.forwarded.insert(id, moved.forwarded);
        if let Some(usage) = &moved.principal {
            self.record_principal(id, usage);
        }
    }

    /// Removes a connection's details.
    fn take_record(&mut self, id: ConnId) -> Option<Box<ConnectionRecord>> {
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
        enabled!(Level::DEBUG) && self.get_mut(id).is_some()
    }

    /// Returns the sender of a connection's latest request, without its dropped events.
    pub(super) fn client_report(&self, id: ConnId, socket: &Socket) -> ClientReport {
        let details = self.get(id);
        let peer = || details.map_or_else(|| socket.client_address(), |details| details.peer);
        let tail_name = || details.filter(|details| details.is_admin_tail).map(|_| ADMIN_TAIL_PRINCIPAL.into());

        ClientReport {
            address: self.forwarded.get(id).or_else(|| Some(peer()?.ip().to_canonical())),
            principal: self.principals.get(id).map(|usage| usage.name().into()).or_else(tail_name),
            shares_connection: details.is_some_and(|details| details.is_shared),
            dropped: 0,
        }
    }

    pub(super) fn closed_client_report(&self, id: ConnId) -> Option<&ClientReport> {
        self.closed_while_throttled.as_ref().filter(|(closed, _)| *closed == id).map(|(_, client)| client)
    }

    pub(super) fn record_principal(&mut self, id: ConnId, usage: &Arc<PrincipalUsage>) {
        self.principals.insert(id, Arc::clone(usage));
        self.counts_writes = true;
    }

    /// Adds the bytes sent to their principals' usage if that is due. Returns when to call this again, if any are left.
    #[inline]
    pub(super) fn report_sent_bytes_if_due(&mut self, now: Now) -> Option<Deadline> {
        self.principals.report_if_due(now)
    }

    pub(super) fn forget_sender(&mut self, id: ConnId) {
        self.forwarded.take(id);
        self.principals.take(id);
    }

    /// Replaces the previous request's sender with the client that a trusted proxy names, if any.
    #[inline(never)]
    fn record_forwarded_client(&mut self, id: ConnId, socket: &Socket, head: &RequestHead<'_>) {
        let Some(proxies) = &self.proxies else { return };
        let previous = self.forwarded.take(id);
        self.principals.take(id);

        // Only a trusted peer has a previous address, which saves a system call for each further request.
        let forwarded = proxies
            .forwarded_client(head.fields_named("x-forwarded-for"))
            .filter(|_| previous.is_some() || socket.is_trusted_proxy(proxies));
        self.forwarded.insert(id, forwarded);

        if let Some(details) = self.get_mut(id) {
            details.is_shared |= forwarded != previous && !details.request.is_empty();
        }
    }

    pub(super) fn record_request(&mut self, id: ConnId, socket: &Socket, head: &RequestHead<'_>) {
        if self.proxies.is_some() {
            self.record_forwarded_client(id, socket, head);
        } else {
            self.forget_sender(id);
        }

        let Some(details) = self.get_mut(id) else { return };
        let path = without_parameters(Target::parse(head.target).path);
        // A publisher repeats its request line, which then costs no allocation.
        if details.request.split_once(' ') != Some((head.method, path)) {
            details.request = excerpt(&format!("{} {path}", head.method)).into();
        }
    }

    pub(super) fn record_admin_tail(&mut self, id: ConnId) {
        if let Some(details) = self.get_mut(id) {
            details.is_admin_tail = true;
        }
    }

    pub(super) fn record_close_reason(&mut self, id: ConnId, reason: &str) {
        if let Some(details) = self.get_mut(id) {
            details.close = excerpt(reason).into();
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
        if self.counts_writes {
            self.add_byte_counts(id, 0, bytes);
        }
    }

    /// Kept out of line, so that unrecorded reads and writes cost only one comparison.
    #[cold]
    fn add_byte_counts(&mut self, id: ConnId, bytes_in: usize, bytes_out: usize) {
        self.principals.count_sent_bytes(id, bytes_out);
        if let Some(details) = self.get_mut(id) {
            details.bytes_in += bytes_in as u64;
            details.bytes_out += bytes_out as u64;
        }
    }

    pub(super) fn log_error_response(&self, core: CoreId, id: ConnId, socket: &Socket, response: &Response) {
        if let Some(details) = self.get(id) {
            let client = self.client_report(id, socket);
            debug!(
                conn = %ConnName(core, id),
                peer = details.peer.map(display),
                request = &*details.request,
                status = response.status,
                code = extract_error_code(&response.body).as_deref(),
                client = client.address_for_log(),
                principal = client.principal.as_deref(),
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
        identity: &ClientIdentity,
    ) {
        if conn.flags.throttled {
            self.closed_while_throttled = Some((id, self.client_report(id, &conn.socket)));
        }

        let client = self.will_log_close(id).then(|| self.client_report(id, &conn.socket));
        self.forget_sender(id);
        let (Some(details), Some(client)) = (self.take_record(id), client) else { return };

        debug!(
            conn = %ConnName(core, id),
            peer = details.peer.map(display),
            kind = conn.kind().word(),
            agent = identity.agent.as_deref(),
            request = non_empty(&details.request),
            reason = ending.word(),
            close = non_empty(&details.close),
            bytes_in = details.bytes_in,
            bytes_out = details.bytes_out,
            client = client.address_for_log(),
            principal = client.principal.as_deref(),
            "connection closed"
        );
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

/// Ends a path where parameters may begin. A mistyped `/stream&access_token=…` has no query to remove.
fn without_parameters(path: &str) -> &str {
    path.bytes().position(|byte| matches!(byte, b'&' | b';' | b'=' | b'#' | b'%')).map_or(path, |at| &path[..=at])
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
