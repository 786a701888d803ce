//! The event streams of one core, whichever core owns the session that they watch (contract §2, §3).
//!
//! A stream waits to be attached, reads pages at the pace of its socket, and is live behind the last one. It knows
//! messages and places, and no envelope.
//!
//! Invariants: live text of a session reaches its live streams only, in the order of the owner's mail; a stream is
//! given a page only when its socket has taken the one before; who has no room for live text is ended, nothing is left
//! out; the owner is told of every end, once.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::engine::service::{ConnId, CoreId, Ending, Outbox, WebSocketClose, Work};
use crate::limits::Room;
use crate::protocol::binding::event_stream;
use crate::protocol::by_conn::ByConn;
use crate::protocol::run_group::RunGroup;
use crate::protocol::shares::SESSIONS;
use crate::wire::http1::chunk::StreamFraming;

use super::mail::{Attached, LogPage, LogPlace, Outbound, SessionMail, SessionRef, StreamOrder};

/// Streams told in one turn that the process ends.
const GOODBYES_PER_TURN: usize = 1024;

/// A session, from any core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Watched {
    owner: CoreId,
    session: SessionRef,
}

/// A connection that asked for a session's stream.
#[derive(Debug)]
struct SessionStream {
    framing: StreamFraming,
    stage: StreamStage,
}

#[derive(Debug, Clone, Copy)]
enum StreamStage {
    /// The owner has been asked.
    Asking,
    /// It reads pages: on from there, once its socket has drained. None while a page is on its way.
    Reading(Watched, Option<LogPlace>),
    /// It gets what is new, from that place in its group.
    Live(Watched, u32),
}

/// The live streams of one session, by their framing.
#[derive(Debug, Default)]
struct Audience {
    groups: [RunGroup<ConnId>; 2],
    /// Streams of this core that watch it, live or not.
    streams: usize,
    /// Live streams that have not taken what the owner waits for.
    untaken: HashSet<ConnId>,
    /// The session is over: who reads on ends behind its last page.
    is_over: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Streams {
    streams: ByConn<SessionStream>,
    audiences: HashMap<Watched, Audience>,
    /// Those with text that has not been pushed yet.
    fresh: Vec<Watched>,
    /// Streams that wait to be attached.
    asking: usize,
}

impl Streams {
    /// A connection has asked for a stream; the owner of its session will answer.
    pub fn ask(&mut self, conn: ConnId, framing: StreamFraming) {
        self.streams.insert(conn, SessionStream { framing, stage: StreamStage::Asking });
        self.asking += 1;
    }

    /// The owner has attached the stream. Who has left meanwhile is detached again.
    pub fn attach(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, owner: CoreId, conn: ConnId, to: Attached) {
        let Attached { session, heartbeat } = to;
        let watched = Watched { owner, session };
        let Some(stream) = self.streams.get_mut(conn) else {
            sent.push_back((owner, SessionMail::Detach { conn, session }));
            return;
        };
        stream.stage = StreamStage::Reading(watched, None);
        self.asking -= 1;
        self.audiences.entry(watched).or_default().streams += 1;
        out.open_event_stream(conn, event_stream(SESSIONS.group, b": heartbeat\n\n", heartbeat));
    }

    /// The owner does not attach the stream, which is answered by who knows why.
    pub fn refuse(&mut self, conn: ConnId) -> bool {
        let was_asking = self.streams.remove(conn).is_some();
        self.asking -= usize::from(was_asking);
        was_asking
    }

    /// A page has come.
    pub fn read(&mut self, out: &mut dyn Outbox, conn: ConnId, page: LogPage) {
        let Some(stream) = self.streams.get_mut(conn) else { return };
        let StreamStage::Reading(watched, _) = stream.stage else { return };
        let framing = stream.framing;
        if !page.text.is_empty() {
            let mut framed = Vec::with_capacity(page.text.len() + 16);
            framing.encode(&mut framed, &page.text);
            // One page at a time is all that is queued so.
            out.push_always(conn, &framed, 0);
        }
        if page.next.is_some() {
            stream.stage = StreamStage::Reading(watched, page.next);
            out.notify_drained(conn);
            return;
        }
        if self.audiences.get(&watched).is_some_and(|audience| audience.is_over) {
            out.end_event_stream(conn, b"");
            return;
        }
        self.settle(out, watched);
        let Some(audience) = self.audiences.get_mut(&watched) else { return };
        let place = audience.groups[index(framing)].join(conn, conn);
        if let Some(stream) = self.streams.get_mut(conn) {
            stream.stage = StreamStage::Live(watched, place);
        }
    }

    /// The socket has taken everything: a page, behind which the next is asked for, or what the owner waits for.
    pub fn on_drained(&mut self, sent: &mut Outbound, conn: ConnId) {
        match self.streams.get_mut(conn).map(|stream| &mut stream.stage) {
            Some(StreamStage::Reading(watched, next)) => {
                if let Some(from) = next.take() {
                    sent.push_back((watched.owner, SessionMail::ReadOn { conn, session: watched.session, from }));
                }
            }
            Some(StreamStage::Live(watched, _)) => {
                let watched = *watched;
                self.take(sent, watched, conn);
            }
            Some(StreamStage::Asking) | None => {}
        }
    }

    /// The owner waits until every live stream of a session has taken what it was given up to now.
    pub fn pace(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, owner: CoreId, session: SessionRef) {
        let watched = Watched { owner, session };
        self.settle(out, watched);
        let audience = self.audiences.get_mut(&watched);
        let Some(audience) =
            audience.filter(|audience| audience.groups.iter().any(|group| !group.members().is_empty()))
        else {
            return sent.push_back((owner, SessionMail::Taken { session }));
        };
        for member in audience.groups.iter().flat_map(RunGroup::members) {
            audience.untaken.insert(member.conn);
            out.notify_drained(member.conn);
        }
    }

    /// A stream has taken what the owner waits for, or will not.
    fn take(&mut self, sent: &mut Outbound, Watched { owner, session }: Watched, conn: ConnId) {
        let Some(audience) = self.audiences.get_mut(&Watched { owner, session }) else { return };
        if audience.untaken.remove(&conn) && audience.untaken.is_empty() {
            sent.push_back((owner, SessionMail::Taken { session }));
        }
    }

    /// What is new in a session. Answers for how many streams it was framed.
    pub fn hear(&mut self, out: &mut dyn Outbox, owner: CoreId, session: SessionRef, text: &[u8]) -> usize {
        let watched = Watched { owner, session };
        let Some(audience) = self.audiences.get_mut(&watched) else { return 0 };
        let mut listeners = 0;
        for (framing, group) in FRAMINGS.into_iter().zip(&mut audience.groups) {
            if group.members().is_empty() {
                continue;
            }
            let mut framed = Vec::with_capacity(text.len() + 16);
            framing.encode(&mut framed, text);
            let run = out.write_run(SESSIONS.lane(index(framing)), &framed);
            if group.is_settled() {
                self.fresh.push(watched);
            }
            group.add(run, Room::Whole);
            listeners += group.members().len();
        }
        listeners
    }

    /// The streams of a session get their heartbeat after another silence. Answers how many streams were looked at.
    pub fn set_heartbeat(&self, out: &mut dyn Outbox, owner: CoreId, session: SessionRef, interval: Duration) -> usize {
        let mut looked = 0;
        for (conn, stream) in self.streams.iter() {
            looked += 1;
            match stream.stage {
                StreamStage::Reading(watched, _) | StreamStage::Live(watched, _)
                    if watched == (Watched { owner, session }) =>
                {
                    out.set_heartbeat(conn, interval);
                }
                _ => {}
            }
        }
        looked
    }

    /// The session is over: its live streams end behind what they have been given.
    pub fn end(&mut self, out: &mut dyn Outbox, owner: CoreId, session: SessionRef) {
        let watched = Watched { owner, session };
        self.settle(out, watched);
        let Some(audience) = self.audiences.get_mut(&watched) else { return };
        audience.is_over = true;
        for member in audience.groups.iter().flat_map(RunGroup::members) {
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
        from: LogPlace,
    ) {
        let watched = Watched { owner, session };
        self.settle(out, watched);
        let Some(audience) = self.audiences.get_mut(&watched) else { return };
        let groups = std::mem::take(&mut audience.groups);
        for conn in groups.iter().flat_map(RunGroup::members).map(|member| member.conn) {
            self.take(sent, watched, conn);
            if let Some(stream) = self.streams.get_mut(conn) {
                stream.stage = StreamStage::Reading(watched, Some(from));
                out.notify_drained(conn);
            }
        }
    }

    /// Carries out an instruction for one stream, unless the stream has gone.
    pub(crate) fn obey(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, conn: ConnId, order: StreamOrder) {
        let Some(&mut SessionStream { framing, stage }) = self.streams.get_mut(conn) else { return };
        match order {
            StreamOrder::Send(text) => {
                let StreamStage::Live(watched, _) = stage else { return };
                self.settle(out, watched);
                let mut framed = Vec::with_capacity(text.len() + 16);
                framing.encode(&mut framed, &text);
                // The owner limits how much of this is queued (`owner/book/flow.rs`).
                out.push_always(conn, &framed, 0);
            }
            StreamOrder::End => {
                out.tolerate_stalls(conn, false);
                self.leave(out, sent, conn);
                out.end_event_stream(conn, b"");
            }
            StreamOrder::TolerateStalls(tolerate) => out.tolerate_stalls(conn, tolerate),
        }
    }

    /// Pushes what has been heard in this turn.
    pub fn settle_all(&mut self, out: &mut dyn Outbox) {
        while let Some(watched) = self.fresh.pop() {
            self.settle(out, watched);
        }
    }

    fn settle(&mut self, out: &mut dyn Outbox, watched: Watched) {
        let Some(audience) = self.audiences.get_mut(&watched) else { return };
        for group in audience.groups.iter_mut().filter(|group| !group.is_settled()) {
            let settled = group.settle(out);
            group.recycle(settled.pieces);
            for behind in settled.behind {
                cut(out, behind.member.conn);
            }
        }
    }

    /// The stream ends, or its client left before it began.
    pub fn leave(&mut self, out: &mut dyn Outbox, sent: &mut Outbound, conn: ConnId) {
        let Some(SessionStream { framing, stage }) = self.streams.remove(conn) else { return };
        let watched = match stage {
            StreamStage::Asking => {
                self.asking -= 1;
                return;
            }
            StreamStage::Reading(watched, _) => watched,
            StreamStage::Live(watched, place) => {
                self.settle(out, watched);
                self.leave_group(watched, framing, place);
                self.take(sent, watched, conn);
                watched
            }
        };
        sent.push_back((watched.owner, SessionMail::Detach { conn, session: watched.session }));
        if let Some(audience) = self.audiences.get_mut(&watched) {
            audience.streams -= 1;
            if audience.streams == 0 {
                self.audiences.remove(&watched);
            }
        }
    }

    fn leave_group(&mut self, watched: Watched, framing: StreamFraming, place: u32) {
        let Some(audience) = self.audiences.get_mut(&watched) else { return };
        let moved = audience.groups[index(framing)].leave(place);
        if let Some(stream) = moved.and_then(|conn| self.streams.get_mut(conn)) {
            stream.stage = StreamStage::Live(watched, place);
        }
    }

    /// Whether some wait to be attached.
    #[must_use]
    pub fn is_asking(&self) -> bool {
        self.asking > 0
    }

    /// Whether there are none, nor anything of those that were.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.audiences.is_empty() && self.fresh.is_empty() && self.asking == 0
    }

    /// The process ends: so many streams as a turn may tell are told, and forgotten.
    pub fn say_goodbye(&mut self, out: &mut dyn Outbox) -> Work {
        let some: Vec<ConnId> = self.streams.iter().map(|(conn, _)| conn).take(GOODBYES_PER_TURN).collect();
        for conn in some {
            out.end_event_stream(conn, b": shutting-down\n\n");
            self.streams.remove(conn);
        }
        if self.streams.is_empty() { Work::Idle } else { Work::Left }
    }
}

const FRAMINGS: [StreamFraming; 2] = [StreamFraming::Chunked, StreamFraming::UntilClose];

const fn index(framing: StreamFraming) -> usize {
    match framing {
        StreamFraming::Chunked => 0,
        StreamFraming::UntilClose => 1,
    }
}

/// Ends a stream that has no room for what is new. Its client comes back to where it was.
pub fn cut(out: &mut dyn Outbox, conn: ConnId) {
    // An event stream has no close code.
    out.cut(conn, b"", WebSocketClose { code: 0, reason: "" }, Ending::SlowConsumer);
}
