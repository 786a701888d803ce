//! Writes to one core's event streams, whichever cores own their sessions (protocol §2, §3).
//!
//! A stream waits to be attached, reads pages at the pace of its socket, and is live after the last page. This module
//! handles formatted text and never parses events.
//!
//! Invariants: live text reaches only live streams, in the owner's order. A stream requests a page only when its write
//! queue is empty. A stream that cannot queue live text is disconnected, so nothing is skipped. The owner is notified
//! once of every stream that closes, except at shutdown.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crate::engine::service::{ConnId, CoreId, Ending, Outbox, Pushed, WebSocketClose, Work};
use crate::limits::QueueShare;
use crate::protocol::broadcast_group::BroadcastGroup;
use crate::protocol::conn_map::ConnMap;
use crate::protocol::shares::SESSIONS;
use crate::protocol::transport_binding::sse_response_start;
use crate::wire::http1::chunk::StreamFraming;

use super::mail::{AttachReply, LogPage, LogPosition, MailForOwner, Outbound, SessionRef, StreamOrder};

const CLOSED_PER_ITERATION: usize = 1024;
const SHUTTING_DOWN: &[u8] = b": shutting-down\n\n";

/// Identifies a session across cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct SessionAddress {
    owner: CoreId,
    session: SessionRef,
}

#[derive(Debug)]
struct SessionStream {
    framing: StreamFraming,
    stage: StreamStage,
    /// It has `worker_events=own`, so the owner sends it its own reports separately.
    skips_reports: bool,
}

impl SessionStream {
    /// Returns the index of its group in [`LocalStreams`].
    const fn group_index(&self) -> usize {
        group_index_for_framing(self.framing) + if self.skips_reports { FRAMINGS.len() } else { 0 }
    }
}

#[derive(Debug, Clone, Copy)]
enum StreamStage {
    /// It waits for the owner to attach it.
    Attaching,
    /// It reads pages, and requests this position once its write queue is empty. `None` while a page is in flight.
    Reading(SessionAddress, Option<LogPosition>),
    /// It receives live text, and has this index in its group.
    Live(SessionAddress, u32),
}

/// One session's streams on this core.
#[derive(Debug, Default)]
struct LocalStreams {
    /// The session's name, for the log and the admin API.
    name: Option<Arc<str>>,
    /// The live streams by framing: first those that get all reports, then those that skip them.
    groups: [BroadcastGroup<ConnId>; 2 * FRAMINGS.len()],
    /// The number of streams, live or not.
    streams: usize,
    /// The live streams that must empty their write queues before the owner gets `Taken`.
    undrained: HashSet<ConnId>,
    /// The session has ended, so a stream closes after its last page.
    is_over: bool,
}

/// The event streams of one core.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    streams: ConnMap<SessionStream>,
    by_session: HashMap<SessionAddress, LocalStreams>,
    /// The sessions with live text that is not in the write queues yet.
    unflushed: Vec<SessionAddress>,
    /// The number of streams that wait to be attached.
    attaching: usize,
    /// The sessions that those streams have asked for.
    requested_names: BTreeMap<ConnId, Arc<str>>,
}

impl Streams {
    /// Registers a stream that waits for the owner to attach it to the session `name`.
    pub(crate) fn register_unattached_stream(
        &mut self,
        conn: ConnId,
        framing: StreamFraming,
        name: &Arc<str>,
        skips_reports: bool,
    ) {
        self.streams.insert(conn, SessionStream { framing, stage: StreamStage::Attaching, skips_reports });
        self.requested_names.insert(conn, Arc::clone(name));
        self.attaching += 1;
    }

    /// Returns the name of an attached stream's session.
    pub(super) fn session_name(&self, conn: ConnId) -> Option<&str> {
        let (owner, session) = self.attached_session(conn)?;
        self.by_session.get(&SessionAddress { owner, session })?.name.as_deref()
    }

    /// Starts the response of an attached stream, or detaches the stream if its client has disconnected meanwhile.
    pub(crate) fn attach(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut Outbound,
        owner: CoreId,
        conn: ConnId,
        to: AttachReply,
    ) {
        let AttachReply { session, heartbeat } = to;
        let name = self.requested_names.remove(&conn);
        let address = SessionAddress { owner, session };
        let Some(stream) = self.streams.get_mut(conn) else {
            sent.push_back((owner, MailForOwner::Detach { conn, session }.into()));
            return;
        };
        stream.stage = StreamStage::Reading(address, None);
        self.attaching -= 1;

        let local = self.by_session.entry(address).or_default();
        local.streams += 1;
        local.name = local.name.take().or(name);
        out.open_event_stream(conn, sse_response_start(SESSIONS.group, b": heartbeat\n\n", heartbeat));
    }

    /// Forgets a stream that the owner rejected. Returns whether its client still awaits a response.
    pub(crate) fn remove_rejected_stream(&mut self, conn: ConnId) -> bool {
        self.requested_names.remove(&conn);
        let was_attaching = self.streams.remove(conn).is_some();
        self.attaching -= usize::from(was_attaching);
        was_attaching
    }

    /// Writes a page to a stream, which becomes live after the last one.
    pub(crate) fn write_page(&mut self, out: &mut dyn Outbox, conn: ConnId, page: LogPage) {
        let Some(stream) = self.streams.get_mut(conn) else { return };
        let StreamStage::Reading(address, _) = stream.stage else { return };
        let framing = stream.framing;
        let group = stream.group_index();

        if !page.text.is_empty() {
            let mut framed = Vec::with_capacity(page.text.len() + 16);
            framing.encode(&mut framed, &page.text);
            // This may exceed the queue's limit, but only by one page.
            out.push_always(conn, &framed, 0);
        }

        if page.next.is_some() {
            stream.stage = StreamStage::Reading(address, page.next);
            out.notify_drained(conn);
            return;
        }
        if self.by_session.get(&address).is_some_and(|local| local.is_over) {
            out.end_event_stream(conn, b"");
            return;
        }

        self.flush_session_sse_text(out, address);
        let Some(local) = self.by_session.get_mut(&address) else { return };
        let place = local.groups[group].join(conn, conn);
        if let Some(stream) = self.streams.get_mut(conn) {
            stream.stage = StreamStage::Live(address, place);
        }
    }

    /// Handles an emptied write queue: requests the next page, or confirms paced live text.
    pub(crate) fn on_drained(&mut self, sent: &mut Outbound, conn: ConnId) {
        match self.streams.get_mut(conn).map(|stream| &mut stream.stage) {
            Some(StreamStage::Reading(address, next)) => {
                if let Some(from) = next.take() {
                    sent.push_back((
                        address.owner,
                        MailForOwner::ReadOn { conn, session: address.session, from }.into(),
                    ));
                }
            }
            Some(StreamStage::Live(address, _)) => {
                let address = *address;
                self.mark_stream_drained(sent, address, conn);
            }
            Some(StreamStage::Attaching) | None => {}
        }
    }

    /// Sends the owner `Taken` once all live streams of a session have emptied their write queues.
    pub(crate) fn confirm_when_drained(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut Outbound,
        owner: CoreId,
        session: SessionRef,
    ) {
        let address = SessionAddress { owner, session };
        self.flush_session_sse_text(out, address);
        let local = self.by_session.get_mut(&address);
        let Some(local) = local.filter(|local| local.groups.iter().any(|group| !group.members().is_empty())) else {
            return sent.push_back((owner, MailForOwner::Taken { session }.into()));
        };
        for member in local.groups.iter().flat_map(BroadcastGroup::members) {
            local.undrained.insert(member.conn);
            out.notify_drained(member.conn);
        }
    }

    /// Stops waiting for one stream, and sends `Taken` if it was the last.
    fn mark_stream_drained(
        &mut self,
        sent: &mut Outbound,
        SessionAddress { owner, session }: SessionAddress,
        conn: ConnId,
    ) {
        let Some(local) = self.by_session.get_mut(&SessionAddress { owner, session }) else { return };
        if local.undrained.remove(&conn) && local.undrained.is_empty() {
            sent.push_back((owner, MailForOwner::Taken { session }.into()));
        }
    }

    /// Frames live text for a session's live streams, except those that skip it if it `is_report`. Returns their
    /// number.
    pub(crate) fn frame_sse_text_for_live_streams(
        &mut self,
        out: &mut dyn Outbox,
        owner: CoreId,
        session: SessionRef,
        text: &[u8],
        is_report: bool,
    ) -> usize {
        let address = SessionAddress { owner, session };
        let Some(local) = self.by_session.get_mut(&address) else { return 0 };

        let groups = if is_report { FRAMINGS.len() } else { local.groups.len() };
        let mut listeners = 0;
        for (index, group) in local.groups[..groups].iter_mut().enumerate() {
            if group.members().is_empty() {
                continue;
            }

            let framing = FRAMINGS[index % FRAMINGS.len()];
            let mut framed = Vec::with_capacity(text.len() + 16);
            framing.encode(&mut framed, text);
            let run = out.write_run(SESSIONS.buffer(group_index_for_framing(framing)), &framed);
            if group.is_flushed() {
                self.unflushed.push(address);
            }
            group.add_frame(run, QueueShare::Whole);
            listeners += group.members().len();
        }

        listeners
    }

    pub(super) fn first_live_stream(&self, owner: CoreId, session: SessionRef) -> Option<ConnId> {
        let local = self.by_session.get(&SessionAddress { owner, session })?;
        local.groups.iter().find_map(|group| group.members().first()).map(|member| member.conn)
    }

    /// Changes the heartbeat interval of a session's streams. Returns how many streams it examined.
    pub(crate) fn set_heartbeat(
        &self,
        out: &mut dyn Outbox,
        owner: CoreId,
        session: SessionRef,
        interval: Duration,
    ) -> usize {
        let mut examined = 0;
        for (conn, stream) in self.streams.iter() {
            examined += 1;
            match stream.stage {
                StreamStage::Reading(address, _) | StreamStage::Live(address, _)
                    if address == (SessionAddress { owner, session }) =>
                {
                    out.set_heartbeat(conn, interval);
                }
                _ => {}
            }
        }
        examined
    }

    /// Closes an ended session's live streams after their queued text.
    pub(crate) fn end(&mut self, out: &mut dyn Outbox, owner: CoreId, session: SessionRef) {
        let address = SessionAddress { owner, session };
        self.flush_session_sse_text(out, address);
        let Some(local) = self.by_session.get_mut(&address) else { return };
        local.is_over = true;
        for member in local.groups.iter().flat_map(BroadcastGroup::members) {
            out.end_event_stream(member.conn, b"");
        }
    }

    /// Makes a session's live streams read pages again, each as soon as its socket has drained.
    pub(crate) fn pause(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut Outbound,
        owner: CoreId,
        session: SessionRef,
        from: LogPosition,
    ) {
        let address = SessionAddress { owner, session };
        self.flush_session_sse_text(out, address);
        let Some(local) = self.by_session.get_mut(&address) else { return };
        let groups = std::mem::take(&mut local.groups);
        for conn in groups.iter().flat_map(BroadcastGroup::members).map(|member| member.conn) {
            self.mark_stream_drained(sent, address, conn);
            if let Some(stream) = self.streams.get_mut(conn) {
                stream.stage = StreamStage::Reading(address, Some(from));
                out.notify_drained(conn);
            }
        }
    }

    /// Carries out an instruction for one stream, unless the stream has gone.
    pub(crate) fn apply_owner_instruction(
        &mut self,
        out: &mut dyn Outbox,
        sent: &mut Outbound,
        conn: ConnId,
        order: StreamOrder,
    ) {
        if self.streams.get(conn).is_none() {
            return;
        }

        match order {
            StreamOrder::Send(text) => {
                let Some(framed) = self.frame_after_live_text(out, conn, &text) else { return };
                // The owner limits how much of this is queued (`owner/session_table/pacing.rs`).
                out.push_always(conn, &framed, 0);
            }
            StreamOrder::End => {
                out.tolerate_stalls(conn, false);
                self.remove(out, sent, conn);
                out.end_event_stream(conn, b"");
            }
            StreamOrder::TolerateStalls(tolerate) => out.tolerate_stalls(conn, tolerate),
        }
    }

    /// Queues a worker's own report within the write queue's limit, like the text for all live streams.
    pub(super) fn write_own_report(&mut self, out: &mut dyn Outbox, conn: ConnId, text: &[u8]) {
        let Some(framed) = self.frame_after_live_text(out, conn, text) else { return };
        if out.push(conn, &framed, 0) == Pushed::Full {
            disconnect_slow_stream(out, conn);
        }
    }

    /// Frames `text` for one stream if it is live, and flushes the session's text that must precede it.
    fn frame_after_live_text(&mut self, out: &mut dyn Outbox, conn: ConnId, text: &[u8]) -> Option<Vec<u8>> {
        let SessionStream { framing, stage: StreamStage::Live(address, _), .. } = *self.streams.get(conn)? else {
            return None;
        };
        self.flush_session_sse_text(out, address);

        let mut framed = Vec::with_capacity(text.len() + 16);
        framing.encode(&mut framed, text);
        Some(framed)
    }

    /// Moves this iteration's live text to the streams' write queues.
    pub(crate) fn flush_sse_text_of_all_sessions(&mut self, out: &mut dyn Outbox) {
        // Each subscriber has a session of its own, so a broadcast arrives here as text for many sessions at once.
        let audience = self.unflushed.len();
        while let Some(address) = self.unflushed.pop() {
            self.flush_sse_text_with_session_count(out, address, audience);
        }
    }

    fn flush_session_sse_text(&mut self, out: &mut dyn Outbox, address: SessionAddress) {
        self.flush_sse_text_with_session_count(out, address, 1);
    }

    /// Queues the live text of a session that is one of `audience` with new text.
    fn flush_sse_text_with_session_count(&mut self, out: &mut dyn Outbox, address: SessionAddress, audience: usize) {
        let Some(local) = self.by_session.get_mut(&address) else { return };
        for group in local.groups.iter_mut().filter(|group| !group.is_flushed()) {
            group.set_consumer_count(audience);
            let settled = group.flush(out);
            group.recycle_frame_vector(settled.pieces);
            for behind in settled.behind {
                disconnect_slow_stream(out, behind.member.conn);
            }
        }
    }

    /// Removes a stream, and notifies the owner if it was attached.
    pub(crate) fn remove(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, conn: ConnId) {
        let Some(stream) = self.streams.remove(conn) else { return };
        let address = match stream.stage {
            StreamStage::Attaching => {
                self.attaching -= 1;
                return;
            }
            StreamStage::Reading(address, _) => address,
            StreamStage::Live(address, place) => {
                self.flush_session_sse_text(out, address);
                self.remove_from_group(address, stream.group_index(), place);
                self.mark_stream_drained(sent, address, conn);
                address
            }
        };
        sent.push_back((address.owner, MailForOwner::Detach { conn, session: address.session }.into()));
        if let Some(local) = self.by_session.get_mut(&address) {
            local.streams -= 1;
            if local.streams == 0 {
                self.by_session.remove(&address);
            }
        }
    }

    fn remove_from_group(&mut self, address: SessionAddress, group: usize, place: u32) {
        let Some(local) = self.by_session.get_mut(&address) else { return };
        let moved = local.groups[group].leave(place);
        if let Some(stream) = moved.and_then(|conn| self.streams.get_mut(conn)) {
            stream.stage = StreamStage::Live(address, place);
        }
    }

    /// Returns an attached stream's session and the core that owns it.
    pub(super) fn attached_session(&self, conn: ConnId) -> Option<(CoreId, SessionRef)> {
        match self.streams.get(conn)?.stage {
            StreamStage::Reading(address, _) | StreamStage::Live(address, _) => Some((address.owner, address.session)),
            StreamStage::Attaching => None,
        }
    }

    /// Returns whether any stream waits to be attached.
    #[must_use]
    pub(crate) fn has_pending_attach(&self) -> bool {
        self.attaching > 0
    }

    /// Returns whether no stream or related state remains.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.by_session.is_empty() && self.unflushed.is_empty() && self.attaching == 0
    }

    /// Closes all open streams without notifying their owners. Returns the streams that still wait to be attached.
    pub(super) fn close_all_without_notifying_owners(&mut self, out: &mut dyn Outbox) -> Vec<ConnId> {
        self.flush_sse_text_of_all_sessions(out);
        let mut attaching = Vec::new();
        for (conn, stream) in std::mem::take(self).streams.iter() {
            match stream.stage {
                StreamStage::Attaching => attaching.push(conn),
                StreamStage::Reading(..) | StreamStage::Live(..) => out.end_event_stream(conn, SHUTTING_DOWN),
            }
        }
        attaching
    }

    /// Closes a batch of streams with a `shutting-down` comment.
    pub(crate) fn close_for_shutdown(&mut self, out: &mut dyn Outbox) -> Work {
        let some: Vec<ConnId> = self.streams.iter().map(|(conn, _)| conn).take(CLOSED_PER_ITERATION).collect();
        for conn in some {
            out.end_event_stream(conn, SHUTTING_DOWN);
            self.streams.remove(conn);
        }
        if self.streams.is_empty() { Work::Idle } else { Work::Left }
    }
}

const FRAMINGS: [StreamFraming; 2] = [StreamFraming::Chunked, StreamFraming::UntilClose];

const fn group_index_for_framing(framing: StreamFraming) -> usize {
    match framing {
        StreamFraming::Chunked => 0,
        StreamFraming::UntilClose => 1,
    }
}

/// Disconnects a stream whose write queue is full. Its client can resume with `Last-Event-ID`.
pub(crate) fn disconnect_slow_stream(out: &mut dyn Outbox, conn: ConnId) {
    // An event stream has no close code.
    out.disconnect(conn, b"", WebSocketClose { code: 0, reason: "" }, Ending::SlowConsumer);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::limits::Limits;
    use crate::protocol::simulation::outbox::SimOutbox;

    /// Returns how many streams a report and then another event visit, if one stream gets all reports and `skipping`
    /// streams do not.
    fn visited_streams(skipping: u32) -> [usize; 2] {
        let owner = CoreId(0);
        let session = SessionRef { slot: 0, generation: 0 };
        let mut out = SimOutbox::<crate::sessions::mail::SessionMail>::new(
            owner,
            Limits::default(),
            Arc::new([AtomicUsize::new(0)]),
        );
        let mut streams = Streams::default();
        for slot in 0..=skipping {
            let conn = ConnId { slot, generation: 0 };
            streams.register_unattached_stream(conn, FRAMINGS[slot as usize % FRAMINGS.len()], &"s".into(), slot > 0);

            let reply = AttachReply { session, heartbeat: Duration::from_secs(1) };
            streams.attach(&mut out, &mut Outbound::new(), owner, conn, reply);
            streams.write_page(&mut out, conn, LogPage::default());
        }

        [true, false]
            .map(|is_report| streams.frame_sse_text_for_live_streams(&mut out, owner, session, b"text", is_report))
    }

    #[test]
    fn a_report_visits_no_stream_that_skips_it() {
        assert_eq!([100, 1000].map(visited_streams), [[1, 101], [1, 1001]]);
    }
}
