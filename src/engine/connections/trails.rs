//! What the log and who watches the process are told of connections: where each came from, what it asked for, how much
//! it moved, why it ended.
//!
//! A trail is kept of connections that are accepted while `debug` is logged, or where the process is watched and
//! somebody may ask for it; beside them, so that nothing of this costs a connection memory or a core time as long as
//! nobody wants to know. The address has to be asked for at the beginning: once a connection is closed, or reset, the
//! system does not know it any more.
//!
//! Never in a line: fields, queries and bodies, for these hold tokens and payloads.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tracing::{Level, debug, enabled, info};

use crate::base::excerpt::excerpt;
use crate::base::time::{Now, whole_ms};
use crate::engine::clock::Clock;
use crate::engine::connection::Connection;
use crate::engine::service::{ConnId, ConnName, CoreId, CutConnection, Ending, Response, Who};
use crate::engine::socket::Socket;
use crate::wire::http1::RequestHead;
use crate::wire::json;
use crate::wire::url::Target;

/// The trails of a core's connections, by slot; none while nobody is to be told.
#[derive(Debug)]
pub(in crate::engine) struct Trails {
    by_slot: Vec<Option<Box<Trail>>>,
    cuts: VecDeque<CutConnection>,
    is_watched: bool,
}

/// Connections that were cut, of which is told later.
const CUTS_KEPT: usize = 256;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Trail {
    pub(super) peer: Option<SocketAddr>,
    pub(super) opened: Now,
    /// Method and path of the last request.
    pub(super) request: String,
    /// The reason in our close frame.
    close: String,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
}

impl Trails {
    /// Of no connection yet; of all, if the process is watched.
    pub(in crate::engine) const fn new(is_watched: bool) -> Self {
        Self { by_slot: Vec::new(), cuts: VecDeque::new(), is_watched }
    }

    /// A connection was accepted.
    pub(in crate::engine) fn begin(&mut self, id: ConnId, socket: &Socket, now: Now) {
        if !self.is_watched && !enabled!(Level::DEBUG) {
            return;
        }
        let slot = id.slot as usize;
        if self.by_slot.len() <= slot {
            self.by_slot.resize_with(slot + 1, || None);
        }
        if let Some(place) = self.by_slot.get_mut(slot) {
            *place = Some(Box::new(Trail { peer: socket.peer(), opened: now, ..Trail::default() }));
        }
    }

    /// What there is of a connection.
    pub(super) fn get(&self, id: ConnId) -> Option<&Trail> {
        self.by_slot.get(id.slot as usize)?.as_deref()
    }

    fn of(&mut self, id: ConnId) -> Option<&mut Trail> {
        self.by_slot.get_mut(id.slot as usize)?.as_deref_mut()
    }

    /// Whether its end will be told.
    pub(in crate::engine) fn has(&mut self, id: ConnId) -> bool {
        enabled!(Level::DEBUG) && self.of(id).is_some()
    }

    /// A request has come.
    pub(in crate::engine) fn note_request(&mut self, id: ConnId, head: &RequestHead<'_>) {
        if let Some(trail) = self.of(id) {
            trail.request = excerpt(&format!("{} {}", head.method, Target::parse(head.target).path));
        }
    }

    /// A WebSocket is told why it is closed.
    pub(super) fn note_close(&mut self, id: ConnId, reason: &str) {
        if let Some(trail) = self.of(id) {
            trail.close = excerpt(reason);
        }
    }

    /// So many bytes were read.
    #[inline]
    pub(in crate::engine) fn note_read(&mut self, id: ConnId, bytes: usize) {
        if !self.by_slot.is_empty() {
            self.count(id, bytes, 0);
        }
    }

    /// So many bytes were written.
    #[inline]
    pub(super) fn note_written(&mut self, id: ConnId, bytes: usize) {
        if !self.by_slot.is_empty() {
            self.count(id, 0, bytes);
        }
    }

    /// Apart, so that reads and writes that nobody is told of pay for one comparison and no more.
    #[cold]
    fn count(&mut self, id: ConnId, bytes_in: usize, bytes_out: usize) {
        if let Some(trail) = self.of(id) {
            trail.bytes_in += bytes_in as u64;
            trail.bytes_out += bytes_out as u64;
        }
    }

    /// A request was refused.
    pub(super) fn tell_refusal(&mut self, core: CoreId, id: ConnId, response: &Response) {
        if let Some(trail) = self.of(id) {
            debug!(
                conn = %ConnName(core, id),
                peer = trail.peer.map(display),
                request = trail.request.as_str(),
                status = response.status,
                code = code_of(&response.body).as_deref(),
                "request refused"
            );
        }
    }

    /// A connection is over.
    pub(in crate::engine) fn end(&mut self, core: CoreId, id: ConnId, conn: &Connection, ending: Ending, who: &Who) {
        let Some(trail) = self.by_slot.get_mut(id.slot as usize).and_then(Option::take) else { return };
        debug!(
            conn = %ConnName(core, id),
            peer = trail.peer.map(display),
            kind = conn.kind().word(),
            agent = who.agent.as_deref(),
            request = some(&trail.request),
            reason = ending.word(),
            close = some(&trail.close),
            bytes_in = trail.bytes_in,
            bytes_out = trail.bytes_out,
            "connection closed"
        );
    }

    /// How it stands with a connection that is about to be cut; nothing if nobody is to be told. Its service says who
    /// it is, later in the turn.
    pub(super) fn cut(&self, id: ConnId, conn: &Connection, ending: Ending, clock: &Clock) -> Option<CutConnection> {
        let since = |then: Now| Duration::from_millis(clock.now().0.saturating_sub(then.0));
        (self.is_watched || enabled!(Level::INFO)).then(|| CutConnection {
            conn: id,
            at: clock.time_of_day(),
            peer: conn.socket.peer(),
            kind: conn.kind(),
            who: Who::default(),
            ending,
            queued_bytes: conn.queue.bytes(),
            lag: since(conn.behind_since),
            quiet: since(conn.progress_at),
        })
    }

    /// One line: who was cut, how far behind, since when. Where the process is watched it is kept.
    pub(in crate::engine) fn tell_cut(&mut self, core: CoreId, cut: CutConnection) {
        info!(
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

    /// The last of them, the newest at the end.
    pub(super) const fn cuts(&self) -> &VecDeque<CutConnection> {
        &self.cuts
    }
}

fn some(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// The code in a refusal, whichever protocol's: `{"error":"…"}`, or `{"error":{"code":"…"}}`. Nothing else of a body is
/// told.
fn code_of(body: &[u8]) -> Option<String> {
    let document = json::scan(body).ok()?;
    let error = document.root.member("error")?;
    let code = error.string().or_else(|| error.member("code")?.string())?;
    Some(excerpt(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_refusal_only_the_code_is_told() {
        let code = |body: &str| code_of(body.as_bytes());
        assert_eq!(code(r#"{"error":"invalid-event","detail":"time: required","line":1}"#).unwrap(), "invalid-event");
        assert_eq!(code(r#"{"error":{"code":"busy","message":"m"}}"#).unwrap(), "busy");
        for other in ["", "{}", r#"{"error":7}"#, "text"] {
            assert_eq!(code(other), None, "{other}");
        }
    }
}
